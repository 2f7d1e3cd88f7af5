//! Tests of value files: their space, their readers, and their corruption. `tests/power_cut` has their crashes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::mvcc::compaction::CompactionHash;
use crate::mvcc::filter::CompactionFloor;
use crate::mvcc::query::RangeQuery;
use crate::mvcc::{self, LastApplied, MvccOptions, ReadError, StoreWriter};
use crate::storage::tests::Noise;
use crate::storage::{CollectionStats, MEDIUM_BYTES, Storage, StorageLimits, ValueThreshold};

pub(in crate::mvcc) const KEYS: u32 = 200;
pub(in crate::mvcc) const VALUE_BYTES: usize = 8 << 10;
pub(in crate::mvcc) const LIVE_BYTES: u64 = KEYS as u64 * VALUE_BYTES as u64;

pub(in crate::mvcc) type Values = BTreeMap<Bytes, Bytes>;

pub(in crate::mvcc) struct TestStore {
    pub(in crate::mvcc) store: Store,
    pub(in crate::mvcc) writer: StoreWriter,
    pub(in crate::mvcc) values: Values,
    random: StdRng,
    pub(in crate::mvcc) dir: tempfile::TempDir,
}

pub(in crate::mvcc) fn open(dir: &Path) -> Result<(Store, StoreWriter), StorageError> {
    let floor = CompactionFloor::new();
    let storage = Storage::open_small(&dir.join("store"), floor.filters())?;
    mvcc::open(storage, floor, MvccOptions::small(dir.join("index"), 100)).map(|(store, writer, _)| (store, writer))
}

pub(in crate::mvcc) fn read(store: &Store) -> Result<Values, ReadError> {
    let all = RangeQuery { key: "\0".into(), range_end: "\0".into(), ..RangeQuery::default() };
    Ok(store.range(&all)?.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

fn convert(store: &Store) {
    while store.convert_values().unwrap() != Conversion::Done {}
}

pub(in crate::mvcc) fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(dir.join("store/values")).unwrap().flatten();
    let files = entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len())));
    files.filter(|(path, bytes)| *bytes > 0 && !path.ends_with("synced")).collect()
}

impl TestStore {
    /// A store with all keys, whose values are in value files if it `is_converted`.
    pub(in crate::mvcc) fn new(is_converted: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (store, writer) = open(dir.path()).unwrap();
        if is_converted {
            convert(&store);
        }
        let mut test = Self { store, writer, values: Values::new(), random: StdRng::seed_from_u64(1), dir };
        (0..KEYS).for_each(|key| test.put(key));
        test
    }

    pub(in crate::mvcc) fn put(&mut self, key: u32) {
        let value = Noise(self.random.random()).bytes(VALUE_BYTES);
        self.put_value(key, value);
    }

    pub(in crate::mvcc) fn put_value(&mut self, key: u32, value: Bytes) {
        let mut txn = self.writer.txn();
        txn.put(key.to_string().into(), value.clone(), 0);
        txn.finish();
        self.writer.commit(LastApplied::default()).unwrap();
        self.values.insert(key.to_string().into(), value);
    }

    /// Overwrites random keys, and removes the history.
    pub(in crate::mvcc) fn churn(&mut self, puts: u32) -> CollectionStats {
        for _ in 0..puts {
            let key = self.random.random_range(0..KEYS);
            self.put(key);
        }
        self.writer.compact(self.writer.revision()).unwrap();
        self.writer.commit(LastApplied::default()).unwrap();
        self.store.compact_physically(self.store.compacted(), &mut || {}).unwrap();
        self.store.collect_values().unwrap()
    }

    pub(in crate::mvcc) fn file_bytes(&self) -> u64 {
        files(self.dir.path()).iter().map(|(_, bytes)| bytes).sum()
    }

    /// Closes the store, lets `change` work on its directory, and opens it again.
    pub(in crate::mvcc) fn reopen(self, change: impl FnOnce(&Path)) -> Self {
        let (dir, values) = self.close();
        change(dir.path());
        let (store, writer) = open(dir.path()).unwrap();
        Self { random: StdRng::seed_from_u64(writer.revision().0.cast_unsigned()), store, writer, values, dir }
    }

    pub(in crate::mvcc) fn close(self) -> (tempfile::TempDir, Values) {
        (self.dir, self.values)
    }
}

#[test]
fn a_lazy_collection_copies_less_under_steady_updates_and_catches_up_after_them() {
    let copied_bytes = |tolerance: Tolerance| {
        let mut test = TestStore::new(true);
        let mut copied_bytes = 0;
        for puts in [KEYS, KEYS, KEYS, KEYS, KEYS, KEYS, 0] {
            // Each compaction keeps the history of the last round, as a retention does.
            let earlier = test.writer.revision();
            for _ in 0..puts {
                let key = test.random.random_range(0..KEYS);
                test.put(key);
            }
            test.writer.compact(earlier).unwrap();
            test.writer.commit(LastApplied::default()).unwrap();
            test.store.compact_physically(earlier, &mut || {}).unwrap();
            copied_bytes += test.store.free_values(tolerance).unwrap().copied_bytes;
            let live_bytes = u64::from(KEYS + puts) * VALUE_BYTES as u64;
            assert!(test.file_bytes() <= 2 * live_bytes, "{} for {live_bytes}", test.file_bytes());
            assert!(read(&test.store).unwrap() == test.values);
        }
        copied_bytes
    };
    let (eager, lazy) = (copied_bytes(Tolerance::HALF), copied_bytes(Tolerance::Routine));
    assert!(lazy < eager * 3 / 4, "{lazy} against {eager}");
}

#[test]
fn the_end_of_a_lost_value_frees_no_value_that_has_its_address() {
    for new_bytes in [VALUE_BYTES, 5 * VALUE_BYTES / 2, VALUE_BYTES / 3] {
        let test = TestStore::new(true);
        test.store.persist().unwrap();
        let mut test = test.reopen(|dir| fs::remove_dir_all(dir.join("store/values")).unwrap());
        // Every other new value becomes garbage, so that the files are copied while the lost values are live.
        for key in KEYS..3 * KEYS {
            test.put_value(KEYS + key / 2, Noise(key).bytes(new_bytes));
        }
        let compact = |test: &mut TestStore| {
            test.put_value(9 * KEYS, "last".into());
            test.writer.compact(test.writer.revision()).unwrap();
            test.writer.commit(LastApplied::default()).unwrap();
            test.store.compact_physically_with(test.store.compacted(), CompactionHash::Skip, &mut || {}).unwrap();
        };
        compact(&mut test);
        test.store.defragment().unwrap();
        test.store.measure_garbage().unwrap();

        (0..KEYS).for_each(|key| test.put_value(key, "small".into()));
        compact(&mut test);
        test.store.free_values(Tolerance::Percent).unwrap();
        let test = test.reopen(|_| ());
        assert!(read(&test.store).unwrap() == test.values, "with values of {new_bytes} bytes");
    }
}

#[test]
fn the_ledger_names_exactly_the_values_that_a_scan_finds_dead() {
    let mut test = TestStore::new(true);
    let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
    for round in 0..40 {
        for _ in 0..random.random_range(2..30) {
            // One transaction may change a key twice.
            let mut txn = test.writer.txn();
            for _ in 0..random.random_range(1..4) {
                let key = Bytes::from(random.random_range(0..20).to_string());
                let value = Noise(random.random()).bytes([10, VALUE_BYTES][usize::from(random.random_bool(0.8))]);
                if random.random_bool(0.2) {
                    txn.delete_range(&key, b"");
                    test.values.remove(&key);
                } else {
                    txn.put(key.clone(), value.clone(), 0);
                    test.values.insert(key, value);
                }
            }
            txn.finish();
        }
        let to = random.random_range(test.writer.compacted().0.max(0) + 1..=test.writer.revision().0);
        test.writer.compact(crate::mvcc::revision::Revision(to)).unwrap();
        test.writer.commit(LastApplied::default()).unwrap();
        test.store.compact_physically(test.store.compacted(), &mut || {}).unwrap();
        if round % 3 == 0 {
            let counted_bytes = test.store.garbage().value_bytes;
            test.store.measure_garbage().unwrap();
            assert_eq!(counted_bytes, test.store.garbage().value_bytes, "round {round}");
        }
        test.store.free_values(Tolerance::Percent).unwrap();
        test.store.check_tables(&mut |_| ()).unwrap();
        assert!(read(&test.store).unwrap() == test.values);
        if round % 10 == 9 {
            test = test.reopen(|_| ());
            test.store.measure_garbage().unwrap();
        }
    }
}

#[test]
fn values_that_the_ledger_lacks_stay_until_a_scan() {
    let mut test = TestStore::new(true).reopen(|_| ());
    (0..KEYS).for_each(|key| test.put(key));
    test.writer.compact(test.writer.revision()).unwrap();
    test.writer.commit(LastApplied::default()).unwrap();
    test.store.compact_physically(test.store.compacted(), &mut || {}).unwrap();
    let garbage = test.store.garbage();
    assert!(garbage.value_bytes == 0 && garbage.unscanned.unwrap().bytes > LIVE_BYTES, "{garbage:?}");
    test.store.measure_garbage().unwrap();
    assert_eq!(test.store.garbage().value_bytes, LIVE_BYTES);
}

#[test]
fn medium_values_go_to_files_only_under_their_threshold_and_stay_known_there() {
    let mut test = TestStore::new(true);
    let mut noise = Noise(1);
    let mut filed_bytes = |test: &mut TestStore, key: u32, bytes: usize| {
        let before = test.file_bytes();
        test.put_value(key, noise.bytes(bytes));
        test.file_bytes() - before
    };
    assert_eq!(filed_bytes(&mut test, 0, MEDIUM_BYTES), 0);
    test.writer.set_value_threshold(ValueThreshold::Medium);
    assert_eq!(filed_bytes(&mut test, 1, MEDIUM_BYTES), MEDIUM_BYTES as u64);
    assert_eq!(filed_bytes(&mut test, 2, MEDIUM_BYTES - 1), 0);
    // Text that is much alike would take many times the space in a file.
    let before = test.file_bytes();
    test.put_value(4, Vec::from_iter(noise.bytes(1_000).iter().map(|byte| b'a' + byte % 26)).into());
    assert_eq!(test.file_bytes(), before);

    let mut test = test.reopen(|_| {});
    assert!(read(&test.store).unwrap() == test.values);
    let txn = test.writer.txn();
    assert_eq!([b"0", b"1", b"2", b"3"].map(|key| txn.may_be_in_value_file(key)), [false, true, false, true]);
}

#[test]
fn garbage_stays_below_half_and_a_defragmentation_frees_the_rest() {
    let mut test = TestStore::new(true);
    let (mut copied_bytes, mut put_bytes) = (0, 0);
    for puts in [1, 300, 7, 50, 1, 1, 1, 100, 300, 20, 20, 20, 90] {
        copied_bytes += test.churn(puts).copied_bytes;
        put_bytes += u64::from(puts) * VALUE_BYTES as u64;
        assert!(
            test.file_bytes() <= 2 * LIVE_BYTES && files(test.dir.path()).len() < 25,
            "{:?}",
            files(test.dir.path())
        );
    }
    assert!((1..put_bytes).contains(&copied_bytes), "{copied_bytes} copied for {put_bytes} put");
    assert!(test.store.reclaimable_bytes() > LIVE_BYTES / 10);
    test.store.defragment().unwrap();
    let sizes = test.store.sizes();
    for bytes in [test.file_bytes(), sizes.allocated_bytes, sizes.in_use_bytes] {
        assert!((LIVE_BYTES..LIVE_BYTES * 106 / 100).contains(&bytes), "{bytes} for {LIVE_BYTES}");
    }
    let (dir, values) = test.close();
    assert!(read(&open(dir.path()).unwrap().0).unwrap() == values);
}

#[test]
fn garbage_is_freed_with_less_space_than_any_copy_needs() {
    for free_bytes in [150 << 10, 100 << 10] {
        let mut test = TestStore::new(true);
        (0..KEYS).filter(|key| key % 4 != 0).for_each(|key| test.put_value(key, "small".into()));
        test.store.persist().unwrap();
        test.store.0.storage.set_free_bytes(free_bytes + (50 << 10));
        test.churn(0);
        assert!(test.file_bytes() < LIVE_BYTES * 3 / 10, "{free_bytes}: {:?}", files(test.dir.path()));
        let test = test.reopen(|_| ());
        assert!(read(&test.store).unwrap() == test.values);
    }
}

#[test]
fn no_hole_is_punched_under_an_older_view() {
    let mut test = TestStore::new(true);
    let (export, then) = (test.store.export().unwrap(), test.values.clone());
    (0..KEYS).filter(|key| key % 2 != 0 && *key < 60).for_each(|key| test.put_value(key, "small".into()));
    test.churn(0);
    test.store.0.storage.set_free_bytes(150 << 10);
    assert!(matches!(test.store.defragment(), Err(StorageError::NoSpace { .. })));
    let records: Vec<_> = export.into_records().map(|record| record.unwrap().1.1).collect();
    assert!(then.values().all(|value| records.iter().any(|record| record.ends_with(value))));
    test.store.defragment().unwrap();
    assert!(test.file_bytes() < LIVE_BYTES * 9 / 10 && read(&test.store).unwrap() == test.values);
}

#[test]
fn a_compaction_that_a_full_disk_has_interrupted_keeps_no_hash() {
    let mut test = TestStore::new(true);
    let mut txn = test.writer.txn();
    txn.delete_range(b"0", b"9");
    txn.finish();
    test.put(0);
    test.writer.compact(test.writer.revision()).unwrap();
    test.writer.commit(LastApplied::default()).unwrap();
    let (store, to) = (&test.store, test.store.compacted());
    let interrupted = store.compact_physically(to, &mut || store.0.storage.set_free_bytes(0));
    assert!(matches!(interrupted, Err(StorageError::NoSpace { .. })), "{interrupted:?}");
    store.0.storage.set_free_bytes(1 << 30);
    store.compact_physically(to, &mut || {}).unwrap();
    assert!(store.compaction_hashes().is_empty() && read(store).unwrap().len() == 12);
}

#[test]
fn an_export_keeps_its_values_and_leaves_out_collected_ones() {
    let mut test = TestStore::new(true);
    test.churn(300);
    let (mut records, then) = (test.store.export().unwrap().into_records(), test.values.clone());
    let hash = test.store.hash(0).unwrap().hash;
    test.churn(2_000);
    assert!(test.file_bytes() > 2 * LIVE_BYTES, "the export holds files");
    let records: Vec<_> = records.by_ref().map(Result::unwrap).collect();
    for has_value_files in [false, true] {
        let (dir, mut records) = (tempfile::tempdir().unwrap(), records.iter().cloned());
        let options = MvccOptions {
            has_value_files,
            storage_limits: StorageLimits::SMALL,
            ..MvccOptions::small(dir.path().join("index"), 100)
        };
        drop(
            mvcc::StoreImport::begin(&dir.path().join("store"), options)
                .and_then(|import| import.finish((b"own", Vec::new()), &mut || Ok(records.next()))?.open())
                .unwrap(),
        );
        let (copy, _) = open(dir.path()).unwrap();
        assert!(read(&copy).unwrap() == then && copy.hash(0).unwrap().hash == hash);
        assert_eq!(dir.path().join("store/values").exists(), has_value_files);
        assert_eq!(copy.0.storage.version_table_bytes() < LIVE_BYTES / 10, has_value_files);
    }
}

#[test]
fn a_conversion_changes_no_answer_and_never_counts_a_value_twice() {
    let mut test = TestStore::new(false);
    test.store.persist().unwrap();
    let (revision, hash) = (test.store.revision(), test.store.hash(0).unwrap().hash);
    let (mut steps, in_use_bytes) = (0, test.store.in_use_bytes());
    while test.store.convert_values().unwrap() != Conversion::Done {
        assert!(test.store.sizes().allocated_bytes < LIVE_BYTES * 110 / 100);
        steps += 1;
        if steps == 5 {
            test = test.reopen(|_| ());
        }
    }
    assert!(steps > 5 && test.store.0.storage.version_table_bytes() < LIVE_BYTES / 10);
    assert_eq!((test.file_bytes(), test.store.in_use_bytes()), (LIVE_BYTES, in_use_bytes));
    assert!(read(&test.store).unwrap() == test.values && test.store.hash(revision.0).unwrap().hash == hash);
}

#[test]
fn values_that_are_written_during_a_conversion_count_at_once() {
    let mut test = TestStore::new(false);
    test.store.persist().unwrap();
    for round in 1..=2 {
        assert_eq!(test.store.convert_values().unwrap(), Conversion::Moving);
        let before = test.store.sizes().allocated_bytes;
        (round * KEYS..round * KEYS + KEYS / 4).for_each(|key| test.put(key));
        let added = test.store.sizes().allocated_bytes - before;
        assert!((LIVE_BYTES * 20 / 100..LIVE_BYTES * 27 / 100).contains(&added), "{added} bytes in round {round}");
        test.store.persist().unwrap();
        test = test.reopen(|_| ());
    }
}

#[test]
fn a_conversion_counts_values_in_the_write_buffer_once() {
    let mut test = TestStore::new(false);
    test.store.persist().unwrap();
    (KEYS..KEYS + 25).for_each(|key| test.put(key));
    let before = test.store.sizes().allocated_bytes;
    while test.store.convert_values().unwrap() != Conversion::Done {
        let now = test.store.sizes().allocated_bytes;
        assert!(now < before * 103 / 100, "{now} bytes, and {before} before");
    }
}

/// Copies the files as a crash would leave them. The merge thread still deletes old manifests, so a copy counts only if
/// nothing has changed meanwhile.
fn copy_open_store(from: &Path, to: &Path) {
    let run =
        |program, flag| std::process::Command::new(program).arg(flag).args([from, to]).status().unwrap().success();
    let is_copied = (0..100).any(|_| {
        fs::remove_dir_all(to).ok();
        run("cp", "-r") && run("diff", "-rq")
    });
    assert!(is_copied, "the store never stops changing");
}

#[test]
fn a_start_cuts_off_the_values_that_no_table_points_to() {
    let mut test = TestStore::new(true);
    test.store.persist().unwrap();
    let (values, crashed) = (test.values.clone(), tempfile::tempdir().unwrap());
    (0..KEYS / 4).for_each(|key| test.put(key));
    copy_open_store(&test.dir.path().join("store"), &crashed.path().join("store"));
    let (store, _) = open(crashed.path()).unwrap();
    assert_eq!(files(crashed.path()).iter().map(|(_, bytes)| bytes).sum::<u64>(), LIVE_BYTES);
    assert!(read(&store).unwrap() == values);
}

#[test]
fn a_stale_file_synced_cuts_off_nothing() {
    let mut test = TestStore::new(true);
    test.store.persist().unwrap();
    let path = test.dir.path().join("store/values/synced");
    let stale = fs::read(&path).unwrap();
    let earlier_release = [&stale[..8], &crc32c::crc32c(&stale[..8]).to_be_bytes()].concat();
    for stale in [stale, earlier_release] {
        (0..KEYS / 2).for_each(|key| test.put(key));
        test = test.reopen(|_| fs::write(&path, stale).unwrap());
        assert!(read(&test.store).unwrap() == test.values);
    }
}

#[test]
fn the_same_values_take_the_same_space_in_any_order() {
    let value = |key: u32| match key % 21 {
        0 => vec![b' '; 100_000].into(),
        _ => Noise(key).bytes(2_100),
    };
    let [by_key, by_kind] = [|key| key, |key| key % 21].map(|rank: fn(u32) -> u32| {
        let (mut test, mut keys) = (TestStore::new(true), (0..210).collect::<Vec<_>>());
        keys.sort_by_key(|key| rank(*key));
        keys.into_iter().for_each(|key| test.put_value(key, value(key)));
        test.file_bytes() - LIVE_BYTES
    });
    assert!(by_key == by_kind && by_key < 500_000, "{by_key} and {by_kind} bytes");
}

#[test]
fn a_value_that_its_own_revision_replaces_is_kept_at_the_floor() {
    let mut test = TestStore::new(true);
    let mut txn = test.writer.txn();
    for seed in [1, 2] {
        txn.put("0".into(), Noise(seed).bytes(VALUE_BYTES), 0);
    }
    txn.finish();
    test.writer.commit(LastApplied::default()).unwrap();
    test.churn(0);
    assert_eq!(test.store.live_values(&mut |_, _| ()).unwrap().len(), KEYS as usize + 1);
}

#[test]
fn values_that_compress_are_stored_compressed_even_after_others() {
    let mut test = TestStore::new(true);
    (0..KEYS).for_each(|key| test.put_value(key, format!("{key:>VALUE_BYTES$}").into()));
    assert!(test.file_bytes() < LIVE_BYTES * 110 / 100, "{}", test.file_bytes());
    let (dir, values) = test.close();
    assert!(read(&open(dir.path()).unwrap().0).unwrap() == values);
}

#[test]
fn values_stay_inline_while_their_file_cannot_be_written() {
    let mut test = TestStore::new(true);
    test.churn(1);
    let (dir, away) = (test.dir.path().join("store/values"), test.dir.path().join("away"));
    fs::rename(&dir, &away).unwrap();
    (0..5).for_each(|key| test.put(key));
    fs::rename(&away, &dir).unwrap();
    test.churn(50);
    let (dir, values) = test.close();
    assert!(read(&open(dir.path()).unwrap().0).unwrap() == values);
}
