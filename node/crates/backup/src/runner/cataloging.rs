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

pub(super) struct TargetRecord {
    local: Catalog,
    path: LocalPath,
    /// The catalog that the cached listing goes with.
    seen: Arc<BackupCatalog>,
    /// This target's part, as of the last update.
    pub(super) target: TargetCatalog,
    /// The rule at the last attempt to update it.
    pub(super) rule: Option<Rule>,
    /// The updates that have failed in a row. Nothing is deleted until one succeeds.
    pub(super) failures: u32,
}

fn is_replicated(deps: &Context) -> bool {
    deps.env.catalog().is_some()
}

impl TargetRecord {
    pub(super) fn open(dir: &LocalPath) -> Self {
        let (local, path) = (Catalog::default(), dir.join(FILE_NAME));
        if !path.read().map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |record| local.recover(&record)) {
            error!("the catalog of backups can't be read, and is made anew", path = path.path.display().to_string());
        }
        Self { local, path, seen: Arc::default(), target: TargetCatalog::default(), rule: None, failures: 0 }
    }

    fn current(&self, deps: &Context) -> Arc<BackupCatalog> {
        deps.env.catalog().unwrap_or_else(|| self.local.get())
    }

    pub(super) fn begin_listing(&mut self, deps: &Context) {
        self.seen = self.current(deps);
    }

    /// Selects the catalog that names the newest listed chain, or else the last one, or else a new one. Returns whether
    /// it is known to have the deletions of the other members.
    pub(super) fn select(&mut self, deps: &Context, listed: &Restorable<'_>, last_id: Option<u64>) -> bool {
        let find = |catalog: &BackupCatalog| {
            let overlaps = catalog.targets.iter().filter_map(|target| {
                let newest = target.chains.iter().rfind(|chain| listed.has(&chain.full))?;
                Some(((&newest.full, target.since_version), target))
            });
            let shared = overlaps.max_by_key(|(rank, _)| *rank).map(|(_, target)| target);
            shared.or_else(|| find_by_id(catalog, last_id?)).cloned()
        };
        let found = find(&self.seen);
        let is_complete = found.is_some() && (is_replicated(deps) || deps.is_alone());
        let found = found.or_else(|| find(&self.local.get()));
        self.target = found.unwrap_or_else(|| TargetCatalog {
            id: last_id.unwrap_or_else(|| deps.env.random()),
            ..Default::default()
        });
        is_complete
    }

    /// Continues under a new id, and leaves the stored catalog as it is.
    pub(super) fn fork(&mut self, deps: &Context) {
        if !self.is_stale(deps) {
            self.target.id = deps.env.random();
        }
    }

    /// Gives a chain that is new here the rules that another catalog has for it.
    pub(super) fn inherit_rules(&self, deps: &Context, chains: &mut [CatalogChain]) {
        let catalog = self.current(deps);
        let rules = |target: &TargetCatalog, full: &String| {
            let known = &target.chains[target.chains.binary_search_by(|chain| chain.full.cmp(full)).ok()?];
            Some((known.schedule, known.keep_ms))
        };
        for chain in chains.iter_mut().filter(|chain| rules(&self.target, &chain.full).is_none()) {
            (chain.schedule, chain.keep_ms) =
                catalog.targets.iter().rev().find_map(|target| rules(target, &chain.full)).unwrap_or_default();
        }
    }

    /// Whether another member has changed this target's catalog, or begun one, since the listing began.
    pub(super) fn is_stale(&self, deps: &Context) -> bool {
        self.differs(&self.current(deps))
    }

    /// The newest chain of this target, with the changes of other members since the listing.
    pub(super) fn newest_chain(&self, deps: &Context) -> Option<CatalogChain> {
        find_by_id(&self.current(deps), self.target.id)?.chains.last().cloned()
    }

    /// Whether another member has begun a chain since the listing began, perhaps in this target.
    pub(super) fn has_new_chain(&self, deps: &Context) -> bool {
        let newest = |catalog: &BackupCatalog| Some(find_by_id(catalog, self.target.id)?.chains.last()?.full.clone());
        let current = self.current(deps);
        newest(&current) > newest(&self.seen)
            || current.targets.iter().any(|target| target.since_version > self.seen.version)
    }

    /// Whether the catalog shows that no other member has taken or deleted a backup since the listing began.
    pub(super) fn vouches_for_listing(&self, deps: &Context) -> bool {
        (is_replicated(deps) || deps.is_alone()) && self.failures == 0 && !self.is_stale(deps)
    }

    fn differs(&self, current: &BackupCatalog) -> bool {
        let has_new = current.targets.iter().any(|target| target.since_version > self.seen.version);
        has_new || find_by_id(&self.seen, self.target.id) != find_by_id(current, self.target.id)
    }

    /// Checks that this member has all committed changes of the catalog and of the policies.
    pub(super) fn confirm(&self, deps: &Context) -> Result<(), Refusal> {
        if is_replicated(deps) {
            deps.env.read_index()?;
        }
        if self.is_stale(deps) { Err(Refusal::StaleReads) } else { Ok(()) }
    }

    /// Replaces this target's chains.
    ///
    /// # Errors
    /// `StaleReads` if another member was first.
    pub(super) fn write(&mut self, deps: &Context, chains: Vec<CatalogChain>) -> Result<(), Refusal> {
        let (current, id) = (self.current(deps), self.target.id);
        if self.differs(&current) {
            return Err(Refusal::StaleReads);
        }
        let stored = find_by_id(&current, id);
        let target = TargetCatalog {
            id,
            chains,
            since_version: stored.map_or(current.version + 1, |stored| stored.since_version),
        };
        if stored.map_or(&[][..], |stored| &stored.chains) != target.chains {
            let command = BackupCatalogCommand { expected_version: current.version, target: Some(target.clone()) };
            if is_replicated(deps) {
                deps.env.change_catalog(command)?;
            } else if let Some(Err(error)) = self.local.change(command).map(|record| self.path.replace(&record)) {
                // The disk may be full of backups, which must still be deleted. The next change writes all again.
                error!("the catalog of backups can't be saved", error = error.to_string());
            }
            self.seen = Arc::new(BackupCatalog { version: current.version + 1, targets: vec![target.clone()] });
        }
        self.target = target;
        Ok(())
    }
}

fn find_by_id(catalog: &BackupCatalog, id: u64) -> Option<&TargetCatalog> {
    catalog.targets.iter().find(|target| target.id == id)
}
