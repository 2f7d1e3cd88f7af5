//! Cuts the power before every sync of a store that is created, flushed, converted, compacted, collected and
//! defragmented.
//!
//! Each image must open at an entry that is no older than promised, with exactly that entry's data. It must then take
//! the rest of the log and of the maintenance, and end like the store that never crashed.
//!
//! A second test fails each read, write and sync of such work in turn, with ENOSPC and with EIO, and then cuts the
//! power.

#![cfg(test)]

use std::path::Path;

use bytes::Bytes;
use kuorum_base::position::{Index, Term};
use kuorum_power_cut::disk::{self, Image};
use kuorum_power_cut::fault::{self, Call};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::external_sort::ExternalSorter;
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::record::rev_key;
use kuorum_store::mvcc::{self, Conversion, HistoryLimit, LastApplied, MvccOptions, Store, StoreImport, StoreWriter};
use kuorum_store::storage::{Storage, StorageError, StorageLimits, ValueThreshold};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const ENTRIES: u64 = 60;
const KEYS: u32 = 12;
/// Each entry whose index is a multiple of this is a compaction.
const COMPACTION_EVERY: u64 = 15;
/// An import seals a value file after a few values.
const TINY_FILES: StorageLimits = StorageLimits::SMALL.with_value_files_of(10_000);

/// All that a client can read: keys, the events since the compaction, the hash, and a record of `sys`.
type Content = (Vec<KeyValue>, Vec<KeyValue>, u32, Option<Bytes>);

struct Member {
    store: Store,
    writer: StoreWriter,
    applied: u64,
}

impl Member {
    fn open(dir: &Path) -> Self {
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.join("store"), floor.filters()).unwrap();
        let (store, writer, applied) = mvcc::open(storage, floor, MvccOptions::small(dir.join("index"), 2)).unwrap();
        Self { store, writer, applied: applied.index.get() }
    }

    /// Applies the next entry, which depends on its index alone.
    fn apply(&mut self) {
        self.applied += 1;
        let mut random = StdRng::seed_from_u64(self.applied);
        let key = Bytes::from(format!("k{}", random.random_range(0..KEYS)));
        if self.applied.is_multiple_of(COMPACTION_EVERY) {
            self.writer.compact(self.writer.revision()).unwrap();
        } else {
            let mut txn = self.writer.txn();
            match random.random_range(0..8) {
                0 => drop(txn.delete_range(&key, b"")),
                1 => drop(txn.put(key, "small".into(), 0)),
                2 => drop(txn.put(key, vec![random.random(); 5_000].into(), 0)),
                3 => drop(txn.put(key, random.random::<[u8; 1_000]>().to_vec().into(), 0)),
                _ => drop(txn.put(key, random.random::<[u8; 2_500]>().to_vec().into(), 7)),
            }
            txn.finish();
        }
        self.writer.sys_put(b"last", self.applied.to_string().into());
        self.writer.commit(LastApplied { index: Index::new(self.applied), term: Term::new(1) }).unwrap();
    }

    fn convert(&self) -> Result<(), StorageError> {
        while self.store.convert_values()? != Conversion::Done {}
        Ok(())
    }

    /// Returns the bytes that garbage collection has copied.
    fn compact(&self) -> Result<u64, StorageError> {
        self.store.compact_physically(self.store.compacted(), &mut || {})?;
        Ok(self.store.free_values(kuorum_store::storage::Tolerance::HALF)?.copied_bytes)
    }

    /// Reads and sorts the history, as a snapshot does.
    fn snapshot(&self, dir: &Path) -> Result<(), StorageError> {
        let failed = |source| StorageError::Io { path: dir.to_owned(), source };
        let export = self.store.export()?;
        let mut sorter = ExternalSorter::new(dir);
        let mut count = 0;
        export.visit_versions(self.store.compacted(), &mut |version| {
            count += 1;
            sorter.push(&rev_key(version.id), &[version.value.map_or(&[], |record| record.value)]).map_err(failed)
        })?;
        let sorted = sorter.finish().map_err(failed)?;
        let mut records = sorted.records().map_err(failed)?;
        while records.next().map_err(failed)?.is_some() {
            count -= 1;
        }
        assert_eq!(count, 0, "the snapshot lacks versions");
        Ok(())
    }

    /// Builds a second store in `dir` from this one's values and records, as a member does with a Raft snapshot.
    fn copy_to(&self, dir: &Path) -> Result<Store, StorageError> {
        let options = MvccOptions { has_value_files: true, ..MvccOptions::small(dir.join("index"), 2) };
        let mut import = StoreImport::begin(&dir.join("store"), MvccOptions { storage_limits: TINY_FILES, ..options })?;
        let (mut export, mut packed) = (self.store.export()?.values_first::<StorageError>(&mut || Ok(()))?, Vec::new());
        while export.pack(&mut packed, 5_000)? > 0 {
            import.add_packed(&std::mem::take(&mut packed))?;
        }
        let mut records = export.into_records();
        Ok(import.finish((b"own", Vec::new()), &mut || records.next().transpose())?.open()?.0)
    }

    fn install(&self, dir: &Path) -> Result<(), StorageError> {
        let dir = tempfile::tempdir_in(dir).unwrap();
        let store = self.copy_to(dir.path())?;
        // The injected failure may hit these reads instead.
        let [theirs, ours] = [&store, &self.store].map(|store| store.range(&all()).ok().map(|found| found.kvs));
        assert!(theirs.zip(ours).is_none_or(|(theirs, ours)| theirs == ours), "the copy differs");
        Ok(())
    }

    fn content(&self) -> Content {
        let store = &self.store;
        let limit = HistoryLimit { revisions_max: usize::MAX, bytes_max: usize::MAX, records_max: usize::MAX };
        let history = store.history(store.compacted().next(), store.revision(), limit, &mut |_| true).unwrap();
        let events = history.changes.into_iter().map(|change| change.kv).collect();
        (store.range(&all()).unwrap().kvs, events, store.hash(0).unwrap().hash, store.sys_get(b"last").unwrap())
    }
}

/// A directory in memory, where the machine has room for it. The model decides what is durable, so a real file system
/// would only add its cost to each of the thousands of images.
fn scratch() -> tempfile::TempDir {
    let has_room = rustix::fs::statvfs("/dev/shm").is_ok_and(|space| space.f_bavail * space.f_frsize > 1 << 30);
    has_room.then(|| tempfile::tempdir_in("/dev/shm").ok()).flatten().unwrap_or_else(|| tempfile::tempdir().unwrap())
}

fn all() -> RangeQuery {
    RangeQuery { key: "k".into(), range_end: "l".into(), ..RangeQuery::default() }
}

/// Runs the whole log with its maintenance. Returns the content after each entry.
fn run(dir: &Path) -> Vec<Content> {
    let mut member = Member::open(dir);
    let mut contents = vec![member.content()];
    let mut copied_bytes = 0;
    while member.applied < ENTRIES {
        member.apply();
        contents.push(member.content());
        match member.applied {
            20 => member.convert().unwrap(),
            22 => member.writer.set_value_threshold(ValueThreshold::Medium),
            38 => member.store.checkpoint_index().unwrap(),
            50 => member.store.defragment().unwrap(),
            // The first merge of `kv` meets a full disk, so the tree is rewritten in steps.
            34 => {
                member.store.persist().unwrap();
                let tables = dir.join("store/keyspaces/1/tables");
                let (rewritten, failed) = fault::inject(&tables, libc::ENOSPC, 0, || member.store.defragment());
                assert!(rewritten.is_ok() && failed.is_some(), "{rewritten:?} after {failed:?}");
            }
            15 | 32 | 45 | 60 => copied_bytes += member.compact().unwrap(),
            10 | 27 | 56 => member.store.persist().unwrap(),
            _ => {}
        }
        disk::promise(dir, member.store.durable_index().unwrap().get());
    }
    assert!(copied_bytes > 0, "garbage collection was not tested");
    contents
}

#[test]
#[ignore = "slow"]
fn a_crash_before_any_sync_loses_nothing_that_was_durable() {
    kuorum_base::machine::raise_open_files_max();
    let dir = scratch();
    let mut contents = Vec::new();
    let cuts = disk::record(dir.path(), || contents = run(dir.path()));
    assert!(cuts.len() > 300, "only {} images: the syncs were not intercepted", cuts.len());
    assert_eq!(cuts.iter().map(|cut| cut.promised).max(), Some(ENTRIES));
    for (number, cut) in cuts.iter().enumerate() {
        println!("{number}: {:?} before a sync of {}", cut.crash, cut.before.display());
        let dir = scratch();
        let mut member = open_image(&cut.image, dir.path(), cut.promised, &contents);
        while member.applied < ENTRIES {
            member.apply();
        }
        member.convert().unwrap();
        member.compact().unwrap();
        member.store.check_tables(&mut |_| ()).unwrap();
        assert!(Some(&member.content()) == contents.last(), "after the replay");
    }
}

/// A member uses an imported store only after the import has returned. By then no crash may lose any of it.
#[test]
fn an_import_is_durable_when_it_returns() {
    // Large values come from value files, from the tables, or from both.
    for converts_at in [1, 52, ENTRIES] {
        let (from, to) = (scratch(), scratch());
        let mut source = Member::open(from.path());
        while source.applied < ENTRIES - 1 {
            source.apply();
            if source.applied == converts_at {
                source.store.convert_values().unwrap();
            }
        }
        source.compact().unwrap();
        let copy = || {
            let copy = source.copy_to(to.path()).unwrap();
            // The receiver syncs the name of the store.
            std::fs::File::open(to.path()).unwrap().sync_all().unwrap();
            copy
        };
        for image in disk::crash_after(&Image::new(), to.path(), copy).1 {
            assert!(image.keys().filter(|path| path.starts_with("store/values")).count() > 5, "{:?}", image.keys());
            let dir = scratch();
            disk::write(&image, dir.path());
            let copy = Member::open(dir.path());
            assert!(copy.applied == source.applied && copy.content() == source.content(), "{converts_at}");
            copy.store.check_tables(&mut |_| ()).unwrap();
        }
    }
}

/// Opens an image in `dir`, and checks it against the content after each entry.
fn open_image(image: &Image, dir: &Path, promised: u64, contents: &[Content]) -> Member {
    disk::write(image, dir);
    let member = Member::open(dir);
    assert!(member.applied >= promised, "entry {promised} was durable, and {} is left", member.applied);
    assert!(member.content() == contents[usize::try_from(member.applied).unwrap()], "at entry {}", member.applied);
    member.store.check_tables(&mut |_| ()).unwrap();
    member
}

type Work = fn(&Member, &Path) -> Result<(), StorageError>;

/// Fails each step of `work` in turn. The store is at entry 49 then, and was last flushed at entry 46.
fn check_faults(is_converted: bool, work: Work) {
    kuorum_base::machine::raise_open_files_max();
    let dir = scratch();
    let mut contents = Vec::new();
    let (mut member, [base, _]) = disk::crash_after(&Image::new(), dir.path(), || {
        let mut member = Member::open(dir.path());
        if is_converted {
            member.convert().unwrap();
        }
        while member.applied < 46 {
            contents.push(member.content());
            member.apply();
            if member.applied.is_multiple_of(23) {
                member.store.persist().unwrap();
            }
        }
        member
    });
    contents.push(member.content());
    while member.applied < ENTRIES {
        member.apply();
        contents.push(member.content());
    }
    for errno in [libc::ENOSPC, libc::EIO] {
        let steps = (0..).take_while(|skipped| check_fault(&base, &contents, errno, *skipped, work)).count();
        println!("{steps} calls failed with error {errno}");
        assert!(steps > 5 || errno == libc::ENOSPC, "the calls were not intercepted");
    }
}

/// Returns false if `work` took no more than `skipped` steps.
fn check_fault(base: &Image, contents: &[Content], errno: i32, skipped: usize, work: Work) -> bool {
    let dir = scratch();
    let ((member, failed, promised), images) = disk::crash_after(base, dir.path(), || {
        let mut member = Member::open(dir.path());
        (0..3).for_each(|_| member.apply());
        let (outcome, failed) = fault::inject(dir.path(), errno, skipped, || work(&member, dir.path()));
        println!("error {errno} at {failed:?}: {outcome:?}");
        assert!(failed.is_some() || outcome.is_ok());
        assert!(member.content() == contents[49], "reads differ after the failure");
        if errno == libc::ENOSPC && matches!(failed, Some((Call::Write, _))) {
            // A full disk stops nothing: the next write is taken, and the work succeeds once there is space.
            member.apply();
            work(&member, dir.path()).and_then(|()| member.store.persist()).unwrap();
        }
        // After a failed sync, a later flush must not claim the same data to be durable.
        let promised = if member.store.persist().is_ok() { member.applied } else { 46 };
        (member, failed, promised)
    });
    drop(member);
    for image in images {
        let dir = scratch();
        drop(open_image(&image, dir.path(), promised, contents));
    }
    failed.is_some()
}

#[test]
fn a_flush_survives_each_failed_call() {
    check_faults(true, |member, _| member.store.persist());
}

#[test]
#[ignore = "slow"]
fn a_compaction_and_a_collection_survive_each_failed_call() {
    check_faults(true, |member, _| member.compact().map(drop));
}

#[test]
#[ignore = "slow"]
fn the_merges_of_a_defragmentation_survive_each_failed_call() {
    check_faults(true, |member, _| member.store.defragment());
}

#[test]
#[ignore = "slow"]
fn a_conversion_survives_each_failed_call() {
    check_faults(false, |member, _| member.convert());
}

#[test]
#[ignore = "slow"]
fn a_snapshot_and_an_install_survive_each_failed_call() {
    check_faults(true, |member, dir| member.snapshot(dir).and_then(|()| member.install(dir)));
}
