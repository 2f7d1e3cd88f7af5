//! An external merge sort, for records that do not fit into memory.
//!
//! etcd keeps the history in revision order, and this store keeps it in key order. Snapshots and hashes need the other order.
//! A [`Sorter`] sorts as many records as fit into memory, writes them to a file as one run, and continues. [`Sorted`] then merges
//! the runs, as often as needed. The file is unlinked, so a crash leaves nothing behind.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering as AtomicOrdering};

use kuorum_base::clock::rest;
use kuorum_base::files::unsynced::Unsynced;
use kuorum_base::files::{removal, room};

/// Bytes of records in memory before they become a run. A store of 8 GiB, the largest that etcd advises, makes 512 runs.
pub const RUN_BYTES_MAX: usize = 16 << 20;
/// The read buffer of a run. It shrinks, down to the minimum, so that all buffers together fit [`ALL_READ_BYTES`].
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_MIN: usize = 16 << 10;
const ALL_READ_BYTES: usize = 16 << 20;
/// The size of a record's header in a run. It has the lengths of key and value.
const ROW_HEAD_BYTES: usize = 8;
/// The prefix of the temporary file's name, which exists only for a moment.
pub const FILE_PREFIX: &str = "sorting.";

/// Takes records in any order. No two records may have the same key.
pub struct Sorter {
    dir: PathBuf,
    memory: Memory,
    run_bytes_max: usize,
    /// The file of the runs. Created for the first run.
    file: Option<Nameless>,
    runs: Vec<Range<u64>>,
    unsynced: Unsynced,
}

/// Records in one buffer, with their positions.
#[derive(Default)]
struct Memory {
    bytes: Vec<u8>,
    places: Vec<Place>,
}

#[derive(Clone, Copy)]
struct Place {
    start: u32,
    key_bytes: u32,
    value_bytes: u32,
}

/// All records in key order.
pub struct Sorted(Kept);

enum Kept {
    Memory(Memory),
    Disk { file: Nameless, runs: Vec<Range<u64>> },
}

/// A record's key and value.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

impl Sorter {
    /// Makes a sorter. It creates its file in `dir` once it needs one.
    pub fn new(dir: &Path) -> Sorter {
        Sorter::with_runs_of(dir, RUN_BYTES_MAX)
    }

    fn with_runs_of(dir: &Path, run_bytes_max: usize) -> Sorter {
        Sorter {
            dir: dir.to_owned(),
            memory: Memory::default(),
            run_bytes_max,
            file: None,
            runs: Vec::new(),
            unsynced: Unsynced::default(),
        }
    }

    /// Adds a record. Its value is the concatenation of the parts in `value`.
    pub fn push(&mut self, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        if self.memory.held_bytes() >= self.run_bytes_max {
            self.write_run()?;
        }
        let length = |bytes: usize| u32::try_from(bytes).map_err(|_| io::Error::other("a record exceeds 4 GiB"));
        let start = length(self.memory.bytes.len())?;
        self.memory.bytes.extend_from_slice(key);
        value.iter().for_each(|part| self.memory.bytes.extend_from_slice(part));
        let value_bytes = length(value.iter().map(|part| part.len()).sum())?;
        self.memory.places.push(Place { start, key_bytes: length(key.len())?, value_bytes });
        Ok(())
    }

    /// Ends the input and sorts the rest.
    pub fn finish(mut self) -> io::Result<Sorted> {
        if self.runs.is_empty() {
            self.memory.sort();
            return Ok(Sorted(Kept::Memory(self.memory)));
        }
        self.write_run()?;
        let file = self.file.expect("a run was written to it");
        Ok(Sorted(Kept::Disk { file, runs: self.runs }))
    }

    fn write_run(&mut self) -> io::Result<()> {
        room::check(&self.dir, self.memory.held_bytes() as u64)?;
        let file = match &mut self.file {
            Some(file) => file,
            file @ None => file.insert(nameless(&self.dir)?),
        };
        self.memory.sort();
        let begin = self.runs.last().map_or(0, |run| run.end);
        let (mut end, mut out) = (begin, Vec::with_capacity(2 * READ_BYTES));
        for place in &self.memory.places {
            let (key, value) = self.memory.row(*place);
            out.extend_from_slice(&place.key_bytes.to_le_bytes());
            out.extend_from_slice(&place.value_bytes.to_le_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(value);
            if out.len() >= READ_BYTES {
                file.write_all_at(&out, end)?;
                self.unsynced.add(out.len(), file)?;
                end += out.len() as u64;
                out.clear();
                rest::if_due();
            }
        }
        file.write_all_at(&out, end)?;
        self.runs.push(begin..end + out.len() as u64);
        self.memory.bytes.clear();
        self.memory.places.clear();
        Ok(())
    }
}

impl Memory {
    fn held_bytes(&self) -> usize {
        self.bytes.len() + self.places.len() * size_of::<Place>()
    }

    fn row(&self, place: Place) -> Pair<'_> {
        let (key, rest) = self.bytes[place.start as usize..].split_at(place.key_bytes as usize);
        (key, &rest[..place.value_bytes as usize])
    }

    fn sort(&mut self) {
        let mut places = std::mem::take(&mut self.places);
        places.sort_unstable_by(|one, other| self.row(*one).0.cmp(self.row(*other).0));
        self.places = places;
    }
}

/// An unlinked file. Its space is freed when the last handle is closed.
struct Nameless(Arc<File>);

impl Deref for Nameless {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Nameless {
    fn drop(&mut self) {
        removal::let_go(Arc::clone(&self.0));
    }
}

fn nameless(dir: &Path) -> io::Result<Nameless> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, AtomicOrdering::Relaxed);
    let path = dir.join(format!("{FILE_PREFIX}{}.{number}", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(Nameless(Arc::new(file)))
}

impl Sorted {
    /// Returns a new cursor at the first record.
    pub fn rows(&self) -> io::Result<Rows<'_>> {
        match &self.0 {
            Kept::Memory(memory) => Ok(Rows(Walk::Memory(memory, 0))),
            Kept::Disk { file, runs } => {
                let read_bytes = (ALL_READ_BYTES / runs.len()).clamp(READ_BYTES_MIN, READ_BYTES);
                let runs = runs.iter().map(|run| Run::new(file, run.clone(), read_bytes)).collect();
                let mut merge = Merge { runs, heads: BinaryHeap::new(), shown: false };
                for (number, run) in merge.runs.iter_mut().enumerate() {
                    if run.advance()? {
                        merge.heads.push(Head { key: run.row().0.to_vec(), run: number });
                    }
                }
                Ok(Rows(Walk::Disk(merge)))
            }
        }
    }
}

/// A cursor over the sorted records.
pub struct Rows<'a>(Walk<'a>);

enum Walk<'a> {
    /// The records in memory, and the index of the next one.
    Memory(&'a Memory, usize),
    Disk(Merge<'a>),
}

impl Rows<'_> {
    /// Returns the next record. It is valid until the next call.
    pub fn next(&mut self) -> io::Result<Option<Pair<'_>>> {
        match &mut self.0 {
            Walk::Memory(memory, next) => {
                let place = memory.places.get(*next);
                *next += 1;
                Ok(place.map(|place| memory.row(*place)))
            }
            Walk::Disk(merge) => merge.next(),
        }
    }
}

/// A merge of all runs, by the next key of each.
struct Merge<'a> {
    runs: Vec<Run<'a>>,
    heads: BinaryHeap<Head>,
    /// True when the record at the top of the heap has been returned.
    shown: bool,
}

/// The next key of a run. The order is reversed, so the heap's greatest head has the least key.
#[derive(PartialEq, Eq)]
struct Head {
    key: Vec<u8>,
    run: usize,
}

impl Ord for Head {
    fn cmp(&self, other: &Head) -> Ordering {
        other.key.cmp(&self.key).then(other.run.cmp(&self.run))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Head) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Merge<'_> {
    fn next(&mut self) -> io::Result<Option<Pair<'_>>> {
        if std::mem::replace(&mut self.shown, true)
            && let Some(mut head) = self.heads.peek_mut()
        {
            let run = &mut self.runs[head.run];
            if run.advance()? {
                head.key.clear();
                head.key.extend_from_slice(run.row().0);
            } else {
                PeekMut::pop(head);
            }
        }
        Ok(self.heads.peek().map(|head| self.runs[head.run].row()))
    }
}

/// A buffered reader of one run.
struct Run<'a> {
    file: &'a File,
    /// The part of the file that is not read yet.
    rest: Range<u64>,
    buffer: Vec<u8>,
    /// The length of the buffer, unless a record is longer.
    read_bytes: usize,
    /// The offset of the current record in the buffer, after its header.
    at: usize,
    key_bytes: usize,
    value_bytes: usize,
}

impl<'a> Run<'a> {
    fn new(file: &'a File, rest: Range<u64>, read_bytes: usize) -> Run<'a> {
        Run { file, rest, buffer: Vec::new(), read_bytes, at: 0, key_bytes: 0, value_bytes: 0 }
    }

    fn row(&self) -> Pair<'_> {
        let (key, rest) = self.buffer[self.at..].split_at(self.key_bytes);
        (key, &rest[..self.value_bytes])
    }

    /// Moves to the next record. Returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        self.at += self.key_bytes + self.value_bytes;
        (self.key_bytes, self.value_bytes) = (0, 0);
        if self.at == self.buffer.len() && self.rest.is_empty() {
            return Ok(false);
        }
        self.hold(ROW_HEAD_BYTES)?;
        let length = |at: usize| {
            let bytes = self.buffer[at..at + 4].try_into().expect("four bytes");
            u32::from_le_bytes(bytes) as usize
        };
        let (key_bytes, value_bytes) = (length(self.at), length(self.at + 4));
        self.at += ROW_HEAD_BYTES;
        self.hold(key_bytes + value_bytes)?;
        (self.key_bytes, self.value_bytes) = (key_bytes, value_bytes);
        Ok(true)
    }

    /// Makes sure that the buffer has at least `bytes` bytes from `at` on.
    fn hold(&mut self, bytes: usize) -> io::Result<()> {
        let held = self.buffer.len() - self.at;
        if held >= bytes {
            return Ok(());
        }
        self.buffer.drain(..self.at);
        self.at = 0;
        // Shrinks the buffer: there may be hundreds of runs, and each may have had one large record.
        let wanted = self.read_bytes.max(bytes);
        self.buffer.shrink_to(wanted);
        let left = usize::try_from(self.rest.end - self.rest.start).unwrap_or(usize::MAX);
        let more = (wanted - held).min(left);
        self.buffer.reserve_exact(more);
        self.buffer.resize(held + more, 0);
        self.file.read_exact_at(&mut self.buffer[held..], self.rest.start)?;
        self.rest.start += more as u64;
        if held + more < bytes {
            return Err(io::Error::other("the temporary sort file is truncated"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(sorted: &Sorted) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (mut rows, mut read) = (sorted.rows().unwrap(), Vec::new());
        while let Some((key, value)) = rows.next().unwrap() {
            read.push((key.to_vec(), value.to_vec()));
        }
        read
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn rows_come_in_order_as_often_as_asked_whatever_fits_into_memory(
            rows in prop::collection::btree_map(prop::collection::vec(any::<u8>(), 0..4), 0..300_usize, 0..60),
            run_bytes_max in 1..2_000_usize,
            step in 1..60_usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut sorter = Sorter::with_runs_of(dir.path(), run_bytes_max);
            // Some values are longer than one read.
            let expected: Vec<(Vec<u8>, Vec<u8>)> =
                rows.into_iter().map(|(key, size)| (key, vec![b'v'; size * size])).collect();
            for start in 0..step {
                for (key, value) in expected.iter().skip(start).step_by(step) {
                    let (one, other) = value.split_at(value.len() / 3);
                    sorter.push(key, &[one, other]).unwrap();
                }
            }
            let sorted = sorter.finish().unwrap();
            prop_assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
            prop_assert_eq!(read(&sorted), expected.clone());
            prop_assert_eq!(read(&sorted), expected);
        }
    }
}
