//! The line from a cluster back through its restores and forced starts.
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

use super::{Branch, Branches};

/// The revisions of a line that one branch has written: those after `after`, up to `through`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    pub branch: u64,
    pub after: i64,
    pub through: i64,
}

impl Branch {
    /// Whether the two have run with the same peer URLs and token.
    pub(crate) fn has_flags_of(&self, other: &Self) -> bool {
        self.cluster == other.cluster || !self.initial_members.is_disjoint(&other.initial_members)
    }
}

impl Branches {
    /// A branch, and then its ancestors as far as the target has them.
    pub fn line(&self, id: u64) -> Vec<Segment> {
        let mut line: Vec<Segment> = Vec::new();
        let mut next = self.get(id);
        let mut through = i64::MAX;
        // Corrupt metadata could form a cycle.
        while let Some(branch) = next.filter(|branch| line.iter().all(|known| known.branch != branch.id)) {
            next = branch.parent.and_then(|parent| self.get(parent.branch?));
            let parent = branch.parent.filter(|_| next.is_some());
            // The oldest one is read as far back as its MVCC history goes.
            line.push(Segment { branch: branch.id, after: parent.map_or(0, Parent::bumped_revision), through });
            through = parent.map_or(0, |parent| parent.revision.min(through));
        }
        line
    }

    pub(crate) fn descends_from(&self, child: u64, ancestor: u64) -> bool {
        self.line(child).iter().skip(1).any(|segment| segment.branch == ancestor)
    }

    /// Whether a revision that both have passed can only mean that of the other. This one has inherited or skipped it.
    pub(crate) fn defers_to(&self, own: u64, other: u64, revision: i64) -> bool {
        let Some((own, other)) = self.get(own).zip(self.get(other)).filter(|_| own != other) else { return false };
        let line = self.line(own.id);
        if let Some(ancestor) = line.iter().skip(1).find(|segment| segment.branch == other.id)
            && revision <= ancestor.through
        {
            return true;
        }
        let is_related = own.has_flags_of(other) || line.last().map(|root| root.branch) == self.root_of(other.id);
        is_related
            && revision < own.first_revision_min
            && other.first_revision_min <= revision
            && self.has_skipped(&line, revision)
    }

    /// False if the line has a state of its own at this revision.
    fn has_skipped(&self, line: &[Segment], revision: i64) -> bool {
        for branch in line.iter().filter_map(|segment| self.get(segment.branch)) {
            match branch.parent {
                Some(Parent { branch: Some(_), revision: inherited, .. }) if revision <= inherited => {}
                // It was skipped, or nothing says where it came from.
                Some(_) | None => return revision < branch.first_revision_min,
            }
        }
        false
    }

    fn root_of(&self, id: u64) -> Option<u64> {
        self.line(id).last().map(|root| root.branch)
    }

    /// The likely parent of a branch that names none: the last one before it that had the same flags.
    pub fn predecessor(&self, id: u64) -> Option<u64> {
        let own = self.get(id).filter(|own| own.parent.is_none_or(|parent| parent.branch.is_none()))?;
        let earlier = self.iter().filter(|other| other.first_ms() < own.first_ms() && !other.is_empty());
        Some(earlier.filter(|other| own.has_flags_of(other)).max_by_key(|other| other.first_ms())?.id)
    }

    /// The highest revision of an earlier cluster with the same flags, if the bump of this one has not passed it.
    pub(crate) fn reused_revision(&self, id: u64) -> Option<i64> {
        let own = self.get(id)?;
        let began_at = own.parent.filter(|parent| parent.bump > 0)?.bumped_revision();
        let earlier = self.iter().filter(|other| other.first_ms() < own.first_ms() && own.has_flags_of(other));
        earlier.map(|other| other.newest.revision).max().filter(|highest| *highest > began_at)
    }

    /// The oldest first.
    pub fn summaries(&self) -> Vec<BackupCluster> {
        let mut all = Vec::from_iter(self.iter().filter_map(|branch| self.summary(branch.id)));
        all.sort_by_key(|cluster| cluster.first_ms);
        all
    }

    pub fn summary(&self, id: u64) -> Option<BackupCluster> {
        let branch = self.get(id)?;
        let name_of = |id| self.get(id).map_or(id, |listed| self.name_of(listed));
        Some(BackupCluster {
            id: self.name_of(branch),
            history: id,
            member_names: branch.names.shown.clone(),
            member_count: branch.names.count,
            first_ms: branch.first_ms(),
            last_ms: branch.newest.taken_ms,
            last_revision: branch.newest.revision,
            parent: branch
                .parent
                .map(|parent| BackupParent { id: parent.branch.map_or(0, name_of), revision: parent.revision }),
            backups: Vec::new(),
        })
    }

    /// The value of `--restore-cluster` for a branch, with what tells it from the others.
    pub fn label(&self, id: u64) -> String {
        match self.summary(id) {
            Some(cluster) => format!("{:x} ({})", cluster.id, describe_cluster(&cluster)),
            None => format!("{id:x}"),
        }
    }
}

/// Its members, its times and its parent, for people.
pub fn describe_cluster(cluster: &BackupCluster) -> String {
    let BackupCluster { member_names, member_count, first_ms, last_ms, last_revision, parent, .. } = cluster;
    let names = member_names.join(", ");
    let members = match (*member_count as usize).saturating_sub(member_names.len()) {
        _ if names.is_empty() => "members not recorded".to_owned(),
        0 => format!("members {names}"),
        more => format!("members {names} and {more} more"),
    };
    let parent = match parent {
        None => String::new(),
        Some(BackupParent { id: 0, revision }) => format!("; came from a snapshot of revision {revision}"),
        Some(BackupParent { id, revision }) => format!("; came from cluster {id:x} at revision {revision}"),
    };
    format!("{members}; {} to {}, up to revision {last_revision}{parent}", date::text(*first_ms), date::text(*last_ms))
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
    fn a_parent_round_trips() {
        for (branch, bump) in [(None, 0), (Some(u64::MAX), 1_000), (Some(1), 17 * NOTIFY_BUMP)] {
            let parent = Parent { branch, revision: 4_711, bump };
            assert_eq!(Parent::parse(&parent.to_string()), Some(parent));
        }
    }
}
