//! What must happen after the driver has looked at a round of events. The runner carries the parts out in field order.

// The simulation names it too, and the crate `raft` is named here alone.
pub use raft::eraftpb::Message;

use kuorum_state::apply::Answer;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{HardState, Index, LogEntry, SnapshotMark, Term};

use crate::consensus::answers::Waiter;
use crate::consensus::older::Lacked;
use crate::consensus::proposals::{Declined, Payload, Place, Placement};

#[derive(Default)]
pub struct Effects {
    /// Refusals, known at once.
    pub answers: Vec<(Waiter, Answer)>,
    /// Messages to other members. Those that vouch for what the log holds are here only once it does.
    pub messages: Vec<Message>,
    /// Commands for the leader to propose.
    pub(crate) forwards: Vec<Forward>,
    /// Placements of commands that other members sent, each with its receiver.
    pub(crate) placements: Vec<(MemberId, Placement)>,
    /// Appends to make durable, in this order; each is reported back by its number.
    pub(crate) appends: Vec<Append>,
    /// Entries to apply, in index order.
    pub committed: Vec<Committed>,
    /// A member needs more than the log holds: rows are to be made ready for it.
    pub(crate) snapshot_wanted: bool,
    /// Rows that were made ready are to be sent.
    pub snapshot: Option<SendSnapshot>,
    /// A member lacks entries that are no longer in memory: they are to be read from the log.
    pub lacked: Option<Lacked>,
    /// Rows that arrived, as of this entry, are to take the place of the store, after all that is committed above.
    pub install: Option<Index>,
    /// Reads to answer once the index beside them is applied.
    pub reads: Vec<(Index, Waiter)>,
    /// The log may forget entries up to the mark's index, after the mark itself is written.
    pub release: Option<Release>,
    /// This member must not go on; the sentence says why and what to do.
    pub dead: Option<String>,
    /// Lines for the log about odd messages of other members.
    pub(crate) remarks: Vec<String>,
    /// This member leads and its disk writes nothing; another is asked to lead.
    pub(crate) disk_stands_still: bool,
    /// Proposals that raft did not take, lost, or did not commit in time.
    pub(crate) proposals_failed: u64,
    /// Reads that gave up, and rounds of reads that had to be asked again.
    pub(crate) reads_failed: u64,
    pub(crate) reads_slow: u64,
}

impl Effects {
    pub(super) fn fail_proposal(&mut self, waiter: Waiter, refusal: Refusal) {
        self.answers.push((waiter, Err(refusal)));
        self.proposals_failed += 1;
    }

    /// Adds what became of one command of another member's to what it is told.
    pub(super) fn judge(&mut self, to: MemberId, number: u64, outcome: Result<Place, Declined>) {
        if let Some((last_to, last)) = self.placements.last_mut()
            && *last_to == to
            && last.is_followed_by(&outcome)
        {
            last.numbers.push(number);
            return;
        }
        self.placements.push((to, Placement { numbers: vec![number], outcome }));
    }
}

/// Commands for the leader.
#[derive(Debug)]
pub struct Forward {
    pub to: MemberId,
    pub entries: Vec<Payload>,
}

/// The rows as of `mark`, for a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SendSnapshot {
    pub to: MemberId,
    /// In which the sender leads.
    pub term: Term,
    pub mark: SnapshotMark,
}

/// One write to the log.
#[derive(Debug)]
pub struct Append {
    pub number: u64,
    /// The store came from another member, up to here: what the log held is of no more use, and the entries follow this.
    pub mark: Option<SnapshotMark>,
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<HardState>,
    /// A vote, a term or an entry is in it; without one the write may stay in the page cache.
    pub sync: bool,
}

impl Append {
    /// Whether this append and one that follows it can be one write.
    pub(crate) fn can_join(&self, later: &Append) -> bool {
        self.mark.is_none() && later.mark.is_none()
    }

    pub fn payload_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// Makes one write of this append and the one that follows it.
    pub fn join(&mut self, later: Append) {
        assert!(later.number > self.number, "append {} is joined to append {}", later.number, self.number);
        self.number = later.number;
        self.entries.extend(later.entries);
        self.hard_state = later.hard_state.or(self.hard_state);
        self.sync |= later.sync;
    }
}

/// A committed entry and who waits for it.
#[derive(Debug)]
pub struct Committed {
    pub entry: LogEntry,
    pub waiter: Waiter,
}

/// A truncation of the log's head.
#[derive(Debug)]
pub struct Release {
    pub mark: SnapshotMark,
    /// Entries up to here are no longer needed, not even for a member that lags.
    pub through: Index,
    /// Entries up to here have left memory. Those after `through` are kept for members that lag, while the log is not too long.
    pub(crate) unloaded: Index,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(number: u64, indices: &[u64], commit: Option<u64>, sync: bool) -> Append {
        let entry = |index: &u64| LogEntry {
            term: Term::new(1),
            index: Index::new(*index),
            kind: kuorum_wal::EntryKind::Normal,
            data: bytes::Bytes::new(),
        };
        let hard_state = commit.map(|commit| HardState { term: Term::new(1), vote: 1, commit: Index::new(commit) });
        Append { number, mark: None, entries: indices.iter().map(entry).collect(), hard_state, sync }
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
