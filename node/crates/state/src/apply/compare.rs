//! Evaluates the compares of a transaction, within a budget.
//!
//! Every member evaluates the compares of a write transaction on its apply thread, so their cost is bounded. The bound
//! depends only on the store's contents, so all members refuse the same transactions. Most range compares scan nothing:
//! the key index knows the minimum and maximum of each numeric field over a range.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, request_op};
use kuorum_store::mvcc::key_index::FieldBounds;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink};
use kuorum_store::mvcc::{ReplayNeeds, WriteTxn};
use kuorum_store::storage::{MEDIUM_BYTES, StorageError, differs_in_checksum};

use crate::apply::ApplyError;
use crate::refusal::Refusal;

/// Keys that the compares of one transaction may scan. About 33 ms of the apply thread.
const KEYS_MAX: usize = 1_000_000;
/// Bytes of values that all members may have to read for one transaction: to compare them, and to keep them in a put.
const VALUE_BYTES_MAX: usize = 32 << 20;
/// The minimum cost of a value. A lookup takes as long as reading this many bytes.
const VALUE_BYTES_MIN: usize = 512;

/// The keys and value bytes that a transaction may still read.
pub(super) struct CompareBudget {
    keys: usize,
    value_bytes: usize,
}

impl CompareBudget {
    pub(super) fn new() -> Self {
        Self { keys: KEYS_MAX, value_bytes: VALUE_BYTES_MAX }
    }

    fn charge_key(&mut self) -> Result<(), Refusal> {
        self.keys = self.keys.checked_sub(1).ok_or_else(|| {
            Refusal::Invalid(format!("the compares of the txn scan more than {KEYS_MAX} keys; compare narrower ranges"))
        })?;
        Ok(())
    }

    pub(super) fn charge_value(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.value_bytes = self.value_bytes.checked_sub(bytes.max(VALUE_BYTES_MIN)).ok_or_else(|| {
            let text =
                format!("the txn compares and keeps values of more than {VALUE_BYTES_MAX} bytes; do it in parts");
            Refusal::Invalid(text)
        })?;
        Ok(())
    }
}

/// Whether a transaction, at any depth, compares a numeric field over a key range.
pub(super) fn has_range_compare(request: &TxnRequest) -> bool {
    let has_nested = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => has_range_compare(nested),
        Some(_) | None => false,
    };
    let mut operations = request.success.iter().chain(&request.failure);
    let is_numeric = |compare: &Compare| compare.target() != CompareTarget::Value;
    request.compare.iter().any(|compare| !compare.range_end.is_empty() && is_numeric(compare))
        || operations.any(has_nested)
}

/// Evaluates a compare. A range compare holds when it holds for every key in the range. `needs` gets the values
/// without which a replay could not decide it.
pub(super) fn holds(
    txn: &WriteTxn<'_>,
    compare: &Compare,
    budget: &mut CompareBudget,
    needs: Option<&mut ReplayNeeds>,
) -> Result<bool, ApplyError> {
    let keys = KeyRange::from_wire(&compare.key, &compare.range_end);
    if compare.target() == CompareTarget::Value {
        return holds_for_each(txn, compare, budget, needs);
    }
    let state = match keys {
        KeyRange::One(key) => txn.state(key).map(FieldBounds::from),
        KeyRange::Span(..) | KeyRange::From(_) => txn.field_bounds(keys),
    };
    let Some(FieldBounds { min, max }) = state else {
        return Ok(key_holds(compare, &KeyValueRef::default()));
    };
    let [min, max] = [min, max].map(|state| order(compare, &KeyValueRef::new(&[], &state, &[])));
    // Some key has the minimum, and some key has the maximum.
    if !is_met(compare, min) || !is_met(compare, max) {
        return Ok(false);
    }
    // The extremes decide every compare but NOT_EQUAL with an operand between them.
    if min == max { Ok(true) } else { holds_for_each(txn, compare, budget, None) }
}

fn holds_for_each(
    txn: &WriteTxn<'_>,
    compare: &Compare,
    budget: &mut CompareBudget,
    mut needs: Option<&mut ReplayNeeds>,
) -> Result<bool, ApplyError> {
    let keys = KeyRange::from_wire(&compare.key, &compare.range_end);
    let mut scan = CompareScan::new(compare);
    let (mut rest, mut after) = (keys, Vec::new());
    loop {
        let mut charged = Ok(());
        let visited = txn.visit(rest, scan.by_value, &mut |kv| {
            charged = budget.charge_key();
            if scan.by_value && charged.is_ok() {
                charged = budget.charge_value(kv.value.len());
            }
            if let Some(needs) = &mut needs
                && depends_on_value(compare, kv.value)
            {
                needs.add(txn, kv.key, kv.value);
            }
            let flow = scan.push(kv);
            if charged.is_ok() { flow } else { ControlFlow::Break(()) }
        });
        charged?;
        let corrupt = match visited {
            Ok(()) => return Ok(scan.holds()),
            Err(StorageError::CorruptValue(corrupt)) if !needs_whole_value(compare) => corrupt,
            Err(error) => return Err(error.into()),
        };
        // The cost and the outcome are those of a member that can read the value.
        let pair_bytes = txn.usage_of(&[KeyRange::One(&corrupt.key)]).bytes;
        budget.charge_key()?;
        budget.charge_value(usize::try_from(pair_bytes).expect("it was in memory once") - corrupt.key.len())?;
        let Some(is_equal) = corrupt.is_equal(operand(compare)) else {
            return Err(StorageError::CorruptValue(corrupt).into());
        };
        if is_equal && let Some(needs) = &mut needs {
            needs.add(txn, &corrupt.key, operand(compare));
        }
        if !is_met(compare, if is_equal { Ordering::Equal } else { Ordering::Greater }) {
            return Ok(false);
        }
        scan.has_keys = true;
        after.clear();
        after.extend(corrupt.key.iter().chain(&[0]));
        rest = match keys {
            KeyRange::One(_) => return Ok(true),
            KeyRange::Span(_, end) => KeyRange::Span(&after, end),
            KeyRange::From(_) => KeyRange::From(&after),
        };
    }
}

/// Whether a member that has lost this value could not decide the compare by the value's length and checksum.
fn depends_on_value(compare: &Compare, value: &[u8]) -> bool {
    value.len() >= MEDIUM_BYTES && (needs_whole_value(compare) || !differs_in_checksum(value, operand(compare)))
}

/// The operand of a compare of values. One of another kind counts as empty.
fn operand(compare: &Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        Some(_) | None => &[],
    }
}

/// Whether a compare orders values. For equality, what is left of a corrupt value usually suffices.
pub fn needs_whole_value(compare: &Compare) -> bool {
    compare.target() == CompareTarget::Value && matches!(compare.result(), CompareResult::Greater | CompareResult::Less)
}

/// A compare, and its result over the keys scanned so far.
pub(super) struct CompareScan<'a> {
    compare: &'a Compare,
    by_value: bool,
    has_keys: bool,
    all_hold: bool,
}

impl<'a> CompareScan<'a> {
    pub(super) fn new(compare: &'a Compare) -> Self {
        let by_value = compare.target() == CompareTarget::Value;
        CompareScan { compare, by_value, has_keys: false, all_hold: true }
    }

    /// A missing key compares as zero, but a value compare on it is always false.
    pub(super) fn holds(&self) -> bool {
        let missing = KeyValueRef::default();
        if self.has_keys { self.all_hold } else { !self.by_value && key_holds(self.compare, &missing) }
    }
}

impl RangeSink for CompareScan<'_> {
    fn restart(&mut self) {
        *self = CompareScan::new(self.compare);
    }

    /// Stops the scan once the compare fails.
    fn push(&mut self, kv: KeyValueRef<'_>) -> ControlFlow<()> {
        self.has_keys = true;
        self.all_hold = self.all_hold && key_holds(self.compare, &kv);
        if self.all_hold { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

fn key_holds(compare: &Compare, kv: &KeyValueRef<'_>) -> bool {
    is_met(compare, order(compare, kv))
}

/// Orders a key's field against the operand of the compare.
fn order(compare: &Compare, kv: &KeyValueRef<'_>) -> Ordering {
    let (created, modified) = (kv.created.0, kv.modified.0);
    // An operand that does not match the target counts as unset: zero or empty.
    match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Value), Some(TargetUnion::Value(value))) => kv.value.cmp(value),
        (Ok(CompareTarget::Value), _) => kv.value.cmp(&[]),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(revision))) => created.cmp(revision),
        (Ok(CompareTarget::Create), _) => created.cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(revision))) => modified.cmp(revision),
        (Ok(CompareTarget::Mod), _) => modified.cmp(&0),
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(version))) => kv.version.cmp(version),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(lease))) => kv.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        // etcd treats an unknown target as equal.
        (Err(_), _) => Ordering::Equal,
    }
}

fn is_met(compare: &Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        // In etcd an unknown operator always holds.
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions, StoreWriter};
    use kuorum_store::storage::Storage;

    use super::*;

    const KEYS: usize = 1_000;

    /// Keys k000 to k999 at revisions 2 to 1001, half of them not committed yet but settled.
    fn filled(value: &Bytes) -> (tempfile::TempDir, StoreWriter) {
        let dir = tempfile::tempdir().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let options = MvccOptions::small(dir.path().join("index"), 100);
        let (_, mut writer, _) = mvcc::open(storage, floor, options).unwrap();
        for key in 0..KEYS {
            if key == KEYS / 2 {
                writer.commit(LastApplied::default()).unwrap();
            }
            let mut txn = writer.txn();
            txn.put(format!("k{key:03}").into(), value.clone(), 0);
            txn.finish();
        }
        writer.commit_early(LastApplied::default()).unwrap();
        (dir, writer)
    }

    fn compare(key: &str, end: &str, target: CompareTarget, result: CompareResult, operand: TargetUnion) -> Compare {
        Compare {
            result: result.into(),
            target: target.into(),
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            target_union: Some(operand),
        }
    }

    fn modified(key: &str, end: &str, result: CompareResult, operand: i64) -> Compare {
        compare(key, end, CompareTarget::Mod, result, TargetUnion::ModRevision(operand))
    }

    #[test]
    fn a_compare_over_a_range_holds_when_it_does_for_every_key() {
        let (_dir, mut writer) = filled(&"v".into());
        let txn = writer.txn();
        let holds = |compare: &Compare| super::holds(&txn, compare, &mut CompareBudget::new(), None).unwrap();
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
            let operand = TargetUnion::Value("v".into());
            compare(key, end, CompareTarget::Value, result, operand)
        };
        assert!(holds(&value("k", "l", CompareResult::Equal)));
        assert!(!holds(&value("k", "l", CompareResult::NotEqual)));
        // A missing key has no value, so even NOT_EQUAL is false.
        assert!(!holds(&value("x", "", CompareResult::NotEqual)));
    }

    /// How many compares one transaction may make, if that is bounded.
    fn compares_allowed(txn: &WriteTxn<'_>, compare: &Compare) -> Option<usize> {
        let mut budget = CompareBudget::new();
        (0..=KEYS_MAX / KEYS + 1).find(|_| match super::holds(txn, compare, &mut budget, None) {
            Ok(_) => false,
            Err(ApplyError::Refused(Refusal::Invalid(_))) => true,
            Err(other) => panic!("{other:?}"),
        })
    }

    #[test]
    fn a_transaction_scans_a_bounded_number_of_keys_and_values() {
        let (_dir, mut writer) = filled(&vec![0; 50_000].into());
        let txn = writer.txn();
        for result in [CompareResult::Greater, CompareResult::Equal, CompareResult::NotEqual] {
            assert_eq!(compares_allowed(&txn, &modified("k", "l", result, 0)), None, "the index knows");
        }
        let value = compare("k", "l", CompareTarget::Value, CompareResult::Greater, TargetUnion::Value(Bytes::new()));
        assert_eq!(compares_allowed(&txn, &value), Some(0));
        let value = Compare { range_end: Bytes::new(), key: "k000".into(), ..value };
        assert_eq!(compares_allowed(&txn, &value), Some(VALUE_BYTES_MAX / 50_000));
    }
}
