//! Sets and shows the cluster's quota. Part of the service `kuorum.v1.Plugins`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::{info, metrics};
use kuorum_plugin_host::PolicyKind;
use kuorum_policy::loaded_plugins::Readiness;
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_proto::kuorum::v1::{
    PrefixUsage, QuotaMember, QuotaSetRequest, QuotaSetResponse, QuotaShowRequest, QuotaShowResponse, QuotaSize,
    SpaceResponse, quota_command,
};
use kuorum_state::admission::{Admitter, WriteRequest};
use kuorum_state::cluster::Member;
use kuorum_state::policy::quota;
use kuorum_state::refusal::Refusal;

use super::caller::Caller;
use super::{Node, Result, alarms, authorization, member_space};

/// Prefixes that one request may ask about.
const PREFIXES_MAX: usize = 1_024;

pub(crate) async fn set(node: Arc<Node>, caller: Arc<Caller>, request: QuotaSetRequest) -> Result<QuotaSetResponse> {
    let size = QuotaSize { bytes: request.quota_bytes };
    quota::check_size(size).map_err(Refusal::Invalid)?;
    let user = authorization::confirm_change(&node, &caller).await?.author.user;
    node.consensus.propose(Admitter::quota(quota_command::Change::Resize(size))).await?;
    let bytes = node.admitter.quota_bytes().unwrap_or(0);
    let (is_set, remote) = (size.bytes.is_some(), caller.peer.to_string());
    info!("an operator changed the quota", bytes = bytes, "is-set" = is_set, user = user, remote = remote);
    // The quota is set even if this fails, and the periodic check retries.
    alarms::clear_ended(&node).await.ok();
    Ok(QuotaSetResponse { quota_bytes: bytes })
}

pub(crate) async fn show(node: Arc<Node>, caller: Arc<Caller>, request: QuotaShowRequest) -> Result<QuotaShowResponse> {
    if request.prefixes.len() > PREFIXES_MAX {
        return Err(Refusal::Invalid(format!("a request may ask about {PREFIXES_MAX} prefixes at most")));
    }
    if !request.serializable {
        authorization::confirm_root(&node, &caller).await?;
    }
    let members = node.members.list();
    let spaces = member_space::spaces(&node, members.iter().map(|member| member.id).collect());
    let (spaces, plugin_failure) = tokio::join!(spaces, super::plugin_health::quota_failure(&node));
    let spaces: BTreeMap<_, _> = spaces.into_iter().collect();
    let fullest = spaces.values().map(|space| space.db_bytes).max().unwrap_or(0);
    let (quota, quota_bytes) = (node.plugins.quota(), node.admitter.quota_bytes());
    let (decision, set_bytes) = (quota.decision(), quota.size_bytes().filter(|bytes| Some(*bytes) == quota_bytes));
    let mut prefixes: BTreeSet<Bytes> = request.prefixes.into_iter().collect();
    prefixes.extend(decision.iter().flat_map(|decision| &decision.limits).map(|limit| limit.prefix.clone()));
    prefixes.extend(monitored_prefixes(&node));
    let store = node.store.get();
    let usage = |prefix: Bytes| {
        let usage = store.usage_below(&prefix);
        PrefixUsage { prefix, keys: usage.keys, bytes: usage.bytes }
    };
    let growth_bytes_per_s = metrics::get().recent.growth_bytes_per_s();
    Ok(QuotaShowResponse {
        quota_bytes: quota_bytes.unwrap_or(0),
        is_set: set_bytes.is_some(),
        is_inherited: set_bytes.is_some_and(quota::is_inherited),
        etcd_bytes: etcd_bytes(&node),
        plugin_failure,
        prefixes: prefixes.into_iter().map(usage).collect(),
        decision,
        full_members: node.alarms.list(AlarmType::Nospace.into()).iter().map(|alarm| alarm.member_id).collect(),
        growth_bytes_per_s,
        full_in_s: quota_bytes.and_then(|quota| quota::full_in_s(quota, fullest, growth_bytes_per_s)),
        members: members.into_iter().map(|member| quota_member(spaces.get(&member.id), member)).collect(),
    })
}

/// Estimates the size of the database of an etcd that is restored from this member's snapshot.
pub(crate) fn etcd_bytes(node: &Node) -> u64 {
    kuorum_snapshot::etcd_bytes(&node.store.get()) + node.plugins.chunk_bytes()
}

/// The prefixes that the active quota plugins monitor.
fn monitored_prefixes(node: &Node) -> Vec<Bytes> {
    let table = node.loaded_plugins.table();
    let prefixes = table.of(PolicyKind::Quota).iter().flat_map(|plugin| match plugin.readiness() {
        Readiness::Ready(prepared) => prepared.manifest().quota_prefixes(),
        Readiness::Failed(_) | Readiness::Retrying(_) | Readiness::Preparing => &[][..],
    });
    prefixes.map(|prefix| Bytes::copy_from_slice(&prefix.0)).collect()
}

fn quota_member(space: Option<&SpaceResponse>, member: Member) -> QuotaMember {
    let SpaceResponse { db_bytes, in_use_bytes, disk_free_bytes, counted_bytes, flag_quota_bytes, .. } =
        space.copied().unwrap_or_default();
    QuotaMember {
        id: member.id.0,
        is_standby: member.is_standby(),
        name: member.name,
        has_answered: space.is_some(),
        db_bytes,
        in_use_bytes,
        disk_free_bytes,
        counted_bytes,
        flag_quota_bytes,
    }
}

/// Refuses a put that would exceed a prefix limit, so that it takes no space in the WAL. Apply checks transactions,
/// since their branch depends on the keys at that time.
pub(super) async fn check_limits(node: &Node, write: &WriteRequest) -> Result<()> {
    let WriteRequest::Put(put) = write else { return Ok(()) };
    if !node.plugins.quota().has_limits() || put.ignore_value {
        return Ok(());
    }
    let check = || node.store.get().check_limits(&put.key, put.value.len());
    if check().is_err() {
        // The local usage may be stale.
        node.consensus.read_barrier().await?;
        check().map_err(Refusal::OverLimit)?;
    }
    Ok(())
}
