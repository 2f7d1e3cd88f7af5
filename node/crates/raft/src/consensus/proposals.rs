//! Tracks this member's proposals until they are committed, whichever member leads.
//!
//! A leader appends a proposal to its own log, and finds the waiter by the entry's index and term. A follower forwards
//! it with a request id that is also in the entry, and finds the waiter by that id when the entry is committed. The
//! leader's [`Placement`] only serves to detect early that another leader overwrote the entry. While there is no leader
//! a proposal is held, as in etcd. A proposal is forwarded again only if a leader has declined it, because any other
//! retry could apply it twice. If the leader's process has exited, the waiter is failed once the next leader's log
//! shows that the proposal is not in it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::cluster::MemberId;
use kuorum_state::command;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{EntryKind, Index, LogEntry, Term};

use crate::consensus::effects::{Effects, ForwardBatch};
use crate::consensus::pending::Waiter;

/// Held and forwarded proposals past which more are refused. The inbox takes as many from clients in one round.
const UNAPPENDED_MAX: usize = 16_384;
/// Bytes of held and forwarded proposals past which more are refused. It equals a leader's limit on uncommitted bytes.
const UNAPPENDED_BYTES_MAX: usize = 64 << 20;

/// The content of a future entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProposalPayload {
    /// The request id, unique among proposals in flight. `data` contains it too.
    pub request_id: u64,
    pub kind: EntryKind,
    pub data: Bytes,
}

/// A command to append to the Raft log, and its waiter.
#[derive(Debug)]
pub struct Proposal {
    pub payload: ProposalPayload,
    pub waiter: Waiter,
}

#[derive(Default)]
pub(super) struct Proposals {
    /// In this member's log and not yet committed, in index order.
    in_log: VecDeque<AppendedProposal>,
    /// Forwarded to the leader, by request id.
    sent: BTreeMap<u64, ForwardedProposal>,
    /// The positions that leaders reported for `sent`: (index, request id).
    positions: BTreeSet<(Index, u64)>,
    /// Proposals that wait for a leader, in the order of their arrival.
    held: VecDeque<HeldProposal>,
    /// Bytes of `sent` and `held`.
    unappended_bytes: usize,
    /// The term in which a leader exited that had some of `sent`.
    orphaned_in: Option<Term>,
    /// The earliest deadline in `sent`, so that not every tick scans it.
    next_expiry: u64,
}

struct AppendedProposal {
    index: Index,
    term: Term,
    waiter: Waiter,
    deadline_ticks: u64,
}

struct ForwardedProposal {
    payload: ProposalPayload,
    waiter: Waiter,
    deadline_ticks: u64,
    leader: MemberId,
    /// The leader's process has exited, so it can no longer append this proposal.
    is_orphan: bool,
}

struct HeldProposal {
    proposal: Proposal,
    deadline_ticks: u64,
}

/// A leader's response to forwarded proposals.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The request ids, in the order in which they were forwarded.
    pub(crate) request_ids: Vec<u64>,
    pub(crate) outcome: Result<EntryPosition, Declined>,
}

impl Placement {
    /// Whether the next proposal's outcome continues this placement, so that it can be added.
    pub(super) fn is_followed_by(&self, outcome: &Result<EntryPosition, Declined>) -> bool {
        match (self.outcome, outcome) {
            (Ok(first), Ok(next)) => {
                first.term == next.term && first.index + self.request_ids.len() as u64 == next.index
            }
            (Err(declined), Err(next)) => declined == *next,
            (Ok(_), Err(_)) | (Err(_), Ok(_)) => false,
        }
    }
}

/// The log position of the first of some consecutive proposals.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryPosition {
    pub(crate) index: Index,
    pub(crate) term: Term,
}

/// Why proposals were not appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Declined {
    NotLeader,
    TooManyRequests,
    ReconfigurationPending,
}

impl Declined {
    /// The refusal for the waiter. `None` if the proposal should go to another leader.
    pub(super) fn refusal(self) -> Option<Refusal> {
        match self {
            Self::NotLeader => None,
            Self::TooManyRequests => Some(Refusal::TooManyRequests(Limit::Proposals)),
            Self::ReconfigurationPending => Some(Refusal::ReconfigurationPending),
        }
    }
}

impl Proposals {
    /// Proposals in this member's log that are not committed yet.
    pub(super) fn pending(&self) -> u64 {
        self.in_log.len() as u64
    }

    /// Records that the waiter's proposal was appended to the local log at this position.
    pub(super) fn add_local(&mut self, at: EntryPosition, waiter: Waiter, deadline_ticks: u64, effects: &mut Effects) {
        // Proposals at or past this index are from an earlier term, and were truncated since.
        while let Some(cut) = self.in_log.pop_back_if(|last| last.index >= at.index) {
            effects.fail_proposal(cut.waiter, Refusal::LeaderChanged);
        }
        self.in_log.push_back(AppendedProposal { index: at.index, term: at.term, waiter, deadline_ticks });
    }

    /// Forwards proposals to the leader, or holds them until there is one. Each comes with its deadline in ticks.
    pub(super) fn send(&mut self, leader: Option<MemberId>, proposals: Vec<(Proposal, u64)>, effects: &mut Effects) {
        let mut sendable = Vec::new();
        for (proposal, deadline_ticks) in proposals {
            let count = self.sent.len() + self.held.len() + sendable.len();
            if count >= UNAPPENDED_MAX || self.unappended_bytes >= UNAPPENDED_BYTES_MAX {
                effects.results.push((proposal.waiter, Err(Refusal::TooManyRequests(Limit::Proposals))));
                continue;
            }
            self.unappended_bytes += proposal.payload.data.len();
            let held = HeldProposal { proposal, deadline_ticks };
            if leader.is_some() {
                sendable.push(held);
            } else {
                self.held.push_back(held);
            }
        }
        if let Some(leader) = leader {
            self.send_to(leader, sendable, effects);
        }
    }

    /// Forwards the held proposals, now that another member leads.
    pub(super) fn send_held(&mut self, leader: MemberId, effects: &mut Effects) {
        if is_enabled(Failpoint::DoubleApply) {
            let entries = self.sent.values().map(|sent| sent.payload.clone()).collect();
            effects.forwards.push(ForwardBatch { to: leader, entries });
        }
        let held = std::mem::take(&mut self.held).into();
        self.send_to(leader, held, effects);
    }

    /// Takes the held proposals, now that this member leads.
    pub(super) fn take_held(&mut self) -> Vec<(Proposal, u64)> {
        let held: Vec<_> = self.held.drain(..).map(|held| (held.proposal, held.deadline_ticks)).collect();
        self.unappended_bytes -= held.iter().map(|(proposal, _)| proposal.payload.data.len()).sum::<usize>();
        held
    }

    fn send_to(&mut self, leader: MemberId, proposals: Vec<HeldProposal>, effects: &mut Effects) {
        if proposals.is_empty() {
            return;
        }
        let mut entries = Vec::with_capacity(proposals.len());
        for HeldProposal { proposal: Proposal { payload, waiter }, deadline_ticks } in proposals {
            entries.push(payload.clone());
            self.next_expiry = if self.sent.is_empty() { deadline_ticks } else { self.next_expiry.min(deadline_ticks) };
            let sent = ForwardedProposal { payload, waiter, deadline_ticks, leader, is_orphan: false };
            if let Some(same) = self.sent.insert(sent.payload.request_id, sent) {
                self.unappended_bytes -= same.payload.data.len();
            }
        }
        effects.forwards.push(ForwardBatch { to: leader, entries });
    }

    fn take_sent(&mut self, request_id: u64) -> Option<ForwardedProposal> {
        let sent = self.sent.remove(&request_id)?;
        self.unappended_bytes -= sent.payload.data.len();
        Some(sent)
    }

    /// Records that this leader's process exited in `term`. Proposals forwarded to it are in the log by now, or never
    /// will be.
    pub(super) fn orphan(&mut self, leader: MemberId, term: Term) {
        for sent in self.sent.values_mut().filter(|sent| sent.leader == leader) {
            sent.is_orphan = true;
            self.orphaned_in = Some(term);
        }
    }

    /// The member that has declined these proposals since it does not lead, if it has.
    pub(super) fn former_leader(&self, placement: &Placement) -> Option<MemberId> {
        let first = placement.request_ids.iter().find_map(|request_id| self.sent.get(request_id))?;
        (placement.outcome == Err(Declined::NotLeader)).then_some(first.leader)
    }

    /// Handles a leader's response to forwarded proposals. `dispatched` is the last index passed to
    /// [`Proposals::waiter_of`].
    pub(super) fn handle_placement(&mut self, placement: &Placement, dispatched: Index, effects: &mut Effects) {
        match placement.outcome {
            Ok(EntryPosition { index, .. }) => {
                for (offset, request_id) in (0..).zip(&placement.request_ids) {
                    let index = index + offset;
                    if index > dispatched {
                        if self.sent.contains_key(request_id) {
                            self.positions.insert((index, *request_id));
                        }
                    } else if let Some(lost) = self.take_sent(*request_id) {
                        // That index is committed and did not hold this proposal: another leader overwrote it.
                        effects.fail_proposal(lost.waiter, Refusal::LeaderChanged);
                    }
                }
            }
            Err(declined) => {
                for request_id in &placement.request_ids {
                    let Some(ForwardedProposal { payload, waiter, deadline_ticks, .. }) = self.take_sent(*request_id)
                    else {
                        continue;
                    };
                    match declined.refusal() {
                        Some(refusal) => effects.results.push((waiter, Err(refusal))),
                        None => {
                            self.unappended_bytes += payload.data.len();
                            self.held
                                .push_back(HeldProposal { proposal: Proposal { payload, waiter }, deadline_ticks });
                        }
                    }
                }
            }
        }
    }

    /// Skips the entries up to `index`, which a Raft snapshot covers. The outcome of the proposals among them is
    /// unknown.
    pub(super) fn skip_to(&mut self, index: Index, effects: &mut Effects) {
        while let Some(first) = self.in_log.pop_front_if(|first| first.index <= index) {
            effects.fail_proposal(first.waiter, Refusal::Timeout);
        }
        self.fail_placed(index, &Refusal::Timeout, effects);
    }

    /// Fails the forwarded proposals that leaders have placed at or before `through`.
    fn fail_placed(&mut self, through: Index, refusal: &Refusal, effects: &mut Effects) {
        while let Some((_, request_id)) = self.positions.first().copied().filter(|(index, _)| *index <= through) {
            self.positions.pop_first();
            if let Some(sent) = self.take_sent(request_id) {
                effects.fail_proposal(sent.waiter, refusal.clone());
            }
        }
    }

    /// Returns the waiter of an entry that has just been committed.
    pub(super) fn waiter_of(&mut self, entry: &LogEntry, effects: &mut Effects) -> Waiter {
        let mut found = Waiter::None;
        while let Some(first) = self.in_log.pop_front_if(|first| first.index <= entry.index) {
            if first.index == entry.index && first.term == entry.term {
                found = first.waiter;
            } else {
                // Another leader overwrote the entry.
                effects.fail_proposal(first.waiter, Refusal::LeaderChanged);
            }
        }
        if !self.sent.is_empty()
            && let Some(request_id) = command::request_id(&entry.data)
            && let Some(sent) = self.take_sent(request_id)
        {
            found = sent.waiter;
        }
        self.fail_placed(entry.index, &Refusal::LeaderChanged, effects);
        if self.orphaned_in.take_if(|term| entry.term > *term).is_some() {
            // This is the first entry of a later leader, so every entry of the exited one has been seen.
            for (_, lost) in self.sent.extract_if(.., |_, sent| sent.is_orphan) {
                self.unappended_bytes -= lost.payload.data.len();
                effects.fail_proposal(lost.waiter, Refusal::LeaderChanged);
            }
        }
        found
    }

    /// Fails the proposals that have timed out.
    pub(super) fn expire(&mut self, now_ticks: u64, effects: &mut Effects) {
        while let Some(late) = self.in_log.pop_front_if(|first| first.deadline_ticks <= now_ticks) {
            effects.fail_proposal(late.waiter, Refusal::Timeout);
        }
        // Declined proposals are queued after younger ones, so the queue is not sorted by deadline.
        let is_late = |held: &HeldProposal| held.deadline_ticks <= now_ticks;
        if self.held.iter().any(is_late) {
            let (late, rest): (VecDeque<_>, _) = std::mem::take(&mut self.held).into_iter().partition(is_late);
            self.held = rest;
            for late in late {
                self.unappended_bytes -= late.proposal.payload.data.len();
                effects.fail_proposal(late.proposal.waiter, Refusal::Timeout);
            }
        }
        if self.sent.is_empty() || self.next_expiry > now_ticks {
            return;
        }
        for (_, late) in self.sent.extract_if(.., |_, sent| sent.deadline_ticks <= now_ticks) {
            self.unappended_bytes -= late.payload.data.len();
            effects.fail_proposal(late.waiter, Refusal::Timeout);
        }
        self.next_expiry = self.sent.values().map(|sent| sent.deadline_ticks).min().unwrap_or(0);
    }

    /// Removes and returns all waiters.
    pub(super) fn drain(&mut self) -> Vec<Waiter> {
        let in_log = self.in_log.drain(..).map(|in_log| in_log.waiter);
        let sent = std::mem::take(&mut self.sent).into_values().map(|sent| sent.waiter);
        let held = self.held.drain(..).map(|held| held.proposal.waiter);
        self.positions.clear();
        self.unappended_bytes = 0;
        in_log.chain(sent).chain(held).collect()
    }
}
