//! Replaces a member whose data is unusable: its peers remove it, and add it again under a new id.

use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::info;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::cluster::auto_join::{self, JoinObstacle};
use kuorum_state::cluster::{Member, MemberChange, MemberId};
use kuorum_state::refusal::Refusal;

use super::{check_add, checked_urls, connected, propose_change, quorum};
use crate::service::{Node, Result};

/// Why a member was not replaced.
pub(crate) enum ReplaceError {
    /// Nothing has changed.
    Unchanged(Refusal),
    /// The member may be removed already.
    MaybeRemoved(Refusal),
}

impl From<Refusal> for ReplaceError {
    fn from(refusal: Refusal) -> Self {
        Self::MaybeRemoved(refusal)
    }
}

/// Replaces the member at these URLs with an unstarted one, and returns the new id. `is_again` marks a possible retry, which
/// continues an earlier attempt. That attempt may have left no member at these URLs.
///
/// # Errors
/// `MemberNotFound` if no member has these URLs, `Invalid` if the member is connected or has another name, and any refusal of a
/// membership change.
pub(crate) async fn replace_member(
    node: Arc<Node>,
    name: &str,
    peer_urls: &[String],
    is_again: bool,
) -> Result<MemberId, ReplaceError> {
    let mut peer_urls = checked_urls(peer_urls).map_err(ReplaceError::Unchanged)?;
    peer_urls.sort();
    node.consensus.read_barrier().await.map_err(ReplaceError::Unchanged)?;
    let members = node.members.list();
    let known = members.iter().find(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
    let is_learner = match known {
        // Only on a retry: a member that has just started may have voted before it is listed as started.
        Some(member) if is_again && !member.has_started() => return Ok(member.id),
        Some(member) => {
            check_name(member, name).map_err(ReplaceError::Unchanged)?;
            check(&node, &members, member).map_err(ReplaceError::Unchanged)?;
            propose_change(&node, MemberChange::Remove(member.id), |_| Ok(())).await?;
            member.is_learner
        }
        None if is_again => {
            check_add(&node, false)?;
            false
        }
        None => return Err(ReplaceError::Unchanged(Refusal::MemberNotFound)),
    };
    clear_alarms(&node).await?;
    let id = new_id(&node, &peer_urls);
    // A voter comes back as a voter. With an odd number of voters, that does not raise the quorum.
    let change = MemberChange::Add { id, peer_urls, is_learner, learners_max: node.rules.learners_max };
    propose_change(&node, change, |_| Ok(())).await?;
    Ok(id)
}

/// Adds a learner at these URLs, in the place of the member that is there, if any. Returns its id, which no request has got before.
///
/// Only the leader does that: a member that takes part in Raft may be cut off from any other one.
pub(crate) async fn join_as_learner(node: &Node, name: &str, peer_urls: &[String]) -> Result<MemberId> {
    let mut peer_urls = checked_urls(peer_urls)?;
    peer_urls.sort();
    // Each URL may be that of another member.
    for _ in 0..=peer_urls.len() {
        if !node.consensus.status().is_leader {
            return Err(Refusal::NotLeader);
        }
        node.consensus.read_barrier().await?;
        // The founders would take the name of a new member for the sign that the initial policies are in force.
        if !node.members.is_founded() {
            let text = "the new cluster serves no client yet; if a founder has lost its data since, empty the directories of all";
            return Err(Refusal::Invalid(text.to_owned()));
        }
        clear_alarms(node).await?;
        let id = new_id(node, &peer_urls);
        let is_connected = |id| id == node.header_fields.member_id || node.peers.connected_for(id).is_some();
        let next =
            auto_join::next_change(&node.members.list(), (id, &peer_urls), node.rules.learners_max, is_connected);
        let change = next.map_err(|obstacle| match obstacle {
            JoinObstacle::Connected(id) => Refusal::Invalid(format!("member {id} still answers at these peer URLs")),
            JoinObstacle::NoQuorum => Refusal::Unhealthy,
        })?;
        let MemberChange::Remove(former) = change else {
            propose_change(node, change, |_| Ok(())).await?;
            info!("auto-join: added a learner", name = name, "remote-peer-id" = id.to_string());
            return Ok(id);
        };
        let member = node.members.get(former).ok_or(Refusal::ReconfigurationPending)?;
        check_name(&member, name)?;
        // A leader that has just started may not have dialled the member yet.
        propose_change(node, change, |node| check(node, &node.members.list(), &member)).await?;
        info!("auto-join: removed a member whose data is lost", name = name, "remote-peer-id" = former.to_string());
    }
    Err(Refusal::ReconfigurationPending)
}

/// An id derives from the URLs and the time in seconds. A removed id is never reused.
fn new_id(node: &Node, peer_urls: &[String]) -> MemberId {
    let mut ids = (unix_ms() / 1_000..).map(|seconds| MemberId::when_added(peer_urls, seconds));
    ids.find(|id| !node.members.was_removed(*id)).expect("few members were ever removed")
}

/// Refuses to remove the wrong member: members that have swapped addresses keep their names. A request without a name is not
/// checked.
fn check_name(member: &Member, name: &str) -> Result<()> {
    if name.is_empty() || !member.has_started() || member.name == name {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "the cluster knows {}, member {}, at the peer URLs of {name}; correct them with `etcdctl member update` first",
        member.name, member.id
    )))
}

/// Refuses to remove a running member, or any member while the connected voters are no quorum.
fn check(node: &Node, members: &[Member], member: &Member) -> Result<()> {
    if member.id == node.header_fields.member_id || node.peers.connected_for(member.id).is_some() {
        return Err(Refusal::Invalid(format!("member {} is connected; stop it first", member.id)));
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if connected(node, members) < quorum(voters) {
        return Err(Refusal::Unhealthy);
    }
    Ok(())
}

/// Clears the CORRUPT alarms of removed members, which would block all writes forever.
pub(super) async fn clear_alarms(node: &Node) -> Result<()> {
    for alarm in node.alarms.list(AlarmType::Corrupt.into()) {
        if node.members.was_removed(MemberId(alarm.member_id)) {
            let action = alarm_request::AlarmAction::Deactivate.into();
            let request = AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
            node.consensus.propose(node.admitter.alarm(request)?).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_with_another_name_is_not_replaced() {
        let unstarted = Member::unstarted(MemberId(7), vec!["http://b:1".to_owned()], false);
        let started = Member { name: "b".to_owned(), ..unstarted.clone() };
        assert_eq!(check_name(&started, "b"), Ok(()));
        assert_eq!(check_name(&started, ""), Ok(()), "a request without a name");
        assert_eq!(check_name(&unstarted, "a"), Ok(()));
        assert!(matches!(check_name(&started, "a"), Err(Refusal::Invalid(_))));
    }
}
