//! Seals the memtable of the keyspace `sys`, which holds the applied index.
//!
//! fjall's worker syncs the journal, and then flushes every memtable that is sealed by then. If a commit and the sealing of `sys`
//! came in between, a table would call an entry applied while the journal is not synced. A power cut would lose that entry's
//! records, and nobody would apply it again. So the worker must not flush `sys` between its sealing and the journal's sync.

use fjall::{Database, Keyspace, PersistMode};
use lsm_tree::AbstractTree as _;

use super::fjall_engine::FjallEngine;

/// Seals the memtable, unless it is empty. Returns whether it did.
pub(super) fn seal_sys(database: &Database, sys: &Keyspace) -> fjall::Result<bool> {
    let _lock = sys.tree.get_flush_lock();
    let is_sealed = sys.rotate_memtable()?;
    database.persist(PersistMode::SyncAll)?;
    Ok(is_sealed)
}

impl FjallEngine {
    /// Seals the memtable of a keyspace. Returns whether it did.
    pub(super) fn seal(&self, keyspace: &Keyspace) -> fjall::Result<bool> {
        if *keyspace == self.sys { seal_sys(&self.database, keyspace) } else { keyspace.rotate_memtable() }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    use lsm_tree::AbstractTree as _;

    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Engine, Keyspace, Storage};

    fn copy(from: &Path, to: &Path) {
        fs::create_dir(to).unwrap();
        for entry in fs::read_dir(from).unwrap() {
            let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
            if from.is_dir() {
                copy(&from, &to);
            } else {
                fs::copy(from, to).unwrap();
            }
        }
    }

    #[test]
    fn no_table_has_an_applied_index_whose_records_a_power_cut_loses() {
        let dir = tempfile::tempdir().unwrap();
        let (path, after_power_cut) = (dir.path().join("store"), dir.path().join("copy"));
        let storage = Storage::open(&path, CompactionFloor::new().filters()).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let commit = |entry: &'static str| {
            let mut batch = storage.batch();
            batch.put(Keyspace::Kv, entry, "row");
            batch.put(Keyspace::Sys, "applied", entry);
            batch.commit().unwrap();
        };
        // The worker syncs the journal for the first entry, and then waits for this lock.
        let tree = &inner.sys.tree;
        let lock = tree.get_flush_lock();
        commit("1");
        for keyspace in [&inner.kv, &inner.sys] {
            keyspace.rotate_memtable().unwrap();
        }
        while inner.kv.tree.sealed_memtable_count() > 0 {
            std::thread::yield_now();
        }
        commit("2");
        std::thread::scope(|threads| {
            threads.spawn(|| storage.start_flush().unwrap());
            // Long enough to seal the memtable, unless something blocks that.
            std::thread::sleep(Duration::from_millis(200));
            tree.flush(&lock, 0).unwrap();
            copy(&path, &after_power_cut);
            drop(lock);
        });
        let restarted = Storage::open(&after_power_cut, CompactionFloor::new().filters()).unwrap();
        let applied = restarted.get(Keyspace::Sys, b"applied").unwrap().expect("the first entry is in a table");
        assert_eq!(restarted.get(Keyspace::Kv, &applied).unwrap().expect("the entry's records are there"), "row");
    }
}
