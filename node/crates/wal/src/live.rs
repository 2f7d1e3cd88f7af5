//! Reads a WAL while another process, a running etcd, appends to it.
//!
//! An incomplete record at the end is not an error: the writer is in the middle of it, or has died and will truncate it
//! at its next start. Either way the next valid record appears at the same offset. Segments are held open until they
//! are read, so the writer may remove them.

use std::collections::VecDeque;
use std::sync::Arc;

use super::record::{self, FrameLayout, RecordKind};
use super::recovery::{self, EntryLimit, ReadSegment};
use super::segment::{ScanResult, SegmentName, SegmentScanner};
use super::torn_write::NewestSeen;
use super::{Disk, DiskFile, HardState, Index, LogEntry, LogError, Recovered, SkippedItem, SnapshotMark};

/// The unread segments that are held open. They take up to 4 GiB of the writer's disk.
const HELD_SEGMENTS_MAX: usize = 64;

/// A record of a live WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalItem {
    /// Replaces the entry at its index, and all later ones.
    Entry(LogEntry),
    State(HardState),
    Mark(SnapshotMark),
}

pub struct LiveWal {
    disk: Arc<dyn Disk>,
    /// The segment that is being read, and those after it.
    segments: VecDeque<(SegmentName, Arc<dyn DiskFile>)>,
    /// The offset of the next record in the first segment, and the crc that it continues.
    offset: u64,
    chain: u32,
    newest: NewestSeen,
}

impl LiveWal {
    /// Reads the WAL like [`super::Log::read_visiting`], but keeps all entries after `applied`: the result ends before
    /// a later snapshot mark. [`LiveWal::read`] continues from there.
    pub fn open(
        disk: Arc<dyn Disk>,
        applied: Index,
        bytes_max: u64,
        visit: &mut dyn FnMut(SkippedItem<'_>),
    ) -> Result<(Self, Recovered), LogError> {
        let mut resume = recovery::recover(&*disk, Some(EntryLimit { applied, bytes_max, visit, is_live: true }))?;
        let ReadSegment { name, file, end } = resume.segments.pop().ok_or(LogError::Missing)?;
        let segments = VecDeque::from([(name, file)]);
        Ok((Self { disk, segments, offset: end, chain: resume.chain, newest: resume.newest }, resume.recovered))
    }

    /// Opens the segments that have appeared since the last call.
    ///
    /// # Errors
    /// `Released` if the writer has removed the next one already.
    pub fn hold_segments(&mut self) -> Result<(), LogError> {
        let names = self.disk.list().map_err(|source| LogError::io("list", ".", 0, source))?;
        let mut names: Vec<SegmentName> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
        names.sort();
        for name in names {
            let next = self.segments.back().expect("a segment is being read").0.sequence + 1;
            if name.sequence < next || self.segments.len() == HELD_SEGMENTS_MAX {
                continue;
            }
            if name.sequence > next {
                return Err(LogError::Released { segment: next });
            }
            let file = recovery::open(&*self.disk, &name)?;
            self.segments.push_back((name, file));
        }
        Ok(())
    }

    /// The next complete records, up to about `bytes_max`. An empty list means that there are none yet.
    pub fn read(&mut self, bytes_max: usize) -> Result<Vec<WalItem>, LogError> {
        // Before the scan: a segment that has a successor is complete.
        self.hold_segments()?;
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut scanner = self.scanner()?;
        while bytes < bytes_max {
            match (scanner.peek()?, self.segments.get(1)) {
                (ScanResult::Record(layout), _) => {
                    items.extend(self.item(&scanner, &layout));
                    scanner.advance(&layout);
                    (self.offset, self.chain, bytes) = (scanner.offset, layout.crc, bytes + layout.end);
                }
                (ScanResult::End | ScanResult::Invalid(_), None) => break,
                (ScanResult::Invalid(corruption), Some((next, _))) => {
                    return Err(recovery::corrupt(&scanner, corruption, format!("segment {next} follows it")));
                }
                (ScanResult::End, Some(_)) => {
                    self.segments.pop_front();
                    self.offset = 0;
                    scanner = self.scanner()?;
                }
            }
        }
        Ok(items)
    }

    /// Checks that nothing but a torn write follows the records that were read. The writer must have ended.
    pub fn check_end(&self) -> Result<(), LogError> {
        let mut scanner = self.scanner()?;
        let corruption = match scanner.peek()? {
            ScanResult::End if self.offset > 0 => None,
            ScanResult::Invalid(corruption) if self.offset > 0 => Some(corruption),
            ScanResult::End | ScanResult::Invalid(_) | ScanResult::Record(_) => {
                return Err(self.inconsistent("the WAL does not end here"));
            }
        };
        recovery::classify_tail(&mut scanner, corruption, &self.newest).map(drop)
    }

    fn scanner(&self) -> Result<SegmentScanner, LogError> {
        let (name, file) = &self.segments[0];
        let mut scanner = SegmentScanner::new(Arc::clone(file), name.to_string(), Some(self.chain))?;
        if scanner.size < self.offset {
            return Err(self.inconsistent("records that were read have been truncated"));
        }
        scanner.offset = self.offset;
        Ok(scanner)
    }

    fn inconsistent(&self, reason: &str) -> LogError {
        LogError::Inconsistent { file: self.segments[0].0.to_string(), offset: self.offset, reason: reason.to_owned() }
    }

    /// Decodes a record that the scanner has found well-formed.
    fn item(&mut self, scanner: &SegmentScanner, layout: &FrameLayout) -> Option<WalItem> {
        let (data, newest) = (scanner.data(layout), &mut self.newest);
        match layout.kind {
            RecordKind::Crc | RecordKind::Metadata => None,
            RecordKind::State => record::decode_state(data).inspect(|state| newest.state = *state).map(WalItem::State),
            RecordKind::Snapshot => {
                let mark = record::decode_snapshot(data)?;
                newest.mark_index = newest.mark_index.max(mark.index);
                Some(WalItem::Mark(mark))
            }
            RecordKind::Entry => {
                let entry = record::decode_entry(data)?;
                (newest.term, newest.index) = (newest.term, newest.index).max((entry.term, entry.index));
                Some(WalItem::Entry(entry))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryKind, Log, LogOptions, MemDisk, Metadata, Term};

    fn entry(index: u64) -> LogEntry {
        LogEntry { term: Term::new(1), index: Index::new(index), kind: EntryKind::Normal, data: vec![7; 600].into() }
    }

    fn mark(index: u64) -> SnapshotMark {
        SnapshotMark { index: Index::new(index), term: Term::new(1), voters: vec![1], learners: Vec::new() }
    }

    fn append(log: &mut Log, indexes: std::ops::RangeInclusive<u64>) {
        for index in indexes {
            let state = HardState { term: Term::new(1), vote: 1, commit: Index::new(index) };
            log.append(&[entry(index)], Some(&state), true).unwrap();
        }
    }

    /// A writer that has appended entries 1 and 2.
    fn writer(segment_bytes: u64) -> (Arc<MemDisk>, Log) {
        let (disk, metadata) = (Arc::new(MemDisk::new()), Metadata { node_id: 1, cluster_id: 1, data_dir: 0 });
        let mut log =
            Log::create(disk.clone(), metadata, LogOptions { segment_bytes, unsafe_no_fsync: false }).unwrap();
        append(&mut log, 1..=2);
        (disk, log)
    }

    fn reader(disk: &Arc<MemDisk>) -> (LiveWal, Recovered) {
        LiveWal::open(disk.clone(), Index::new(1), 1 << 20, &mut |_| {}).unwrap()
    }

    fn indexes(live: &mut LiveWal) -> Vec<u64> {
        let items = live.read(usize::MAX).unwrap().into_iter();
        items.filter_map(|item| if let WalItem::Entry(entry) = item { Some(entry.index.get()) } else { None }).collect()
    }

    #[test]
    fn a_later_mark_hides_no_entry() {
        let (disk, mut log) = writer(2_000);
        log.mark_snapshot(&mark(2)).unwrap();
        append(&mut log, 3..=9);
        let (mut live, recovered) = reader(&disk);
        assert_eq!(recovered.entries, [entry(1), entry(2)]);
        assert_eq!(live.read(1).unwrap(), [WalItem::Mark(mark(2))]);
        assert_eq!(indexes(&mut live), [3, 4, 5, 6, 7, 8, 9]);
        live.check_end().unwrap();
    }

    #[test]
    fn a_received_snapshot_that_is_applied_needs_no_hard_state() {
        let (disk, log) = writer(8_192);
        let (live, _) = reader(&disk);
        let mut encoder = record::Encoder::default();
        encoder.start(live.chain);
        encoder.snapshot(&mark(50));
        disk.open(&disk.list().unwrap()[0]).unwrap().write_at(&encoder.buffer, log.end()).unwrap();
        let (_, recovered) = LiveWal::open(disk, Index::new(50), 1 << 20, &mut |_| {}).unwrap();
        assert_eq!((recovered.snapshot, recovered.entries), (mark(50), Vec::new()));
    }

    #[test]
    fn etcds_own_mark_may_follow_that_of_a_newer_received_snapshot() {
        let (disk, log) = writer(8_192);
        let mut encoder = record::Encoder::default();
        encoder.start(reader(&disk).0.chain);
        encoder.snapshot(&mark(50));
        encoder.state(&HardState { term: Term::new(1), vote: 1, commit: Index::new(50) });
        encoder.snapshot(&mark(2));
        encoder.entry(&entry(51));
        disk.open(&disk.list().unwrap()[0]).unwrap().write_at(&encoder.buffer, log.end()).unwrap();
        let stopped = Log::read_visiting(&*disk, Index::new(51), 1 << 20, &mut |_| {}).unwrap();
        let (_, running) = LiveWal::open(disk, Index::new(51), 1 << 20, &mut |_| {}).unwrap();
        for recovered in [stopped, running] {
            assert_eq!((recovered.snapshot, recovered.entries), (mark(50), vec![entry(51)]));
        }
    }

    #[test]
    fn a_segment_that_was_removed_unread_is_an_error() {
        let (disk, mut log) = writer(2_000);
        let (mut live, _) = reader(&disk);
        append(&mut log, 3..=20);
        log.mark_snapshot(&mark(20)).unwrap();
        log.release_to(Index::new(20)).unwrap();
        assert!(matches!(live.read(usize::MAX), Err(LogError::Released { segment: 1 })));
    }

    #[test]
    fn an_incomplete_record_is_read_once_it_is_whole() {
        let (disk, mut log) = writer(8_192);
        let (mut live, _) = reader(&disk);
        let start = usize::try_from(log.end()).unwrap();
        append(&mut log, 3..=4);
        let file = disk.open(&disk.list().unwrap()[0]).unwrap();
        let mut whole = vec![0; 8_192];
        file.read_at(&mut whole, 0).unwrap();

        file.write_at(&[0; 2_000], start as u64 + 100).unwrap();
        assert_eq!(indexes(&mut live), [0; 0]);
        live.check_end().unwrap();

        file.write_at(&whole, 0).unwrap();
        file.write_at(&[9], start as u64 + 100).unwrap();
        assert_eq!(indexes(&mut live), [0; 0]);
        assert!(live.check_end().unwrap_err().is_corruption(), "an intact record follows the invalid one");

        file.write_at(&whole, 0).unwrap();
        assert_eq!(indexes(&mut live), [3, 4]);
    }
}
