//! Membership in Raft: applying a ConfChange, when a learner may be promoted, and how a removed leader leaves.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::apply::{ProposalResult, Reply};
use kuorum_state::cluster::{MemberId, Reconfiguration};
use kuorum_state::refusal::Refusal;
use kuorum_wal::Index;
use raft::eraftpb::{ConfChange, ConfChangeType, Message, MessageType};

use super::{LEAVE_AFTER_TICKS, RaftDriver};
use crate::consensus::pending::Waiter;

impl RaftDriver {
    /// Passes a ConfChange that the state machine has applied on to raft-rs.
    pub(super) fn reconfigure(&mut self, index: Index, reconfiguration: Reconfiguration) {
        let first = self.reconfigurations.pop_front();
        assert!(first == Some(index), "ConfChange {index} was applied while {first:?} is the next");
        if index <= self.installed {
            return;
        }
        self.advance_applied(index - 1);
        if is_enabled(Failpoint::SplitConfChange) && !self.is_leader() {
            return;
        }
        let (kind, id) = match reconfiguration {
            Reconfiguration::Voter(id) => (ConfChangeType::AddNode, id),
            Reconfiguration::Learner(id) => (ConfChangeType::AddLearnerNode, id),
            // raft-rs panics at the next commit of a leader that has no progress entry. So a removed leader becomes a
            // learner in its own configuration, which takes its vote away too.
            Reconfiguration::Removed(id) if self.is_leader() && id == self.options.member_id => {
                (ConfChangeType::AddLearnerNode, id)
            }
            Reconfiguration::Removed(id) => (ConfChangeType::RemoveNode, id),
            Reconfiguration::None => return,
        };
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = id.0;
        match self.node.apply_conf_change(&change) {
            Ok(conf_state) => {
                self.node.mut_store().set_conf_state(conf_state);
                self.shared_until = Index::new(self.node.raft.raft_log.last_index());
            }
            Err(error) => {
                self.effects.fatal = Some(format!(
                    "Raft refuses the ConfChange at index {index} ({error}): restart this member; if it happens again, \
                     remove it from the cluster and add it anew"
                ));
            }
        }
    }

    /// Caps the commit index in a message below a ConfChange whose commit may not be in this member's WAL yet.
    pub(super) fn withhold_commit(&self, message: &mut Message) {
        if let Some(index) = self.withheld()
            && matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat)
        {
            message.commit = message.commit.min((index - 1).get());
        }
    }

    /// Whether a ReadIndex response would reveal a withheld commit. It is then dropped, and the follower retries.
    pub(super) fn withholds_read(&self, message: &Message) -> bool {
        let read_index = Index::new(message.index);
        message.get_msg_type() == MessageType::MsgReadIndexResp
            && self.withheld().is_some_and(|index| read_index >= index)
    }

    /// The index of the ConfChange whose commit must not be revealed yet.
    fn withheld(&self) -> Option<Index> {
        let in_log = Index::new(self.node.raft.pending_conf_index);
        let withheld = self.withheld.as_ref().map(|withheld| withheld.index);
        withheld.or((in_log > self.dispatched).then_some(in_log))
    }

    /// Checks that a learner has enough of the log not to hold up the quorum once it votes.
    pub(super) fn check_caught_up(&self, learner: MemberId) -> ProposalResult {
        let raft = &self.node.raft;
        if !self.is_leader() {
            return Err(Refusal::NotLeader);
        }
        let matched = raft.prs().get(learner.0).map(|progress| progress.matched).ok_or(Refusal::MemberNotFound)?;
        let persisted = raft.raft_log.persisted;
        // At least 90%, in exact integer arithmetic.
        let ready = u128::from(matched) * 10 >= u128::from(persisted) * 9;
        if ready { Ok(Reply::Empty) } else { Err(Refusal::LearnerNotReady) }
    }

    /// A removed leader keeps leading, without a vote of its own, until it has transferred leadership. It waits
    /// briefly first, because a member that has not applied the removal does not campaign.
    pub(super) fn leave_if_removed(&mut self) {
        let id = self.options.member_id.0;
        if !self.is_leader() || self.node.store().conf_state().get_voters().contains(&id) {
            self.removed_ticks = None;
            return;
        }
        let since = *self.removed_ticks.get_or_insert(self.now_ticks);
        if self.now_ticks >= since + LEAVE_AFTER_TICKS && self.node.raft.lead_transferee.is_none() {
            self.transfer_leader(None, Waiter::None);
        }
    }
}
