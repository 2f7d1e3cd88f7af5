//! Repair from peers: fetches the values that this member can't read, and serves its own to members that can't.
//!
//! The store calls [`Repair::fetch`] on the thread that reads, and that thread waits. The RPC runs on the first I/O worker, which
//! also serves the peers. So no I/O worker waits: its read fails, and is repeated in a thread pool. A peer's request is read on a
//! thread that never fetches. So two damaged members can't block each other.
//!
//! - [`admission`] refuses the writes that need a value which nobody has.
//! - [`entries`] tells how far the members have come with an entry that one of them can't apply.
//! - [`turns`] lets corrupt members exit for a rebuild, one at a time.

pub(super) mod admission;
pub mod entries;
pub mod turns;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kuorum_base::{io_worker, metrics};
use kuorum_maintenance::background::scrub::{Findings, key_text};
use kuorum_proto::kuorum::v1::{ValueRequest, ValueResponse};
use kuorum_state::cluster::{Level, MemberId};
use kuorum_state::refusal::Refusal;
use kuorum_store::storage::DamagedValue;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use self::entries::BlockedEntry;
use super::peer_rpc::PeerMethod;
use super::{Node, Result, upgrade};

/// A connected peer that takes longer for an answer counts as hanging.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often, and how many times, a fetch asks a peer that is not connected, or has not applied the revision yet.
const POLL: Duration = Duration::from_millis(20);
const POLLS_MAX: u32 = 50;
/// For how long fetches do not wait again for a peer that one has waited for in vain. A store may have thousands of damaged values.
const BACKOFF: Duration = Duration::from_secs(5);
/// The most damaged values that the status names, and the most characters of each key. The log names all.
const NAMED_VALUES_MAX: usize = 100;
const NAMED_KEY_CHARS_MAX: usize = 256;

/// This member's corruption, and its way to the peers' copies. Cheap to clone.
#[derive(Clone, Default)]
pub struct Repair(Arc<RepairState>);

// Locks, since the scrub and apply threads write, and every I/O worker may read. They are held only for a copy.
#[derive(Default)]
struct RepairState {
    /// The I/O worker that makes the calls. Unset until the member serves its peers.
    worker: OnceLock<(Handle, Weak<Node>)>,
    /// The peers that fetches have waited for in vain, each until its backoff ends.
    slow_peers: Mutex<HashMap<MemberId, (Slowness, Instant)>>,
    /// The scrub's findings, for people. Empty if there are none.
    findings: Mutex<String>,
    /// Whether the findings have outlasted a repair.
    is_unrepaired: AtomicBool,
    blocked: Mutex<Option<BlockedEntry>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Slowness {
    /// It was not connected, or lagged. It is asked once for each value.
    Absent,
    /// It did not answer. It is not asked.
    Hanging,
}

impl Repair {
    /// Makes the calling I/O worker the one that calls the peers.
    pub(super) fn attach(&self, node: &Arc<Node>) {
        self.0.worker.get_or_init(|| (Handle::current(), Arc::downgrade(node)));
    }

    /// Runs calls on that I/O worker, and waits for them. `None` on an I/O worker, and while the member does not serve its peers.
    pub(super) fn run<F>(&self, calls: impl FnOnce(Arc<Node>) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let (worker, node) = self.0.worker.get().filter(|_| !io_worker::is_current())?;
        let (sender, output) = crossbeam_channel::bounded(1);
        let calls = calls(node.upgrade()?);
        // A worker that stops drops the task, and the sender with it.
        worker.spawn(async move { sender.send(calls.await).ok() });
        output.recv().ok()
    }

    /// Asks all other members for a value, and returns the first good copy.
    pub fn fetch(&self, damaged: &DamagedValue) -> Option<Bytes> {
        let damaged = damaged.clone();
        let first_copy = self.run(|node| async move {
            let ask = |member| fetch_from(&node, member, &damaged);
            let mut answers: FuturesUnordered<_> = others(&node).into_iter().map(ask).collect();
            while let Some(answer) = answers.next().await {
                if answer.is_some() {
                    return answer;
                }
            }
            None
        });
        first_copy.flatten()
    }

    /// Whether a connected member runs a build that serves no values. Only a rebuild gets its copies.
    pub fn has_peer_without_repair(&self) -> bool {
        let answers = self.run(|node| async move {
            join_all(others(&node).into_iter().map(|member| timeout(ANSWER_TIMEOUT, has_repair(&node, member)))).await
        });
        answers.into_iter().flatten().any(|answer| matches!(answer, Ok(Ok(false))))
    }

    /// Publishes the scrub's findings to the status, the readiness probe and the metrics.
    pub fn publish(&self, findings: &Findings) {
        let name = |value: &DamagedValue| {
            format!("\"{:.NAMED_KEY_CHARS_MAX$}\" at revision {}", key_text(value), value.revision)
        };
        let mut names: Vec<String> = findings.values.iter().take(NAMED_VALUES_MAX).map(name).collect();
        if findings.values.len() > names.len() {
            names.push(format!("and {} more, which its log names", findings.values.len() - names.len()));
        }
        let values = (!names.is_empty()).then(|| format!("damaged values of the keys {}", names.join(", ")));
        let texts: Vec<String> = findings.table.iter().cloned().chain(values).collect();
        self.0.is_unrepaired.store(findings.table.is_some() || findings.repair_failure.is_some(), Ordering::Release);
        *self.0.findings.lock() = texts.join("; ");
        #[expect(
            clippy::cast_precision_loss,
            reason = "a gauge is a float; the store lists far fewer than 2^53 values"
        )]
        metrics::get().repairs().damaged_values.set(findings.values.len() as f64);
    }

    /// The known corruption, with the names of keys. Empty if there is none.
    pub(super) fn corruption(&self) -> String {
        let findings = self.0.findings.lock().clone();
        match &*self.0.blocked.lock() {
            Some(BlockedEntry { index, cause, .. }) => {
                format!("it applies no write from Raft entry {index} on: {cause}; {findings}")
                    .trim_end_matches("; ")
                    .into()
            }
            None => findings,
        }
    }

    /// Whether requests may fail for corruption.
    pub(crate) fn is_unrepaired(&self) -> bool {
        self.0.is_unrepaired.load(Ordering::Acquire)
    }

    fn slowness(&self, member: MemberId) -> Option<Slowness> {
        let mut slow_peers = self.0.slow_peers.lock();
        slow_peers.retain(|_, (_, until)| *until > Instant::now());
        slow_peers.get(&member).map(|(slowness, _)| *slowness)
    }

    fn back_off(&self, member: MemberId, slowness: Slowness) {
        self.0.slow_peers.lock().insert(member, (slowness, Instant::now() + BACKOFF));
    }
}

/// All other members, learners too.
fn others(node: &Node) -> Vec<MemberId> {
    node.members.list().iter().map(|member| member.id).filter(|id| *id != node.header_fields.member_id).collect()
}

async fn fetch_from(node: &Node, member: MemberId, damaged: &DamagedValue) -> Option<Bytes> {
    let request = ValueRequest { key: damaged.key.clone(), revision: damaged.revision, sub_revision: damaged.sub };
    let slowness = node.repair.slowness(member);
    if slowness == Some(Slowness::Hanging) {
        return None;
    }
    for _ in 0..POLLS_MAX {
        match timeout(ANSWER_TIMEOUT, call::<ValueResponse>(node, member, PeerMethod::Value, &request)).await {
            Ok(Ok(Some(response))) if !response.is_behind => return response.value.filter(|it| damaged.matches(it)),
            Ok(Ok(None)) => return None,
            Ok(_) if slowness.is_some() => return None,
            Ok(_) => sleep(POLL).await,
            Err(_) => {
                node.repair.back_off(member, Slowness::Hanging);
                return None;
            }
        }
    }
    node.repair.back_off(member, Slowness::Absent);
    None
}

/// Whether a member's build knows the RPCs of this module. It is asked each time, since it may have been rolled back.
async fn has_repair(node: &Node, member: MemberId) -> Result<bool> {
    node.peers.knows_levels(member).ok_or(Refusal::Unhealthy)?;
    Ok(upgrade::ask(node, member, Level(0)).await?.is_some_and(|build| build.has_repair))
}

/// Sends an RPC to a peer. `None` if its build does not know it.
async fn call<A: Message + Default>(
    node: &Node,
    member: MemberId,
    method: PeerMethod,
    request: &impl Message,
) -> Result<Option<A>> {
    if !has_repair(node, member).await? {
        return Ok(None);
    }
    let response = node.peer_rpcs.call(&node.peers, member, method, request).await?;
    A::decode(response).map(Some).map_err(|error| Refusal::Internal(error.to_string()))
}

pub(super) async fn value_local(node: &Node, request: &ValueRequest) -> Result<ValueResponse> {
    let (store, ValueRequest { key, revision, sub_revision }) = (node.store.get(), request.clone());
    if store.revision().0 < revision {
        return Ok(ValueResponse { value: None, is_behind: true });
    }
    // Not in a pool for reads, whose threads may all wait for this peer. The store notes its own damage for the scrub thread.
    let read = tokio::task::spawn_blocking(move || store.stored_value(&key, revision, sub_revision).ok().flatten());
    Ok(ValueResponse { value: read.await.map_err(|_| Refusal::Stopped)?, is_behind: false })
}
