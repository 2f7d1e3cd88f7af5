//! Everything that can wake the driver.

use bytes::Bytes;
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::{MemberId, Reconfiguration};
use kuorum_wal::{Index, LogEntry, SnapshotMark, Term};
use raft::eraftpb::Message;

use crate::consensus::pending::Waiter;
use crate::consensus::proposals::{Placement, Proposal, ProposalPayload};

#[derive(Debug)]
pub enum RaftEvent {
    /// An admitted, encoded command. The waiter gets a result once the entry is applied here, or refused.
    Propose(Proposal),
    /// A command that only the leader of this term may propose. Any other member drops it.
    ProposeInTerm { data: Bytes, term: Term },
    /// A ReadIndex request. The waiter gets a result once everything committed before now is applied here.
    ReadIndex { waiter: Waiter },
    /// The WAL has synced this append and all before it.
    Persisted { number: u64 },
    /// The state machine has applied the ConfChange at `index`. The waiter gets `result` once Raft has applied it too.
    Reconfigured { index: Index, reconfiguration: Reconfiguration, waiter: Waiter, result: ProposalResult },
    /// Asks whether this learner has caught up enough to be promoted.
    CheckLearner { learner: MemberId, waiter: Waiter },
    /// The store is durable up to this index, so the Raft log may be compacted.
    StoreDurable { index: Index },
    /// The entry at this index was refused for corruption, and a replay might apply it. So a member that lacks it must
    /// get a Raft snapshot. The store is durable up to there.
    Withhold { index: Index },
    /// A decoded Raft message from a peer.
    Message(Box<Message>),
    /// Proposals that a follower forwarded.
    Forwarded { from: MemberId, entries: Vec<ProposalPayload> },
    /// The leader's response to proposals that this member forwarded.
    Placed(Placement),
    /// Entries that were read from the WAL for a lagging member. Empty if the WAL no longer has them.
    EntriesFetched(Vec<LogEntry>),
    /// A Raft snapshot with this metadata is ready to be sent to this member.
    SnapshotReady { to: MemberId, mark: SnapshotMark },
    /// The transfer to this member has ended, and no snapshot is prepared for it any more. `arrived`: the snapshot is
    /// durable there.
    SnapshotSent { to: MemberId, arrived: bool },
    /// A Raft snapshot from the leader of this term was received, and can be installed.
    SnapshotReceived { from: MemberId, term: Term, mark: SnapshotMark },
    /// The received snapshot has replaced the store and is synced.
    SnapshotInstalled { index: Index },
    /// A connection to this peer was established.
    PeerConnected { member: MemberId },
    /// This peer is unreachable, and the last messages to it may be lost.
    PeerUnreachable { member: MemberId },
    /// This peer's process has exited, as far as this member knows.
    PeerExited { member: MemberId },
    /// Requests a leadership transfer to `to`, or to the most up-to-date voter. The waiter is notified once another
    /// member leads.
    TransferLeader { to: Option<MemberId>, waiter: Waiter },
    /// The process stops. All waiters are refused.
    Stop,
}
