//! Converts requests to their recorded form, and recorded requests back to plugin input.

use bytes::Bytes;
use kuorum_plugin_host::{AdmissionInput, AssumedImpacts, Code, Ctx, DeletedKeys, Impact, LastBackup, Op, Space};
use kuorum_proto::kuorum::v1::plugin_recorded_op::Op as Recorded;
use kuorum_proto::kuorum::v1::{
    LeaseTtl, PluginRecordedBackup, PluginRecordedDelete, PluginRecordedImpact, PluginRecordedLeaseGrant,
    PluginRecordedMoment as RecordedCtx, PluginRecordedOp, PluginRecordedOutcome, PluginRecordedPut,
    PluginRecordedRequest, PluginRecordedVerdict,
};
use kuorum_state::refusal::{DenialCode, Refusal};
use kuorum_store::mvcc::Store;

use super::reader::impact_in;

/// The most deletes of a request whose impact is recorded. An I/O worker counts them.
const COUNTED_DELETES_MAX: usize = 1_024;
/// The greatest length to which a value is restored. No request is larger.
const VALUE_BYTES_MAX: usize = 1 << 30;

/// Builds the record of a checked request. Values are complete, and shared with the request.
pub(super) fn record(input: &AdmissionInput<'_>, refusal: Option<&Refusal>) -> PluginRecordedRequest {
    let Space { db_bytes, in_use_bytes, quota_bytes } = input.space;
    PluginRecordedRequest {
        ctx: Some(recorded_ctx(input.ctx)),
        user: input.user.map(str::to_owned),
        roles: input.roles.iter().map(|role| (*role).to_owned()).collect(),
        cert_cn: input.cert_cn.map(str::to_owned),
        peer: input.peer.to_owned(),
        conditional: input.conditional,
        db_bytes,
        in_use_bytes,
        quota_bytes,
        ops: input.ops.iter().map(|op| PluginRecordedOp { op: Some(recorded(op, input.lease_ttls)) }).collect(),
        outcome: Some(outcome(refusal)),
        last_verified_backup: input
            .last_verified_backup
            .map(|LastBackup { revision, taken_ms }| PluginRecordedBackup { revision, taken_ms }),
        impact: None,
    }
}

/// Adds what the deletes of a recorded request would remove from a store.
pub(super) fn count_deletes(request: &mut PluginRecordedRequest, store: &Store) {
    let count = |deletes: &[DeletedKeys<'_>]| {
        let Impact { keys, bytes } = impact_in(store, deletes);
        Some(PluginRecordedImpact { keys, bytes })
    };
    let deletes: Vec<_> = ops(request).filter_map(|op| op.deleted()).collect();
    if !(1..=COUNTED_DELETES_MAX).contains(&deletes.len()) {
        return;
    }
    request.impact = count(&deletes);
    for op in &mut request.ops {
        if let Some(Recorded::Delete(delete) | Recorded::PlainDelete(delete)) = &mut op.op {
            let range_end = delete.range_end.as_deref().unwrap_or_default();
            delete.impact = count(&[DeletedKeys { key: &delete.key, range_end }]);
        }
    }
}

/// Returns the impacts of a recorded request's deletes, as far as the recording has them.
pub fn impacts(request: &PluginRecordedRequest) -> AssumedImpacts {
    let impact = |PluginRecordedImpact { keys, bytes }| Impact { keys, bytes };
    let deletes = request.ops.iter().filter_map(|op| match op.op.as_ref()? {
        Recorded::Delete(delete) | Recorded::PlainDelete(delete) => Some(delete.impact.map(impact)),
        Recorded::Put(_) | Recorded::LeaseGrant(_) => None,
    });
    AssumedImpacts { deletes: deletes.collect(), all: request.impact.map(impact) }
}

fn recorded_ctx(ctx: Ctx) -> RecordedCtx {
    // The deadline is not recorded, since the plugin's limits determine it.
    let Ctx { now_ms, seed, revision, compact_revision, raft_term, raft_index, member, leader, policy_epoch, .. } = ctx;
    RecordedCtx { now_ms, seed, revision, compact_revision, raft_term, raft_index, member, leader, policy_epoch }
}

fn recorded(op: &Op<'_>, lease_ttls: &[LeaseTtl]) -> Recorded {
    let delete = |key: &[u8], range_end: Option<&[u8]>| PluginRecordedDelete {
        key: Bytes::copy_from_slice(key),
        range_end: range_end.map(Bytes::copy_from_slice),
        impact: None,
    };
    match *op {
        Op::Put { key, value, lease, prev_kv } => Recorded::Put(PluginRecordedPut {
            key: Bytes::copy_from_slice(key),
            value: value.clone(),
            value_bytes: value.len() as u64,
            lease,
            prev_kv,
            lease_ttl_s: lease_ttls.iter().find(|known| known.id == lease).map_or(0, |known| known.ttl_s),
        }),
        Op::Delete { key, range_end } => Recorded::Delete(delete(key, range_end)),
        Op::PlainDelete { key, range_end } => Recorded::PlainDelete(delete(key, range_end)),
        Op::LeaseGrant { id, ttl_s } => Recorded::LeaseGrant(PluginRecordedLeaseGrant { id, ttl_s }),
    }
}

fn outcome(refusal: Option<&Refusal>) -> PluginRecordedOutcome {
    let mut outcome = PluginRecordedOutcome::default();
    match refusal {
        None => {}
        Some(Refusal::Denied(denial)) => {
            outcome.set_verdict(PluginRecordedVerdict::Denied);
            outcome.plugin.clone_from(&denial.plugin);
            code(denial.code).as_str().clone_into(&mut outcome.code);
            outcome.message.clone_from(&denial.message);
        }
        Some(Refusal::NoVerdict(no_verdict)) => {
            outcome.set_verdict(PluginRecordedVerdict::Unjudged);
            outcome.plugin.clone_from(&no_verdict.plugin);
            outcome.message = no_verdict.details.clone().unwrap_or_else(|| "the plugin was not ready yet".to_owned());
        }
        Some(other) => {
            outcome.set_verdict(PluginRecordedVerdict::Unjudged);
            outcome.message = other.to_string();
        }
    }
    outcome
}

fn code(code: DenialCode) -> Code {
    match code {
        DenialCode::PermissionDenied => Code::PermissionDenied,
        DenialCode::InvalidArgument => Code::InvalidArgument,
        DenialCode::FailedPrecondition => Code::FailedPrecondition,
        DenialCode::ResourceExhausted => Code::ResourceExhausted,
    }
}

/// Truncates all values of a request. The remainder is copied, so that it does not keep the request's buffer alive.
pub(super) fn truncate_values(request: &mut PluginRecordedRequest, value_bytes_max: usize) {
    for op in &mut request.ops {
        if let Some(Recorded::Put(put)) = &mut op.op {
            put.value = Bytes::copy_from_slice(&put.value[..put.value.len().min(value_bytes_max)]);
        }
    }
}

/// Pads truncated values with zero bytes to their original length. Returns the shortest length to which a value was
/// truncated, or `None` if none was.
pub fn pad_values(request: &mut PluginRecordedRequest) -> Option<usize> {
    let mut shortest = None;
    for op in &mut request.ops {
        if let Some(Recorded::Put(put)) = &mut op.op {
            let value_bytes = usize::try_from(put.value_bytes).unwrap_or(VALUE_BYTES_MAX).min(VALUE_BYTES_MAX);
            if value_bytes > put.value.len() {
                let truncated = put.value.len();
                let mut value = vec![0; value_bytes];
                value[..truncated].copy_from_slice(&put.value);
                put.value = value.into();
                shortest = Some(shortest.unwrap_or(truncated).min(truncated));
            }
        }
    }
    shortest
}

pub fn ops(request: &PluginRecordedRequest) -> impl Iterator<Item = Op<'_>> {
    request.ops.iter().filter_map(|op| {
        Some(match op.op.as_ref()? {
            Recorded::Put(put) => Op::Put { key: &put.key, value: &put.value, lease: put.lease, prev_kv: put.prev_kv },
            Recorded::Delete(delete) => Op::Delete { key: &delete.key, range_end: delete.range_end.as_deref() },
            Recorded::PlainDelete(delete) => {
                Op::PlainDelete { key: &delete.key, range_end: delete.range_end.as_deref() }
            }
            Recorded::LeaseGrant(grant) => Op::LeaseGrant { id: grant.id, ttl_s: grant.ttl_s },
        })
    })
}

/// Calls `call` with the plugin input that corresponds to a recorded request.
pub fn with_input<R>(request: &PluginRecordedRequest, call: impl FnOnce(&AdmissionInput<'_>) -> R) -> R {
    let recorded_ctx = request.ctx.unwrap_or_default();
    let PluginRecordedRequest { db_bytes, in_use_bytes, quota_bytes, .. } = *request;
    let roles: Vec<&str> = request.roles.iter().map(String::as_str).collect();
    let ops: Vec<Op<'_>> = ops(request).collect();
    let lease_ttls = Vec::from_iter(request.ops.iter().filter_map(|op| match &op.op {
        Some(Recorded::Put(put)) => Some(LeaseTtl { id: put.lease, ttl_s: put.lease_ttl_s }),
        _ => None,
    }));
    call(&AdmissionInput {
        ctx: Ctx {
            now_ms: recorded_ctx.now_ms,
            seed: recorded_ctx.seed,
            revision: recorded_ctx.revision,
            compact_revision: recorded_ctx.compact_revision,
            raft_term: recorded_ctx.raft_term,
            raft_index: recorded_ctx.raft_index,
            member: recorded_ctx.member,
            leader: recorded_ctx.leader,
            policy_epoch: recorded_ctx.policy_epoch,
            deadline_ms: 0,
        },
        user: request.user.as_deref(),
        roles: &roles,
        cert_cn: request.cert_cn.as_deref(),
        peer: &request.peer,
        conditional: request.conditional,
        space: Space { db_bytes, in_use_bytes, quota_bytes },
        ops: &ops,
        deleted_before: Default::default(),
        lease_ttls: &lease_ttls,
        last_verified_backup: request
            .last_verified_backup
            .map(|PluginRecordedBackup { revision, taken_ms }| LastBackup { revision, taken_ms }),
    })
}
