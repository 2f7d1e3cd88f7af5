//! WAL recovery. Reads every segment once, in order, through a bounded buffer.
//!
//! Keeps the newest valid snapshot mark and the entries after it. Truncates a torn tail (see `torn_write`), and refuses
//! all other corruption. It changes the disk only at the end, to clean the tail, so a refused WAL stays unchanged.

use std::sync::Arc;

use self::RecordError::Invalid;
use super::disk::{Disk, DiskFile};
use super::error::LogError;
use super::reader::Position;
use super::record::{self, FrameLayout, RecordKind};
use super::segment::{BROKEN_CHAIN, ScanResult, SegmentName, SegmentScanner, is_wal_file, read};
use super::synced_end::{self, Doubt, FoundEnd, SyncedEnd};
use super::torn_write::{self, NewestSeen, TailKind};
use super::{EntryKind, HardState, Index, LogEntry, Metadata, SnapshotMark, Term};

/// Zeros read after the last byte in use. A small record that ends in zeros is then classified as a whole.
const ZEROS_READ_BYTES: u64 = 4096;
/// How many marks may lie above the commit index. A snapshot's mark comes before the hard state that confirms it, so
/// there is usually one, and a few after crashes.
const PENDING_MARKS_MAX: usize = 64;
/// The chunk size for rewriting the unsynced tail.
const REWRITTEN_BYTES: usize = 1 << 20;
/// The memory overhead of an entry.
const ENTRY_BYTES: u64 = 128;

/// The content of a WAL when it was opened.
#[derive(Debug)]
pub struct Recovered {
    pub metadata: Metadata,
    pub hard_state: HardState,
    /// The newest mark that the hard state's commit index confirms.
    pub snapshot: SnapshotMark,
    /// The entries after `snapshot`, without a gap.
    pub entries: Vec<LogEntry>,
    /// The positions of `entries`, in the same order.
    pub positions: Vec<Position>,
    pub torn_tail: Option<TornTail>,
    /// The names of files in the directory that are not part of the WAL.
    pub foreign: Vec<String>,
}

/// The bytes truncated from the end of the WAL. A power cut tears only bytes that were never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: String,
    pub offset: u64,
    pub bytes: u64,
    /// The fault of the first truncated record.
    pub damage: &'static str,
}

/// The state that the WAL needs to resume writing.
pub(super) struct ResumeState {
    pub(super) recovered: Recovered,
    /// Oldest first.
    pub(super) segments: Vec<ReadSegment>,
    /// The offset after the torn record in the last segment.
    torn_end: Option<u64>,
    /// The offset of the last crc record. Everything before it was synced.
    pub(super) synced: u64,
    pub(super) chain: u32,
    pub(super) last_index: Index,
    pub(super) mark_sequence: u64,
    pub(super) newest: NewestSeen,
}

pub(super) struct ReadSegment {
    pub(super) name: SegmentName,
    pub(super) file: Arc<dyn DiskFile>,
    /// The offset after the last valid record.
    pub(super) end: u64,
}

/// Limits how many applied entries recovery holds in memory.
pub(super) struct EntryLimit<'a> {
    /// Entries up to this index are applied.
    pub(super) applied: Index,
    /// The memory for the newest applied entries.
    pub(super) bytes_max: u64,
    /// Receives everything that is not held.
    pub(super) visit: &'a mut dyn FnMut(SkippedItem<'_>),
    /// Whether another process writes the WAL. Recovery then ends at an incomplete record, or before a mark past
    /// `applied`.
    pub(super) is_live: bool,
}

/// An item that recovery has read and left out of its result.
#[derive(Clone, Copy)]
pub enum SkippedItem<'a> {
    /// An entry that [`Recovered`] does not hold. Entries come in their order.
    Entry(&'a LogEntry),
    /// A confirmed mark. It follows the entries up to it.
    Mark(&'a SnapshotMark),
}

/// Reads the whole WAL, checks that it has lost neither end, and changes nothing.
pub(super) fn recover_whole(disk: &dyn Disk) -> Result<(ResumeState, Option<Doubt>), LogError> {
    // Read first, so that it is not ahead of a WAL that is being written.
    let synced = SyncedEnd::read(disk);
    let resume = match (recover(disk, None), &synced) {
        (Err(LogError::Missing), Some(synced)) => return Err(synced.missing()),
        (resume, _) => resume?,
    };
    let Recovered { metadata, hard_state, snapshot, entries, .. } = &resume.recovered;
    let last = resume.last_segment();
    let oldest = &resume.segments[0].name;
    if entries.is_empty() && oldest.first_index > snapshot.index.next() {
        let start = snapshot.index;
        return Err(LogError::Gap { reason: format!("the entries between {start} and segment {oldest} are missing") });
    }
    let found = FoundEnd {
        metadata: *metadata,
        segment: last.name.clone(),
        file_id: last.file.id(),
        term: hard_state.term,
        end: last.end,
        torn_end: resume.torn_end,
        file_bytes: last.file.size().map_err(|source| LogError::io("size", &last.name.to_string(), 0, source))?,
    };
    synced_end::judge(synced.as_ref(), &found).map(|doubt| (resume, doubt))
}

/// Reads the segments that are there, and changes nothing.
pub(super) fn recover(disk: &dyn Disk, limit: Option<EntryLimit<'_>>) -> Result<ResumeState, LogError> {
    let (names, foreign) = list(disk)?;
    let is_live = limit.as_ref().is_some_and(|limit| limit.is_live);
    // All are opened first, since the writer of a live WAL removes old ones.
    let files = names.iter().map(|name| open(disk, name)).collect::<Result<Vec<_>, _>>()?;
    let mut replay = WalReplay { limit, ..WalReplay::default() };
    let mut segments: Vec<ReadSegment> = Vec::new();
    let mut chain = None;
    let mut torn_tail = None;
    let mut torn_end = None;
    for (position, (name, file)) in names.iter().zip(files).enumerate() {
        let mut scanner = SegmentScanner::new(Arc::clone(&file), name.to_string(), chain)?;
        let corruption = replay.segment(&mut scanner, name.sequence)?;
        if let Some(previous) = segments.last().filter(|_| corruption == Some(BROKEN_CHAIN) && scanner.offset == 0) {
            return Err(previous.not_continued_by(name));
        }
        match (names.get(position + 1), corruption) {
            (Some(next), Some(corruption)) => {
                return Err(corrupt(&scanner, corruption, format!("segment {next} follows it")));
            }
            (Some(_), None) => {}
            (None, corruption) if !replay.header_is_read => {
                let evidence = "its header was synced before it got its name".to_owned();
                return Err(corrupt(&scanner, corruption.unwrap_or("no records"), evidence));
            }
            (None, _) if is_live => {}
            (None, corruption) => torn_tail = classify_tail(&mut scanner, corruption, &replay.newest)?,
        }
        if torn_tail.is_some() {
            torn_end = Some(scanner.frame_end()?.unwrap_or(scanner.offset + record::FRAME_ALIGN as u64));
        }
        chain = scanner.chain;
        segments.push(ReadSegment { name: name.clone(), file, end: scanner.offset });
        if replay.is_stopped {
            break;
        }
    }
    if let Some(EntryLimit { applied, is_live: true, .. }) = replay.limit {
        // An idle etcd has not flushed the hard state that confirms a received snapshot. Its database shows the same.
        let installed = replay.pending.iter().rfind(|pending| pending.mark.index <= applied).cloned();
        installed.into_iter().for_each(|PendingMark { mark, sequence }| replay.confirm(mark, sequence));
    }
    let chain = chain.expect("a segment that was accepted starts with a crc record");
    let mark_sequence = replay.mark_sequence;
    let synced = replay.synced;
    let newest = replay.newest;
    let recovered = replay.finish(&names[0], torn_tail, foreign)?;
    let last_index = recovered.entries.last().map_or(recovered.snapshot.index, |entry| entry.index);
    Ok(ResumeState { recovered, segments, torn_end, synced, chain, last_index, mark_sequence, newest })
}

impl ResumeState {
    pub(super) fn last_segment(&self) -> &ReadSegment {
        self.segments.last().expect("a WAL has a segment")
    }
}

impl ReadSegment {
    fn not_continued_by(&self, next: &SegmentName) -> LogError {
        LogError::Corrupt {
            file: self.name.to_string(),
            offset: self.end,
            damage: "it ends early, as after a truncation or after an archive was unpacked over a used directory",
            evidence: format!("segment {next} does not continue it"),
        }
    }
}

pub(super) fn open(disk: &dyn Disk, name: &SegmentName) -> Result<Arc<dyn DiskFile>, LogError> {
    let name = name.to_string();
    disk.open(&name).map_err(|source| LogError::io("open", &name, 0, source))
}

/// Sorts the directory into segments and foreign files. Refuses a gap in the sequence of segments.
fn list(disk: &dyn Disk) -> Result<(Vec<SegmentName>, Vec<String>), LogError> {
    let mut segments = Vec::new();
    let mut foreign = Vec::new();
    for name in disk.list().map_err(|source| LogError::io("list", ".", 0, source))? {
        match SegmentName::parse(&name) {
            Some(segment) => segments.push(segment),
            None if is_wal_file(&name) => {}
            None => foreign.push(name),
        }
    }
    segments.sort();
    for pair in segments.windows(2) {
        if pair[0].sequence.checked_add(1) != Some(pair[1].sequence) {
            return Err(LogError::Gap { reason: format!("segment {} is followed by {}", pair[0], pair[1]) });
        }
    }
    if segments.is_empty() { Err(LogError::Missing) } else { Ok((segments, foreign)) }
}

pub(super) fn corrupt(scanner: &SegmentScanner, corruption: &'static str, evidence: String) -> LogError {
    LogError::Corrupt { file: scanner.name.clone(), offset: scanner.offset, damage: corruption, evidence }
}

/// Classifies the bytes after the last good record of the last segment. Returns the torn tail, or an error for
/// corruption.
pub(super) fn classify_tail(
    scanner: &mut SegmentScanner,
    corruption: Option<&'static str>,
    newest: &NewestSeen,
) -> Result<Option<TornTail>, LogError> {
    let used = scanner.last_used()?;
    if used == scanner.offset {
        return Ok(None);
    }
    let corruption = corruption.unwrap_or("zeros before the end");
    let until = (used + ZEROS_READ_BYTES).min(scanner.size);
    let mut rest = vec![0; usize::try_from(until - scanner.offset).unwrap_or(usize::MAX)];
    let count = read(&*scanner.file, &scanner.name, &mut rest, scanner.offset)?;
    rest.truncate(count);
    let offset = scanner.offset;
    match torn_write::classify(&rest, offset, scanner.chain.unwrap_or(0), newest) {
        TailKind::Torn => {
            Ok(Some(TornTail { file: scanner.name.clone(), offset, bytes: used - offset, damage: corruption }))
        }
        TailKind::Corrupt { later } => {
            let evidence = format!("a record at offset {} was written after it", offset + later as u64);
            Err(corrupt(scanner, corruption, evidence))
        }
    }
}

/// Leaves only zeros after the end, and syncs the file. A process that died before its sync may have left records in
/// the page cache only, and from here on they count as durable. They are rewritten first, because after a failed sync
/// the OS may treat their pages as clean.
pub(super) fn clean_tail(
    file: &dyn DiskFile,
    name: &str,
    synced: u64,
    end: u64,
    torn: Option<&TornTail>,
) -> Result<(), LogError> {
    if torn.is_some() {
        file.truncate(end).map_err(|source| LogError::io("truncate", name, end, source))?;
    }
    let mut chunk = Vec::new();
    let mut at = synced;
    while at < end {
        let left = usize::try_from(end - at).unwrap_or(usize::MAX);
        chunk.resize(left.min(REWRITTEN_BYTES), 0);
        let count = read(file, name, &mut chunk, at)?;
        if count == 0 {
            break;
        }
        file.write_at(&chunk[..count], at).map_err(|source| LogError::io("write", name, at, source))?;
        at += count as u64;
    }
    file.sync().map_err(|source| LogError::io("sync", name, end, source))?;
    Ok(())
}

/// Whether `entry` may replace a committed one. With --force-new-cluster, a member rewrites its unapplied entries and
/// empties the conf changes. Nothing else may: the crc does not cover a record's kind, so a corrupt hard state may look
/// like an entry.
fn may_replace(entry: &LogEntry, held: &LogEntry) -> bool {
    let is_emptied = entry.kind == EntryKind::Normal && entry.data.is_empty() && held.kind != EntryKind::Normal;
    entry == held || (is_emptied && entry.term == held.term)
}

fn bytes_of(entry: &LogEntry) -> u64 {
    entry.data.len() as u64 + ENTRY_BYTES
}

/// The reason why a record cannot follow the ones before it.
enum RecordError {
    /// The bytes cannot be what was written. `torn_write` decides between a torn write and corruption.
    Invalid(&'static str),
    /// The bytes are intact, but the record contradicts the ones before it.
    Inconsistent(String),
}

#[derive(Default)]
struct WalReplay<'a> {
    metadata: Option<Metadata>,
    newest: NewestSeen,
    snapshot: Option<SnapshotMark>,
    mark_sequence: u64,
    pending: Vec<PendingMark>,
    entries: Vec<LogEntry>,
    positions: Vec<Position>,
    /// True after the crc and metadata records of the current segment.
    header_is_read: bool,
    /// True after a sync marker in the current segment.
    marker_is_read: bool,
    /// The offset of the last crc record in the current segment.
    synced: u64,
    /// The limit on applied entries in memory. `None` holds all of them.
    limit: Option<EntryLimit<'a>>,
    /// Index and term of the last entry that was evicted by that limit.
    last_evicted: (Index, Term),
    /// The memory of the entries read since the last eviction.
    read_bytes: u64,
    /// True if the replay of a live WAL has reached a mark past the applied index.
    is_stopped: bool,
}

/// A snapshot mark that no hard state has confirmed yet.
#[derive(Clone)]
struct PendingMark {
    mark: SnapshotMark,
    /// The sequence number of its segment.
    sequence: u64,
}

impl WalReplay<'_> {
    /// Reads a segment to its end or to the first invalid record. Returns what is wrong with that record.
    fn segment(&mut self, scanner: &mut SegmentScanner, sequence: u64) -> Result<Option<&'static str>, LogError> {
        self.header_is_read = false;
        self.marker_is_read = false;
        let mut count = 0_u64;
        loop {
            let layout = match scanner.peek()? {
                ScanResult::Record(layout) => layout,
                ScanResult::End if !self.header_is_read => return Ok(Some("no records")),
                ScanResult::End => return Ok(None),
                ScanResult::Invalid(corruption) => return Ok(Some(corruption)),
            };
            let expected = [RecordKind::Crc, RecordKind::Metadata].get(usize::try_from(count).unwrap_or(2));
            if expected.is_some_and(|kind| *kind != layout.kind) {
                return Ok(Some("a segment starts with a crc and a metadata record"));
            }
            if let Some(EntryLimit { applied, is_live: true, .. }) = self.limit
                && layout.kind == RecordKind::Snapshot
                && record::decode_snapshot(scanner.data(&layout)).is_some_and(|mark| mark.index > applied)
            {
                self.is_stopped = true;
                return Ok(None);
            }
            match self.record(scanner, &layout, sequence) {
                Ok(()) => {}
                Err(Invalid(corruption)) => return Ok(Some(corruption)),
                Err(RecordError::Inconsistent(reason)) => {
                    return Err(LogError::Inconsistent { file: scanner.name.clone(), offset: scanner.offset, reason });
                }
            }
            scanner.advance(&layout);
            count += 1;
            self.header_is_read = count >= 2;
        }
    }

    fn record(&mut self, scanner: &SegmentScanner, layout: &FrameLayout, sequence: u64) -> Result<(), RecordError> {
        let data = scanner.data(layout);
        match layout.kind {
            RecordKind::Crc => {
                // The scanner has compared this crc with the chain. The crc at the start of a segment is not a sync
                // marker.
                self.marker_is_read = self.header_is_read;
                self.synced = scanner.offset;
                self.newest.has_sync_markers |= self.header_is_read;
                Ok(())
            }
            RecordKind::Metadata => self.metadata(record::decode_metadata(data).ok_or(Invalid("malformed metadata"))?),
            RecordKind::State => self.state(record::decode_state(data).ok_or(Invalid("malformed hard state"))?),
            RecordKind::Snapshot => {
                self.mark(record::decode_snapshot(data).ok_or(Invalid("malformed snapshot mark"))?, sequence)
            }
            RecordKind::Entry => {
                let entry = record::decode_entry(data).ok_or(Invalid("malformed entry"))?;
                self.entry(entry, Position::of(sequence, scanner.offset, scanner.chain.unwrap_or(0), layout.end))
            }
        }
    }

    fn metadata(&mut self, metadata: Metadata) -> Result<(), RecordError> {
        if self.metadata.is_some_and(|known| known != metadata) {
            return Err(Invalid("metadata differs from that of the first segment"));
        }
        self.metadata = Some(metadata);
        Ok(())
    }

    fn state(&mut self, state: HardState) -> Result<(), RecordError> {
        let newest = self.newest.state;
        if state.term < newest.term
            || state.commit < newest.commit
            || (state.term == Term::new(0) && state != HardState::default())
        {
            return Err(Invalid("the hard state goes back"));
        }
        self.newest.state = state;
        let (confirmed, pending) =
            std::mem::take(&mut self.pending).into_iter().partition(|pending| pending.mark.index <= state.commit);
        self.pending = pending;
        for PendingMark { mark, sequence } in confirmed {
            self.confirm(mark, sequence);
        }
        Ok(())
    }

    fn mark(&mut self, mark: SnapshotMark, sequence: u64) -> Result<(), RecordError> {
        if mark.index < self.newest.mark_index {
            // etcd logs its own snapshots and received ones on different threads, so its own may come late.
            let is_etcds = self.limit.is_some() && self.metadata.is_some_and(|metadata| metadata.data_dir == 0);
            return if is_etcds { Ok(()) } else { Err(Invalid("the snapshot mark goes back")) };
        }
        if mark.index <= self.newest.state.commit {
            self.confirm(mark, sequence);
            return Ok(());
        }
        if self.pending.len() == PENDING_MARKS_MAX {
            self.pending.remove(0);
        }
        self.pending.push(PendingMark { mark, sequence });
        Ok(())
    }

    /// Makes this mark the new start. The entries up to it are no longer needed.
    fn confirm(&mut self, mark: SnapshotMark, sequence: u64) {
        let first_kept = self.entries.partition_point(|entry| entry.index <= mark.index);
        if let Some(EntryLimit { visit, .. }) = &mut self.limit {
            self.entries[..first_kept].iter().for_each(|entry| visit(SkippedItem::Entry(entry)));
            visit(SkippedItem::Mark(&mark));
        }
        self.entries.drain(..first_kept);
        self.positions.drain(..first_kept);
        self.newest.mark_index = mark.index;
        self.snapshot = Some(mark);
        self.mark_sequence = sequence;
    }

    fn last_index(&self) -> Index {
        self.entries
            .last()
            .map_or_else(|| self.snapshot.as_ref().map_or(Index::new(0), |mark| mark.index), |entry| entry.index)
    }

    fn entry(&mut self, entry: LogEntry, position: Position) -> Result<(), RecordError> {
        if entry.term == Term::new(0) || entry.index == Index::new(0) {
            return Err(Invalid("an entry without term or index"));
        }
        if entry.index <= self.newest.state.commit && self.last_index() >= entry.index {
            let held = self.entries.binary_search_by_key(&entry.index, |held| held.index).ok();
            let Some(slot) = held.filter(|slot| may_replace(&entry, &self.entries[*slot])) else {
                return Err(Invalid("a committed entry is rewritten"));
            };
            (self.entries[slot], self.positions[slot]) = (entry, position);
            return Ok(());
        }
        let last = self.last_index();
        // The oldest segment may hold marks whose entries were released. `finish` checks that entries follow the newest
        // mark.
        let is_start = self.newest.index == Index::new(0);
        let follows_mark = self.pending.iter().any(|pending| pending.mark.index.next() == entry.index);
        if entry.index > last.next() && !is_start && !follows_mark {
            return Err(RecordError::Inconsistent(format!("entry {} follows {last}", entry.index)));
        }
        // An entry at or below a pending mark shows that the Raft log went on without that snapshot. The mark is never
        // confirmed.
        self.pending.retain(|pending| pending.mark.index < entry.index);
        // The entry of a new leader replaces the one at its index and all later ones.
        let kept = self.entries.partition_point(|held| held.index < entry.index);
        self.entries.truncate(kept);
        self.positions.truncate(kept);
        if self.entries.last().is_some_and(|previous| previous.term > entry.term) {
            return Err(Invalid("an entry's term is below that of the entry before it"));
        }
        (self.newest.term, self.newest.index) = (self.newest.term, self.newest.index).max((entry.term, entry.index));
        self.newest.has_sync_markers = self.marker_is_read;
        self.read_bytes += bytes_of(&entry);
        self.entries.push(entry);
        self.positions.push(position);
        self.evict_applied();
        Ok(())
    }

    /// Evicts applied entries over the memory limit, but only committed ones: later records may still replace the
    /// others.
    fn evict_applied(&mut self) {
        let Some(EntryLimit { applied, bytes_max, ref mut visit, .. }) = self.limit else { return };
        if self.read_bytes <= bytes_max / 2 {
            return;
        }
        self.read_bytes = 0;
        let through = applied.min(self.newest.state.commit);
        // The newest entry stays, since the next one is compared with it.
        let droppable = self.entries.partition_point(|entry| entry.index <= through).min(self.entries.len() - 1);
        let mut capacity = bytes_max / 2;
        let too_many = self.entries[..droppable].iter().rposition(|entry| {
            let rest = capacity.checked_sub(bytes_of(entry));
            capacity = rest.unwrap_or(0);
            rest.is_none()
        });
        if let Some(last) = too_many {
            self.last_evicted = (self.entries[last].index, self.entries[last].term);
            for entry in self.entries.drain(..=last) {
                self.snapshot.iter_mut().for_each(|mark| mark.follow(&entry));
                visit(SkippedItem::Entry(&entry));
            }
            self.positions.drain(..=last);
        }
    }

    /// Checks that the entries follow the mark without a gap.
    fn finish(
        mut self,
        oldest: &SegmentName,
        torn_tail: Option<TornTail>,
        foreign: Vec<String>,
    ) -> Result<Recovered, LogError> {
        let Some(mut snapshot) = self.snapshot else {
            let reason = format!("no snapshot mark at or below the commit index from segment {oldest} on");
            return Err(LogError::Gap { reason });
        };
        if self.last_evicted.0 > snapshot.index {
            (snapshot.index, snapshot.term) = self.last_evicted;
        }
        let gap = (1..).zip(&self.entries).position(|(offset, entry)| entry.index != snapshot.index + offset);
        if let Some(gap) = gap {
            let found = self.entries[gap].index;
            let start = snapshot.index;
            if !self.pending.iter().any(|pending| pending.mark.index.next() == found) {
                let reason = format!(
                    "entry {found} does not follow the snapshot mark at {start} and the entries after it, from segment \
                     {oldest} on"
                );
                return Err(LogError::Gap { reason });
            }
            // The hard state that confirms the newest mark never reached the disk, so nothing after that mark was
            // acknowledged.
            self.entries.truncate(gap);
            self.positions.truncate(gap);
        }
        let metadata = self.metadata.expect("the head of every segment was read");
        let hard_state = self.newest.state;
        let entries = self.entries;
        let positions = self.positions;
        Ok(Recovered { metadata, hard_state, snapshot, entries, positions, torn_tail, foreign })
    }
}
