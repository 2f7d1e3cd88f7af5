//! What a message asserts about its sender's WAL. The simulation checks that it still holds after a crash.

use kuorum_wal::{Index, Term};
use raft::eraftpb::{Message, MessageType};

/// A promise, made in a term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Promise {
    /// The sender has voted for this candidate.
    Vote { term: Term, to: u64 },
    /// The sender's log holds the leader's entries up to here.
    Holds { term: Term, index: Index },
}

impl Promise {
    pub fn of(message: &Message) -> Option<Self> {
        match message.get_msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => {
                Some(Self::Vote { term: Term::new(message.term), to: message.to })
            }
            // A candidate or leader has voted for itself, and must not vote again in that term.
            MessageType::MsgRequestVote | MessageType::MsgAppend | MessageType::MsgHeartbeat => {
                Some(Self::Vote { term: Term::new(message.term), to: message.from })
            }
            MessageType::MsgAppendResponse if !message.reject => {
                Some(Self::Holds { term: Term::new(message.term), index: Index::new(message.index) })
            }
            _ => None,
        }
    }
}
