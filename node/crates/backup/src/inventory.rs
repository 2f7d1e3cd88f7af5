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
use crate::gap::{self, BackupGap};
use crate::history::Branches;
use crate::history::listing::{complete_backups, markers};
use crate::history::moves::{self, Move};
use crate::history::segments::{LogPoint, Segment, SegmentId};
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
    is_present: bool,
}

impl fmt::Display for BackupFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}", self.id, if self.is_present { "damaged" } else { "missing" })
    }
}

impl InventoryItem {
    fn complete(cluster: Option<u64>, backup: ExistingBackup) -> Self {
        Self { cluster, branch: Some(backup.branch), backup, fault: None, is_encrypted: None }
    }

    /// Describes a lost backup by its id. `None` if the id is no backup's.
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
    /// The pieces that follow the most advanced backup of each branch.
    pub tails: Vec<RestorableTail>,
    /// The branches whose newer backups are in another target.
    pub moves: Vec<Move>,
    pub(crate) branches: Branches,
    /// Also the branches of the clusters that were not selected.
    pub all_branches: Branches,
    /// See [`highest_revision`]. It covers all clusters too.
    pub(crate) highest_revision: i64,
    /// The markers, each as its id and that of its backup.
    markers: Vec<(String, String)>,
    /// The complete backups and pieces, sorted by id.
    pub(crate) links: Vec<Link>,
}

/// A complete backup or piece, as a part of a route.
#[derive(Debug)]
pub(crate) struct Link {
    /// A piece has an empty base.
    pub(crate) backup: ExistingBackup,
    pub(crate) start: Start,
    /// The checksum of its last change, where that is known.
    pub(crate) checksum: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    Full,
    After(LogPoint),
    /// Its base is lost, and only that id is known.
    AfterLost(Option<BackupId>),
}

impl Start {
    /// The entry before the first one, as far as that is known.
    pub(crate) fn index(self) -> u64 {
        if let Self::After(point) = self { point.index } else { 0 }
    }
}

impl Link {
    /// Orders the objects of one branch.
    pub(crate) fn position(&self) -> (i64, u64) {
        (self.backup.revision, self.backup.index)
    }

    /// Whether it builds on this one.
    pub(crate) fn follows(&self, last: &Self) -> bool {
        self.backup.base.as_ref() == Some(&last.backup.id)
    }

    /// Whether it begins no later than this one ends, in the same Raft log.
    pub(crate) fn continues(&self, last: &Self) -> bool {
        match self.start {
            Start::Full | Start::AfterLost(None) => false,
            Start::After(point) => point.index <= last.backup.index && !point.contradicts(last.end()),
            Start::AfterLost(Some(base)) => {
                (base.revision.0, base.taken_ms) <= (last.backup.revision, last.backup.taken_ms)
            }
        }
    }

    /// Ranks the objects that continue `last`. The own chain comes first, and of its increments the newest. Pieces come
    /// last, since members soon remove them. One that begins right there has proved that it continues the same log.
    pub(crate) fn preference(&self, last: &Self) -> impl Ord + '_ {
        let is_increment = SegmentId::parse(&self.backup.id).is_none();
        let adjoins = self.start.index() == last.backup.index;
        (self.follows(last).then_some(&self.backup.id), is_increment, adjoins, self.position(), &self.backup.id)
    }

    /// Whether it has a change that this one lacks. Some entries change nothing.
    pub(crate) fn has_more_than(&self, other: &Self) -> bool {
        self.position() > other.position() && (self.checksum.is_none() || self.checksum != other.checksum)
    }

    fn end(&self) -> LogPoint {
        LogPoint { index: self.backup.index, checksum: self.checksum }
    }
}

/// `objects` has the metadata, as far as that is known.
fn links(items: &[InventoryItem], objects: &BTreeMap<&str, &ListedObject>) -> Vec<Link> {
    let complete = || items.iter().filter(|item| item.branch.is_some()).map(|item| &item.backup);
    let checksum = |id: &str| LogPoint::at_end_of(objects.get(id)?).checksum;
    let ends: BTreeMap<&String, LogPoint> = complete()
        .map(|backup| (&backup.id, LogPoint { index: backup.index, checksum: checksum(&backup.id) }))
        .collect();
    let start = |base: &String| {
        ends.get(base).map_or_else(|| Start::AfterLost(BackupId::parse(base)), |end| Start::After(*end))
    };
    let of_backup = |backup: &ExistingBackup| Link {
        backup: backup.clone(),
        start: backup.base.as_ref().map_or(Start::Full, start),
        checksum: ends[&backup.id].checksum,
    };
    let branches: BTreeSet<u64> = complete().map(|backup| backup.branch).collect();
    let segments =
        objects.values().filter_map(|object| Segment::of(object)).filter(|segment| branches.contains(&segment.branch));
    let of_segment = |segment: Segment| Link {
        backup: segment.as_increment_of(""),
        start: Start::After(segment.after),
        checksum: segment.end.checksum,
    };
    let mut links: Vec<Link> = complete().map(of_backup).chain(segments.map(of_segment)).collect();
    links.sort_by(|one, other| one.backup.id.cmp(&other.backup.id));
    links
}

/// The highest revision that any cluster is known to have reached. An unfinished or corrupt backup shows one too.
pub fn highest_revision(objects: &[ListedObject]) -> i64 {
    let revision_of = |id: &str| match BackupId::parse(id) {
        Some(backup) => Some(backup.revision),
        None => MarkerId::parse(id).map(|marker| marker.revision).or_else(|| Some(SegmentId::parse(id)?.revision)),
    };
    objects.iter().filter_map(|object| revision_of(&object.meta.id)).max().map_or(0, |revision| revision.0)
}

impl Inventory {
    /// Reads a target's listing. `cluster` selects one cluster. `was_completed` tells a corrupt backup from an
    /// unfinished one.
    pub fn new(objects: &[ListedObject], cluster: Option<u64>, was_completed: &dyn Fn(&str) -> bool) -> Self {
        let objects_by_id: BTreeMap<&str, &ListedObject> =
            objects.iter().map(|object| (object.meta.id.as_str(), object)).collect();
        let cluster_of =
            |id: &str| objects_by_id.get(id).map(|object| object.meta.cluster).filter(|cluster| *cluster != 0);
        let (complete, branches) = (complete_backups(objects, cluster), Branches::of(objects, cluster));
        let all_branches = if cluster.is_some() { Branches::of(objects, None) } else { branches.clone() };
        // Incomplete backups name no branch, so filter them by the cluster of the selected branch.
        let cluster =
            complete.first().and_then(|first| cluster_of(&first.id)).filter(|_| cluster.is_some()).or(cluster);
        let is_wanted = |of: Option<u64>| cluster.is_none() || of.is_none() || of == cluster;
        let newest = complete.last().map_or("", |newest| newest.id.as_str()).to_owned();
        let mut items: Vec<InventoryItem> =
            complete.into_iter().map(|backup| InventoryItem::complete(cluster_of(&backup.id), backup)).collect();
        for item in &mut items {
            item.is_encrypted = objects_by_id.get(item.backup.id.as_str()).map(|object| object.is_encrypted());
        }
        let bases: BTreeSet<String> = items.iter().filter_map(|item| item.backup.base.clone()).collect();
        let corrupt = objects.iter().filter(|object| {
            let id = object.meta.id.as_str();
            !object.is_complete && (was_completed(id) || bases.contains(id)) && is_wanted(cluster_of(id))
        });
        let lost =
            |object: &ListedObject| InventoryItem::lost(&object.meta.id, cluster_of(&object.meta.id), Some(object));
        items.extend(corrupt.filter_map(lost));
        // A verification marker may be all that is left of the newest backup.
        let gone = markers(objects).filter(|(_, base)| *base > newest.as_str() && !objects_by_id.contains_key(base));
        let gone = gone.filter(|(marker, _)| is_wanted(cluster_of(marker)));
        items.extend(gone.filter_map(|(marker, base)| InventoryItem::lost(base, cluster_of(marker), None)));
        let inventory = Self::of(items, &objects_by_id);
        Self {
            moves: moves::moves(objects, &branches),
            branches,
            all_branches,
            highest_revision: highest_revision(objects),
            markers: objects.iter().filter_map(Marker::of).map(|marker| (marker.id.to_string(), marker.base)).collect(),
            tails: tails::tails(objects, &inventory.restorable, was_completed),
            ..inventory
        }
    }

    /// The inventory of the complete backups that a member knows of.
    pub fn of_member(backups: Vec<ExistingBackup>) -> Self {
        Self::of(backups.into_iter().map(|backup| InventoryItem::complete(None, backup)).collect(), &BTreeMap::new())
    }

    /// The listed backups that a member has marked as corrupt. A restore still tries them, since they may be mended.
    pub fn found_corrupt(&self) -> BTreeSet<&str> {
        let is_corrupt = |marker: &str| MarkerId::parse(marker).is_some_and(|id| id.kind == MarkerKind::Corrupt);
        let marked = self.markers.iter().filter(|(marker, base)| is_corrupt(marker) && self.link(base).is_some());
        marked.map(|(_, base)| base.as_str()).collect()
    }

    /// Adds the missing bases, and works out what can be restored.
    fn of(mut items: Vec<InventoryItem>, objects: &BTreeMap<&str, &ListedObject>) -> Self {
        let known: BTreeSet<&str> = items.iter().map(|item| item.backup.id.as_str()).collect();
        let missing = items.iter().filter_map(|item| {
            let base = item.backup.base.as_deref().filter(|base| !known.contains(base))?;
            InventoryItem::lost(base, item.cluster, None)
        });
        let missing: Vec<InventoryItem> = missing.collect();
        items.extend(missing);
        items.sort_by(|one, other| one.backup.id.cmp(&other.backup.id));
        items.dedup_by(|one, other| one.backup.id == other.backup.id);
        // A base is older than its increments, so it is always visited first.
        let mut faults: BTreeMap<String, Option<BackupFault>> = BTreeMap::new();
        for item in &mut items {
            if let (None, Some(base)) = (&item.fault, &item.backup.base) {
                let missing = || Some(BackupFault { id: base.clone(), is_present: false });
                item.fault = faults.get(base).cloned().unwrap_or_else(missing);
            }
            faults.insert(item.backup.id.clone(), item.fault.clone());
        }
        let restorable = items.iter().filter(|item| item.fault.is_none()).map(|item| item.backup.clone()).collect();
        Self {
            links: links(&items, objects),
            items,
            restorable,
            tails: Vec::new(),
            moves: Vec::new(),
            branches: Branches::default(),
            all_branches: Branches::default(),
            highest_revision: 0,
            markers: Vec::new(),
        }
    }

    /// The value of `--cluster` for each branch: the id of its cluster, or its own where several have that id.
    pub fn cluster_names(&self) -> BTreeMap<u64, u64> {
        self.branches.iter().map(|branch| (branch.id, self.branches.name_of(branch))).collect()
    }

    /// The revisions between backups that can't be restored.
    pub fn gaps(&self) -> Vec<BackupGap> {
        gap::gaps(&self.restorable)
    }

    /// The first restorable full backup after a revision. Its MVCC history has that revision, unless it was compacted.
    /// `None` also if several branches had the revision.
    pub fn full_after(&self, revision: i64) -> Option<&ExistingBackup> {
        let later = self.restorable.iter().filter(|backup| backup.base.is_none() && backup.revision > revision);
        later.min_by_key(|full| full.order()).filter(|_| self.branches_reaching(revision).len() == 1)
    }

    /// The ancestor of the selected cluster that has a point from before that cluster's backups.
    pub fn ancestor_with(&self, point: RestorePoint, unix_ms: u64) -> Option<u64> {
        let line = self.all_branches.line(self.branches.latest(unix_ms)?);
        let segment = match point {
            RestorePoint::Revision(wanted) if self.links.iter().all(|link| link.backup.revision > wanted.0) => {
                line.iter().rfind(|segment| wanted.0 <= segment.through)
            }
            RestorePoint::Time(at_ms) => line
                .iter()
                .find(|segment| self.all_branches.get(segment.branch).is_some_and(|branch| branch.first_ms() <= at_ms)),
            RestorePoint::Revision(_) | RestorePoint::Newest | RestorePoint::Span { .. } => None,
        };
        Some(segment?.branch).filter(|branch| self.branches.get(*branch).is_none())
    }

    /// The ids of a branch's backups, pieces and markers.
    pub fn object_ids(&self, branch: u64) -> Vec<&str> {
        let is_own = |base: &str| self.link(base).is_some_and(|link| link.backup.branch == branch);
        let markers = self.markers.iter().filter(|(_, base)| is_own(base)).map(|(id, _)| id.as_str());
        markers.chain(self.links_of(branch).map(|link| link.backup.id.as_str())).collect()
    }

    /// The branch that has written last.
    pub fn latest_branch(&self, unix_ms: u64) -> Option<u64> {
        self.branches.latest(unix_ms).or_else(|| Some(self.links.last()?.backup.branch))
    }

    pub fn move_of(&self, branch: u64) -> Option<&Move> {
        self.moves.iter().find(|moved| moved.end.branch == branch)
    }

    pub(crate) fn link(&self, id: &str) -> Option<&Link> {
        Some(&self.links[self.links.binary_search_by(|link| link.backup.id.as_str().cmp(id)).ok()?])
    }

    pub(crate) fn links_of(&self, branch: u64) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(move |link| link.backup.branch == branch)
    }

    pub(crate) fn tail_of(&self, branch: u64) -> Option<&RestorableTail> {
        self.tails.iter().find(|tail| tail.base.branch == branch)
    }

    /// The branches that have had a revision. Without a bump, a restored cluster reuses revisions of its parent for
    /// other changes.
    pub(crate) fn branches_reaching(&self, revision: i64) -> Vec<u64> {
        let links = self.links.iter().map(|link| &link.backup).filter(|backup| backup.revision >= revision);
        let holes = self.tails.iter().filter(|tail| tail.hole.is_some_and(|hole| hole >= revision));
        let mut seen = BTreeSet::new();
        let branches = links.chain(holes.map(|tail| &tail.base)).map(|backup| backup.branch);
        let passing = Vec::from_iter(branches.filter(|branch| seen.insert(*branch)));
        let defers = |own: u64| passing.iter().any(|other| self.all_branches.defers_to(own, *other, revision));
        passing.iter().copied().filter(|branch| !defers(*branch)).collect()
    }
}
