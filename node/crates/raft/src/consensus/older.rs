//! Entries that were evicted from memory. The WAL still has them, for lagging members.
//!
//! Raft fetches them like any others, and gets `LogTemporarilyUnavailable` while a chunk is read from the WAL. So the raft thread
//! never waits for the disk.

use std::cell::Cell;

use kuorum_base::warn;
use kuorum_wal::{EntryKind, Index, LogEntry, Reader, Term};
use raft::eraftpb::{Entry, EntryType};

use super::convert::to_entry;
use raft::{GetEntriesContext, StorageError};

pub(super) struct Older {
    /// The first index of each term. The first item is the entry before the first one in the WAL.
    terms: Vec<(Index, Term)>,
    /// The indexes of ConfChange entries.
    changes: Vec<Index>,
    /// The entries that were read last.
    chunk: Vec<Entry>,
    /// The next fetch to read for, with its first index. A `Cell`, because Raft fetches through `&self`.
    asked: Cell<Option<(Index, GetEntriesContext)>>,
    /// The fetch that is being read for, with its first index.
    reading: Option<(Index, GetEntriesContext)>,
}

/// A range of entries to read from the WAL.
pub struct Lacked {
    first: Index,
    last: Index,
    terms: Vec<(Index, Term)>,
    changes: Vec<Index>,
}

impl Older {
    /// Starts empty, after the entry `before`.
    pub(super) fn new(before: (Index, Term)) -> Older {
        let (terms, changes) = (vec![before], Vec::new());
        Older { terms, changes, chunk: Vec::new(), asked: Cell::default(), reading: None }
    }

    /// Restarts after the entry `before`. A running read still reports back, and must not satisfy a later fetch.
    pub(super) fn restart(&mut self, before: (Index, Term)) {
        *self = Older { reading: self.reading.take(), ..Older::new(before) };
    }

    /// The index before the first entry in the WAL.
    pub(super) fn before(&self) -> Index {
        self.terms[0].0
    }

    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        term_of(&self.terms, index)
    }

    /// Records the next entry that is evicted from memory.
    pub(super) fn push(&mut self, entry: &Entry) {
        let (index, term) = (Index::new(entry.index), Term::new(entry.term));
        if self.terms.last().is_none_or(|(_, last)| *last != term) {
            self.terms.push((index, term));
        }
        if entry.get_entry_type() != EntryType::EntryNormal {
            self.changes.push(index);
        }
    }

    /// Forgets entries up to `through`, which must be evicted already.
    pub(super) fn release(&mut self, through: Index) {
        let Some(last) = self.terms.partition_point(|(first, _)| *first <= through).checked_sub(1) else { return };
        self.terms.drain(..last);
        self.terms[0].0 = through;
        self.changes.retain(|index| *index > through);
        if self.chunk.last().is_some_and(|entry| entry.index <= through.get()) {
            self.chunk = Vec::new();
        }
    }

    /// Returns the entries from `low` on that were read from the WAL.
    ///
    /// # Errors
    /// `LogTemporarilyUnavailable` if `low` has to be read first, and `Compacted` if the WAL no longer has it.
    pub(super) fn entries(&self, low: Index, question: GetEntriesContext) -> raft::Result<&[Entry]> {
        // Raft can wait for entries to replicate, but not for entries to apply. Those are always in memory.
        if low <= self.before() || !question.can_async() {
            return Err(StorageError::Compacted.into());
        }
        let first = self.chunk.partition_point(|entry| entry.index < low.get());
        let read = &self.chunk[first..];
        if read.first().is_some_and(|entry| entry.index == low.get()) {
            return Ok(read);
        }
        let is_being_read = self.reading.as_ref().is_some_and(|(first, _)| *first == low);
        if !is_being_read {
            // Another member's queued fetch stays, or a member that asks often would starve the others. Raft asks again.
            let earlier = self.asked.take().filter(|(first, _)| *first != low);
            self.asked.set(earlier.or(Some((low, question))));
        }
        Err(StorageError::LogTemporarilyUnavailable.into())
    }

    /// The range to read for the next fetch, up to `last`. `None` while a read is running.
    pub(super) fn lacked(&mut self, last: Index) -> Option<Lacked> {
        if self.reading.is_some() {
            return None;
        }
        // Skips entries that were compacted since. Searching for them would scan the whole WAL.
        let (first, question) = self.asked.take().filter(|(first, _)| *first > self.before())?;
        self.reading = Some((first, question));
        Some(Lacked { first, last, terms: self.terms.clone(), changes: self.changes.clone() })
    }

    /// Stores entries that were read, and returns the context of their fetch. No entries means that the WAL no longer has the
    /// first one. It may still have later ones, which other members need.
    pub(super) fn take(&mut self, entries: Vec<LogEntry>) -> Option<GetEntriesContext> {
        let (first, question) = self.reading.take()?;
        if entries.is_empty() {
            self.release(first);
        }
        self.chunk = entries.into_iter().map(to_entry).collect();
        Some(question)
    }
}

impl Lacked {
    /// Reads the first chunk of the range. Returns no entries if the WAL no longer has them.
    pub fn read(&self, log: &mut Reader) -> Vec<LogEntry> {
        let is_valid = |entry: &LogEntry| {
            // --force-new-cluster replaces ConfChanges with empty entries. The WAL then has both, with the same term.
            let is_change = entry.kind != EntryKind::Normal;
            term_of(&self.terms, entry.index) == Some(entry.term) && is_change == self.changes.contains(&entry.index)
        };
        log.read_from(self.first, self.last, is_valid).unwrap_or_else(|error| {
            warn!(
                "a member lacks entries that are no longer in the WAL, and gets a Raft snapshot",
                index = self.first.get(),
                error = error.to_string()
            );
            Vec::new()
        })
    }
}

/// The term of an entry. `None` for one before the first term begins.
fn term_of(terms: &[(Index, Term)], index: Index) -> Option<Term> {
    let begun = terms.partition_point(|(first, _)| *first <= index);
    begun.checked_sub(1).map(|last| terms[last].1)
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
    fn older() -> Older {
        let mut older = Older::new((Index::new(0), Term::new(0)));
        for index in 1..=9 {
            older.push(&to_entry(entry(index)));
        }
        older
    }

    /// Fetches entries from `low` on. Returns how many are available.
    fn ask(older: &Older, low: u64) -> raft::Result<usize> {
        older.entries(Index::new(low), GetEntriesContext::empty(true)).map(<[Entry]>::len)
    }

    /// The first index to read from the WAL.
    fn lacked(older: &mut Older) -> Option<u64> {
        older.lacked(Index::new(9)).map(|lacked| lacked.first.get())
    }

    #[test]
    fn one_member_whose_entries_are_gone_takes_none_from_others() {
        let mut older = older();
        assert_eq!(ask(&older, 2), Err(StorageError::LogTemporarilyUnavailable.into()));
        assert_eq!(lacked(&mut older), Some(2));
        assert!(older.take(Vec::new()).is_some());
        assert_eq!(ask(&older, 2), Err(StorageError::Compacted.into()));
        assert_eq!(ask(&older, 3), Err(StorageError::LogTemporarilyUnavailable.into()));
        assert_eq!(lacked(&mut older), Some(3));
    }

    #[test]
    fn members_that_lack_entries_take_turns() {
        let mut older = older();
        assert!(ask(&older, 2).is_err());
        assert_eq!(lacked(&mut older), Some(2));
        // Another member asks once, and the first one again and again.
        for low in [2, 7, 2] {
            assert!(ask(&older, low).is_err());
        }
        assert!(older.take(vec![entry(2), entry(3)]).is_some());
        assert!(ask(&older, 4).is_err());
        assert_eq!(lacked(&mut older), Some(7));
        assert!(ask(&older, 4).is_err());
        assert!(older.take(vec![entry(7)]).is_some());
        assert_eq!(lacked(&mut older), Some(4));
    }

    #[test]
    fn entries_that_are_released_before_they_are_read_are_not_looked_for() {
        let mut older = older();
        assert!(ask(&older, 2).is_err());
        older.release(Index::new(5));
        assert_eq!(lacked(&mut older), None);
        assert!(ask(&older, 6).is_err());
        assert_eq!(lacked(&mut older), Some(6));
    }

    #[test]
    fn entries_read_before_another_members_rows_came_answer_no_later_question() {
        let mut older = older();
        assert!(ask(&older, 2).is_err());
        assert_eq!(lacked(&mut older), Some(2));
        older.restart((Index::new(20), Term::new(1)));
        older.push(&to_entry(entry(21)));
        assert!(ask(&older, 21).is_err());
        assert_eq!(lacked(&mut older), None, "one after the other");
        assert!(older.take(vec![entry(2)]).is_some());
        assert!(ask(&older, 21).is_err());
        assert_eq!(lacked(&mut older), Some(21));
        assert!(older.take(vec![entry(21)]).is_some());
        assert_eq!(ask(&older, 21), Ok(1));
    }

    #[test]
    fn a_change_of_the_members_that_was_emptied_is_read_as_it_is_now() {
        let change = LogEntry { kind: EntryKind::ConfChange, ..entry(2) };
        let entries = [entry(1), LogEntry { data: "".into(), ..entry(2) }, entry(3)];
        let metadata = Metadata { node_id: 1, cluster_id: 1, data_dir: 1 };
        let options = LogOptions { segment_bytes: 4096, unsafe_no_fsync: false };
        let mut log = Log::create(Arc::new(MemDisk::new()), metadata, options).unwrap();
        log.append(&[entry(1), change, entry(3)], None, true).unwrap();
        log.append(&entries[1..], None, true).unwrap();
        let mut older = Older::new((Index::new(0), Term::new(0)));
        for held in entries.clone() {
            older.push(&to_entry(held));
        }
        assert!(ask(&older, 1).is_err());
        let lacked = older.lacked(Index::new(3)).unwrap();
        assert_eq!(lacked.read(&mut log.reader()), entries);
    }
}
