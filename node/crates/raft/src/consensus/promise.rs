//! What a message promises on behalf of its sender's disk, for the simulation: a crash must not make a lie of it.

use kuorum_wal::{Index, Term};
use raft::eraftpb::{Message, MessageType};

/// A promise, made in a term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Promise {
    /// The sender's vote is this candidate's.
    Vote { term: Term, to: u64 },
    /// The sender's log holds the leader's entries up to here.
    Holds { term: Term, index: Index },
}

impl Promise {
    pub fn of(message: &Message) -> Option<Promise> {
        match message.get_msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => {
                Some(Promise::Vote { term: Term::new(message.term), to: message.to })
            }
            // Who stands for election or leads has voted for itself, and must not do so in the same term again.
            MessageType::MsgRequestVote | MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                Some(Promise::Vote { term: Term::new(message.term), to: message.from })
            }
            MessageType::MsgAppendResponse if !message.reject => {
                Some(Promise::Holds { term: Term::new(message.term), index: Index::new(message.index) })
            }
            _ => None,
        }
    }
}
