//! Tests that the estimate of garbage is what a defragmentation frees, for several kinds of data.

use bytes::Bytes;

use crate::mvcc::compaction::CompactionHash;
use crate::mvcc::large_values::tests::{TestStore, VALUE_BYTES};
use crate::mvcc::{LastApplied, StoreWriter};
use crate::storage::tests::Noise;

fn json(noise: &mut Noise, bytes: usize) -> Bytes {
    let line =
        |_| format!(r#"{{"name":"{:x}","type":"string","description":"The name of the referent."}},"#, noise.bytes(5));
    (0..bytes / 80).map(line).collect::<String>().into()
}

fn write(writer: &mut StoreWriter, pairs: impl Iterator<Item = (Bytes, Option<Bytes>)>) {
    for (key, value) in pairs {
        let mut txn = writer.txn();
        match value {
            Some(value) => drop(txn.put(key, value, 0)),
            None => drop(txn.delete_range(&key, b"")),
        }
        txn.finish();
    }
    writer.commit(LastApplied::default()).unwrap();
}

/// Writes pairs, and deletes those whose number is odd. Then checks the estimate before and after a defragmentation.
fn check(count: u32, mut pair: impl FnMut(u32, &mut Noise) -> (Bytes, Bytes)) {
    let (mut test, mut noise) = (TestStore::new(true), Noise(7));
    write(&mut test.writer, test.values.keys().map(|key| (key.clone(), None)));
    test.churn(0);
    let pairs: Vec<_> = (0..count).map(|number| pair(number, &mut noise)).collect();
    write(&mut test.writer, pairs.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
    write(&mut test.writer, pairs.iter().skip(1).step_by(2).map(|(key, _)| (key.clone(), None)));
    test.churn(1);
    // A start measures again.
    let test = test.reopen(|_| ());
    test.store.collect_values().unwrap();
    let storage = &test.store.0.storage;
    let promised = storage.allocated_bytes() - storage.garbage_bytes();
    test.store.defragment().unwrap();
    let left = storage.allocated_bytes();
    assert!(promised.abs_diff(left) < left / 16, "{promised} bytes were promised, and {left} are left");
    assert_eq!(storage.garbage_bytes(), 0);
    test.store.collect_values().unwrap();
    assert!(storage.garbage_bytes() < left / 50, "{} of {left} bytes are garbage at once", storage.garbage_bytes());
}

#[test]
fn large_values_that_compress() {
    check(200, |number, noise| (format!("/crd/{number}").into(), json(noise, 30_000 - 8_000 * (number as usize % 2))));
}

#[test]
fn small_values_of_which_only_the_live_ones_compress() {
    check(3_000, |number, noise| {
        (format!("/k/{number}").into(), if number % 2 == 0 { json(noise, 900) } else { noise.bytes(900) })
    });
}

#[test]
fn small_values_of_which_only_the_deleted_ones_compress() {
    check(3_000, |number, noise| {
        (format!("/k/{number}").into(), if number % 2 == 1 { json(noise, 900) } else { noise.bytes(900) })
    });
}

#[test]
fn keys_that_are_hashes() {
    check(6_000, |_, noise| (format!("/tokens/{:x}/{:x}", noise.bytes(32), noise.bytes(32)).into(), noise.bytes(33)));
}

#[test]
fn a_compaction_without_scans_reads_only_what_it_covers_and_estimates_its_garbage() {
    let (mut test, mut noise) = (TestStore::new(true), Noise(7));
    let mut small = |count: u32| {
        (0..count).map(|number| (format!("/k/{number}").into(), Some(noise.bytes(900)))).collect::<Vec<_>>()
    };
    write(&mut test.writer, small(2_000).into_iter());
    test.churn(0);
    test.store.defragment().unwrap();
    // A scan of the store fails on this malformed record.
    let mut batch = test.store.0.storage.batch();
    batch.put(crate::storage::Keyspace::Kv, "~", "");
    batch.commit().unwrap();

    write(&mut test.writer, small(200).into_iter());
    (0..20).for_each(|key| test.put(key));
    test.writer.compact(test.writer.revision()).unwrap();
    test.writer.commit(LastApplied::default()).unwrap();
    let to = test.store.compacted();
    assert!(test.store.compact_physically(to, &mut || {}).is_err());
    test.store.compact_physically_with(to, CompactionHash::Skip, &mut || {}).unwrap();
    assert!(test.store.compaction_hashes().iter().all(|hash| hash.hash_revision != to.0));

    let (estimated, unscanned) = (test.store.0.storage.garbage_bytes(), test.store.garbage().unscanned.unwrap());
    test.store.collect_values().unwrap();
    let expected = 200 * 900 + 20 * VALUE_BYTES as u64;
    assert!((expected..expected * 9 / 8).contains(&estimated), "{estimated} for {expected}");
    assert!(unscanned.changes == 220 && (200 * 900..200 * 950).contains(&unscanned.bytes), "{unscanned:?}");
    assert_eq!(test.store.garbage().unscanned, Some(Default::default()));
}
