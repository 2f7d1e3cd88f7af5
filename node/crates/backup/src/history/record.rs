//! The cluster's replicated history record, which says which backups are its own. Nothing here does I/O.
//!
//! The record has the *history ID*, which is the id of the cluster's [branch](super). No snapshot or backup has the
//! record, so a bootstrap, a restore and a takeover all begin without one, and the first member that notices draws an
//! ID. A member whose Raft log has forked, by a forced start or a rollback, *renews* the ID.
//!
//! The record needs feature level 12. A cluster that reaches that level later *adopts* the id of the backups that it
//! has taken until then, so their chains continue.

use kuorum_proto::kuorum::v1::{ClusterBeginning, HistoryRecord, RestoredState};
use kuorum_snapshot::parent::Parent;
use serde::{Deserialize, Serialize};

/// How many earlier IDs the record keeps.
const EARLIER_IDS_MAX: usize = 16;

/// The way in which this build has made an initial member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Founding {
    Bootstrap,
    /// The restored state is `None` if this member got its data from another member that had restored it.
    Restore(Option<RestoreOrigin>),
    Takeover,
}

/// The state that a member has restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreOrigin {
    pub parent: Parent,
    /// True if the operator asked for the newest state of the backups, and not for a revision or a time.
    pub was_newest_wanted: bool,
}

/// The ID that a member has drawn for the cluster, because its Raft log has forked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Renewal {
    pub(crate) id: u64,
    /// The ID whose backups have shown the fork. Several members may see that, and only the first renews it. `None`
    /// after a forced start or a rollback of the only member, which replace any ID.
    pub(crate) replaces: Option<u64>,
}

/// The facts that one member can add to the record.
#[derive(Clone, Copy, Default)]
pub(crate) struct Knowledge {
    pub(crate) founding: Option<Founding>,
    /// The branch that the member has continued so far.
    pub(crate) branch: Option<u64>,
    /// True if the member's last listing has shown backups of that branch.
    pub(crate) has_backups: bool,
    /// The beginning of the history, as that listing has shown it.
    pub(crate) began_ms: Option<u64>,
    pub(crate) renewal: Option<Renewal>,
    pub(crate) unix_ms: u64,
}

impl Founding {
    pub(crate) fn beginning(self) -> ClusterBeginning {
        match self {
            Self::Bootstrap => ClusterBeginning::Bootstrap,
            Self::Restore(_) => ClusterBeginning::Restore,
            Self::Takeover => ClusterBeginning::Takeover,
        }
    }
}

impl Renewal {
    /// Returns true if the record has yet to get this ID.
    pub(crate) fn is_pending(self, record: &HistoryRecord) -> bool {
        let is_done = record.id == self.id || record.earlier_ids.contains(&self.id);
        !is_done && self.replaces.is_none_or(|replaced| replaced == record.id)
    }
}

/// Returns true if backups from before the record may belong to this history, although they have another id.
pub(crate) fn may_have_older_backups(record: &HistoryRecord) -> bool {
    record.earlier_ids.is_empty()
}

/// Returns the state that the cluster was restored from. `None` if it did not begin with a restore.
pub(crate) fn parent_of(record: &HistoryRecord) -> Option<Parent> {
    let restored = record.restored?;
    Some(Parent { branch: restored.history, revision: restored.revision, bump: restored.bump })
}

/// Returns the record with all that a member knows. It equals `current` if the member has nothing to add. `random`
/// draws an ID.
pub(crate) fn completed(current: Option<&HistoryRecord>, known: Knowledge, random: &dyn Fn() -> u64) -> HistoryRecord {
    let mut record = match current {
        Some(current) => current.clone(),
        None => HistoryRecord { id: known.branch.unwrap_or_else(random), ..HistoryRecord::default() },
    };

    if let Some(founding) = known.founding
        && record.beginning() == ClusterBeginning::Unknown
    {
        record.set_beginning(founding.beginning());
    }
    if let Some(Founding::Restore(Some(RestoreOrigin { parent, was_newest_wanted }))) = known.founding
        && record.restored.is_none()
    {
        let Parent { branch: history, revision, bump } = parent;
        record.restored = Some(RestoredState { history, revision, bump, was_newest_wanted, served_ms: known.unix_ms });
    }

    // The backups that have this date may be lost. Any cluster in the target would then seem to be an earlier one.
    if known.has_backups && record.began_ms == 0 {
        record.began_ms = known.began_ms.unwrap_or(0);
    }

    if let Some(renewal) = known.renewal.filter(|renewal| renewal.is_pending(&record)) {
        record.earlier_ids.insert(0, record.id);
        record.earlier_ids.truncate(EARLIER_IDS_MAX);
        record.id = renewal.id;
    } else if let Some(branch) = known.branch
        && branch != record.id
        && known.has_backups
        && may_have_older_backups(&record)
        // Members with targets of their own may each have a branch, and must not take turns.
        && !record.is_adopted
    {
        record.id = branch;
        record.is_adopted = true;
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWN: u64 = 99;

    /// Returns the ID and the earlier IDs after these members have each added what they know.
    fn check(members: &[Knowledge]) -> (u64, Vec<u64>) {
        let mut record = None;
        for known in members {
            record = Some(completed(record.as_ref(), *known, &|| DRAWN));
        }
        let record = record.unwrap();
        (record.id, record.earlier_ids)
    }

    fn with_backups(branch: u64) -> Knowledge {
        Knowledge { branch: Some(branch), has_backups: true, ..Knowledge::default() }
    }

    fn renewing(id: u64, replaces: Option<u64>) -> Knowledge {
        Knowledge { renewal: Some(Renewal { id, replaces }), ..Knowledge::default() }
    }

    #[test]
    fn an_upgraded_cluster_adopts_the_id_of_its_backups_once() {
        let without_target = Knowledge::default();
        assert_eq!(check(&[without_target]), (DRAWN, vec![]));
        assert_eq!(check(&[with_backups(1), without_target]), (1, vec![]));
        assert_eq!(check(&[without_target, with_backups(1), with_backups(2), with_backups(1)]), (1, vec![]));
    }

    #[test]
    fn a_fork_renews_the_id_once_and_its_parent_is_never_adopted() {
        let forced = renewing(2, None);
        assert_eq!(check(&[with_backups(1), forced, forced, with_backups(1)]), (2, vec![1]));
        assert_eq!(check(&[with_backups(1), forced, renewing(3, None), forced]), (3, vec![2, 1]));
        assert_eq!(check(&[with_backups(1), renewing(2, Some(1)), renewing(3, Some(1))]), (2, vec![1]));
    }

    #[test]
    fn the_member_that_has_restored_completes_the_record_of_one_that_has_joined() {
        let parent = Parent { branch: Some(1), revision: 40, bump: 0 };
        let restored = Founding::Restore(Some(RestoreOrigin { parent, was_newest_wanted: true }));
        let add = |current, founding, unix_ms| {
            completed(current, Knowledge { founding: Some(founding), unix_ms, ..Knowledge::default() }, &|| DRAWN)
        };
        let first = add(None, Founding::Restore(None), 5);
        let second = add(Some(&first), restored, 6);
        assert_eq!((parent_of(&first), parent_of(&second)), (None, Some(parent)));
        assert_eq!(add(Some(&second), restored, 7), second);
    }
}
