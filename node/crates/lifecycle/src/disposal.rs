//! Decides whether data that a member no longer serves may be deleted. The server and the simulation share these
//! functions.
//!
//! A *copy* is such data, which was set aside. Its *coverage* says whether the cluster has all that the copy holds.

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_member::history::{History, Relation};
use kuorum_member::member_state::Coverage;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::history::{HistoryLimit, Wanted};
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;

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

/// The fate of a copy after a comparison.
#[derive(PartialEq, Eq, Debug)]
pub enum Disposal {
    Delete(Covered),
    /// The copy stays until the operator deletes it, for this reason.
    Keep(Coverage),
    CompareAgain,
}

/// Decides what happens to a copy. It is deleted only if an undisputed cluster of its own history has all of it.
pub fn decide(Evidence { copy, cluster, coverage, is_alarm_raised }: Evidence<'_>) -> Disposal {
    if is_alarm_raised {
        return Disposal::CompareAgain;
    }

    let is_of_other_history = copy.is_some_and(|copy| copy.relation(cluster) == Relation::Other);
    match coverage {
        Coverage::Pending => Disposal::CompareAgain,
        // This deliberate fault shows that the simulation notices a deletion without a proof.
        _ if is_enabled(Failpoint::UnprovedDeletion) => Disposal::Delete(Covered(())),
        Coverage::Complete if is_of_other_history => {
            Disposal::Keep(Coverage::Unproved("it comes from another bootstrap or restore than the cluster".to_owned()))
        }
        Coverage::Complete => Disposal::Delete(Covered(())),
        kept @ (Coverage::Lacking(_) | Coverage::Unproved(_)) => Disposal::Keep(kept),
    }
}

/// Returns whether `store` has writes that are missing from the Raft snapshot that replaces it, as after a rollback of
/// the other members. False proves nothing: [`has_other_keys`] is the slower check that follows.
pub fn is_contradicted(store: &Store, snapshot: &Store) -> bool {
    let store_fingerprint = LogFingerprint::of_store(store).unwrap_or_default();
    let snapshot_fingerprint = LogFingerprint::of_store(snapshot).unwrap_or_default();
    if store_fingerprint.contradicts(&snapshot_fingerprint) {
        return true;
    }

    // An older build keeps no fingerprint, so the store's newest revision is compared too.
    let newest = store.revision();
    if snapshot.revision() < newest {
        return true;
    }
    match (writes_at(store, newest), writes_at(snapshot, newest)) {
        (Some(in_store), Some(in_snapshot)) => in_store != in_snapshot,
        _ => false,
    }
}

/// Returns the key-values that one revision has written. Returns `None` if they are compacted or can't be read.
fn writes_at(store: &Store, revision: Revision) -> Option<Vec<KeyValue>> {
    let history = store.history_from(revision).ok()?;
    if store.compacted() >= revision {
        return None;
    }

    let one_revision = HistoryLimit { revisions_max: 1, bytes_max: usize::MAX, records_max: usize::MAX };
    let changes = history.changes(revision, one_revision, &mut |_| Wanted::Change).ok()?.changes;
    Some(changes.into_iter().map(|change| change.kv).collect())
}

/// Returns whether `successor` has a key that `store` should have too, but does not have at the same mod revision. It
/// should have every key that was last written at or before its newest revision.
///
/// This check still works after compactions, but reads all keys. Keys that can't be read prove nothing.
pub fn has_other_keys(store: &Store, successor: &Store) -> bool {
    let newest = store.revision().0;
    let keys_only = RangeQuery { keys_only: true, ..RangeQuery::default() };

    // As in etcd, the range from "\0" to "\0" means all keys.
    let zero = Bytes::from_static(b"\0");
    let mut page_query = RangeQuery { key: zero.clone(), range_end: zero, limit: PAGE_KEYS_MAX, ..keys_only.clone() };
    while let Ok(page) = successor.range(&page_query)
        && let Some(last) = page.kvs.last()
    {
        for expected in page.kvs.iter().filter(|kv| kv.mod_revision <= newest) {
            let key_query = RangeQuery { key: expected.key.clone(), ..keys_only.clone() };
            let Ok(found) = store.range(&key_query) else { continue };

            let found_revision = found.kvs.first().map(|kv| kv.mod_revision);
            if found_revision != Some(expected.mod_revision) {
                return true;
            }
        }

        // The next page begins right after the last key.
        page_query.key = [&last.key[..], b"\0"].concat().into();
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
