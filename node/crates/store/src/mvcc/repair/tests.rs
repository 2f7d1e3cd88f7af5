//! Tests of corrupt value files: what is still served, what is reported, and how it is repaired.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::mvcc::ReadError;
use crate::mvcc::large_values::tests::{KEYS, LIVE_BYTES, TestStore, Values, files, open, read};
use crate::mvcc::query::RangeQuery;
use crate::storage::tests::Noise;

/// Flips a bit of this value in the file that has it.
fn flip(dir: &Path, value: &[u8]) {
    for (path, _) in files(dir) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(32).position(|bytes| bytes == &value[..32]) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("no file has the value");
}

fn get(store: &Store, key: &Bytes) -> Result<Bytes, ReadError> {
    Ok(store.range(&RangeQuery { key: key.clone(), ..RangeQuery::default() })?.kvs.remove(0).value)
}

fn source(values: &Values) -> ValueSource {
    let values = values.clone();
    Arc::new(move |all| all.iter().map(|corrupt| values.get(&corrupt.key).cloned()).collect())
}

/// A store in which the value of the key "7" is corrupt, and that value.
fn with_flipped_bit() -> (TestStore, Bytes) {
    let test = TestStore::new(true);
    let value = test.values[&b"7"[..]].clone();
    (test.reopen(|dir| flip(dir, &value)), value)
}

#[test]
fn corruption_is_named_and_ends_once_the_key_is_overwritten_and_compacted() {
    let (mut test, value) = with_flipped_bit();
    let error = get(&test.store, &"7".into()).unwrap_err().to_string();
    assert!(error.starts_with("the value of key \"7\" at revision 9 is corrupt ("), "{error}");
    assert!(test.store.take_corruption_flag());
    // Neither a scrub nor a read of known corruption asks for another scrub.
    test.store.scrub(&mut |_| ()).unwrap();
    get(&test.store, &"7".into()).unwrap_err();
    assert!(!test.store.take_corruption_flag());
    assert!(matches!(&test.store.corrupt_values()[..], [corrupt] if corrupt.matches(&value)));
    assert_eq!(test.store.repair_values(&mut || ()).unwrap(), []);
    test.put(7);
    assert_eq!(test.store.corrupt_values().len(), 1);
    test.churn(0);
    assert_eq!(test.store.corrupt_values(), []);
    test.store.check_tables(&mut |_| ()).unwrap();
}

#[test]
fn an_equal_checksum_alone_does_not_make_a_value_equal() {
    // All of these have one CRC-32C.
    let [own, other] = [1, 2].map(|seed| {
        let content = Noise(seed).bytes(4_092);
        Bytes::from([&content[..], &crc32c::crc32c(&content).to_le_bytes()].concat())
    });
    let mut test = TestStore::new(true);
    test.put_value(7, own.clone());
    let test = test.reopen(|dir| flip(dir, &own));
    let Err(ReadError::Storage(StorageError::CorruptValue(corrupt))) = get(&test.store, &"7".into()) else { panic!() };
    assert!(corrupt.matches(&other));
    assert_eq!([&own, &other, &own.slice(1..)].map(|value| corrupt.is_equal(value)), [Some(true), None, Some(false)]);
}

#[test]
fn only_a_value_that_a_replay_would_not_write_gets_a_spare_copy_which_then_repairs_it() {
    let mut test = TestStore::new(true);
    let spares = test.dir.path().join("store/spare-values");
    test.store.persist().unwrap();
    test.put(8);
    let mut depend_on = |key: &[u8]| {
        let mut needs = crate::mvcc::ReplayNeeds::default();
        needs.add(&test.writer.txn(), key, &test.values[key]);
        test.store.protect_replay(needs, kuorum_base::position::Index::new(1)).unwrap();
        assert!(test.store.buffer_bytes() > 0, "the store was flushed");
        spares.exists()
    };
    assert_eq!([depend_on(b"8"), depend_on(b"7")], [false, true]);

    let value = test.values[&b"7"[..]].clone();
    let test = test.reopen(|dir| flip(dir, &value));
    assert_eq!(get(&test.store, &"7".into()).unwrap(), value);
    assert_eq!(test.store.repair_values(&mut || ()).unwrap().len(), 1);
    test.store.check_tables(&mut |_| ()).unwrap();
}

#[test]
fn a_new_copy_does_not_take_the_name_of_a_lost_one() {
    let copies = |dir: &Path| {
        files(dir).into_iter().map(|(path, _)| path).filter(|path| path.to_string_lossy().contains("copy-"))
    };
    let mut test = TestStore::new(true);
    test.churn(300);
    let lost: Vec<_> = copies(test.dir.path()).collect();
    let mut test = test.reopen(|_| lost.iter().for_each(|path| fs::remove_file(path).unwrap()));
    test.churn(600);
    let new: Vec<_> = copies(test.dir.path()).collect();
    assert!(!lost.is_empty() && !new.is_empty() && new.iter().all(|path| !lost.contains(path)), "{new:?}");
}

#[test]
fn reads_and_exports_use_the_source_but_never_a_wrong_copy() {
    let (test, value) = with_flipped_bit();
    test.store.set_value_source(Arc::new(move |all| vec![Some(vec![0; value.len()].into()); all.len()]));
    assert!(read(&test.store).is_err() && test.store.repair_values(&mut || ()).unwrap().is_empty());
    test.store.set_value_source(source(&test.values));
    // A peer must not get what this member has to fetch itself.
    assert!(test.store.stored_value(b"7", 9, 0).is_err());
    assert!(test.store.export().unwrap().into_records().all(|record| record.is_ok()));
    assert!(read(&test.store).unwrap() == test.values);
}

#[test]
fn a_repair_fetches_many_values_in_one_round_trip() {
    let test = TestStore::new(true);
    let test = test.reopen(|dir| files(dir).into_iter().skip(1).for_each(|(path, _)| fs::remove_file(path).unwrap()));
    let (copies, (asked, group_sizes)) = (source(&test.values), std::sync::mpsc::sync_channel(KEYS as usize));
    test.store.set_value_source(Arc::new(move |all| {
        asked.send(all.len()).unwrap();
        copies(all)
    }));
    test.store.scrub(&mut |_| ()).unwrap();
    assert_eq!(test.store.repair_values(&mut || ()).unwrap().len(), 2 * FETCHES_MAX);
    assert_eq!(Vec::from_iter(group_sizes.try_iter()), [FETCHES_MAX; 2]);
}

#[test]
fn large_values_are_fetched_in_smaller_groups() {
    let (test, _) = with_flipped_bit();
    test.store.scrub(&mut |_| ()).unwrap();
    let mut corrupt = test.store.corrupt_values().remove(0);
    corrupt.pointer.value_bytes = 1 << 20;
    assert_eq!(Vec::from_iter(fetch_groups(vec![corrupt; 5]).iter().map(Vec::len)), [2, 2, 1]);
}

#[test]
fn lost_files_are_repaired_durably_however_many_values_they_had() {
    let test = TestStore::new(true);
    let test = test.reopen(|dir| files(dir).into_iter().skip(1).for_each(|(path, _)| fs::remove_file(path).unwrap()));
    let hash = test.store.hash(0).unwrap().hash;
    test.store.set_value_source(source(&test.values));
    let mut repaired = 0;
    loop {
        test.store.scrub(&mut |_| ()).unwrap();
        repaired += test.store.repair_values(&mut || ()).unwrap().len();
        if !test.store.take_corruption_flag() {
            break;
        }
    }
    assert!(repaired > KEYS as usize * 3 / 4 && test.file_bytes() < LIVE_BYTES * 101 / 100, "{repaired}");
    let test = test.reopen(|_| ());
    test.store.check_tables(&mut |_| ()).unwrap();
    assert!(read(&test.store).unwrap() == test.values && test.store.hash(0).unwrap().hash == hash);
}

#[test]
fn files_that_are_deleted_while_they_are_open_are_written_again() {
    for is_flushed in [false, true] {
        let test = TestStore::new(true);
        if is_flushed {
            test.store.persist().unwrap();
        }
        fs::remove_dir_all(test.dir.path().join("store/values")).unwrap();
        test.store.check_tables(&mut |_| ()).unwrap();
        let test = test.reopen(|_| ());
        assert!(read(&test.store).unwrap() == test.values);
    }
}

#[test]
fn garbage_collection_goes_on_beside_a_lost_file_which_can_be_put_back() {
    let test = TestStore::new(true);
    let mut all = files(test.dir.path());
    all.sort();
    let path = &all[2].0;
    let lost = fs::read(&all[2].0).unwrap();
    let mut test = test.reopen(|_| fs::remove_file(path).unwrap());
    (0..KEYS).filter(|key| key % 4 != 0).for_each(|key| test.put(key));
    assert!(test.churn(0).freed_bytes > LIVE_BYTES / 2);
    let test = test.reopen(|_| fs::write(path, lost).unwrap());
    assert!(read(&test.store).unwrap() == test.values);
}

#[test]
#[ignore = "slow"]
fn a_corrupt_value_file_costs_only_its_corrupt_values_and_the_scrub_names_them() {
    let mut test = TestStore::new(true);
    test.churn(200);
    test.store.defragment().unwrap();
    (0..40).for_each(|key| test.put_value(key, [&Noise(key).bytes(2_000)[..], &[0; 4_000]].concat().into()));
    let (original, values) = test.close();
    let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(3));
    let mut whole = 0;
    for round in 0..60 {
        let dir = tempfile::tempdir().unwrap();
        let copied =
            std::process::Command::new("cp").arg("-r").arg(original.path().join("store")).arg(dir.path()).status();
        assert!(copied.unwrap().success());
        let mut all = files(dir.path());
        all.sort();
        let (path, _) = &all[random.random_range(0..all.len())];
        let mut bytes = fs::read(path).unwrap();
        // Half of the flips are near the end, where a copy has its index.
        let at = bytes.len() - 1 - random.random_range(0..bytes.len().min([60, usize::MAX][round % 2]));
        bytes[at] ^= 1 << random.random_range(0..8);
        match round % 20 {
            0 => fs::remove_file(path),
            1 => fs::write(path, &bytes[..at]),
            _ => fs::write(path, bytes),
        }
        .unwrap();
        let (store, _) = open(dir.path()).unwrap();
        store.scrub(&mut |_| ()).unwrap();
        let corrupt: Vec<_> = store.corrupt_values().into_iter().map(|corrupt| corrupt.key).collect();
        for (key, value) in &values {
            assert!(get(&store, key).ok().map_or(corrupt.contains(key), |found| found == value), "round {round}");
        }
        assert!(corrupt.len() < if round % 20 < 2 { 64 } else { 15 }, "round {round}: {corrupt:?}");
        whole += usize::from(corrupt.is_empty());
        store.set_value_source(source(&values));
        store.repair_values(&mut || ()).unwrap();
        drop(store);
        assert!(read(&open(dir.path()).unwrap().0).unwrap() == values, "round {round}");
    }
    // A fresh seed may miss this range by chance.
    assert!(kuorum_base::seed::is_fresh() || (5..30).contains(&whole), "{whole} flips cost no value");
}
