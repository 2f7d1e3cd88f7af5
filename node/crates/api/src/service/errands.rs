//! Peer RPCs for the leader's background jobs: ask members for their space usage, or make one defragment. The calling thread
//! blocks until the response or a timeout. An I/O worker sends the RPC through [`super::leader`].

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use kuorum_base::metrics;
use kuorum_maintenance::maintenance::planning::Neighbours;
use kuorum_proto::etcdserverpb::{DefragmentRequest, DefragmentResponse};
use kuorum_proto::kuorum::v1::{SpaceRequest, SpaceResponse};
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::leader::What;
use super::{Node, full_disk};

/// Capacity of the job queue. Each calling thread has one job at a time.
const ERRANDS_MAX: usize = 4;
/// A member that does not report its space usage within this time counts as unhealthy.
const SPACE_PATIENCE: Duration = Duration::from_secs(2);
/// Defragmenting 8 GiB, the largest advised store, takes some minutes on a slow disk.
const DEFRAGMENT_PATIENCE: Duration = Duration::from_secs(600);
/// Added to the caller's timeout, because the I/O worker may be busy or stopping.
const SLACK: Duration = Duration::from_secs(1);

enum Errand {
    Spaces(Vec<MemberId>, Sender<Vec<(MemberId, SpaceResponse)>>),
    Defragment(MemberId, Sender<Result<(), Refusal>>),
}

/// Lets blocking threads make peer RPCs. Cheap to clone.
#[derive(Clone)]
pub struct Errands(Arc<Inner>);

struct Inner {
    waiting: mpsc::Sender<Errand>,
    /// `None` once an I/O worker has taken it.
    to_run: Mutex<Option<mpsc::Receiver<Errand>>>,
}

impl Errands {
    pub fn new() -> Errands {
        let (waiting, to_run) = mpsc::channel(ERRANDS_MAX);
        Errands(Arc::new(Inner { waiting, to_run: Mutex::new(Some(to_run)) }))
    }

    /// Runs queued jobs until the node stops, and starts the full-disk monitor. Runs on one I/O worker.
    pub(crate) async fn run_all(self, node: Arc<Node>) {
        let Some(mut to_run) = self.0.to_run.lock().take() else { return };
        tokio::spawn(full_disk::watch(Arc::clone(&node)));
        while let Some(errand) = to_run.recv().await {
            tokio::spawn(run(Arc::clone(&node), errand));
        }
    }

    /// Queues a job and blocks for its result.
    fn send<A>(&self, patience: Duration, errand: impl FnOnce(Sender<A>) -> Errand) -> Result<A, Refusal> {
        let (done, answer) = crossbeam_channel::bounded(1);
        self.0.waiting.try_send(errand(done)).map_err(|_| Refusal::TooManyRequests)?;
        answer.recv_timeout(patience + SLACK).map_err(|_| Refusal::Timeout)
    }
}

impl Neighbours for Errands {
    fn spaces(&self, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
        // If the I/O worker times out, no member counts as having answered.
        self.send(SPACE_PATIENCE, |done| Errand::Spaces(members, done)).unwrap_or_default()
    }

    fn defragment(&self, member: MemberId) -> Result<(), Refusal> {
        self.send(DEFRAGMENT_PATIENCE, |done| Errand::Defragment(member, done))?
    }
}

async fn run(node: Arc<Node>, errand: Errand) {
    match errand {
        Errand::Spaces(members, done) => {
            // The calling thread may have timed out.
            done.send(spaces(&node, members).await).ok();
        }
        Errand::Defragment(member, done) => {
            let request = DefragmentRequest::default();
            let defragment = ask(&node, member, What::Defragment, &request, defragment_here);
            let answer = timeout(DEFRAGMENT_PATIENCE, defragment).await;
            done.send(answer.unwrap_or(Err(Refusal::Timeout)).map(|_| ())).ok();
        }
    }
}

/// Asks members for their space usage. Members that time out are left out.
pub(super) async fn spaces(node: &Arc<Node>, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
    let mut asked = JoinSet::new();
    for member in members {
        let node = Arc::clone(node);
        asked.spawn(async move {
            let space = ask(&node, member, What::Space, &SpaceRequest {}, space_here);
            Some((member, timeout(SPACE_PATIENCE, space).await.ok()?.ok()?))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// Sends an RPC to a member, or calls `here` if that member is this one.
async fn ask<Q: Message, A: Message + Default>(
    node: &Node,
    member: MemberId,
    what: What,
    request: &Q,
    here: impl AsyncFn(&Node, &Q) -> Result<A, Refusal>,
) -> Result<A, Refusal> {
    if member == node.facts.member_id {
        return here(node, request).await;
    }
    let answer = node.questions.ask(&node.peers, member, what, request).await?;
    A::decode(answer).map_err(|error| Refusal::Internal(error.to_string()))
}

pub(super) async fn space_here(node: &Node, _: &SpaceRequest) -> Result<SpaceResponse, Refusal> {
    let sizes = node.sizes();
    Ok(SpaceResponse {
        db_bytes: sizes.allocated_bytes,
        in_use_bytes: sizes.allocated_in_use_bytes(),
        disk_free_bytes: node.gate.disk_free_bytes(),
        is_defragmenting: node.upkeep.is_defragmenting(),
        slowest_watcher: node.watch.slowest_watcher().map_or(0, |revision| revision.0),
        p99_write_us: metrics::get().recent.writes.p99_us(),
        lacks_room: node.gate.lacks_room(),
    })
}

pub(super) async fn defragment_here(node: &Node, _: &DefragmentRequest) -> Result<DefragmentResponse, Refusal> {
    node.upkeep.defragment().await?;
    Ok(DefragmentResponse::default())
}
