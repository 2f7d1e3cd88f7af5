//! Reads the intact entries of a corrupt WAL, for a salvage. It refuses nothing, and changes nothing.
//!
//! Unlike recovery, it goes on after a corrupt record or a missing segment, and keeps the entries before a snapshot
//! mark. So its entries may have gaps. It holds one segment in memory at a time.

mod frames;

use std::fmt;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::sync::Arc;

use kuorum_base::files;

use self::frames::{Finding, Frames};
use super::record::{self, EntryHeader, RecordKind};
use super::segment::SegmentName;
use super::synced_end::SyncedEnd;
use super::{Disk, Index, LogEntry, LogError, Metadata, Term};

/// No frame of an entry is smaller.
const ENTRY_BYTES_MIN: u64 = 16;

pub struct WalRemains {
    disk: Arc<dyn Disk>,
    names: Vec<SegmentName>,
    /// The entries that no later one has replaced, in their order.
    spans: Vec<Span>,
    pub metadata: Option<Metadata>,
    /// The highest commit index of any hard state.
    pub commit: Index,
    /// The index that the Raft log is known to have reached. Its entry may be lost.
    pub reached: Index,
    /// The first finding in each corrupt segment.
    pub corruption: Vec<WalCorruption>,
    /// The reason why entries may have followed the last readable one.
    pub lost_end: Option<WalCorruption>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WalCorruption {
    pub file: String,
    pub offset: u64,
    what: Cause,
}

/// Why a part of a segment can't be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    /// The disk failed a read, which may succeed later.
    ReadError,
    CorruptRecord,
    SyncedRecordsMissing,
    PreviousSegmentMissing,
    Empty,
    Truncated,
}

/// Consecutive entries of one term in one segment.
struct Span {
    /// The segment's position among the names.
    segment: usize,
    /// The offset of the first entry.
    offset: usize,
    term: Term,
    first: Index,
    last: Index,
}

impl WalRemains {
    /// # Errors
    /// Failures that say nothing about the files, such as a missing permission.
    pub fn read(disk: Arc<dyn Disk>) -> Result<Self, LogError> {
        let names = disk.list().map_err(|source| LogError::io("list", ".", 0, source))?;
        let mut names: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
        names.sort();
        let mut remains = Self {
            disk,
            names,
            spans: Vec::new(),
            metadata: None,
            commit: Index::new(0),
            reached: Index::new(0),
            corruption: Vec::new(),
            lost_end: None,
        };
        let mut end = 0;
        for segment in 0..remains.names.len() {
            end = remains.survey(segment)?;
        }
        remains.lost_end = remains.lost_end.take().or_else(|| remains.lost_synced_end(end));
        Ok(remains)
    }

    pub fn has_segments(&self) -> bool {
        !self.names.is_empty()
    }

    /// Whether the disk has failed a read, which may succeed later.
    pub fn has_read_errors(&self) -> bool {
        self.corruption.iter().any(|corruption| corruption.what == Cause::ReadError)
    }

    /// The ranges of readable entries, in order. A gap lies between any two.
    pub fn runs(&self) -> Vec<RangeInclusive<Index>> {
        let runs = self.spans.chunk_by(|span, next| span.last.next() == next.first);
        runs.map(|run| run[0].first..=run[run.len() - 1].last).collect()
    }

    /// The term of an entry, if it is readable.
    pub fn term(&self, index: Index) -> Option<Term> {
        self.span_of(index).map(|span| span.term)
    }

    /// Passes the readable entries in a range to `visit`, in order.
    pub fn visit<E: From<LogError>>(
        &self,
        range: RangeInclusive<Index>,
        visit: &mut dyn FnMut(LogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        for spans in self.spans.chunk_by(|span, next| span.segment == next.segment) {
            let wanted = spans.iter().flat_map(|span| span.first.get()..=span.last.get()).map(Index::new);
            let mut wanted = wanted.filter(|index| range.contains(index)).peekable();
            let (Some(_), segment) = (wanted.peek(), spans[0].segment) else { continue };
            let (bytes, _) = self.load(segment)?;
            for finding in Frames::new(&bytes) {
                let Finding::Record { offset, kind: RecordKind::Entry, data } = finding else { continue };
                let Some(EntryHeader { index, term, .. }) = frames::entry_header(data) else { continue };
                let is_current = self.span_of(index).is_some_and(|span| offset >= span.offset && term == span.term);
                if is_current && wanted.next_if_eq(&index).is_some() {
                    visit(record::decode_entry(data).expect("its header was read"))?;
                }
            }
            if let Some(index) = wanted.next() {
                let reason = format!("entry {index} was readable earlier, but can't be read now; try again");
                return Err(LogError::Inconsistent { file: self.names[segment].to_string(), offset: 0, reason }.into());
            }
        }
        Ok(())
    }

    fn span_of(&self, index: Index) -> Option<&Span> {
        self.spans.get(self.spans.partition_point(|span| span.last < index)).filter(|span| span.first <= index)
    }

    /// The bytes of a segment, and the offset of the first that the disk can't read.
    fn load(&self, segment: usize) -> Result<(Vec<u8>, Option<u64>), LogError> {
        let name = self.names[segment].to_string();
        let read = self.disk.open(&name).and_then(|file| {
            let mut bytes = vec![0; usize::try_from(file.size()?).map_err(|_| ErrorKind::FileTooLarge)?];
            let unreadable = files::read_around_errors(&mut bytes, |part, at| file.read_at(part, at).map(drop))?;
            Ok((bytes, unreadable))
        });
        match read {
            Err(error) if files::is_unreadable(&error) => Ok((Vec::new(), Some(0))),
            read => read.map_err(|source| LogError::io("read", &name, 0, source)),
        }
    }

    /// Finds that the WAL was synced beyond this offset of its last segment.
    fn lost_synced_end(&self, end: u64) -> Option<WalCorruption> {
        let (synced, last) = (SyncedEnd::read(&*self.disk)?, self.names.last()?);
        let is_current =
            Some(synced.metadata) == self.metadata && self.spans.iter().all(|span| span.term <= synced.term);
        let is_lost = is_current && (synced.segment.sequence, synced.end) > (last.sequence, end);
        is_lost.then(|| WalCorruption { file: last.to_string(), offset: end, what: Cause::SyncedRecordsMissing })
    }

    /// Notes the entries and the corruption of the next segment. Returns the offset after its records.
    fn survey(&mut self, segment: usize) -> Result<u64, LogError> {
        let (name, (bytes, unreadable)) = (self.names[segment].clone(), self.load(segment)?);
        let corruption = |offset: u64, what| WalCorruption { file: name.to_string(), offset, what };
        let mut first_corruption = unreadable.map(|offset| corruption(offset, Cause::ReadError));
        if segment > 0 && self.names[segment - 1].sequence.checked_add(1) != Some(name.sequence) {
            first_corruption.get_or_insert(corruption(0, Cause::PreviousSegmentMissing));
        }
        (self.reached, self.lost_end) = (self.reached.max(name.first_index - 1), None);
        let (mut frames, mut skipped_bytes) = (Frames::new(&bytes), 0);
        for finding in frames.by_ref() {
            match finding {
                Finding::Skipped { offset, bytes, may_be_entry } => {
                    let found = corruption(offset as u64, Cause::CorruptRecord);
                    self.lost_end = self.lost_end.take().or(may_be_entry.then(|| found.clone()));
                    first_corruption.get_or_insert(found);
                    skipped_bytes += bytes as u64;
                }
                Finding::Record { offset, kind: RecordKind::Entry, data } => {
                    let header = frames::entry_header(data);
                    let Some(EntryHeader { term, index, .. }) = header else { continue };
                    let span = Span { segment, offset, term, first: index, last: index };
                    if skipped_bytes == 0 || self.may_follow(&span, skipped_bytes) {
                        self.add(span);
                        (skipped_bytes, self.lost_end) = (0, None);
                    }
                }
                Finding::Record { kind, data, .. } => self.note(kind, data),
            }
        }
        let end = frames.end() as u64;
        // Zeros follow the records of a segment until it is closed.
        if frames.end() == 0 {
            self.lost_end = Some(first_corruption.get_or_insert(corruption(0, Cause::Empty)).clone());
        } else if frames.end() >= bytes.len() {
            self.lost_end.get_or_insert(corruption(end, Cause::Truncated));
        } else if unreadable.is_some_and(|offset| offset <= end) {
            self.lost_end.get_or_insert(corruption(end, Cause::ReadError));
        }
        self.corruption.extend(first_corruption);
        Ok(end)
    }

    fn note(&mut self, kind: RecordKind, data: &[u8]) {
        match kind {
            RecordKind::Metadata => self.metadata = self.metadata.or(record::decode_metadata(data)),
            RecordKind::State => {
                self.commit = self.commit.max(record::decode_state(data).unwrap_or_default().commit);
                self.reached = self.reached.max(self.commit);
            }
            RecordKind::Entry | RecordKind::Crc | RecordKind::Snapshot => {}
        }
    }

    /// Whether an entry can be the next after so many unreadable bytes. A corrupt record's value may hold the image of
    /// a WAL.
    fn may_follow(&self, entry: &Span, skipped_bytes: u64) -> bool {
        let (term, last) = self.spans.last().map_or_else(Default::default, |span| (span.term, span.last));
        (entry.term, entry.first) > (term, last)
            && entry.first <= last.max(self.reached).next() + skipped_bytes / ENTRY_BYTES_MIN
    }

    /// Adds an entry, which replaces the one at its index and all later ones.
    fn add(&mut self, entry: Span) {
        let replaces = self.spans.last().is_some_and(|span| span.last >= entry.first);
        self.spans.truncate(self.spans.partition_point(|span| span.first < entry.first));
        match self.spans.last_mut() {
            Some(span) if replaces => span.last = span.last.min(entry.first - 1),
            Some(span) if (span.segment, span.term, span.last.next()) == (entry.segment, entry.term, entry.first) => {
                span.last = entry.last;
                return;
            }
            Some(_) | None => {}
        }
        self.spans.push(entry);
    }
}

impl WalCorruption {
    /// Whether the bytes of the lost records are still there.
    pub fn is_corrupt_record(&self) -> bool {
        self.what == Cause::CorruptRecord
    }
}

impl fmt::Display for WalCorruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.what {
            Cause::ReadError => "the disk can't read it (Input/output error)",
            Cause::CorruptRecord => "a record is corrupt",
            Cause::SyncedRecordsMissing => "synced records after it are missing",
            Cause::PreviousSegmentMissing => "the segment before it is missing",
            Cause::Empty => "the segment is empty",
            Cause::Truncated => "the segment is truncated, or the next one is missing",
        };
        write!(f, "segment {} at offset {}: {cause}", self.file, self.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryKind, HardState, Log, LogOptions, MemDisk};

    const LAST: u64 = 24;

    fn entry(term: u64, index: u64) -> LogEntry {
        let data = format!("the data of entry {index} in term {term}").into();
        LogEntry { term: Term::new(term), index: Index::new(index), kind: EntryKind::Normal, data }
    }

    /// A WAL of several segments, in which term 2 has replaced the entries from 9 on. Also returns their names.
    fn written() -> (MemDisk, Vec<String>) {
        let disk = MemDisk::new();
        let (metadata, segment_bytes) = (Metadata { node_id: 1, cluster_id: 2, data_dir: 3 }, 1_024);
        let options = LogOptions { segment_bytes, ..LogOptions::default() };
        let mut log = Log::create(Arc::new(disk.clone()), metadata, options).unwrap();
        for (term, index) in (1..=10).map(|index| (1, index)).chain((9..=LAST).map(|index| (2, index))) {
            let state = HardState { term: Term::new(term), vote: 1, commit: Index::new(index.min(8)) };
            log.append(&[entry(term, index)], Some(&state), true).unwrap();
        }
        let names = disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal")).collect();
        (disk, names)
    }

    /// The indexes of the missing entries. All others must be right, unless their replacement is lost.
    fn missing(disk: &MemDisk) -> (Vec<u64>, WalRemains) {
        let (remains, mut found) = (WalRemains::read(Arc::new(disk.clone())).unwrap(), Vec::new());
        let visited = remains.visit::<LogError>(Index::new(0)..=Index::new(u64::MAX), &mut |read| {
            assert_eq!(read, entry(read.term.get(), read.index.get()));
            found.push((read.term.get(), read.index.get()));
            Ok(())
        });
        visited.unwrap();
        ((1..=LAST).filter(|index| !found.contains(&(1 + u64::from(*index > 8), *index))).collect(), remains)
    }

    #[test]
    fn a_flipped_bit_costs_an_entry_only_if_it_is_in_its_data() {
        let (disk, names) = written();
        let (lost, intact) = missing(&disk);
        assert_eq!((lost, intact.corruption, intact.lost_end), (vec![], vec![], None));
        let original = disk.contents(&names[0]).unwrap();
        for at in 0..original.len() {
            let mut bytes = original.clone();
            bytes[at] ^= 1 << (at % 8);
            // The payload follows the entry's four fields, which take eight bytes.
            let has_data = |index: u64| {
                let data = entry(1, index).data;
                let start = original.windows(data.len()).position(|found| found == data);
                start.is_some_and(|start| (start - 8..start + data.len()).contains(&at))
            };
            disk.replace(&names[0], bytes);
            let lost = missing(&disk).0;
            assert!(lost.iter().all(|index| has_data(*index) || *index > 8) && lost.len() <= 1, "byte {at}: {lost:?}");
        }
    }

    #[test]
    fn erased_records_are_a_lost_end() {
        let (disk, names) = written();
        let newest = names.last().unwrap();
        let mut bytes = disk.contents(newest).unwrap();
        let is_entry = |finding: &Finding<'_>| matches!(finding, Finding::Record { kind: RecordKind::Entry, .. });
        let Some(Finding::Record { offset, .. }) = Frames::new(&bytes).filter(is_entry).last() else {
            panic!("no entry")
        };
        bytes[offset..].fill(0);
        disk.replace(newest, bytes);
        let (lost, remains) = missing(&disk);
        assert_eq!((lost, remains.lost_end.is_some()), (vec![LAST], true));
    }

    #[test]
    fn a_lost_segment_is_a_gap_or_a_lost_end() {
        let (disk, names) = written();
        assert!(names.len() >= 3, "{names:?}");
        for (name, is_removed) in names.iter().flat_map(|name| [(name, true), (name, false)]) {
            let disk = disk.copy();
            if is_removed {
                disk.remove(name).unwrap();
            } else {
                disk.replace(name, disk.contents(name).unwrap()[..100].to_vec());
            }
            let (lost, remains) = missing(&disk);
            assert!(!lost.is_empty() && lost.len() < 12, "{name}: {lost:?}");
            assert_eq!(remains.lost_end.is_some(), lost.contains(&LAST), "{name}");
        }
    }
}
