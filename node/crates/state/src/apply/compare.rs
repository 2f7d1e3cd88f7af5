//! Evaluates the compares of a transaction, within a budget.
//!
//! Every member evaluates the compares of a write transaction on its apply thread, so their cost is bounded. The bound depends
//! only on the store's contents, so all members refuse the same transactions. Most range compares scan nothing: the key index
//! knows the minimum and maximum of each numeric field over a range.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use kuorum_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, compare, request_op};
use kuorum_store::mvcc::WriteTxn;
use kuorum_store::mvcc::found::{Found, Sink};
use kuorum_store::mvcc::key_index::Extremes;
use kuorum_store::mvcc::key_range::KeyRange;

use crate::apply::Failure;
use crate::refusal::Refusal;

/// Keys that the compares of one transaction may scan. About 33 ms of the apply thread.
const KEYS_MAX: usize = 1_000_000;
/// Bytes of values that all members may have to read for one transaction: to compare them, and to keep them in a put.
const VALUE_BYTES_MAX: usize = 32 << 20;
/// The minimum cost of a value. A lookup takes as long as reading this many bytes.
const VALUE_BYTES_MIN: usize = 512;

/// The keys and value bytes that a transaction may still read.
pub(super) struct Allowance {
    keys: usize,
    value_bytes: usize,
}

impl Allowance {
    pub(super) fn new() -> Allowance {
        Allowance { keys: KEYS_MAX, value_bytes: VALUE_BYTES_MAX }
    }

    fn take_key(&mut self) -> Result<(), Refusal> {
        self.keys = self.keys.checked_sub(1).ok_or_else(|| {
            Refusal::Invalid(format!("the compares of the txn scan more than {KEYS_MAX} keys; compare narrower ranges"))
        })?;
        Ok(())
    }

    pub(super) fn take_value(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.value_bytes = self.value_bytes.checked_sub(bytes.max(VALUE_BYTES_MIN)).ok_or_else(|| {
            let bytes_max = VALUE_BYTES_MAX;
            Refusal::Invalid(format!(
                "the txn compares and keeps values of more than {bytes_max} bytes; do it in parts"
            ))
        })?;
        Ok(())
    }
}

/// Whether a transaction, at any depth, compares a numeric field over a key range.
pub(super) fn is_wide(request: &TxnRequest) -> bool {
    let is_nested_wide = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => is_wide(nested),
        Some(_) | None => false,
    };
    let mut operations = request.success.iter().chain(&request.failure);
    let is_of_numbers = |compare: &Compare| compare.target() != compare::CompareTarget::Value;
    request.compare.iter().any(|compare| !compare.range_end.is_empty() && is_of_numbers(compare))
        || operations.any(is_nested_wide)
}

/// Evaluates a compare. A range compare holds when it holds for every key in the range.
pub(super) fn holds(txn: &WriteTxn<'_>, compare: &Compare, allowance: &mut Allowance) -> Result<bool, Failure> {
    let keys = KeyRange::from_wire(&compare.key, &compare.range_end);
    if compare.target() == compare::CompareTarget::Value {
        return holds_for_each(txn, keys, compare, allowance);
    }
    let state = match keys {
        KeyRange::One(key) => txn.state(key).map(Extremes::from),
        KeyRange::Span(..) | KeyRange::From(_) => txn.extremes(keys),
    };
    let Some(Extremes { least, greatest }) = state else {
        return Ok(key_holds(compare, &Found::default()));
    };
    let [least, greatest] = [least, greatest].map(|state| order(compare, &Found::new(&[], &state, &[])));
    // Some key has the minimum, and some key has the maximum.
    if !is_met(compare, least) || !is_met(compare, greatest) {
        return Ok(false);
    }
    // The extremes decide every compare but NOT_EQUAL with an operand between them.
    if least == greatest { Ok(true) } else { holds_for_each(txn, keys, compare, allowance) }
}

fn holds_for_each(
    txn: &WriteTxn<'_>,
    keys: KeyRange<'_>,
    compare: &Compare,
    allowance: &mut Allowance,
) -> Result<bool, Failure> {
    let mut seen = Seen::new(compare);
    let mut refused = Ok(());
    txn.visit(keys, seen.by_value, &mut |found| {
        refused = allowance.take_key();
        if seen.by_value && refused.is_ok() {
            refused = allowance.take_value(found.value.len());
        }
        let flow = seen.push(found);
        if refused.is_ok() { flow } else { ControlFlow::Break(()) }
    })?;
    refused?;
    Ok(seen.holds())
}

/// A compare, and its result over the keys scanned so far.
pub(super) struct Seen<'a> {
    compare: &'a Compare,
    by_value: bool,
    any: bool,
    all_hold: bool,
}

impl<'a> Seen<'a> {
    pub(super) fn new(compare: &'a Compare) -> Seen<'a> {
        let by_value = compare.target() == compare::CompareTarget::Value;
        Seen { compare, by_value, any: false, all_hold: true }
    }

    /// A missing key compares as zero, but a value compare on it is always false.
    pub(super) fn holds(&self) -> bool {
        let missing = Found::default();
        if self.any { self.all_hold } else { !self.by_value && key_holds(self.compare, &missing) }
    }
}

impl Sink for Seen<'_> {
    fn restart(&mut self) {
        *self = Seen::new(self.compare);
    }

    /// Stops the scan once the compare fails.
    fn push(&mut self, found: Found<'_>) -> ControlFlow<()> {
        self.any = true;
        self.all_hold = self.all_hold && key_holds(self.compare, &found);
        if self.all_hold { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

fn key_holds(compare: &Compare, found: &Found<'_>) -> bool {
    is_met(compare, order(compare, found))
}

/// Orders a key's field against the operand of the compare.
fn order(compare: &Compare, found: &Found<'_>) -> Ordering {
    use compare::{CompareTarget, TargetUnion};
    let (created, modified) = (found.created.0, found.modified.0);
    // An operand that does not match the target counts as unset: zero or empty.
    match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => found.value.cmp(value),
        (Ok(CompareTarget::Value), _) => found.value.cmp(&[]),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(revision))) => created.cmp(revision),
        (Ok(CompareTarget::Create), _) => created.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => modified.cmp(revision),
        (Ok(CompareTarget::Mod), _) => modified.cmp(&0),
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => found.version.cmp(version),
        (Ok(CompareTarget::Version), _) => found.version.cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => found.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => found.lease.cmp(&0),
        // etcd treats an unknown target as equal.
        (Err(_), _) => Ordering::Equal,
    }
}

fn is_met(compare: &Compare, order: Ordering) -> bool {
    match compare::CompareResult::try_from(compare.result) {
        Ok(compare::CompareResult::Equal) => order.is_eq(),
        Ok(compare::CompareResult::NotEqual) => order.is_ne(),
        Ok(compare::CompareResult::Greater) => order.is_gt(),
        Ok(compare::CompareResult::Less) => order.is_lt(),
        // In etcd an unknown operator always holds.
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_store::mvcc::filter::Floor;
    use kuorum_store::mvcc::{self, AppliedMark, MvccOptions, Writer};
    use kuorum_store::storage::Storage;

    use super::compare::{CompareResult, CompareTarget, TargetUnion};
    use super::*;

    const KEYS: usize = 1_000;

    /// Keys k000 to k999 at revisions 2 to 1001, half of them not committed yet but settled.
    fn filled(value: &Bytes) -> (tempfile::TempDir, Writer) {
        let dir = tempfile::tempdir().unwrap();
        let floor = Floor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::new(dir.path().join("index"), 100);
        let (_, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        for key in 0..KEYS {
            if key == KEYS / 2 {
                writer.commit(AppliedMark::default()).unwrap();
            }
            let mut txn = writer.txn();
            txn.put(format!("k{key:03}").into(), value.clone(), 0);
            txn.finish();
        }
        writer.settle(AppliedMark::default()).unwrap();
        (dir, writer)
    }

    fn compare(key: &str, end: &str, target: CompareTarget, result: CompareResult, than: TargetUnion) -> Compare {
        Compare {
            result: result.into(),
            target: target.into(),
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            target_union: Some(than),
        }
    }

    fn modified(key: &str, end: &str, result: CompareResult, than: i64) -> Compare {
        compare(key, end, CompareTarget::Mod, result, TargetUnion::ModRevision(than))
    }

    #[test]
    fn a_compare_over_a_range_holds_when_it_does_for_every_key() {
        let (_dir, mut writer) = filled(&"v".into());
        let txn = writer.txn();
        let holds = |compare: &Compare| super::holds(&txn, compare, &mut Allowance::new()).unwrap();
        assert!(holds(&modified("k", "l", CompareResult::Less, 1_002)));
        assert!(!holds(&modified("k", "l", CompareResult::Less, 1_001)));
        assert!(holds(&modified("k500", "k502", CompareResult::Greater, 501)));
        assert!(!holds(&modified("k499", "k502", CompareResult::Greater, 501)));
        assert!(holds(&modified("k500", "k501", CompareResult::Equal, 502)));
        assert!(!holds(&modified("k500", "k502", CompareResult::Equal, 502)));
        assert!(holds(&modified("k500", "l", CompareResult::NotEqual, 501)));
        assert!(!holds(&modified("k", "l", CompareResult::NotEqual, 501)));
        assert!(!holds(&modified("k", "l", CompareResult::NotEqual, 2)));
        assert!(holds(&modified("k7", "", CompareResult::Equal, 0)));
        let value = |key, end, result| {
            let than = TargetUnion::Value("v".into());
            compare(key, end, CompareTarget::Value, result, than)
        };
        assert!(holds(&value("k", "l", CompareResult::Equal)));
        assert!(!holds(&value("k", "l", CompareResult::NotEqual)));
        // A missing key has no value, so even NOT_EQUAL is false.
        assert!(!holds(&value("x", "", CompareResult::NotEqual)));
    }

    /// How many compares one transaction may make, if that is bounded.
    fn made(txn: &WriteTxn<'_>, compare: &Compare) -> Option<usize> {
        let mut allowance = Allowance::new();
        (0..=KEYS_MAX / KEYS + 1).find(|_| match super::holds(txn, compare, &mut allowance) {
            Ok(_) => false,
            Err(Failure::Refused(Refusal::Invalid(_))) => true,
            Err(other) => panic!("{other:?}"),
        })
    }

    #[test]
    fn a_transaction_looks_at_so_many_keys_and_values() {
        let (_dir, mut writer) = filled(&vec![0; 50_000].into());
        let txn = writer.txn();
        for result in [CompareResult::Greater, CompareResult::Equal, CompareResult::NotEqual] {
            assert_eq!(made(&txn, &modified("k", "l", result, 0)), None, "the index knows");
        }
        let value = compare("k", "l", CompareTarget::Value, CompareResult::Greater, TargetUnion::Value(Bytes::new()));
        assert_eq!(made(&txn, &value), Some(0));
        let value = Compare { range_end: Bytes::new(), key: "k000".into(), ..value };
        assert_eq!(made(&txn, &value), Some(VALUE_BYTES_MAX / 50_000));
    }
}
