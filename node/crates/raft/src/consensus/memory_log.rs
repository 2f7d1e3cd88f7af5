//! The tail of the Raft log in memory. It implements raft-rs's `Storage`.
//!
//! The driver bounds its size. It evicts applied entries from memory, which stay in the WAL for lagging members (see
//! [`super::evicted`]). After a number of entries or bytes it has the store synced, and compacts the log.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kuorum_state::cluster::{MemberId, Members};
use kuorum_wal::{self as wal, Index, LogEntry, Recovered, SnapshotMark, Term};
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::convert;
use crate::consensus::evicted::{EvictedEntries, WalReadRequest};

/// The memory overhead of an entry: here, in the queues of the WAL and of apply, and for its waiter.
const ENTRY_BYTES: u64 = 256;

/// The index and the term, which together identify an entry.
#[derive(Clone, Copy, Default)]
pub(crate) struct EntryId {
    pub(crate) index: Index,
    pub(crate) term: Term,
}

pub struct MemoryLog {
    entries: VecDeque<Entry>,
    /// The entry before the first one held.
    before: EntryId,
    /// The evicted entries, up to `before`, that the WAL still has.
    evicted: EvictedEntries,
    held_bytes: u64,
    /// Entries up to here are applied.
    applied: Index,
    /// The memory of the unapplied entries.
    unapplied_bytes: u64,
    hard_state: HardState,
    conf_state: ConfState,
    /// The Raft snapshot that is prepared for each member, and the members that need one. Raft asks through `&self`.
    prepared: RefCell<BTreeMap<MemberId, SnapshotMark>>,
    wanted: RefCell<BTreeSet<MemberId>>,
    /// The entry through which the log is compacted as soon as Raft knows that it is applied.
    pub(crate) withheld: Option<Index>,
}

impl MemoryLog {
    /// A tail that starts after the entry `before`.
    pub(crate) fn new(before: EntryId, hard_state: &wal::HardState, voters: &[u64], learners: &[u64]) -> Self {
        let (voters, learners) = (voters.to_vec(), learners.to_vec());
        let conf_state = convert::to_conf_state(&SnapshotMark { voters, learners, ..SnapshotMark::default() });
        Self {
            entries: VecDeque::new(),
            before,
            evicted: EvictedEntries::new(before),
            held_bytes: 0,
            applied: before.index,
            unapplied_bytes: 0,
            hard_state: convert::to_hard_state(hard_state),
            conf_state,
            prepared: RefCell::default(),
            wanted: RefCell::default(),
            withheld: None,
        }
    }

    /// The tail of a recovered WAL, with the members that the store has at the index `applied`.
    pub fn recovered(recovered: Recovered, members: &Members, applied: Index) -> Self {
        let mut hard_state = recovered.hard_state;
        // An applied entry was committed, though the process may have died before the WAL recorded that.
        hard_state.commit = hard_state.commit.max(applied);
        let before = EntryId { index: recovered.snapshot.index, term: recovered.snapshot.term };
        let SnapshotMark { voters, learners, .. } = members.snapshot_mark(applied, Term::new(0));
        let mut tail = Self::new(before, &hard_state, &voters, &learners);
        tail.extend(recovered.entries);
        tail
    }

    /// Adds the entries recovered from the WAL.
    pub(crate) fn extend(&mut self, entries: Vec<LogEntry>) {
        let entries: Vec<Entry> = entries.into_iter().map(convert::to_entry).collect();
        self.append(&entries);
    }

    pub(crate) fn first(&self) -> Index {
        self.before.index.next()
    }

    pub(crate) fn last(&self) -> Index {
        self.before.index + self.entries.len() as u64
    }

    /// The commit index as last saved.
    pub(crate) fn committed(&self) -> Index {
        Index::new(self.hard_state.commit)
    }

    /// The term as last saved.
    pub(crate) fn saved_term(&self) -> Term {
        Term::new(self.hard_state.term)
    }

    /// The memory of all entries here.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// The size of the whole log, with the evicted entries.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.held_bytes + self.evicted.bytes()
    }

    pub(crate) fn unapplied_bytes(&self) -> u64 {
        self.unapplied_bytes
    }

    /// Records the state machine's applied index.
    pub(crate) fn set_applied(&mut self, applied: Index) {
        while self.applied < applied.min(self.last()) {
            self.applied = self.applied.next();
            self.unapplied_bytes -= self.at(self.applied).map_or(0, bytes_of);
        }
    }

    pub(crate) fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    pub(crate) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Restarts the log after a Raft snapshot.
    pub(crate) fn restore(&mut self, mark: &SnapshotMark) {
        self.entries.clear();
        (self.held_bytes, self.unapplied_bytes) = (0, 0);
        (self.before, self.applied) = (EntryId { index: mark.index, term: mark.term }, mark.index);
        self.evicted.restart(self.before);
        self.conf_state = convert::to_conf_state(mark);
        self.hard_state.commit = self.hard_state.commit.max(mark.index.get());
    }

    /// Offers Raft a snapshot for this member, for one use.
    pub(crate) fn offer_snapshot(&mut self, to: MemberId, mark: SnapshotMark) {
        self.prepared.get_mut().insert(to, mark);
    }

    pub(crate) fn withdraw_snapshot(&mut self, to: MemberId) {
        self.prepared.get_mut().remove(&to);
    }

    /// The members for which Raft has found no snapshot prepared since the last call.
    pub(crate) fn take_wanted(&self) -> BTreeSet<MemberId> {
        self.wanted.take()
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Adds entries after dropping those at or past the first index given: a new leader's entries replace old ones.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let first = Index::new(first.index);
        assert!(
            first >= self.first() && first <= self.last().next(),
            "entry {first} does not continue a log of {}..={}",
            self.first(),
            self.last()
        );
        while self.last() >= first {
            let dropped = self.entries.pop_back().expect("last() lies past the first entry");
            self.held_bytes -= bytes_of(&dropped);
            self.unapplied_bytes -= bytes_of(&dropped);
        }
        let bytes = entries.iter().map(bytes_of).sum::<u64>();
        self.held_bytes += bytes;
        self.unapplied_bytes += bytes;
        self.entries.extend(entries.iter().cloned());
    }

    /// Compacts the log up to `through`. An earlier index has no effect.
    pub(crate) fn compact(&mut self, through: Index) {
        self.evict(through, 0);
        self.evicted.compact(through.min(self.before.index));
    }

    /// Evicts the entries up to `through` from memory, until at most `kept_bytes` are left. The WAL keeps them until
    /// they are compacted.
    pub(crate) fn evict(&mut self, through: Index, kept_bytes: u64) {
        // Evicted entries are applied, though that may not have been reported here yet.
        self.set_applied(through);
        while self.first() <= through && self.held_bytes > kept_bytes {
            let Some(entry) = self.entries.pop_front() else { return };
            self.held_bytes -= bytes_of(&entry);
            self.before = EntryId { index: Index::new(entry.index), term: Term::new(entry.term) };
            self.evicted.push(&entry, bytes_of(&entry));
        }
        let (evicted, applied) = (self.before.index, self.applied);
        assert!(applied >= evicted, "entry {evicted} is evicted, and only {applied} are applied");
    }

    /// The entries to read from the WAL for a lagging member.
    pub(crate) fn next_read(&mut self) -> Option<WalReadRequest> {
        self.evicted.next_read(self.before.index)
    }

    /// Stores entries read from the WAL, none if it has lost the first. Returns the context of the fetch that Raft can
    /// retry.
    pub(crate) fn finish_read(&mut self, entries: Vec<LogEntry>) -> Option<GetEntriesContext> {
        self.evicted.finish_read(entries)
    }

    /// The term of an entry. `None` for entries that the log does not have, save for the one before the first.
    pub(crate) fn term_of(&self, index: Index) -> Option<Term> {
        if index <= self.before.index {
            return self.evicted.term_of(index);
        }
        self.at(index).map(|entry| Term::new(entry.term))
    }

    fn at(&self, index: Index) -> Option<&Entry> {
        let offset = index.get().checked_sub(self.first().get())?;
        self.entries.get(usize::try_from(offset).ok()?)
    }
}

fn bytes_of(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_BYTES
}

/// The first entries that fit into `max_size`. One is returned whatever its size, or replication would stop at it.
fn limit_size<'a>(entries: impl Iterator<Item = &'a Entry>, max_size: Option<u64>) -> Vec<Entry> {
    let bytes_max = max_size.unwrap_or(u64::MAX);
    let mut size = 0;
    let mut found = Vec::new();
    for entry in entries {
        size += entry.data.len() as u64;
        if size > bytes_max && !found.is_empty() {
            break;
        }
        found.push(entry.clone());
    }
    found
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first().get() {
            let read = self.evicted.entries(Index::new(low), context)?;
            return Ok(limit_size(read.iter().take_while(|entry| entry.index < high), max_size.into()));
        }
        assert!(high <= self.last().next().get(), "entries up to {high} asked of a log that ends at {}", self.last());
        Ok(limit_size((low..high).filter_map(|index| self.at(Index::new(index))), max_size.into()))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(Index::new(index)) {
            Some(term) => Ok(term.get()),
            None if index < self.evicted.before().get() => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.evicted.before().next().get())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().get())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let least = self.evicted.before().max(Index::new(request_index));
        match self.prepared.borrow_mut().remove(&MemberId(to)).filter(|mark| mark.index >= least) {
            Some(mark) => Ok(convert::to_snapshot(&mark)),
            None => {
                self.wanted.borrow_mut().insert(MemberId(to));
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64, bytes: usize) -> Vec<LogEntry> {
        let data = || bytes::Bytes::from(vec![b'd'; bytes]);
        indexes
            .map(|index| LogEntry {
                term: Term::new(term),
                index: Index::new(index),
                kind: wal::EntryKind::Normal,
                data: data(),
            })
            .collect()
    }

    /// After entry 5 of term 1, entries 6 to 10 of term 2, ten bytes each.
    fn tail() -> MemoryLog {
        let mut tail =
            MemoryLog::new(EntryId { index: Index::new(5), term: Term::new(1) }, &wal::HardState::default(), &[1], &[]);
        tail.extend(entries(6..=10, 2, 10));
        tail
    }

    fn indexes(tail: &MemoryLog, low: u64, high: u64, max_size: Option<u64>) -> Vec<u64> {
        let found = tail.entries(low, high, max_size, GetEntriesContext::empty(false)).unwrap();
        found.iter().map(|entry| entry.index).collect()
    }

    #[test]
    fn entries_are_given_up_to_a_size_and_one_at_least() {
        let tail = tail();
        assert_eq!(indexes(&tail, 6, 11, None), [6, 7, 8, 9, 10]);
        assert_eq!(indexes(&tail, 7, 7, None), [0; 0]);
        assert_eq!(indexes(&tail, 7, 11, Some(25)), [7, 8]);
        assert_eq!(indexes(&tail, 7, 11, Some(0)), [7]);
        let released = tail.entries(5, 7, None, GetEntriesContext::empty(false));
        assert_eq!(released.unwrap_err(), raft::Error::Store(StorageError::Compacted));
    }

    #[test]
    fn terms_are_known_from_the_entry_before_the_first_on() {
        let mut tail = tail();
        assert_eq!((tail.term(5), tail.term(6)), (Ok(1), Ok(2)));
        assert_eq!(tail.term(4), Err(StorageError::Compacted.into()));
        assert_eq!(tail.term(11), Err(StorageError::Unavailable.into()));
        tail.compact(Index::new(8));
        assert_eq!((tail.first().get(), tail.last().get(), tail.term(8)), (9, 10, Ok(2)));
        assert_eq!(tail.term(7), Err(StorageError::Compacted.into()));
        tail.compact(Index::new(3));
        tail.compact(Index::new(99));
        assert_eq!((tail.first().get(), tail.last().get(), tail.held_bytes()), (11, 10, 0));
        assert_eq!(tail.term(10), Ok(2));
        assert_eq!((tail.term(9), tail.first_index()), (Err(StorageError::Compacted.into()), Ok(11)));
        tail.extend(entries(11..=11, 3, 1));
        assert_eq!((tail.last().get(), tail.held_bytes()), (11, 1 + ENTRY_BYTES));
    }

    #[test]
    fn evicted_entries_are_read_from_the_wal_for_a_lagging_member() {
        let mut tail = tail();
        let ask = |tail: &MemoryLog, low| tail.entries(low, 11, Some(15), GetEntriesContext::empty(true));
        let later = Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        tail.evict(Index::new(9), 0);
        assert_eq!((tail.first().get(), tail.first_index(), tail.term(5), tail.term(7)), (10, Ok(6), Ok(1), Ok(2)));
        assert!(tail.next_read().is_none(), "nobody has asked");
        assert_eq!(ask(&tail, 7), later);
        assert!(tail.next_read().is_some() && tail.next_read().is_none(), "one after the other");
        // A second fetch during the read.
        assert_eq!(ask(&tail, 7), later);
        assert!(tail.finish_read(entries(7..=8, 2, 10)).is_some());
        assert!(tail.next_read().is_none() && ask(&tail, 8).is_ok_and(|found| found.len() == 1));
        assert_eq!(ask(&tail, 9), later);
        assert!(tail.next_read().is_some() && tail.finish_read(Vec::new()).is_some());
        assert_eq!(ask(&tail, 9), Err(StorageError::Compacted.into()), "the log no longer has it");
        assert_eq!((tail.first_index(), tail.term(9)), (Ok(10), Ok(2)));
    }

    #[test]
    fn a_new_leaders_entries_replace_those_at_and_past_their_first() {
        let mut tail = tail();
        tail.extend(entries(8..=8, 3, 7));
        assert_eq!((tail.last().get(), tail.term(7), tail.term(8)), (8, Ok(2), Ok(3)));
        assert_eq!(tail.held_bytes(), 27 + 3 * ENTRY_BYTES);
    }

    #[test]
    #[should_panic(expected = "entry 12 does not continue a log of 6..=10")]
    fn a_gap_is_refused() {
        tail().extend(entries(12..=12, 2, 1));
    }
}
