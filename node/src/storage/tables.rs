//! Keeps the engine's tables until nobody waits for their files to go.
//!
//! The engine (lsm-tree 3.1) deletes the files of tables that a compaction has replaced when it lets go of them, and it does
//! that under the lock that every read and write passes. Files of 64 MB take milliseconds each, and a rewrite of the store
//! replaces them all. With a reference held here, they live on until [`Tables::free`] is called from a thread of upkeep. Their
//! room then becomes free little by little.

use std::collections::{HashSet, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lsm_tree::{AbstractTree as _, AnyTree};
use parking_lot::Mutex;

use super::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};
use crate::files::{Shares, removal, room};

/// How many looks long tables are kept that are not in use any more, if the disk has room for them. The engine lets go of them at
/// its next flush, which many writes bring about within a second or two.
pub(super) const LOOKS: u64 = 100;
/// With less room on the disk, a start waits until old tables are gone.
const START_ROOM_BYTES: u64 = 2 << 30;

/// The tables of one or more trees, as they were at the last looks.
// A lock, since the clock thread looks and the disk thread frees all; held for pointers only.
#[derive(Default)]
pub(super) struct Tables(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    looks: u64,
    /// Whether replaced tables stay, however old they are.
    are_held: bool,
    /// The newest version of each tree with its number, by the number of the tree.
    newest: Vec<(u64, Version)>,
    /// Versions that others have replaced, the first ones first, each with the number of the look that found it replaced.
    versions: VecDeque<(u64, Version)>,
}

/// The files of tables in use.
type InUse = HashSet<Arc<PathBuf>>;
/// Holds the tables of a version, and lets go of them when it is called. The engine does not let a version's type be named.
type Version = Box<dyn FnOnce(&InUse, LetGo) + Send>;
/// Lets go of a file whose name was removed.
type LetGo = fn(Arc<File>);

impl Tables {
    /// Notes which tables are in use, and frees those that have not been for so many looks. Always called with the same trees.
    pub(super) fn look<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone, looks: u64) {
        let mut old = Vec::new();
        let mut seen = self.0.lock();
        seen.looks += 1;
        let now = seen.looks;
        seen.note(trees.clone());
        while !seen.are_held && seen.versions.front().is_some_and(|(look, _)| look + looks < now) {
            old.extend(seen.versions.pop_front());
        }
        drop(seen);
        free(old, trees, removal::let_go);
    }

    /// Keeps replaced tables until [`Tables::free`] is called or this is dropped.
    pub(super) fn hold(&self) -> Held<'_> {
        self.0.lock().are_held = true;
        Held(self)
    }

    /// Frees all tables that are not in use. Takes as long as it takes until most of their room is free.
    pub(super) fn free<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone) {
        let mut seen = self.0.lock();
        seen.note(trees.clone());
        let versions = std::mem::take(&mut seen.versions);
        drop(seen);
        free(versions, trees, removal::let_go_in_turn);
    }
}

/// The directories in which a store has its tables.
pub(super) fn dirs(store: &Path) -> [PathBuf; KEYSPACE_DIRS.len()] {
    KEYSPACE_DIRS.map(|keyspace| store.join(KEYSPACES_DIR).join(keyspace).join(TABLES_DIR))
}

/// Opens a store, without waiting for the room of the tables that the engine deletes on the way. A process that was killed may
/// leave gigabytes of them.
pub(super) fn free_later<T>(store: &Path, open: impl FnOnce() -> T) -> T {
    if room::left_bytes(store) < START_ROOM_BYTES {
        return open();
    }
    let entries = dirs(store).into_iter().flat_map(fs::read_dir).flatten().flatten();
    // No client is connected yet, so the files that are set aside for clients are free.
    let files = entries
        .take(Shares::of_this_process().clients)
        .flat_map(|entry| File::options().write(true).open(entry.path()));
    let mut files: Vec<File> = files.collect();
    let opened = open();
    files.retain(|file| file.metadata().is_ok_and(|facts| facts.nlink() == 0));
    let free = move || files.into_iter().map(Arc::new).for_each(removal::let_go_in_turn);
    // Without a thread, the room becomes free here.
    std::thread::Builder::new().name("removal".into()).spawn(free).ok();
    opened
}

pub(super) struct Held<'a>(&'a Tables);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.0.lock().are_held = false;
    }
}

impl Seen {
    fn note<'a>(&mut self, trees: impl Iterator<Item = &'a AnyTree>) {
        for (number, tree) in trees.enumerate() {
            let version = tree.current_version();
            let id = version.id();
            if self.newest.get(number).is_some_and(|(known, _)| *known == id) {
                continue;
            }
            let free = move |in_use: &InUse, let_go: LetGo| {
                let tables: Vec<_> =
                    version.iter_tables().filter(|table| !in_use.contains(&table.path)).cloned().collect();
                drop(version);
                for table in tables {
                    let file = File::options().write(true).open(&*table.path);
                    // Deletes the file, unless another version has the table.
                    drop(table);
                    if let Ok(file) = file {
                        let_go(Arc::new(file));
                    }
                }
            };
            let newest: (u64, Version) = (id, Box::new(free));
            match self.newest.get_mut(number) {
                Some(place) => self.versions.push_back((self.looks, std::mem::replace(place, newest).1)),
                None => self.newest.push(newest),
            }
        }
    }
}

fn free<'a>(
    versions: impl IntoIterator<Item = (u64, Version)>,
    trees: impl Iterator<Item = &'a AnyTree>,
    let_go: LetGo,
) {
    let mut versions = versions.into_iter().peekable();
    if versions.peek().is_none() {
        return;
    }
    let in_use: InUse = trees
        .flat_map(|tree| tree.current_version().iter_tables().map(|table| Arc::clone(&table.path)).collect::<Vec<_>>())
        .collect();
    for (_, free) in versions {
        free(&in_use, let_go);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::filter::Floor;
    use crate::storage::{Engine, Space, Storage};

    #[test]
    fn replaced_tables_are_kept_for_as_many_looks_as_there_is_room() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::open(&dir.path().join("store"), Floor::new().filters()).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let kept_after_a_flush = |looks| {
            inner.tables.look(inner.trees(), looks);
            let mut batch = storage.batch();
            batch.put(Space::Kv, "a", "1");
            batch.commit().unwrap();
            let tree = &inner.kv.tree;
            tree.rotate_memtable().unwrap();
            tree.flush(&tree.get_flush_lock(), 0).unwrap();
            inner.tables.look(inner.trees(), looks);
            inner.tables.look(inner.trees(), looks);
            inner.tables.0.lock().versions.len()
        };
        assert!(kept_after_a_flush(LOOKS) > 0);
        assert_eq!(kept_after_a_flush(0), 0);
    }
}
