//! Keeps the engine's tables until nobody waits for their files to go.
//!
//! The engine (lsm-tree 3.1) deletes the files of tables that a compaction has replaced when it lets go of them, and it does
//! that under the lock that every read and write passes. Files of 64 MB take milliseconds each, and a rewrite of the store
//! replaces them all. With a reference held here, they live on until the engine has let go of them. A thread of upkeep
//! then deletes them, and their room becomes free little by little.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::files::{Shares, removal, room};
use lsm_tree::{AbstractTree as _, AnyTree, Table};
use parking_lot::Mutex;

use super::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};

/// The end of a table says where its blocks are. It has about so many bytes, and a filter with less than two for each row.
const END_BYTES: u64 = 32 << 10;
const END_BYTES_MAX: u64 = 8 << 20;
/// With less room on the disk, a start waits until old tables are gone.
const START_ROOM_BYTES: u64 = 2 << 30;

/// The tables of one or more trees, by the number of the tree.
// A lock, since the clock thread looks and the disk thread frees all; held while a few files lose their names.
#[derive(Default)]
pub(super) struct Tables(Mutex<Vec<Seen>>);

/// The tables of one tree. The engine numbers the versions of its list of tables, and keeps the last few.
#[derive(Default)]
struct Seen {
    /// The version at the last look, and its tables.
    version: Option<u64>,
    in_use: Vec<Table>,
    /// Tables that others have replaced, each with the last version in which it was seen.
    replaced: Vec<(u64, Table)>,
}

impl Tables {
    /// Notes which tables are in use, and deletes some of those that the engine has let go of. Deletes all of them if the disk
    /// `is_short` of room. Returns whether any are left. Always called with the same trees.
    pub(super) fn look<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone, is_short: bool) -> bool {
        let mut all = self.0.lock();
        all.resize_with(trees.clone().count(), Seen::default);
        let mut are_left = false;
        for (seen, tree) in all.iter_mut().zip(trees) {
            let oldest = seen.note(tree).saturating_sub(tree.version_free_list_len() as u64);
            let goes = |(version, _): &mut (u64, Table)| *version < oldest && (is_short || !removal::is_busy());
            seen.replaced.extract_if(.., goes).for_each(|(_, table)| let_go(table));
            are_left |= seen.replaced.iter().any(|(version, _)| *version < oldest);
        }
        are_left
    }

    /// Deletes all tables that the engine has let go of. Takes as long as it takes until most of their room is free.
    pub(super) fn free<'a>(&self, trees: &(impl Iterator<Item = &'a AnyTree> + Clone)) {
        while self.look(trees.clone(), false) {
            removal::wait_for_turn();
        }
    }
}

impl Seen {
    /// Returns the version that the tree has now.
    fn note(&mut self, tree: &AnyTree) -> u64 {
        let now = tree.current_version();
        let before = self.version.replace(now.id());
        if before != self.version {
            let ids: HashSet<_> = now.iter_tables().map(Table::id).collect();
            let tables = std::mem::replace(&mut self.in_use, now.iter_tables().cloned().collect());
            let replaced = tables.into_iter().filter(|table| !ids.contains(&table.id()));
            self.replaced.extend(replaced.map(|table| (before.unwrap_or(0), table)));
        }
        now.id()
    }
}

/// Lets go of a table. That deletes it, if it was replaced and nobody else has it.
fn let_go(table: Table) {
    let file = File::options().write(true).open(&*table.path);
    drop(table);
    if let Ok(file) = file {
        removal::let_go(Arc::new(file));
    }
}

/// Shows the tables of a tree to `read`, which may take long. Leaves out those that are replaced before it is their turn.
pub(super) fn read_each<E>(tree: &AnyTree, mut read: impl FnMut(&Table) -> Result<(), E>) -> Result<(), E> {
    let ids: Vec<_> = tree.current_version().iter_tables().map(Table::id).collect();
    for id in ids {
        let Some(table) = tree.current_version().iter_tables().find(|table| table.id() == id).cloned() else {
            continue;
        };
        read(&table)?;
        let_go(table);
    }
    Ok(())
}

/// Has the system keep the ends of the tables in memory that a tree is about to get. They have about so many rows together.
///
/// At the end of a rewrite the engine reads all these ends, under the lock that every read and write passes. The first of hundreds
/// were written minutes ago.
pub(super) fn read_new_ends(tree: &AnyTree, rows: u64) {
    let old: HashSet<_> = tree.current_version().iter_tables().map(|table| Arc::clone(&table.path)).collect();
    let entries = fs::read_dir(tree.tree_config().path.join(TABLES_DIR)).into_iter().flatten().flatten();
    let new: Vec<_> = entries.map(|entry| entry.path()).filter(|path| !old.contains(path)).collect();
    let bytes = END_BYTES_MAX.min(END_BYTES + 2 * rows / new.len().max(1) as u64);
    let mut end = vec![0; usize::try_from(bytes).expect("a few MiB")];
    for file in new.iter().flat_map(File::open) {
        // The engine says what is wrong with them.
        file.metadata().and_then(|facts| file.read_at(&mut end, facts.len().saturating_sub(bytes))).ok();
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
    let free = move || {
        for file in files {
            removal::wait_for_turn();
            removal::let_go(Arc::new(file));
        }
    };
    // Without a thread, the room becomes free here.
    std::thread::Builder::new().name("removal".into()).spawn(free).ok();
    opened
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tree with two tables.
    fn tree(dir: &Path) -> AnyTree {
        let counter = lsm_tree::SequenceNumberCounter::default;
        let tree = lsm_tree::Config::new(dir, counter(), counter()).open().unwrap();
        for key in ["a", "b"] {
            tree.insert(key, "1", 0);
            tree.flush_active_memtable(0).unwrap();
        }
        tree
    }

    fn files(dir: &Path) -> usize {
        fs::read_dir(dir.join(TABLES_DIR)).unwrap().count()
    }

    #[test]
    fn the_engine_never_deletes_a_replaced_table_however_long_it_keeps_it() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, tables) = (tree(dir.path()), Tables::default());
        let look = || tables.look([&tree].into_iter(), true);
        look();
        tree.major_compact(u64::MAX, 0).unwrap();
        assert!((0..1_000).all(|_| !look()));
        tree.get_version_history_lock().maintenance(dir.path(), u64::MAX).unwrap();
        assert_eq!(files(dir.path()), 3);
        look();
        assert_eq!(files(dir.path()), 1);
    }

    #[test]
    fn a_slow_reader_keeps_only_the_table_that_it_reads() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, mut seen) = (tree(dir.path()), Vec::new());
        read_each(&tree, |_| tree.major_compact(u64::MAX, u64::MAX).map(|()| seen.push(files(dir.path())))).unwrap();
        assert_eq!((seen, files(dir.path())), (vec![2], 1));
    }
}
