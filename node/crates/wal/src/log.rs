//! The writer of the WAL: appends and syncs records, rotates segments and releases old ones. `segment` describes the
//! format.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::warn;

use super::record::Encoder;
use super::recovery::{self, EntryLimit, ReadSegment, Recovered, SkippedItem};
use super::segment::{SegmentName, TMP_NAME};
use super::segment_file::SegmentFile;
use super::synced_end::{END_NAME, EndFile, SyncedEnd};
use super::{
    Disk, DiskFile, EntryKind, HardState, Index, LogEntry, LogError, Metadata, Position, Reader, SnapshotMark,
};

/// The default segment size. etcd's segments have 64 MB too.
const SEGMENT_BYTES: u64 = 64 << 20;
/// A disk with spare space for fewer segments than this is short of space. Its segments are smaller by the divisor. So
/// little is preallocated there, and the WAL can be released in small steps.
const SPARE_SEGMENTS_MIN: u64 = 4;
const SMALL_SEGMENT_DIVISOR: u64 = 8;
/// The most bytes of a WAL with the default options that [`Log::shrink`] leaves, unless much is written meanwhile.
pub const SHRUNK_BYTES_MAX: u64 = 2 * SEGMENT_BYTES / SMALL_SEGMENT_DIVISOR;
/// Bytes after the last record that are zero-filled at a time.
pub const ZERO_FILL_BYTES: u64 = 192 << 10;
/// The largest mean size of the batches for which that is done. It saves each sync one to three blocks of metadata, and
/// writes each batch twice. 100 clients that put 256 bytes stay below it, and those that put 1 KB exceed it.
const ZERO_FILL_BATCH_BYTES_MAX: usize = 20 << 10;
/// The number of recent batches that the mean stands for.
const MEAN_BATCHES: usize = 16;
/// The largest WAL that is retained for lagging members. Each start of this member reads all of it.
const RETAINED_BYTES_MAX: u64 = 8 << 30;
/// Segments that one release removes at most. Each takes a sync of the directory, and appends wait for that.
const RELEASED_MAX: usize = 32;
/// Capacity that the buffer keeps between appends. A larger append frees its memory afterwards.
const BUFFER_BYTES_KEPT: usize = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// The WAL starts a new segment when the last one has reached this size, or a part of it on a disk that is short of
    /// space.
    pub segment_bytes: u64,
    /// etcd's `--unsafe-no-fsync`. A power cut may then lose acknowledged writes.
    pub unsafe_no_fsync: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: SEGMENT_BYTES, unsafe_no_fsync: false }
    }
}

impl LogOptions {
    fn small_segment_bytes(&self) -> u64 {
        self.segment_bytes / SMALL_SEGMENT_DIVISOR
    }

    fn is_short_of_space(&self, disk: &dyn Disk) -> bool {
        disk.left_bytes() / SPARE_SEGMENTS_MIN < self.segment_bytes
    }

    /// The size of a segment that begins on this disk now.
    fn segment_bytes_on(&self, disk: &dyn Disk) -> u64 {
        if self.is_short_of_space(disk) { self.small_segment_bytes() } else { self.segment_bytes }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppendStats {
    pub bytes: u64,
    /// One position for each entry of the call.
    pub positions: Vec<Position>,
    /// 0 when the call did not sync.
    pub sync_seconds: f64,
}

/// The state of the bytes at and after the end of the WAL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TailState {
    Synced,
    Unsynced,
    /// A write failed midway, and its bytes are not truncated yet.
    Dirty,
    /// A sync failed, so the state on disk is unknown.
    Unknown,
}

pub struct Log {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    metadata: Metadata,
    reader: Reader,
    /// The last segment.
    segment: Arc<SegmentFile>,
    /// The offset of the last append in it.
    last_write: u64,
    end_file: EndFile,
    /// The offset from which the last segment is full.
    full_at: u64,
    /// The file is zero-filled up to this offset.
    filled: u64,
    /// The moving average of the batch size.
    mean_batch_bytes: usize,
    /// The crc that the next record continues.
    chain: u32,
    tail: TailState,
    hard_state: HardState,
    last_index: Index,
    mark_index: Index,
    /// The segment that holds the newest mark. Recovery needs it.
    mark_sequence: u64,
    /// Entries up to this index are released. Their segments may still exist.
    released: Index,
    encoder: Encoder,
}

impl Log {
    /// Whether the directory holds a WAL, even a corrupt one.
    pub fn exists(disk: &dyn Disk) -> Result<bool, LogError> {
        let names = disk.list().map_err(|source| LogError::io("list", ".", 0, source))?;
        Ok(names.iter().any(|name| SegmentName::parse(name).is_some()))
    }

    /// Creates a WAL, which is durable on return. Fails if the directory already holds one.
    pub fn create(disk: Arc<dyn Disk>, metadata: Metadata, options: LogOptions) -> Result<Self, LogError> {
        let names = disk.list().map_err(|source| LogError::io("list", ".", 0, source))?;
        if let Some(name) = names.iter().find(|name| SegmentName::parse(name).is_some()) {
            return Err(LogError::Exists { file: name.clone() });
        }
        // An earlier WAL may have left it.
        remove(&*disk, END_NAME)?;
        let mut encoder = Encoder::default();
        encoder.start(0);
        encoder.crc();
        encoder.metadata(&metadata);
        encoder.snapshot(&SnapshotMark::default());
        let name = SegmentName { sequence: 0, first_index: Index::new(0) };
        let full_at = options.segment_bytes_on(&*disk);
        let first = NewSegment { name: &name, preallocated_bytes: full_at, header: &encoder.buffer };
        let file = create_segment(&*disk, &options, first)?;
        let segment = SegmentFile::new(name, file, encoder.buffer.len() as u64);
        let mut log = Self {
            last_write: segment.end(),
            end_file: EndFile::Closed,
            full_at,
            filled: 0,
            mean_batch_bytes: 0,
            chain: encoder.chain,
            reader: Reader::new(Arc::clone(&disk), BTreeMap::from([(0, Arc::clone(&segment))])),
            tail: TailState::Synced,
            hard_state: HardState::default(),
            last_index: Index::new(0),
            mark_index: Index::new(0),
            mark_sequence: 0,
            released: Index::new(0),
            disk,
            options,
            metadata,
            segment,
            encoder,
        };
        log.record_end();
        Ok(log)
    }

    /// Reads the content of a WAL without changing anything.
    pub fn read(disk: &dyn Disk) -> Result<Recovered, LogError> {
        recovery::recover_whole(disk).map(|(resume, _)| resume.recovered)
    }

    /// Reads a WAL without changing anything. Of the entries up to `applied`, the result holds only the newest that fit
    /// into `bytes_max`. Unlike [`Log::read`], it accepts a WAL that has lost its end.
    pub fn read_behind(disk: &dyn Disk, applied: Index, bytes_max: u64) -> Result<Recovered, LogError> {
        Self::read_visiting(disk, applied, bytes_max, &mut |_| {})
    }

    /// Like [`Log::read_behind`], and calls `visit` with everything that the result leaves out.
    pub fn read_visiting(
        disk: &dyn Disk,
        applied: Index,
        bytes_max: u64,
        visit: &mut dyn FnMut(SkippedItem<'_>),
    ) -> Result<Recovered, LogError> {
        recovery::recover(disk, Some(EntryLimit { applied, bytes_max, visit, is_live: false }))
            .map(|resume| resume.recovered)
    }

    /// Opens the WAL for appending. Truncates a torn tail. Refuses a corrupt WAL, and then changes nothing.
    pub fn open(disk: Arc<dyn Disk>, options: LogOptions) -> Result<(Self, Recovered), LogError> {
        let (resume, doubt) = recovery::recover_whole(&*disk)?;
        let ReadSegment { name, file, end } = resume.last_segment();
        if let Some(doubt) = doubt {
            warn!("the end of the WAL is in doubt", reason = doubt.text(), segment = name.to_string(), offset = *end);
            // Without the torn record, the next start would find more to be missing. The next sync records the new end.
            remove(&*disk, END_NAME)?;
            disk.sync_dir().map_err(|source| LogError::io("sync directory", END_NAME, 0, source))?;
        }
        let (end, torn) = (*end, resume.recovered.torn_tail.as_ref());
        recovery::clean_tail(&**file, &name.to_string(), resume.synced, end, torn)?;
        let size = file.size().map_err(|source| LogError::io("size", &name.to_string(), 0, source))?;
        let full_at = size.clamp(options.segment_bytes_on(&*disk), options.segment_bytes);
        let is_reserved = end >= full_at || preallocate_rest(&**file, size, full_at)?;
        let in_use = |ReadSegment { name, file, end }: ReadSegment| (name.sequence, SegmentFile::new(name, file, end));
        let segments: BTreeMap<_, _> = resume.segments.into_iter().map(in_use).collect();
        let log = Self {
            segment: Arc::clone(segments.values().next_back().ok_or(LogError::Missing)?),
            reader: Reader::new(Arc::clone(&disk), segments),
            disk,
            options,
            metadata: resume.recovered.metadata,
            last_write: end,
            end_file: EndFile::Closed,
            full_at,
            // On a full disk, the remaining space is for records and not for zero-filling.
            filled: if is_reserved { 0 } else { u64::MAX },
            mean_batch_bytes: 0,
            chain: resume.chain,
            tail: TailState::Synced,
            hard_state: resume.recovered.hard_state,
            last_index: resume.last_index,
            mark_index: resume.recovered.snapshot.index,
            mark_sequence: resume.mark_sequence,
            released: Index::new(0),
            encoder: Encoder::default(),
        };
        Ok((log, resume.recovered))
    }

    /// Appends the entries and then the hard state in one write. Syncs if `sync` is set.
    ///
    /// The first entry replaces the entry of the same index and all later ones. After a failed write (`is_no_space`)
    /// the WAL is unchanged, and the caller may retry. After a failed sync the state on disk is unknown, so every later
    /// call returns `Stopped`.
    pub fn append(
        &mut self,
        entries: &[LogEntry],
        hard_state: Option<&HardState>,
        sync: bool,
    ) -> Result<AppendStats, LogError> {
        self.prepare_append()?;
        self.start_batch();
        let sequence = self.sequence();
        let mut positions = Vec::with_capacity(entries.len());
        for entry in entries {
            let (start, chain) = (self.encoder.buffer.len(), self.encoder.chain);
            self.encoder.entry(entry);
            positions.push(Position::of(sequence, self.end() + start as u64, chain, self.encoder.buffer.len() - start));
        }
        if let Some(state) = hard_state {
            self.encoder.state(state);
        }
        let bytes = self.write_batch()?;
        self.hard_state = hard_state.copied().unwrap_or(self.hard_state);
        self.last_index = entries.last().map_or(self.last_index, |entry| entry.index);
        let sync_seconds = if sync { self.sync()? } else { 0.0 };
        Ok(AppendStats { bytes, positions, sync_seconds })
    }

    /// Makes all appended records durable. Returns the seconds that it took.
    pub fn sync(&mut self) -> Result<f64, LogError> {
        // The OS reports a failure once. It may have dropped the pages, and a second sync would succeed.
        if self.tail == TailState::Unknown {
            return Err(LogError::Stopped);
        }
        if self.options.unsafe_no_fsync || self.tail == TailState::Synced {
            return Ok(0.0);
        }
        let synced = self.segment.locked().sync();
        match synced {
            Ok(took) => {
                self.tail = TailState::Synced;
                self.record_end();
                Ok(took.as_secs_f64())
            }
            Err(source) => {
                self.tail = TailState::Unknown;
                Err(LogError::io("sync", &self.name(), self.end(), source))
            }
        }
    }

    /// Records that the state machine holds everything up to the mark. The caller must have made that durable first.
    ///
    /// A hard state goes with the mark and confirms it. Recovery trusts only marks at or below the commit index,
    /// and the commit index on disk may lag behind.
    pub fn mark_snapshot(&mut self, mark: &SnapshotMark) -> Result<(), LogError> {
        assert!(mark.index >= self.mark_index, "snapshot mark {} after {}", mark.index, self.mark_index);
        self.prepare_append()?;
        self.start_batch();
        self.encoder.snapshot(mark);
        let mut state = self.hard_state;
        if state.commit < mark.index {
            state.commit = mark.index;
            if state.term < mark.term {
                (state.term, state.vote) = (mark.term, 0);
            }
            self.encoder.state(&state);
        }
        self.write_batch()?;
        self.hard_state = state;
        self.mark_index = mark.index;
        self.mark_sequence = self.sequence();
        self.last_index = self.last_index.max(mark.index);
        self.sync().map(|_| ())
    }

    /// Restarts the Raft log after `mark`, when a Raft snapshot has replaced the store. The old entries do not lead up
    /// to the entries after the mark. Durable on return.
    pub fn restart_at(&mut self, mark: &SnapshotMark, hard_state: Option<&HardState>) -> Result<(), LogError> {
        let uncommitted = self.hard_state.commit.max(self.mark_index).next();
        if self.last_index >= uncommitted {
            // An entry at the first uncommitted index truncates the Raft log from there. A crash before the mark leaves
            // it in the WAL. The caller then repeats the call with the same mark before it uses the WAL.
            let cut = LogEntry { term: mark.term, index: uncommitted, kind: EntryKind::Normal, data: Bytes::new() };
            self.append(&[cut], None, false)?;
        }
        if let Some(state) = hard_state {
            // The mark sets the commit index.
            self.hard_state = HardState { commit: self.hard_state.commit, ..*state };
        }
        self.mark_snapshot(mark)
    }

    /// Unlinks the oldest segments whose entries are all at or below `index`, and returns their number. Keeps the last
    /// segment and the segment of the newest mark. Removes a few dozen at most, and the next call continues. Retains
    /// the entries that [`Reader::retain_after`] asks for, unless the WAL is too long.
    pub fn release_to(&mut self, index: Index) -> Result<usize, LogError> {
        assert!(index <= self.mark_index, "log released to {index} beyond the snapshot mark {}", self.mark_index);
        let retained = self.reader.retained().filter(|retained| *retained < index && !self.is_too_long());
        self.released = self.released.max(retained.unwrap_or(index));
        let needed = self.released.next();
        let mut released: Vec<_> = self.reader.segments.read().values().cloned().collect();
        let keeps_needed = |name: &SegmentName| name.sequence <= self.mark_sequence && name.first_index <= needed;
        let first_kept = released.iter().rposition(|segment| keeps_needed(&segment.name)).unwrap_or(0);
        released.truncate(first_kept.min(RELEASED_MAX));
        for segment in &released {
            // Removes the oldest segment first and syncs each removal, so that a crash leaves no gap in the sequence.
            let (name, disk) = (segment.name.to_string(), self.reader.directory.lock());
            remove(&**disk, &name)?;
            self.reader.segments.write().remove(&segment.name.sequence);
            self.sync_directory(&name)?;
            segment.shared().let_go();
        }
        Ok(released.len())
    }

    /// Releases all entries up to the newest mark, like [`Log::release_to`]. Writes nothing, so it works on a full
    /// disk.
    pub fn release_marked(&mut self) -> Result<usize, LogError> {
        self.release_to(self.mark_index)
    }

    /// Ends a large last segment early, if the disk is short of space. Returns whether it is. The next write frees the
    /// preallocated rest of that segment and begins a small one, so that the large one can be released.
    pub fn shrink(&mut self) -> bool {
        let is_short = self.options.is_short_of_space(&*self.disk);
        if is_short && self.full_at > self.options.small_segment_bytes() {
            self.full_at = 0;
        }
        is_short
    }

    /// Whether the WAL is larger than [`RETAINED_BYTES_MAX`], or than the spare space on its disk.
    pub fn is_too_long(&self) -> bool {
        self.reader.wal_bytes() > RETAINED_BYTES_MAX.min(self.disk.left_bytes())
    }

    /// Continues on another disk, to which all files of the WAL have been renamed.
    pub fn moved_to(self, disk: Arc<dyn Disk>) -> Self {
        *self.reader.directory.lock() = Arc::clone(&disk);
        Self { disk, ..self }
    }

    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// Truncates the rest of a failed write, and starts a new segment if the last one is full. Both must succeed before
    /// a write.
    fn prepare_append(&mut self) -> Result<(), LogError> {
        match self.tail {
            TailState::Unknown => return Err(LogError::Stopped),
            TailState::Dirty => self.truncate_failed_write()?,
            TailState::Synced | TailState::Unsynced => {}
        }
        if self.end() >= self.full_at { self.rotate() } else { Ok(()) }
    }

    fn start_batch(&mut self) {
        if self.encoder.buffer.capacity() > BUFFER_BYTES_KEPT {
            self.encoder.buffer = Vec::new();
        }
        self.encoder.start(self.chain);
        if self.tail == TailState::Synced && !self.options.unsafe_no_fsync {
            // The sync marker says that everything before it is durable. See `torn_write`.
            self.encoder.crc();
        }
    }

    fn write_batch(&mut self) -> Result<u64, LogError> {
        self.zero_fill_ahead();
        if let Err(source) = self.segment.append(&self.encoder.buffer) {
            let error = LogError::io("write", &self.name(), self.end(), source);
            self.tail = TailState::Dirty;
            // The caller gets the error of the write itself. Later calls retry the truncation, and fail until it works.
            self.truncate_failed_write().ok();
            return Err(error);
        }
        let bytes = self.encoder.buffer.len() as u64;
        self.last_write = self.end() - bytes;
        self.chain = self.encoder.chain;
        self.tail = TailState::Unsynced;
        Ok(bytes)
    }

    /// Zero-fills the file ahead of the next records, while the batches are small.
    ///
    /// An fdatasync within written blocks needs no commit of the file system's journal, so it is faster and waits less
    /// for other writers. Filling a whole segment at once would pause writes at each new segment. Preallocated space
    /// reads as zeros either way, so torn writes look the same.
    fn zero_fill_ahead(&mut self) {
        let batch_bytes = self.encoder.buffer.len();
        self.mean_batch_bytes = (self.mean_batch_bytes * (MEAN_BATCHES - 1) + batch_bytes) / MEAN_BATCHES;
        let end = self.end() + batch_bytes as u64;
        let filled = (end + ZERO_FILL_BYTES).min(self.full_at);
        if self.mean_batch_bytes > ZERO_FILL_BATCH_BYTES_MAX || end <= self.filled || filled <= end {
            return;
        }
        // A failure only makes syncs slower.
        self.segment.locked().fill(end..filled).ok();
        self.filled = filled;
    }

    /// Truncates the bytes that a failed write may have left. That drops the preallocated space, so later writes extend
    /// the file.
    fn truncate_failed_write(&mut self) -> Result<(), LogError> {
        self.segment.truncate_to_end().map_err(|source| LogError::io("truncate", &self.name(), self.end(), source))?;
        // The disk may be full. The remaining space is for records and not for zero-filling.
        self.filled = u64::MAX;
        // It is not known here whether the earlier bytes were synced, so the next append writes no sync marker.
        // Recovery is more lenient without one, except that it refuses a hole in the first append of a segment.
        self.tail = TailState::Unsynced;
        Ok(())
    }

    /// Rotates to the next segment, in etcd's order: truncates and syncs the old segment, writes the new one's header,
    /// and then renames it.
    fn rotate(&mut self) -> Result<(), LogError> {
        let name = self.name();
        self.segment.truncate_to_end().map_err(|source| LogError::io("truncate", &name, self.end(), source))?;
        self.tail = TailState::Unsynced;
        self.sync()?;
        self.encoder.start(self.chain);
        self.encoder.crc();
        self.encoder.metadata(&self.metadata);
        if self.hard_state != HardState::default() {
            self.encoder.state(&self.hard_state);
        }
        let next = SegmentName { sequence: self.sequence() + 1, first_index: self.last_index.next() };
        let full_at = self.options.segment_bytes_on(&*self.disk);
        let create = |preallocated_bytes| {
            let segment = NewSegment { name: &next, preallocated_bytes, header: &self.encoder.buffer };
            create_segment(&*self.disk, &self.options, segment)
        };
        let (file, filled) = match create(full_at) {
            // The remaining space is for records and not for zero-filling.
            Err(error) if error.is_no_space() => (create(self.encoder.buffer.len() as u64)?, u64::MAX),
            created => (created?, 0),
        };
        self.segment = SegmentFile::new(next, file, self.encoder.buffer.len() as u64);
        self.reader.segments.write().insert(self.sequence(), Arc::clone(&self.segment));
        (self.full_at, self.filled) = (full_at, filled);
        self.chain = self.encoder.chain;
        self.tail = TailState::Synced;
        (self.last_write, self.end_file) = (self.end(), EndFile::Closed);
        self.record_end();
        Ok(())
    }

    /// Records that all records are durable. Without syncs a power cut may shorten the WAL, and that must not stop the
    /// next start.
    fn record_end(&mut self) {
        assert!(self.tail == TailState::Synced, "the end of {} is recorded before its sync", self.segment.name);
        if self.options.unsafe_no_fsync {
            return;
        }
        let end = SyncedEnd {
            metadata: self.metadata,
            segment: self.segment.name.clone(),
            file_id: self.segment.id(),
            term: self.hard_state.term,
            last_write: self.last_write,
            end: self.end(),
        };
        self.end_file.update(&*self.disk, &end);
    }

    /// The offset of the next record in the last segment.
    pub(super) fn end(&self) -> u64 {
        self.segment.end()
    }

    fn sequence(&self) -> u64 {
        self.segment.name.sequence
    }

    fn name(&self) -> String {
        self.segment.name.to_string()
    }

    fn sync_directory(&self, name: &str) -> Result<(), LogError> {
        if self.options.unsafe_no_fsync {
            return Ok(());
        }
        self.disk.sync_dir().map_err(|source| LogError::io("sync directory", name, 0, source))
    }
}

/// Removes a file, unless it is gone already.
fn remove(disk: &dyn Disk, name: &str) -> Result<(), LogError> {
    match disk.remove(name) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(LogError::io("remove", name, 0, source)),
        Ok(()) | Err(_) => Ok(()),
    }
}

struct NewSegment<'a> {
    name: &'a SegmentName,
    preallocated_bytes: u64,
    /// The encoded records with which it begins.
    header: &'a [u8],
}

/// Preallocates a segment and writes its header under a temporary name. Renames the file once the header is durable.
fn create_segment(
    disk: &dyn Disk,
    options: &LogOptions,
    segment: NewSegment<'_>,
) -> Result<Arc<dyn DiskFile>, LogError> {
    let NewSegment { name, preallocated_bytes, header } = segment;
    let file = disk.create(TMP_NAME).map_err(|source| LogError::io("create", TMP_NAME, 0, source))?;
    let reserved = file.preallocate(preallocated_bytes).map_err(|source| ("preallocate", source));
    let written = reserved.and_then(|()| file.write_at(header, 0).map_err(|source| ("write", source)));
    if let Err((op, source)) = written {
        // Frees the space. If that fails too, the next segment overwrites the file.
        disk.remove(TMP_NAME).ok();
        return Err(LogError::io(op, TMP_NAME, 0, source));
    }
    if !options.unsafe_no_fsync {
        // Unlike the sync of records, this one may be retried: the file is then written anew.
        file.sync().map_err(|source| LogError::io("first sync", TMP_NAME, 0, source))?;
    }
    let name = name.to_string();
    disk.rename(TMP_NAME, &name).map_err(|source| LogError::io("rename", &name, 0, source))?;
    if !options.unsafe_no_fsync {
        disk.sync_dir().map_err(|source| LogError::io("sync directory", &name, 0, source))?;
    }
    Ok(file)
}

/// Preallocates the rest of a segment that has `size` bytes. Returns false on a full disk, which the next append
/// reports.
fn preallocate_rest(file: &dyn DiskFile, size: u64, full_at: u64) -> Result<bool, LogError> {
    let failed = |op, source| LogError::io(op, "the last segment", size, source);
    match file.preallocate(full_at).map_err(|source| failed("preallocate", source)) {
        // A failed call may keep the last free bytes, which the store needs too.
        Err(error) if error.is_no_space() => {
            file.truncate(size).map(|()| false).map_err(|source| failed("truncate", source))
        }
        outcome => outcome.map(|()| true),
    }
}
