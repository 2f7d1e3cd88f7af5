//! Proposes the changes that [`crate::replacement`] plans, for a peer that needs a new id. Poll the futures on an I/O
//! worker.

use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::info;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Member, MemberChange, MemberId};
use kuorum_state::refusal::Refusal;

use super::local_node::{CONNECTED_MIN, LocalNode};
use super::standby;
use crate::replacement::{
    NO_LEARNER_LIMIT, Presence, ReplaceWaitReason, Replacement, Request, RequestKind, Roster, Seat, Step,
};

/// The most steps of one request, and the pause while another change is pending. A new leader treats all its unapplied
/// entries as pending.
const STEPS_MAX: u32 = 80;
const PENDING_POLL: Duration = Duration::from_millis(50);

/// Why a member was not replaced.
pub enum ReplaceError {
    /// Nothing has changed. `MemberNotFound` if no member has the peer URLs.
    Unchanged(Refusal),
    /// The member may be removed already.
    MaybeRemoved(Refusal),
}

/// Gives the sender of a request a place in the cluster, and returns its new id. `learners_max` is this member's flag.
pub async fn replace(node: &LocalNode, request: Request<'_>, learners_max: usize) -> Result<MemberId, ReplaceError> {
    // Each request of a join may follow an earlier one.
    let may_be_removed = request.kind == RequestKind::Join;
    let mut run = Run { node, request, learners_max, replacement: None, may_be_removed };
    for _ in 0..STEPS_MAX {
        match run.step().await {
            Ok(Some(id)) => return Ok(id),
            Ok(None) => {}
            Err(Refusal::ReconfigurationPending) => tokio::time::sleep(PENDING_POLL).await,
            Err(refusal) if run.may_be_removed => return Err(ReplaceError::MaybeRemoved(refusal)),
            Err(refusal) => return Err(ReplaceError::Unchanged(refusal)),
        }
    }
    Err(ReplaceError::MaybeRemoved(Refusal::ReconfigurationPending))
}

/// Like [`replace`], for a standby. No learner limit applies to it, and it does not count against one while it receives
/// the store.
pub async fn add_standby(node: &LocalNode, request: Request<'_>) -> Result<MemberId, ReplaceError> {
    let id = replace(node, request, NO_LEARNER_LIMIT).await?;
    if let Some(added) = node.handles.members.get(id).filter(|added| !added.has_started()) {
        // Otherwise the standby proposes this itself, once it has caught up.
        node.handles.consensus.propose(standby::record(added)).await.ok();
    }
    Ok(id)
}

struct Run<'a> {
    node: &'a LocalNode,
    request: Request<'a>,
    learners_max: usize,
    /// `None` before the first step.
    replacement: Option<Replacement>,
    may_be_removed: bool,
}

impl Run<'_> {
    /// Takes one step. Returns the new id after the last.
    async fn step(&mut self) -> Result<Option<MemberId>, Refusal> {
        let (node, Request { name, peer_urls, kind }) = (self.node, self.request);
        self.check_can_plan().await?;
        let roster = roster(node);
        match self.plan(&roster).map_err(|wait_reason| self.refusal(wait_reason, &roster))? {
            Step::Remove(old) => {
                self.may_be_removed = true;
                propose(node, MemberChange::Remove(old)).await?;
                if kind == RequestKind::Join {
                    let id = old.to_string();
                    info!("auto-join: removed a member whose data is lost", name = name, "remote-peer-id" = id);
                }
                Ok(None)
            }
            Step::Add(role) => {
                self.may_be_removed = true;
                clear_alarms(node).await?;
                let id = new_id(node, peer_urls);
                propose(node, role.change(id, peer_urls.to_vec(), self.learners_max)).await?;
                if kind == RequestKind::Join {
                    info!("auto-join: added a learner", name = name, "remote-peer-id" = id.to_string());
                }
                Ok(Some(id))
            }
            Step::Done(id) => Ok(Some(id)),
            step @ (Step::Await(_) | Step::Promote(_)) => unreachable!("{step:?} is a step of a handover"),
        }
    }

    /// Waits until the member list is current.
    async fn check_can_plan(&self) -> Result<(), Refusal> {
        let (handles, is_join) = (&self.node.handles, self.request.kind == RequestKind::Join);
        // A member that takes part in Raft may be cut off from any other one.
        if is_join && !handles.consensus.status().is_leader {
            return Err(Refusal::NotLeader);
        }
        handles.consensus.read_barrier().await?;
        // The founders would take the name of a new member for the sign that the initial policies are in force.
        if is_join && !handles.members.is_bootstrapped() {
            let text = "the new cluster serves no client yet; if a founder has lost its data since, move the \
                        directories of all founders away";
            return Err(Refusal::Invalid(text.to_owned()));
        }
        Ok(())
    }

    fn plan(&mut self, roster: &Roster) -> Result<Step, ReplaceWaitReason> {
        let replacement = self.replacement.take().map_or_else(|| Replacement::requested(&self.request, roster), Ok)?;
        let step = self.replacement.insert(replacement).next(roster);
        // Only an addition lacks voters, and an earlier request has removed the member then.
        self.may_be_removed |= step == Err(ReplaceWaitReason::TooFewVoters);
        step
    }

    fn refusal(&self, wait_reason: ReplaceWaitReason, roster: &Roster) -> Refusal {
        match wait_reason {
            ReplaceWaitReason::NotFound => Refusal::MemberNotFound,
            ReplaceWaitReason::OtherName(id) => Refusal::Invalid(format!(
                "the cluster knows {}, member {id}, at the peer URLs of {}; correct them with `etcdctl member update` \
                 first",
                roster.seat(id).map_or("", |seat| &seat.member.name),
                self.request.name
            )),
            ReplaceWaitReason::StillRuns(id) if self.request.kind == RequestKind::Join => {
                Refusal::Invalid(format!("member {id} still answers at these peer URLs"))
            }
            ReplaceWaitReason::StillRuns(id) => Refusal::Invalid(format!("member {id} is connected; stop it first")),
            ReplaceWaitReason::TooFewVoters
            | ReplaceWaitReason::QuorumNeeds(_)
            | ReplaceWaitReason::NewVoterDown(_) => Refusal::Unhealthy,
            ReplaceWaitReason::OtherLearners(_) => Refusal::TooManyLearners,
        }
    }
}

/// Removes a member, if the voters that stay are a connected quorum.
pub(super) async fn remove(node: &LocalNode, id: MemberId) -> Result<(), Refusal> {
    roster(node).removal(id).map_err(|_| Refusal::Unhealthy)?;
    propose(node, MemberChange::Remove(id)).await?;
    clear_alarms(node).await
}

fn roster(node: &LocalNode) -> Roster {
    let seat = |member: Member| {
        let presence = match node.handles.peers.connected_for(member.id) {
            _ if member.id == node.id() => Presence::Up,
            Some(connected) if connected > CONNECTED_MIN => Presence::Up,
            Some(_) => Presence::Connecting,
            None => Presence::Down,
        };
        Seat { member, presence }
    };
    let members = &node.handles.members;
    Roster { seats: members.list().into_iter().map(seat).collect(), has_removals: !members.removed().is_empty() }
}

async fn propose(node: &LocalNode, change: MemberChange) -> Result<(), Refusal> {
    node.handles.consensus.propose(Admitter::membership(change)).await.map(drop)
}

/// An id derives from the URLs and the time in seconds. A removed id is never reused.
fn new_id(node: &LocalNode, peer_urls: &[String]) -> MemberId {
    let mut ids = (unix_ms() / 1_000..).map(|seconds| MemberId::when_added(peer_urls, seconds));
    ids.find(|id| !node.handles.members.was_removed(*id)).expect("few members were ever removed")
}

/// Clears the CORRUPT alarms of removed members, which would block all writes forever.
async fn clear_alarms(node: &LocalNode) -> Result<(), Refusal> {
    let handles = &node.handles;
    for alarm in handles.alarms.list(AlarmType::Corrupt.into()) {
        if handles.members.was_removed(MemberId(alarm.member_id)) {
            let action = alarm_request::AlarmAction::Deactivate.into();
            let request = AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
            handles.consensus.propose(handles.admitter.alarm(request)?).await?;
        }
    }
    Ok(())
}
