//! The peer message handler. It decodes frames from peers, and routes them to the raft thread and other receivers.

use std::sync::Arc;

use anyhow::bail;
use crossbeam_channel::Sender;
use kuorum_base::inbox::Inbox;
use kuorum_base::warn;
use kuorum_state::cluster::{Fence, Level, MemberId};
use kuorum_state::command::{DecodeError, envelope};
use kuorum_wal::EntryKind;

use crate::consensus::event::RaftEvent;
use crate::consensus::proposals::{Declined, Placement, ProposalPayload};
use crate::consensus::wire;
use crate::snapshot_transfer;
use crate::transport::handshake::{Handshake, RefusalReason};
use crate::transport::{self, FrameKind, TransferConnection};

/// Takes the member that has refused a connection of this one, its reason, and its sentence. It may end the process.
pub type RefusalHandler = Box<dyn Fn(MemberId, RefusalReason, &str) + Send + Sync>;

/// The receiver of peer RPCs: requests between members that do not go through the Raft log.
pub trait PeerRpcHandler: Send + Sync {
    /// Handles a request or a response.
    ///
    /// # Errors
    /// Why the payload is invalid.
    fn handle(&self, from: MemberId, kind: FrameKind, payload: &[u8]) -> Result<(), String>;

    /// Reports that the last requests to this member, and their responses, may be lost.
    fn lost(&self, member: MemberId);
}

/// Routes each frame to its receiver.
pub struct RaftPeerHandler {
    inbox: Arc<Inbox<RaftEvent>>,
    peer_rpcs: Arc<dyn PeerRpcHandler>,
    snapshots: snapshot_transfer::SnapshotReceiver,
    on_refusal: RefusalHandler,
    fence: Fence,
    lone_calls: Option<Sender<Handshake>>,
}

impl RaftPeerHandler {
    pub fn new(
        inbox: Arc<Inbox<RaftEvent>>,
        peer_rpcs: Arc<dyn PeerRpcHandler>,
        snapshots: snapshot_transfer::SnapshotReceiver,
        on_refusal: RefusalHandler,
    ) -> Self {
        let fence = Fence::in_memory(Level::MAX);
        Self { inbox, peer_rpcs, snapshots, on_refusal, fence, lone_calls: None }
    }

    /// Accepts forwarded proposals of the levels that this fence is raised to. Without it, only those of level 0 pass.
    pub fn with_fence(self, fence: Fence) -> Self {
        Self { fence, ..self }
    }

    /// Passes on the calls that this member gets while it is the only one of its cluster.
    pub fn with_lone_calls(self, lone_calls: Option<Sender<Handshake>>) -> Self {
        Self { lone_calls, ..self }
    }

    /// Refuses a proposal that would stop the members that apply it.
    fn check_forwarded(&self, proposal: &ProposalPayload) -> anyhow::Result<()> {
        if proposal.kind != EntryKind::Normal {
            return Ok(());
        }
        match envelope::check(&proposal.data) {
            Err(error @ DecodeError::Unknown) => bail!("{error}"),
            Ok(Some(level)) if level > self.fence.marked() => {
                bail!("a change to feature level {level}, which this member has not confirmed")
            }
            // Apply refuses the other faults, on every member alike.
            Ok(_) | Err(DecodeError::Malformed(_) | DecodeError::EtcdOnly) => Ok(()),
        }
    }
}

impl transport::PeerHandler for RaftPeerHandler {
    fn frame(&self, from: MemberId, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
        let named = |what: &'static str| move |error: &'static str| format!("invalid {what}: {error}");
        let event = match kind {
            FrameKind::Message => {
                let message = wire::decode(payload).map_err(named("Raft message"))?;
                if message.from != from.0 {
                    return Err(format!(
                        "invalid Raft message: its sender {:x} is not the member that opened the connection",
                        message.from
                    ));
                }
                RaftEvent::Message(Box::new(message))
            }
            FrameKind::Forward => {
                let mut entries = wire::decode_forward(payload).map_err(named("forwarded proposals"))?;
                // The connection stays: a member that has just joined may lead, and get a level that it was never asked
                // for.
                let log = |reason: anyhow::Error| {
                    warn!(
                        "dropped a forwarded proposal",
                        "remote-peer-id" = from.to_string(),
                        reason = reason.to_string()
                    );
                };
                entries.retain(|proposal| self.check_forwarded(proposal).map_err(log).is_ok());
                RaftEvent::Forwarded { from, entries }
            }
            FrameKind::Placed => {
                RaftEvent::Placed(wire::decode_placement(payload).map_err(named("response to forwarded proposals"))?)
            }
            FrameKind::RpcRequest | FrameKind::RpcResponse => return self.peer_rpcs.handle(from, kind, payload),
            FrameKind::Ping
            | FrameKind::Hello
            | FrameKind::Welcome
            | FrameKind::Refused
            | FrameKind::Head
            | FrameKind::Rows
            | FrameKind::Values
            | FrameKind::End
            | FrameKind::Taken
            | FrameKind::Level
            | FrameKind::Offer
            | FrameKind::OfferRequest => {
                return Err(format!("unexpected peer frame of kind {kind:?}"));
            }
        };
        self.inbox.push_from_peer(event, payload.len());
        Ok(())
    }

    fn unsent(&self, _to: MemberId, kind: FrameKind, payload: &[u8]) {
        // The loss of any other frame is noticed by whoever waits for its response.
        if kind == FrameKind::Forward
            && let Ok(entries) = wire::decode_forward(payload)
        {
            let request_ids = entries.into_iter().map(|payload| payload.request_id).collect();
            self.inbox.push(RaftEvent::Placed(Placement { request_ids, outcome: Err(Declined::NotLeader) }));
        }
    }

    fn receive_snapshot(&self, from: MemberId, connection: TransferConnection) {
        self.snapshots.serve(from, connection);
    }

    fn connected(&self, member: MemberId) {
        self.inbox.push(RaftEvent::PeerConnected { member });
    }

    fn unreachable(&self, member: MemberId) {
        self.peer_rpcs.lost(member);
        self.inbox.push(RaftEvent::PeerUnreachable { member });
    }

    fn exited(&self, member: MemberId) {
        self.inbox.push(RaftEvent::PeerExited { member });
    }

    fn requests_lost(&self, member: MemberId) {
        self.peer_rpcs.lost(member);
    }

    fn called_while_alone(&self, hello: &Handshake) {
        if let Some(calls) = &self.lone_calls {
            // The call is reported again if the queue is full.
            calls.try_send(hello.clone()).ok();
        }
    }

    fn refused(&self, by: MemberId, reason: RefusalReason, detail: &str) {
        (self.on_refusal)(by, reason, detail);
    }
}
