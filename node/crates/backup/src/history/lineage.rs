//! The *line* of a branch: the branch and its ancestors, back through its restores and forced starts.
//!
//! ```text
//! parent   1 ... 40 | 41 ... 55                      41 to 55 were given up
//!                   `-- bump --> 1000000040 ...      the child has inherited 1 to 40
//! ```
//!
//! Each full backup names the [`Parent`] of its branch. Those of older builds name none.

use kuorum_base::clock::date;
use kuorum_proto::kuorum::v1::{BackupCluster, BackupParent};
use kuorum_snapshot::parent::Parent;

use super::names::MemberNames;
use super::{Branch, Branches};

/// The revisions of a line that one branch has written: those after `after`, up to `through`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    pub branch: u64,
    pub after: i64,
    pub through: i64,
}

impl Branch {
    /// Returns true if the two branches ran with the same peer URLs and token.
    pub(crate) fn has_flags_of(&self, other: &Self) -> bool {
        self.cluster == other.cluster || !self.initial_members.is_disjoint(&other.initial_members)
    }
}

impl Branches {
    /// Returns the line of a branch: the branch itself, and then its ancestors as far as the target has them.
    pub fn line(&self, id: u64) -> Vec<Segment> {
        let mut line: Vec<Segment> = Vec::new();
        let mut next = self.get(id);
        let mut through = i64::MAX;
        while let Some(branch) = next {
            // Corrupt metadata could form a cycle.
            if line.iter().any(|known| known.branch == branch.id) {
                break;
            }

            next = branch.parent.and_then(|parent| self.get(parent.branch?));
            if let Some(parent) = branch.parent
                && next.is_some()
            {
                line.push(Segment { branch: branch.id, after: parent.bumped_revision(), through });
                through = through.min(parent.revision);
            } else {
                // The oldest branch is read as far back as its MVCC history goes.
                line.push(Segment { branch: branch.id, after: 0, through });
            }
        }
        line
    }

    /// Returns the data directories that the backups of a branch and of its ancestors name, the youngest branch first.
    pub(crate) fn directories_of_line(&self, id: u64) -> Vec<u32> {
        let branches = self.line(id).into_iter().filter_map(|segment| self.get(segment.branch));
        branches.flat_map(|branch| branch.directories.iter().copied()).collect()
    }

    /// Returns true if `ancestor` is the parent of the branch `child`, or an earlier branch of its line.
    pub(crate) fn descends_from(&self, child: u64, ancestor: u64) -> bool {
        self.line(child).iter().skip(1).any(|segment| segment.branch == ancestor)
    }

    /// Returns true if a revision that both branches have passed can only mean the state in `other`. That is so if
    /// `own` inherited the revision from `other`, or skipped it by a revision bump.
    pub(crate) fn defers_to(&self, own: u64, other: u64, revision: i64) -> bool {
        if own == other {
            return false;
        }
        let Some(own) = self.get(own) else { return false };
        let Some(other) = self.get(other) else { return false };

        let line = self.line(own.id);
        let as_ancestor = line.iter().skip(1).find(|segment| segment.branch == other.id);
        let is_inherited = as_ancestor.is_some_and(|ancestor| revision <= ancestor.through);
        if is_inherited {
            return true;
        }

        let is_related = own.has_flags_of(other) || self.root_of(own.id) == self.root_of(other.id);
        let only_other_can_have_it = other.first_revision_min <= revision && revision < own.first_revision_min;
        is_related && only_other_can_have_it && self.has_skipped(&line, revision)
    }

    /// Returns true if a line has jumped over a revision, and false if it has a state of its own at that revision.
    fn has_skipped(&self, line: &[Segment], revision: i64) -> bool {
        for branch in line.iter().filter_map(|segment| self.get(segment.branch)) {
            let is_inherited =
                branch.parent.is_some_and(|parent| parent.branch.is_some() && revision <= parent.revision);
            if !is_inherited {
                // A revision from before the branch began was skipped, or nothing says where it came from.
                return revision < branch.first_revision_min;
            }
        }
        false
    }

    /// Returns the oldest branch in the line of the branch `id`.
    fn root_of(&self, id: u64) -> Option<u64> {
        self.line(id).last().map(|root| root.branch)
    }

    /// Guesses the parent of a branch that names none: the last earlier branch that has data and had the same flags.
    /// Returns `None` if there is no such branch, or if the branch names its parent.
    pub fn predecessor(&self, id: u64) -> Option<u64> {
        let own = self.get(id)?;
        if own.parent.is_some_and(|parent| parent.branch.is_some()) {
            return None;
        }

        let with_data = self.earlier_with_same_flags(own).filter(|other| !other.is_empty());
        let last = with_data.max_by_key(|other| other.first_ms())?;
        Some(last.id)
    }

    /// Returns the branches `own` of some cluster, and the branches that have replaced them under other flags.
    ///
    /// A restore often takes a new token, which the operator removes afterwards. The usual flags then name only the
    /// branches from before the restore, which lack all writes since.
    pub(crate) fn with_replacements<'a>(&'a self, mut own: Vec<&'a Branch>) -> Vec<&'a Branch> {
        let mut restored: Vec<&Branch> = self.iter().filter(|branch| branch.is_restored()).collect();
        // The oldest comes first, because a replacement may have been replaced too.
        restored.sort_by_key(|branch| branch.first_ms());
        for branch in restored {
            if self.is_replacement(branch, &own) {
                own.push(branch);
            }
        }
        own
    }

    /// Returns the branch that began first, if it began with a restore onto members with these names.
    ///
    /// Such a restore has a new target, so no earlier branch shows that it has replaced the cluster of these members.
    pub(crate) fn first_if_restored_on(&self, names: &MemberNames) -> Option<&Branch> {
        let first = self.iter().min_by_key(|branch| branch.began_ms)?;
        if first.is_restored() && first.names.shares_name_with(names) { Some(first) } else { None }
    }

    /// Returns true if a restored branch is not among `own`, but began on the same members after one of those ended.
    fn is_replacement(&self, restored: &Branch, own: &[&Branch]) -> bool {
        let is_own = |id: u64| own.iter().any(|branch| branch.id == id);
        if is_own(restored.id) {
            return false;
        }

        let parent = restored.parent.and_then(|parent| self.get(parent.branch?));
        let comes_from_other_cluster = parent.is_some_and(|parent| !is_own(parent.id));
        let is_rehearsal = self.overlapping(restored, u64::MAX).any(|other| is_own(other.id));
        if comes_from_other_cluster || is_rehearsal {
            return false;
        }

        own.iter().any(|earlier| {
            earlier.last_ms(u64::MAX) < restored.first_ms() && earlier.names.shares_name_with(&restored.names)
        })
    }

    /// Checks whether the revision bump of the branch `id` was too small. Returns the highest revision of an earlier
    /// cluster with the same flags, if the bump did not pass it. Returns `None` if it did, or if there was no bump.
    pub(crate) fn reused_revision(&self, id: u64) -> Option<i64> {
        let own = self.get(id)?;
        let parent = own.parent.filter(|parent| parent.bump > 0)?;

        let highest = self.earlier_with_same_flags(own).map(|other| other.newest.revision).max()?;
        if highest > parent.bumped_revision() { Some(highest) } else { None }
    }

    /// Returns the branches that began before `own`, and ran with the same peer URLs and token.
    fn earlier_with_same_flags<'a>(&'a self, own: &'a Branch) -> impl Iterator<Item = &'a Branch> {
        self.iter().filter(|other| other.first_ms() < own.first_ms() && own.has_flags_of(other))
    }

    /// Returns the summary of each branch, the oldest first.
    pub fn summaries(&self) -> Vec<BackupCluster> {
        let mut summaries: Vec<BackupCluster> = self.iter().filter_map(|branch| self.summary(branch.id)).collect();
        summaries.sort_by_key(|cluster| cluster.first_ms);
        summaries
    }

    /// Returns the summary of a branch as the API shows it, without its backups. Returns `None` for an unknown id.
    pub fn summary(&self, id: u64) -> Option<BackupCluster> {
        let branch = self.get(id)?;
        Some(BackupCluster {
            id: self.released_id(branch),
            history: id,
            member_names: branch.names.shown.clone(),
            member_count: branch.names.count,
            first_ms: branch.first_ms(),
            last_ms: branch.newest.taken_ms,
            last_revision: branch.newest.revision,
            parent: branch.parent.map(|parent| self.parent_summary(parent)),
            backups: Vec::new(),
        })
    }

    /// Returns a parent as the API shows it. The id 0 stands for a snapshot file.
    fn parent_summary(&self, parent: Parent) -> BackupParent {
        let history = parent.branch.unwrap_or(0);
        let id = self.get(history).map_or(history, |listed| self.released_id(listed));
        BackupParent { id, revision: parent.revision, history }
    }

    /// Returns the field `id` of a branch in the API and in JSON. That is the id of its cluster, or its history ID if
    /// several branches have that cluster id. `--restore-cluster` takes both, and people see only the history ID.
    fn released_id(&self, own: &Branch) -> u64 {
        let branches_of_cluster = self.iter().filter(|other| other.cluster == own.cluster).count();
        if branches_of_cluster > 1 { own.id } else { own.cluster }
    }

    /// Returns the history ID of a branch, followed by its description in parentheses.
    pub fn label(&self, id: u64) -> String {
        match self.summary(id) {
            Some(cluster) => format!("{id:x} ({})", describe_cluster(&cluster)),
            None => format!("{id:x}"),
        }
    }
}

/// Describes a cluster for people: its members, the times of its backups, its last revision and its parent.
pub fn describe_cluster(cluster: &BackupCluster) -> String {
    let BackupCluster { member_names, member_count, first_ms, last_ms, last_revision, parent, .. } = cluster;

    let names = member_names.join(", ");
    let unnamed = (*member_count as usize).saturating_sub(member_names.len());
    let members = if names.is_empty() {
        "members not recorded".to_owned()
    } else if unnamed == 0 {
        format!("members {names}")
    } else {
        format!("members {names} and {unnamed} more")
    };

    let parent = match parent {
        None => String::new(),
        Some(BackupParent { id: 0, revision, .. }) => format!("; came from a snapshot of revision {revision}"),
        // A member of an older build does not report the parent's history ID.
        Some(BackupParent { id, revision, history: 0 }) => format!("; came from cluster {id:x} at revision {revision}"),
        Some(BackupParent { history, revision, .. }) => format!("; came from {history:x} at revision {revision}"),
    };
    // A restore takes these times. Rounded down, the first would lie before every backup.
    let [first, last] = [*first_ms, *last_ms].map(date::exact);
    format!("{members}; {first} to {last}, up to revision {last_revision}{parent}")
}

#[cfg(test)]
mod tests {
    use kuorum_config::NOTIFY_BUMP;

    use super::super::tests::listing;
    use super::*;

    const FIRST: &str = "a 55 +h1+m1+f1+e1";
    /// Restored from revision 40 of the first, and from revision 1000000050 of the second.
    const SECOND: &str = "b 1000000060 +h2+m2+f1+r2+p1-28-g1";
    const THIRD: &str = "c 2000000050 +h3+m3+f1+r3+p2-3b9aca32-g1";

    fn branches(fulls: &[&str]) -> Branches {
        Branches::of(&listing(fulls), None)
    }

    #[test]
    fn a_line_has_only_the_inherited_revisions_of_each_ancestor() {
        let line = branches(&[FIRST, SECOND, THIRD]).line(3);
        let spans = Vec::from_iter(line.iter().map(|segment| (segment.branch, segment.after, segment.through)));
        assert_eq!(spans, [(3, 2_000_000_050, i64::MAX), (2, 1_000_000_040, 1_000_000_050), (1, 0, 40)]);
        assert_eq!(branches(&["a 5 +h1+p2-1-g0", "b 5 +h2+p1-1-g0"]).line(1).len(), 2);
    }

    #[test]
    fn a_revision_belongs_to_the_branch_that_has_written_it() {
        let all = branches(&[FIRST, SECOND, THIRD]);
        assert!([40, 50].iter().all(|revision| all.defers_to(2, 1, *revision) && all.defers_to(3, 1, *revision)));
        assert!(!all.defers_to(1, 2, 40));
        assert!(branches(&[FIRST, "b 1000000060 +h2+m2+f1+r2"]).defers_to(2, 1, 50), "an older build has restored");
        assert!(!branches(&[FIRST, "b 60 +h2+m2+f1+r2+p1-28-g0"]).defers_to(2, 1, 50), "both have written it");
        assert!(!branches(&["d 55 +h9+m9+f9+e1", SECOND]).defers_to(2, 9, 30), "staging is no parent");
    }

    #[test]
    fn a_bump_that_falls_short_is_found() {
        let all = branches(&[FIRST, SECOND, "c 1000000040 +h3+m3+f1+r3+p-28-g1"]);
        assert_eq!([1, 2, 3].map(|id| all.reused_revision(id)), [None, None, Some(1_000_000_060)]);
    }

    #[test]
    fn a_restore_of_the_same_members_replaces_a_branch_whatever_its_token() {
        const OWN: &str = "a 55 +h1+f1+e1+nx,y,2";
        const OF_SNAPSHOT: &str = "b 60 +h2+f2+r2+p-28-g0+nx,y,2";
        let own_of = |fulls: &[&str]| {
            let all = branches(fulls);
            Vec::from_iter(all.with_replacements(Vec::from_iter(all.get(1))).iter().map(|branch| branch.id))
        };
        assert_eq!(own_of(&[OWN, OF_SNAPSHOT]), [1, 2]);
        assert_eq!(own_of(&[OWN, "b 60 +h2+f2+r2+p1-28-g0+ny,z,2"]), [1, 2], "a member was exchanged");
        assert_eq!(own_of(&[OWN, "c 70 +h3+f3+r2+p1-28-g0+nx,y,2", "b 80 +h2+f2+r3+p3-28-g0+nx,y,2"]), [1, 3, 2]);

        assert!(own_of(&[OF_SNAPSHOT]).is_empty(), "a new token begins a new cluster");
        assert_eq!(own_of(&[OF_SNAPSHOT, OWN]), [1], "it is the earlier one");
        assert_eq!(own_of(&[OWN, OF_SNAPSHOT, "a 56 +h1+f1+e1+nx,y,2"]), [1], "it is a rehearsal");
        assert_eq!(own_of(&[OWN, "b 60 +h2+f2+r2+p1-28-g0+nz,1"]), [1], "it has other members");
        assert_eq!(own_of(&[OWN, "b 60 +h2+f2+e2+nx,y,2"]), [1], "it began empty");
        assert_eq!(own_of(&[OWN, "d 55 +h9+f9+e2+nx,y,2", "b 60 +h2+f2+r3+p9-28-g0+nx,y,2"]), [1], "it is staging");
    }

    #[test]
    fn a_restore_into_a_new_target_is_known_by_its_member_names() {
        const RESTORED: &str = "b 60 +h2+f2+r2+p-28-g0+nx,y,2";
        let found = |fulls: &[&str], name: &str| {
            branches(fulls).first_if_restored_on(&MemberNames::new(&[name.to_owned()])).map(|branch| branch.id)
        };
        assert_eq!(found(&[RESTORED], "x"), Some(2));
        assert_eq!(found(&[RESTORED, "a 1 +h1+f1+e3+nx,y,2"], "x"), Some(2), "the members have started empty since");

        assert_eq!(found(&[RESTORED], "z"), None, "it has other members");
        assert_eq!(found(&["b 60 +h2+f2+e2+nx,y,2"], "x"), None, "it began empty");
        assert_eq!(found(&[RESTORED, "a 55 +h1+f1+e1+nx,y,2"], "x"), None, "an older cluster has moved here");
    }

    #[test]
    fn a_parent_round_trips() {
        for (branch, bump) in [(None, 0), (Some(u64::MAX), 1_000), (Some(1), 17 * NOTIFY_BUMP)] {
            let parent = Parent { branch, revision: 4_711, bump };
            assert_eq!(Parent::parse(&parent.to_string()), Some(parent));
        }
    }
}
