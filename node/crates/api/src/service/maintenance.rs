//! The Maintenance service: status, alarms, hashes, defragmentation and leadership transfer.

mod downgrade;

use std::sync::Arc;

use kuorum_base::metrics;
use kuorum_config::ETCD_VERSION;
use kuorum_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest,
    StatusResponse, alarm_request,
};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;

use super::caller::Caller;
use super::thread_pool::JobOwner;
use super::{Node, Result, authorization, errors, refusal_of, unexpected};

pub(crate) use self::downgrade::downgrade;

/// This member's status. Not linearizable, since it has to work without a quorum.
pub(crate) async fn status(node: Arc<Node>, _: Arc<Caller>, _: StatusRequest) -> Result<StatusResponse> {
    let raft = node.consensus.status();
    let sizes = node.sizes();
    let versions = node.members.versions();
    // Only errors that etcd reports too: Kubernetes tooling replaces a member that reports any.
    let mut errors = Vec::new();
    if raft.leader.is_none() {
        errors.push(errors::text(&Refusal::NoLeader).into_owned());
    }
    errors.extend(node.alarms.list(AlarmType::None.into()).iter().map(alarm_text));
    Ok(StatusResponse {
        header: Some(node.header()),
        version: ETCD_VERSION.to_owned(),
        db_size: i64::try_from(sizes.allocated_bytes).unwrap_or(i64::MAX),
        leader: raft.leader.map_or(0, |leader| leader.0),
        raft_index: raft.committed.get(),
        raft_term: raft.term.get(),
        raft_applied_index: raft.applied.get(),
        errors,
        db_size_in_use: i64::try_from(sizes.in_use_bytes).unwrap_or(i64::MAX),
        is_learner: node.is_learner(),
        storage_version: versions.cluster.to_string(),
        db_size_quota: node.quota_bytes(),
        downgrade_info: Some(DowngradeInfo {
            enabled: versions.target.is_some(),
            target_version: versions.target.map(|target| target.to_string()).unwrap_or_default(),
        }),
    })
}

/// An alarm as Go prints the message, which is what `etcdctl endpoint status` shows.
fn alarm_text(alarm: &AlarmMember) -> String {
    let member = match alarm.member_id {
        0 => String::new(),
        id => format!("memberID:{id}  "),
    };
    match AlarmType::try_from(alarm.alarm) {
        Ok(kind) => format!("{member}alarm:{}", kind.as_str_name()),
        Err(_) => format!("{member}alarm:{}", alarm.alarm),
    }
}

pub(crate) async fn alarm(node: Arc<Node>, caller: Arc<Caller>, request: AlarmRequest) -> Result<AlarmResponse> {
    if request.action == i32::from(alarm_request::AlarmAction::Get) {
        // etcd sends even this through Raft, so `etcdctl endpoint health` fails without a quorum.
        node.consensus.read_index().await?;
        let alarms = node.alarms.list(request.alarm);
        return Ok(AlarmResponse { header: Some(node.header()), alarms });
    }
    authorization::confirm_change(&node, &caller).await?;
    let command = node.admitter.alarm(request)?;
    match node.consensus.propose(command).await? {
        Reply::Alarm(mut response) => {
            node.fill_header(&mut response.header);
            Ok(response)
        }
        other => Err(unexpected("an alarm", &other)),
    }
}

pub(crate) async fn defragment(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _: DefragmentRequest,
) -> Result<DefragmentResponse> {
    authorization::confirm_root_if_possible(&node, &caller).await?;
    node.own.disk.defragment().await?;
    Ok(DefragmentResponse::default())
}

pub(crate) async fn hash(node: Arc<Node>, caller: Arc<Caller>, _: HashRequest) -> Result<HashResponse> {
    let store = node.store.get();
    let hash = move || -> Result<_> {
        let started = tokio::time::Instant::now();
        let hash =
            store.hash_all(&kuorum_state::LOCAL_RECORDS).map_err(|error| Refusal::Internal(error.to_string()))?;
        metrics::get().mvcc.hash_seconds.record(started.elapsed().as_secs_f64());
        Ok((store.revision(), hash))
    };
    let (revision, hash) = node.pools.hashes.run(JobOwner::of(&node, &caller), hash).await??;
    Ok(HashResponse { header: Some(node.header_fields.header(revision.0)), hash })
}

pub(crate) async fn hash_kv(node: Arc<Node>, caller: Arc<Caller>, request: HashKvRequest) -> Result<HashKvResponse> {
    let store = node.store.get();
    let hash = move || -> Result<_> {
        let started = tokio::time::Instant::now();
        let hash = store.hash(request.revision).map_err(refusal_of)?;
        metrics::get().mvcc.hash_revision_seconds.record(started.elapsed().as_secs_f64());
        Ok(hash)
    };
    let hash = node.pools.hashes.run(JobOwner::of(&node, &caller), hash).await??;
    Ok(HashKvResponse {
        header: Some(node.header_fields.header(hash.revision.0)),
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.hash_revision,
    })
}

/// Transfers leadership, and responds once another member leads. A transfer to the leader itself changes nothing.
pub(crate) async fn move_leader(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse> {
    if !node.consensus.status().is_leader {
        return Err(Refusal::NotLeader);
    }
    authorization::confirm_root_if_possible(&node, &caller).await?;
    let target = MemberId(request.target_id);
    match node.members.get(target) {
        None => Err(Refusal::BadLeaderTransferee),
        Some(member) if member.is_learner => Err(Refusal::BadLeaderTransferee),
        Some(_) => {
            super::monitor::leadership::announce_choice(&node, target).await;
            node.consensus.transfer(target).await.map(|()| MoveLeaderResponse::default())
        }
    }
}
