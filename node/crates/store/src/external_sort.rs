//! An external merge sort, for records that do not fit into memory.
//!
//! etcd keeps the history in revision order, and this store keeps it in key order. Snapshots and hashes need the other order.
//! An [`ExternalSorter`] sorts as many records as fit into memory, writes them to a file as one run, and continues.
//! [`SortedRecords`] merges the runs, as often as needed. The file is unlinked, so a crash leaves nothing behind.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_base::clock::throttle;
use kuorum_base::files::unsynced::UnsyncedBytes;
use kuorum_base::files::{disk_reserve, removal};

/// Bytes of records in memory before they become a run. A store of 8 GiB, the largest that etcd advises, makes 512 runs.
pub const RUN_BYTES_MAX: usize = 16 << 20;
/// The read buffer of a run. It shrinks, down to the minimum, so that all buffers together fit [`TOTAL_READ_BYTES`].
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_MIN: usize = 16 << 10;
const TOTAL_READ_BYTES: usize = 16 << 20;
/// The size of a record's header in a run. It has the lengths of key and value.
const RECORD_HEADER_BYTES: usize = 8;
/// The prefix of the temporary file's name, which exists only for a moment.
pub const FILE_PREFIX: &str = "sorting.";

/// Takes records in any order. No two records may have the same key.
pub struct ExternalSorter {
    dir: PathBuf,
    buffered: SortBuffer,
    run_bytes_max: usize,
    /// The file of the runs. Created for the first run.
    file: Option<UnlinkedFile>,
    runs: Vec<Range<u64>>,
    unsynced: UnsyncedBytes,
}

/// Records in one buffer, with their positions.
#[derive(Default)]
struct SortBuffer {
    bytes: Vec<u8>,
    spans: Vec<RecordSpan>,
}

#[derive(Clone, Copy)]
struct RecordSpan {
    start: u32,
    key_bytes: u32,
    value_bytes: u32,
}

/// All records in key order.
pub struct SortedRecords(SortedRuns);

enum SortedRuns {
    Memory(SortBuffer),
    Disk { file: UnlinkedFile, runs: Vec<Range<u64>> },
}

/// A record's key and value.
pub type RecordRef<'a> = (&'a [u8], &'a [u8]);

impl ExternalSorter {
    /// Makes a sorter. It creates its file in `dir` once it needs one.
    pub fn new(dir: &Path) -> Self {
        Self::with_run_bytes(dir, RUN_BYTES_MAX)
    }

    fn with_run_bytes(dir: &Path, run_bytes_max: usize) -> Self {
        Self {
            dir: dir.to_owned(),
            buffered: SortBuffer::default(),
            run_bytes_max,
            file: None,
            runs: Vec::new(),
            unsynced: UnsyncedBytes::default(),
        }
    }

    /// Adds a record. Its value is the concatenation of the parts in `value`.
    pub fn push(&mut self, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        if self.buffered.memory_bytes() >= self.run_bytes_max {
            self.write_run()?;
        }
        let length = |bytes: usize| u32::try_from(bytes).map_err(|_| io::Error::other("a record exceeds 4 GiB"));
        let start = length(self.buffered.bytes.len())?;
        self.buffered.bytes.extend_from_slice(key);
        value.iter().for_each(|part| self.buffered.bytes.extend_from_slice(part));
        let value_bytes = length(value.iter().map(|part| part.len()).sum())?;
        self.buffered.spans.push(RecordSpan { start, key_bytes: length(key.len())?, value_bytes });
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<SortedRecords> {
        if self.runs.is_empty() {
            self.buffered.sort();
            return Ok(SortedRecords(SortedRuns::Memory(self.buffered)));
        }
        self.write_run()?;
        let file = self.file.expect("a run was written to it");
        Ok(SortedRecords(SortedRuns::Disk { file, runs: self.runs }))
    }

    fn write_run(&mut self) -> io::Result<()> {
        disk_reserve::check(&self.dir, self.buffered.memory_bytes() as u64)?;
        let file = match &mut self.file {
            Some(file) => file,
            file @ None => file.insert(unlinked_file(&self.dir)?),
        };
        self.buffered.sort();
        let begin = self.runs.last().map_or(0, |run| run.end);
        let (mut end, mut out) = (begin, Vec::with_capacity(2 * READ_BYTES));
        for span in &self.buffered.spans {
            let (key, value) = self.buffered.record(*span);
            out.extend_from_slice(&span.key_bytes.to_le_bytes());
            out.extend_from_slice(&span.value_bytes.to_le_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(value);
            if out.len() >= READ_BYTES {
                file.write_all_at(&out, end)?;
                self.unsynced.add(out.len(), file)?;
                end += out.len() as u64;
                out.clear();
                throttle::pause_if_due();
            }
        }
        file.write_all_at(&out, end)?;
        self.runs.push(begin..end + out.len() as u64);
        self.buffered.bytes.clear();
        self.buffered.spans.clear();
        Ok(())
    }
}

impl SortBuffer {
    fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.spans.len() * size_of::<RecordSpan>()
    }

    fn record(&self, span: RecordSpan) -> RecordRef<'_> {
        let (key, rest) = self.bytes[span.start as usize..].split_at(span.key_bytes as usize);
        (key, &rest[..span.value_bytes as usize])
    }

    fn sort(&mut self) {
        let mut spans = std::mem::take(&mut self.spans);
        spans.sort_unstable_by(|one, other| self.record(*one).0.cmp(self.record(*other).0));
        self.spans = spans;
    }
}

/// An unlinked file. Its space is freed when the last handle is closed.
struct UnlinkedFile(Arc<File>);

impl Deref for UnlinkedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for UnlinkedFile {
    fn drop(&mut self) {
        removal::free_in_background(Arc::clone(&self.0));
    }
}

fn unlinked_file(dir: &Path) -> io::Result<UnlinkedFile> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let path = dir.join(format!("{FILE_PREFIX}{}.{number}", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(UnlinkedFile(Arc::new(file)))
}

impl SortedRecords {
    /// Returns a new cursor at the first record.
    pub fn records(&self) -> io::Result<SortedCursor<'_>> {
        match &self.0 {
            SortedRuns::Memory(buffered) => Ok(SortedCursor(CursorState::Memory(buffered, 0))),
            SortedRuns::Disk { file, runs } => {
                let read_bytes = (TOTAL_READ_BYTES / runs.len()).clamp(READ_BYTES_MIN, READ_BYTES);
                let runs = runs.iter().map(|run| RunReader::new(file, run.clone(), read_bytes)).collect();
                let mut merge = RunMerger { runs, heap: BinaryHeap::new(), is_top_returned: false };
                for (number, run) in merge.runs.iter_mut().enumerate() {
                    if run.advance()? {
                        merge.heap.push(Reverse(HeapEntry { key: run.record().0.to_vec(), run: number }));
                    }
                }
                Ok(SortedCursor(CursorState::Disk(merge)))
            }
        }
    }
}

pub struct SortedCursor<'a>(CursorState<'a>);

enum CursorState<'a> {
    /// The records in memory, and the index of the next one.
    Memory(&'a SortBuffer, usize),
    Disk(RunMerger<'a>),
}

impl SortedCursor<'_> {
    /// Returns the next record. It is valid until the next call.
    pub fn next(&mut self) -> io::Result<Option<RecordRef<'_>>> {
        match &mut self.0 {
            CursorState::Memory(buffered, next) => {
                let span = buffered.spans.get(*next);
                *next += 1;
                Ok(span.map(|span| buffered.record(*span)))
            }
            CursorState::Disk(merge) => merge.next(),
        }
    }
}

/// A merge of all runs, by the next key of each.
struct RunMerger<'a> {
    runs: Vec<RunReader<'a>>,
    heap: BinaryHeap<Reverse<HeapEntry>>,
    /// True when the record at the top of the heap has been returned.
    is_top_returned: bool,
}

/// The next key of a run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HeapEntry {
    key: Vec<u8>,
    run: usize,
}

impl RunMerger<'_> {
    fn next(&mut self) -> io::Result<Option<RecordRef<'_>>> {
        if std::mem::replace(&mut self.is_top_returned, true)
            && let Some(mut head) = self.heap.peek_mut()
        {
            let run = &mut self.runs[head.0.run];
            if run.advance()? {
                run.record().0.clone_into(&mut head.0.key);
            } else {
                PeekMut::pop(head);
            }
        }
        Ok(self.heap.peek().map(|Reverse(head)| self.runs[head.run].record()))
    }
}

/// A buffered reader of one run.
struct RunReader<'a> {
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

impl<'a> RunReader<'a> {
    fn new(file: &'a File, rest: Range<u64>, read_bytes: usize) -> Self {
        RunReader { file, rest, buffer: Vec::new(), read_bytes, at: 0, key_bytes: 0, value_bytes: 0 }
    }

    fn record(&self) -> RecordRef<'_> {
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
        self.fill_buffer(RECORD_HEADER_BYTES)?;
        let length = |at: usize| {
            let bytes = self.buffer[at..at + 4].try_into().expect("four bytes");
            u32::from_le_bytes(bytes) as usize
        };
        let (key_bytes, value_bytes) = (length(self.at), length(self.at + 4));
        self.at += RECORD_HEADER_BYTES;
        self.fill_buffer(key_bytes + value_bytes)?;
        (self.key_bytes, self.value_bytes) = (key_bytes, value_bytes);
        Ok(true)
    }

    /// Makes sure that the buffer has at least `bytes` bytes from `at` on.
    fn fill_buffer(&mut self, bytes: usize) -> io::Result<()> {
        let available = self.buffer.len() - self.at;
        if available >= bytes {
            return Ok(());
        }
        self.buffer.drain(..self.at);
        self.at = 0;
        // Shrinks the buffer: there may be hundreds of runs, and each may have had one large record.
        let wanted = self.read_bytes.max(bytes);
        self.buffer.shrink_to(wanted);
        let left = usize::try_from(self.rest.end - self.rest.start).unwrap_or(usize::MAX);
        let more = (wanted - available).min(left);
        self.buffer.reserve_exact(more);
        self.buffer.resize(available + more, 0);
        self.file.read_exact_at(&mut self.buffer[available..], self.rest.start)?;
        self.rest.start += more as u64;
        if available + more < bytes {
            return Err(io::Error::other("the temporary sort file is truncated"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(sorted: &SortedRecords) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (mut records, mut read) = (sorted.records().unwrap(), Vec::new());
        while let Some((key, value)) = records.next().unwrap() {
            read.push((key.to_vec(), value.to_vec()));
        }
        read
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn records_are_sorted_and_rereadable_for_any_run_size(
            records in prop::collection::btree_map(prop::collection::vec(any::<u8>(), 0..4), 0..300_usize, 0..60),
            run_bytes_max in 1..2_000_usize,
            step in 1..60_usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut sorter = ExternalSorter::with_run_bytes(dir.path(), run_bytes_max);
            // Some values are longer than one read.
            let expected: Vec<(Vec<u8>, Vec<u8>)> =
                records.into_iter().map(|(key, size)| (key, vec![b'v'; size * size])).collect();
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
