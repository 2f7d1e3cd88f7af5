//! The list of Raft log entries that apply refused.
//!
//! The WAL does not record the outcome of an entry, and a restore can't recompute it: policies and limits are not in a
//! backup. So backups can take entries from the WAL only with this list.
//!
//! ```text
//! 0 u32 | record ...      record: index u64 | crc u32      all little-endian
//! ```
//!
//! The first record is the index after which the list is complete. Each further one is a refused entry. Apply syncs the
//! file before it commits a batch with a refusal, so the store is never ahead of the list. Other batches cost nothing.
//! A file that can't be written is removed, and [`RefusedEntries::drop_through`] creates it again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::fatal;
use parking_lot::Mutex;

use super::Index;

const HEADER: [u8; 4] = [0; 4];
const RECORD_BYTES: usize = 12;
/// The most entries in the list. Past that, the oldest is dropped.
const ENTRIES_MAX: usize = 1 << 20;
/// The most records of dropped entries in the file before it is rewritten.
const STALE_RECORDS_MAX: usize = 4_096;

/// The list. Cheap to clone. The default one has no file.
// A lock, since the apply thread adds and the backup collector reads. Apply takes it only for an entry that it refused.
#[derive(Clone, Default)]
pub struct RefusedEntries(Arc<Mutex<RefusedList>>);

#[derive(Default)]
struct RefusedList {
    path: Option<PathBuf>,
    /// `None` while there is no file.
    file: Option<File>,
    /// Records in the file.
    records: usize,
    /// False under `--unsafe-no-fsync`.
    syncs: bool,
    /// The list is complete after this index.
    after: Index,
    indexes: BTreeSet<Index>,
}

#[derive(Clone, Copy)]
pub struct RefusedOptions {
    /// The store's applied index.
    pub applied: Index,
    /// False under `--unsafe-no-fsync`.
    pub syncs: bool,
}

impl RefusedEntries {
    /// Reads the list of the previous process. If it is missing or corrupt, the list starts after the applied index.
    pub fn open(path: PathBuf, RefusedOptions { applied, syncs }: RefusedOptions) -> Self {
        let read = fs::read(&path).ok().and_then(|bytes| decode(&bytes));
        let mut list = RefusedList { path: Some(path), syncs, after: applied, ..RefusedList::default() };
        match read {
            Some((after, indexes)) => {
                // Later entries are applied again.
                list.indexes = indexes.into_iter().filter(|index| *index <= applied).collect();
                list.after = after.min(applied);
                if list.rewrite().is_err() {
                    list.remove_file();
                }
            }
            None => list.remove_file(),
        }
        Self(Arc::new(Mutex::new(list)))
    }

    /// The index after which the list is complete.
    pub fn after(&self) -> Index {
        self.0.lock().after
    }

    /// Adds an entry. It survives a process crash at once, and a power cut after [`RefusedEntries::sync`].
    pub fn add(&self, index: Index) {
        let mut list = self.0.lock();
        list.indexes.insert(index);
        list.records += 1;
        if list.indexes.len() > ENTRIES_MAX {
            list.after = list.indexes.pop_first().expect("the list is full");
            list.remove_file();
        }
        if list.file.as_mut().is_some_and(|file| file.write_all(&record(index)).is_err()) {
            list.remove_file();
        }
    }

    pub fn sync(&self) {
        let mut list = self.0.lock();
        if list.syncs && list.file.as_ref().is_some_and(|file| file.sync_data().is_err()) {
            list.remove_file();
        }
    }

    /// The refused entries in `(after, through]`. `None` if the list does not reach back so far.
    pub fn between(&self, after: Index, through: Index) -> Option<BTreeSet<Index>> {
        let list = self.0.lock();
        let later = list.indexes.range(after.next()..).take_while(|index| **index <= through);
        (list.after <= after).then(|| later.copied().collect())
    }

    /// Drops the entries up to this index. Creates the file if there is none.
    pub fn drop_through(&self, index: Index) -> io::Result<()> {
        let mut list = self.0.lock();
        list.indexes = list.indexes.split_off(&index.next());
        list.after = list.after.max(index);
        if list.file.is_some() && list.records <= list.indexes.len() + STALE_RECORDS_MAX {
            return Ok(());
        }
        list.rewrite().inspect_err(|_| list.remove_file())
    }

    /// Drops all entries and removes the file. Apply must add no more afterwards.
    pub fn close(&self) {
        let mut list = self.0.lock();
        list.indexes.clear();
        if list.file.is_some() {
            list.remove_file();
        }
    }
}

impl RefusedList {
    fn rewrite(&mut self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let records = [self.after].into_iter().chain(self.indexes.iter().copied()).flat_map(record);
        let content: Vec<u8> = HEADER.into_iter().chain(records).collect();
        let file = kuorum_base::files::replace(path, &path.with_extension("part"), &content, self.syncs)?;
        self.sync_dir()?;
        (self.file, self.records) = (Some(file), self.indexes.len());
        Ok(())
    }

    /// Makes sure that no later process reads the file, which may lack entries. Ends the process if that is impossible,
    /// since the store must not get ahead of the list.
    fn remove_file(&mut self) {
        self.file = None;
        let Some(path) = &self.path else { return };
        let removed = match fs::remove_file(path) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return,
            Ok(()) => self.sync_dir(),
            // Whatever else has this name is never read as a list.
            Err(_) if !path.is_file() => return,
            // An empty file is no list either.
            Err(_) => File::create(path).and_then(|file| file.sync_all()),
        };
        if let Err(error) = removed {
            fatal!(
                "an outdated list of refused entries can't be removed, and backups must not trust it; remove it and \
                 start again",
                path = path.clone(),
                error = error.to_string()
            );
        }
    }

    fn sync_dir(&self) -> io::Result<()> {
        let dir = self.path.as_ref().and_then(|path| path.parent()).filter(|_| self.syncs);
        dir.map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }
}

fn record(index: Index) -> Vec<u8> {
    let number = index.get().to_le_bytes();
    [&number[..], &crc32c::crc32c(&number).to_le_bytes()].concat()
}

/// Decodes the file. `None` if it is corrupt. A truncated last record belongs to a batch that was never committed.
fn decode(bytes: &[u8]) -> Option<(Index, Vec<Index>)> {
    let (records, _truncated) = bytes.strip_prefix(&HEADER)?.as_chunks::<RECORD_BYTES>();
    let mut indexes = records.iter().map(|found| {
        let index = Index::new(u64::from_le_bytes(*found.first_chunk()?));
        (record(index) == *found).then_some(index)
    });
    Some((indexes.next()??, indexes.collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_survives_a_restart_or_reports_that_it_is_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("refused");
        let open =
            |applied| RefusedEntries::open(path.clone(), RefusedOptions { applied: Index::new(applied), syncs: true });
        let later = |refused: &RefusedEntries, after| {
            let indexes = refused.between(Index::new(after), Index::new(99))?;
            Some(indexes.into_iter().map(Index::get).collect::<Vec<_>>())
        };
        let refused = open(2);
        [3, 5].into_iter().for_each(|index| refused.add(Index::new(index)));
        refused.drop_through(Index::new(4)).unwrap();
        [7, 9].into_iter().for_each(|index| refused.add(Index::new(index)));
        let whole = fs::read(&path).unwrap();
        fs::write(&path, &whole[..whole.len() - 1]).unwrap();
        let refused = open(8);
        assert_eq!([3, 4, 5].map(|after| later(&refused, after)), [None, Some(vec![5, 7]), Some(vec![7])]);
        for offset in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[offset] ^= 1;
            fs::write(&path, flipped).unwrap();
            assert_eq!(later(&open(9), 8), None, "byte {offset}");
        }
        fs::write(&path, whole).unwrap();
        open(9).close();
        assert_eq!(later(&open(20), 9), None, "nobody noted refusals meanwhile");
    }
}
