//! Linearizable reads: rounds in which a leader confirms that it still leads.
//!
//! All reads that wait when a round begins share it. With other members one round is under way at a time: reads that come
//! meanwhile form the next, so that a round of messages serves as many reads as there are. A context is sent once
//! (member, boot nonce, counter): a resent one could be answered by an older round (etcd#20418). A read waits while there
//! is no leader or the leader has not committed in its term; `raft` would drop it silently.

use kuorum_base::sabotage::{Sabotage, is_on};
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};
use raft::ReadState;

use crate::consensus::answers::Waiter;
use crate::consensus::effects::Effects;

/// Reads that wait for a leader's word.
#[derive(Default)]
pub(super) struct Reads {
    /// Not yet asked for; with the tick at which each gives up.
    new: Vec<(Waiter, u64)>,
    /// Asked for, the oldest round first.
    asked: Vec<Round>,
    counter: u64,
    /// The last term in which a leader has committed.
    begun: Term,
}

struct Round {
    waiters: Vec<(Waiter, u64)>,
    /// The counters in the contexts under which it was asked for. The way to the others and back may take longer than the pause
    /// between them, so an answer to any of them will do.
    counters: Vec<u64>,
    retry_ticks: u64,
    /// Whether it is to be asked for once more.
    is_late: bool,
}

impl Reads {
    pub(super) fn add(&mut self, waiter: Waiter, expires_ticks: u64) {
        self.new.push((waiter, expires_ticks));
    }

    /// Asks again for a round that is late. Else begins one for all that wait, unless none do or, among several members, one is under
    /// way. Returns the counter for the context.
    pub(super) fn begin(&mut self, alone: bool, retry_ticks: u64) -> Option<u64> {
        let late = self.asked.iter().position(|round| round.is_late);
        if late.is_none() && (self.new.is_empty() || !(alone || self.asked.is_empty())) {
            return None;
        }
        self.counter += u64::from(!is_on(Sabotage::ReusedReadContext));
        match late {
            Some(late) => {
                let round = &mut self.asked[late];
                round.counters.push(self.counter);
                (round.retry_ticks, round.is_late) = (retry_ticks, false);
            }
            None => {
                let (waiters, counters) = (std::mem::take(&mut self.new), vec![self.counter]);
                self.asked.push(Round { waiters, counters, retry_ticks, is_late: false });
            }
        }
        Some(self.counter)
    }

    /// Notes that an entry of this term is committed. Until the first one a leader drops questions without a word, so those under way are
    /// asked once more.
    pub(super) fn leader_has_begun(&mut self, term: Term) {
        if std::mem::replace(&mut self.begun, term) != term {
            self.asked.iter_mut().for_each(|round| round.is_late = true);
        }
    }

    /// Takes in what raft says of rounds.
    pub(super) fn answer(&mut self, states: Vec<ReadState>, effects: &mut Effects) {
        for state in states {
            let Some(counter) = state.request_ctx.last_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes)) else {
                continue;
            };
            // An answer to a round that has one already, or that was given up.
            let Some(place) = self.asked.iter().position(|round| round.counters.contains(&counter)) else { continue };
            let round = self.asked.remove(place);
            effects.reads.extend(round.waiters.into_iter().map(|(waiter, _)| (Index::new(state.index), waiter)));
        }
    }

    /// Gives up every round under way: its leader is one no more, or may be.
    pub(super) fn restart(&mut self) {
        self.new.extend(self.asked.drain(..).flat_map(|round| round.waiters));
    }

    /// Notes rounds that were not answered in time, and gives up reads that have waited long enough.
    pub(super) fn expire(&mut self, now_ticks: u64, has_leader: bool, effects: &mut Effects) {
        for round in self.asked.iter_mut().filter(|round| round.retry_ticks <= now_ticks && !round.is_late) {
            effects.reads_slow += 1;
            round.is_late = true;
        }
        let refusal = if has_leader { Refusal::Timeout } else { Refusal::NoLeader };
        let waiting = self.asked.iter_mut().map(|round| &mut round.waiters).chain([&mut self.new]);
        for waiters in waiting {
            for (waiter, _) in waiters.extract_if(.., |(_, expires)| *expires <= now_ticks) {
                effects.reads_failed += 1;
                effects.answers.push((waiter, Err(refusal.clone())));
            }
        }
        self.asked.retain(|round| !round.waiters.is_empty());
    }

    /// Everyone who waits.
    pub(super) fn drain(&mut self) -> Vec<Waiter> {
        self.restart();
        self.new.drain(..).map(|(waiter, _)| waiter).collect()
    }

    #[cfg(test)]
    pub(super) fn asked(&self) -> Vec<u64> {
        self.asked.iter().flat_map(|round| round.counters.iter().copied()).collect()
    }
}
