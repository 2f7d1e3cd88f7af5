//! Holds a reference to each table, so that its file is deleted off the request path.
//!
//! lsm-tree 3.1 deletes a replaced table's file when it drops the table, under the lock that every read takes. A file
//! of 64 MB takes milliseconds, and a rewrite replaces all files. With the reference held here, the file outlives
//! fjall's last use. The merge thread then deletes it, and frees its disk space gradually.

use std::collections::HashSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::files::{FileLimits, disk_reserve, removal};
use lsm_tree::table::block::BlockType;
use lsm_tree::table::{Block, BlockHandle};
use lsm_tree::{AbstractTree as _, AnyTree, CompressionType, DescriptorTable, GlobalTableId, Table};
use parking_lot::Mutex;

use super::StorageError;
use super::corruption::{check_table, manifest_number, probe_table};
use super::trees::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};

/// The approximate size of a table's trailer, which locates its blocks. Its Bloom filter adds under two bytes for each
/// record.
const TRAILER_BYTES: u64 = 32 << 10;
const TRAILER_BYTES_MAX: u64 = 8 << 20;
/// With less free disk space, startup waits until old tables are deleted.
const START_FREE_BYTES_MIN: u64 = 2 << 30;

/// The tables of one or more trees, by tree index.
// A lock, since the merge thread polls and the disk thread frees all. It is held while a few files are unlinked.
#[derive(Default)]
pub(super) struct Tables(Mutex<Vec<TreeTables>>);

/// The tables of one tree. fjall numbers the versions of its manifest, and keeps the last few.
#[derive(Default)]
struct TreeTables {
    /// The version at the last poll, and its tables.
    version: Option<u64>,
    in_use: Vec<Table>,
    /// Replaced tables, each with the last version in which it was seen.
    replaced: Vec<(u64, Table)>,
}

/// The descriptors through which fjall reads a tree's tables. It closes some when there are too many.
pub(super) struct OpenTables<'a> {
    tree: &'a AnyTree,
    descriptors: &'a DescriptorTable,
}

impl<'a> OpenTables<'a> {
    pub(super) fn of(tree: &'a AnyTree) -> Self {
        let descriptors = tree.tree_config().descriptor_table.as_ref().expect("the store limits its open files");
        Self { tree, descriptors }
    }

    pub(super) fn get(&self, table: &Table) -> Option<Arc<File>> {
        self.descriptors.access_for_table(&self.id(table))
    }

    pub(super) fn insert(&self, table: &Table, file: Arc<File>) {
        self.descriptors.insert_for_table(self.id(table), file);
    }

    /// Reads a block past the block cache, and verifies its checksum.
    pub(super) fn read_block(&self, table: &Table, handle: BlockHandle, kind: BlockType) -> lsm_tree::Result<Block> {
        let file = match self.get(table) {
            Some(file) => file,
            None => {
                let file = Arc::new(File::open(&*table.path)?);
                self.insert(table, Arc::clone(&file));
                file
            }
        };
        let compression = match kind {
            BlockType::Data => table.metadata.data_block_compression,
            BlockType::Index => table.metadata.index_block_compression,
            BlockType::Filter | BlockType::Meta => CompressionType::None,
        };
        let block = Block::from_file(&file, handle, compression)?;
        let found = block.header.block_type;
        if found == kind { Ok(block) } else { Err(lsm_tree::Error::InvalidTag(("BlockType", found.into()))) }
    }

    /// The next read opens the table by its name.
    pub(super) fn close(&self, table: &Table) {
        self.descriptors.remove_for_table(&self.id(table));
    }

    fn id(&self, table: &Table) -> GlobalTableId {
        (self.tree.id(), table.id()).into()
    }
}

impl Tables {
    /// Tracks the tables in use, and deletes some that fjall has dropped, or all of them if the disk `is_low_on_space`.
    /// Returns whether any are left. Every call must pass the same trees.
    pub(super) fn poll<'a>(&self, trees: impl Iterator<Item = &'a AnyTree> + Clone, is_low_on_space: bool) -> bool {
        let mut all = self.0.lock();
        all.resize_with(trees.clone().count(), TreeTables::default);
        let mut are_left = false;
        for (tables, tree) in all.iter_mut().zip(trees) {
            let oldest = tables.track(tree).saturating_sub(tree.version_free_list_len() as u64);
            let is_deletable =
                |(version, _): &mut (u64, Table)| *version < oldest && (is_low_on_space || !removal::is_busy());
            tables.replaced.extract_if(.., is_deletable).for_each(|(_, table)| release(table));
            are_left |= tables.replaced.iter().any(|(version, _)| *version < oldest);
        }
        are_left
    }

    /// Deletes the files from this id on that no manifest has listed. No table of the tree may be under way.
    pub(super) fn delete_unfinished(&self, tree: &AnyTree, first_id: u64) {
        let all = self.0.lock();
        let known =
            all.iter().flat_map(|tables| tables.in_use.iter().chain(tables.replaced.iter().map(|(_, table)| table)));
        let known: HashSet<&Path> = known.map(|table| table.path.as_path()).collect();
        let current = tree.current_version();
        for id in (first_id..next_id(tree)).filter(|id| current.iter_tables().all(|table| table.id() != *id)) {
            let path = tree.tree_config().path.join(TABLES_DIR).join(id.to_string());
            if !known.contains(path.as_path()) {
                // Truncates first, since fjall may keep the file open. The next start removes what stays.
                File::create(&path).and_then(|_| fs::remove_file(&path)).ok();
            }
        }
    }

    /// Deletes all tables that fjall has dropped. Blocks until most of their disk space is free.
    pub(super) fn free<'a>(&self, trees: &(impl Iterator<Item = &'a AnyTree> + Clone)) {
        while self.poll(trees.clone(), false) {
            removal::wait_while_busy();
        }
    }
}

impl TreeTables {
    /// Tracks the tree's current version, and returns it.
    fn track(&mut self, tree: &AnyTree) -> u64 {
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

/// The id that the next new table of a tree gets.
pub(super) fn next_id(tree: &AnyTree) -> u64 {
    tree.next_table_id()
}

/// Whether the manifest that a start would open is the one in use.
pub(super) fn is_manifest_current(tree: &AnyTree) -> bool {
    manifest_number(&tree.tree_config().path) == Some(tree.current_version().id())
}

/// Drops a table. That deletes its file, if it was replaced and this is the last reference.
fn release(table: Table) {
    let file = File::options().write(true).open(&*table.path);
    drop(table);
    if let Ok(file) = file {
        removal::free_in_background(Arc::new(file));
    }
}

/// Verifies the tables of a tree, and calls `pause` with the bytes read since the last call.
pub(super) fn check(tree: &AnyTree, pause: &mut dyn FnMut(usize)) -> Result<(), StorageError> {
    read_each(tree, |table| check_table(&table.path, table.checksum().into_u128(), pause))
}

/// Verifies the table at `path` again, which has failed at `offset`. One that the tree does not use passes.
pub(super) fn check_again(
    tree: &AnyTree,
    path: &Path,
    offset: u64,
    pause: &mut dyn FnMut(usize),
) -> Result<(), StorageError> {
    let Some(table) = in_use(tree).into_iter().find(|table| table.path.as_path() == path) else { return Ok(()) };
    probe_table(path, offset)?;
    check_table(path, table.checksum().into_u128(), pause)?;
    // Somebody may have put a good file in its place.
    OpenTables::of(tree).close(&table);
    release(table);
    Ok(())
}

/// The tables of a tree. Their files are not deleted while they are held.
pub(super) fn in_use(tree: &AnyTree) -> Vec<Table> {
    tree.current_version().iter_tables().cloned().collect()
}

/// Calls `read`, which may be slow, with each table of a tree. Skips those that are replaced before their turn.
fn read_each<E>(tree: &AnyTree, mut read: impl FnMut(&Table) -> Result<(), E>) -> Result<(), E> {
    let ids: Vec<_> = tree.current_version().iter_tables().map(Table::id).collect();
    for id in ids {
        let Some(table) = tree.current_version().iter_tables().find(|table| table.id() == id).cloned() else {
            continue;
        };
        read(&table)?;
        release(table);
    }
    Ok(())
}

/// Prefetches the trailers of a tree's new tables into the page cache. `records` estimates the records in all of them.
///
/// At the end of a rewrite, fjall reads all these trailers under the lock that every read takes. The first of
/// hundreds were written minutes earlier.
pub(super) fn prefetch_trailers(tree: &AnyTree, records: u64) {
    let old: HashSet<_> = tree.current_version().iter_tables().map(|table| Arc::clone(&table.path)).collect();
    let entries = fs::read_dir(tree.tree_config().path.join(TABLES_DIR)).into_iter().flatten().flatten();
    let new: Vec<_> = entries.map(|entry| entry.path()).filter(|path| !old.contains(path)).collect();
    let bytes = TRAILER_BYTES_MAX.min(TRAILER_BYTES + 2 * records / new.len().max(1) as u64);
    let mut end = vec![0; usize::try_from(bytes).expect("a few MiB")];
    for file in new.iter().flat_map(File::open) {
        // fjall reports any error in these files.
        file.metadata().and_then(|metadata| file.read_at(&mut end, metadata.len().saturating_sub(bytes))).ok();
    }
}

/// The directories in which a store has its tables.
pub(super) fn dirs(store: &Path) -> [PathBuf; KEYSPACE_DIRS.len()] {
    KEYSPACE_DIRS.map(|keyspace| store.join(KEYSPACES_DIR).join(keyspace).join(TABLES_DIR))
}

/// Opens a store, and frees the space of the tables that fjall deletes on opening in the background. A killed process
/// may leave gigabytes of them.
pub(super) fn with_deferred_deletes<T>(store: &Path, open: impl FnOnce() -> T) -> T {
    if disk_reserve::available_bytes(store) < START_FREE_BYTES_MIN {
        return open();
    }
    let entries = dirs(store).into_iter().flat_map(fs::read_dir).flatten().flatten();
    // No client is connected yet, so the file descriptors reserved for clients are free.
    let entries = entries.take(FileLimits::of_this_process().clients);
    let mut files: Vec<File> = entries.flat_map(|entry| File::options().write(true).open(entry.path())).collect();
    let opened = open();
    files.retain(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0));
    let free = move || {
        for file in files {
            removal::wait_while_busy();
            removal::free_in_background(Arc::new(file));
        }
    };
    // If the thread can't be spawned, the files are freed here.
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
        let poll = || tables.poll([&tree].into_iter(), true);
        poll();
        tree.major_compact(u64::MAX, 0).unwrap();
        assert!((0..1_000).all(|_| !poll()));
        tree.get_version_history_lock().maintenance(dir.path(), u64::MAX).unwrap();
        assert_eq!(files(dir.path()), 3);
        poll();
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
