//! Cuts the power before every sync of a store that is created, flushed, converted, compacted, collected and defragmented.
//!
//! Each image must open at an entry that is no older than promised, with exactly that entry's data. It must then take the rest
//! of the log and of the upkeep, and end like the store that never crashed.

#![cfg(test)]

mod disk;

use std::path::Path;

use bytes::Bytes;
use kuorum_base::position::{Index, Term};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::{self, Conversion, HistoryLimit, LastApplied, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::Storage;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const ENTRIES: u64 = 60;
const KEYS: u32 = 12;
/// Each entry whose index is a multiple of this is a compaction.
const COMPACTION_EVERY: u64 = 15;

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
        let (store, writer, applied) = mvcc::open(storage, floor, MvccOptions::new(dir.join("index"), 2)).unwrap();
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
                _ => drop(txn.put(key, (0..2_500).map(|_| random.random::<u8>()).collect(), 7)),
            }
            txn.finish();
        }
        self.writer.sys_put(b"last", self.applied.to_string().into());
        self.writer.commit(LastApplied { index: Index::new(self.applied), term: Term::new(1) }).unwrap();
    }

    fn convert(&self) {
        while self.store.convert_values().unwrap() != Conversion::Done {}
    }

    /// Returns the bytes that garbage collection has copied.
    fn compact(&self) -> u64 {
        self.store.compact_physically(self.store.compacted(), &mut || {}).unwrap();
        self.store.collect_values().unwrap().copied_bytes
    }

    fn content(&self) -> Content {
        let store = &self.store;
        let all = RangeQuery { key: "k".into(), range_end: "l".into(), ..RangeQuery::default() };
        let limit = HistoryLimit { revisions_max: usize::MAX, bytes_max: usize::MAX, records_max: usize::MAX };
        let history = store.history(store.compacted().next(), store.revision(), limit, &mut |_| true).unwrap();
        let events = history.changes.into_iter().map(|change| change.kv).collect();
        (store.range(&all).unwrap().kvs, events, store.hash(0).unwrap().hash, store.sys_get(b"last").unwrap())
    }
}

/// Runs the whole log with its upkeep. Returns the content after each entry.
fn run(dir: &Path) -> Vec<Content> {
    let mut member = Member::open(dir);
    let (mut contents, mut copied_bytes) = (vec![member.content()], 0);
    while member.applied < ENTRIES {
        member.apply();
        contents.push(member.content());
        match member.applied {
            20 => member.convert(),
            38 => member.store.checkpoint_index().unwrap(),
            50 => member.store.defragment().unwrap(),
            15 | 32 | 45 | 60 => copied_bytes += member.compact(),
            10 | 27 | 56 => member.store.persist().unwrap(),
            _ => {}
        }
        disk::promise(member.store.durable_index().unwrap().get());
    }
    assert!(copied_bytes > 0, "garbage collection was not tested");
    contents
}

#[test]
fn a_crash_before_any_sync_loses_nothing_that_was_durable() {
    kuorum_base::files::raise_limit();
    let (dir, mut contents) = (tempfile::tempdir().unwrap(), Vec::new());
    let cuts = disk::record(dir.path(), || contents = run(dir.path()));
    assert!(cuts.len() > 300, "only {} images: the syncs were not intercepted", cuts.len());
    assert_eq!(cuts.iter().map(|cut| cut.promised).max(), Some(ENTRIES));
    for (number, cut) in cuts.iter().enumerate() {
        println!("{number}: {:?} before a sync of {}", cut.crash, cut.before.display());
        let dir = tempfile::tempdir().unwrap();
        disk::write(&cut.image, dir.path());
        let mut member = Member::open(dir.path());
        assert!(member.applied >= cut.promised, "entry {} was durable, and {} is left", cut.promised, member.applied);
        assert!(member.content() == contents[usize::try_from(member.applied).unwrap()], "at entry {}", member.applied);
        member.store.check_tables(&mut |_| ()).unwrap();
        while member.applied < ENTRIES {
            member.apply();
        }
        member.convert();
        member.compact();
        member.store.check_tables(&mut |_| ()).unwrap();
        assert!(Some(&member.content()) == contents.last(), "after the replay");
    }
}
