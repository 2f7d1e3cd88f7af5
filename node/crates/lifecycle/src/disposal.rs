//! Decides whether data that a member no longer serves may be deleted. The server and the simulation share these
//! functions.

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::history::{History, Relation};
use kuorum_member::member_state::Coverage;
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::history::{HistoryLimit, Wanted};
use kuorum_store::mvcc::query::RangeQuery;

/// The keys that one read of [`has_other_keys`] returns.
const PAGE_KEYS_MAX: i64 = 4_096;

/// The proof that a quorum of the same history has all that a copy holds. Only [`decide`] makes one.
#[derive(PartialEq, Eq, Debug)]
pub struct Covered(());

/// The facts that are known once a copy has been compared with this member's store.
pub struct Evidence<'a> {
    /// `None` if the copy's history can't be read.
    pub copy: Option<&'a History>,
    pub cluster: &'a History,
    /// The comparison began after a read barrier, so a quorum has committed all that it saw in the store.
    pub coverage: Coverage,
    /// Whether the alarm CORRUPT was raised before or after the comparison. This store may then differ from the
    /// quorum's.
    pub is_alarm_raised: bool,
}

#[derive(PartialEq, Eq, Debug)]
pub enum Disposal {
    Delete(Covered),
    /// The copy stays until the operator deletes it, for this reason.
    Keep(Coverage),
    CompareAgain,
}

pub fn decide(Evidence { copy, cluster, coverage, is_alarm_raised }: Evidence<'_>) -> Disposal {
    let is_of_other_history = copy.is_some_and(|copy| copy.relation(cluster) == Relation::Other);
    match coverage {
        _ if is_alarm_raised => Disposal::CompareAgain,
        Coverage::Pending => Disposal::CompareAgain,
        _ if is_enabled(Failpoint::UnprovedDeletion) => Disposal::Delete(Covered(())),
        Coverage::Complete if is_of_other_history => {
            Disposal::Keep(Coverage::Unproved("it comes from another founding or restore than the cluster".to_owned()))
        }
        Coverage::Complete => Disposal::Delete(Covered(())),
        kept @ (Coverage::Lacking(_) | Coverage::Unproved(_)) => Disposal::Keep(kept),
    }
}

/// Whether a store has writes that the Raft snapshot in its place lacks, as after a rollback of the other members.
/// Their fingerprints tell. An older build keeps none, so the store's newest revision is compared too, and then
/// [`has_other_keys`].
pub fn is_contradicted(store: &Store, snapshot: &Store) -> bool {
    let [own, theirs] = [store, snapshot].map(|store| LogFingerprint::of_store(store).unwrap_or_default());
    if own.contradicts(&theirs) {
        return true;
    }
    let newest = store.revision();
    let changes = |store: &Store| {
        let limit = HistoryLimit { revisions_max: 1, bytes_max: usize::MAX, records_max: usize::MAX };
        let view = store.history_from(newest).ok().filter(|_| store.compacted() < newest)?;
        let changes = view.changes(newest, limit, &mut |_| Wanted::Change).ok()?.changes;
        Some(Vec::from_iter(changes.into_iter().map(|change| change.kv)))
    };
    snapshot.revision() < newest || changes(store).zip(changes(snapshot)).is_some_and(|(own, theirs)| own != theirs)
}

/// Whether a store's successor has a key from the store's own time that the store lacks, or has at another revision.
/// This outlasts compactions, but reads all keys. Keys that can't be read prove nothing.
pub fn has_other_keys(store: &Store, successor: &Store) -> bool {
    let (newest, all_after) = (store.revision().0, Bytes::from_static(b"\0"));
    let keys_only = RangeQuery { keys_only: true, ..RangeQuery::default() };
    let mut query =
        RangeQuery { key: all_after.clone(), range_end: all_after, limit: PAGE_KEYS_MAX, ..keys_only.clone() };
    while let Ok(page) = successor.range(&query)
        && let Some(last) = page.kvs.last()
    {
        for theirs in page.kvs.iter().filter(|kv| kv.mod_revision <= newest) {
            let own = store.range(&RangeQuery { key: theirs.key.clone(), ..keys_only.clone() });
            if own.is_ok_and(|own| own.kvs.first().is_none_or(|own| own.mod_revision != theirs.mod_revision)) {
                return true;
            }
        }
        query.key = [&last.key[..], b"\0"].concat().into();
    }
    false
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::DirectoryId;
    use kuorum_state::cluster::{ClusterId, MemberId};

    use super::*;

    #[test]
    fn a_copy_is_deleted_only_if_an_undisputed_cluster_of_its_history_has_all_of_it() {
        let history = |random| History {
            directories: vec![DirectoryId { member: MemberId(1), random }],
            ..History::new(ClusterId(7))
        };
        let (cluster, other) = (history(1), history(2));
        let is_deleted = |copy, coverage, is_alarm_raised| {
            matches!(decide(Evidence { copy, cluster: &cluster, coverage, is_alarm_raised }), Disposal::Delete(_))
        };
        assert!(is_deleted(Some(&cluster), Coverage::Complete, false));
        assert!(!is_deleted(Some(&cluster), Coverage::Complete, true));
        assert!(!is_deleted(Some(&other), Coverage::Complete, false));
        for coverage in [Coverage::Pending, Coverage::Lacking(String::new()), Coverage::Unproved(String::new())] {
            assert!(!is_deleted(Some(&cluster), coverage, false));
        }
    }
}
