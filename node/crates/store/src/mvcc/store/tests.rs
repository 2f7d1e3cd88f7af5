//! Tests of reads: their budgets, their limits, and the space that a compaction frees.

use super::*;
use crate::mvcc::query::{SortOrder, SortTarget};
use crate::mvcc::{LastApplied, StoreWriter};
use crate::storage::tests::Noise;

const KEYS: usize = 30;

/// A store with this many keys, each written twice.
pub(in crate::mvcc) fn filled(keys: usize) -> (tempfile::TempDir, Store, StoreWriter) {
    let dir = tempfile::tempdir().unwrap();
    let floor = CompactionFloor::new();
    let storage = Storage::open_small(&dir.path().join("store"), floor.filters()).unwrap();
    let (store, mut writer, _) =
        crate::mvcc::open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
    for round in 0..2 {
        for key in 0..keys {
            let mut txn = writer.txn();
            txn.put(format!("{key:05}").into(), round.to_string().into(), 0);
            txn.finish();
        }
    }
    writer.commit(LastApplied::default()).unwrap();
    (dir, store, writer)
}

fn all() -> RangeQuery {
    RangeQuery { key: Bytes::from_static(b"\0"), range_end: Bytes::from_static(b"\0"), ..RangeQuery::default() }
}

#[test]
fn removed_records_count_against_a_scan_and_cost_a_read_by_the_key_index_nothing() {
    let (_dir, store, mut writer) = filled(2_000);
    let mut write = |change: &dyn Fn(&mut crate::mvcc::WriteTxn<'_>)| {
        let mut txn = writer.txn();
        change(&mut txn);
        let revision = txn.finish();
        writer.commit(LastApplied::default()).unwrap();
        revision
    };
    for first in (0..2_000).step_by(100) {
        let [from, to] = [first + 1, first + 100].map(|key| format!("{key:05}"));
        write(&|txn| assert_eq!(txn.delete_range(from.as_bytes(), to.as_bytes()), 99));
    }
    let then = write(&|txn| assert!(txn.put("00000".into(), "new".into(), 0).is_some()));
    let expected = store.range(&all()).unwrap().kvs;
    write(&|txn| assert_eq!(txn.delete_range(b"00100", b""), 1));
    write(&|txn| assert!(txn.put("00200".into(), "newer".into(), 0).is_some()));
    writer.compact(then).unwrap();
    writer.commit(LastApplied::default()).unwrap();
    // This view is older than any merge that could drop the LSM tombstones.
    let mut view = None;
    store.compact_physically(then, &mut || view = Some(store.0.storage.view())).unwrap();

    let small = ReadBudget { keys: 100, ..ReadBudget::UNBOUNDED };
    let (everything, at) = (KeyRange::From(b"\0"), ChangeId::end_of(then));
    let first_half = KeyRange::Span(b"\0", b"01000");
    let view = view.unwrap();
    let scanned = |keys, mut budget| scan(&view, keys, at, ScanExtent::All, true, &mut budget, &mut Vec::new());
    assert_eq!(scanned(everything, ReadBudget::UNBOUNDED).unwrap(), 20);
    assert!(matches!(scanned(first_half, small), Err(ReadError::OverBudget)));

    let old = RangeQuery { revision: then.0, ..all() };
    assert_eq!(store.range_within(&old, &mut small.clone()).unwrap().kvs, expected);
    let gone = RangeQuery { key: "00001".into(), revision: then.0, ..RangeQuery::default() };
    assert_eq!(store.range_within(&gone, &mut small.clone()).unwrap().count, 0);
}

#[test]
fn a_read_does_not_pay_for_the_deletes_of_the_compacted_revision() {
    let (_dir, store, mut writer) = filled(2_000);
    let mut txn = writer.txn();
    assert_eq!(txn.delete_range(b"00001", b"02000"), 1_999);
    let deleted = txn.finish();
    for number in 0..20 {
        let mut txn = writer.txn();
        txn.put(format!("later/{number}").into(), "".into(), 0);
        txn.finish();
    }
    writer.compact(deleted).unwrap();
    writer.commit(LastApplied::default()).unwrap();
    store.compact_physically(deleted, &mut || ()).unwrap();

    let list = RangeQuery { revision: deleted.0, range_end: "02000".into(), ..all() };
    for query in [RangeQuery { limit: 1, ..list.clone() }, RangeQuery { count_only: true, ..list.clone() }, list] {
        let mut small = ReadBudget { keys: 100, ..ReadBudget::UNBOUNDED };
        assert_eq!(store.range_within(&query, &mut small).unwrap().count, 1);
    }
}

#[test]
fn only_reads_that_may_exceed_the_scan_budget_are_refused() {
    let (_dir, store, writer) = filled(KEYS);
    let now = writer.revision().0;
    let small = ReadBudget { keys: KEYS / 2, allows_scans: false, ..ReadBudget::UNBOUNDED };
    let large = |query: &RangeQuery| match store.range_within(query, &mut small.clone()) {
        Err(ReadError::OverBudget) => true,
        answer => {
            assert_eq!(answer.unwrap().kvs, store.range(query).unwrap().kvs);
            false
        }
    };
    let one = RangeQuery { key: Bytes::from_static(b"00001"), ..RangeQuery::default() };
    let sorted = RangeQuery { order: SortOrder::Descend, target: SortTarget::Mod, limit: 1, ..all() };
    let old = RangeQuery { revision: now - 1, ..all() };
    assert!(!large(&one));
    assert!(!large(&RangeQuery { revision: now - 1, ..one.clone() }));
    assert!(!large(&RangeQuery { limit: 5, ..all() }));
    assert!(!large(&RangeQuery { limit: 5, revision: now, ..all() }));
    assert!(!large(&RangeQuery { count_only: true, ..all() }));
    assert!(!large(&RangeQuery { range_end: Bytes::from_static(b"00005"), ..sorted.clone() }));
    assert!(large(&all()));
    assert!(large(&sorted));
    assert!(large(&RangeQuery { limit: 1, min_mod_revision: 3, ..all() }));
    assert!(large(&RangeQuery { limit: 1, ..old.clone() }));
    assert!(large(&RangeQuery { count_only: true, ..old }));
}

#[test]
#[ignore = "slow"]
fn a_limited_range_is_not_scanned_to_its_end() {
    let keys = 2 * INDEX_KEYS_MAX;
    let (_dir, store, mut writer) = filled(keys);
    let filled_at = writer.revision();
    // Four keys are created, four deleted and one of those created again.
    for round in 0..9_usize {
        let mut txn = writer.txn();
        match round {
            0..4 => drop(txn.put(format!("{:05}", keys + round).into(), Bytes::new(), 0)),
            4..8 => assert_eq!(txn.delete_range(format!("{round:05}").as_bytes(), b""), 1),
            _ => drop(txn.put("00004".into(), Bytes::new(), 0)),
        }
        txn.finish();
    }
    writer.commit(LastApplied::default()).unwrap();
    // A scan that reaches this malformed last record fails.
    let mut batch = store.0.storage.batch();
    batch.put(Keyspace::Kv, "~", "");
    batch.commit().unwrap();

    let limit = i64::try_from(INDEX_KEYS_MAX).unwrap() + 2;
    let page = store.range(&RangeQuery { limit, ..all() }).unwrap();
    assert_eq!((page.kvs.len(), page.more), (INDEX_KEYS_MAX + 2, true));
    assert_eq!(page.count, i64::try_from(keys + 1).unwrap());
    let old = |revision: Revision, limit| store.range(&RangeQuery { revision: revision.0, limit, ..all() });
    for (back, count) in [(9, keys), (5, keys + 4), (1, keys)] {
        let page = old(Revision(filled_at.0 + 9 - back), 3).unwrap();
        assert_eq!((page.kvs.len(), page.count), (3, i64::try_from(count).unwrap()), "{back} back");
    }
    // There are more changes since then than keys.
    assert!(old(Revision(filled_at.0 - i64::try_from(keys).unwrap()), 3).is_err());
}

#[test]
fn compaction_and_defragmentation_free_overwritten_values() {
    const VALUE_BYTES: usize = 1 << 20;
    const VALUES: usize = 16;
    let (dir, store, mut writer) = filled(1);
    let empty = store.sizes().allocated_bytes;
    let mut noise = Noise(1);
    for _ in 0..VALUES {
        let mut txn = writer.txn();
        txn.put("k".into(), noise.bytes(VALUE_BYTES), 0);
        txn.finish();
        writer.commit(LastApplied::default()).unwrap();
    }
    // The size must grow at once, or a quota would not hold until the records are flushed.
    assert!(store.sizes().allocated_bytes >= empty + (VALUES * VALUE_BYTES) as u64);
    let current = writer.revision();
    writer.compact(current).unwrap();
    writer.commit(LastApplied::default()).unwrap();
    store.compact_physically(current, &mut || {}).unwrap();
    store.defragment().unwrap();
    let allocated = store.sizes().allocated_bytes;
    assert!(allocated < empty + 3 * VALUE_BYTES as u64, "{allocated} bytes for one value of {VALUE_BYTES}");
    let tables = std::fs::read_dir(dir.path().join("store/keyspaces/1/tables")).unwrap();
    let on_disk: u64 = tables.map(|table| table.unwrap().metadata().unwrap().len()).sum();
    assert!(on_disk < 3 * VALUE_BYTES as u64, "{on_disk} bytes on disk for one value of {VALUE_BYTES}");
}
