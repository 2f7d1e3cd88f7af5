//! Two exchanges of raft-rs that the driver shortens. Each message costs both of its ends a system call and two thread
//! wake-ups, which is most of the work while batches are small.

use raft::eraftpb::{Message, MessageType};

use super::RaftDriver;

impl RaftDriver {
    /// Whether this leader and the sender of a ReadIndex request are a quorum, as two of three voters are.
    ///
    /// The leader then needs no heartbeats. They would prove that a quorum is still in its term after the read began.
    /// The leader is so now, and the follower accepts the response only if it is so too.
    pub(super) fn is_read_confirmed_by_sender(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        if message.get_msg_type() != MessageType::MsgReadIndex || message.term != 0 {
            return false;
        }
        let pair = [raft.id, message.from].into_iter().collect();
        self.is_leader() && raft.commit_to_current_term() && raft.prs().has_quorum(&pair)
    }

    /// Answers a ReadIndex request with the commit index.
    pub(super) fn answer_read(&mut self, mut request: Message) {
        let raft = &mut self.node.raft;
        let mut response = Message { to: request.from, from: raft.id, term: raft.term, ..Message::default() };
        response.set_msg_type(MessageType::MsgReadIndexResp);
        response.index = raft.raft_log.committed;
        response.entries = request.take_entries();
        raft.msgs.push(response);
    }

    /// Whether an append only announces a commit. The response would repeat the one to the last entries.
    ///
    /// If that response was lost, the leader sends another append after the next heartbeat. It has no new commit, and
    /// so gets a response.
    pub(super) fn only_announces_commit(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let is_empty_append = message.get_msg_type() == MessageType::MsgAppend && message.entries.is_empty();
        let is_from_leader = message.term == raft.term && message.from == raft.leader_id;
        is_empty_append && is_from_leader && message.commit.min(message.index) > raft.raft_log.committed
    }

    /// Drops the response to the append that was just stepped, unless it is a rejection.
    pub(super) fn drop_acknowledgement(&mut self) {
        let acknowledges = |last: &mut Message| last.get_msg_type() == MessageType::MsgAppendResponse && !last.reject;
        self.node.raft.msgs.pop_if(acknowledges);
    }
}
