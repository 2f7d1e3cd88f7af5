//! Reads entries from a WAL that is being written. A slow follower or a backup may need entries that are no longer in
//! memory.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use crc32c::crc32c_append;
use kuorum_base::warn;
use parking_lot::{Mutex, RwLock};

use super::disk::{Disk, DiskFile};
use super::error::LogError;
use super::record::{self, RecordKind};
use super::segment::{ScanResult, SegmentScanner, read};
use super::segment_file::SegmentFile;
use super::{Index, LogEntry};

/// Bytes that [`Reader::read_from`] reads at a time, or one larger entry.
const CHUNK_BYTES: usize = 8 << 20;

/// The segments by sequence number.
pub(super) type Segments = BTreeMap<u64, Arc<SegmentFile>>;

/// The position of an entry's WAL record, and the crc that it continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub segment: u64,
    pub offset: u64,
    /// The size of the whole frame.
    pub len: u32,
    chain: u32,
}

impl Position {
    pub(super) fn of(segment: u64, offset: u64, chain: u32, len: usize) -> Self {
        Self { segment, offset, len: u32::try_from(len).expect("an entry is far smaller than 4 GiB"), chain }
    }
}

/// Reads entries on any thread. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    // A lock, because readers and the writer run on different threads. They hold it for one lookup only.
    pub(super) segments: Arc<RwLock<Segments>>,
    // A lock, held while a segment is released or restored. Otherwise a released one could come back.
    pub(super) directory: Arc<Mutex<Arc<dyn Disk>>>,
    /// The last entry that [`Reader::read_from`] found.
    last: Option<FoundEntry>,
    /// The WAL is asked to retain all entries after this one.
    retained: Arc<Mutex<Option<Index>>>,
}

#[derive(Clone, Copy)]
struct FoundEntry {
    index: Index,
    position: Position,
}

impl Reader {
    pub(super) fn new(disk: Arc<dyn Disk>, segments: Segments) -> Self {
        let (segments, directory) = (Arc::new(RwLock::new(segments)), Arc::new(Mutex::new(disk)));
        Self { segments, directory, last: None, retained: Arc::default() }
    }

    /// Writes the segments again that another program has deleted, and checks that none was cut. For an intact WAL this
    /// only lists the directory and asks for the sizes.
    ///
    /// # Errors
    /// The next start would refuse the WAL. After an error that is not corruption, a later call may succeed.
    pub fn rescue_deleted_segments(&self) -> Result<(), LogError> {
        // Taken before the list, which then has each of them that is not released.
        let segments: Vec<_> = self.segments.read().values().cloned().collect();
        let disk = Arc::clone(&self.directory.lock());
        let names = match disk.list() {
            // That says nothing about the files. The process may lack descriptors.
            Err(error) if error.kind() != ErrorKind::NotFound => return Ok(()),
            listed => listed.unwrap_or_default(),
        };
        for segment in segments.iter().filter(|segment| !names.contains(&segment.name.to_string())) {
            let disk = self.directory.lock();
            if self.segments.read().contains_key(&segment.name.sequence) {
                segment.restore(&**disk)?;
                warn!("another program has deleted a WAL segment; it is restored", segment = segment.name.to_string());
            }
        }
        let is_kept = |segment: &SegmentFile| self.segments.read().contains_key(&segment.name.sequence);
        // A released segment is truncated to free its space.
        let failed = |segment: &Arc<SegmentFile>| segment.check_length().err().filter(|_| is_kept(segment));
        segments.iter().find_map(failed).map_or(Ok(()), Err)
    }

    /// Asks the WAL to retain the entries after this index. Replaces any earlier request. `None` retains nothing.
    pub fn retain_after(&self, index: Option<Index>) {
        *self.retained.lock() = index;
    }

    /// The size of all segments, with their preallocated space.
    pub fn wal_bytes(&self) -> u64 {
        let segments: Vec<_> = self.segments.read().values().cloned().collect();
        // The next read or write of such a file reports the error.
        segments.iter().map(|segment| segment.shared().size().unwrap_or(0)).sum()
    }

    pub(super) fn retained(&self) -> Option<Index> {
        *self.retained.lock()
    }

    /// Finds the committed entries from `first` to `last`. Of several with one index the last counts, as in recovery.
    /// The list ends early where the WAL lacks an entry.
    ///
    /// # Errors
    /// `Released` when the WAL no longer has the first entry.
    pub fn locate(&self, first: Index, last: Index) -> Result<Vec<Position>, LogError> {
        let mut segment = self.segment_of(first)?;
        let (mut scanner, mut found) = (self.scan(segment, None)?, Vec::new());
        loop {
            // Checked before the read: a segment that has a successor is complete.
            let has_next = self.segments.read().contains_key(&(segment + 1));
            let layout = match scanner.peek()? {
                ScanResult::Record(layout) => layout,
                // The writer may be appending a record there.
                ScanResult::End | ScanResult::Invalid(_) if !has_next => return Ok(found),
                ScanResult::End | ScanResult::Invalid(_) => {
                    // The scanner may have seen the segment before it was complete.
                    let mut rescan = self.scan(segment, scanner.chain)?;
                    rescan.offset = scanner.offset;
                    scanner = match rescan.peek()? {
                        ScanResult::Record(_) => rescan,
                        ScanResult::Invalid(corruption) => return Err(corrupt(rescan.name, rescan.offset, corruption)),
                        ScanResult::End => {
                            segment += 1;
                            self.scan(segment, rescan.chain)?
                        }
                    };
                    continue;
                }
            };
            let data = scanner.data(&layout);
            if let Some(entry) = (layout.kind == RecordKind::Entry).then(|| record::decode_entry(data)).flatten() {
                found.truncate(usize::try_from(entry.index.since(first)).unwrap_or(usize::MAX));
                if entry.index == first + found.len() as u64 && entry.index <= last {
                    found.push(Position::of(segment, scanner.offset, scanner.chain.unwrap_or(0), layout.end));
                }
            }
            let state = (layout.kind == RecordKind::State).then(|| record::decode_state(data)).flatten();
            if state.is_some_and(|state| state.commit >= last) && first + found.len() as u64 > last {
                return Ok(found);
            }
            scanner.advance(&layout);
        }
    }

    /// Reads one entry and checks its crc.
    pub fn read(&self, position: Position) -> Result<LogEntry, LogError> {
        let Position { segment, offset, len, chain } = position;
        let file = self.file(segment)?;
        let name = format!("segment {segment}");
        let mut frame = vec![0; len as usize];
        let count = read(&*file, &name, &mut frame, offset)?;
        let layout =
            record::layout(&frame[..count]).filter(|layout| layout.kind == RecordKind::Entry && layout.end == count);
        let data = layout.map(|layout| (&frame[layout.data_start..layout.data_end], layout.crc));
        let intact = data.filter(|(data, crc)| crc32c_append(chain, data) == *crc);
        let entry = intact.and_then(|(data, _)| record::decode_entry(data));
        entry.ok_or_else(|| corrupt(name, offset, "checksum mismatch"))
    }

    /// Reads the entries from `first` to `last` in order, up to [`CHUNK_BYTES`]. The WAL may also hold entries that a
    /// later leader replaced, and `is_valid` must refuse those.
    ///
    /// # Errors
    /// `Released` when the WAL no longer has the first entry.
    pub fn read_from(
        &mut self,
        first: Index,
        last: Index,
        is_valid: impl Fn(&LogEntry) -> bool,
    ) -> Result<Vec<LogEntry>, LogError> {
        let (mut segment, mut scanner) = self.seek_before(first)?;
        let (mut found, mut bytes, mut next) = (Vec::new(), 0, first);
        while next <= last && bytes < CHUNK_BYTES {
            let layout = match scanner.peek()? {
                ScanResult::Record(layout) => layout,
                ScanResult::End => {
                    segment += 1;
                    scanner = self.scan(segment, scanner.chain)?;
                    continue;
                }
                ScanResult::Invalid(corruption) => return Err(corrupt(scanner.name, scanner.offset, corruption)),
            };
            let is_entry = layout.kind == RecordKind::Entry;
            let entry = if is_entry { record::decode_entry(scanner.data(&layout)) } else { None };
            if let Some(entry) = entry.filter(|entry| entry.index == next && is_valid(entry)) {
                let position = Position::of(segment, scanner.offset, scanner.chain.unwrap_or(0), layout.end);
                self.last = Some(FoundEntry { index: next, position });
                (next, bytes) = (next.next(), bytes + layout.end);
                found.push(entry);
            }
            scanner.advance(&layout);
        }
        Ok(found)
    }

    /// Positions a scanner at the last entry found, or at the newest segment that starts at or before this index.
    fn seek_before(&self, index: Index) -> Result<(u64, SegmentScanner), LogError> {
        let segment = self.segment_of(index)?;
        let resumed = self.last.filter(|last| last.index < index && last.position.segment >= segment);
        let Some(FoundEntry { position, .. }) = resumed else { return Ok((segment, self.scan(segment, None)?)) };
        let mut scanner = self.scan(position.segment, Some(position.chain))?;
        scanner.offset = position.offset;
        Ok((position.segment, scanner))
    }

    /// The newest segment that starts at or before this index.
    fn segment_of(&self, index: Index) -> Result<u64, LogError> {
        let newest = self.segments.read().values().rfind(|segment| segment.name.first_index <= index).cloned();
        newest.map(|segment| segment.name.sequence).ok_or(LogError::Released { segment: 0 })
    }

    fn scan(&self, segment: u64, chain: Option<u32>) -> Result<SegmentScanner, LogError> {
        SegmentScanner::new(self.file(segment)?, format!("segment {segment}"), chain)
    }

    fn file(&self, segment: u64) -> Result<Arc<dyn DiskFile>, LogError> {
        let file = self.segments.read().get(&segment).cloned();
        file.map(|file| file.shared()).ok_or(LogError::Released { segment })
    }
}

fn corrupt(file: String, offset: u64, corruption: &'static str) -> LogError {
    LogError::Corrupt { file, offset, damage: corruption, evidence: "it was intact when it was written".into() }
}
