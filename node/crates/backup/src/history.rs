//! How the backups in a target are related. No other module decides that, and nothing here does I/O.
//!
//! # Terms
//!
//! The [crate root](crate) defines the common terms. These terms are those of the crate `lifecycle`:
//!
//! - A *history* is all data that goes back to one bootstrap. A restore bootstraps a cluster too.
//! - A history *forks* when a data directory is rolled back or copied, and with `--force-new-cluster`.
//! - A *branch* is one side of a fork, and has one Raft log. A history that has not forked has one branch.
//!   Users see the id of a branch as its *history ID*. A cluster keeps its own in its replicated [`record`].
//! - The *parent* of a branch is the branch whose data it began with, by a restore or a forced start, see [`lineage`].
//! - A *rival* of a branch is another branch that may have the real data instead.
//! - A *rehearsal* is a cluster that was restored as a test, and that writes to the same target as the real one.
//!
//! # Invariants
//!
//! 1. Each backup belongs to one branch, see [`origin`], and no chain mixes two branches.
//! 2. A member [continues](continuation) no branch that is known to differ from its own Raft log.
//! 3. Two branches of a cluster id share a history if they name a common data directory, or the same
//!    [`Bootstrap::began_ms`].
//! 4. A history that began empty continues no other. Its backups are the newest, but the data may be in earlier ones.
//! 5. A branch does not continue one that has written since it began. Both were alive then, as with a rehearsal. Only
//!    an operator can say that it [supersedes](Bootstrap::supersedes_ms) the other.

pub(crate) mod continuation;
pub(crate) mod lineage;
pub(crate) mod listing;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod origin;
pub(crate) mod record;
pub(crate) mod segments;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_snapshot::parent::Parent;
use kuorum_state::policy::backup::{CLOCK_SKEW_MS_MAX, ExistingBackup};

use self::names::MemberNames;
use self::origin::{BackupOrigin, Beginning, Bootstrap};
use crate::history::listing::{complete_backups, markers};
use crate::history::segments::Segments;
use crate::target::{ListedObject, ObjectMeta};

/// The revision of a store to which no key was ever written.
const EMPTY_REVISION: i64 = 1;

/// The summary of one branch's complete backups.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    pub(crate) id: u64,
    pub(crate) cluster: u64,
    /// The most advanced backup or tail segment.
    pub(crate) newest: ExistingBackup,
    /// The checksum of the last change in `newest`. `None` if it has none, or does not record it.
    pub(crate) last_change: Option<u32>,
    /// The id of the newest verification marker.
    pub(crate) marker: Option<String>,
    /// Each [`Bootstrap::initial_member`]. Empty if older builds have taken all full backups.
    pub(crate) initial_members: BTreeSet<u32>,
    /// The dates of its backups and tail segments, sorted.
    dates_ms: Vec<u64>,
    /// The Unix time at which its history began. Without a record of that, the date of its first backup.
    began_ms: u64,
    beginning: Option<Beginning>,
    /// The latest [`Bootstrap::supersedes_ms`].
    pub(crate) supersedes_ms: Option<u64>,
    /// The ids of its members' data directories, see [`BackupOrigin::members`].
    directories: BTreeSet<u32>,
    pub(crate) parent: Option<Parent>,
    names: MemberNames,
    /// The branch began at this revision or a later one. Only a restore or a revision bump puts that above 0.
    first_revision_min: i64,
}

impl Branch {
    fn new(cluster: u64, first: &ExistingBackup) -> Self {
        Self {
            id: first.branch,
            cluster,
            newest: first.clone(),
            last_change: None,
            marker: None,
            initial_members: BTreeSet::new(),
            dates_ms: Vec::new(),
            began_ms: first.taken_ms,
            beginning: None,
            supersedes_ms: None,
            directories: BTreeSet::new(),
            parent: None,
            names: MemberNames::default(),
            first_revision_min: 0,
        }
    }

    /// Adds a backup to the summary. `origin` is `None` for the backup of an older build.
    fn add(&mut self, backup: &ExistingBackup, origin: Option<BackupOrigin>) {
        if backup.order() >= self.newest.order() {
            self.newest = backup.clone();
            self.last_change = origin.as_ref().and_then(|origin| origin.last_checksum);
        }
        self.dates_ms.push(backup.taken_ms);

        // A log entry adds at most one revision.
        let revisions_before_log = backup.revision.saturating_sub_unsigned(backup.index);
        self.first_revision_min = self.first_revision_min.max(revisions_before_log);

        let Some(origin) = origin else { return };
        self.directories.extend(origin.members);
        if let Some(parent) = origin.parent {
            self.parent = Some(parent);
            self.first_revision_min = self.first_revision_min.max(parent.bumped_revision());
        }

        let Some(Bootstrap { initial_member, beginning, began_ms, supersedes_ms }) = origin.bootstrap else { return };
        // The first recorded time replaces the date of the first backup, which only stood in for it.
        self.began_ms = if self.beginning.is_some() { self.began_ms.min(began_ms) } else { began_ms };
        self.beginning = self.beginning.max(Some(beginning));
        self.supersedes_ms = self.supersedes_ms.max(supersedes_ms);
        self.initial_members.insert(initial_member);
    }

    /// Takes the member names from the metadata of a later object, unless fewer of them fitted into that metadata.
    fn add_names(&mut self, meta: &ObjectMeta) {
        let Some(names) = MemberNames::of(meta) else { return };
        let is_only_shorter = names.count == self.names.count && names.shown.len() < self.names.shown.len();
        if !is_only_shorter {
            self.names = names;
        }
    }

    /// Adds the branch's tail segments to the summary. Call it once, after all backups were added.
    fn add_tail(&mut self, segments: &Segments) {
        if !failpoint::is_enabled(Failpoint::RehearsalSucceeds) {
            self.dates_ms.extend(segments.of_branch(self.id).map(|segment| segment.taken_ms));
        }
        self.dates_ms.sort_unstable();

        if let Some(last) = segments.last(self.id)
            && !last.is_covered_by(&self.newest)
        {
            self.newest = last.as_increment_of(&self.newest.id);
            self.last_change = last.end.checksum;
        }
    }

    /// Returns the Unix time of the branch's earliest object.
    pub(crate) fn first_ms(&self) -> u64 {
        self.dates_ms[0]
    }

    /// Returns true if the branch ends with another change than the one with this checksum. That shows the changes that
    /// make no revision too, such as those of users.
    pub(crate) fn ends_with_other_change(&self, checksum: Option<u32>) -> bool {
        self.last_change.is_some() && self.last_change != checksum
    }

    /// Returns true if the branch has writes of its own after `revision`. A revision bump is no write.
    pub(crate) fn has_writes_after(&self, revision: i64) -> bool {
        let first_revision = self.parent.map_or(EMPTY_REVISION, Parent::bumped_revision);
        self.newest.revision > revision.max(first_revision)
    }

    /// Returns true if the branch's backups name one of these data directories.
    pub(crate) fn has_any_of(&self, directories: &[u32]) -> bool {
        directories.iter().any(|directory| self.directories.contains(directory))
    }

    /// Returns true if the branch's history is known to have begun with a restore.
    pub(crate) fn is_restored(&self) -> bool {
        self.beginning == Some(Beginning::Restored)
    }

    /// Returns the time from the branch's first object to its last. Dates in the future count only if it has no others.
    fn span_ms(&self, unix_ms: u64) -> RangeInclusive<u64> {
        let past_dates = self.dates_ms.partition_point(|date_ms| !is_in_future(*date_ms, unix_ms));
        let last = past_dates.saturating_sub(1);
        self.dates_ms[0]..=self.dates_ms[last]
    }

    /// Returns the Unix time of the branch's last object that is not dated in the future.
    pub(crate) fn last_ms(&self, unix_ms: u64) -> u64 {
        *self.span_ms(unix_ms).end()
    }

    /// Returns true if an operator has chosen this branch over `other`, and `other` has written nothing since.
    pub(crate) fn supersedes(&self, other: &Self, unix_ms: u64) -> bool {
        self.supersedes_ms.is_some_and(|until_ms| other.last_ms(unix_ms) <= until_ms)
    }

    /// Returns true if no key was ever written in this branch.
    pub(crate) fn is_empty(&self) -> bool {
        self.newest.revision <= EMPTY_REVISION
    }

    /// Returns true if the two branches go back to the same bootstrap or restore.
    fn shares_history_with(&self, other: &Self) -> bool {
        let share_directory = !self.directories.is_disjoint(&other.directories);
        self.cluster == other.cluster && (self.began_ms == other.began_ms || share_directory)
    }
}

/// A history: the branches that descend from one bootstrap or one restore.
pub(crate) struct BranchTree {
    branches: BTreeSet<u64>,
    /// `None` before the first backup.
    pub(crate) began_ms: Option<u64>,
    /// `None` until a build that records it has taken a full backup.
    pub(crate) beginning: Option<Beginning>,
}

/// Why a restore may not take a branch unless the user names it.
pub(crate) enum Doubt<'a> {
    /// Both were alive at the same time.
    Overlap { own: &'a Branch, other: &'a Branch },
    /// The branch `own` may have lost its data and started empty.
    Rival { own: &'a Branch, earlier: &'a Branch },
    /// This backup ends a branch, and is dated in the future. A clock was wrong then, or is wrong now.
    Misdated(&'a ExistingBackup),
}

/// All branches in a listing.
#[derive(Default, Clone)]
pub struct Branches(Vec<Branch>);

impl Branches {
    /// Summarizes the branches in a listing. `cluster` selects one cluster or one branch.
    pub(crate) fn of(objects: &[ListedObject], cluster: Option<u64>) -> Self {
        let complete = objects.iter().filter(|object| object.is_complete);
        let meta_by_id: BTreeMap<&str, _> = complete.map(|object| (object.meta.id.as_str(), &object.meta)).collect();
        let marker_by_base: BTreeMap<&str, &str> = markers(objects).map(|(marker, base)| (base, marker)).collect();

        let mut branches = BTreeMap::new();
        for backup in complete_backups(objects, cluster) {
            let meta = meta_by_id[backup.id.as_str()];
            let branch = branches.entry(backup.branch).or_insert_with(|| Branch::new(meta.cluster, &backup));
            branch.add(&backup, BackupOrigin::of(meta));
            branch.add_names(meta);
            if let Some(marker) = marker_by_base.get(backup.id.as_str()) {
                branch.marker = Some((*marker).to_owned());
                branch.add_names(meta_by_id[marker]);
            }
        }

        let segments = Segments::of(objects);
        for branch in branches.values_mut() {
            branch.add_tail(&segments);
        }
        Self(branches.into_values().collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Branch> {
        self.0.iter()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Branch> {
        self.iter().find(|branch| branch.id == id)
    }

    /// Returns the history of a running cluster, which has had these data directories and these branches.
    pub(crate) fn history_of_cluster(&self, cluster: u64, directories: &[u32], branches: &[u64]) -> BranchTree {
        self.history_around(|branch| {
            branch.cluster == cluster && (branch.has_any_of(directories) || branches.contains(&branch.id))
        })
    }

    /// Returns the branches that `is_start` accepts, together with all that share a history with them, directly or
    /// through other branches.
    fn history_around(&self, is_start: impl Fn(&Branch) -> bool) -> BranchTree {
        let (mut related, mut others): (Vec<&Branch>, Vec<&Branch>) = self.iter().partition(|branch| is_start(branch));

        // A breadth-first search, in which `related` is the queue.
        let mut visited = 0;
        while let Some(branch) = related.get(visited).copied() {
            related.extend(others.extract_if(.., |other| branch.shares_history_with(other)));
            visited += 1;
        }

        BranchTree {
            branches: related.iter().map(|branch| branch.id).collect(),
            began_ms: related.iter().map(|branch| branch.began_ms).min(),
            beginning: related.iter().filter_map(|branch| branch.beginning).max(),
        }
    }

    /// Returns the [`Bootstrap::began_ms`] for a new history. It is later than the beginning and the newest object of
    /// every branch, whatever the clock says.
    pub(crate) fn next_beginning_ms(&self, now_ms: u64) -> u64 {
        let mut beginning_ms = now_ms;
        for branch in self.iter() {
            let last_ms = branch.began_ms.max(branch.newest.taken_ms);
            beginning_ms = beginning_ms.max(last_ms.saturating_add(1));
        }
        beginning_ms
    }

    /// Returns the branches that have forked from the same history since `parent` began, and have their own changes.
    pub(crate) fn written_forks<'a>(&'a self, parent: &'a Branch) -> impl Iterator<Item = &'a Branch> {
        self.iter().filter(move |other| {
            let is_later_fork = other.first_ms() > parent.first_ms() && other.shares_history_with(parent);
            is_later_fork && other.ends_with_other_change(parent.last_change)
        })
    }

    /// Returns the id of the branch that wrote last, or `None` if there is no branch.
    pub(crate) fn latest(&self, unix_ms: u64) -> Option<u64> {
        let latest = self.iter().max_by_key(|branch| branch.last_ms(unix_ms))?;
        Some(latest.id)
    }

    /// Returns the reason why a restore of the newest state may not take the branch `id` unless the user names it.
    /// Returns `None` if it may.
    pub(crate) fn doubt_of_newest(&self, id: u64, unix_ms: u64) -> Option<Doubt<'_>> {
        let own = self.get(id)?;

        // Only dates show which of several branches is the newest.
        let misdated = self.iter().find(|branch| is_in_future(branch.newest.taken_ms, unix_ms));
        if let Some(misdated) = misdated
            && self.0.len() > 1
        {
            return Some(Doubt::Misdated(&misdated.newest));
        }
        if let Some(doubt) = self.doubt_of(id, u64::MAX, unix_ms) {
            return Some(doubt);
        }

        // If another branch began after this one had ended, then its dates come from a clock that was behind.
        let ended_ms = own.began_ms.max(own.last_ms(unix_ms));
        let successor = self.iter().find(|other| !other.is_empty() && other.began_ms > ended_ms)?;
        Some(Doubt::Overlap { own, other: successor })
    }

    /// Returns the reason why a restore to the time `at_ms` may not take the branch `id` unless the user names it.
    /// Returns `None` if it may.
    pub(crate) fn doubt_of(&self, id: u64, at_ms: u64, unix_ms: u64) -> Option<Doubt<'_>> {
        let own = self.get(id)?;
        for other in self.overlapping(own, unix_ms) {
            // For a time before it began, a descendant has the same state as its ancestor.
            let is_later_descendant = at_ms < other.first_ms() && self.descends_from(other.id, id);
            let is_superseded = at_ms > other.last_ms(unix_ms) && own.supersedes(other, unix_ms);
            if !is_later_descendant && !is_superseded {
                return Some(Doubt::Overlap { own, other });
            }
        }

        let rival = self.rival_of(own)?;
        Some(Doubt::Rival { own, earlier: rival })
    }

    /// Returns the other branches that have data, and that were alive at the same time as `own`.
    fn overlapping<'a>(&'a self, own: &'a Branch, unix_ms: u64) -> impl Iterator<Item = &'a Branch> {
        let own_ms = own.span_ms(unix_ms);
        let others = self.iter().filter(|other| other.id != own.id && !other.is_empty());
        others.filter(move |other| {
            let other_ms = other.span_ms(unix_ms);
            other_ms.start() <= own_ms.end() && own_ms.start() <= other_ms.end()
        })
    }

    /// Returns true if another branch began after the branch `id` last wrote, and so looks like its successor. A new
    /// backup of the branch `id` would show that both are alive.
    pub(crate) fn is_overshadowed(&self, id: u64, unix_ms: u64) -> bool {
        let Some(own) = self.get(id) else { return false };
        if failpoint::is_enabled(Failpoint::RehearsalSucceeds) {
            return false;
        }

        self.begun_after(own, unix_ms).next().is_some()
    }

    /// Returns the other branches that began after `own` last wrote.
    fn begun_after<'a>(&'a self, own: &'a Branch, unix_ms: u64) -> impl Iterator<Item = &'a Branch> {
        let silent_ms = own.last_ms(unix_ms) + 1..unix_ms;
        self.iter().filter(move |other| other.id != own.id && silent_ms.contains(&other.first_ms()))
    }

    /// Returns the time of the last write by any other branch that shares the target with `own`, whose cluster is still
    /// running. Returns `None` if there is no such branch, or if `own` supersedes them all.
    pub(crate) fn shared_until_ms(&self, own: &Branch, unix_ms: u64) -> Option<u64> {
        let others = self.overlapping(own, unix_ms).chain(self.begun_after(own, unix_ms));
        others.filter(|other| !own.supersedes(other, unix_ms)).map(|other| other.last_ms(unix_ms)).max()
    }

    /// Returns the branches that have data, and whose histories began before `history`.
    pub(crate) fn earlier_than(&self, history: &BranchTree) -> Vec<&Branch> {
        let mut earlier = Vec::new();
        for other in self.iter() {
            // A history without a backup is later than all others.
            let began_earlier = history.began_ms.is_none_or(|began_ms| other.began_ms < began_ms);
            if began_earlier && !other.is_empty() && !history.branches.contains(&other.id) {
                earlier.push(other);
            }
        }
        earlier
    }

    /// Returns the branch that the user of a restore most likely means instead of `branch`. Returns `None` if there is
    /// no such doubt.
    fn rival_of(&self, branch: &Branch) -> Option<&Branch> {
        self.likeliest(self.rivals_of(branch))
    }

    /// Returns the branches that may have the real data, in case `branch` has lost it and started again.
    fn rivals_of(&self, branch: &Branch) -> Vec<&Branch> {
        if branch.is_empty() {
            return self.iter().filter(|other| !other.is_empty()).collect();
        }

        let history = self.history_around(|other| other.id == branch.id);
        let mut rivals = self.earlier_than(&history);
        rivals.retain(|earlier| {
            let has_same_cluster_id = earlier.cluster == branch.cluster;
            let has_higher_revision = earlier.newest.revision > branch.newest.revision;
            match history.beginning {
                // The operator has said that this history replaces the earlier ones.
                Some(Beginning::Accepted) => false,
                Some(Beginning::Bootstrapped) => true,
                // An older build has not recorded the beginning, and the revisions show no restore.
                None if branch.first_revision_min == 0 => {
                    has_higher_revision || (has_same_cluster_id && !earlier.directories.is_empty())
                }
                // A cluster that has lost its data may have restored the same old snapshot again.
                Some(Beginning::Restored) | None => has_same_cluster_id && has_higher_revision,
            }
        });
        rivals
    }

    /// Returns the candidate that most likely has the real data. Those without a rival come first, and among them the
    /// one that wrote last.
    pub(crate) fn likeliest<'a>(&self, candidates: Vec<&'a Branch>) -> Option<&'a Branch> {
        candidates.into_iter().max_by_key(|branch| {
            let has_no_rival = self.rivals_of(branch).is_empty();
            (has_no_rival, branch.newest.taken_ms)
        })
    }
}

/// Returns true if a date is further ahead of the time `unix_ms` than clock skew explains.
fn is_in_future(date_ms: u64, unix_ms: u64) -> bool {
    date_ms > unix_ms.saturating_add(CLOCK_SKEW_MS_MAX)
}

#[cfg(test)]
pub(crate) mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::super::restore::tests::{name, object};
    use super::*;

    /// Full backups, a minute apart. Each is `CLUSTER REVISION ORIGIN`, and has 100 log entries.
    pub(crate) fn listing(fulls: &[&str]) -> Vec<ListedObject> {
        let full = |(minute, text): (u64, &&str)| {
            let [cluster, revision, origin] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
            let mut object = object(&name(minute, revision.parse().unwrap(), BackupKind::Full), None);
            (object.meta.cluster, object.meta.raft_index) = (u64::from_str_radix(cluster, 16).unwrap(), 100);
            object.meta.format = format!("etcd-snapshot{origin}");
            object
        };
        (1..).zip(fulls).map(full).collect()
    }

    /// The rival of branch 9.
    fn rival(fulls: &[&str]) -> Option<u64> {
        let branches = Branches::of(&listing(fulls), None);
        branches.rival_of(branches.get(9).unwrap()).map(|rival| rival.id)
    }

    const REAL: &str = "a 50 +h1+m1+f1+e1";
    const RESTORED: &str = "b 40 +h2+m2+f1+r2";

    #[test]
    fn a_branch_that_began_empty_has_a_rival_whatever_its_cluster_id_and_revision() {
        for bootstrapped in ["a 1 +h9+m9+f1+e9", "a 70 +h9+m9+f1+e9", "c 70 +h9+m9+f7+e9"] {
            assert_eq!(rival(&[REAL, bootstrapped]), Some(1), "{bootstrapped}");
            assert_eq!(rival(&[RESTORED, bootstrapped]), Some(2), "{bootstrapped}");
            assert_eq!(rival(&[REAL, RESTORED, "a 3 +h3+m3+f1+e3", bootstrapped]), Some(2), "{bootstrapped}");
            assert_eq!(rival(&["a 1 +h1+m1+f1+e1", bootstrapped]), None, "{bootstrapped}");
        }
    }

    #[test]
    fn a_restore_a_fork_and_an_accepted_bootstrap_have_none() {
        for next in ["b 40 +h9+m9+f1+r9", "a 40 +h9+m1+f1+e1", "a 40 +h9+m7+f1+e1", "a 40 +h9+m9+f1+a9"] {
            assert_eq!(rival(&[REAL, next]), None, "{next}");
        }
        assert_eq!(rival(&[REAL, "a 3 +h9+m9+f1+e9", "a 4 +h9+m9+f1+a9"]), None);
        assert_eq!(rival(&["a 3 +h2+m2+f1+e2", "a 50 +h9+m1+f1+e1"]), None, "the real cluster is back");
    }

    #[test]
    fn the_fork_of_a_doubtful_branch_and_an_empty_one_stay_doubtful() {
        assert_eq!(rival(&[REAL, "a 3 +h2+m2+f1+e2", "a 4 +h9+m2+f1+e2"]), Some(1));
        assert_eq!(rival(&[REAL, "a 1 +h9+m1+f1+e1"]), Some(1));
        assert_eq!(rival(&[RESTORED, "b 30 +h9+m9+f1+r9"]), Some(2));
    }

    #[test]
    fn branches_of_older_builds_are_judged_by_their_revisions() {
        for (next, expected) in [
            ("a 3 +h9+m9", Some(1)),
            ("b 3 +h9+m9", Some(1)),
            ("b 400 +h9+m9", None),
            ("a 400 +h9+m9", Some(1)),
            ("a 3 +h9+m1", None),
        ] {
            assert_eq!(rival(&["a 500 +h1+m1", next]), expected, "{next}");
        }
        assert_eq!(rival(&["a 50 +h1+m1", "a 70 +h9+m9"]), Some(1));
    }
}
