//! How the backups in a target are related. No other module decides that, and nothing here does I/O.
//!
//! The words are those of the crate `lifecycle`. A *history* is all data that goes back to one founding, and a restore
//! founds a cluster too. A history *forks* when a data directory is rolled back or copied, and with
//! `--force-new-cluster`. Each side of a fork is a *branch*, and a history that has not forked has one.
//!
//! Each backup names its branch, see [`origin`], and each member finds the one that it [continues](continuation). Two
//! branches of a cluster id share a history if they name a common data directory, or the same [`Bootstrap::began_ms`].
//!
//! A branch that began with a restore or a forced start names its parent, see [`lineage`].
//!
//! A history that began empty continues no other. Its backups are the newest, but the data may be in the earlier ones.
//! Nor does a branch continue one that has written since it began. Both have been alive then, as with a rehearsal.

pub(crate) mod continuation;
pub(crate) mod lineage;
pub(crate) mod listing;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod origin;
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
    /// The most advanced backup or piece.
    pub(crate) newest: ExistingBackup,
    /// The id of the newest verification marker.
    pub(crate) marker: Option<String>,
    /// Each [`Bootstrap::initial_member`]. Empty if older builds have taken all full backups.
    pub(crate) initial_members: BTreeSet<u32>,
    /// The dates of its backups and pieces, sorted.
    dates_ms: Vec<u64>,
    began_ms: u64,
    beginning: Option<Beginning>,
    directories: BTreeSet<u32>,
    pub(crate) parent: Option<Parent>,
    names: MemberNames,
    /// It began at this revision or a later one. Only a restore or a revision bump puts that above 0.
    first_revision_min: i64,
}

impl Branch {
    fn new(cluster: u64, first: &ExistingBackup) -> Self {
        Self {
            id: first.branch,
            cluster,
            newest: first.clone(),
            marker: None,
            initial_members: BTreeSet::new(),
            dates_ms: Vec::new(),
            began_ms: first.taken_ms,
            beginning: None,
            directories: BTreeSet::new(),
            parent: None,
            names: MemberNames::default(),
            first_revision_min: 0,
        }
    }

    fn add(&mut self, backup: &ExistingBackup, origin: Option<BackupOrigin>) {
        if backup.order() > self.newest.order() {
            self.newest = backup.clone();
        }
        self.dates_ms.push(backup.taken_ms);
        // A log entry adds at most one revision.
        self.first_revision_min = self.first_revision_min.max(backup.revision.saturating_sub_unsigned(backup.index));
        let Some(origin) = origin else { return };
        self.directories.extend(origin.members);
        if let Some(parent) = origin.parent {
            self.parent = Some(parent);
            self.first_revision_min = self.first_revision_min.max(parent.bumped_revision());
        }
        let Some(Bootstrap { initial_member, beginning, began_ms }) = origin.bootstrap else { return };
        self.began_ms = if self.beginning.is_some() { self.began_ms.min(began_ms) } else { began_ms };
        self.beginning = self.beginning.max(Some(beginning));
        self.initial_members.insert(initial_member);
    }

    /// Takes the names of a later object, unless it only had less room.
    fn add_names(&mut self, meta: &ObjectMeta) {
        if let Some(names) = MemberNames::of(meta)
            && (names.count != self.names.count || names.shown.len() >= self.names.shown.len())
        {
            self.names = names;
        }
    }

    pub(crate) fn first_ms(&self) -> u64 {
        self.dates_ms[0]
    }

    pub(crate) fn has_any_of(&self, directories: &[u32]) -> bool {
        directories.iter().any(|directory| self.directories.contains(directory))
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.beginning == Some(Beginning::Restored)
    }

    /// Its first and last date. Those in the future count only if it has no other.
    fn span_ms(&self, unix_ms: u64) -> RangeInclusive<u64> {
        let past = self.dates_ms.partition_point(|date_ms| !is_in_future(*date_ms, unix_ms));
        self.dates_ms[0]..=self.dates_ms[past.max(1) - 1]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.newest.revision <= EMPTY_REVISION
    }

    fn shares_history_with(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && (self.began_ms == other.began_ms || !self.directories.is_disjoint(&other.directories))
    }
}

/// The branches that descend from one founding or one restore.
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
    /// It may have lost its data and begun anew.
    Rival { own: &'a Branch, earlier: &'a Branch },
    /// This backup ends a branch, and is dated in the future. A clock was wrong then, or is wrong now.
    Misdated(&'a ExistingBackup),
}

/// All branches in a listing.
#[derive(Default, Clone)]
pub struct Branches(Vec<Branch>);

impl Branches {
    /// Reads a listing. `cluster` selects one cluster or one branch.
    pub(crate) fn of(objects: &[ListedObject], cluster: Option<u64>) -> Self {
        let complete = objects.iter().filter(|object| object.is_complete);
        let metas: BTreeMap<&str, _> = complete.map(|object| (object.meta.id.as_str(), &object.meta)).collect();
        let marker_of: BTreeMap<&str, &str> = markers(objects).map(|(marker, base)| (base, marker)).collect();
        let mut branches = BTreeMap::new();
        for backup in complete_backups(objects, cluster) {
            let meta = metas[backup.id.as_str()];
            let branch = branches.entry(backup.branch).or_insert_with(|| Branch::new(meta.cluster, &backup));
            branch.add(&backup, BackupOrigin::of(meta));
            branch.add_names(meta);
            if let Some(marker) = marker_of.get(backup.id.as_str()) {
                branch.marker = Some((*marker).to_owned());
                branch.add_names(metas[marker]);
            }
        }
        let segments = Segments::of(objects);
        for branch in branches.values_mut() {
            if !failpoint::is_enabled(Failpoint::RehearsalSucceeds) {
                branch.dates_ms.extend(segments.of_branch(branch.id).map(|segment| segment.taken_ms));
            }
            branch.dates_ms.sort_unstable();
            if let Some(last) = segments.last(branch.id).filter(|last| !last.is_covered_by(&branch.newest)) {
                branch.newest = last.as_increment_of(&branch.newest.id);
            }
        }
        Self(branches.into_values().collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Branch> {
        self.0.iter()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Branch> {
        self.iter().find(|branch| branch.id == id)
    }

    /// The history of a running cluster, which has these data directories and continues this branch.
    pub(crate) fn history_of_cluster(&self, cluster: u64, directories: &[u32], continued: u64) -> BranchTree {
        self.history(|branch| branch.cluster == cluster && (branch.has_any_of(directories) || branch.id == continued))
    }

    fn history(&self, is_member: impl Fn(&Branch) -> bool) -> BranchTree {
        let (mut members, mut others): (Vec<&Branch>, Vec<&Branch>) = self.iter().partition(|branch| is_member(branch));
        let mut visited = 0;
        while let Some(member) = members.get(visited).copied() {
            members.extend(others.extract_if(.., |other| member.shares_history_with(other)));
            visited += 1;
        }
        BranchTree {
            branches: members.iter().map(|branch| branch.id).collect(),
            began_ms: members.iter().map(|branch| branch.began_ms).min(),
            beginning: members.iter().filter_map(|branch| branch.beginning).max(),
        }
    }

    /// The [`Bootstrap::began_ms`] of a new history. It is later than all that the target has, whatever the clock says.
    pub(crate) fn next_beginning_ms(&self, now_ms: u64) -> u64 {
        let last_ms = |branch: &Branch| branch.began_ms.max(branch.newest.taken_ms);
        self.iter().map(|branch| last_ms(branch).saturating_add(1)).fold(now_ms, u64::max)
    }

    /// The branch that has written last.
    pub(crate) fn latest(&self, unix_ms: u64) -> Option<u64> {
        Some(self.iter().max_by_key(|branch| *branch.span_ms(unix_ms).end())?.id)
    }

    /// Like [`Self::doubt_of`], for a restore of the newest state.
    pub(crate) fn doubt_of_newest(&self, id: u64, unix_ms: u64) -> Option<Doubt<'_>> {
        let misdated = self.iter().find(|branch| self.0.len() > 1 && is_in_future(branch.newest.taken_ms, unix_ms));
        let own = self.get(id)?;
        // The other began after this one had ended, so its dates come from a clock that was behind.
        let is_successor = |other: &&Branch| other.began_ms > own.began_ms.max(*own.span_ms(unix_ms).end());
        let successor = || self.iter().filter(|other| !other.is_empty()).find(is_successor);
        (misdated.map(|branch| Doubt::Misdated(&branch.newest)))
            .or_else(|| self.doubt_of(id, u64::MAX, unix_ms))
            .or_else(|| Some(Doubt::Overlap { own, other: successor()? }))
    }

    /// `None` if a restore may take this branch unasked, for the time `at_ms` within it.
    pub(crate) fn doubt_of(&self, id: u64, at_ms: u64, unix_ms: u64) -> Option<Doubt<'_>> {
        let own = self.get(id)?;
        // A descendant has no other state of a time before it began.
        let is_later_heir = |other: &Branch| at_ms < other.first_ms() && self.descends_from(other.id, id);
        if let Some(other) = self.overlapping(own, unix_ms).find(|other| !is_later_heir(other)) {
            return Some(Doubt::Overlap { own, other });
        }
        Some(Doubt::Rival { own, earlier: self.rival_of(own)? })
    }

    /// The other branches with data that were alive at the same time.
    pub(crate) fn overlapping<'a>(&'a self, own: &'a Branch, unix_ms: u64) -> impl Iterator<Item = &'a Branch> {
        let own_ms = own.span_ms(unix_ms);
        self.iter().filter(|other| other.id != own.id && !other.is_empty()).filter(move |other| {
            let other_ms = other.span_ms(unix_ms);
            other_ms.start() <= own_ms.end() && own_ms.start() <= other_ms.end()
        })
    }

    /// Whether another branch began after this one last wrote, and so looks like its successor. A backup at this time
    /// would show that it is not.
    pub(crate) fn is_overshadowed(&self, id: u64, unix_ms: u64) -> bool {
        let Some(own) = self.get(id).filter(|_| !failpoint::is_enabled(Failpoint::RehearsalSucceeds)) else {
            return false;
        };
        let silent_ms = own.span_ms(unix_ms).end() + 1..unix_ms;
        self.iter().any(|other| other.id != id && silent_ms.contains(other.span_ms(unix_ms).start()))
    }

    /// The value of `--restore-cluster` for a branch: the id of its cluster, or its own where several have that id.
    pub(crate) fn name_of(&self, own: &Branch) -> u64 {
        if self.iter().filter(|other| other.cluster == own.cluster).count() > 1 { own.id } else { own.cluster }
    }

    /// The branches with data whose histories began before this one.
    pub(crate) fn earlier_than(&self, history: &BranchTree) -> Vec<&Branch> {
        let is_earlier = |other: &Branch| history.began_ms.is_none_or(|began_ms| other.began_ms < began_ms);
        self.iter()
            .filter(|other| !history.branches.contains(&other.id) && !other.is_empty() && is_earlier(other))
            .collect()
    }

    /// The branch that a restore may be meant for instead of this one. `None` if there is no such doubt.
    fn rival_of(&self, branch: &Branch) -> Option<&Branch> {
        self.likeliest(self.rivals_of(branch))
    }

    fn rivals_of(&self, branch: &Branch) -> Vec<&Branch> {
        if branch.is_empty() {
            return self.iter().filter(|other| !other.is_empty()).collect();
        }
        let history = self.history(|other| other.id == branch.id);
        let mut earlier = self.earlier_than(&history);
        let is_twin = |other: &Branch| other.cluster == branch.cluster;
        let is_ahead = |other: &Branch| other.newest.revision > branch.newest.revision;
        earlier.retain(|other| match history.beginning {
            Some(Beginning::Accepted) => false,
            Some(Beginning::Bootstrapped) => true,
            None if branch.first_revision_min == 0 => {
                is_ahead(other) || (is_twin(other) && !other.directories.is_empty())
            }
            // A cluster that has lost its data may have restored the same old snapshot again.
            Some(Beginning::Restored) | None => is_twin(other) && is_ahead(other),
        });
        earlier
    }

    /// The branch that most likely has the real data: the last one that has no rival itself.
    pub(crate) fn likeliest<'a>(&self, candidates: Vec<&'a Branch>) -> Option<&'a Branch> {
        candidates.into_iter().max_by_key(|branch| (self.rivals_of(branch).is_empty(), branch.newest.taken_ms))
    }
}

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
    fn a_restore_a_fork_and_an_accepted_founding_have_none() {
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
