//! Linearizable reads by ReadIndex: rounds in which a quorum confirms that the leader still leads.
//!
//! All reads that wait when a round begins share it. With several voters, one round runs at a time. Reads that arrive
//! meanwhile form the next, so one round of messages serves any number of reads. A context (member, boot nonce,
//! counter) is sent only once, because an older round could answer a resent one (etcd#20418). A read waits while there
//! is no leader or the leader has not committed in its term, because raft-rs would drop it silently.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};
use raft::ReadState;

use crate::consensus::effects::Effects;
use crate::consensus::pending::Waiter;

/// The reads that wait for a read index.
#[derive(Default)]
pub(super) struct PendingReads {
    /// Reads that are in no round yet.
    new: Vec<WaitingRead>,
    /// The rounds in flight, oldest first.
    inflight: Vec<ReadRound>,
    counter: u64,
    /// The last term in which a leader has committed.
    committed_term: Term,
}

struct WaitingRead {
    waiter: Waiter,
    deadline_ticks: u64,
}

struct ReadRound {
    waiters: Vec<WaitingRead>,
    /// The counters of all contexts sent for this round. A round trip may take longer than the retry interval, so a
    /// response to any of them counts.
    counters: Vec<u64>,
    retry_ticks: u64,
    /// Whether the round must be retried.
    needs_retry: bool,
}

impl PendingReads {
    pub(super) fn add(&mut self, waiter: Waiter, deadline_ticks: u64) {
        self.new.push(WaitingRead { waiter, deadline_ticks });
    }

    /// Retries a late round, or else begins one for all waiting reads. With several voters, no round begins while
    /// another runs. Returns the counter for the context.
    pub(super) fn begin(&mut self, is_sole_voter: bool, retry_ticks: u64) -> Option<u64> {
        let late = self.inflight.iter().position(|round| round.needs_retry);
        if late.is_none() && (self.new.is_empty() || !(is_sole_voter || self.inflight.is_empty())) {
            return None;
        }
        self.counter += u64::from(!is_enabled(Failpoint::ReusedReadContext));
        match late {
            Some(late) => {
                let round = &mut self.inflight[late];
                round.counters.push(self.counter);
                (round.retry_ticks, round.needs_retry) = (retry_ticks, false);
            }
            None => {
                let (waiters, counters) = (std::mem::take(&mut self.new), vec![self.counter]);
                self.inflight.push(ReadRound { waiters, counters, retry_ticks, needs_retry: false });
            }
        }
        Some(self.counter)
    }

    /// Records a commit in this term. Before its first commit a leader drops ReadIndex requests, so running rounds are
    /// retried.
    pub(super) fn record_commit(&mut self, term: Term) {
        if std::mem::replace(&mut self.committed_term, term) != term {
            self.inflight.iter_mut().for_each(|round| round.needs_retry = true);
        }
    }

    /// Completes the rounds for which Raft has returned a read state.
    pub(super) fn complete(&mut self, states: Vec<ReadState>, effects: &mut Effects) {
        for state in states {
            let Some(counter) = state.request_ctx.last_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes)) else {
                continue;
            };
            // The round is complete already, or was abandoned.
            let Some(position) = self.inflight.iter().position(|round| round.counters.contains(&counter)) else {
                continue;
            };
            let round = self.inflight.remove(position);
            effects.reads.extend(round.waiters.into_iter().map(|read| (Index::new(state.index), read.waiter)));
        }
    }

    /// Abandons every running round, because leadership may have changed. Their reads wait for the next round.
    pub(super) fn restart(&mut self) {
        self.new.extend(self.inflight.drain(..).flat_map(|round| round.waiters));
    }

    /// Marks late rounds for a retry, and fails the reads that have timed out.
    pub(super) fn expire(&mut self, now_ticks: u64, has_leader: bool, effects: &mut Effects) {
        for round in self.inflight.iter_mut().filter(|round| round.retry_ticks <= now_ticks && !round.needs_retry) {
            effects.reads_slow += 1;
            round.needs_retry = true;
        }
        let refusal = if has_leader { Refusal::Timeout } else { Refusal::NoLeader };
        let waiting = self.inflight.iter_mut().map(|round| &mut round.waiters).chain([&mut self.new]);
        for waiters in waiting {
            for WaitingRead { waiter, .. } in waiters.extract_if(.., |read| read.deadline_ticks <= now_ticks) {
                effects.reads_failed += 1;
                effects.results.push((waiter, Err(refusal.clone())));
            }
        }
        self.inflight.retain(|round| !round.waiters.is_empty());
    }

    /// Removes and returns all waiters.
    pub(super) fn drain(&mut self) -> Vec<Waiter> {
        self.restart();
        self.new.drain(..).map(|read| read.waiter).collect()
    }

    #[cfg(test)]
    pub(super) fn inflight(&self) -> Vec<u64> {
        self.inflight.iter().flat_map(|round| round.counters.iter().copied()).collect()
    }
}
