//! Replaces journals by shorter ones before fjall reads them, see [`TrimmedJournal`].
//!
//! fjall recovers the same store from either journal. So a crash may leave either one, and on any failure the old one stays.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;

use kuorum_base::files::removal;
use lsm_tree::{AbstractTree as _, Config, SequenceNumberCounter};

use super::fjall_engine::{KEYSPACE_DIRS, KEYSPACES_DIR};
use super::journal::{FlushedSeqnos, TrimmedJournal};

const TEMPORARY_NAME: &str = "journal.new";

/// The highest sequence number in the tables of this keyspace directory.
pub(super) fn flushed_in(keyspace: &Path) -> lsm_tree::Result<Option<u64>> {
    // The previous process may have ended between writing a manifest and this sync.
    File::open(keyspace)?.sync_all()?;
    let tree = Config::new(keyspace, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open()?;
    Ok(tree.get_highest_persisted_seqno())
}

/// [`flushed_in`] for all keyspaces. If tables can't be read, fjall reports that later.
pub(super) fn flushed(store: &Path) -> FlushedSeqnos {
    KEYSPACE_DIRS.map(|keyspace| flushed_in(&store.join(KEYSPACES_DIR).join(keyspace)).ok().flatten())
}

/// Returns whether the journal was replaced. The new one is durable then.
pub(super) fn replace(journal: &Path, unflushed: &TrimmedJournal) -> io::Result<bool> {
    let Some(bytes) = unflushed.trimmed() else { return Ok(false) };
    let (old, temporary) = (File::options().write(true).open(journal)?, journal.with_file_name(TEMPORARY_NAME));
    let written = File::create(&temporary).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    if written.and_then(|()| fs::rename(&temporary, journal)).is_err() {
        // The disk may be full.
        fs::remove_file(&temporary).ok();
        return Ok(false);
    }
    // fjall appends to the new file, so the old one must not come back after a crash.
    journal.parent().map_or(Ok(()), |store| File::open(store)?.sync_all())?;
    removal::free_in_background(Arc::new(old));
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Engine, Keyspace, Storage};

    fn open(store: &Path) -> Storage {
        Storage::open(store, CompactionFloor::new().filters()).unwrap()
    }

    /// Commits a record of 1,000 bytes to each keyspace, and removes the record of two commits before.
    fn commit(storage: &Storage, number: u8) {
        let mut batch = storage.batch();
        for keyspace in Keyspace::ALL {
            batch.put(keyspace, vec![number], vec![number; 1_000]);
            batch.remove(keyspace, vec![number.wrapping_sub(2)]);
        }
        batch.commit().unwrap();
        storage.persist().unwrap();
    }

    fn flush(storage: &Storage, keyspace: Keyspace) {
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        inner.keyspace(keyspace).rotate_memtable_and_wait().unwrap();
    }

    fn assert_last_commit(storage: &Storage, number: u8) {
        for keyspace in Keyspace::ALL {
            let values: Vec<_> = storage.view().all(keyspace).map(|record| record.unwrap().1).collect();
            assert_eq!(values, [vec![number - 1; 1_000], vec![number; 1_000]], "{keyspace:?}");
        }
    }

    #[test]
    fn a_start_keeps_each_keyspace_from_its_last_flushed_batch_on() {
        for (is_blocked, records) in [(false, 3 + 2 + 1), (true, 9)] {
            let dir = tempfile::tempdir().unwrap();
            let store = dir.path().join("store");
            let storage = open(&store);
            for (number, keyspace) in (0..).zip(Keyspace::ALL) {
                commit(&storage, number);
                flush(&storage, keyspace);
            }
            drop(storage);
            let temporary = store.join(TEMPORARY_NAME);
            if is_blocked { fs::create_dir(temporary) } else { fs::write(temporary, [1; 20_000]) }.unwrap();
            let storage = open(&store);
            assert_eq!(fs::metadata(store.join("0.jnl")).unwrap().len() / 1_000, records);
            assert_last_commit(&storage, 2);
            commit(&storage, 3);
            drop(storage);
            assert_last_commit(&open(&store), 3);
        }
    }

    #[test]
    fn the_journal_of_an_open_store_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let storage = open(&store);
        commit(&storage, 0);
        flush(&storage, Keyspace::Kv);
        assert!(Storage::open(&store, CompactionFloor::new().filters()).is_err());
        commit(&storage, 1);
        drop(storage);
        assert_last_commit(&open(&store), 1);
    }

    #[test]
    fn corruption_in_a_trimmed_journal_is_not_a_torn_tail() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let storage = open(&store);
        commit(&storage, 0);
        let mut batch = storage.batch();
        batch.put(Keyspace::Sys, "state", "later");
        batch.commit().unwrap();
        flush(&storage, Keyspace::Sys);
        drop(storage);
        drop(open(&store));
        let mut journal = fs::read(store.join("0.jnl")).unwrap();
        journal[500] ^= 1;
        fs::write(store.join("0.jnl"), journal).unwrap();
        assert!(Storage::open(&store, CompactionFloor::new().filters()).is_err_and(|error| error.is_corruption()));
    }

    #[test]
    fn a_corrupt_seqno_of_the_last_batch_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let storage = open(&store);
        (0..2).for_each(|number| commit(&storage, number));
        Keyspace::ALL.into_iter().for_each(|keyspace| flush(&storage, keyspace));
        commit(&storage, 2);
        drop(storage);
        drop(open(&store));
        // Two batches of one length are left.
        let mut journal = fs::read(store.join("0.jnl")).unwrap();
        let (flushed, at) = (u64::from_le_bytes(journal[5..13].try_into().unwrap()), journal.len() / 2 + 5);
        for wrong in [0, flushed, 1 << 63] {
            journal[at..at + 8].copy_from_slice(&wrong.to_le_bytes());
            fs::write(store.join("0.jnl"), &journal).unwrap();
            assert!(
                Storage::open(&store, CompactionFloor::new().filters()).is_err_and(|error| error.is_corruption()),
                "{wrong}"
            );
        }
    }
}
