//! Everything that can wake the driver.

use bytes::Bytes;
use kuorum_state::apply::Answer;
use kuorum_state::cluster::{MemberId, Reconfiguration};
use kuorum_wal::{Index, LogEntry, SnapshotMark, Term};
use raft::eraftpb::Message;

use crate::consensus::answers::Waiter;
use crate::consensus::proposals::{Payload, Placement, Proposal};

#[derive(Debug)]
pub enum Event {
    /// A command that passed admission, encoded. The waiter is answered once the entry is applied here, or refused.
    Propose(Proposal),
    /// A command that only the leader of this term may propose; anyone else drops it.
    ProposeInTerm { data: Bytes, term: Term },
    /// A request to be told when everything committed before now is applied here.
    Read { waiter: Waiter },
    /// The log holds this append, and everything before it, durably.
    Persisted { number: u64 },
    /// The change of the members in this entry is applied, and means this for who votes. The waiter is answered once that
    /// is in force.
    Reconfigured { index: Index, reconfiguration: Reconfiguration, waiter: Waiter, answer: Answer },
    /// A question of whether this learner has come far enough to vote.
    CaughtUp { learner: MemberId, waiter: Waiter },
    /// The state machine is durable up to this index: the log may let go of what came before.
    StoreDurable { index: Index },
    /// A message from another member, of a form that raft takes.
    Message(Box<Message>),
    /// Commands that another member's clients want proposed.
    Forwarded { from: MemberId, entries: Vec<Payload> },
    /// A leader says where it has placed commands that were sent to it.
    Placed(Placement),
    /// Entries that a member lacks were read from the log. There are none if the log no longer has them.
    Reread(Vec<LogEntry>),
    /// The store's rows as of this entry can be sent to a member that needs them.
    SnapshotReady(SnapshotMark),
    /// They were sent to this member and are safe there, or were not; none are held ready any more. `None`: no member
    /// wanted them.
    SnapshotSent { to: Option<MemberId>, arrived: bool },
    /// Another member's rows are here, from the leader of this term, and can take the place of the store.
    SnapshotArrived { from: MemberId, term: Term, mark: SnapshotMark },
    /// They have taken its place, durably.
    Installed { index: Index },
    /// There is a connection to this member.
    Reached { member: MemberId },
    /// The last messages to this member may be lost.
    Lost { member: MemberId },
    /// The process of this member has ended, as far as can be seen from here.
    Gone { member: MemberId },
    /// A request to hand leadership to a member, or to the one that has come furthest. The waiter is answered once another
    /// member leads.
    Transfer { to: Option<MemberId>, waiter: Waiter },
    /// The process stops: refuse what waits.
    Stop,
}
