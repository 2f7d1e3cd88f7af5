//! Tests that the estimate of garbage is what a defragmentation frees, for several kinds of data.

use bytes::Bytes;

use crate::mvcc::large_values::tests::TestStore;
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
