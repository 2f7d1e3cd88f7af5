//! Reads the backups in a directory, or behind a backup-target plugin.
//!
//! Each command lists the target and chooses its chain anew. Only then does it look for a kept store, so newer backups
//! never lead to a stale answer.

use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kuorum_backup::restore_input::{RestoreInput, is_plugin};
use kuorum_backup::{
    BackupPlace, BackupReader, FlagStyle, HashTiming, Inventory, RestorePoint, RestoreRequest, Route, Segment,
};
use kuorum_base::clock::unix_ms;
use kuorum_client::usage::UsageError;
use kuorum_config::place::Place;
use kuorum_plugin_tools::local_target::LocalTarget;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::{HistoryReader, RestoreSource};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::scratch_store::{Label, ResolvedTime, ScratchStore};
use super::{Archive, ArchiveRequest, Origin, is_disk_full};
use crate::arguments::PointInTime;
use crate::backups_hint;
use crate::cluster::Cluster;

pub(super) fn open(request: ArchiveRequest<'_>) -> Result<Archive> {
    let point_in_time = request.point_in_time;
    let (mut reader, listing) = ArchiveReader::open(request)?;
    let failure = match reader.read_point(&listing) {
        Ok(archive) => return Ok(archive),
        Err(failure) => failure,
    };
    let PointInTime::Revision(revision) = point_in_time else { return Err(failure) };
    let Some(full) = listing.inventory.full_after(revision).filter(|_| !is_disk_full(&failure)) else {
        return Err(failure);
    };
    let has_chain = listing.route_to(point_in_time).is_ok();
    match reader.read_history_of(&listing, full, revision) {
        Ok(archive) if has_chain => {
            request.warnings.add(format!("{failure:#}; the history in backup {} is read instead", full.id));
            Ok(archive)
        }
        Ok(archive) => Ok(archive),
        Err(error) if has_chain && !is_disk_full(&error) => Err(failure),
        Err(error) => Err(error.context(format!("{failure:#}"))),
    }
}

/// Says what to name in place of a source without any backup. The text follows the source's name.
fn explain_no_backups(from: &Path) -> String {
    let parent = || from.canonicalize().ok().and_then(|path| Some(path.parent()?.display().to_string()));
    let parent = parent().unwrap_or_default();
    if from == Path::new("builtin:backup-dir") {
        " finds no backups of its own: check its flags; those that --backup-dir wrote are read by --from DIR alone"
            .to_owned()
    } else if matches!(Place::parse(from), Ok(Place::Url(_))) {
        " has no backups: check that it is the URL of the members' --backup-to".to_owned()
    } else if is_plugin(from) {
        " finds no backups: check that its flags are those of the members' plugin".to_owned()
    } else if from.join("meta.json").is_file() {
        format!(" is a single backup: name the directory of all backups, --from {parent}, and a --revision or --time")
    } else if from.join("snap").is_dir() && from.join("wal").is_dir() {
        format!(" is a part of etcd's data directory: name the whole, --from {parent}")
    } else {
        " has no backups: name a directory of backups, a snapshot, or the data directory of a stopped etcd".to_owned()
    }
}

fn point_of(point_in_time: PointInTime) -> RestorePoint {
    match point_in_time {
        PointInTime::Newest => RestorePoint::Newest,
        PointInTime::Revision(revision) => RestorePoint::Revision(Revision(revision)),
        PointInTime::Time(at_ms) => RestorePoint::Time(at_ms),
    }
}

#[derive(Clone, Copy)]
enum Wanted<'a> {
    Point {
        point: RestorePoint,
        branch: u64,
    },
    /// A revision in the MVCC history of a later full backup.
    ArchivedChanges {
        full: &'a ExistingBackup,
        revision: i64,
    },
}

pub(super) struct ArchiveReader<'a> {
    request: ArchiveRequest<'a>,
    /// `None` for a directory.
    plugin: Option<LocalTarget>,
}

impl<'a> ArchiveReader<'a> {
    pub(super) fn open(request: ArchiveRequest<'a>) -> Result<(Self, Listing)> {
        let ArchiveRequest { from, flags, .. } = request;
        if flags.skip_hash_check {
            bail!(UsageError(format!("--skip-hash-check is for a snapshot, and {} has backups", from.display())));
        }
        let plugin = is_plugin(from).then(|| LocalTarget::open(from, &flags.plugin)).transpose()?;
        let mut reader = Self { request, plugin };
        let listing = reader.list()?;
        if listing.all.items.is_empty() {
            bail!("{}{}", from.display(), explain_no_backups(from));
        }
        Ok((reader, listing))
    }

    /// Finds a full backup of the branch that has the moment.
    pub(super) fn find_branch(&self, listing: &Listing) -> Result<ExistingBackup> {
        let ArchiveRequest { from, point_in_time, flags, warnings, .. } = self.request;
        let full = match (listing.route_to(point_in_time), point_in_time) {
            (Ok(mut route), _) => route.chain.remove(0),
            (Err(refusal), _) => {
                let fallback = match point_in_time {
                    PointInTime::Revision(revision) => listing.inventory.full_after(revision),
                    // The log names the revisions that it lacks.
                    PointInTime::Newest | PointInTime::Time(_) => {
                        let items = listing.inventory.items.iter().filter(|item| item.fault.is_none());
                        let full = items.map(|item| &item.backup).rfind(|backup| backup.base.is_none());
                        full.filter(|_| listing.inventory.cluster_names().len() == 1)
                    }
                };
                let refused = || anyhow!("{}: {refusal}{}", from.display(), self.live_branch_text(listing));
                fallback.ok_or_else(refused)?.clone()
            }
        };
        listing.warnings(&full, flags.cluster).into_iter().for_each(|warning| warnings.add(warning));
        Ok(full)
    }

    /// Replays the route that has the earliest part of a span. `None` if no backup has any.
    pub(super) fn replay(
        &mut self,
        branch: u64,
        point: RestorePoint,
        reader: HistoryReader,
        timing: HashTiming,
    ) -> Result<Option<ScratchStore>> {
        self.build_for(Wanted::Point { point, branch }, Some(reader), timing)
    }

    fn list(&mut self) -> Result<Listing> {
        let ArchiveRequest { from, flags, live_cluster, point_in_time, .. } = self.request;
        let objects = self.plugin.as_mut().map(|plugin| plugin.target().list()).transpose();
        let objects = objects.with_context(|| from.display().to_string())?;
        let mut inventory_of = |cluster| match self.plugin.as_mut().zip(objects.as_ref()) {
            Some((plugin, objects)) => Ok(kuorum_backup::inventory_in(plugin.target(), objects, cluster)),
            None => kuorum_backup::inventory(from, cluster),
        };
        let all = inventory_of(None)?;
        let has_backups = |cluster: &u64| all.items.iter().any(|item| item.cluster == Some(*cluster));
        let cluster = flags.cluster.or(live_cluster.map(Cluster::id).filter(has_backups));
        let all = Rc::new(all);
        let mut inventory = if cluster.is_some() { Rc::new(inventory_of(cluster)?) } else { Rc::clone(&all) };
        let latest = inventory.latest_branch(unix_ms()).filter(|_| cluster.is_some());
        let line = latest.map(|branch| all.all_branches.line(branch)).unwrap_or_default();
        if let Some(ancestor) = inventory.ancestor_with(point_of(point_in_time), unix_ms()) {
            inventory = Rc::new(inventory_of(Some(ancestor))?);
        }
        Ok(Listing { inventory, cluster, line, all })
    }

    fn read_point(&mut self, listing: &Listing) -> Result<Archive> {
        let ArchiveRequest { from, point_in_time, .. } = self.request;
        let refused = |refusal| anyhow!("{}: {refusal}{}", from.display(), self.live_branch_text(listing));
        let route = listing.route_to(point_in_time).map_err(refused)?;
        self.read_chain(listing, &route.chain)
    }

    /// Says which of several branches is the live one, as the end of a refusal. Empty if that is not known.
    fn live_branch_text(&self, listing: &Listing) -> String {
        let cluster = self.request.live_cluster.filter(|_| listing.inventory.cluster_names().len() > 1);
        match cluster.and_then(|cluster| backups_hint::live_branch(cluster, &listing.inventory)) {
            Some(live) => {
                format!("; the live cluster's are those of --cluster {}", listing.names(|branch| branch == live))
            }
            None => String::new(),
        }
    }

    /// Replays a chain up to the moment, unless that store is kept.
    fn read_chain(&mut self, listing: &Listing, chain: &[ExistingBackup]) -> Result<Archive> {
        let ArchiveRequest { flags, point_in_time, workspace, .. } = self.request;
        let full = &chain[0];
        let last = &chain[chain.len() - 1];
        let time_label = |at_ms: u64| Label::new("time", &(self.label(full, last.revision), &last.id, at_ms));
        let (time_label, known) = match point_in_time {
            PointInTime::Newest => (None, Some(ResolvedTime { revision: last.revision, at_ms: Some(last.taken_ms) })),
            PointInTime::Revision(revision) => (None, Some(ResolvedTime { revision, at_ms: None })),
            PointInTime::Time(at_ms) => (Some(time_label(at_ms)), workspace.kept_time(&time_label(at_ms))),
        };
        let (built, at_ms) = match known.and_then(|known| workspace.kept(&self.label(full, known.revision))) {
            Some(kept) => (kept, known.and_then(|known| known.at_ms)),
            None => {
                let mut built = self.build(Wanted::Point { point: point_of(point_in_time), branch: full.branch })?;
                let resolved = ResolvedTime { revision: built.store.revision().0, at_ms: built.facts.at_ms };
                workspace.keep(&mut built, &self.label(full, resolved.revision));
                time_label.iter().for_each(|label| workspace.keep_time(label, resolved));
                (built, None)
            }
        };
        let revision = built.store.revision().0;
        let at_ms = at_ms.or(built.facts.at_ms);
        let mut warnings = listing.warnings(full, flags.cluster);
        if built.facts.is_partial {
            warnings.push(format!(
                "the backups right after revision {revision} are missing or corrupt; the keys at that revision are \
                 complete"
            ));
        }
        warnings.into_iter().for_each(|warning| self.request.warnings.add(warning));
        Ok(Archive::new(built, revision, at_ms, listing.origin_of(full.branch, revision)))
    }

    /// Reads a revision from the MVCC history in a later full backup.
    fn read_history_of(&mut self, listing: &Listing, full: &ExistingBackup, revision: i64) -> Result<Archive> {
        let ArchiveRequest { flags, workspace, .. } = self.request;
        // A chain that ends at the same revision may have compacted more.
        let label = Label::new("history", &self.label(full, full.revision));
        let built = match workspace.kept(&label) {
            Some(kept) => kept,
            None => {
                let mut built = self.build(Wanted::ArchivedChanges { full, revision })?;
                workspace.keep(&mut built, &label);
                built
            }
        };
        check_not_compacted(built.store.compacted(), revision)?;
        listing.warnings(full, flags.cluster).into_iter().for_each(|warning| self.request.warnings.add(warning));
        Ok(Archive::new(built, revision, None, listing.origin_of(full.branch, revision)))
    }

    /// Names the state at a revision. One branch has only one, whichever increments or pieces lead there.
    fn label(&self, full: &ExistingBackup, revision: i64) -> Label {
        let ExistingBackup { id, branch, index, bytes, .. } = full;
        Label::new("backups", &(id, branch, index, bytes, revision, &self.request.flags.identity))
    }

    fn build(&mut self, wanted: Wanted<'_>) -> Result<ScratchStore> {
        Ok(self.build_for(wanted, None, HashTiming::First)?.expect("only the route of a span may be empty"))
    }

    /// The downloads are removed on return.
    fn build_for(
        &mut self,
        wanted: Wanted<'_>,
        history: Option<HistoryReader>,
        timing: HashTiming,
    ) -> Result<Option<ScratchStore>> {
        let ArchiveRequest { from, flags, workspace, warnings, .. } = self.request;
        let name = || from.display().to_string();
        let keys = DecryptionKeys::read(flags.identity.as_deref())?;
        let downloads = self.plugin.as_ref().map(|_| workspace.new_dir()).transpose()?;
        let place = match self.plugin.as_mut().zip(downloads.as_ref()) {
            Some((plugin, downloads)) => BackupPlace::Plugin { target: plugin.target(), downloads: &downloads.0 },
            None => BackupPlace::Directory(from),
        };
        let mut reader = BackupReader::new(place, keys).with_hash_timing(timing);
        let (route, point) = match wanted {
            Wanted::Point { point, branch } => {
                let request = RestoreRequest { point, cluster: Some(branch), flag_style: FlagStyle::Short };
                (reader.find(request).map_err(|refusal| refusal.text), point)
            }
            Wanted::ArchivedChanges { full, .. } => {
                (reader.find_full(full).map_err(|fault| fault.to_string()), RestorePoint::Newest)
            }
        };
        let route = route.map_err(anyhow::Error::msg).with_context(name)?;
        if route.chain.is_empty() {
            route.passed_over.into_iter().for_each(|fault| warnings.add(fault));
            return Ok(None);
        }
        route.passed_over.iter().for_each(|fault| warnings.add(format!("{fault}; other backups are read instead")));
        let source = reader.open(route, point).with_context(name)?;
        let source = history.into_iter().fold(source, RestoreSource::read_by);
        if let Wanted::ArchivedChanges { revision, .. } = wanted {
            check_not_compacted(source.compacted().with_context(name)?, revision)?;
        }
        workspace.build(RestoreInput { incoming: source.without_policy(), name: from, bump_revision: 0 }).map(Some)
    }
}

fn check_not_compacted(compacted: Revision, revision: i64) -> Result<()> {
    ensure!(compacted.0 <= revision, "the history in the next full backup begins with revision {compacted}");
    Ok(())
}

pub(super) fn backups_and_segments(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    let Inventory { items, tails, .. } = inventory;
    items.iter().map(|item| &item.backup).chain(tails.iter().flat_map(|tail| &tail.segments))
}

/// The backups in the target at one moment.
pub(super) struct Listing {
    /// Only those of `cluster` if that is set, or of its ancestor that has the moment.
    pub(super) inventory: Rc<Inventory>,
    cluster: Option<u64>,
    /// The line of `cluster`, the newest first. Empty if that is not set.
    line: Vec<Segment>,
    /// Those of all clusters.
    pub(super) all: Rc<Inventory>,
}

impl Listing {
    /// Refuses a moment after the newest backup too.
    fn route_to(&self, point_in_time: PointInTime) -> Result<Route> {
        let request = RestoreRequest { point: point_of(point_in_time), cluster: None, flag_style: FlagStyle::Short };
        let mut refusal =
            match (kuorum_backup::route_in(&self.inventory, request).map_err(|refusal| refusal.text), self.cluster) {
                (Ok(route), _) => return Ok(route),
                (Err(_), Some(cluster)) if self.inventory.items.is_empty() => {
                    format!("no backup is of cluster {cluster:x}")
                }
                (Err(refusal), _) if !self.inventory.moves.is_empty() => refusal,
                // A quiet store has no backup of later times.
                (Err(refusal), _)
                    if self.ends_before(point_in_time) && matches!(point_in_time, PointInTime::Time(_)) =>
                {
                    format!(
                        "{refusal}; if nothing was written since, leave out --time to read that state; if there are \
                     newer writes and the cluster still runs, `kuorum backup now` adds them"
                    )
                }
                (Err(refusal), _) if self.ends_before(point_in_time) => {
                    format!(
                        "{refusal}, which lacks the later writes; if the cluster still runs, `kuorum backup now` adds \
                     them, also after a compaction: run it, and then this command again"
                    )
                }
                (Err(refusal), _) => refusal,
            };
        let listed = self.inventory.cluster_names();
        let others = self.names(|branch| !listed.contains_key(&branch));
        if !others.is_empty() {
            refusal = format!("{refusal}; for the backups of another cluster, give --cluster {others}");
        }
        bail!(refusal)
    }

    /// Whether the backups are sound, and all older than the moment.
    fn ends_before(&self, point_in_time: PointInTime) -> bool {
        let is_earlier = |backup: &ExistingBackup| match point_in_time {
            PointInTime::Newest => false,
            PointInTime::Revision(revision) => backup.revision < revision,
            PointInTime::Time(at_ms) => backup.taken_ms < at_ms,
        };
        self.inventory.items.last().is_some_and(|item| item.fault.is_none())
            && backups_and_segments(&self.inventory).all(is_earlier)
    }

    /// The line that has this state of a branch: that of the wanted cluster if it has inherited the state.
    pub(super) fn line_with(&self, branch: u64, revision: i64) -> Vec<Segment> {
        if self.line.iter().any(|segment| segment.branch == branch && revision <= segment.through) {
            return self.line.clone();
        }
        self.all.all_branches.line(branch)
    }

    /// The cluster that this state of a branch belongs to.
    pub(super) fn origin_of(&self, branch: u64, revision: i64) -> Origin {
        let heir = self.line_with(branch, revision).first().map_or(branch, |segment| segment.branch);
        let item = self.all.items.iter().find(|item| item.branch == Some(heir));
        item.and_then(|item| item.cluster).map_or(Origin::Unknown, Origin::Cluster)
    }

    /// The values of `--cluster` for some branches, each with its members and times.
    fn names(&self, is_wanted: impl Fn(u64) -> bool) -> String {
        let wanted = self.all.cluster_names().into_keys().filter(|branch| is_wanted(*branch));
        Vec::from_iter(wanted.map(|branch| self.all.all_branches.label(branch))).join(" or ")
    }

    /// Says which backups are lost, and which cluster `full` is of, unless the user has `named` it.
    fn warnings(&self, full: &ExistingBackup, named: Option<u64>) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.inventory.move_of(full.branch).map(ToString::to_string));
        let line = self.line_with(full.branch, full.revision);
        let others = self.names(|branch| line.iter().all(|segment| segment.branch != branch));
        if named.is_none() && !others.is_empty() {
            let chosen = self.names(|branch| branch == full.branch);
            warnings.push(format!(
                "there are backups of several clusters, and those of {chosen} are read; for another, give --cluster \
                 {others}"
            ));
        }
        if let Some(fault) = self.inventory.items.iter().rev().find_map(|item| item.fault.as_ref()) {
            warnings.push(format!("backup {fault}, so some moments can't be read; `kuorum backup list` shows which"));
        }
        if let Some(tail) = self.inventory.tails.iter().find(|tail| tail.hole.is_some()) {
            warnings.push(format!("the piece of the tail after revision {} is lost", tail.end().revision));
        }
        warnings
    }
}
