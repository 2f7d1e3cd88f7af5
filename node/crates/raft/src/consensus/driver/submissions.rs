//! How commands get into the Raft log: batching, the bound on the backlog, and forwarding to the leader.

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_wal::{EntryKind, Index, LogEntry, Term};
use raft::eraftpb::{Entry, Message, MessageType};

use super::{RaftDriver, UNAPPLIED_BYTES_MAX};
use crate::consensus::convert;
use crate::consensus::proposals::{Declined, EntryPosition, Placement, Proposal, ProposalPayload};

/// Committed but unapplied entries past which proposals are refused (etcd: maxGapBetweenApplyAndCommitIndex).
pub(super) const BACKLOG_ENTRIES_MAX: u64 = 5_000;
/// How long that bound may be exceeded first. A fast member applies as many entries in 50 ms.
pub(super) const BACKLOG_MS_MAX: u64 = 1_000;
/// A refused batch larger than this is split and retried, because Raft accepts a batch whole or not at all.
const SPLIT_BYTES: usize = 1 << 20;

/// A command to propose, by origin: a local client, a follower that forwarded it, or this leader with no waiter.
pub(super) enum Submission {
    Local(Proposal, u64),
    Forwarded { from: MemberId, payload: ProposalPayload },
    Internal(Bytes),
}

impl Submission {
    fn kind_and_data(&self) -> (EntryKind, &Bytes) {
        match self {
            Self::Local(Proposal { payload, .. }, _) | Self::Forwarded { payload, .. } => (payload.kind, &payload.data),
            Self::Internal(data) => (EntryKind::Normal, data),
        }
    }

    fn entry(&self) -> Entry {
        let (kind, data) = self.kind_and_data();
        convert::to_entry(LogEntry { term: Term::new(0), index: Index::new(0), kind, data: data.clone() })
    }

    fn bytes(&self) -> usize {
        self.kind_and_data().1.len()
    }

    fn is_conf_change(&self) -> bool {
        self.kind_and_data().0 != EntryKind::Normal
    }
}

impl RaftDriver {
    /// Proposes normal commands as one batch, and each ConfChange by itself unless another one is pending.
    pub(super) fn propose(&mut self, submissions: Vec<Submission>) {
        let (changes, commands): (Vec<_>, Vec<_>) = submissions.into_iter().partition(Submission::is_conf_change);
        self.propose_batch(commands);
        for change in changes {
            // raft-rs would silently turn a second ConfChange into an empty entry.
            if self.is_leader() && self.node.raft.has_pending_conf() {
                self.decline(vec![change], Declined::ReconfigurationPending);
            } else {
                self.propose_batch(vec![change]);
            }
        }
    }

    pub(super) fn has_long_backlog(&self) -> bool {
        self.node.raft.raft_log.committed - self.node.raft.raft_log.applied > BACKLOG_ENTRIES_MAX
    }

    pub(super) fn propose_batch(&mut self, mut submissions: Vec<Submission>) {
        if submissions.is_empty() {
            return;
        }
        let raft = &self.node.raft;
        if !self.is_leader() || raft.lead_transferee.is_some() {
            return self.decline(submissions, Declined::NotLeader);
        }
        let backlog_ms = (self.now_ticks - self.short_backlog_ticks) * self.options.tick_ms;
        if (backlog_ms > BACKLOG_MS_MAX && self.has_long_backlog())
            || self.node.store().unapplied_bytes() > UNAPPLIED_BYTES_MAX
        {
            return self.decline(submissions, Declined::TooManyRequests);
        }

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.options.member_id.0;
        message.entries = submissions.iter().map(Submission::entry).collect::<Vec<_>>().into();
        let before = Index::new(raft.raft_log.last_index());
        let term = self.term();
        if self.node.step(message).is_err() {
            // Too much is uncommitted, and nothing of the batch was appended. A part without the large commands may
            // fit.
            if submissions.len() > 1 && submissions.iter().map(Submission::bytes).sum::<usize>() > SPLIT_BYTES {
                let rest = submissions.split_off(submissions.len() / 2);
                self.propose_batch(submissions);
                return self.propose_batch(rest);
            }
            self.effects.proposals_failed +=
                submissions.iter().filter(|submission| matches!(submission, Submission::Local(..))).count() as u64;
            return self.decline(submissions, Declined::TooManyRequests);
        }
        for (offset, submission) in (1..).zip(submissions) {
            let position = EntryPosition { index: before + offset, term };
            match submission {
                Submission::Local(proposal, expires_ticks) => {
                    if is_enabled(Failpoint::AckBeforeCommit) {
                        self.effects.results.push((proposal.waiter.clone(), Ok(Reply::Empty)));
                    }
                    self.proposals.add_local(position, proposal.waiter, expires_ticks, &mut self.effects);
                }
                Submission::Forwarded { from, payload } => {
                    self.effects.add_placement(from, payload.request_id, Ok(position))
                }
                Submission::Internal(_) => {}
            }
        }
    }

    /// Refuses or forwards commands that were not appended to this member's log.
    fn decline(&mut self, submissions: Vec<Submission>, declined: Declined) {
        let leader = self.other_leader();
        let mut to_forward = Vec::new();
        for submission in submissions {
            match submission {
                Submission::Local(proposal, expires_ticks) => match declined.refusal() {
                    // As in etcd, a command that was never proposed does not count as a failed proposal.
                    Some(refusal) => self.effects.results.push((proposal.waiter, Err(refusal))),
                    None => to_forward.push((proposal, expires_ticks)),
                },
                Submission::Forwarded { from, payload } => {
                    self.effects.add_placement(from, payload.request_id, Err(declined))
                }
                Submission::Internal(_) => {}
            }
        }
        self.proposals.send(leader, to_forward, &mut self.effects);
    }

    /// Handles a leader's response to forwarded proposals. After a leadership transfer, its refusal may come later than
    /// the news of the next leader. The proposals then need not wait for a tick.
    pub(super) fn placed(&mut self, placement: &Placement) {
        let former = self.proposals.former_leader(placement);
        self.proposals.handle_placement(placement, self.dispatched, &mut self.effects);
        if former.is_some_and(|former| self.leader() != Some(former)) {
            self.submit_held();
        }
    }

    /// Submits the proposals that waited for a leader, once there is one.
    pub(super) fn submit_held(&mut self) {
        if let Some(leader) = self.other_leader() {
            self.proposals.send_held(leader, &mut self.effects);
        } else if self.is_leader() && self.node.raft.lead_transferee.is_none() {
            let held = self.proposals.take_held();
            self.propose(held.into_iter().map(|(proposal, expires)| Submission::Local(proposal, expires)).collect());
        }
    }
}
