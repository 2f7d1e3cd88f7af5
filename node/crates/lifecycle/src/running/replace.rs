//! Proposes the changes that [`crate::replacement`] plans, for a peer that needs a new id. Poll the futures on an I/O
//! worker.

use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::info;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{MemberChange, MemberId};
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

/// Gives a standby a place in the cluster, and returns its new id. No learner limit applies to a standby, and it does
/// not count against one while it receives the store.
pub async fn add_standby(node: &LocalNode, request: Request<'_>) -> Result<MemberId, ReplaceError> {
    let id = replace(node, request, NO_LEARNER_LIMIT).await?;

    if let Some(added) = node.handles.members.get(id)
        && !added.has_started()
    {
        // If this fails, the standby proposes it itself, once it has caught up.
        node.handles.consensus.propose(standby::record(added)).await.ok();
    }
    Ok(id)
}

/// One request for a replacement, while its steps are carried out.
struct Run<'a> {
    node: &'a LocalNode,
    request: Request<'a>,
    learners_max: usize,
    /// `None` before the first step.
    replacement: Option<Replacement>,
    /// Whether this request or an earlier one may have changed the member list.
    may_be_removed: bool,
}

impl Run<'_> {
    /// Plans and proposes one membership change. Returns the new member's id after the last step, and `None` if more
    /// steps follow.
    async fn step(&mut self) -> Result<Option<MemberId>, Refusal> {
        let node = self.node;
        let Request { name, peer_urls, kind } = self.request;

        self.check_can_plan().await?;
        let roster = roster(node);
        let step = self.plan(&roster).map_err(|wait_reason| self.refusal(wait_reason, &roster))?;

        match step {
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

    /// Waits until the member list is current. It refuses a join unless this member leads a cluster that has finished
    /// its bootstrap.
    async fn check_can_plan(&self) -> Result<(), Refusal> {
        let handles = &self.node.handles;
        let is_join = self.request.kind == RequestKind::Join;

        // Only the leader knows who takes part in Raft. Such a member may be cut off from any other one.
        if is_join && !handles.consensus.status().is_leader {
            return Err(Refusal::NotLeader);
        }
        handles.consensus.read_barrier().await?;

        // The initial members would take the name of a new member for the sign that the initial policies are in force.
        if is_join && !handles.members.is_bootstrapped() {
            let text = "the new cluster serves no client yet, so no member can join; if an initial member has lost its \
                        data, move the data directories of all initial members away, and start them again";
            return Err(Refusal::Invalid(text.to_owned()));
        }
        Ok(())
    }

    /// Returns the next step. The first call also identifies the members that the request replaces.
    fn plan(&mut self, roster: &Roster) -> Result<Step, ReplaceWaitReason> {
        let replacement = match self.replacement.take() {
            Some(replacement) => replacement,
            None => Replacement::requested(&self.request, roster)?,
        };
        let step = replacement.next(roster);
        self.replacement = Some(replacement);

        // Only an addition can have too few voters. An earlier request has removed the member then.
        if step == Err(ReplaceWaitReason::TooFewVoters) {
            self.may_be_removed = true;
        }
        step
    }

    /// Translates a wait reason into the refusal that the requesting member gets.
    fn refusal(&self, wait_reason: ReplaceWaitReason, roster: &Roster) -> Refusal {
        match wait_reason {
            ReplaceWaitReason::NotFound => Refusal::MemberNotFound,
            ReplaceWaitReason::OtherName(id) => Refusal::Invalid(format!(
                "the cluster knows {}, member {id}, at the peer URLs of {}; correct the peer URLs with `etcdctl member \
                 update` first",
                roster.seat(id).map_or("", |seat| &seat.member.name),
                self.request.name
            )),
            ReplaceWaitReason::StillRuns(id) if self.request.kind == RequestKind::Join => {
                Refusal::Invalid(format!("member {id} still answers at these peer URLs; stop that member first"))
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

/// Returns the current members, each with the state of this member's connection to it.
fn roster(node: &LocalNode) -> Roster {
    let members = &node.handles.members;
    let mut seats = Vec::new();
    for member in members.list() {
        let presence = presence_of(node, member.id);
        seats.push(Seat { member, presence });
    }
    Roster { seats, has_removals: !members.removed().is_empty() }
}

/// Returns whether a member is up, has only just connected, or is down, as this member sees it.
fn presence_of(node: &LocalNode, id: MemberId) -> Presence {
    if id == node.id() {
        return Presence::Up;
    }
    match node.handles.peers.connected_for(id) {
        Some(connected) if connected > CONNECTED_MIN => Presence::Up,
        Some(_) => Presence::Connecting,
        None => Presence::Down,
    }
}

async fn propose(node: &LocalNode, change: MemberChange) -> Result<(), Refusal> {
    node.handles.consensus.propose(Admitter::membership(change)).await.map(drop)
}

/// Returns the id for a new member. An id derives from the peer URLs and the time in seconds. A removed id is never
/// reused, so later seconds are tried too.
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
