//! Runs the [exit protocol](crate::exit): for a stop, for a rebuild, and for a corrupt peer that asks for the turn.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::{error, fatal};
use kuorum_maintenance::background::scrub::{self, Findings, RepairFailure};
use kuorum_proto::etcdserverpb::LeaseGrantRequest;
use kuorum_proto::kuorum::v1::{TurnRequest, TurnResponse};
use kuorum_state::admission::WriteRequest;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::Reader;
use tokio::time::timeout;

use super::fetch;
use super::local_node::{LocalNode, MemberAnswer, RepairRequest, Session};
use crate::advice::label;
use crate::exit::{
    self, Answer, Purpose, StayReason, TURN_LEASE, TURN_TTL_SECONDS, Turn, TurnSource, Voter, VoterSurvey,
};

/// How long an announced exit may take to be decided. The rest of the turn's TTL is for the exit itself.
const DECISION_TIMEOUT: Duration = Duration::from_secs(9);
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the scrub thread. It publishes its findings, and has the member exit if only a rebuild helps.
pub fn start_scrub(node: &Arc<LocalNode>, wal: Reader) -> std::io::Result<()> {
    let node = Arc::clone(node);
    scrub::start(node.handles.store.clone(), wal, move |findings: &Findings| {
        node.condition.set_findings(findings);
        if node.others().is_empty() {
            return;
        }
        if let Some(reason) = &findings.rebuild_reason {
            exit_for_rebuild(&node, reason);
        } else if let Some(value) = findings.values.iter().find(|value| !value.is_unreadable)
            && findings.repair_failure == Some(RepairFailure::NoCopy)
            && fetch::has_peer_without_repair(&node)
        {
            exit_for_rebuild(&node, &value.to_string());
        }
    })
}

/// Ends the process if the member may leave. Until then the others need it, to serve and to add it again. The caller
/// has published a lasting fault.
pub(super) fn exit_for_rebuild(node: &Arc<LocalNode>, found: &str) {
    assert!(!node.condition.corruption().is_empty(), "the others must know why this member leaves: {found}");
    let room = exit::check_room(node.handles.dir.shortage_for_rebuild());
    let Err(stay_reason) = room.and_then(|()| ask_to_leave(node, Purpose::Rebuild)) else {
        node.handles.dir.mark_corrupt(found);
        fatal!("the data is corrupt; the member exits, and must be rebuilt from the others", error = found);
    };
    let reason = stay_reason.to_string();
    if node.condition.set_wait_report(&reason) {
        error!("the data is corrupt; the member waits to exit for a rebuild", reason = reason, error = found);
    }
}

/// Makes one attempt. After a success, the others no longer count on this member.
pub(super) fn ask_to_leave(node: &Arc<LocalNode>, purpose: Purpose) -> Result<(), StayReason> {
    node.run(|session| async move { attempt(&session, purpose).await }).unwrap_or(Err(StayReason::Unconnected))
}

async fn attempt(session: &Session, purpose: Purpose) -> Result<(), StayReason> {
    let (node, consensus) = (&session.node, &session.node.handles.consensus);
    let before = survey(session, node.id()).await;
    if let Some(successor) = before.successor().filter(|_| consensus.status().is_leader) {
        // If this fails, the next attempt repeats it, or the others elect a leader.
        timeout(TRANSFER_TIMEOUT, consensus.transfer(successor)).await.ok();
    }
    let source = exit::begin(purpose, &before)?;
    let announcement = node.condition.announce_exit();
    let decision = async {
        let turn = match source {
            TurnSource::Unneeded => Turn::NotHeld,
            TurnSource::Own => take_turn(node).await,
            TurnSource::Voter(voter) => ask_for_turn(session, voter).await?,
        };
        exit::conclude(purpose, &survey(session, node.id()).await, turn)
    };
    timeout(DECISION_TIMEOUT, decision).await.map_err(|_| StayReason::Unanswered)??;
    announcement.keep();
    Ok(())
}

async fn ask_for_turn(session: &Session, voter: MemberId) -> Result<Turn, StayReason> {
    let member = session.node.id();
    match session.ask::<TurnResponse>(voter, RepairRequest::Turn(TurnRequest { member: member.0 })).await {
        Ok(Some(TurnResponse { obstacle: stay_reason })) if stay_reason.is_empty() => Ok(Turn::Held),
        Ok(Some(TurnResponse { obstacle: stay_reason })) => Err(StayReason::Refused(stay_reason)),
        // Its build knows no turns.
        Ok(None) => grant(session, member).await.map(|()| Turn::Held),
        Err(_) => Err(StayReason::Unanswered),
    }
}

/// Answers a corrupt peer's request for the turn. Poll it on an I/O worker.
pub async fn serve(node: &Arc<LocalNode>, request: &TurnRequest) -> Result<TurnResponse, Refusal> {
    let granted = grant(&node.session().ok_or(Refusal::Stopped)?, MemberId(request.member)).await;
    Ok(TurnResponse { obstacle: granted.err().map(|stay_reason| stay_reason.to_string()).unwrap_or_default() })
}

async fn grant(session: &Session, member: MemberId) -> Result<(), StayReason> {
    exit::grant(&survey(session, member).await, Turn::Held)?;
    let turn = take_turn(&session.node).await;
    exit::grant(&survey(session, member).await, turn)
}

async fn take_turn(node: &LocalNode) -> Turn {
    let (admitter, grant) = (&node.handles.admitter, LeaseGrantRequest { id: TURN_LEASE, ttl: TURN_TTL_SECONDS });
    let propose = async {
        let checked = admitter.check(WriteRequest::LeaseGrant { grant, requested_id: TURN_LEASE })?;
        node.handles.consensus.propose(admitter.admit(checked, admitter.stamp())?).await
    };
    if matches!(timeout(GRANT_TIMEOUT, propose).await, Ok(Ok(_))) { Turn::Held } else { Turn::NotHeld }
}

async fn survey(session: &Session, leaving: MemberId) -> VoterSurvey {
    let handles = &session.node.handles;
    let committed = handles.consensus.status().committed;
    let mut voters = session.calls.reports().await;
    voters.retain(|answer| !answer.member.is_learner);
    let is_voter = voters.iter().any(|answer| answer.member.id == leaving);
    let voter = |MemberAnswer { member, is_reachable, build, report }| {
        let answer = Answer { is_reachable, build, report, is_alarmed: handles.alarms.is_member_corrupt(member.id.0) };
        Voter {
            id: member.id,
            name: label(&member),
            health: answer.health(committed),
            is_stopping: answer.is_stopping(),
        }
    };
    VoterSurvey {
        is_voter,
        others: voters.into_iter().filter(|answer| answer.member.id != leaving).map(voter).collect(),
    }
}
