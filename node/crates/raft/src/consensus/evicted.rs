//! Entries that were evicted from memory. The WAL still has them, for lagging members.
//!
//! Raft fetches them like any others, and gets `LogTemporarilyUnavailable` while a chunk is read from the WAL. So the
//! raft thread never waits for the disk.

use std::cell::Cell;
use std::collections::VecDeque;

use kuorum_base::warn;
use kuorum_wal::{EntryKind, Index, LogEntry, Reader, Term};
use raft::eraftpb::{Entry, EntryType};

use super::convert::to_entry;
use super::memory_log::EntryId;
use raft::{GetEntriesContext, StorageError};

/// The unit in which the size of evicted entries is tracked.
const STEP_BYTES: u64 = 1 << 20;

pub(super) struct EvictedEntries {
    /// The first entry of each term. The first item is the entry before the first one in the WAL.
    terms: Vec<EntryId>,
    /// The indexes of ConfChange entries.
    conf_changes: Vec<Index>,
    /// The index at which each [`STEP_BYTES`] of entries ends, and the bytes after the last such index. The WAL's size
    /// bounds it.
    steps: VecDeque<Index>,
    rest_bytes: u64,
    /// The entries that were read last.
    chunk: Vec<Entry>,
    /// The next fetch to read for. A `Cell`, because Raft fetches through `&self`.
    requested: Cell<Option<EntryFetch>>,
    /// The fetch that is being read for.
    reading: Option<EntryFetch>,
}

/// Raft's request for the entries from `first` on.
struct EntryFetch {
    first: Index,
    context: GetEntriesContext,
}

/// A range of entries to read from the WAL.
pub struct WalReadRequest {
    first: Index,
    last: Index,
    terms: Vec<EntryId>,
    conf_changes: Vec<Index>,
}

impl EvictedEntries {
    /// Starts empty, after the entry `before`.
    pub(super) fn new(before: EntryId) -> Self {
        let (terms, conf_changes) = (vec![before], Vec::new());
        Self {
            terms,
            conf_changes,
            steps: VecDeque::new(),
            rest_bytes: 0,
            chunk: Vec::new(),
            requested: Cell::default(),
            reading: None,
        }
    }

    /// Restarts after the entry `before`. A running read still reports back, and must not satisfy a later fetch.
    pub(super) fn restart(&mut self, before: EntryId) {
        *self = Self { reading: self.reading.take(), ..Self::new(before) };
    }

    /// The index before the first entry in the WAL.
    pub(super) fn before(&self) -> Index {
        self.terms[0].index
    }

    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        term_of(&self.terms, index)
    }

    /// The approximate size of the entries.
    pub(super) fn bytes(&self) -> u64 {
        self.steps.len() as u64 * STEP_BYTES
    }

    /// Records the next entry that is evicted from memory, and its size.
    pub(super) fn push(&mut self, entry: &Entry, bytes: u64) {
        let (index, term) = (Index::new(entry.index), Term::new(entry.term));
        self.rest_bytes += bytes;
        self.steps.extend((0..self.rest_bytes / STEP_BYTES).map(|_| index));
        self.rest_bytes %= STEP_BYTES;
        if self.terms.last().is_none_or(|last| last.term != term) {
            self.terms.push(EntryId { index, term });
        }
        if entry.get_entry_type() != EntryType::EntryNormal {
            self.conf_changes.push(index);
        }
    }

    /// Forgets entries up to `through`, which must be evicted already.
    pub(super) fn compact(&mut self, through: Index) {
        let Some(last) = self.terms.partition_point(|first| first.index <= through).checked_sub(1) else { return };
        self.terms.drain(..last);
        self.terms[0].index = through;
        self.conf_changes.retain(|index| *index > through);
        self.steps.drain(..self.steps.partition_point(|index| *index <= through));
        if self.chunk.last().is_some_and(|entry| entry.index <= through.get()) {
            self.chunk = Vec::new();
        }
    }

    /// Returns the entries from `low` on that were read from the WAL.
    ///
    /// # Errors
    /// `LogTemporarilyUnavailable` if `low` has to be read first, and `Compacted` if the WAL no longer has it.
    pub(super) fn entries(&self, low: Index, context: GetEntriesContext) -> raft::Result<&[Entry]> {
        // Raft can wait for entries to replicate, but not for entries to apply. Those are always in memory.
        if low <= self.before() || !context.can_async() {
            return Err(StorageError::Compacted.into());
        }
        let first = self.chunk.partition_point(|entry| entry.index < low.get());
        let read = &self.chunk[first..];
        if read.first().is_some_and(|entry| entry.index == low.get()) {
            return Ok(read);
        }
        let is_being_read = self.reading.as_ref().is_some_and(|fetch| fetch.first == low);
        if !is_being_read {
            // Another member's queued fetch stays, or a member that asks often would starve the others. Raft asks
            // again.
            let earlier = self.requested.take().filter(|fetch| fetch.first != low);
            self.requested.set(earlier.or(Some(EntryFetch { first: low, context })));
        }
        Err(StorageError::LogTemporarilyUnavailable.into())
    }

    /// The range to read for the next fetch, up to `last`. `None` while a read is running.
    pub(super) fn next_read(&mut self, last: Index) -> Option<WalReadRequest> {
        if self.reading.is_some() {
            return None;
        }
        // Skips entries that were compacted since. Searching for them would scan the whole WAL.
        let EntryFetch { first, context } = self.requested.take().filter(|fetch| fetch.first > self.before())?;
        self.reading = Some(EntryFetch { first, context });
        Some(WalReadRequest { first, last, terms: self.terms.clone(), conf_changes: self.conf_changes.clone() })
    }

    /// Stores entries that were read, and returns the context of their fetch. No entries means that the WAL no longer
    /// has the first one. It may still have later ones, which other members need.
    pub(super) fn finish_read(&mut self, entries: Vec<LogEntry>) -> Option<GetEntriesContext> {
        let EntryFetch { first, context } = self.reading.take()?;
        if entries.is_empty() {
            self.compact(first);
        }
        self.chunk = entries.into_iter().map(to_entry).collect();
        Some(context)
    }
}

impl WalReadRequest {
    /// Reads the first chunk of the range. Returns no entries if the WAL no longer has them.
    pub fn read(&self, log: &mut Reader) -> Vec<LogEntry> {
        let is_valid = |entry: &LogEntry| {
            // --force-new-cluster replaces ConfChanges with empty entries. The WAL then has both, with the same term.
            let is_change = entry.kind != EntryKind::Normal;
            term_of(&self.terms, entry.index) == Some(entry.term)
                && is_change == self.conf_changes.contains(&entry.index)
        };
        log.read_from(self.first, self.last, is_valid).unwrap_or_else(|error| {
            warn!(
                "a member needs entries that are no longer in the WAL, and gets a Raft snapshot",
                index = self.first.get(),
                error = error.to_string()
            );
            Vec::new()
        })
    }
}

/// The term of an entry. `None` for one before the first term begins.
fn term_of(terms: &[EntryId], index: Index) -> Option<Term> {
    let begun = terms.partition_point(|first| first.index <= index);
    begun.checked_sub(1).map(|last| terms[last].term)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kuorum_wal::{Log, LogOptions, MemDisk, Metadata};

    use super::*;

    fn entry(index: u64) -> LogEntry {
        LogEntry { term: Term::new(1), index: Index::new(index), kind: EntryKind::Normal, data: "data".into() }
    }

    /// Entries 1 to 9 are evicted.
    fn evicted() -> EvictedEntries {
        let mut evicted = EvictedEntries::new(EntryId::default());
        for index in 1..=9 {
            evicted.push(&to_entry(entry(index)), 1);
        }
        evicted
    }

    /// Fetches entries from `low` on. Returns how many are available.
    fn ask(evicted: &EvictedEntries, low: u64) -> raft::Result<usize> {
        evicted.entries(Index::new(low), GetEntriesContext::empty(true)).map(<[Entry]>::len)
    }

    /// The first index to read from the WAL.
    fn next_read(evicted: &mut EvictedEntries) -> Option<u64> {
        evicted.next_read(Index::new(9)).map(|next_read| next_read.first.get())
    }

    #[test]
    fn one_member_whose_entries_are_gone_takes_none_from_others() {
        let mut evicted = evicted();
        assert_eq!(ask(&evicted, 2), Err(StorageError::LogTemporarilyUnavailable.into()));
        assert_eq!(next_read(&mut evicted), Some(2));
        assert!(evicted.finish_read(Vec::new()).is_some());
        assert_eq!(ask(&evicted, 2), Err(StorageError::Compacted.into()));
        assert_eq!(ask(&evicted, 3), Err(StorageError::LogTemporarilyUnavailable.into()));
        assert_eq!(next_read(&mut evicted), Some(3));
    }

    #[test]
    fn members_that_lack_entries_take_turns() {
        let mut evicted = evicted();
        assert!(ask(&evicted, 2).is_err());
        assert_eq!(next_read(&mut evicted), Some(2));
        // Another member asks once, and the first one again and again.
        for low in [2, 7, 2] {
            assert!(ask(&evicted, low).is_err());
        }
        assert!(evicted.finish_read(vec![entry(2), entry(3)]).is_some());
        assert!(ask(&evicted, 4).is_err());
        assert_eq!(next_read(&mut evicted), Some(7));
        assert!(ask(&evicted, 4).is_err());
        assert!(evicted.finish_read(vec![entry(7)]).is_some());
        assert_eq!(next_read(&mut evicted), Some(4));
    }

    #[test]
    fn entries_compacted_before_the_read_are_not_searched_for() {
        let mut evicted = evicted();
        assert!(ask(&evicted, 2).is_err());
        evicted.compact(Index::new(5));
        assert_eq!(next_read(&mut evicted), None);
        assert!(ask(&evicted, 6).is_err());
        assert_eq!(next_read(&mut evicted), Some(6));
    }

    #[test]
    fn a_read_from_before_a_snapshot_satisfies_no_later_fetch() {
        let mut evicted = evicted();
        assert!(ask(&evicted, 2).is_err());
        assert_eq!(next_read(&mut evicted), Some(2));
        evicted.restart(EntryId { index: Index::new(20), term: Term::new(1) });
        evicted.push(&to_entry(entry(21)), 1);
        assert!(ask(&evicted, 21).is_err());
        assert_eq!(next_read(&mut evicted), None, "one after the other");
        assert!(evicted.finish_read(vec![entry(2)]).is_some());
        assert!(ask(&evicted, 21).is_err());
        assert_eq!(next_read(&mut evicted), Some(21));
        assert!(evicted.finish_read(vec![entry(21)]).is_some());
        assert_eq!(ask(&evicted, 21), Ok(1));
    }

    #[test]
    fn an_emptied_conf_change_is_read_as_empty() {
        let change = LogEntry { kind: EntryKind::ConfChange, ..entry(2) };
        let entries = [entry(1), LogEntry { data: "".into(), ..entry(2) }, entry(3)];
        let metadata = Metadata { node_id: 1, cluster_id: 1, data_dir: 1 };
        let options = LogOptions { segment_bytes: 4096, unsafe_no_fsync: false };
        let mut log = Log::create(Arc::new(MemDisk::new()), metadata, options).unwrap();
        log.append(&[entry(1), change, entry(3)], None, true).unwrap();
        log.append(&entries[1..], None, true).unwrap();
        let mut evicted = EvictedEntries::new(EntryId::default());
        for held in entries.clone() {
            evicted.push(&to_entry(held), 1);
        }
        assert!(ask(&evicted, 1).is_err());
        let next_read = evicted.next_read(Index::new(3)).unwrap();
        assert_eq!(next_read.read(&mut log.reader()), entries);
    }
}
