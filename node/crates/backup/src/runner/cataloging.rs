//! Reads and writes the [catalog](crate::catalog) of this member's target.
//!
//! A listing is compared only with a catalog that has not changed since the listing began. Members find their common
//! catalog by the backups that it names. Below its feature level, each member keeps one in a file.
//!
//! An accepted loss begins a new catalog. So members that still have those backups keep the old one, with its rules.

use std::io;
use std::sync::Arc;

use kuorum_base::error;
use kuorum_proto::kuorum::v1::{BackupCatalog, BackupCatalogCommand, CatalogChain, TargetCatalog};
use kuorum_state::policy::catalog::Catalog;
use kuorum_state::refusal::Refusal;

use crate::catalog::{Restorable, Rule};
use crate::context::Context;
use crate::local_files::LocalPath;

const FILE_NAME: &str = "catalog";

/// This member's access to the catalog of its target.
pub(super) struct TargetRecord {
    /// The catalog in this member's file, which serves until the catalog is replicated.
    local: Catalog,
    path: LocalPath,
    /// The catalog as it was when the cached listing began, with this member's own changes since.
    seen: Arc<BackupCatalog>,
    /// This target's part of the catalog, as of the last update.
    pub(super) target: TargetCatalog,
    /// The retention rule at the last attempt to update the catalog.
    pub(super) rule: Option<Rule>,
    /// The updates that have failed in a row. Nothing is deleted until one succeeds.
    pub(super) failures: u32,
}

fn is_replicated(deps: &Context) -> bool {
    deps.env.catalog().is_some()
}

impl TargetRecord {
    /// Loads the local catalog from `dir`. A file that is missing or unreadable gives an empty catalog.
    pub(super) fn open(dir: &LocalPath) -> Self {
        let local = Catalog::default();
        let path = dir.join(FILE_NAME);
        let is_loaded = match path.read() {
            Ok(record) => local.recover(&record),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if !is_loaded {
            error!(
                "the catalog of backups can't be read, so this member rebuilds it from the backup target",
                path = path.path.display().to_string()
            );
        }

        Self { local, path, seen: Arc::default(), target: TargetCatalog::default(), rule: None, failures: 0 }
    }

    /// Returns the replicated catalog, or the local one below the feature level that replicates it.
    fn current(&self, deps: &Context) -> Arc<BackupCatalog> {
        deps.env.catalog().unwrap_or_else(|| self.local.get())
    }

    /// Remembers the present catalog, which the listing that begins now is compared with.
    pub(super) fn begin_listing(&mut self, deps: &Context) {
        self.seen = self.current(deps);
    }

    /// Selects this target's catalog: the one that names the newest listed chain, or else the one with `last_id`, or
    /// else a new one. Returns true if that catalog is known to record the deletions of all members.
    pub(super) fn select(&mut self, deps: &Context, listed: &Restorable<'_>, last_id: Option<u64>) -> bool {
        if let Some(target) = find_for_listing(&self.seen, listed, last_id) {
            self.target = target;
            return is_replicated(deps) || deps.is_alone();
        }

        self.target = match find_for_listing(&self.local.get(), listed, last_id) {
            Some(target) => target,
            None => TargetCatalog { id: last_id.unwrap_or_else(|| deps.env.random()), ..Default::default() },
        };
        false
    }

    /// Gives this target's catalog a new id, so that the next write leaves the stored catalog as it is. Does nothing if
    /// another member has changed the catalog, since that write must then fail.
    pub(super) fn fork(&mut self, deps: &Context) {
        if !self.is_stale(deps) {
            self.target.id = deps.env.random();
        }
    }

    /// Sets the retention rule of each chain that is new to this target's catalog. The chain gets the rule that another
    /// target's catalog has for it, or none.
    pub(super) fn inherit_rules(&self, deps: &Context, chains: &mut [CatalogChain]) {
        let catalog = self.current(deps);
        for chain in chains {
            if find_chain(&self.target, &chain.full).is_some() {
                continue;
            }

            let known = catalog.targets.iter().rev().find_map(|target| find_chain(target, &chain.full));
            chain.schedule = known.map(|known| known.schedule).unwrap_or_default();
            chain.keep_ms = known.map(|known| known.keep_ms).unwrap_or_default();
        }
    }

    /// Returns true if another member has changed this target's catalog, or begun a catalog, since the listing began.
    pub(super) fn is_stale(&self, deps: &Context) -> bool {
        self.differs(&self.current(deps))
    }

    /// Returns the newest chain in this target's catalog, including other members' changes since the listing.
    pub(super) fn newest_chain(&self, deps: &Context) -> Option<CatalogChain> {
        find_by_id(&self.current(deps), self.target.id)?.chains.last().cloned()
    }

    /// Returns true if another member has begun a chain since the listing began, perhaps in this target.
    pub(super) fn has_new_chain(&self, deps: &Context) -> bool {
        let current = self.current(deps);
        let has_newer_full = newest_full_id(&current, self.target.id) > newest_full_id(&self.seen, self.target.id);
        has_newer_full || self.has_new_target(&current)
    }

    /// Returns true if the catalog proves that no other member has taken or deleted a backup since the listing began.
    pub(super) fn vouches_for_listing(&self, deps: &Context) -> bool {
        (is_replicated(deps) || deps.is_alone()) && self.failures == 0 && !self.is_stale(deps)
    }

    /// Returns true if `current` differs from the seen catalog in a way that may concern this target.
    fn differs(&self, current: &BackupCatalog) -> bool {
        self.has_new_target(current) || find_by_id(&self.seen, self.target.id) != find_by_id(current, self.target.id)
    }

    /// Returns true if `current` has a target's catalog that was begun after the seen version.
    fn has_new_target(&self, current: &BackupCatalog) -> bool {
        current.targets.iter().any(|target| target.since_version > self.seen.version)
    }

    /// Waits until this member has all committed changes of the catalog and of the policies. Fails without a quorum,
    /// and with `StaleReads` if the catalog has changed since the listing began.
    pub(super) fn confirm(&self, deps: &Context) -> Result<(), Refusal> {
        if is_replicated(deps) {
            deps.env.read_index()?;
        }
        if self.is_stale(deps) { Err(Refusal::StaleReads) } else { Ok(()) }
    }

    /// Replaces this target's chains in the catalog.
    ///
    /// # Errors
    /// `StaleReads` if another member changed the catalog first, or the reason why the proposal failed.
    pub(super) fn write(&mut self, deps: &Context, chains: Vec<CatalogChain>) -> Result<(), Refusal> {
        let current = self.current(deps);
        if self.differs(&current) {
            return Err(Refusal::StaleReads);
        }

        let next_version = current.version + 1;
        let stored = find_by_id(&current, self.target.id);
        let is_unchanged = match stored {
            Some(stored) => stored.chains == chains,
            None => chains.is_empty(),
        };
        let since_version = stored.map_or(next_version, |stored| stored.since_version);
        let target = TargetCatalog { id: self.target.id, chains, since_version };

        if !is_unchanged {
            let command =
                BackupCatalogCommand { expected_version: current.version, target: Some(target.clone()), history: None };
            if is_replicated(deps) {
                deps.env.change_catalog(command)?;
            } else {
                self.change_local(command);
            }
            self.seen = Arc::new(BackupCatalog { version: next_version, targets: vec![target.clone()], history: None });
        }
        self.target = target;
        Ok(())
    }

    /// Changes the local catalog, and saves it. A failure to save is only logged.
    fn change_local(&mut self, command: BackupCatalogCommand) {
        let Some(record) = self.local.change(command) else { return };
        if let Err(error) = self.path.replace(&record) {
            // The disk may be full of backups, which must still be deleted. The next change writes all again.
            error!("the catalog of backups can't be saved", error = error.to_string());
        }
    }
}

/// Returns the target's catalog that names the newest listed chain, or else the one with `last_id`.
fn find_for_listing(catalog: &BackupCatalog, listed: &Restorable<'_>, last_id: Option<u64>) -> Option<TargetCatalog> {
    let mut candidates = Vec::new();
    for target in &catalog.targets {
        if let Some(newest_listed) = target.chains.iter().rfind(|chain| listed.has(&chain.full)) {
            candidates.push((&newest_listed.full, target));
        }
    }

    // Of two catalogs that name the same chain, the younger one wins.
    match candidates.into_iter().max_by_key(|(full, target)| (*full, target.since_version)) {
        Some((_, target)) => Some(target.clone()),
        None => find_by_id(catalog, last_id?).cloned(),
    }
}

/// Returns the chain that begins with this full backup.
fn find_chain<'a>(target: &'a TargetCatalog, full_id: &String) -> Option<&'a CatalogChain> {
    let position = target.chains.binary_search_by(|chain| chain.full.cmp(full_id)).ok()?;
    Some(&target.chains[position])
}

/// Returns the id of the newest full backup in a target's catalog.
fn newest_full_id(catalog: &BackupCatalog, target_id: u64) -> Option<&str> {
    let newest_chain = find_by_id(catalog, target_id)?.chains.last()?;
    Some(&newest_chain.full)
}

fn find_by_id(catalog: &BackupCatalog, id: u64) -> Option<&TargetCatalog> {
    catalog.targets.iter().find(|target| target.id == id)
}
