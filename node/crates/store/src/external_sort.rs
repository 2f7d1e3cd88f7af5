//! An external merge sort, for records that do not fit into memory.
//!
//! etcd keeps the history in revision order, and this store keeps it in key order. Snapshots and hashes need the other
//! order. An [`ExternalSorter`] sorts as many records as fit into memory, writes them to a file as one run, and
//! continues. [`SortedRecords`] merges the runs, as often as needed. The file is unlinked, so a crash leaves nothing
//! behind.
//!
//! Each record is written once, unless there are more runs than one merge can read. Then some runs are merged first,
//! and no more than that takes.
//!
//! On a small disk, the file takes about as much space as a store with the same records. Runs are compressed in blocks.
//! Records that resemble their neighbours compress only once they are in one run, so the runs are merged early when
//! the disk gets full.
//!
//! ```text
//! block    stored length u32, length u32, LZ4 of whole records; the records themselves if the two lengths are equal
//! record   key length u32, value length u32, key, value
//! ```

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
use kuorum_base::files::{disk_reserve, removal};
use rustix::fs::{FallocateFlags, fallocate};

/// The memory of a sorter beside a server: about 16 MiB. One pass sorts 8 GiB, the largest store that etcd advises.
const PACED_LIMITS: SortLimits =
    SortLimits { first_run_bytes: 16 << 20, run_bytes_max: 16 << 20, runs_max: 512, cached_bytes_max: 2 << 30 };
/// The memory of a sorter that has the machine to itself: about 64 MiB. One pass sorts 118 GiB.
const UNPACED_LIMITS: SortLimits = SortLimits { run_bytes_max: 64 << 20, runs_max: 2_048, ..PACED_LIMITS };
/// The size of a run doubles after each this many runs, up to its bound. So only a large sort takes more memory.
const RUNS_PER_SIZE: usize = 128;
/// The bytes of records at which a block ends.
const BLOCK_BYTES: usize = 32 << 10;
/// The bytes that are written between two checks of the free space.
const CHECKED_BYTES: u64 = 1 << 20;
/// A paced sorter syncs its file in steps of this size, as a garbage collection does. With steps of 256 KiB, a snapshot
/// under load spent half of its time in syncs.
const SYNC_BYTES: u64 = 2 << 20;
/// An early merge waits until the other runs have the size of the first, divided by this. That bounds the repeated
/// work.
const MERGE_DIVISOR: u64 = 4;
/// A run that is read for the last time is freed in this many steps.
const FREE_STEPS: u64 = 16;
const LENGTH_BYTES: usize = 4;
const BLOCK_HEADER_BYTES: usize = 2 * LENGTH_BYTES;
/// A sorter stores this many blocks uncompressed after one that did not shrink enough.
const PLAIN_BLOCKS_MAX: u32 = 15;
/// It does so while the disk has this much free, and twice the size of the file.
const PLAIN_FREE_BYTES_MIN: u64 = 1 << 30;
/// While the file is in the page cache, a block must shrink by half for its compression to pay.
const CACHED_SAVING_DIVISOR: usize = 2;
/// A larger file is written to the disk and read back, so an eighth pays.
const UNCACHED_SAVING_DIVISOR: usize = 8;
/// The prefix of the temporary file's name, which exists only briefly.
pub const FILE_PREFIX: &str = "sorting.";

/// Takes records in any order. No two records may have the same key.
pub struct ExternalSorter {
    dir: PathBuf,
    buffered: SortBuffer,
    limits: SortLimits,
    pace: SyncMode,
    runs: Vec<Run>,
}

#[derive(Clone, Copy)]
struct SortLimits {
    /// The bytes of records in memory before they become a run: at first, and at most.
    first_run_bytes: usize,
    run_bytes_max: usize,
    /// The most runs of one merge. It holds a block of each in memory.
    runs_max: usize,
    /// The size up to which the file is expected to stay in the page cache.
    cached_bytes_max: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncMode {
    /// The file is synced in small steps, so that its write-back does not stall a WAL.
    Paced,
    Unpaced,
}

/// Sorted records in a part of a file.
struct Run {
    file: Arc<UnlinkedFile>,
    part: Range<u64>,
}

/// Appends one run to a file.
struct RunWriter<'a> {
    dir: &'a Path,
    file: Arc<UnlinkedFile>,
    written: Range<u64>,
    /// The offset up to which the disk was found to have space.
    checked: u64,
    /// Space for the header, and the records of the next block.
    block: Vec<u8>,
    /// Scratch space.
    compressed: Vec<u8>,
    /// The blocks to store before the next attempt to compress. `None` if every block gets one.
    plain_blocks: Option<u32>,
    /// A block has shrunk enough if it has lost its size, divided by this.
    saving_divisor: usize,
    pace: SyncMode,
}

/// Records in one buffer, with their positions.
#[derive(Default)]
struct SortBuffer {
    bytes: Vec<u8>,
    spans: Vec<RecordSpan>,
}

#[derive(Clone, Copy)]
struct RecordSpan {
    /// The first bytes in which the keys of the buffer differ. Most comparisons need no more, which saves cache misses.
    head: [u8; 8],
    start: u32,
    key_bytes: u32,
    value_bytes: u32,
}

/// All records in key order.
pub struct SortedRecords(SortedRuns);

enum SortedRuns {
    Memory(SortBuffer),
    Disk(Vec<Run>),
}

/// A record's key and value.
pub type RecordRef<'a> = (&'a [u8], &'a [u8]);

impl ExternalSorter {
    /// Makes a sorter. It creates its file in `dir` once it needs one.
    pub fn new(dir: &Path) -> Self {
        Self::with_limits(dir, PACED_LIMITS)
    }

    /// A sorter for work beside which no member serves. Its file is never synced, so it may never reach the disk.
    pub fn unpaced(dir: &Path) -> Self {
        Self { pace: SyncMode::Unpaced, ..Self::with_limits(dir, UNPACED_LIMITS) }
    }

    /// The directory of the file.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn with_limits(dir: &Path, limits: SortLimits) -> Self {
        Self { dir: dir.to_owned(), buffered: SortBuffer::default(), limits, pace: SyncMode::Paced, runs: Vec::new() }
    }

    /// Adds a record. Its value is the concatenation of the parts in `value`.
    pub fn push(&mut self, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        if self.buffered.memory_bytes() >= self.limits.run_bytes(self.runs.len()) {
            self.write_run()?;
            if self.crowds_disk() {
                self.merge_down_to(1)?;
            }
        }
        let length = |bytes: usize| u32::try_from(bytes).map_err(|_| io::Error::other("a record exceeds 4 GiB"));
        let start = length(self.buffered.bytes.len())?;
        self.buffered.bytes.extend_from_slice(key);
        value.iter().for_each(|part| self.buffered.bytes.extend_from_slice(part));
        let value_bytes = length(value.iter().map(|part| part.len()).sum())?;
        self.buffered.spans.push(RecordSpan { head: [0; 8], start, key_bytes: length(key.len())?, value_bytes });
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<SortedRecords> {
        if self.runs.is_empty() {
            self.buffered.sort();
            return Ok(SortedRecords(SortedRuns::Memory(self.buffered)));
        }
        self.write_run()?;
        self.buffered = SortBuffer::default();
        self.merge_down_to(self.limits.runs_max)?;
        Ok(SortedRecords(SortedRuns::Disk(self.runs)))
    }

    /// Writes the buffered records after the last run.
    fn write_run(&mut self) -> io::Result<()> {
        let (file, end) = match self.runs.last() {
            Some(last) => (Arc::clone(&last.file), last.part.end),
            None => (unlinked_file(&self.dir)?, 0),
        };
        self.buffered.sort();
        let mut run = RunWriter::new(self, file, end);
        self.buffered.spans.iter().try_for_each(|span| run.push(self.buffered.record(*span)))?;
        let run = run.finish()?;
        self.runs.push(run);
        self.buffered.bytes.clear();
        self.buffered.spans.clear();
        Ok(())
    }

    /// Whether the later runs have taken half of the space that the first left.
    fn crowds_disk(&self) -> bool {
        let Some((first, others)) = self.runs.split_first() else { return false };
        disk_bytes(others) > disk_reserve::available_bytes(&self.dir).max(first.bytes() / MERGE_DIVISOR)
    }

    /// Merges the oldest runs until this many are left. A merged run counts as the newest.
    fn merge_down_to(&mut self, count: usize) -> io::Result<()> {
        while self.runs.len() > count {
            let merged_count = (self.runs.len() - count + 1).min(self.limits.runs_max);
            let mut records = RunMerger::new(&self.runs[..merged_count], Reading::Last)?;
            let mut run = RunWriter::new(self, unlinked_file(&self.dir)?, 0);
            while let Some(record) = records.next()? {
                run.push(record)?;
            }
            let run = run.finish()?;
            self.runs.drain(..merged_count);
            self.runs.push(run);
        }
        Ok(())
    }
}

impl SortLimits {
    /// The size of the run that follows this many.
    fn run_bytes(self, runs: usize) -> usize {
        let doublings_max = (self.run_bytes_max / self.first_run_bytes).ilog2() as usize;
        self.first_run_bytes << (runs / RUNS_PER_SIZE).min(doublings_max)
    }
}

impl Run {
    fn bytes(&self) -> u64 {
        self.part.end - self.part.start
    }
}

fn disk_bytes(runs: &[Run]) -> u64 {
    runs.iter().map(Run::bytes).sum()
}

impl<'a> RunWriter<'a> {
    /// Begins a run of this sorter at the offset `end`.
    fn new(sorter: &'a ExternalSorter, file: Arc<UnlinkedFile>, end: u64) -> Self {
        let ExternalSorter { dir, pace, runs, limits, .. } = sorter;
        let is_cached = disk_bytes(runs) <= limits.cached_bytes_max;
        let may_skip = disk_reserve::available_bytes(dir) >= PLAIN_FREE_BYTES_MIN + 2 * disk_bytes(runs);
        Self {
            dir,
            file,
            written: end..end,
            checked: end,
            block: vec![0; BLOCK_HEADER_BYTES],
            compressed: Vec::new(),
            plain_blocks: may_skip.then_some(0),
            saving_divisor: if is_cached { CACHED_SAVING_DIVISOR } else { UNCACHED_SAVING_DIVISOR },
            pace: *pace,
        }
    }

    fn push(&mut self, (key, value): RecordRef<'_>) -> io::Result<()> {
        for part in [key, value] {
            self.block.extend_from_slice(&length_of(part)?.to_le_bytes());
        }
        self.block.extend_from_slice(key);
        self.block.extend_from_slice(value);
        if self.block.len() >= BLOCK_BYTES { self.write_block() } else { Ok(()) }
    }

    fn write_block(&mut self) -> io::Result<()> {
        let length = length_of(&self.block[BLOCK_HEADER_BYTES..])?;
        let stored = match self.compress()? {
            Some(bytes) => &mut self.compressed[..BLOCK_HEADER_BYTES + bytes],
            None => &mut self.block[..],
        };
        let stored_length = length_of(&stored[BLOCK_HEADER_BYTES..])?;
        stored[..BLOCK_HEADER_BYTES]
            .copy_from_slice([stored_length.to_le_bytes(), length.to_le_bytes()].as_flattened());
        let end = self.written.end + stored.len() as u64;
        if end > self.checked {
            self.checked = end + CHECKED_BYTES;
            disk_reserve::check(self.dir, self.checked - self.written.end)?;
        }
        self.file.write_all_at(stored, self.written.end)?;
        if self.pace == SyncMode::Paced && end / SYNC_BYTES > self.written.end / SYNC_BYTES {
            self.file.sync_data()?;
        }
        self.written.end = end;
        self.block.truncate(BLOCK_HEADER_BYTES);
        throttle::pause_if_due();
        Ok(())
    }

    /// Compresses the block's records into the scratch space, behind a header. Returns their size, if that is a saving.
    fn compress(&mut self) -> io::Result<Option<usize>> {
        if let Some(left @ 1..) = &mut self.plain_blocks {
            *left -= 1;
            return Ok(None);
        }
        let records = &self.block[BLOCK_HEADER_BYTES..];
        self.compressed.resize(BLOCK_HEADER_BYTES + lz4_flex::block::get_maximum_output_size(records.len()), 0);
        let bytes = lz4_flex::block::compress_into(records, &mut self.compressed[BLOCK_HEADER_BYTES..])
            .map_err(io::Error::other)?;
        if bytes > records.len() - records.len() / self.saving_divisor {
            self.plain_blocks = self.plain_blocks.and(Some(PLAIN_BLOCKS_MAX));
        }
        Ok((bytes < records.len()).then_some(bytes))
    }

    fn finish(mut self) -> io::Result<Run> {
        if self.block.len() > BLOCK_HEADER_BYTES {
            self.write_block()?;
        }
        Ok(Run { file: self.file, part: self.written })
    }
}

fn length_of(bytes: &[u8]) -> io::Result<u32> {
    u32::try_from(bytes.len()).map_err(|_| io::Error::other("a record exceeds 4 GiB"))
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
        let key = |span: &RecordSpan| self.record(*span).0;
        let mut common = spans.first().map_or(&[][..], key);
        for other in spans.iter().map(key) {
            if !other.starts_with(common) {
                common = &common[..common.iter().zip(other).take_while(|(one, other)| one == other).count()];
            }
        }
        for span in &mut spans {
            let rest = &key(span)[common.len()..];
            span.head.iter_mut().zip(rest).for_each(|(head, byte)| *head = *byte);
        }
        let head = |span: &RecordSpan| u64::from_be_bytes(span.head);
        spans.sort_unstable_by(|one, other| head(one).cmp(&head(other)).then_with(|| key(one).cmp(key(other))));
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

fn unlinked_file(dir: &Path) -> io::Result<Arc<UnlinkedFile>> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let path = dir.join(format!("{FILE_PREFIX}{}.{number}", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(Arc::new(UnlinkedFile(Arc::new(file))))
}

impl SortedRecords {
    /// Returns a new cursor at the first record.
    pub fn records(&self) -> io::Result<SortedCursor<'_>> {
        self.cursor(Reading::Repeatable)
    }

    /// Returns the last cursor. It frees the disk space of the records that it has passed, so their copy can take that
    /// space.
    pub fn drain(&mut self) -> io::Result<SortedCursor<'_>> {
        self.cursor(Reading::Last)
    }

    fn cursor(&self, reading: Reading) -> io::Result<SortedCursor<'_>> {
        Ok(SortedCursor(match &self.0 {
            SortedRuns::Memory(buffered) => CursorState::Memory(buffered, 0),
            SortedRuns::Disk(runs) => CursorState::Disk(RunMerger::new(runs, reading)?),
        }))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    Repeatable,
    Last,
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

impl<'a> RunMerger<'a> {
    fn new(runs: &'a [Run], reading: Reading) -> io::Result<Self> {
        let runs = runs.iter().map(|run| RunReader::new(&run.file, run.part.clone(), reading)).collect();
        let mut merge = Self { runs, heap: BinaryHeap::new(), is_top_returned: false };
        for (number, run) in merge.runs.iter_mut().enumerate() {
            if run.advance()? {
                merge.heap.push(Reverse(HeapEntry { key: run.record().0.to_vec(), run: number }));
            }
        }
        Ok(merge)
    }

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

/// Reads one run, block by block.
struct RunReader<'a> {
    file: &'a File,
    run: Range<u64>,
    /// The offset of the next block.
    offset: u64,
    /// The offset up to which the run is freed. `None` if it will be read again.
    freed: Option<u64>,
    block: Vec<u8>,
    /// The current record's key and value, in the block.
    key: Range<usize>,
    value: Range<usize>,
}

impl<'a> RunReader<'a> {
    fn new(file: &'a File, run: Range<u64>, reading: Reading) -> Self {
        let freed = (reading == Reading::Last).then_some(run.start);
        RunReader { file, offset: run.start, run, freed, block: Vec::new(), key: 0..0, value: 0..0 }
    }

    fn record(&self) -> RecordRef<'_> {
        (&self.block[self.key.clone()], &self.block[self.value.clone()])
    }

    /// Moves to the next record. Returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        let mut at = self.value.end;
        if at == self.block.len() {
            if self.offset >= self.run.end {
                return Ok(false);
            }
            self.read_block()?;
            at = 0;
        }
        let length = |at: usize| {
            let bytes = self.block.get(at..).and_then(<[u8]>::first_chunk::<LENGTH_BYTES>);
            bytes.map(|bytes| u32::from_le_bytes(*bytes) as usize).ok_or_else(corrupt)
        };
        let (key_bytes, value_bytes, start) = (length(at)?, length(at + LENGTH_BYTES)?, at + 2 * LENGTH_BYTES);
        self.key = start..start + key_bytes;
        self.value = self.key.end..self.key.end + value_bytes;
        if self.value.end <= self.block.len() { Ok(true) } else { Err(corrupt()) }
    }

    fn read_block(&mut self) -> io::Result<()> {
        let mut header = [[0; LENGTH_BYTES]; 2];
        self.file.read_exact_at(header.as_flattened_mut(), self.offset)?;
        let [stored_bytes, bytes] = header.map(|length| u32::from_le_bytes(length) as usize);
        let stored_at = self.offset + BLOCK_HEADER_BYTES as u64;
        self.offset = stored_at + stored_bytes as u64;
        self.block.resize(bytes, 0);
        self.block.shrink_to(4 * BLOCK_BYTES);
        if stored_bytes == bytes {
            self.file.read_exact_at(&mut self.block, stored_at)?;
        } else {
            let mut compressed = vec![0; stored_bytes];
            self.file.read_exact_at(&mut compressed, stored_at)?;
            if lz4_flex::block::decompress_into(&compressed, &mut self.block).ok() != Some(bytes) {
                return Err(corrupt());
            }
        }
        let Range { start, end } = self.run;
        if self.freed.is_some_and(|freed| self.offset >= end.min(freed + (end - start) / FREE_STEPS)) {
            // Best effort: a file system without holes frees the file when it is closed.
            fallocate(self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, self.offset - start)
                .ok();
            self.freed = Some(self.offset);
        }
        Ok(())
    }
}

fn corrupt() -> io::Error {
    io::Error::other("the temporary sort file is corrupt")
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

    /// A sorter whose runs do not grow.
    fn small_sorter(dir: &Path, run_bytes: usize, runs_max: usize) -> ExternalSorter {
        let limits = SortLimits { first_run_bytes: run_bytes, run_bytes_max: run_bytes, runs_max, ..PACED_LIMITS };
        ExternalSorter::with_limits(dir, limits)
    }

    /// The bytes that this thread has passed to `write`.
    fn written_bytes() -> usize {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
    }

    #[test]
    fn only_the_runs_that_are_too_many_are_written_again() {
        const VALUE_BYTES: usize = 1_000;
        let written_runs = |runs: u32| {
            let (dir, before) = (tempfile::tempdir().unwrap(), written_bytes());
            let mut sorter = ExternalSorter { pace: SyncMode::Unpaced, ..small_sorter(dir.path(), 1, 8) };
            let noise = crate::storage::tests::Noise(1).bytes(runs as usize * VALUE_BYTES);
            for (key, value) in (0..runs).rev().zip(noise.chunks(VALUE_BYTES)) {
                sorter.push(&key.to_be_bytes(), &[value]).unwrap();
            }
            let sorted = sorter.finish().unwrap();
            assert!(matches!(&sorted.0, SortedRuns::Disk(runs) if runs.len() == 8));
            assert!(read(&sorted).into_iter().map(|(key, _)| key).eq((0..runs).map(u32::to_be_bytes)));
            (written_bytes() - before) / (2 * LENGTH_BYTES + size_of::<u32>() + VALUE_BYTES)
        };
        assert_eq!([8, 9, 20, 64].map(written_runs), [8, 9 + 2, 20 + 14, 2 * 64]);
    }

    #[test]
    fn a_file_beyond_the_page_cache_is_compressed_for_a_smaller_saving() {
        const VALUE_BYTES: usize = 15_000;
        const NOISE_BYTES: usize = 9_000;
        const RECORDS: usize = 1_000;
        let dir = tempfile::tempdir().unwrap();
        let mut sorter = small_sorter(dir.path(), 1 << 20, 512);
        sorter.limits.cached_bytes_max = 0;
        let noise = crate::storage::tests::Noise(1).bytes(RECORDS * NOISE_BYTES);
        for (key, noise) in noise.chunks(NOISE_BYTES).enumerate() {
            sorter.push(&key.to_be_bytes(), &[noise, &[b' '; VALUE_BYTES - NOISE_BYTES]]).unwrap();
        }
        let percent = disk_bytes(&sorter.runs) * 100 / (RECORDS * VALUE_BYTES) as u64;
        assert!(percent < 70, "{percent}%");
        assert_eq!(read(&sorter.finish().unwrap()).len(), RECORDS);
    }

    #[test]
    fn a_restore_of_100_gib_writes_each_record_once() {
        let bytes = |limits: SortLimits| (0..limits.runs_max).map(|runs| limits.run_bytes(runs)).sum::<usize>();
        assert_eq!([PACED_LIMITS, UNPACED_LIMITS].map(|limits| bytes(limits) >> 30), [8, 118]);
    }

    #[test]
    fn merged_runs_are_compressed_and_a_drain_frees_them() {
        use std::os::unix::fs::MetadataExt as _;

        const RECORDS: u32 = 1_030;
        let dir = tempfile::tempdir().unwrap();
        let mut sorter = small_sorter(dir.path(), 1, 512);
        let value = crate::storage::tests::Noise(1).bytes(1_000);
        (0..RECORDS).rev().for_each(|key| sorter.push(&key.to_be_bytes(), &[&value]).unwrap());
        sorter.merge_down_to(1).unwrap();
        let file = sorter.runs[0].file.try_clone().unwrap();
        let mut sorted = sorter.finish().unwrap();
        let blocks = file.metadata().unwrap().blocks();
        assert!(blocks * 512 < u64::from(RECORDS) * 100, "{blocks} blocks");
        let mut records = sorted.drain().unwrap();
        for key in 0..RECORDS {
            assert_eq!(records.next().unwrap(), Some((&key.to_be_bytes()[..], &value[..])));
        }
        assert!(records.next().unwrap().is_none() && file.metadata().unwrap().blocks() < blocks);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn records_are_sorted_and_rereadable_for_any_run_size(
            records in prop::collection::btree_map(prop::collection::vec(0..5_u8, 0..4), 0..300_usize, 0..60),
            run_bytes in 1..2_000_usize,
            runs_max in 2..40_usize,
            step in 1..60_usize,
            is_paced: bool,
            common_bytes in 0..12_usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let pace = if is_paced { SyncMode::Paced } else { SyncMode::Unpaced };
            let mut sorter = ExternalSorter { pace, ..small_sorter(dir.path(), run_bytes, runs_max) };
            // Some values are longer than one block, and some do not compress.
            let noise = crate::storage::tests::Noise(1).bytes(300 * 300);
            let value =
                |size: usize| if size % 3 == 1 { noise[..size * size].to_vec() } else { vec![b'v'; size * size] };
            // Keys with the same first byte differ only after many more.
            let key = |key: Vec<u8>| {
                let (first, rest) = key.split_at(key.len().min(1));
                [b"common", first, &vec![0; first.len() * common_bytes], rest].concat()
            };
            let expected: Vec<(Vec<u8>, Vec<u8>)> =
                records.into_iter().map(|(bytes, size)| (key(bytes), value(size))).collect();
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
