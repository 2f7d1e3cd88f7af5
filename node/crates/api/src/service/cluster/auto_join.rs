//! The steps of a running member with `--auto-join`: its promotion, the removal of surplus members, and a stop that keeps the quorum.
//!
//! Each function blocks its caller, and runs on an I/O worker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::MemberPromoteRequest;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, MemberReport, ReportRequest};
use kuorum_state::cluster::{Member, MemberChange};
use kuorum_state::refusal::Refusal;
use tokio::time::timeout;

use super::{connected, promote_on_leader, propose_change, quorum, replacement};
use crate::service::monitor::{self, MemberAnswer};
use crate::service::peer_rpc::{self, PeerMethod};
use crate::service::{Node, Result};

/// How long a leadership transfer may take, and a read or an fsync of a member that keeps up.
const STEP_MS_MAX: u64 = 2_000;

/// How far this member's stop is. It says that it leaves before it asks the others. So of two that ask at once, at least one does
/// not count on the other.
#[derive(Default)]
pub struct Departure {
    is_stopping: AtomicBool,
    is_leaving: AtomicBool,
}

impl Departure {
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }
}

/// The effect that this member's exit would have.
pub enum ExitEffect {
    /// The others are a quorum without it. They no longer count on it.
    None,
    /// The cluster has no quorum anyway, or all its members stop.
    AlreadyDown,
    /// The quorum would be lost, because of these voters.
    QuorumLoss(Vec<String>),
}

/// Has the leader promote this member, if it has caught up. Apply checks that it has prepared the plugins.
pub fn promote_self(node: &Node) -> Result<()> {
    let promoted = node.repair.run(|node| async move {
        // The leader is content with 90% of all entries ever written.
        let read = timeout(Duration::from_millis(STEP_MS_MAX), node.consensus.read_index()).await;
        read.map_err(|_| Refusal::LearnerNotReady)??;
        let request = MemberPromoteRequest { id: node.header_fields.member_id.0 };
        peer_rpc::call_leader(&node, PeerMethod::Promote, &request, promote_on_leader).await.map(drop)
    });
    promoted.unwrap_or(Err(Refusal::Stopped))
}

/// Removes one of these members that is down or was told to stop, and returns it. Call this on the leader.
pub fn remove_surplus(node: &Node, surplus: Vec<Member>) -> Result<Option<Member>> {
    let removed = node.repair.run(|node| async move {
        let is_down = |other: &MemberAnswer| !other.is_reachable && node.peers.connected_for(other.member.id).is_none();
        let mut others = ask_others(&node).await;
        others.retain(|other| surplus.contains(&other.member) && (is_down(other) || is_stopping(other)));
        // The quorum may need one that still runs.
        let Some(MemberAnswer { member, .. }) = others.into_iter().max_by_key(is_down) else { return Ok(None) };
        let check = |node: &Node| {
            let mut voters = node.members.list();
            voters.retain(|voter| !voter.is_learner && voter.id != member.id);
            (connected(node, &voters) >= quorum(voters.len())).then_some(()).ok_or(Refusal::Unhealthy)
        };
        propose_change(&node, MemberChange::Remove(member.id), check).await?;
        replacement::clear_alarms(&node).await.map(|()| Some(member))
    });
    removed.unwrap_or(Err(Refusal::Stopped))
}

/// Tells the others that this member was told to stop, and asks them what its exit would do.
pub fn ask_to_exit(node: &Node) -> ExitEffect {
    node.departure.is_stopping.store(true, Ordering::SeqCst);
    node.departure.is_leaving.store(true, Ordering::SeqCst);
    let effect = node.repair.run(|node| async move { exit_effect(&node).await }).unwrap_or(ExitEffect::AlreadyDown);
    node.departure.is_leaving.store(matches!(effect, ExitEffect::None), Ordering::SeqCst);
    effect
}

async fn exit_effect(node: &Node) -> ExitEffect {
    if node.members.get(node.header_fields.member_id).is_none_or(|own| own.is_learner) {
        return ExitEffect::None;
    }
    let mut voters = ask_others(node).await;
    voters.retain(|other| !other.member.is_learner);
    let needed = quorum(voters.len() + 1);
    let staying = || voters.iter().filter(|voter| voter.is_reachable && !is_stopping(voter));
    // Only a leader that stays removes surplus members.
    if let Some(next) = staying().find(|voter| commits(voter)).filter(|_| node.consensus.status().is_leader) {
        timeout(Duration::from_millis(STEP_MS_MAX), node.consensus.transfer(next.member.id)).await.ok();
    }
    if voters.iter().filter(|voter| commits(voter)).count() >= needed {
        return ExitEffect::None;
    }
    if staying().count() == 0 || voters.iter().filter(|voter| voter.is_reachable).count() + 1 < needed {
        return ExitEffect::AlreadyDown;
    }
    let missing = voters.iter().filter(|voter| !commits(voter));
    ExitEffect::QuorumLoss(missing.map(|voter| monitor::label(&voter.member)).collect())
}

async fn ask_others(node: &Node) -> Vec<MemberAnswer> {
    let status = Some(ClusterStatusRequest { skips_listing: true, ..ClusterStatusRequest::default() });
    let mut answers = monitor::ask_all(node, &ReportRequest { status, ..ReportRequest::default() }).await;
    answers.retain(|answer| answer.member.id != node.header_fields.member_id);
    answers
}

fn report(answer: &MemberAnswer) -> Option<&MemberReport> {
    answer.report.as_ref()?.status.as_ref()
}

fn is_stopping(answer: &MemberAnswer) -> bool {
    report(answer).is_some_and(|report| report.is_stopping)
}

/// Whether writes can count on a voter. One of a build without reports only has to answer.
fn commits(voter: &MemberAnswer) -> bool {
    match report(voter) {
        Some(it) => it.serves_reads && !it.is_leaving && !it.is_wal_blocked && it.wal_wait_ms < STEP_MS_MAX,
        None => voter.is_reachable && voter.build.as_ref().is_none_or(|build| !build.has_reports),
    }
}
