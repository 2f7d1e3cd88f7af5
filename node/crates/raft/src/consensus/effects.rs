//! The effects of one round of driver events. The runner executes them in field order.

// Re-exported for the simulation, because only this crate may name raft-rs.
pub use raft::eraftpb::Message;

use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{HardState, Index, LogEntry, SnapshotMark, Term};

use crate::consensus::evicted::WalReadRequest;
use crate::consensus::pending::Waiter;
use crate::consensus::proposals::{Declined, EntryPosition, Placement, ProposalPayload};

/// A difference between this member's log and the leader's that Raft never mends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogConflict {
    /// It lacks entries that it has acknowledged. Another leader would not know of those.
    LostEntries,
    /// It has other committed entries than this leader.
    Fork(MemberId),
}

#[derive(Default)]
pub struct Effects {
    /// Results that need no apply, mostly refusals.
    pub(crate) results: Vec<(Waiter, ProposalResult)>,
    /// Messages to peers. Votes and append responses appear here only once the WAL is synced.
    pub(crate) messages: Vec<Message>,
    /// Proposals to forward to the leader.
    pub(crate) forwards: Vec<ForwardBatch>,
    /// Responses to forwarded proposals, each with its receiver.
    pub(crate) placements: Vec<(MemberId, Placement)>,
    /// WAL appends to persist, in this order. Each is reported back by its number.
    pub(crate) appends: Vec<WalAppend>,
    /// Entries to apply, in index order.
    pub(crate) committed: Vec<CommittedEntry>,
    /// These members need compacted entries, so a Raft snapshot must be prepared for each.
    pub(crate) snapshots_wanted: Vec<MemberId>,
    /// The prepared Raft snapshots that must be sent.
    pub(crate) snapshots: Vec<SendSnapshot>,
    /// A member lacks entries that are no longer in memory, so they must be read from the WAL.
    pub(crate) wal_read: Option<WalReadRequest>,
    /// The received Raft snapshot at this index must be installed, after the entries in `committed`.
    pub(crate) install: Option<Index>,
    /// Reads to release, each once its read index is applied.
    pub(crate) reads: Vec<(Index, Waiter)>,
    /// A log compaction. The WAL writes the snapshot mark first, and may then drop entries up to its index.
    pub(crate) compaction: Option<LogCompaction>,
    /// A fatal error. The text says why this member must stop, and what to do.
    pub(crate) fatal: Option<String>,
    /// The cause of the fatal error, if the next start must know it.
    pub(crate) conflict: Option<LogConflict>,
    /// Warnings to log about dropped peer messages.
    pub(crate) warnings: Vec<String>,
    /// This leader's disk has stalled, and it is transferring leadership.
    pub(crate) disk_stalled: bool,
    /// Proposals that Raft dropped, overwrote, or did not commit in time.
    pub(crate) proposals_failed: u64,
    /// Reads that timed out, and ReadIndex rounds that were retried.
    pub(crate) reads_failed: u64,
    pub(crate) reads_slow: u64,
}

impl Effects {
    pub(super) fn fail_proposal(&mut self, waiter: Waiter, refusal: Refusal) {
        self.results.push((waiter, Err(refusal)));
        self.proposals_failed += 1;
    }

    /// Adds the outcome of one forwarded proposal to the response for its sender.
    pub(super) fn add_placement(&mut self, to: MemberId, id: u64, outcome: Result<EntryPosition, Declined>) {
        if let Some((last_to, last)) = self.placements.last_mut()
            && *last_to == to
            && last.is_followed_by(&outcome)
        {
            last.request_ids.push(id);
            return;
        }
        self.placements.push((to, Placement { request_ids: vec![id], outcome }));
    }
}

/// Proposals that are forwarded to the leader.
#[derive(Debug)]
pub struct ForwardBatch {
    pub(crate) to: MemberId,
    pub(crate) entries: Vec<ProposalPayload>,
}

/// An order to send the Raft snapshot at `mark` to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SendSnapshot {
    pub to: MemberId,
    /// The term of the sending leader.
    pub term: Term,
    pub mark: SnapshotMark,
}

/// One write to the WAL.
#[derive(Debug)]
pub struct WalAppend {
    pub number: u64,
    /// An installed Raft snapshot. It makes the earlier log obsolete, and `entries` follow it.
    pub mark: Option<SnapshotMark>,
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<HardState>,
    /// True if the append has a vote, a term or an entry. Otherwise it may stay in the page cache.
    pub sync: bool,
}

impl WalAppend {
    /// Whether this append and one that follows it can be one write.
    pub(crate) fn can_join(&self, later: &Self) -> bool {
        self.mark.is_none() && later.mark.is_none()
    }

    pub fn payload_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// Makes one write of this append and the one that follows it.
    pub(crate) fn join(&mut self, later: Self) {
        assert!(later.number > self.number, "append {} is joined to append {}", later.number, self.number);
        self.number = later.number;
        self.entries.extend(later.entries);
        self.hard_state = later.hard_state.or(self.hard_state);
        self.sync |= later.sync;
    }
}

/// A committed entry and its waiter.
#[derive(Debug)]
pub struct CommittedEntry {
    pub entry: LogEntry,
    pub(crate) waiter: Waiter,
}

/// A Raft log compaction, which truncates the head of the log.
#[derive(Debug)]
pub struct LogCompaction {
    pub(crate) mark: SnapshotMark,
    /// Entries up to here are no longer needed, not even for a member that lags.
    pub(crate) through: Index,
    /// Entries up to here have left memory. The WAL retains those after `through` for lagging members, unless it is too
    /// long.
    pub(crate) evicted: Index,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(number: u64, indices: &[u64], commit: Option<u64>, sync: bool) -> WalAppend {
        let entry = |index: &u64| LogEntry {
            term: Term::new(1),
            index: Index::new(*index),
            kind: kuorum_wal::EntryKind::Normal,
            data: bytes::Bytes::new(),
        };
        let hard_state = commit.map(|commit| HardState { term: Term::new(1), vote: 1, commit: Index::new(commit) });
        WalAppend { number, mark: None, entries: indices.iter().map(entry).collect(), hard_state, sync }
    }

    #[test]
    fn joined_appends_are_written_as_if_one_after_the_other() {
        let mut joined = append(1, &[1, 2], Some(0), true);
        joined.join(append(2, &[], Some(2), false));
        joined.join(append(3, &[3], None, false));
        let indices: Vec<u64> = joined.entries.iter().map(|entry| entry.index.get()).collect();
        assert_eq!((joined.number, indices, joined.sync), (3, vec![1, 2, 3], true));
        assert_eq!(joined.hard_state.map(|state| state.commit), Some(Index::new(2)));
    }
}
