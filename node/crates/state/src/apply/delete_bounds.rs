//! Counts again what a request's deletes would remove, where admission plugins have set a bound on that.
//!
//! A plugin counts on the proposer's store, which may lag, and keys may be added before the entry commits.

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, request_op};
use kuorum_proto::kuorum::v1::DeleteBound;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::storage::StorageError;

use super::Applier;
use crate::admission::visit_operations;
use crate::command::Command;

impl Applier {
    pub(super) fn exceeds_delete_bounds(
        &mut self,
        command: &Command,
        bounds: &[DeleteBound],
    ) -> Result<bool, StorageError> {
        if bounds.is_empty() {
            return Ok(false);
        }
        let deletes = deletes_of(command);
        if deletes.iter().any(|delete| !delete.range_end.is_empty()) {
            self.commit_early()?;
        }
        let txn = self.writer.txn();
        Ok(bounds.iter().any(|bound| {
            let bounded = bound.deletes.iter().filter_map(|position| deletes.get(*position as usize));
            let ranges: Vec<_> = bounded.map(|delete| KeyRange::from_wire(&delete.key, &delete.range_end)).collect();
            let usage = txn.usage_of(&ranges);
            usage.keys > bound.keys_max || usage.bytes > bound.bytes_max
        }))
    }
}

fn deletes_of(command: &Command) -> Vec<&DeleteRangeRequest> {
    let mut deletes = Vec::new();
    if let Command::DeleteRange(delete) = command {
        deletes.push(delete);
    } else if let Command::Txn(txn) = command {
        visit_operations(txn, &mut false, &mut |operation| {
            if let request_op::Request::RequestDeleteRange(delete) = operation {
                deletes.push(delete);
            }
        });
    }
    deletes
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest};
    use kuorum_store::mvcc::revision::Revision;

    use super::super::tests::{applier_at, apply, level_entry};
    use super::*;
    use crate::command::AdmissionStamp;
    use crate::lease::keys_digest;
    use crate::refusal::Refusal;

    fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
    }

    /// Applies a command at a feature level, after puts of a, b and c in the same batch. Each pair has two bytes.
    fn refusal(level: u32, command: &Command, stamp: AdmissionStamp) -> Option<Refusal> {
        let dir = tempfile::tempdir().unwrap();
        let (_store, mut applier) = applier_at(Revision(1), &dir);
        apply(&mut applier, level_entry(level, &[1, 2])).unwrap().unwrap();
        for key in ["a", "b", "c"] {
            let put = Command::Put(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() });
            apply(&mut applier, put.encode(0, AdmissionStamp::default())).unwrap().unwrap();
        }
        let refusal = apply(&mut applier, command.clone().encode(0, stamp)).unwrap().err();
        assert_eq!(applier.revision(), Revision(if refusal.is_some() { 4 } else { 5 }));
        refusal
    }

    fn exceeds(command: &Command, deletes: &[u32], keys_max: u64, bytes_max: u64) -> bool {
        let delete_bounds = vec![DeleteBound { deletes: deletes.to_vec(), keys_max, bytes_max }];
        refusal(2, command, AdmissionStamp { delete_bounds, ..AdmissionStamp::default() }) == Some(Refusal::StaleReads)
    }

    #[test]
    fn a_delete_that_would_remove_more_than_its_bound_changes_nothing() {
        let all = Command::DeleteRange(delete("\0", "\0"));
        assert!(!exceeds(&all, &[0], 3, 6) && exceeds(&all, &[0], 2, 6) && exceeds(&all, &[0], 3, 5));
        let one = Command::DeleteRange(delete("a", ""));
        assert!(!exceeds(&one, &[0], 1, 2) && exceeds(&one, &[0], 1, 1));
    }

    #[test]
    fn a_bound_covers_its_deletes_at_any_depth_and_counts_a_key_once() {
        let op = |request| RequestOp { request: Some(request) };
        let deletion = |key, range_end| op(request_op::Request::RequestDeleteRange(delete(key, range_end)));
        let nested = TxnRequest { success: vec![deletion("a", "c"), deletion("b", "")], ..TxnRequest::default() };
        let success = vec![op(request_op::Request::RequestTxn(nested))];
        let txn = Command::Txn(TxnRequest { compare: Vec::new(), success, failure: vec![deletion("c", "")] });
        assert!(!exceeds(&txn, &[0, 1], 2, 4) && exceeds(&txn, &[0, 1, 2], 2, 6));
        assert!(!exceeds(&txn, &[1, 2, 9], 2, 4));
    }

    #[test]
    fn a_delete_with_a_stale_policy_epoch_is_refused_from_level_2_on() {
        let command = Command::DeleteRange(delete("a", ""));
        assert_eq!(refusal(1, &command, AdmissionStamp::with_epoch(7)), None);
        assert_eq!(refusal(2, &command, AdmissionStamp::with_epoch(7)), Some(Refusal::StalePolicy));
    }

    #[test]
    fn a_revocation_holds_for_the_keys_and_the_epoch_of_its_check_and_an_expiry_always() {
        let check = |epoch, lease_keys| {
            let dir = tempfile::tempdir().unwrap();
            let (_store, mut applier) = applier_at(Revision(1), &dir);
            let put =
                |key: &'static str| Command::Put(PutRequest { key: key.into(), lease: 7, ..PutRequest::default() });
            for command in [Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }), put("a"), put("b")] {
                apply(&mut applier, command.encode(0, AdmissionStamp::default())).unwrap().unwrap();
            }
            let stamp = AdmissionStamp { lease_keys, ..AdmissionStamp::with_epoch(epoch) };
            apply(&mut applier, Command::LeaseRevoke(LeaseRevokeRequest { id: 7 }).encode(0, stamp)).unwrap().err()
        };
        assert_eq!(check(0, Some(keys_digest(&["a".into()]))), Some(Refusal::StaleReads));
        assert_eq!(check(0, Some(keys_digest(&["a".into(), "b".into()]))), None);
        assert_eq!([check(7, Some(0)), check(0, Some(0)), check(7, None)], [Some(Refusal::StalePolicy), None, None]);
    }

    #[test]
    fn a_put_holds_only_for_the_lease_that_its_guard_saw() {
        let check = |ttl_s| {
            let dir = tempfile::tempdir().unwrap();
            let (_store, mut applier) = applier_at(Revision(1), &dir);
            let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 600 });
            apply(&mut applier, grant.encode(0, AdmissionStamp::default())).unwrap().unwrap();
            let lease_ttls = vec![kuorum_proto::kuorum::v1::LeaseTtl { id: 7, ttl_s }];
            let put = Command::Put(PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() });
            apply(&mut applier, put.encode(0, AdmissionStamp { lease_ttls, ..AdmissionStamp::default() }))
                .unwrap()
                .err()
        };
        assert_eq!([0, 30, 600].map(check), [Some(Refusal::StaleReads), Some(Refusal::StaleReads), None]);
    }
}
