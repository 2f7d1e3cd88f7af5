//! The backups in a target, and which of them are lost. Nothing here does I/O.
//!
//! A target can lose a backup, or a part of one. The chain is then broken from there on. A restore may still find a
//! way around it, see [`crate::decision::reading`].

pub(crate) mod tails;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::ExistingBackup;

use self::tails::RestorableTail;
use crate::gap::{self, BackupGap, ChainBreak};
use crate::history::Branches;
use crate::history::listing::{complete_backups, markers};
use crate::history::moves::{self, Move};
use crate::history::segments::{LogPoint, Segment, SegmentId, Segments};
use crate::marker::{Marker, MarkerId, MarkerKind};
use crate::restore_point::RestorePoint;
use crate::target::ListedObject;

/// A backup that a target has, or should have.
#[derive(Clone, Debug)]
pub struct InventoryItem {
    pub backup: ExistingBackup,
    /// The cluster that took it. `None` where that is not known.
    pub cluster: Option<u64>,
    /// Its branch. `None` for a backup that is lost.
    pub branch: Option<u64>,
    /// Why the backup can't be restored: it is lost, or one of its bases is.
    pub fault: Option<BackupFault>,
    /// `None` where that is not known.
    pub is_encrypted: Option<bool>,
}

/// A backup that was completed, and is corrupt or missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupFault {
    id: String,
    /// True if the target still lists the backup, which is then corrupt.
    is_present: bool,
}

impl fmt::Display for BackupFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}", self.id, if self.is_present { "corrupt" } else { "missing" })
    }
}

impl InventoryItem {
    /// Describes a backup that the target lists as complete.
    fn complete(cluster: Option<u64>, backup: ExistingBackup) -> Self {
        Self { cluster, branch: Some(backup.branch), backup, fault: None, is_encrypted: None }
    }

    /// Describes a lost backup by its id. `object` is what the target still lists of it. Returns `None` if the id is
    /// not a backup's.
    fn lost(id: &str, cluster: Option<u64>, object: Option<&ListedObject>) -> Option<Self> {
        let name = BackupId::parse(id).filter(|name| name.kind != BackupKind::Marker)?;
        let backup = ExistingBackup {
            id: id.to_owned(),
            base: object.and_then(|object| object.meta.base.clone()),
            revision: name.revision.0,
            index: 0,
            branch: 0,
            taken_ms: name.taken_ms,
            bytes: object.map_or(0, |object| object.bytes),
            is_verified: false,
        };
        let fault = Some(BackupFault { id: id.to_owned(), is_present: object.is_some() });
        Some(Self { backup, cluster, branch: None, fault, is_encrypted: None })
    }
}

/// All known backups.
pub struct Inventory {
    /// The oldest first.
    pub items: Vec<InventoryItem>,
    /// The backups that can be restored.
    restorable: Vec<ExistingBackup>,
    /// The tail segments that follow the most advanced backup of each branch.
    pub tails: Vec<RestorableTail>,
    /// The full backups that the chains before them do not reach.
    pub(crate) breaks: Vec<ChainBreak>,
    /// The branches whose newer backups are in another target.
    pub moves: Vec<Move>,
    pub(crate) branches: Branches,
    /// Also the branches of the clusters that were not selected.
    pub all_branches: Branches,
    /// See [`highest_revision`]. It covers all clusters too.
    pub(crate) highest_revision: i64,
    /// The markers, each as its id and that of its backup.
    markers: Vec<(String, String)>,
    /// The complete backups and tail segments, sorted by id.
    pub(crate) links: Vec<Link>,
}

/// A complete backup or tail segment, as a part of a route.
#[derive(Debug)]
pub(crate) struct Link {
    /// A tail segment has an empty base.
    pub(crate) backup: ExistingBackup,
    pub(crate) start: Start,
    /// The checksum of its last change, where that is known.
    pub(crate) checksum: Option<u32>,
}

/// The point in the Raft log at which an object begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    /// A full backup needs nothing before it.
    Full,
    After(LogPoint),
    /// Its base is lost, and only that id is known.
    AfterLost(Option<BackupId>),
}

impl Start {
    /// Returns the Raft index before the object's first entry, or 0 if there is none or it is unknown.
    pub(crate) fn index(self) -> u64 {
        if let Self::After(point) = self { point.index } else { 0 }
    }
}

impl Link {
    /// Returns the revision and the Raft index at which the object ends. They order the objects of one branch.
    pub(crate) fn position(&self) -> (i64, u64) {
        (self.backup.revision, self.backup.index)
    }

    /// Returns true if `last` is the base of this object.
    pub(crate) fn follows(&self, last: &Self) -> bool {
        self.backup.base.as_ref() == Some(&last.backup.id)
    }

    /// Returns true if this object can be replayed after `last`: it begins no later than `last` ends, and nothing shows
    /// that it comes from another Raft log.
    pub(crate) fn continues(&self, last: &Self) -> bool {
        match self.start {
            Start::Full | Start::AfterLost(None) => false,
            Start::After(point) => point.index <= last.backup.index && !point.contradicts(last.end()),
            Start::AfterLost(Some(base)) => {
                (base.revision.0, base.taken_ms) <= (last.backup.revision, last.backup.taken_ms)
            }
        }
    }

    /// Ranks this object among those that continue `last`. A route takes the greatest.
    pub(crate) fn preference(&self, last: &Self) -> impl Ord + '_ {
        // The chain of `last` comes first, and of its increments the newest.
        let id_in_same_chain = if self.follows(last) { Some(&self.backup.id) } else { None };
        // Tail segments come last, since members soon remove them.
        let is_increment = SegmentId::parse(&self.backup.id).is_none();
        // An object that begins right at the end has proved that it continues the same log.
        let begins_at_end = self.start.index() == last.backup.index;
        (id_in_same_chain, is_increment, begins_at_end, self.position(), &self.backup.id)
    }

    /// Returns true if this object has a change after the end of `other`.
    pub(crate) fn has_more_than(&self, other: &Self) -> bool {
        // Some entries change nothing, so a later position is not enough.
        let has_same_last_change = self.checksum.is_some() && self.checksum == other.checksum;
        self.position() > other.position() && !has_same_last_change
    }

    /// Returns the point in the Raft log at which this object ends.
    fn end(&self) -> LogPoint {
        LogPoint { index: self.backup.index, checksum: self.checksum }
    }
}

/// The objects of a listing, by their id.
type ObjectsById<'a> = BTreeMap<&'a str, &'a ListedObject>;

/// Returns a link for each complete backup in `items`, and for each tail segment of their branches, sorted by id.
/// `objects` has the metadata, as far as that is known.
fn links(items: &[InventoryItem], objects: &ObjectsById<'_>) -> Vec<Link> {
    let complete: Vec<&ExistingBackup> =
        items.iter().filter(|item| item.branch.is_some()).map(|item| &item.backup).collect();

    let mut end_by_id: BTreeMap<&String, LogPoint> = BTreeMap::new();
    for backup in &complete {
        let checksum = objects.get(backup.id.as_str()).and_then(|object| LogPoint::at_end_of(object).checksum);
        end_by_id.insert(&backup.id, LogPoint { index: backup.index, checksum });
    }

    let mut links = Vec::new();
    for &backup in &complete {
        let start = match &backup.base {
            None => Start::Full,
            Some(base) => match end_by_id.get(base) {
                Some(end_of_base) => Start::After(*end_of_base),
                None => Start::AfterLost(BackupId::parse(base)),
            },
        };
        links.push(Link { backup: backup.clone(), start, checksum: end_by_id[&backup.id].checksum });
    }

    let branches: BTreeSet<u64> = complete.iter().map(|backup| backup.branch).collect();
    for segment in objects.values().filter_map(|object| Segment::of(object)) {
        if branches.contains(&segment.branch) {
            let start = Start::After(segment.after);
            links.push(Link { backup: segment.as_increment_of(""), start, checksum: segment.end.checksum });
        }
    }

    links.sort_by(|one, other| one.backup.id.cmp(&other.backup.id));
    links
}

/// Returns the highest revision that any cluster is known to have reached, or 0 for an empty listing. An unfinished or
/// corrupt object counts too.
pub fn highest_revision(objects: &[ListedObject]) -> i64 {
    objects.iter().filter_map(|object| revision_in_id(&object.meta.id)).max().unwrap_or(0)
}

/// Returns the revision in the id of a backup, a marker or a tail segment. Returns `None` for any other id.
fn revision_in_id(id: &str) -> Option<i64> {
    if let Some(backup) = BackupId::parse(id) {
        return Some(backup.revision.0);
    }
    if let Some(marker) = MarkerId::parse(id) {
        return Some(marker.revision.0);
    }
    SegmentId::parse(id).map(|segment| segment.revision.0)
}

/// Returns the cluster that wrote the object with this id, or `None` if the listing does not say.
fn cluster_of(objects: &ObjectsById<'_>, id: &str) -> Option<u64> {
    let cluster = objects.get(id)?.meta.cluster;
    if cluster == 0 { None } else { Some(cluster) }
}

/// Returns the lost backups of which the listing has a trace: an incomplete object, or a verification marker.
///
/// `complete` has the complete backups, sorted by id. `cluster` leaves out what is known to be another cluster's.
fn lost_backups(
    objects: &[ListedObject],
    objects_by_id: &ObjectsById<'_>,
    complete: &[ExistingBackup],
    cluster: Option<u64>,
    was_completed: &dyn Fn(&str) -> bool,
) -> Vec<InventoryItem> {
    let is_selected = |writer: Option<u64>| cluster.is_none() || writer.is_none() || writer == cluster;
    let mut lost = Vec::new();

    // An incomplete backup is corrupt if it was once complete. An increment that builds on it shows that too.
    let bases: BTreeSet<&str> = complete.iter().filter_map(|backup| backup.base.as_deref()).collect();
    for object in objects.iter().filter(|object| !object.is_complete) {
        let id = object.meta.id.as_str();
        let writer = cluster_of(objects_by_id, id);
        if (was_completed(id) || bases.contains(id)) && is_selected(writer) {
            lost.extend(InventoryItem::lost(id, writer, Some(object)));
        }
    }

    // A verification marker may be all that is left of the newest backup.
    let newest_id = complete.last().map_or("", |newest| newest.id.as_str());
    for (marker, base) in markers(objects) {
        let writer = cluster_of(objects_by_id, marker);
        if base > newest_id && !objects_by_id.contains_key(base) && is_selected(writer) {
            lost.extend(InventoryItem::lost(base, writer, None));
        }
    }
    lost
}

/// Returns a lost backup for each base that one of `items` names, and that is not among them.
fn missing_bases(items: &[InventoryItem]) -> Vec<InventoryItem> {
    let known: BTreeSet<&str> = items.iter().map(|item| item.backup.id.as_str()).collect();

    let mut missing = Vec::new();
    for item in items {
        if let Some(base) = item.backup.base.as_deref()
            && !known.contains(base)
        {
            missing.extend(InventoryItem::lost(base, item.cluster, None));
        }
    }
    missing
}

/// Gives the fault of each lost backup to all backups that build on it. `items` is sorted by id.
fn pass_faults_to_increments(items: &mut [InventoryItem]) {
    // A base is older than its increments, so it is always visited first.
    let mut fault_by_id: BTreeMap<String, Option<BackupFault>> = BTreeMap::new();
    for item in items {
        if item.fault.is_none()
            && let Some(base) = &item.backup.base
        {
            item.fault = match fault_by_id.get(base) {
                Some(fault_of_base) => fault_of_base.clone(),
                None => Some(BackupFault { id: base.clone(), is_present: false }),
            };
        }
        fault_by_id.insert(item.backup.id.clone(), item.fault.clone());
    }
}

impl Inventory {
    /// Makes the inventory of a target's listing. `cluster` selects one cluster or one branch. `was_completed` returns
    /// true for the id of an incomplete object that is corrupt, and false for one that was never finished.
    pub fn new(objects: &[ListedObject], cluster: Option<u64>, was_completed: &dyn Fn(&str) -> bool) -> Self {
        let objects_by_id: ObjectsById<'_> = objects.iter().map(|object| (object.meta.id.as_str(), object)).collect();
        let complete = complete_backups(objects, cluster);
        let branches = Branches::of(objects, cluster);
        let all_branches = if cluster.is_some() { Branches::of(objects, None) } else { branches.clone() };

        // Incomplete backups name no branch, so select them by the cluster of the selected branch.
        let mut selected_cluster = cluster;
        if cluster.is_some()
            && let Some(first) = complete.first()
        {
            selected_cluster = cluster_of(&objects_by_id, &first.id).or(cluster);
        }
        let lost = lost_backups(objects, &objects_by_id, &complete, selected_cluster, was_completed);

        let mut items = Vec::new();
        for backup in complete {
            let writer = cluster_of(&objects_by_id, &backup.id);
            let is_encrypted = objects_by_id.get(backup.id.as_str()).map(|object| object.is_encrypted());
            items.push(InventoryItem { is_encrypted, ..InventoryItem::complete(writer, backup) });
        }
        items.extend(lost);

        let inventory = Self::of_items(items, &objects_by_id);
        Self {
            moves: moves::moves(objects, &branches),
            branches,
            all_branches,
            highest_revision: highest_revision(objects),
            markers: objects.iter().filter_map(Marker::of).map(|marker| (marker.id.to_string(), marker.base)).collect(),
            tails: tails::tails(objects, &inventory.restorable, was_completed),
            breaks: gap::breaks(&inventory.restorable, objects, &Segments::of(objects)),
            ..inventory
        }
    }

    /// Makes the inventory of the complete backups that a member knows of. It has no tails, gaps, markers or branches.
    pub fn of_member(backups: Vec<ExistingBackup>) -> Self {
        let items = backups.into_iter().map(|backup| InventoryItem::complete(None, backup)).collect();
        Self::of_items(items, &BTreeMap::new())
    }

    /// Makes an inventory of these backups alone. Adds their missing bases, and works out which can be restored.
    fn of_items(mut items: Vec<InventoryItem>, objects: &ObjectsById<'_>) -> Self {
        items.extend(missing_bases(&items));
        items.sort_by(|one, other| one.backup.id.cmp(&other.backup.id));
        items.dedup_by(|one, other| one.backup.id == other.backup.id);
        pass_faults_to_increments(&mut items);

        let restorable = items.iter().filter(|item| item.fault.is_none()).map(|item| item.backup.clone()).collect();
        Self {
            links: links(&items, objects),
            items,
            restorable,
            tails: Vec::new(),
            breaks: Vec::new(),
            moves: Vec::new(),
            branches: Branches::default(),
            all_branches: Branches::default(),
            highest_revision: 0,
            markers: Vec::new(),
        }
    }

    /// Returns the ids of the listed backups that a member has marked as corrupt. A restore still tries them, since
    /// they may have been repaired.
    pub fn found_corrupt(&self) -> BTreeSet<&str> {
        let mut corrupt = BTreeSet::new();
        for (marker, base) in &self.markers {
            let marks_corruption = MarkerId::parse(marker).is_some_and(|id| id.kind == MarkerKind::Corrupt);
            if marks_corruption && self.link(base).is_some() {
                corrupt.insert(base.as_str());
            }
        }
        corrupt
    }

    /// Returns the history ID of each selected branch.
    pub fn history_ids(&self) -> BTreeSet<u64> {
        self.branches.iter().map(|branch| branch.id).collect()
    }

    /// Returns the ranges of revisions between two chains that can't be restored.
    pub fn gaps(&self) -> Vec<BackupGap> {
        self.breaks.iter().filter_map(ChainBreak::gap).collect()
    }

    /// Returns the first restorable full backup after a revision. Its MVCC history has that revision, unless it was
    /// compacted. Returns `None` if there is no such backup, or if several branches had the revision.
    pub fn full_after(&self, revision: i64) -> Option<&ExistingBackup> {
        let later = self.restorable.iter().filter(|backup| backup.base.is_none() && backup.revision > revision);
        let first = later.min_by_key(|full| full.order())?;

        let is_unambiguous = self.branches_reaching(revision).len() == 1;
        if is_unambiguous { Some(first) } else { None }
    }

    /// Finds a restore point that lies before the backups of the selected cluster. Returns the id of the ancestor
    /// branch that has the point. Returns `None` if the selected cluster has it, or if no ancestor does.
    pub fn ancestor_with(&self, point: RestorePoint, unix_ms: u64) -> Option<u64> {
        let latest = self.branches.latest(unix_ms)?;
        let line = self.all_branches.line(latest);

        // The line begins with the youngest branch.
        let holder = match point {
            RestorePoint::Revision(wanted) => {
                if self.links.iter().any(|link| link.backup.revision <= wanted.0) {
                    return None;
                }
                line.iter().rfind(|part| wanted.0 <= part.through)?
            }
            RestorePoint::Time(at_ms) => {
                let had_begun = |id| self.all_branches.get(id).is_some_and(|branch| branch.first_ms() <= at_ms);
                line.iter().find(|part| had_begun(part.branch))?
            }
            RestorePoint::Newest | RestorePoint::Span { .. } => return None,
        };

        let is_selected = self.branches.get(holder.branch).is_some();
        if is_selected { None } else { Some(holder.branch) }
    }

    /// Returns the ids of a branch's markers, and then those of its backups and tail segments.
    pub fn object_ids(&self, branch: u64) -> Vec<&str> {
        let mut ids = Vec::new();
        for (marker, base) in &self.markers {
            if self.link(base).is_some_and(|link| link.backup.branch == branch) {
                ids.push(marker.as_str());
            }
        }
        ids.extend(self.links_of(branch).map(|link| link.backup.id.as_str()));
        ids
    }

    /// Returns the id of the branch that wrote last, or `None` if there is no complete backup.
    pub fn latest_branch(&self, unix_ms: u64) -> Option<u64> {
        if let Some(branch) = self.branches.latest(unix_ms) {
            return Some(branch);
        }
        // The inventory of a member has backups, but no summaries of branches.
        self.links.last().map(|link| link.backup.branch)
    }

    /// Returns the record that a branch's newer backups are in another target, or `None` if it has not moved.
    pub fn move_of(&self, branch: u64) -> Option<&Move> {
        self.moves.iter().find(|moved| moved.end.branch == branch)
    }

    /// Returns the complete backup or tail segment with this id.
    pub(crate) fn link(&self, id: &str) -> Option<&Link> {
        let position = self.links.binary_search_by(|link| link.backup.id.as_str().cmp(id)).ok()?;
        Some(&self.links[position])
    }

    /// Returns the complete backups and tail segments of a branch, sorted by id.
    pub(crate) fn links_of(&self, branch: u64) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(move |link| link.backup.branch == branch)
    }

    /// Returns the tail of a branch, or `None` if no tail segment follows its most advanced backup.
    pub(crate) fn tail_of(&self, branch: u64) -> Option<&RestorableTail> {
        self.tails.iter().find(|tail| tail.base.branch == branch)
    }

    /// Returns the branches that had a state of their own at a revision. There may be several: without a revision bump,
    /// a restored cluster reuses revisions of its parent for other changes.
    pub(crate) fn branches_reaching(&self, revision: i64) -> Vec<u64> {
        let mut seen = BTreeSet::new();
        let mut reaching = Vec::new();
        for link in &self.links {
            if link.backup.revision >= revision && seen.insert(link.backup.branch) {
                reaching.push(link.backup.branch);
            }
        }
        // A lost tail segment may have reached the revision too.
        for tail in &self.tails {
            if tail.hole.is_some_and(|hole| hole >= revision) && seen.insert(tail.base.branch) {
                reaching.push(tail.base.branch);
            }
        }

        // Leave out each branch that only inherited the revision from another, or skipped it.
        let defers = |own: u64| reaching.iter().any(|other| self.all_branches.defers_to(own, *other, revision));
        reaching.iter().copied().filter(|branch| !defers(*branch)).collect()
    }
}
