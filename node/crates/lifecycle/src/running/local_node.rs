//! The handles of a running member, and its way to its peers.
//!
//! Peer RPCs run on the first I/O worker, which also serves the peers. Other threads hand their calls to it, and wait.
//! No I/O worker waits: a read that would have to fails, and is repeated in a thread pool.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use kuorum_base::clock::now_ms;
use kuorum_base::io_worker;
use kuorum_proto::kuorum::v1::{EntryRequest, MemberBuild, MemberReport, TurnRequest, ValueRequest};
use kuorum_raft::consensus::RaftHandle;
use kuorum_raft::transport::Peers;
use kuorum_state::admission::Admitter;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::{Member, MemberId, MemberIdentity, Members};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::CurrentStore;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;

use super::condition::Condition;
use crate::dir::MemberDir;
use crate::repair::SlowPeers;

/// How long a member must have been connected before a membership change relies on it (etcd: HealthInterval).
pub const CONNECTED_MIN: Duration = Duration::from_secs(5);

/// The peer RPCs of the API layer. Poll the futures on an I/O worker.
pub trait PeerCalls: Send + Sync {
    /// Asks all members for their reports, this one too.
    fn reports(&self) -> BoxFuture<'_, Vec<MemberAnswer>>;

    /// Returns whether a connected member's build knows the [`RepairRequest`]s. The member is asked each time, since it
    /// may have been rolled back.
    fn has_repair(&self, member: MemberId) -> BoxFuture<'_, Result<bool, Refusal>>;

    /// Sends a request to a member that has repair, and returns the encoded response.
    fn call(&self, member: MemberId, request: RepairRequest) -> BoxFuture<'_, Result<Bytes, Refusal>>;

    /// Has the leader promote a learner.
    fn promote(&self, learner: MemberId) -> BoxFuture<'_, Result<(), Refusal>>;
}

/// A request that a corrupt member sends to a peer.
pub enum RepairRequest {
    Value(ValueRequest),
    Entry(EntryRequest),
    Turn(TurnRequest),
}

/// One member's answer to [`PeerCalls::reports`].
pub struct MemberAnswer {
    pub member: Member,
    pub is_reachable: bool,
    pub build: Option<MemberBuild>,
    pub report: Option<MemberReport>,
}

/// The parts of the member that exist before its threads start.
pub struct Handles {
    pub identity: MemberIdentity,
    pub dir: MemberDir,
    pub store: CurrentStore,
    pub members: Members,
    pub alarms: Alarms,
    pub admitter: Admitter,
    pub consensus: RaftHandle,
    pub peers: Peers,
    /// The origin of this process's monotonic time.
    pub started: Instant,
}

/// This member, as healing and leaving see it. There is one per process.
pub struct LocalNode {
    pub(super) handles: Handles,
    pub condition: Condition,
    // A lock, since any thread may meet a corrupt value. It is held for one decision.
    pub(super) slow_peers: Mutex<SlowPeers>,
    /// Unset until the member serves its peers.
    worker: OnceLock<Worker>,
}

struct Worker {
    runtime: Handle,
    calls: Weak<dyn PeerCalls>,
}

/// The member and its peer RPCs, on an I/O worker.
pub(super) struct Session {
    pub(super) node: Arc<LocalNode>,
    pub(super) calls: Arc<dyn PeerCalls>,
}

impl LocalNode {
    pub fn new(handles: Handles) -> Arc<Self> {
        Arc::new(Self {
            handles,
            condition: Condition::default(),
            slow_peers: Mutex::default(),
            worker: OnceLock::new(),
        })
    }

    /// Makes the calling I/O worker the one that calls the peers.
    pub fn attach(&self, calls: Weak<dyn PeerCalls>) {
        self.worker.get_or_init(|| Worker { runtime: Handle::current(), calls });
    }

    /// Returns a session for calls to the peers, or `None` while the member does not serve its peers.
    pub(super) fn session(self: &Arc<Self>) -> Option<Session> {
        let calls = self.worker.get()?.calls.upgrade()?;
        Some(Session { node: Arc::clone(self), calls })
    }

    /// Runs calls to the peers on the I/O worker, and blocks until they end. Returns `None` if the caller is an I/O
    /// worker itself, or if the member does not serve its peers.
    pub(super) fn run<F>(self: &Arc<Self>, calls: impl FnOnce(Session) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let worker = self.worker.get()?;
        // An I/O worker must never block.
        if io_worker::is_current() {
            return None;
        }

        let (sender, output) = crossbeam_channel::bounded(1);
        let calls = calls(self.session()?);
        // A worker that stops drops the task, and the sender with it.
        worker.runtime.spawn(async move { sender.send(calls.await).ok() });
        output.recv().ok()
    }

    /// Runs calls to the peers on the I/O worker, for a task of another runtime. Returns `None` if the member does not
    /// serve its peers.
    pub(super) async fn run_async<F>(self: &Arc<Self>, calls: impl FnOnce(Session) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let worker = self.worker.get()?;
        let calls = calls(self.session()?);
        worker.runtime.spawn(calls).await.ok()
    }

    pub(super) fn id(&self) -> MemberId {
        self.handles.identity.member_id
    }

    /// Returns all other members, learners too.
    pub(super) fn others(&self) -> Vec<Member> {
        let mut members = self.handles.members.list();
        members.retain(|member| member.id != self.id());
        members
    }

    /// Returns the monotonic time since this process started.
    pub(super) fn now_ms(&self) -> u64 {
        now_ms(self.handles.started)
    }
}

impl Session {
    /// Sends a request to a peer, and decodes the response. Returns `None` if the peer's build does not know the
    /// request.
    pub(super) async fn ask<A: Message + Default>(
        &self,
        member: MemberId,
        request: RepairRequest,
    ) -> Result<Option<A>, Refusal> {
        if !self.calls.has_repair(member).await? {
            return Ok(None);
        }
        let response = self.calls.call(member, request).await?;
        A::decode(response).map(Some).map_err(|error| Refusal::Internal(error.to_string()))
    }
}
