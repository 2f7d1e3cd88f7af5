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

/// Starts the scrub thread. The thread publishes its findings, and has the member exit if only a rebuild helps.
pub fn start_scrub(node: &Arc<LocalNode>, wal: Reader) -> std::io::Result<()> {
    let node = Arc::clone(node);
    scrub::start(node.handles.store.clone(), wal, move |findings: &Findings| {
        node.condition.set_findings(findings);
        // A rebuild needs another member to copy from.
        if node.others().is_empty() {
            return;
        }

        if let Some(reason) = &findings.rebuild_reason {
            exit_for_rebuild(&node, reason);
        } else if let Some(value) = findings.values.iter().find(|value| !value.is_unreadable)
            && findings.repair_failure == Some(RepairFailure::NoCopy)
            && fetch::has_peer_without_repair(&node)
        {
            // That peer may have a good copy of the value, but only a rebuild can get it.
            exit_for_rebuild(&node, &value.to_string());
        }
    })
}

/// Marks the data as corrupt and ends the process, if the member may leave. Otherwise it records why the member stays,
/// and returns. The others may need this member, to serve and to add it again.
///
/// The caller must have published a lasting fault.
pub(super) fn exit_for_rebuild(node: &Arc<LocalNode>, finding: &str) {
    assert!(!node.condition.corruption().is_empty(), "the others must know why this member leaves: {finding}");

    let disk_space = exit::check_disk_space(node.handles.dir.shortage_for_rebuild());
    match disk_space.and_then(|()| ask_to_leave(node, Purpose::Rebuild)) {
        Ok(()) => {
            node.handles.dir.mark_corrupt(finding);
            fatal!(
                "the data is corrupt; the member exits, and must be rebuilt from the others: check its disk, and run \
                 `kuorum member rebuild` with its usual flags, unless it has --auto-join or --rebuild-if-damaged",
                error = finding
            );
        }
        Err(stay_reason) => {
            let reason = stay_reason.to_string();
            let is_new_reason = node.condition.set_wait_report(&reason);
            if is_new_reason {
                error!("the data is corrupt; the member waits to exit for a rebuild", reason = reason, error = finding);
            }
        }
    }
}

/// Makes one attempt to leave, and waits for the result. After `Ok`, the others no longer count on this member, so it
/// must exit.
pub(super) fn ask_to_leave(node: &Arc<LocalNode>, purpose: Purpose) -> Result<(), StayReason> {
    node.run(|session| async move { attempt(&session, purpose).await }).unwrap_or(Err(StayReason::Unconnected))
}

/// Runs the exit protocol once. A leader first transfers leadership. The error says why the member has to stay.
async fn attempt(session: &Session, purpose: Purpose) -> Result<(), StayReason> {
    let node = &session.node;
    let consensus = &node.handles.consensus;

    let before = survey(session, node.id()).await;
    if consensus.status().is_leader
        && let Some(successor) = before.successor()
    {
        // If this fails, the next attempt repeats it, or the others elect a leader.
        timeout(TRANSFER_TIMEOUT, consensus.transfer(successor)).await.ok();
    }
    let source = exit::begin(purpose, &before)?;

    // An early return drops the announcement, which takes it back.
    let announcement = node.condition.announce_exit();
    let Ok(decision) = timeout(DECISION_TIMEOUT, decide_exit(session, purpose, source)).await else {
        return Err(StayReason::Unanswered);
    };
    decision?;
    announcement.keep();
    Ok(())
}

/// Gets the turn if the member needs it, and decides by a new survey whether the announced exit may happen.
async fn decide_exit(session: &Session, purpose: Purpose, source: TurnSource) -> Result<(), StayReason> {
    let turn = match source {
        TurnSource::Unneeded => Turn::NotHeld,
        TurnSource::Own => take_turn(&session.node).await,
        TurnSource::Voter(voter) => ask_for_turn(session, voter).await?,
    };

    let after = survey(session, session.node.id()).await;
    exit::conclude(purpose, &after, turn)
}

/// Asks a healthy voter to take the turn for this member. An error means that the voter refused, or did not answer.
async fn ask_for_turn(session: &Session, voter: MemberId) -> Result<Turn, StayReason> {
    let own_id = session.node.id();
    let request = RepairRequest::Turn(TurnRequest { member: own_id.0 });
    match session.ask::<TurnResponse>(voter, request).await {
        Ok(Some(TurnResponse { obstacle: stay_reason })) if stay_reason.is_empty() => Ok(Turn::Held),
        Ok(Some(TurnResponse { obstacle: stay_reason })) => Err(StayReason::Refused(stay_reason)),
        Ok(None) => {
            // The voter's build knows no turns, so this member decides for itself.
            grant(session, own_id).await?;
            Ok(Turn::Held)
        }
        Err(_) => Err(StayReason::Unanswered),
    }
}

/// Answers a corrupt peer's request for the turn. Poll it on an I/O worker.
pub async fn serve(node: &Arc<LocalNode>, request: &TurnRequest) -> Result<TurnResponse, Refusal> {
    let session = node.session().ok_or(Refusal::Stopped)?;
    let stay_reason = match grant(&session, MemberId(request.member)).await {
        // An empty reason grants the turn.
        Ok(()) => String::new(),
        Err(stay_reason) => stay_reason.to_string(),
    };
    Ok(TurnResponse { obstacle: stay_reason })
}

/// Decides whether `member` may exit for a rebuild, and tries to take the turn for it.
async fn grant(session: &Session, member: MemberId) -> Result<(), StayReason> {
    // The lease is proposed only if the turn would suffice.
    let before = survey(session, member).await;
    exit::grant(&before, Turn::Held)?;

    let turn = take_turn(&session.node).await;

    // The previous holder of the turn may have left just now.
    let after = survey(session, member).await;
    exit::grant(&after, turn)
}

/// Proposes the lease that is the turn. The turn is not held if the lease exists already, is refused, or is not granted
/// in time.
async fn take_turn(node: &LocalNode) -> Turn {
    let admitter = &node.handles.admitter;
    let grant = LeaseGrantRequest { id: TURN_LEASE, ttl: TURN_TTL_SECONDS };
    let proposal = async {
        let checked = admitter.check(WriteRequest::LeaseGrant { grant, requested_id: TURN_LEASE })?;
        let admitted = admitter.admit(checked, admitter.stamp())?;
        node.handles.consensus.propose(admitted).await
    };

    match timeout(GRANT_TIMEOUT, proposal).await {
        Ok(Ok(_)) => Turn::Held,
        Ok(Err(_)) | Err(_) => Turn::NotHeld,
    }
}

/// Asks all members for their reports, and returns the health of each voter other than `leaving`.
async fn survey(session: &Session, leaving: MemberId) -> VoterSurvey {
    let handles = &session.node.handles;
    let committed = handles.consensus.status().committed;

    let mut survey = VoterSurvey { is_voter: false, others: Vec::new() };
    for MemberAnswer { member, is_reachable, build, report } in session.calls.reports().await {
        if member.is_learner {
            continue;
        }
        if member.id == leaving {
            survey.is_voter = true;
            continue;
        }

        let is_alarmed = handles.alarms.is_member_corrupt(member.id.0);
        let answer = Answer { is_reachable, build, report, is_alarmed };
        survey.others.push(Voter {
            id: member.id,
            name: label(&member),
            health: answer.health(committed),
            is_stopping: answer.is_stopping(),
        });
    }
    survey
}
