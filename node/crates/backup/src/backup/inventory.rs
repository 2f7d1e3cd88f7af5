//! The backups in a target: which can be restored, and which chain reaches a restore point.
//!
//! A target can lose a backup, or a part of one. All backups that build on it are then useless, and the newest
//! restorable state is older than the one that was saved. A restore falls back to that older state only if the user
//! asks for it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kuorum_base::clock::unix_ms;
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::{ExistingBackup, chain, chain_from, count_until};

use super::gap::{self, BackupGap};
use super::history::Branches;
use super::restore::{RestorePoint, complete_backups, markers};
use super::tail::{self, RestorableTail};
use super::target::ListedObject;

const NO_FULL_BACKUP: &str = "there is no full backup";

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
    branches: Branches,
}

impl Inventory {
    /// Reads a target's listing. `cluster` selects one cluster. `was_completed` tells a corrupt backup from an
    /// unfinished one.
    pub(super) fn new(objects: &[ListedObject], cluster: Option<u64>, was_completed: &dyn Fn(&str) -> bool) -> Self {
        let objects_by_id: BTreeMap<&str, &ListedObject> =
            objects.iter().map(|object| (object.meta.id.as_str(), object)).collect();
        let cluster_of =
            |id: &str| objects_by_id.get(id).map(|object| object.meta.cluster).filter(|cluster| *cluster != 0);
        let (complete, branches) = (complete_backups(objects, cluster), Branches::of(objects, cluster));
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
        let inventory = Self::of(items);
        Self { branches, tails: tail::tails(objects, &inventory.restorable, was_completed), ..inventory }
    }

    /// The inventory of the complete backups that a member knows of.
    pub fn of_member(backups: Vec<ExistingBackup>) -> Self {
        Self::of(backups.into_iter().map(|backup| InventoryItem::complete(None, backup)).collect())
    }

    /// Adds the missing bases, and works out what can be restored.
    fn of(mut items: Vec<InventoryItem>) -> Self {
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
        Self { items, restorable, tails: Vec::new(), branches: Branches::default() }
    }

    /// The value of `--cluster` for each branch: the id of its cluster, or its own where several have that id.
    pub fn cluster_names(&self) -> BTreeMap<u64, u64> {
        let known = self.items.iter().filter_map(|item| item.branch.zip(item.cluster));
        let clusters: BTreeMap<u64, u64> = known.collect();
        let is_shared = |cluster: u64| clusters.values().filter(|other| **other == cluster).count() > 1;
        let name = |branch: u64, cluster: u64| if is_shared(cluster) { branch } else { cluster };
        clusters.iter().map(|(&branch, &cluster)| (branch, name(branch, cluster))).collect()
    }

    /// The revisions between backups that can't be restored.
    pub fn gaps(&self) -> Vec<BackupGap> {
        gap::gaps(&self.restorable)
    }

    /// Whether anything in the target shows that a branch continued after this backup.
    pub(super) fn continues_after(&self, last: &ExistingBackup) -> bool {
        let is_in_tail = |tail: &RestorableTail| tail.hole.is_some() || tail.end().index > last.index;
        if self.tail_of(last.branch).is_some_and(is_in_tail) {
            return true;
        }
        self.items.iter().any(|InventoryItem { backup, branch, .. }| match branch {
            Some(branch) => *branch == last.branch && (backup.revision, backup.index) > (last.revision, last.index),
            None => backup.revision >= last.revision && backup.id > last.id,
        })
    }

    /// The reason why a restore of the newest backup is refused, if something is lost or its branch is in doubt.
    pub fn problem(&self) -> Option<String> {
        match self.newest() {
            Ok(chain) => self.check_no_rival(chain[0].branch).and_then(|()| self.check_no_hole(chain[0].branch)).err(),
            Err(refusal) => self.items.iter().any(|item| item.fault.is_some()).then_some(refusal),
        }
    }

    /// The chain that reaches a restore point: a full backup, and the increments and pieces that follow it.
    ///
    /// # Errors
    /// A message that says why there is no such chain, and what can be restored.
    pub fn chain_to(&self, point: RestorePoint) -> Result<Vec<&ExistingBackup>, String> {
        let (position, wanted, chain): (fn(&ExistingBackup) -> i64, i64, _) = match point {
            RestorePoint::Newest => {
                self.check_no_overlap()?;
                let chain = self.newest()?;
                self.check_no_rival(chain[0].branch)?;
                self.check_no_hole(chain[0].branch)?;
                return Ok(self.with_tail(chain));
            }
            RestorePoint::Revision(revision) => {
                self.check_timeline(revision.0)?;
                (
                    |backup| backup.revision,
                    revision.0,
                    self.tail_to_revision(revision.0).or_else(|| self.chain_to_revision(revision.0)),
                )
            }
            RestorePoint::Time(at_ms) => {
                self.check_no_overlap()?;
                self.branch_at(at_ms).map_or(Ok(()), |branch| self.check_no_rival(branch))?;
                (
                    |backup| backup.taken_ms.cast_signed(),
                    at_ms.cast_signed(),
                    self.chain_to_time(at_ms).or_else(|| self.tail_to_time(at_ms)),
                )
            }
        };
        chain.ok_or_else(|| {
            let ends = self.restorable.iter().chain(self.tails.iter().map(RestorableTail::end));
            let earlier = ends.filter(|backup| position(backup) <= wanted);
            let before = earlier.max_by_key(|backup| position(backup));
            let after =
                self.fulls().into_iter().filter(|full| position(full) > wanted).min_by_key(|full| position(full));
            let nearest: Vec<String> = before.into_iter().chain(after).map(gap::describe_end).collect();
            if nearest.is_empty() {
                return NO_FULL_BACKUP.to_owned();
            }
            let reaching = self.items.iter().find(|item| position(&item.backup) >= wanted);
            let reason = reaching.and_then(|item| Some(format!(", since {}", item.fault.as_ref()?)));
            let hole = before.and_then(|before| self.tail_of(before.branch).filter(|tail| tail.end() == before)?.hole);
            let reason = reason.or_else(|| hole.map(|_| ", since a piece of the tail is lost".to_owned()));
            let (reason, nearest) = (reason.unwrap_or_default(), nearest.join(", or "));
            format!("no backup reaches that moment{reason}: the nearest that can be restored is {nearest}")
        })
    }

    /// The first restorable full backup after a revision. Its MVCC history has that revision, unless it was compacted.
    /// `None` also if several branches had the revision.
    pub fn full_after(&self, revision: i64) -> Option<&ExistingBackup> {
        self.check_timeline(revision).ok()?;
        self.fulls().into_iter().rfind(|full| full.revision > revision)
    }

    fn tail_of(&self, branch: u64) -> Option<&RestorableTail> {
        self.tails.iter().find(|tail| tail.base.branch == branch)
    }

    /// Appends the pieces that continue a chain.
    pub fn with_tail<'a>(&'a self, mut chain: Vec<&'a ExistingBackup>) -> Vec<&'a ExistingBackup> {
        let tail = self.tails.iter().find(|tail| chain.last().is_some_and(|last| last.id == tail.base.id));
        chain.extend(tail.into_iter().flat_map(|tail| &tail.pieces));
        chain
    }

    /// The chain of a tail, up to its first piece that is late enough, or else up to its end.
    fn through_tail(
        &self,
        tail: &RestorableTail,
        is_late: impl Fn(&ExistingBackup) -> bool,
    ) -> Option<Vec<&ExistingBackup>> {
        let mut chain = self.with_tail(chain(&self.restorable, &tail.base.id)?);
        let surplus = tail.pieces.iter().position(is_late).map_or(0, |position| tail.pieces.len() - position - 1);
        chain.truncate(chain.len() - surplus);
        Some(chain)
    }

    pub(super) fn chain_to_piece(&self, id: &str) -> Option<Vec<&ExistingBackup>> {
        let is_it = |piece: &ExistingBackup| piece.id == id;
        self.through_tail(self.tails.iter().find(|tail| tail.pieces.iter().any(is_it))?, is_it)
    }

    fn tail_to_revision(&self, revision: i64) -> Option<Vec<&ExistingBackup>> {
        let has_it = |tail: &&RestorableTail| (tail.base.revision..=tail.end().revision).contains(&revision);
        self.through_tail(self.tails.iter().find(has_it)?, |piece| piece.revision > revision)
    }

    fn tail_to_time(&self, at_ms: u64) -> Option<Vec<&ExistingBackup>> {
        let has_it = |tail: &&RestorableTail| (tail.base.taken_ms..=tail.end().taken_ms).contains(&at_ms);
        self.through_tail(self.tail_of(self.branch_at(at_ms)?).filter(has_it)?, |piece| piece.taken_ms >= at_ms)
    }

    /// Refuses the newest state of a branch whose tail has lost a piece.
    fn check_no_hole(&self, branch: u64) -> Result<(), String> {
        let Some((tail, reached)) = self.tail_of(branch).and_then(|tail| Some((tail, tail.hole?))) else {
            return Ok(());
        };
        Err(format!(
            "the newest writes, up to revision {reached}, can't be restored, since the piece after {} is lost; {}",
            gap::describe_end(tail.end()),
            self.hint_at(tail.end())
        ))
    }

    /// The restorable full backups, the most advanced first.
    fn fulls(&self) -> Vec<&ExistingBackup> {
        let mut fulls: Vec<&ExistingBackup> = self.restorable.iter().filter(|backup| backup.base.is_none()).collect();
        fulls.sort_by_key(|full| std::cmp::Reverse(full.order()));
        fulls
    }

    /// Users, leases and alarms change without a new revision. So the chain ends with the first backup that has a later
    /// revision, or else with the most advanced backup at this revision.
    fn chain_to_revision(&self, revision: i64) -> Option<Vec<&ExistingBackup>> {
        let mut furthest: Option<Vec<&ExistingBackup>> = None;
        for full in self.fulls().into_iter().filter(|full| full.revision <= revision) {
            let mut chain = chain_from(&self.restorable, full);
            if let Some(later) = chain.iter().position(|backup| backup.revision > revision) {
                chain.truncate(later + 1);
                return Some(chain);
            }
            let last = chain[chain.len() - 1];
            if last.revision == revision
                && furthest.as_ref().is_none_or(|other| other[other.len() - 1].index < last.index)
            {
                furthest = Some(chain);
            }
        }
        furthest
    }

    /// Branches do not overlap in time, so a time belongs to the last one before it.
    fn branch_at(&self, at_ms: u64) -> Option<u64> {
        Some(self.restorable.iter().rfind(|backup| backup.taken_ms <= at_ms)?.branch)
    }

    fn chain_to_time(&self, at_ms: u64) -> Option<Vec<&ExistingBackup>> {
        let dated = || self.restorable.iter().filter(|backup| backup.taken_ms <= at_ms);
        let branch = self.branch_at(at_ms)?;
        let reached =
            dated().filter(|backup| backup.branch == branch).map(|backup| (backup.revision, backup.index)).max()?;
        let mut fulls = self.fulls().into_iter().filter(|full| full.branch == branch && full.taken_ms <= at_ms);
        fulls.find_map(|full| {
            let mut chain = chain_from(&self.restorable, full);
            let last = chain.iter().position(|backup| backup.taken_ms >= at_ms)?;
            chain.truncate(last + 1);
            // A backup that is dated later than a more advanced one was taken while a clock was ahead.
            ((chain[last].revision, chain[last].index) >= reached || chain[last].taken_ms == at_ms).then_some(chain)
        })
    }

    /// The chain of the newest backup, which is the most advanced one of the branch that was backed up last.
    ///
    /// # Errors
    /// A message if that backup can't be restored, or can't be determined.
    pub fn newest(&self) -> Result<Vec<&ExistingBackup>, String> {
        let fulls = self.fulls();
        // The last increment of a broken chain may be later than the full backup that replaces it.
        let counts = |item: &&InventoryItem| {
            let InventoryItem { backup, fault, branch, .. } = item;
            let (Some(base), Some(_)) = (&backup.base, fault) else { return true };
            let is_same = |full: &ExistingBackup| branch.is_none_or(|branch| branch == full.branch);
            !fulls.iter().any(|full| is_same(full) && *base < full.id && backup.revision <= full.revision)
        };
        // Skip a backup that is dated in the future if another one covers it.
        let now_ms = unix_ms();
        let is_misdated = |late: &InventoryItem| {
            let is_as_good = |other: &ExistingBackup| {
                late.branch.is_none_or(|branch| branch == other.branch)
                    && other.revision >= late.backup.revision
                    && check_time(other, now_ms).is_ok()
            };
            check_time(&late.backup, now_ms).is_err() && self.restorable.iter().rev().any(is_as_good)
        };
        let last = self.items.iter().rev().filter(|item| !is_misdated(item)).find(counts);
        let last = last.ok_or_else(|| NO_FULL_BACKUP.to_owned())?;
        let of_branch = self.items.iter().filter(|item| last.branch.is_some() && item.branch == last.branch);
        let InventoryItem { backup, fault, .. } =
            of_branch.filter(counts).max_by_key(|item| item.backup.order()).unwrap_or(last);
        if let Some(fault) = fault {
            return Err(format!("the newest backup can't be restored, since {fault}; {}", self.fallback_hint()));
        }
        if self.cluster_names().len() > 1 {
            check_time(&last.backup, now_ms)?;
        }
        chain(&self.restorable, &backup.id).ok_or_else(|| NO_FULL_BACKUP.to_owned())
    }

    /// Says how to get the newest state that can be restored.
    fn fallback_hint(&self) -> String {
        let branch = self.restorable.last().map(|last| last.branch);
        let of_branch = self.restorable.iter().filter(|backup| Some(backup.branch) == branch);
        let Some(last) = of_branch.max_by_key(|backup| backup.order()) else { return "nor can any other".to_owned() };
        self.hint_at(self.tail_of(last.branch).map_or(last, RestorableTail::end))
    }

    /// Says how to get the state at the end of this backup or piece.
    fn hint_at(&self, last: &ExistingBackup) -> String {
        let cluster_names = self.cluster_names();
        let cluster = cluster_names.get(&last.branch).filter(|_| cluster_names.len() > 1);
        let cluster = cluster.map(|cluster| format!(" --cluster {cluster:x}")).unwrap_or_default();
        format!("for the newest state before it, add --revision {}{cluster}", last.revision)
    }

    /// Says how to get the newest state that does not need this full backup.
    pub(super) fn hint_before(&self, full: &ExistingBackup) -> String {
        let earlier =
            self.restorable.iter().filter(|other| other.branch == full.branch && other.revision < full.revision);
        match earlier.map(|other| other.revision).max() {
            Some(revision) => format!("for the newest state before it, add --revision {revision}"),
            None => "no backup has an earlier state".to_owned(),
        }
    }

    /// A hint to choose between two branches.
    fn choice_hint(&self, one: u64, other: u64) -> String {
        let cluster_names = self.cluster_names();
        let [one, other] = [one, other].map(|branch| cluster_names.get(&branch).copied().unwrap_or(branch));
        format!(
            "name one by --restore-cluster when you start a member, or else by --cluster, such as {one:x} or {other:x}"
        )
    }

    /// Refuses a revision that several branches had. A restored cluster continues from an earlier revision of the old
    /// one, and reuses the following revisions for other changes.
    fn check_timeline(&self, revision: i64) -> Result<(), String> {
        let of_backups =
            self.items.iter().filter(|item| item.backup.revision >= revision).filter_map(|item| item.branch);
        let tails = self.tails.iter().filter(|tail| tail.hole.unwrap_or(tail.end().revision) >= revision);
        let mut reaching = of_backups.chain(tails.map(|tail| tail.base.branch));
        let Some(one) = reaching.next() else { return Ok(()) };
        let Some(other) = reaching.find(|other| *other != one) else { return Ok(()) };
        let choice = self.choice_hint(one, other);
        Err(format!("there are backups of several clusters that had a revision {revision}: {choice}"))
    }

    /// Refuses a branch that does not continue an earlier one. Its cluster may have lost all data and begun anew.
    fn check_no_rival(&self, branch: u64) -> Result<(), String> {
        let Some(later) = self.branches.get(branch) else { return Ok(()) };
        let Some(earlier) = self.branches.rival_of(later) else { return Ok(()) };
        Err(format!(
            "there are backups of several clusters: one ends with {}, and a later one with {}. The later one may have \
             lost its data and begun anew: {}",
            gap::describe_end(&earlier.newest),
            gap::describe_end(&later.newest),
            self.choice_hint(earlier.id, later.id)
        ))
    }

    /// Refuses branches whose backups interleave in time. A restored cluster takes its backups after those of the old
    /// one, so in that case each time belongs to one branch.
    fn check_no_overlap(&self) -> Result<(), String> {
        let now_ms = unix_ms();
        let dated = self.items.iter().filter(|item| check_time(&item.backup, now_ms).is_ok());
        let branches: Vec<u64> = dated.filter_map(|item| item.branch).collect();
        let mut ended = BTreeSet::new();
        for pair in branches.windows(2).filter(|pair| pair[0] != pair[1]) {
            ended.insert(pair[0]);
            if ended.contains(&pair[1]) {
                let choice = self.choice_hint(pair[0], pair[1]);
                return Err(format!("there are backups of several clusters, taken at the same time: {choice}"));
            }
        }
        Ok(())
    }
}

/// Refuses a newest backup that is dated in the future. A clock was wrong then or is wrong now, so others may be newer.
fn check_time(newest: &ExistingBackup, now_ms: u64) -> Result<(), String> {
    if count_until(std::slice::from_ref(newest), now_ms) == 1 {
        return Ok(());
    }
    Err(format!(
        "the newest backup is unclear, since {} is dated in the future: check this machine's clock, or name a cluster \
         by --cluster, or a revision ({} for this backup)",
        newest.id, newest.revision
    ))
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::revision::Revision;

    use super::super::history::tests::listing;
    use super::super::restore::tests::{name, object};
    use super::super::tail::pieces::tests::piece;
    use super::*;

    fn inventory(objects: &[ListedObject]) -> Inventory {
        Inventory::new(objects, None, &|_| true)
    }

    fn revision(revision: i64) -> RestorePoint {
        RestorePoint::Revision(Revision(revision))
    }

    /// The first revision of the chain, and its length.
    fn chain_shape(inventory: &Inventory, point: RestorePoint) -> Result<(i64, usize), String> {
        inventory.chain_to(point).map(|chain| (chain[0].revision, chain.len()))
    }

    /// A full backup, two increments, a second full backup, the first chain's last increment, and the second chain's
    /// first.
    fn objects() -> Vec<ListedObject> {
        let ids = [
            name(10, 100, BackupKind::Full),
            name(20, 200, BackupKind::Increment),
            name(25, 250, BackupKind::Increment),
            name(30, 300, BackupKind::Full),
            name(31, 300, BackupKind::Increment),
            name(40, 400, BackupKind::Increment),
        ];
        let bases = [None, Some(0), Some(1), None, Some(2), Some(3)];
        ids.iter().zip(bases).map(|(id, base)| of(1, id, base.map(|base: usize| ids[base].as_str()))).collect()
    }

    /// A backup that names its branch.
    fn of(branch: u64, id: &str, base: Option<&str>) -> ListedObject {
        let mut object = object(id, base);
        object.meta.format = format!("a+h{branch:x}");
        object
    }

    #[test]
    fn a_gap_is_named_by_the_restore_points_around_it() {
        let mut objects = objects();
        assert_eq!(inventory(&objects).gaps(), []);
        objects.remove(4);
        objects.push(of(2, &name(50, 500, BackupKind::Full), None));
        let gaps: Vec<String> = inventory(&objects).gaps().iter().map(BackupGap::to_string).collect();
        let between = "revision 250 at 1970-01-01T00:25:00Z and revision 300 at 1970-01-01T00:30:00Z";
        assert_eq!(gaps, [format!("no moment between {between} can be restored")]);
    }

    #[test]
    fn the_full_backup_after_a_revision_is_the_nearest_of_the_only_branch() {
        let mut objects = objects();
        let after =
            |objects: &[ListedObject], revision| inventory(objects).full_after(revision).map(|full| full.revision);
        assert_eq!(
            [50, 100, 299, 300].map(|revision| after(&objects, revision)),
            [Some(100), Some(300), Some(300), None]
        );
        objects.push(of(2, &name(50, 500, BackupKind::Full), None));
        assert_eq!([50, 450].map(|revision| after(&objects, revision)), [None, Some(500)]);
    }

    #[test]
    fn a_clock_that_was_set_back_changes_no_order() {
        let mut objects = objects();
        let ids = [name(21, 400, BackupKind::Full), name(22, 410, BackupKind::Increment)];
        objects.extend([of(1, &ids[0], None), of(1, &ids[1], Some(&ids[0]))]);
        let inventory = inventory(&objects);
        assert_eq!(
            [RestorePoint::Newest, revision(405)].map(|point| chain_shape(&inventory, point)),
            [Ok((400, 2)), Ok((400, 2))]
        );
        assert!(
            chain_shape(&inventory, RestorePoint::Time(24 * 60_000)).is_err(),
            "the backups that reach it are older ones"
        );
        assert_eq!(inventory.gaps(), []);
    }

    #[test]
    fn a_restore_point_is_reached_by_the_newest_chain_that_has_it() {
        let inventory = inventory(&objects());
        let minute = |minute: u64| RestorePoint::Time(minute * 60_000);
        for (point, expected) in [
            (RestorePoint::Newest, (300, 2)),
            (revision(100), (100, 2)),
            (revision(101), (100, 2)),
            (revision(200), (100, 3)),
            (revision(299), (100, 4)),
            (revision(300), (300, 2)),
            (revision(310), (300, 2)),
            (minute(10), (100, 1)),
            (minute(25), (100, 3)),
            (minute(30), (300, 1)),
        ] {
            assert_eq!(chain_shape(&inventory, point), Ok(expected), "{point:?}");
        }
        for (point, nearest) in [
            (revision(99), "is revision 100 at 1970-01-01T00:10:00Z"),
            (minute(9), "is revision 100 at 1970-01-01T00:10:00Z"),
            (revision(401), "is revision 400 at 1970-01-01T00:40:00Z"),
            (minute(41), "is revision 400 at 1970-01-01T00:40:00Z"),
        ] {
            let message = chain_shape(&inventory, point).unwrap_err();
            assert!(message.ends_with(nearest) && !message.contains("since"), "{message}");
        }
        assert_eq!(inventory.problem(), None);
    }

    #[test]
    fn pieces_continue_the_newest_backup_and_a_lost_one_is_named() {
        let mut full = of(1, &name(10, 10, BackupKind::Full), None);
        full.meta.raft_index = 10;
        let whole = [full, piece(5, 9), piece(9, 12), piece(12, 15), piece(15, 18)];
        let minute = |minute: u64| RestorePoint::Time(minute * 60_000);
        let points = [RestorePoint::Newest, revision(10), revision(12), revision(18), minute(12), minute(13)];
        assert_eq!(points.map(|point| chain_shape(&inventory(&whole), point).unwrap().1), [4, 2, 3, 4, 2, 3]);
        let refused = chain_shape(&inventory(&whole), revision(19)).unwrap_err();
        assert!(refused.ends_with("is revision 18 at 1970-01-01T00:18:00Z"), "{refused}");
        let mut damaged = whole[..4].to_vec();
        damaged[3].is_complete = false;
        assert_eq!(chain_shape(&Inventory::new(&damaged, None, &|_| false), RestorePoint::Newest), Ok((10, 2)));
        for objects in [[&whole[..3], &whole[4..]].concat(), damaged] {
            let inventory = inventory(&objects);
            let refused = chain_shape(&inventory, RestorePoint::Newest).unwrap_err();
            assert!(refused.ends_with("add --revision 12") && Some(refused) == inventory.problem());
            assert_eq!(chain_shape(&inventory, revision(12)), Ok((10, 2)));
            let refused = chain_shape(&inventory, revision(14)).unwrap_err();
            assert!(refused.contains("tail is lost: the nearest that can be restored is revision 12"), "{refused}");
        }
        // A cluster that was restored from revision 11 has reused the later ones.
        let objects = [&whole[..], &[of(2, &name(30, 16, BackupKind::Full), None)]].concat();
        assert!(chain_shape(&inventory(&objects), revision(16)).unwrap_err().contains("several clusters"));
    }

    #[test]
    fn a_restore_never_falls_back_silently() {
        let complete = objects();
        let id = |position: usize| complete[position].meta.id.as_str();
        // What is lost, and what can be restored instead.
        for (lost, instead) in [(5, Some(300)), (3, Some(300)), (4, None), (2, None), (0, None)] {
            let mut corrupt = complete.clone();
            corrupt[lost].is_complete = false;
            corrupt[lost].meta = object(id(lost), None).meta;
            corrupt[lost].meta.cluster = 0;
            let mut missing = complete.clone();
            missing.remove(lost);
            missing.push(object(&name(41, 400, BackupKind::Marker), Some(id(5))));
            for (objects, state) in [(corrupt, "damaged"), (missing, "missing")] {
                let inventory = inventory(&objects);
                let fault = format!("{} is {state}", id(lost));
                let marked = inventory.items.iter().find(|item| item.backup.id == id(lost));
                // Nothing builds on the last increment of a chain, so its loss goes unnoticed.
                let marked = marked.map(|item| item.fault.as_ref().unwrap().to_string());
                assert_eq!(marked, (lost != 4 || state == "damaged").then(|| fault.clone()));
                let newest = chain_shape(&inventory, RestorePoint::Newest);
                assert_eq!(newest.clone().err(), inventory.problem());
                match instead {
                    Some(instead) => {
                        let message = newest.unwrap_err();
                        assert!(
                            message.contains(&fault) && message.ends_with(&format!("--revision {instead}")),
                            "{message}"
                        );
                        assert!(chain_shape(&inventory, revision(instead)).is_ok());
                    }
                    None => assert_eq!(newest, Ok((300, 2)), "{fault}"),
                }
            }
        }
        let unfinished = ListedObject { is_complete: false, ..object(&name(50, 500, BackupKind::Increment), None) };
        let objects = [&complete[..], &[unfinished]].concat();
        assert_eq!(chain_shape(&Inventory::new(&objects, None, &|_| false), RestorePoint::Newest), Ok((300, 2)));
    }

    #[test]
    fn a_cluster_bootstrapped_again_does_not_hide_its_old_backups() {
        let mut objects = objects();
        objects.push(of(2, &name(50, 3, BackupKind::Full), None));
        let inventory = inventory(&objects);
        for point in [RestorePoint::Newest, revision(3)] {
            let refused = chain_shape(&inventory, point).unwrap_err();
            assert!(refused.ends_with("by --cluster, such as 1 or 2"), "{refused}");
        }
        assert_eq!(chain_shape(&inventory, revision(400)), Ok((300, 2)));
        assert_eq!(chain_shape(&Inventory::new(&objects, Some(2), &|_| true), revision(3)), Ok((3, 1)));
    }

    #[test]
    fn an_empty_cluster_does_not_hide_the_backups_of_a_restored_one() {
        let objects = listing(&["a 50 +h1+m1+f1+e1", "b 40 +h2+m2+f1+r2", "a 1 +h3+m3+f1+e3"]);
        assert_eq!(chain_shape(&inventory(&objects[..2]), RestorePoint::Newest), Ok((40, 1)));
        let inventory = inventory(&objects);
        for point in [RestorePoint::Newest, RestorePoint::Time(3 * 60_000)] {
            let refused = chain_shape(&inventory, point).unwrap_err();
            assert!(refused.ends_with("by --cluster, such as b or 3"), "{refused}");
            assert_eq!(Some(refused), inventory.problem());
        }
        assert_eq!(chain_shape(&inventory, RestorePoint::Time(2 * 60_000)), Ok((40, 1)));
        assert_eq!(chain_shape(&Inventory::new(&objects, Some(3), &|_| true), RestorePoint::Newest), Ok((1, 1)));
    }

    #[test]
    fn a_broken_chain_that_was_replaced_does_not_count() {
        let mut objects = objects();
        // The newest is the last increment of the chain before.
        objects.truncate(5);
        assert_eq!(chain_shape(&inventory(&objects), RestorePoint::Newest), Ok((100, 4)));
        objects.remove(1);
        assert_eq!(chain_shape(&inventory(&objects), RestorePoint::Newest), Ok((300, 1)));
        let message = chain_shape(&inventory(&objects), revision(150)).unwrap_err();
        let nearest = "r200-increment is missing: the nearest that can be restored is revision 100 at \
            1970-01-01T00:10:00Z, or revision 300 at 1970-01-01T00:30:00Z";
        assert!(message.ends_with(nearest), "{message}");
    }

    #[test]
    fn a_newest_backup_from_the_future_is_named() {
        let id = name(10, 100, BackupKind::Full);
        let existing = complete_backups(&[object(&id, None)], None);
        assert_eq!(check_time(&existing[0], 10 * 60_000), Ok(()));
        assert_eq!(check_time(&existing[0], 0), Ok(()), "clocks are never quite alike");
        let old = ExistingBackup { taken_ms: 5 * 86_400_000, ..existing[0].clone() };
        let refused = check_time(&old, 86_400_000).unwrap_err();
        assert!(refused.contains(&id) && refused.contains("100 for this backup"), "{refused}");
    }

    #[test]
    fn clusters_that_share_a_target_are_told_apart() {
        let of = |cluster: u64, minute, revision| {
            let mut object = object(&name(minute, revision, BackupKind::Full), None);
            object.meta.cluster = cluster;
            object
        };
        let chain_shape = |objects: &[ListedObject], cluster, point| {
            chain_shape(&Inventory::new(objects, cluster, &|_| true), point).map(|(revision, _)| revision)
        };
        let time = RestorePoint::Time(120_000);
        // The second was restored from revision 5 of the first.
        let mut objects = vec![of(0xa, 1, 5), of(0xa, 2, 9), of(0xb, 3, 7), of(0xb, 4, 9), of(0xb, 5, 11)];
        assert_eq!(
            (chain_shape(&objects, None, RestorePoint::Newest), chain_shape(&objects, None, time)),
            (Ok(11), Ok(9))
        );
        assert_eq!(chain_shape(&objects, None, revision(11)), Ok(11));
        // The second had a revision 5 too, though no backup of it.
        for shared in [9, 5] {
            let refused = chain_shape(&objects, None, revision(shared)).unwrap_err();
            assert!(refused.ends_with("by --cluster, such as a or b"), "{refused}");
            assert_eq!(chain_shape(&objects, Some(0xa), revision(shared)), Ok(shared));
        }
        objects.push(of(0xa, 6, 10));
        for point in [RestorePoint::Newest, time] {
            let refused = chain_shape(&objects, None, point).unwrap_err();
            assert!(refused.ends_with("by --cluster, such as b or a"), "{refused}");
        }
        assert_eq!(
            (
                chain_shape(&objects, Some(0xa), RestorePoint::Newest),
                chain_shape(&objects, Some(0xb), RestorePoint::Newest)
            ),
            (Ok(10), Ok(11))
        );
    }
}
