//! Reads the records that remain in the files of a store that need not open. Changes nothing.
//!
//! A manifest says which tables count and how new their records are. If it is lost, all tables count, and the caller
//! ranks them. The journal of an earlier release counts too. A record that a lost block has replaced or removed comes
//! back: the caller must judge that by the [`FileCorruption`].

mod table;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kuorum_base::files;
use lsm_tree::InternalValue;
use lsm_tree::merge::Merger;
use xxhash_rust::xxh3::xxh3_128;

use self::table::TableRemains;
use super::error::{FileFault, StorageError, engine_error, io_error};
use super::table_contents::{self, ListedTable};
use super::trees::{KEYSPACE_DIRS, KEYSPACES_DIR, TABLES_DIR};
use super::{Keyspace, Record, corruption, journal};

/// A part of a store's files that can't be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileCorruption {
    pub path: PathBuf,
    pub offset: u64,
    pub what: FileFault,
    /// The readable record keys before and after it in its table.
    pub(crate) after: Option<Bytes>,
    pub(crate) before: Option<Bytes>,
}

/// The readable records of one keyspace.
#[derive(Default)]
pub(crate) struct TreeRemains {
    /// The newest run comes first.
    tables: Vec<TableRemains>,
    /// Sorted.
    journal: Vec<InternalValue>,
    /// The first run from which on all tables are intact. `None` if the runs are not known.
    intact_from: Option<usize>,
    pub(crate) corruption: Vec<FileCorruption>,
}

/// Ranks a table that no manifest lists by one of its records. The table with the higher rank is newer.
pub(crate) type Ranking = fn(&Record) -> Option<u64>;

impl FileCorruption {
    fn new(path: &Path, offset: u64, what: FileFault) -> Self {
        Self { path: path.to_owned(), offset, what, after: None, before: None }
    }

    /// Whether the disk has failed a read, which may succeed later.
    pub fn is_read_error(&self) -> bool {
        self.what == FileFault::ReadError
    }
}

/// Verifies every block of the trees of [`Keyspace::ALL`]. Tables without a manifest are in the order of their ids,
/// unless `ranking` ranks those of `sys`.
///
/// # Errors
/// Failures that say nothing about the files, such as a missing permission.
pub(crate) fn read_trees(store: &Path, ranking: Ranking) -> Result<[TreeRemains; 3], StorageError> {
    let read = |keyspace, ranking| TreeRemains::read(&dir_of(store, keyspace), ranking);
    with_journal(store, [read(Keyspace::Kv, None)?, read(Keyspace::Rev, None)?, read(Keyspace::Sys, Some(ranking))?])
}

/// Reads `sys` alone, if the store has a table that no manifest lists. fjall deletes those when it opens the store.
///
/// # Errors
/// Also for a corrupt manifest.
pub(crate) fn read_sys_if_tables_are_unlisted(store: &Path) -> Result<Option<TreeRemains>, StorageError> {
    for dir in Keyspace::ALL.map(|keyspace| dir_of(store, keyspace)) {
        let present = numbered_files(&dir.join(TABLES_DIR), "")?;
        if !present.is_empty() && present.len() > corruption::read_manifest(&dir)?.len() {
            let sys = TreeRemains::read(&dir_of(store, Keyspace::Sys), None)?;
            let [_, _, sys] = with_journal(store, [TreeRemains::default(), TreeRemains::default(), sys])?;
            return Ok(Some(sys));
        }
    }
    Ok(None)
}

fn dir_of(store: &Path, keyspace: Keyspace) -> PathBuf {
    store.join(KEYSPACES_DIR).join(KEYSPACE_DIRS[keyspace as usize + 1])
}

fn with_journal(store: &Path, mut trees: [TreeRemains; 3]) -> Result<[TreeRemains; 3], StorageError> {
    let read = journal::read_records(store, &mut |keyspace, record| {
        let tree = (1..).zip(&mut trees).find(|(number, _)| *number == keyspace);
        tree.into_iter().for_each(|(_, tree)| tree.journal.push(record.clone()));
    });
    let corruption = match read {
        Err(StorageError::CorruptFile { path, offset, what }) => Some(FileCorruption::new(&path, offset, what)),
        Err(StorageError::Io { path, source }) if files::is_unreadable(&source) => {
            Some(FileCorruption::new(&path, 0, FileFault::ReadError))
        }
        Err(StorageError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => None,
        read => read.map(|()| None)?,
    };
    for tree in &mut trees {
        // The records of a batch have one sequence number, and the last of them counts.
        tree.journal.reverse();
        tree.journal.sort_by(|one, other| one.key.cmp(&other.key));
        tree.intact_from.take_if(|_| !tree.journal.is_empty());
        tree.corruption.extend(corruption.clone());
    }
    Ok(trees)
}

impl TreeRemains {
    fn read(dir: &Path, ranking: Option<Ranking>) -> Result<Self, StorageError> {
        let mut tree = Self::default();
        let Some(listed) = tree.find_manifest(dir)? else { return tree.with_all_tables(dir, ranking) };
        tree.intact_from = Some(0);
        for listed in listed {
            let (run, corrupt) = (listed.run, tree.corruption.len());
            tree.tables.push(TableRemains::read(dir, listed, &mut tree.corruption)?);
            if tree.corruption.len() > corrupt {
                tree.intact_from = Some(run + 1);
            }
        }
        Ok(tree)
    }

    /// The tables of the manifest that `current` names by its checksum, or else of the newest one.
    fn find_manifest(&mut self, dir: &Path) -> Result<Option<Vec<ListedTable>>, StorageError> {
        let mut read = |path: PathBuf| match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) if files::is_unreadable(&error) => {
                self.corruption.push(FileCorruption::new(&path, 0, FileFault::ReadError));
                Ok(Vec::new())
            }
            read => read.map_err(io_error(&path)),
        };
        // It has the manifest's number u64 and its checksum u128.
        let checksum = read(dir.join("current"))?.get(8..24).map(<[u8]>::to_vec);
        for number in numbered_files(dir, "v")?.into_iter().rev() {
            let manifest = read(dir.join(format!("v{number}")))?;
            if checksum.as_ref().is_none_or(|checksum| checksum[..] == xxh3_128(&manifest).to_le_bytes()) {
                return Ok(table_contents::listed_tables(&manifest));
            }
        }
        Ok(None)
    }

    fn with_all_tables(mut self, dir: &Path, ranking: Option<Ranking>) -> Result<Self, StorageError> {
        self.corruption.push(FileCorruption::new(dir, 0, FileFault::BadData("the list of its tables is lost")));
        let (mut ranked, mut rank) = (Vec::new(), 0);
        for id in numbered_files(&dir.join(TABLES_DIR), "")? {
            let table =
                TableRemains::read(dir, ListedTable { id, checksum: 0, seqno: 0, run: 0 }, &mut self.corruption)?;
            if let Some(ranking) = ranking {
                for record in table.records() {
                    let InternalValue { key, value } = record.map_err(read_error)?;
                    rank = ranking(&(key.user_key.into(), value.into())).unwrap_or(rank);
                }
            }
            ranked.push((rank, table));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        self.tables = ranked.into_iter().zip(0..).map(|((_, table), seqno)| table.with_seqno(seqno)).collect();
        Ok(self)
    }

    /// The newest readable record of each key, in key order.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<Record, StorageError>> {
        self.records_from(0)
    }

    /// The records of an earlier time, from before the oldest corrupt table. `None` if that time is not known.
    pub(crate) fn earlier_records(&self) -> Option<impl Iterator<Item = Result<Record, StorageError>>> {
        self.intact_from.filter(|run| *run > 0).map(|run| self.records_from(run))
    }

    fn records_from(&self, run: usize) -> impl Iterator<Item = Result<Record, StorageError>> {
        let mut sources: Vec<Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + '_>> = Vec::new();
        sources.push(Box::new(self.journal.iter().cloned().map(Ok)));
        for table in self.tables.iter().filter(|table| table.run() >= run) {
            sources.push(Box::new(table.records()));
        }
        let mut last = None;
        Merger::new(sources).filter_map(move |record| match record {
            Ok(record) => {
                let (is_removal, key) = (record.is_tombstone(), Bytes::from(record.key.user_key));
                let is_newest = last.replace(key.clone()).as_ref() != Some(&key);
                (is_newest && !is_removal).then(|| Ok((key, record.value.into())))
            }
            Err(error) => Some(Err(read_error(error))),
        })
    }
}

fn read_error(error: lsm_tree::Error) -> StorageError {
    engine_error("a block that was readable earlier can't be read now; try again")(error.into())
}

/// The numbers of the files whose names are this prefix and a number, in order.
fn numbered_files(dir: &Path, prefix: &str) -> Result<Vec<u64>, StorageError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(io_error(dir))?,
    };
    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry.map_err(io_error(dir))?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_prefix(prefix)?.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
