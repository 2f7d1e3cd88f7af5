//! Reads the backups in a directory, or behind a backup-target plugin.
//!
//! A *chain* is a full backup and the increments that follow it. Each command lists the target and chooses its chain
//! anew. Only then does it look for a store kept in `--work-dir`, so newer backups never lead to a stale answer.

use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kuorum_backup::restore_input::{RestoreInput, is_plugin};
use kuorum_backup::{
    BackupPlace, BackupReader, FlagStyle, HashTiming, Inventory, ListedObject, RestorePoint, RestoreRequest,
};
use kuorum_base::clock::unix_ms;
use kuorum_client::usage::UsageError;
use kuorum_config::place::Place;
use kuorum_plugin_tools::local_target::LocalTarget;
use kuorum_snapshot::HistoryReader;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::listing::{Listing, restore_point};
use super::scratch_store::{Label, ResolvedTime, ScratchStore};
use super::{Archive, ArchiveRequest, is_disk_full};
use crate::arguments::PointInTime;
use crate::backups_hint;
use crate::cluster::Cluster;

/// Restores the backups at the point in time. If no chain gives a wanted revision, tries the MVCC history in the next
/// full backup.
pub(super) fn open(request: ArchiveRequest<'_>) -> Result<Archive> {
    let point_in_time = request.point_in_time;
    let (mut reader, listing) = ArchiveReader::open(request)?;
    let chain_error = match reader.read_point(&listing) {
        Ok(archive) => return Ok(archive),
        Err(error) => error,
    };

    let PointInTime::Revision(revision) = point_in_time else { return Err(chain_error) };
    let Some(full) = listing.inventory.full_after(revision) else { return Err(chain_error) };
    if is_disk_full(&chain_error) {
        return Err(chain_error);
    }

    let has_chain = listing.route_to(point_in_time).is_ok();
    match reader.read_history_of(&listing, full, revision) {
        Ok(archive) => {
            if has_chain {
                request.warnings.add(format!("{chain_error:#}; the history in backup {} is read instead", full.id));
            }
            Ok(archive)
        }
        Err(error) if has_chain && !is_disk_full(&error) => Err(chain_error),
        Err(error) => Err(error.context(format!("{chain_error:#}"))),
    }
}

/// Returns the error message for a `--from` that has no backup. It says what to name instead.
fn explain_no_backups(from: &Path) -> String {
    let name = from.display();
    if from == Path::new("builtin:backup-dir") {
        format!(
            "{name} finds no backups of its own: check its flags. To read backups that --backup-dir wrote, use \
             --from DIR alone"
        )
    } else if matches!(Place::parse(from), Ok(Place::Url(_))) {
        format!("{name} has no backups: check that it is the URL of the members' --backup-to")
    } else if is_plugin(from) {
        format!("{name} finds no backups: check that its flags are those of the members' plugin")
    } else if from.join("meta.json").is_file() {
        format!(
            "{name} is a single backup: name the directory of all backups, --from {}, and a --revision or --time",
            parent_text(from)
        )
    } else if from.join("snap").is_dir() && from.join("wal").is_dir() {
        format!("{name} is a part of etcd's data directory: name the whole, --from {}", parent_text(from))
    } else {
        format!(
            "{name} has no backups: name a directory of backups, a snapshot, or the data directory of a stopped etcd"
        )
    }
}

/// Returns the absolute path of the parent directory, or an empty string if there is none.
fn parent_text(path: &Path) -> String {
    let Ok(absolute) = path.canonicalize() else { return String::new() };
    absolute.parent().map(|parent| parent.display().to_string()).unwrap_or_default()
}

/// The state that a scratch store is built for.
#[derive(Clone, Copy)]
enum Wanted<'a> {
    /// A restore point that a chain of this branch reaches.
    Point { point: RestorePoint, branch: u64 },
    /// A revision in the MVCC history of a later full backup.
    HistoryOfFull { full: &'a ExistingBackup, revision: i64 },
}

/// Builds scratch stores from the backups that `--from` names.
pub(super) struct ArchiveReader<'a> {
    request: ArchiveRequest<'a>,
    /// The backup-target plugin. `None` for a directory.
    plugin: Option<LocalTarget>,
}

impl<'a> ArchiveReader<'a> {
    /// Opens the target and lists its backups. Fails if it has none.
    pub(super) fn open(request: ArchiveRequest<'a>) -> Result<(Self, Listing)> {
        let ArchiveRequest { from, flags, .. } = request;
        if flags.skip_hash_check {
            bail!(UsageError(format!(
                "--skip-hash-check is for a snapshot, and {} has backups: leave out the flag",
                from.display()
            )));
        }

        let plugin = if is_plugin(from) { Some(LocalTarget::open(from, &flags.plugin)?) } else { None };
        let mut reader = Self { request, plugin };
        let listing = reader.list()?;
        if listing.all.items.is_empty() {
            bail!(explain_no_backups(from));
        }
        Ok((reader, listing))
    }

    /// Returns a full backup of the branch that has the point in time, and prints the warnings about that branch.
    pub(super) fn find_branch(&self, listing: &Listing) -> Result<ExistingBackup> {
        let point_in_time = self.request.point_in_time;
        let full = match listing.route_to(point_in_time) {
            Ok(mut route) => route.chain.remove(0),
            Err(refusal) => match fallback_full(&listing.inventory, point_in_time) {
                Some(full) => full.clone(),
                None => return Err(self.no_route_error(listing, &refusal)),
            },
        };

        self.warn_about(listing, &full);
        Ok(full)
    }

    /// Replays the chain that has the earliest part of a span of revisions. Returns `None` if no backup has any part.
    pub(super) fn replay(
        &mut self,
        branch: u64,
        point: RestorePoint,
        reader: HistoryReader,
        timing: HashTiming,
    ) -> Result<Option<ScratchStore>> {
        self.build_for(Wanted::Point { point, branch }, Some(reader), timing)
    }

    /// Lists the target, and selects the backups of the cluster that `--cluster` names, or else of the live cluster.
    fn list(&mut self) -> Result<Listing> {
        let ArchiveRequest { from, flags, live_cluster, point_in_time, .. } = self.request;
        let objects = match &mut self.plugin {
            Some(plugin) => plugin.target().list().with_context(|| from.display().to_string())?,
            None => Vec::new(),
        };
        let all = Rc::new(self.inventory(&objects, None)?);

        let live_id = live_cluster.map(Cluster::id);
        let live_id_with_backups = live_id.filter(|id| all.items.iter().any(|item| item.cluster == Some(*id)));
        let cluster = flags.cluster.or(live_id_with_backups);

        let mut inventory = Rc::clone(&all);
        let mut line = Vec::new();
        if cluster.is_some() {
            inventory = Rc::new(self.inventory(&objects, cluster)?);
            if let Some(latest) = inventory.latest_branch(unix_ms()) {
                line = all.all_branches.line(latest);
            }
        }

        if let Some(ancestor) = inventory.ancestor_with(restore_point(point_in_time), unix_ms()) {
            inventory = Rc::new(self.inventory(&objects, Some(ancestor))?);
        }
        Ok(Listing { inventory, cluster, line, all })
    }

    /// Returns the backups of one cluster, or of all. `objects` is the plugin's listing, and unused for a directory.
    fn inventory(&mut self, objects: &[ListedObject], cluster: Option<u64>) -> Result<Inventory> {
        match &mut self.plugin {
            Some(plugin) => Ok(kuorum_backup::inventory_in(plugin.target(), objects, cluster)),
            None => Ok(kuorum_backup::inventory(self.request.from, cluster)?),
        }
    }

    /// Restores the chain that reaches the point in time.
    fn read_point(&mut self, listing: &Listing) -> Result<Archive> {
        match listing.route_to(self.request.point_in_time) {
            Ok(route) => self.read_chain(listing, &route.chain),
            Err(refusal) => Err(self.no_route_error(listing, &refusal)),
        }
    }

    /// Adds the target's name to a refusal. If there are several branches, it also names the live cluster's branch.
    fn no_route_error(&self, listing: &Listing, refusal: &anyhow::Error) -> anyhow::Error {
        let from = self.request.from.display();
        if listing.inventory.history_ids().len() > 1
            && let Some(cluster) = self.request.live_cluster
            && let Some(live) = backups_hint::live_branch(cluster, &listing.inventory)
        {
            let choice = listing.cluster_choices(|branch| branch == live);
            return anyhow!("{from}: {refusal}; for the live cluster's backups, give --cluster {choice}");
        }
        anyhow!("{from}: {refusal}")
    }

    /// Replays a chain up to the point in time, unless an earlier command has kept that store.
    fn read_chain(&mut self, listing: &Listing, chain: &[ExistingBackup]) -> Result<Archive> {
        let ArchiveRequest { point_in_time, workspace, warnings, .. } = self.request;
        let full = &chain[0];
        let last = &chain[chain.len() - 1];

        // A kept store is found by its revision. For a time, only an earlier replay can have recorded that revision.
        let mut time_label = None;
        let known = match point_in_time {
            PointInTime::Newest => Some(ResolvedTime { revision: last.revision, at_ms: Some(last.taken_ms) }),
            PointInTime::Revision(revision) => Some(ResolvedTime { revision, at_ms: None }),
            PointInTime::Time(at_ms) => {
                let label = Label::new("time", &(self.label(full, last.revision), &last.id, at_ms));
                workspace.kept_time(time_label.insert(label))
            }
        };

        let (built, known_ms) = if let Some(known) = known
            && let Some(kept) = workspace.kept(&self.label(full, known.revision))
        {
            (kept, known.at_ms)
        } else {
            let mut built = self.build(Wanted::Point { point: restore_point(point_in_time), branch: full.branch })?;
            let resolved = ResolvedTime { revision: built.store.revision().0, at_ms: built.facts.at_ms };
            workspace.keep(&mut built, &self.label(full, resolved.revision));
            if let Some(label) = &time_label {
                workspace.keep_time(label, resolved);
            }
            (built, None)
        };
        let revision = built.store.revision().0;
        let at_ms = known_ms.or(built.facts.at_ms);

        self.warn_about(listing, full);
        if built.facts.is_partial {
            warnings.add(format!(
                "the backups right after revision {revision} are missing or corrupt; the keys at that revision are \
                 complete"
            ));
        }
        Ok(Archive::new(built, revision, at_ms, listing.origin_of(full.branch, revision)))
    }

    /// Reads a revision from the MVCC history in a later full backup.
    fn read_history_of(&mut self, listing: &Listing, full: &ExistingBackup, revision: i64) -> Result<Archive> {
        let workspace = self.request.workspace;
        // The label differs from that of a chain which ends at the same revision, and may have compacted more.
        let label = Label::new("history", &self.label(full, full.revision));
        let built = match workspace.kept(&label) {
            Some(kept) => kept,
            None => {
                let mut built = self.build(Wanted::HistoryOfFull { full, revision })?;
                workspace.keep(&mut built, &label);
                built
            }
        };
        check_not_compacted(built.store.compacted(), revision)?;

        self.warn_about(listing, full);
        Ok(Archive::new(built, revision, None, listing.origin_of(full.branch, revision)))
    }

    /// Prints the warnings for a read that starts from `full`.
    fn warn_about(&self, listing: &Listing, full: &ExistingBackup) {
        for warning in listing.warnings(full, self.request.flags.cluster) {
            self.request.warnings.add(warning);
        }
    }

    /// Returns the label of the state at a revision. A branch has only one such state, whichever increments or tail
    /// segments lead there.
    fn label(&self, full: &ExistingBackup, revision: i64) -> Label {
        let ExistingBackup { id, branch, index, bytes, .. } = full;
        Label::new("backups", &(id, branch, index, bytes, revision, &self.request.flags.identity))
    }

    fn build(&mut self, wanted: Wanted<'_>) -> Result<ScratchStore> {
        let built = self.build_for(wanted, None, HashTiming::First)?;
        Ok(built.expect("only the route of a span may be empty"))
    }

    /// Finds readable backups for the wanted state, and replays them into a new scratch store. `history` reads the
    /// store during the replay. Returns `None` if a span is wanted, and no backup has any part of it.
    fn build_for(
        &mut self,
        wanted: Wanted<'_>,
        history: Option<HistoryReader>,
        timing: HashTiming,
    ) -> Result<Option<ScratchStore>> {
        let ArchiveRequest { from, flags, workspace, warnings, .. } = self.request;
        let name = || from.display().to_string();
        let keys = DecryptionKeys::read(flags.identity.as_deref())?;

        // The downloads are removed when this function returns.
        let downloads;
        let place = match &mut self.plugin {
            Some(plugin) => {
                downloads = workspace.new_dir()?;
                BackupPlace::Plugin { target: plugin.target(), downloads: &downloads.0 }
            }
            None => BackupPlace::Directory(from),
        };
        let mut reader = BackupReader::new(place, keys).with_hash_timing(timing);

        let (found, point) = match wanted {
            Wanted::Point { point, branch } => {
                let request = RestoreRequest { point, cluster: Some(branch), flag_style: FlagStyle::Short };
                (reader.find(request).map_err(|refusal| refusal.text), point)
            }
            Wanted::HistoryOfFull { full, .. } => {
                (reader.find_full(full).map_err(|fault| fault.to_string()), RestorePoint::Newest)
            }
        };
        let route = found.map_err(anyhow::Error::msg).with_context(name)?;
        if route.chain.is_empty() {
            for fault in route.passed_over {
                warnings.add(fault);
            }
            return Ok(None);
        }
        for fault in &route.passed_over {
            warnings.add(format!("{fault}; other backups are read instead"));
        }

        let mut source = reader.open(route, point).with_context(name)?;
        if let Some(history) = history {
            source = source.read_by(history);
        }
        if let Wanted::HistoryOfFull { revision, .. } = wanted {
            check_not_compacted(source.compacted().with_context(name)?, revision)?;
        }

        let input = RestoreInput { incoming: source.without_policy(), name: from, bump_revision: 0 };
        Ok(Some(workspace.build(input)?))
    }
}

/// Returns a full backup that identifies the branch to read when no chain reaches the point in time.
fn fallback_full(inventory: &Inventory, point_in_time: PointInTime) -> Option<&ExistingBackup> {
    if let PointInTime::Revision(revision) = point_in_time {
        return inventory.full_after(revision);
    }
    if inventory.history_ids().len() != 1 {
        return None;
    }

    // Gaps do no harm here, since `keys log` names the revisions that are missing.
    let usable = inventory.items.iter().filter(|item| item.fault.is_none());
    usable.map(|item| &item.backup).rfind(|backup| backup.base.is_none())
}

fn check_not_compacted(compacted: Revision, revision: i64) -> Result<()> {
    ensure!(compacted.0 <= revision, "the history in the next full backup begins with revision {compacted}");
    Ok(())
}
