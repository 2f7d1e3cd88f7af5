//! Tests of the engine through the storage interface.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::ops::RangeBounds;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trees::LAST_LEVEL;
use super::*;
use crate::mvcc::filter::CompactionFloor;

/// Bytes that can't be compressed.
pub struct Noise(pub u32);

impl Noise {
    pub(crate) fn bytes(&mut self, count: usize) -> Bytes {
        let next = || {
            self.0 = self.0.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            self.0.to_be_bytes()[0]
        };
        std::iter::repeat_with(next).take(count).collect()
    }
}

#[test]
fn scans_accept_bounds_longer_than_any_key() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open_small(&dir.path().join("store"), CompactionFloor::new().filters()).unwrap();
    let longest = vec![b'm'; RECORD_KEY_BYTES_MAX];
    let keys = [b"a".to_vec(), longest.clone(), b"n".to_vec()];
    let mut batch = storage.batch();
    for key in &keys {
        batch.put(Keyspace::Kv, key.clone(), "1");
    }
    batch.commit().unwrap();
    let view = storage.view();
    let below = [&longest[..], b"a"].concat();
    let above = [&longest[1..], b"n", b"a"].concat();
    let ends = [&below, &above, &longest, &keys[0], &keys[2]];
    let bounds = ends.map(|key| [Bound::Included(&key[..]), Bound::Excluded(&key[..])]).concat();
    for (low, high) in bounds.iter().flat_map(|low| bounds.iter().map(|high| (*low, *high))) {
        let found: Vec<Bytes> = view.scan(Keyspace::Kv, (low, high)).map(|record| record.unwrap().0).collect();
        let within = |key: &&Vec<u8>| RangeBounds::<[u8]>::contains(&(low, high), &key[..]);
        assert_eq!(found, keys.iter().filter(within).collect::<Vec<_>>());
    }
    assert!(view.get(Keyspace::Kv, &longest).unwrap().is_some());
    assert_eq!(view.get(Keyspace::Kv, &below).unwrap(), None);
    assert_eq!(storage.get(Keyspace::Kv, &below).unwrap(), None);
}

#[test]
fn a_half_created_store_is_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let (temporary, whole) = (dir.path().join("store.new"), dir.path().join("store"));
    fs::create_dir_all(temporary.join("keyspaces")).unwrap();
    fs::write(temporary.join("0.jnl"), "").unwrap();
    let storage = Storage::open_small(&whole, CompactionFloor::new().filters()).unwrap();
    let mut batch = storage.batch();
    batch.put(Keyspace::Sys, "a", "1");
    batch.commit().unwrap();
    storage.persist().unwrap();
    drop(storage);
    assert!(!temporary.exists());
    let storage = Storage::open_small(&whole, CompactionFloor::new().filters()).unwrap();
    assert_eq!(storage.get(Keyspace::Sys, b"a").unwrap().unwrap(), "1");
}

#[test]
fn foreign_entries_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    drop(Storage::open_small(&store, CompactionFloor::new().filters()).unwrap());
    for foreign in ["x.jnl", "7.jnl", "keyspaces/backup", "keyspaces/9", "keyspaces/1/tables/old"] {
        let path = store.join(foreign);
        fs::create_dir(&path).unwrap();
        let error = Storage::open_small(&store, CompactionFloor::new().filters()).err().unwrap().to_string();
        assert_eq!(error, format!("{}: not a part of the store; move it elsewhere", path.display()));
        fs::remove_dir(&path).unwrap();
    }
    fs::write(store.join("x.jnl"), "").unwrap();
    assert!(Storage::open_small(&store, CompactionFloor::new().filters()).is_err());
    fs::remove_file(store.join("x.jnl")).unwrap();
    // Plain files elsewhere do no harm.
    fs::write(store.join("notes"), "").unwrap();
    fs::write(store.join("keyspaces/notes"), "").unwrap();
    Storage::open_small(&store, CompactionFloor::new().filters()).unwrap();
}

fn open(dir: &Path) -> Storage {
    Storage::open_small(&dir.join("store"), CompactionFloor::new().filters()).unwrap()
}

fn put(storage: &Storage, keyspace: Keyspace, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
    let mut batch = storage.batch();
    batch.put(keyspace, key, value);
    batch.commit().unwrap();
}

fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    // `is_done` may clear a flag, so it is not asked again once it holds.
    for _ in 0..3_000 {
        if is_done() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("{what}");
}

fn table_files(dir: &Path, keyspace: Keyspace) -> Vec<PathBuf> {
    let tables = fs::read_dir(&tables::dirs(&dir.join("store"))[keyspace as usize + 1]).unwrap();
    tables.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn views_match_a_model_through_flushes_merges_and_restarts() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(kuorum_base::seed::one(1)));
    let (mut storage, mut model, mut views) = (open(dir.path()), BTreeMap::new(), Vec::new());
    let key = |random: &mut StdRng| Bytes::from(random.random_range(0..400).to_string());
    for step in 0..1_500 {
        let mut batch = storage.batch();
        for _ in 0..[1, 3, 100][random.random_range(0..3)] {
            let (key, value) = (key(&mut random), Bytes::from(format!("{step} {}", random.random::<u8>())));
            if random.random_ratio(1, 3) {
                batch.remove(Keyspace::Sys, &key);
                model.remove(&key);
            } else {
                batch.put(Keyspace::Sys, &key, &value);
                model.insert(key, value);
            }
        }
        batch.commit().unwrap();
        match random.random_range(0..200) {
            0 => {
                drop((storage, std::mem::take(&mut views)));
                storage = open(dir.path());
            }
            1 => storage.rewrite().unwrap(),
            2..6 => storage.persist().unwrap(),
            6..50 => views.push((storage.view(), model.clone())),
            50..110 if !views.is_empty() => {
                let (view, then) = views.swap_remove(random.random_range(0..views.len()));
                let (low, high) = (key(&mut random), key(&mut random));
                assert_eq!(view.get(Keyspace::Sys, &low).unwrap().as_ref(), then.get(&low));
                let mut bound =
                    |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][random.random_range(0..3)];
                let bounds = (bound(&low[..]), bound(&high[..]));
                let within = then.into_iter().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, &key[..]));
                let expected: Vec<_> = within.collect();
                assert!(view.scan(Keyspace::Sys, bounds).map(Result::unwrap).eq(expected.clone()), "step {step}");
                assert!(view.scan_back(Keyspace::Sys, bounds).map(Result::unwrap).eq(expected.into_iter().rev()));
            }
            _ => {}
        }
    }
}

#[test]
fn a_fast_writer_stays_within_the_bounds_of_the_buffer_and_of_l0() {
    let (dir, mut noise) = (tempfile::tempdir().unwrap(), Noise(1));
    let storage = open(dir.path());
    for _ in 0..2_000 {
        put(&storage, Keyspace::Kv, noise.bytes(8), noise.bytes(8 << 10));
        let backlog = storage.fjall().unwrap().backlog();
        assert!(backlog.buffer_bytes < 2 * StorageLimits::SMALL.full_buffer_bytes + (9 << 10) && backlog.l0_runs < 30);
    }
    assert_eq!(storage.view().all(Keyspace::Kv).count(), 2_000);
}

#[test]
fn small_flushes_leave_few_files_and_merges_go_round_a_corrupt_table() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    let flush = |number: u32| {
        let mut batch = storage.batch();
        batch.put(Keyspace::Rev, number.to_be_bytes(), "change");
        batch.put(Keyspace::Sys, "state", number.to_be_bytes());
        batch.commit().and_then(|()| storage.persist())
    };
    for number in 0..100 {
        flush(number).unwrap();
        wait_until("merges catch up", || storage.fjall().unwrap().trees.table_count(Keyspace::Rev, 0) < 12);
    }
    for keyspace in [Keyspace::Rev, Keyspace::Sys] {
        wait_until("tables are merged and deleted", || table_files(dir.path(), keyspace).len() < 25);
    }
    // A running merge would replace the tables with intact ones.
    let no_merge = storage.fjall().unwrap().merges.rewritten.lock();
    for table in table_files(dir.path(), Keyspace::Sys) {
        fs::File::options().write(true).open(table).and_then(|mut file| file.write_all(b"rot")).ok();
    }
    drop(no_merge);
    // More flushes than L0 may hold while merges work.
    (100..160).for_each(|number| flush(number).unwrap());
    assert_eq!(storage.get(Keyspace::Sys, b"state").unwrap().unwrap()[..], 159_u32.to_be_bytes());
    wait_until("a merge meets the corruption", || storage.take_corruption_flag());
}

#[test]
fn old_changes_are_dropped_without_free_space_for_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    for number in 1..=3_u32 {
        put(&storage, Keyspace::Rev, number.to_be_bytes(), "change");
        storage.persist().unwrap();
    }
    storage.drop_changes(&3_u32.to_be_bytes()).unwrap();
    assert_eq!(storage.fjall().unwrap().trees.table_count(Keyspace::Rev, 0), 1);
}

/// A filter that blocks its merge at the first record.
struct BlockingFilter(Option<crossbeam_channel::Receiver<()>>);

impl RecordFilter for BlockingFilter {
    fn should_drop(&mut self, _: &[u8]) -> bool {
        self.0.take().map(|released| released.recv());
        false
    }
}

#[test]
fn writes_go_on_and_are_merged_during_a_rewrite() {
    let (dir, (release, released)) = (tempfile::tempdir().unwrap(), crossbeam_channel::bounded::<()>(0));
    let (is_armed, released) = (Arc::new(AtomicBool::new(false)), AssertUnwindSafe(released));
    let armed = Arc::clone(&is_armed);
    let make_filter: FilterFactory = Arc::new(move || {
        let is_rewrite = std::thread::current().name() != Some("merge");
        let blocks = is_rewrite && armed.swap(false, Ordering::Relaxed);
        Box::new(BlockingFilter(blocks.then(|| released.clone())))
    });
    let (storage, mut noise) = (Storage::open_small(&dir.path().join("store"), make_filter).unwrap(), Noise(1));
    put(&storage, Keyspace::Kv, "k", "old");
    // With all in the last level, the next rewrite is one merge: the long one.
    storage.rewrite().unwrap();
    is_armed.store(true, Ordering::Relaxed);
    std::thread::scope(|threads| {
        threads.spawn(|| storage.rewrite().unwrap());
        wait_until("the rewrite begins", || !is_armed.load(Ordering::Relaxed));
        // More than L0 can hold.
        for _ in 0..80 {
            put(
                &storage,
                Keyspace::Kv,
                noise.bytes(8),
                vec![0; usize::try_from(StorageLimits::SMALL.full_buffer_bytes).unwrap()],
            );
        }
        put(&storage, Keyspace::Kv, "k", "new");
        drop(release);
    });
    let count = |level| storage.fjall().unwrap().trees.table_count(Keyspace::Kv, level);
    wait_until("the new level joins the small one below", || (1..LAST_LEVEL).all(|level| count(level) == 0));
    assert_eq!(storage.get(Keyspace::Kv, b"k").unwrap().unwrap(), "new");
    assert_eq!(storage.view().all(Keyspace::Kv).count(), 81);
}

/// Fills `sys` with tables that have ranges of their own, and returns its records.
fn fill_in_order(storage: &Storage, tables: u32) -> BTreeMap<Bytes, Bytes> {
    let (mut model, mut noise) = (BTreeMap::new(), Noise(1));
    for table in 0..tables {
        let mut batch = storage.batch();
        for number in 0..200 {
            let (key, value) = (Bytes::from(format!("{table:02}/{number:03}")), noise.bytes(1_000));
            batch.put(Keyspace::Sys, &key, &value);
            model.insert(key, value);
        }
        batch.commit().and_then(|()| storage.persist()).unwrap();
    }
    model
}

#[test]
fn merges_that_do_not_fit_take_a_smaller_step_and_commits_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    let mut model = fill_in_order(&storage, 20);
    storage.rewrite().unwrap();
    let (trees, used) = (&storage.fjall().unwrap().trees, || used_bytes(&dir.path().join("store")));
    let (before, last_level) = (used(), trees.level_bytes(Keyspace::Sys, LAST_LEVEL));
    storage.set_free_bytes(1 << 20);
    for number in 0..100 {
        let mut batch = storage.batch();
        for key in ["00", "19"].map(|table| Bytes::from(format!("{table}/{number:03}"))) {
            batch.remove(Keyspace::Sys, &key);
            model.remove(&key);
        }
        batch.commit().and_then(|()| storage.persist()).unwrap();
    }
    assert!(used() < before + (1 << 20) && trees.level_bytes(Keyspace::Sys, LAST_LEVEL) == last_level);
    storage.set_free_bytes(1 << 30);
    wait_until("the levels are joined again", || trees.top_level(Keyspace::Sys) == LAST_LEVEL);
    assert!(storage.view().all(Keyspace::Sys).map(Result::unwrap).eq(model));
}

#[test]
fn a_rewrite_that_does_not_fit_goes_in_steps_and_changes_no_record() {
    for seed in kuorum_base::seed::range(0..4) {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
        let storage = open(dir.path());
        let mut model = fill_in_order(&storage, 6);
        if seed % 2 == 0 {
            storage.fjall().unwrap().empty_l0(Keyspace::Sys).unwrap();
        }
        let before = storage.allocated_bytes();
        // Some of these tables lie within the range of an older one, and some span several.
        for round in 0..5 {
            let (mut batch, table) = (storage.batch(), format!("{:02}", random.random_range(0..6)));
            let keys: Vec<_> =
                model.keys().filter(|key| round % 2 == 0 || key.starts_with(table.as_bytes())).cloned().collect();
            for key in keys {
                match random.random_range(0..50) {
                    0 => batch.put(Keyspace::Sys, &key, model.entry(key.clone()).insert_entry("new".into()).get()),
                    1..8 => batch.remove(Keyspace::Sys, model.remove_entry(&key).unwrap().0),
                    _ => {}
                }
            }
            batch.commit().unwrap();
            if round == 0 {
                storage.set_free_bytes(400 << 10);
            }
            storage.persist().unwrap();
        }
        let (mut census, _) = storage.begin_census(b"").unwrap();
        model.iter().for_each(|(key, value)| census.add(Keyspace::Sys, key, value));
        storage.end_census(census);
        storage.rewrite().unwrap();
        assert!(storage.allocated_bytes() < before * 2 / 3, "seed {seed}: {} of {before}", storage.allocated_bytes());
        drop(storage);
        assert!(open(dir.path()).view().all(Keyspace::Sys).map(Result::unwrap).eq(model), "seed {seed}");
    }
}

#[test]
fn a_commit_that_needs_space_gets_that_of_replaced_tables() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    fill_in_order(&storage, 2);
    let view = storage.view();
    storage.rewrite().unwrap();
    storage.set_free_bytes(0);
    drop(view);
    storage.check_commit_space(0).unwrap();
}

#[test]
fn a_commit_that_waits_for_space_counts_the_writes_of_the_meantime() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    storage.set_free_bytes(0);
    storage.fjall().unwrap().expect_free_space();
    std::thread::scope(|scope| {
        let checked = scope.spawn(|| storage.check_commit_space(0));
        // A check that begins later must fail too.
        std::thread::sleep(Duration::from_millis(100));
        let mut batch = storage.batch();
        batch.put(Keyspace::Sys, "a", Noise(1).bytes(200 << 10));
        batch.commit().unwrap();
        storage.set_free_bytes(100 << 10);
        assert!(matches!(checked.join().unwrap(), Err(StorageError::NoSpace { .. })));
    });
}

/// The disk space of all files below a directory.
pub(crate) fn used_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        metadata => metadata.map_or(0, |metadata| std::os::unix::fs::MetadataExt::blocks(&metadata) * 512),
    };
    entries.map(bytes).sum()
}

#[test]
fn small_flushes_of_random_keys_go_into_a_tier_until_that_is_worth_a_join() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    let trees = &storage.fjall().unwrap().trees;
    let (mut model, mut noise) = (BTreeMap::new(), Noise(1));
    let mut flush = |records: usize| {
        for _ in 0..records {
            let (key, value) = (noise.bytes(4), noise.bytes(200));
            put(&storage, Keyspace::Kv, &key, &value);
            model.insert(key, value);
        }
        storage.persist().unwrap();
    };
    // The twelfth table makes L0 due.
    let mut merge_l0 = |records_per_flush: usize| {
        while trees.table_count(Keyspace::Kv, 0) < 11 {
            flush(records_per_flush);
        }
        flush(records_per_flush);
        wait_until("L0 is merged", || trees.table_count(Keyspace::Kv, 0) == 0);
    };
    merge_l0(200);
    wait_until("the last level has all", || trees.top_level(Keyspace::Kv) == LAST_LEVEL);
    let last_level = || trees.level_bytes(Keyspace::Kv, LAST_LEVEL);
    let before = last_level();

    merge_l0(5);
    merge_l0(5);
    assert_eq!((trees.top_level(Keyspace::Kv), last_level()), (LAST_LEVEL - 1, before));
    merge_l0(100);
    wait_until("the tier is joined", || trees.top_level(Keyspace::Kv) == LAST_LEVEL);
    let found = storage.view().scan(Keyspace::Kv, (Bound::Unbounded, Bound::Unbounded));
    assert!(found.map(Result::unwrap).eq(model));
}
