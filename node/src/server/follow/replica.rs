//! The copy of a running etcd member: a store and a WAL that follow etcd's WAL.
//!
//! Entries and hard states are logged as etcd logs them, so the member keeps etcd's promises. The store applies entries
//! only up to the index that etcd's database has. They are certainly committed, and the two can be compared at any
//! time. At the takeover the store is what a conversion of that database would be, and Raft deals with the later
//! entries as after a restart.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kuorum_backup::restore_input::InitialRaftState;
use kuorum_base::clock::Stopwatch;
use kuorum_config::Config;
use kuorum_lifecycle::dir::{DirLock, MemberDir, current, fence, new_wal_metadata};
use kuorum_lifecycle::open::DataDir;
use kuorum_lifecycle::recovery;
use kuorum_lifecycle::restore;
use kuorum_member::flags::ttl_seconds_min;
use kuorum_member::follower::Position;
use kuorum_snapshot::{LiveDatabase, LiveState, is_unsupported};
use kuorum_state::apply::{Applier, EntryOrigin};
use kuorum_state::cluster::{MemberIdentity, Members};
use kuorum_store::mvcc::{LastApplied, Store, StoreWriter};
use kuorum_wal::{
    EntryKind, FileDisk, HardState, Index, LiveWal, Log, LogEntry, LogOptions, Metadata, Recovered, Term, WalItem,
};

use super::BeginAgain;

/// The memory for applied entries. The member that has switched first needs them, and would otherwise need a whole Raft
/// snapshot before writes go on. The Raft driver compacts a log of 128 MiB at once.
pub(super) const OLD_ENTRIES_BYTES_MAX: u64 = 112 << 20;
/// The memory overhead of an entry, as the Raft driver counts it.
const ENTRY_BYTES: u64 = 256;
/// The bytes of etcd's WAL that are read at a time.
const READ_BYTES: usize = 4 << 20;
/// The memory of all entries past which the committed ones are applied ahead of etcd's database. etcd 3.4 records no
/// index for entries that write no key.
const ENTRIES_BYTES_MAX: u64 = 2 * OLD_ENTRIES_BYTES_MAX;
/// How long etcd's WAL may lack the last entry of its database. etcd logs an entry and applies it in parallel.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The comparisons in a row that must differ while etcd runs. Up to 3.5.2, its index may be ahead of its data for a
/// short time.
const DIFFERENCES_MAX: u32 = 3;

pub(super) struct Replica {
    pub(super) identity: MemberIdentity,
    /// A change of them begins a new copy.
    pub(super) members: Members,
    pub(super) store: Store,
    applier: Applier,
    applied: LastApplied,
    log: Log,
    metadata: Metadata,
    etcd_wal: LiveWal,
    tail: Tail,
    /// The index in etcd's database at the last read.
    etcd_index: Index,
    /// The applied index up to which the store is known to agree with etcd's database.
    agreed: Index,
    differences: u32,
    /// The time since entries were last read or none were missing.
    progressed: Stopwatch,
}

/// The end of the Raft log, in memory.
struct Tail {
    /// The entry before the first one.
    before: LastApplied,
    entries: VecDeque<LogEntry>,
    bytes: u64,
    hard_state: HardState,
}

fn begin_again<T>(reason: impl Into<String>) -> Result<T> {
    Err(BeginAgain(reason.into()).into())
}

impl Replica {
    /// Creates the WAL for a store that was just converted. `staged` names its directory.
    pub(super) fn new(
        staged: &Config,
        initial: InitialRaftState,
        store: Store,
        writer: StoreWriter,
        applied: LastApplied,
        etcd_wal: LiveWal,
    ) -> Result<Self> {
        let metadata = new_wal_metadata(initial.identity);
        let options = LogOptions { unsafe_no_fsync: !staged.member.fsync, ..LogOptions::default() };
        let log = restore::make_wal(&staged.member.wal_dir(), metadata, options, &initial)?;
        let (applier, members) = recovery::applier(&store, writer, ttl_seconds_min(staged))?;
        let InitialRaftState { identity, before, entries, hard_state, .. } = initial;
        Ok(Self {
            applier,
            tail: Tail { before, bytes: entries.iter().map(bytes_of).sum(), entries: entries.into(), hard_state },
            etcd_index: Index::new(0),
            agreed: applied.index,
            differences: 0,
            progressed: Stopwatch::start(),
            identity,
            members,
            store,
            applied,
            log,
            metadata,
            etcd_wal,
        })
    }

    pub(super) fn has_auth(&self) -> bool {
        self.applier.has_auth()
    }

    pub(super) fn position(&self) -> Position {
        Position {
            applied_index: self.applied.index.get(),
            revision: self.store.revision().0,
            lag_entries: self.etcd_index.get().saturating_sub(self.applied.index.get()),
        }
    }

    /// Reads some of etcd's WAL, and applies what etcd's database has. With `is_check_due` it also compares the two,
    /// and syncs the copy. Returns whether there is more to read at once.
    pub(super) fn advance(&mut self, database: &LiveDatabase, is_check_due: bool) -> Result<bool> {
        // The database comes first, so that the WAL has its entries.
        let state = is_check_due.then(|| database.state()).transpose()?;
        let (index, term) = state.as_ref().map_or_else(|| database.applied(), |state| Ok((state.index, state.term)))?;
        let has_read = self.read_wal()?;
        self.apply_up_to(index, term)?;
        let is_behind = self.applied.index < index;
        if has_read || !is_behind {
            self.progressed = Stopwatch::start();
        } else if self.progressed.elapsed() > STALL_TIMEOUT {
            return begin_again(format!("etcd's database has entry {index}, but its WAL does not reach that entry"));
        }
        if let Some(state) = state {
            match self.compare(&state)? {
                Some(difference) if self.differences >= DIFFERENCES_MAX => return begin_again(difference),
                Some(_) | None => self.sync()?,
            }
        }
        Ok(has_read && is_behind)
    }

    /// Reads the rest of a stopped etcd's WAL, and makes it durable. Fails unless the store then agrees with etcd's
    /// database.
    pub(super) fn finish(&mut self, database: &LiveDatabase) -> Result<()> {
        let state = database.state()?;
        loop {
            let has_read = self.read_wal()?;
            self.apply_up_to(state.index, state.term)?;
            if !has_read {
                break;
            }
        }
        self.etcd_wal.check_end().or_else(|error| begin_again(format!("etcd's {error}")))?;
        if let Some(difference) = self.compare(&state)? {
            return begin_again(difference);
        }
        if self.applied.index < state.index || self.agreed != self.applied.index {
            let (own, etcd) = (self.applied.index, state.index);
            return begin_again(format!("the copy ends with entry {own}, and etcd's database with entry {etcd}"));
        }
        self.log.sync()?;
        Ok(())
    }

    /// The open data directory, once the WAL has been moved to the place that `config` names.
    pub(super) fn into_data_dir(self, config: &Config, lock: DirLock) -> Result<DataDir> {
        let dir = MemberDir::pin(config)?;
        let disk = FileDisk::open(dir.wal_dir()).with_context(|| dir.wal_dir().display().to_string())?;
        let Tail { before, entries, hard_state, .. } = self.tail;
        let recovered = Recovered {
            metadata: self.metadata,
            hard_state,
            snapshot: self.members.snapshot_mark(before.index, before.term),
            entries: entries.into(),
            positions: Vec::new(),
            torn_tail: None,
            foreign: Vec::new(),
        };
        let founder_level = dir.founder_level(config)?;
        Ok(DataDir {
            dir,
            identity: self.identity,
            id: self.metadata.data_dir,
            log: self.log.moved_to(Arc::new(disk)),
            recovered,
            store: self.store,
            store_name: current::FIRST.to_owned(),
            writer: self.applier.into_writer(),
            applied: self.applied,
            members: self.members,
            fence: fence::open(config)?,
            founder_level,
            lock,
        })
    }

    /// Copies the next records of etcd's WAL. Returns whether there were any.
    fn read_wal(&mut self) -> Result<bool> {
        let items = self.etcd_wal.read(READ_BYTES).or_else(|error| begin_again(format!("etcd's {error}")))?;
        if items.is_empty() {
            return Ok(false);
        }
        let mut entries = Vec::new();
        for item in items {
            self.tail.add(&item, self.applied.index)?;
            if let WalItem::Entry(entry) = item {
                entries.push(entry);
            }
        }
        self.log.append(&entries, Some(&self.tail.hard_state), false)?;
        Ok(true)
    }

    /// Applies the entries up to the last one in etcd's database, as far as they have been read.
    fn apply_up_to(&mut self, index: Index, term: Option<Term>) -> Result<()> {
        if index < std::mem::replace(&mut self.etcd_index, index) {
            return begin_again("etcd's database has been replaced by an older one");
        }
        let commit = self.tail.hard_state.commit;
        // etcd logs a commit index only with the next entry.
        let is_logged = self.tail.term_of(index).is_some_and(|logged| term.is_none_or(|term| term == logged));
        let last = match is_logged {
            _ if self.tail.bytes > ENTRIES_BYTES_MAX => commit,
            true => index,
            false => index.min(commit),
        };
        while self.applied.index < last {
            let entry = self.tail.get(self.applied.index.next()).expect("a committed entry has been read").clone();
            if entry.kind != EntryKind::Normal {
                // Whether etcd accepts a change depends on its version and its flags. Its files have the outcome.
                return begin_again("the members of the cluster have changed");
            }
            self.applied = LastApplied { index: entry.index, term: entry.term };
            // etcd has refused the same entries.
            drop(self.applier.apply(entry, EntryOrigin::Remote)?);
            if self.applier.is_batch_full() || self.applied.index == last {
                self.applier.commit(self.applied)?;
            }
        }
        self.applier.take_compactions();
        self.tail.trim(self.applied.index);
        Ok(())
    }

    /// Compares the store with etcd's database, if both have applied the same entries.
    fn compare(&mut self, state: &LiveState) -> Result<Option<String>> {
        if state.index != self.applied.index {
            return Ok(None);
        }
        let Some(difference) = state.difference(&self.store)? else {
            (self.agreed, self.differences) = (state.index, 0);
            return Ok(None);
        };
        self.differences += 1;
        Ok(Some(format!("the copy differs from etcd's database at entry {}: {difference}", state.index)))
    }

    /// Syncs the copy, so that little is left to sync at the takeover, and releases old WAL segments.
    fn sync(&mut self) -> Result<()> {
        self.store.persist()?;
        let LastApplied { index, term } = self.tail.before;
        if index > Index::new(0) {
            self.log.mark_snapshot(&self.members.snapshot_mark(index, term))?;
            self.log.release_to(index)?;
        }
        self.log.sync()?;
        Ok(())
    }
}

impl Tail {
    fn last(&self) -> Index {
        self.before.index + self.entries.len() as u64
    }

    fn get(&self, index: Index) -> Option<&LogEntry> {
        self.entries.get(usize::try_from(index.get().checked_sub(self.before.index.get() + 1)?).ok()?)
    }

    fn term_of(&self, index: Index) -> Option<Term> {
        self.get(index).map(|entry| entry.term)
    }

    /// Adds a record of etcd's WAL.
    ///
    /// # Errors
    /// The reason why a store at `applied` can't follow.
    fn add(&mut self, item: &WalItem, applied: Index) -> Result<(), BeginAgain> {
        match item {
            WalItem::Entry(entry) => {
                let index = entry.index;
                if index <= applied.max(self.hard_state.commit) || index > self.last().next() {
                    return Err(BeginAgain(format!(
                        "entry {index} of etcd's WAL does not continue the entries before it"
                    )));
                }
                if is_unsupported(entry) {
                    return Err(BeginAgain(format!("entry {index} is a transaction that only etcd can apply")));
                }
                while self.last() >= index {
                    self.bytes -= self.entries.pop_back().as_ref().map_or(0, bytes_of);
                }
                self.bytes += bytes_of(entry);
                self.entries.push_back(entry.clone());
            }
            WalItem::State(state) if state.commit > self.last() || state.term < self.hard_state.term => {
                return Err(BeginAgain(format!("etcd's WAL does not reach its commit index {}", state.commit)));
            }
            WalItem::State(state) => {
                self.hard_state = HardState { commit: state.commit.max(self.hard_state.commit), ..*state };
            }
            WalItem::Mark(mark) if mark.index > applied && self.term_of(mark.index) != Some(mark.term) => {
                return Err(BeginAgain(format!("etcd has received a Raft snapshot at index {}", mark.index)));
            }
            WalItem::Mark(_) => {}
        }
        Ok(())
    }

    /// Drops the oldest applied entries beyond the bound.
    fn trim(&mut self, applied: Index) {
        while self.bytes > OLD_ENTRIES_BYTES_MAX
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= applied)
        {
            self.bytes -= bytes_of(&entry);
            self.before = LastApplied { index: entry.index, term: entry.term };
        }
    }
}

fn bytes_of(entry: &LogEntry) -> u64 {
    entry.data.len() as u64 + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use kuorum_wal::SnapshotMark;

    use super::*;

    fn entry(index: u64, term: u64) -> WalItem {
        let (index, term) = (Index::new(index), Term::new(term));
        WalItem::Entry(LogEntry { term, index, kind: EntryKind::Normal, data: bytes::Bytes::new() })
    }

    fn mark(index: u64, term: u64) -> WalItem {
        WalItem::Mark(SnapshotMark { index: Index::new(index), term: Term::new(term), ..SnapshotMark::default() })
    }

    /// The terms of the entries after these records, beginning with entries 1 to 3 of term 1. The first is applied.
    fn terms_after(items: &[WalItem]) -> Option<Vec<u64>> {
        let (before, hard_state) = (LastApplied::default(), HardState::default());
        let mut tail = Tail { before, entries: VecDeque::new(), bytes: 0, hard_state };
        (1..=3).for_each(|index| tail.add(&entry(index, 1), Index::new(0)).unwrap());
        items.iter().try_for_each(|item| tail.add(item, Index::new(1))).ok()?;
        assert_eq!(tail.bytes, tail.entries.len() as u64 * ENTRY_BYTES);
        Some(tail.entries.iter().map(|entry| entry.term.get()).collect())
    }

    #[test]
    fn only_entries_that_are_neither_applied_nor_committed_are_overwritten() {
        let committed = WalItem::State(HardState { term: Term::new(1), vote: 0, commit: Index::new(2) });
        assert_eq!(terms_after(&[entry(2, 2)]), Some(vec![1, 2]));
        assert_eq!(terms_after(&[entry(1, 2)]), None);
        assert_eq!(terms_after(&[committed, entry(2, 2)]), None);
        assert_eq!(terms_after(&[entry(5, 1)]), None);
    }

    #[test]
    fn a_received_snapshot_is_told_from_a_local_one() {
        assert_eq!(terms_after(&[mark(1, 1), mark(3, 1)]), Some(vec![1, 1, 1]));
        assert_eq!(terms_after(&[mark(3, 2)]), None);
        assert_eq!(terms_after(&[mark(9, 1)]), None);
    }
}
