//! The Cluster service: lists and changes the membership.
//!
//! As in etcd, the member that gets the request checks that the change keeps a quorum. Apply checks the change against
//! the member list ([`kuorum_state::cluster::MemberChange`]).

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::command::Command;
use kuorum_base::metrics;
use kuorum_config::Url;
use kuorum_lifecycle::peer_urls;
use kuorum_lifecycle::replacement::quorum;
use kuorum_lifecycle::running::CONNECTED_MIN;
use kuorum_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use kuorum_state::admission::Admitter;
use kuorum_state::apply::Reply;
use kuorum_state::cluster::{self, MemberChange, MemberId};
use kuorum_state::refusal::Refusal;

use super::caller::Caller;
use super::peer_rpc::{self, PeerHandlers, PeerMethod};
use super::{Node, Result, authorization, errors, unexpected};

/// Attempts of a membership change while another is pending, and the pause between them. A new leader treats all its
/// unapplied entries as pending.
const PENDING_POLLS_MAX: u32 = 80;
const PENDING_POLL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub struct MembershipRules {
    /// Refuses changes that would lose the quorum (etcd: --strict-reconfig-check).
    pub strict: bool,
    /// The maximum number of learners (etcd: --max-learners).
    pub learners_max: usize,
}

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Promote, |node, request| Box::pin(promote_on_leader(node, request)));
}

pub(crate) async fn member_list(
    node: Arc<Node>,
    _: Arc<Caller>,
    request: MemberListRequest,
) -> Result<MemberListResponse> {
    if request.linearizable {
        node.consensus.read_barrier().await?;
    }
    let members = to_wire(node.members.list());
    // Headers of this service carry no revision, in etcd as here.
    Ok(MemberListResponse { header: Some(node.header_fields.header(0)), members })
}

pub(crate) async fn member_add(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: MemberAddRequest,
) -> Result<MemberAddResponse> {
    let mut peer_urls = checked_urls(&request.peer_ur_ls)?;
    // etcd sorts them on add, but not on update.
    peer_urls.sort();
    let id = MemberId::when_added(&peer_urls, unix_ms() / 1_000);
    let learners_max = node.settings.membership.learners_max;
    let is_learner = request.is_learner;
    let change = MemberChange::Add { id, peer_urls: peer_urls.clone(), is_learner, learners_max };
    let members = propose_change(&node, Some(&caller), change, |node| check_add(node, is_learner)).await?;
    Ok(MemberAddResponse {
        header: Some(node.header_fields.header(0)),
        member: Some(Member { id: id.0, peer_ur_ls: peer_urls, is_learner, ..Member::default() }),
        members,
    })
}

pub(crate) async fn member_remove(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse> {
    let id = MemberId(request.id);
    let members = propose_change(&node, Some(&caller), MemberChange::Remove(id), |node| check_remove(node, id)).await?;
    Ok(MemberRemoveResponse { header: Some(node.header_fields.header(0)), members })
}

pub(crate) async fn member_update(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse> {
    let id = MemberId(request.id);
    let peer_urls = match checked_urls(&request.peer_ur_ls) {
        Ok(peer_urls) => peer_urls,
        Err(refusal) => {
            // etcd looks up the member first, and accepts any text as a URL.
            node.consensus.read_barrier().await?;
            return Err(node.members.get(id).map_or(Refusal::MemberNotFound, |_| refusal));
        }
    };
    let members = propose_change(&node, Some(&caller), MemberChange::Update { id, peer_urls }, |_| Ok(())).await?;
    Ok(MemberUpdateResponse { header: Some(node.header_fields.header(0)), members })
}

/// Promotes a learner to a voter. Only the leader knows a learner's progress, so other members forward the request.
pub(crate) async fn member_promote(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse> {
    authorization::confirm_change(&node, &caller).await?;
    let mut response = peer_rpc::call_leader(&node, PeerMethod::Promote, &request, promote_on_leader).await?;
    response.header = Some(node.header_fields.header(0));
    Ok(response)
}

/// The leader's part of [`member_promote`].
pub(super) async fn promote_on_leader(node: &Node, request: &MemberPromoteRequest) -> Result<MemberPromoteResponse> {
    let promoted = promote(node, request).await;
    match &promoted {
        Ok(_) => metrics::get().server.learner_promotions.increment(1),
        Err(
            refusal @ (Refusal::LearnerNotReady
            | Refusal::LearnerNotPrepared
            | Refusal::MemberIsStandby
            | Refusal::MemberNotLearner
            | Refusal::MemberNotFound
            | Refusal::NotEnoughStarted),
        ) => metrics::get().count_learner_refused(&errors::text(refusal)),
        Err(_) => {}
    }
    promoted
}

async fn promote(node: &Node, request: &MemberPromoteRequest) -> Result<MemberPromoteResponse> {
    let id = MemberId(request.id);
    node.consensus.check_caught_up(id).await?;
    let members = propose_change(node, None, MemberChange::Promote(id), |node| check_promote(node, id)).await?;
    Ok(MemberPromoteResponse { header: Some(node.header_fields.header(0)), members })
}

/// Proposes a change that passes `check`, and returns the resulting members. While another change is pending, this one
/// waits and is checked again. There is no `caller` if the member that forwarded the request has authorized it.
async fn propose_change(
    node: &Node,
    caller: Option<&Caller>,
    change: MemberChange,
    check: impl Fn(&Node) -> Result<()>,
) -> Result<Vec<Member>> {
    for _ in 0..PENDING_POLLS_MAX {
        check(node)?;
        // No member has the id 0, and a conf change cannot name it.
        if change.id().0 == 0 {
            return Err(Refusal::MemberNotFound);
        }
        // A proposal would wait for a leader even after its client has given up. The client's retry would then find the
        // change made.
        match caller {
            Some(caller) => drop(authorization::confirm_change(node, caller).await?),
            None => node.consensus.read_barrier().await.map_err(authorization::timeout_without_leader)?,
        }
        match node.consensus.propose(Admitter::membership(change.clone())).await {
            Err(Refusal::ReconfigurationPending) => {
                tokio::time::sleep(PENDING_POLL).await;
                node.consensus.read_barrier().await?;
            }
            Ok(Reply::Members(members)) => return Ok(to_wire(members)),
            Ok(other) => return Err(unexpected("a membership change", &other)),
            Err(refusal) => return Err(refusal),
        }
    }
    Err(Refusal::ReconfigurationPending)
}

fn check_add(node: &Node, is_learner: bool) -> Result<()> {
    if !node.settings.membership.strict {
        return Ok(());
    }
    let members = node.members.list();
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    // A lone member may always add a second one, or the cluster could never grow.
    let is_first = voters.len() == 1 && voters[0].has_started();
    if !is_learner && !is_first && !keeps_quorum(&members, None, 1, 0) {
        return Err(Refusal::NotEnoughStarted);
    }
    // The new member counts as down until it starts.
    if voters.len() > 1 && connected(node, &members) < quorum(voters.len() + 1) {
        return Err(Refusal::Unhealthy);
    }
    // A new member gets its id from a listed peer URL. A learner that fails to do so costs no quorum.
    if !is_learner {
        check_only_voter_is_reachable(node, &members)?;
    }
    Ok(())
}

fn check_promote(node: &Node, id: MemberId) -> Result<()> {
    if !node.settings.membership.strict {
        return Ok(());
    }
    let members = node.members.list();
    // The learner counts as started, since it has caught up with the leader.
    if !keeps_quorum(&members, None, 1, 1) {
        return Err(Refusal::NotEnoughStarted);
    }
    // Two voters stay connected as long as one of them can dial the other.
    if !node.peers.transport.is_dialled(id) {
        check_only_voter_is_reachable(node, &members)?;
    }
    Ok(())
}

/// Refuses a second voter if this member is the only one, and its listed peer URLs do not lead to it. Writes would
/// stop, and no quorum would be left to correct those URLs. Larger clusters keep their quorum without a new voter.
fn check_only_voter_is_reachable(node: &Node, members: &[cluster::Member]) -> Result<()> {
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let [voter] = voters[..] else { return Ok(()) };
    let state = node.own.state.get();
    if voter.id != node.header_fields.member_id || !peer_urls::is_unreachable(&state, members) {
        return Ok(());
    }

    Err(Refusal::Invalid(format!(
        "a second voter would stop all writes: it would dial {}, but the only voter advertises {}. If that is right, \
         first run `{}`. Otherwise correct its --initial-advertise-peer-urls",
        voter.peer_urls.join(","),
        state.peer_urls.join(","),
        Command::MemberUpdate { id: voter.id.0, peer_urls: &state.peer_urls }
    )))
}

fn check_remove(node: &Node, id: MemberId) -> Result<()> {
    let members = node.members.list();
    let is_learner = members.iter().any(|member| member.id == id && member.is_learner);
    if !node.settings.membership.strict || is_learner {
        return Ok(());
    }
    if !keeps_quorum(&members, Some(id), 0, 0) {
        return Err(Refusal::NotEnoughStarted);
    }
    // Removing a member that is down cannot hurt the active quorum.
    if id != node.header_fields.member_id && node.peers.transport.connected_for(id).is_none() {
        return Ok(());
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if connected(node, &members).saturating_sub(1) < quorum(voters.saturating_sub(1)) {
        return Err(Refusal::Unhealthy);
    }
    // Members that can't be dialled do not reach each other, and may have a quorum only through this one.
    let mut others = members.iter().filter(|member| !member.is_learner && member.id != id);
    let dials_a_voter = others.any(|other| node.peers.transport.is_dialled(other.id));
    if id == node.header_fields.member_id && voters > 2 && !dials_a_voter {
        return Err(Refusal::Unhealthy);
    }
    Ok(())
}

/// Whether the started voters are a quorum after removing `without` and adding `more` voters, `more_started` of them
/// started.
fn keeps_quorum(members: &[cluster::Member], without: Option<MemberId>, more: usize, more_started: usize) -> bool {
    let voters = members.iter().filter(|member| !member.is_learner && Some(member.id) != without);
    let started = voters.clone().filter(|voter| voter.has_started()).count();
    started + more_started >= quorum(voters.count() + more)
}

/// Counts this member and the voters that have been connected for [`CONNECTED_MIN`]. Learners do not count.
fn connected(node: &Node, members: &[cluster::Member]) -> usize {
    let is_connected = |member: &&cluster::Member| {
        !member.is_learner
            && (member.id == node.header_fields.member_id
                || node.peers.transport.connected_for(member.id).is_some_and(|connected| connected > CONNECTED_MIN))
    };
    members.iter().filter(is_connected).count()
}

/// Validates a non-empty list of URLs.
pub(crate) fn checked_urls(texts: &[String]) -> Result<Vec<String>> {
    let urls = texts.iter().map(|text| Url::parse(text)).collect::<Result<Vec<Url>, String>>();
    let urls = urls.ok().filter(|urls| !urls.is_empty()).ok_or(Refusal::BadMemberUrls)?;
    Ok(urls.into_iter().map(|url| url.text().to_owned()).collect())
}

fn to_wire(members: Vec<cluster::Member>) -> Vec<Member> {
    let member = |member: cluster::Member| Member {
        id: member.id.0,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    };
    members.into_iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters, named if they have started; ids count from 1.
    fn voters(started: &[bool]) -> Vec<cluster::Member> {
        let member = |(id, started): (u64, &bool)| {
            let mut member = cluster::Member::unstarted(MemberId(id), Vec::new(), false);
            member.name = if *started { "n".to_owned() } else { String::new() };
            member
        };
        (1..).zip(started).map(member).collect()
    }

    #[test]
    fn a_quorum_of_started_voters_must_be_left() {
        let add = |started: &[bool]| keeps_quorum(&voters(started), None, 1, 0);
        assert!(add(&[true, true, true]));
        assert!(!add(&[true]), "but for the first to be added, which the caller lets pass");
        assert!(!add(&[true, true, false]));
        let remove = |started: &[bool]| keeps_quorum(&voters(started), Some(MemberId(1)), 0, 0);
        assert!(remove(&[true, true, true]));
        assert!(!remove(&[true]));
        assert!(!remove(&[true, true, false]));
        assert!(remove(&[false, true]));
        let promote = |started: &[bool]| keeps_quorum(&voters(started), None, 1, 1);
        assert!(promote(&[true]));
        assert!(!promote(&[true, false, false]));
    }

    #[test]
    fn peer_urls_must_be_dialable() {
        let checked = |urls: &[&str]| checked_urls(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>());
        assert_eq!(checked(&["http://b:1", "http://a:1"]).unwrap(), ["http://b:1", "http://a:1"]);
        for urls in [&[][..], &["nonsense"], &["http://a"], &["http://a:1", "ftp://a:1"]] {
            assert_eq!(checked(urls), Err(Refusal::BadMemberUrls), "{urls:?}");
        }
        assert!(checked(&["https://a:1"]).is_ok() && checked(&["unix://a"]).is_ok());
    }
}
