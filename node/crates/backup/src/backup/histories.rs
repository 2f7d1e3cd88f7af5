//! The histories in a target, and how they are related. Nothing here does I/O.
//!
//! A family is all histories that descend from one founding or one restore. A rollback, a copy of a data directory and
//! `--force-new-cluster` each begin a new history in the same family. Two histories of a cluster id are kin if they
//! name a common data directory, or the same [`Descent::began_ms`].
//!
//! A family that began empty continues no other. Its backups are the newest, but the data may be in the earlier ones.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_state::policy::backup::ExistingBackup;

use super::origin::{BackupOrigin, Beginning, Descent};
use super::restore::{complete_backups, markers};
use super::tail::pieces::Pieces;
use super::target::ListedObject;

/// The revision of a store to which no key was ever written.
const EMPTY_REVISION: i64 = 1;

/// The summary of one history's complete backups.
#[derive(Clone, Debug)]
pub(super) struct History {
    pub(super) id: u64,
    pub(super) cluster: u64,
    /// The most advanced backup or piece.
    pub(super) newest: ExistingBackup,
    /// The id of the newest verification marker.
    pub(super) marker: Option<String>,
    /// Each [`Descent::founder`]. Empty if older builds have taken all full backups.
    pub(super) founders: BTreeSet<u32>,
    began_ms: u64,
    beginning: Option<Beginning>,
    directories: BTreeSet<u32>,
    /// True if a backup has more revisions than log entries. Only a restore or a revision bump leads there.
    has_inherited_data: bool,
}

impl History {
    fn new(cluster: u64, first: &ExistingBackup) -> Self {
        Self {
            id: first.history,
            cluster,
            newest: first.clone(),
            marker: None,
            founders: BTreeSet::new(),
            began_ms: first.taken_ms,
            beginning: None,
            directories: BTreeSet::new(),
            has_inherited_data: false,
        }
    }

    fn add(&mut self, backup: &ExistingBackup, origin: Option<BackupOrigin>) {
        if backup.order() > self.newest.order() {
            self.newest = backup.clone();
        }
        self.has_inherited_data |= backup.revision.unsigned_abs() > backup.index;
        let Some(origin) = origin else { return };
        self.directories.extend(origin.members);
        let Some(Descent { founder, beginning, began_ms }) = origin.descent else { return };
        self.began_ms = if self.beginning.is_some() { self.began_ms.min(began_ms) } else { began_ms };
        self.beginning = self.beginning.max(Some(beginning));
        self.founders.insert(founder);
    }

    pub(super) fn is_restored(&self) -> bool {
        self.beginning == Some(Beginning::Restored)
    }

    fn is_empty(&self) -> bool {
        self.newest.revision <= EMPTY_REVISION
    }

    fn is_kin(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && (self.began_ms == other.began_ms || !self.directories.is_disjoint(&other.directories))
    }
}

/// The histories that descend from one founding or one restore.
pub(super) struct Family {
    histories: BTreeSet<u64>,
    /// `None` before the first backup.
    pub(super) began_ms: Option<u64>,
    /// `None` until a build that records it has taken a full backup.
    pub(super) beginning: Option<Beginning>,
}

/// All histories in a listing.
#[derive(Default)]
pub(super) struct Histories(Vec<History>);

impl Histories {
    /// Reads a listing. `cluster` selects one cluster or one history.
    pub(super) fn of(objects: &[ListedObject], cluster: Option<u64>) -> Self {
        let complete = objects.iter().filter(|object| object.is_complete);
        let metas: BTreeMap<&str, _> = complete.map(|object| (object.meta.id.as_str(), &object.meta)).collect();
        let marker_of: BTreeMap<&str, &str> = markers(objects).map(|(marker, base)| (base, marker)).collect();
        let mut histories = BTreeMap::new();
        for backup in complete_backups(objects, cluster) {
            let meta = metas[backup.id.as_str()];
            let history = histories.entry(backup.history).or_insert_with(|| History::new(meta.cluster, &backup));
            history.add(&backup, BackupOrigin::of(meta));
            if let Some(marker) = marker_of.get(backup.id.as_str()) {
                history.marker = Some((*marker).to_owned());
            }
        }
        let pieces = Pieces::of(objects);
        for history in histories.values_mut() {
            if let Some(last) = pieces.last(history.id).filter(|last| !last.is_covered_by(&history.newest)) {
                history.newest = last.as_increment_of(&history.newest.id);
            }
        }
        Self(histories.into_values().collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &History> {
        self.0.iter()
    }

    pub(super) fn get(&self, id: u64) -> Option<&History> {
        self.iter().find(|history| history.id == id)
    }

    /// The family of a running cluster, which has these data directories and continues this history.
    pub(super) fn family_of_cluster(&self, cluster: u64, directories: &[u32], continued: u64) -> Family {
        self.family(|history| {
            let has_directory = directories.iter().any(|directory| history.directories.contains(directory));
            history.cluster == cluster && (has_directory || history.id == continued)
        })
    }

    fn family(&self, is_member: impl Fn(&History) -> bool) -> Family {
        let (mut members, mut others): (Vec<&History>, Vec<&History>) =
            self.iter().partition(|history| is_member(history));
        let mut visited = 0;
        while let Some(member) = members.get(visited).copied() {
            members.extend(others.extract_if(.., |other| member.is_kin(other)));
            visited += 1;
        }
        Family {
            histories: members.iter().map(|history| history.id).collect(),
            began_ms: members.iter().map(|history| history.began_ms).min(),
            beginning: members.iter().filter_map(|history| history.beginning).max(),
        }
    }

    /// The [`Descent::began_ms`] of a new family. It is later than all others, whatever the clock says.
    pub(super) fn next_beginning_ms(&self, now_ms: u64) -> u64 {
        self.iter().map(|history| history.began_ms.saturating_add(1)).fold(now_ms, u64::max)
    }

    /// The histories with data whose families began before this one.
    pub(super) fn earlier_than(&self, family: &Family) -> Vec<&History> {
        let is_earlier = |other: &History| family.began_ms.is_none_or(|began_ms| other.began_ms < began_ms);
        self.iter()
            .filter(|other| !family.histories.contains(&other.id) && !other.is_empty() && is_earlier(other))
            .collect()
    }

    /// The history that a restore may be meant for instead of this one. `None` if there is no such doubt.
    pub(super) fn rival_of(&self, history: &History) -> Option<&History> {
        self.likeliest(self.rivals_of(history))
    }

    fn rivals_of(&self, history: &History) -> Vec<&History> {
        if history.is_empty() {
            return self.iter().filter(|other| !other.is_empty()).collect();
        }
        let family = self.family(|other| other.id == history.id);
        let mut earlier = self.earlier_than(&family);
        let is_twin = |other: &History| other.cluster == history.cluster;
        let is_ahead = |other: &History| other.newest.revision > history.newest.revision;
        earlier.retain(|other| match family.beginning {
            Some(Beginning::Accepted) => false,
            Some(Beginning::Founded) => true,
            None if !history.has_inherited_data => is_ahead(other) || (is_twin(other) && !other.directories.is_empty()),
            // A cluster that has lost its data may have restored the same old snapshot again.
            Some(Beginning::Restored) | None => is_twin(other) && is_ahead(other),
        });
        earlier
    }

    /// The history that most likely has the real data: the last one that has no rival itself.
    pub(super) fn likeliest<'a>(&self, candidates: Vec<&'a History>) -> Option<&'a History> {
        candidates.into_iter().max_by_key(|history| (self.rivals_of(history).is_empty(), history.newest.taken_ms))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::super::restore::tests::{name, object};
    use super::*;

    /// Full backups, a minute apart. Each is `CLUSTER REVISION ORIGIN`, and has 100 log entries.
    pub(in crate::backup) fn listing(fulls: &[&str]) -> Vec<ListedObject> {
        let full = |(minute, text): (u64, &&str)| {
            let [cluster, revision, origin] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
            let mut object = object(&name(minute, revision.parse().unwrap(), BackupKind::Full), None);
            (object.meta.cluster, object.meta.raft_index) = (u64::from_str_radix(cluster, 16).unwrap(), 100);
            object.meta.format = format!("etcd-snapshot{origin}");
            object
        };
        (1..).zip(fulls).map(full).collect()
    }

    /// The rival of history 9.
    fn rival(fulls: &[&str]) -> Option<u64> {
        let histories = Histories::of(&listing(fulls), None);
        histories.rival_of(histories.get(9).unwrap()).map(|rival| rival.id)
    }

    const REAL: &str = "a 50 +h1+m1+f1+e1";
    const RESTORED: &str = "b 40 +h2+m2+f1+r2";

    #[test]
    fn a_history_that_began_empty_has_a_rival_whatever_its_cluster_id_and_revision() {
        for founded in ["a 1 +h9+m9+f1+e9", "a 70 +h9+m9+f1+e9", "c 70 +h9+m9+f7+e9"] {
            assert_eq!(rival(&[REAL, founded]), Some(1), "{founded}");
            assert_eq!(rival(&[RESTORED, founded]), Some(2), "{founded}");
            assert_eq!(rival(&[REAL, RESTORED, "a 3 +h3+m3+f1+e3", founded]), Some(2), "{founded}");
            assert_eq!(rival(&["a 1 +h1+m1+f1+e1", founded]), None, "{founded}");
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
    fn the_fork_of_a_doubtful_history_and_an_empty_one_stay_doubtful() {
        assert_eq!(rival(&[REAL, "a 3 +h2+m2+f1+e2", "a 4 +h9+m2+f1+e2"]), Some(1));
        assert_eq!(rival(&[REAL, "a 1 +h9+m1+f1+e1"]), Some(1));
        assert_eq!(rival(&[RESTORED, "b 30 +h9+m9+f1+r9"]), Some(2));
    }

    #[test]
    fn histories_of_older_builds_are_judged_by_their_revisions() {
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
