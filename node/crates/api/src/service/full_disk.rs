//! Handles a full disk or an exceeded quota. A member with a full disk refuses the writes that it receives. The others
//! continue while they are a quorum. Otherwise the NOSPACE alarm stops writes on all members.
//!
//! That alarm has the id [`LOW_DISKS`], and any member clears it once a quorum has free space again. The alarm for a
//! quota has the id of its member, and stays until it is disarmed, or [a higher quota](super::alarms) ends it.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::{info, metrics, warn};
use kuorum_proto::etcdserverpb::DeleteRangeRequest;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_state::admission::{WriteRequest, visit_operations};
use kuorum_state::alarm::LOW_DISKS;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_range::KeyRange;
use tokio::time::Instant;

use super::{Node, Result, alarms, member_space, quota_alarm};

/// How often a member checks whether its full disk affects the cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks after which unresponsive members count as full. A restart takes less time.
const SILENT_CHECKS_MAX: u32 = 30;
/// Consecutive checks with free space after which the alarm for low disks is cleared. A merge frees and takes space in
/// turns.
const RECOVERED_CHECKS_MIN: u32 = 3;
/// Pause between leadership transfers for lack of disk space. Equal disks fill together, and leadership should not
/// flap.
const TRANSFER_PAUSE: Duration = Duration::from_mins(10);
/// Pause after a failed leadership transfer. Each attempt stalls writes.
const RETRY_PAUSE: Duration = Duration::from_mins(1);
/// A delete whose tombstones take this much is admitted on any disk, so that there is always a first step.
const DELETE_BYTES_MIN: u64 = 1 << 20;
/// A delete of this many keys is admitted without an estimate.
const DELETED_KEYS_MIN: u64 = 64;
/// A flush asks for the size of its records before compression. That is at most this, and at most N times their size on
/// disk.
const FLUSH_BYTES: u64 = 10 << 20;
const SPARE_DIVISOR: u64 = 3;

/// Refuses a delete whose tombstones do not fit on this member's disk. Apply would wait for space, and so would the
/// compaction that frees it.
pub(super) fn check_deletes(node: &Node, write: &WriteRequest) -> Result<()> {
    let mut deletes: Vec<&DeleteRangeRequest> = Vec::new();
    match write {
        WriteRequest::DeleteRange(delete) => deletes.extend((!delete.range_end.is_empty()).then_some(delete)),
        WriteRequest::Txn(txn) => visit_operations(txn, &mut false, &mut |operation| match operation {
            Request::RequestDeleteRange(delete) if !delete.range_end.is_empty() => deletes.push(delete),
            _ => {}
        }),
        WriteRequest::Put(_) | WriteRequest::LeaseGrant { .. } | WriteRequest::LeaseRevoke(_) => {}
    }
    let unused_bytes = node.admitter.disk_unused_bytes();
    // 0 is a disk that reports no sizes.
    if deletes.is_empty() || unused_bytes == 0 {
        return Ok(());
    }
    let ranges: Vec<_> = deletes.iter().map(|delete| KeyRange::from_wire(&delete.key, &delete.range_end)).collect();
    let store = node.store.get();
    let keys = store.usage_of(&ranges).keys;
    if keys <= DELETED_KEYS_MIN {
        return Ok(());
    }
    let spare_bytes = unused_bytes.saturating_sub(FLUSH_BYTES).max(unused_bytes / SPARE_DIVISOR).max(DELETE_BYTES_MIN);
    let largest = ranges.iter().max_by_key(|range| store.usage_of(&[**range]).keys).expect("there is a delete");
    let keys_max = DELETED_KEYS_MIN.max(spare_bytes / store.bytes_per_delete(*largest).max(1));
    if keys > keys_max { Err(Refusal::DeleteTooLarge { keys, keys_max }) } else { Ok(()) }
}

/// Handles the refusal of an admission check, and passes on one that has nothing to do with space. As in etcd, a
/// refusal for lack of space first raises the alarm. At the quota, `check` may still [pass later](quota_alarm).
pub(super) async fn on_refusal<T>(
    node: &Arc<Node>,
    refusal: Refusal,
    deadline: Instant,
    check: impl Fn() -> Result<T>,
) -> Result<T> {
    let checked = match refusal {
        Refusal::NoSpace => quota_alarm::wait_or_raise(node, deadline, check).await,
        refusal => Err(refusal),
    };
    if matches!(checked, Err(Refusal::DiskFull))
        && !node.alarms.no_space()
        && node.admitter.may_query_peers()
        && VoterDisks::collect(node).await.lacks_quorum(false)
    {
        raise_disk_alarm(node).await?;
    }
    checked
}

/// Monitors this member's disk and quota until the node stops.
pub(crate) async fn monitor(node: Arc<Node>) {
    let (mut silent, mut last_transfer) = (0, None::<(Stopwatch, Duration)>);
    let (mut puts, mut recovered) = (0, 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // The next check retries after a failure.
        alarms::clear_ended(&node).await.ok();
        let before = std::mem::replace(&mut puts, metrics::get().recent.puts());
        if puts != before {
            quota_alarm::raise_if_reached(&node).await;
        }
        let has_recovered = node.alarms.has_low_disks() && VoterDisks::collect(&node).await.has_recovered();
        recovered = if has_recovered { recovered + 1 } else { 0 };
        if recovered >= RECOVERED_CHECKS_MIN && propose_disk_alarm(&node, AlarmAction::Deactivate).await.is_ok() {
            recovered = 0;
            info!("cleared the NOSPACE alarm for low disks, since a quorum has free disk space again");
        }
        let status = node.consensus.status();
        // A lone member raises the alarm when it refuses a write.
        if !node.admitter.is_disk_full()
            || node.alarms.no_space()
            || status.leader.is_none()
            || node.members.list().len() < 2
        {
            silent = 0;
            continue;
        }
        let disks = VoterDisks::collect(&node).await;
        silent = if disks.lacks_quorum(true) { silent + 1 } else { 0 };
        if disks.lacks_quorum(false) || silent > SILENT_CHECKS_MAX {
            // The next check retries after a failure.
            raise_disk_alarm(&node).await.ok();
        } else if status.is_leader && last_transfer.as_ref().is_none_or(|(at, pause)| at.elapsed() > *pause) {
            let is_done = transfer_leadership(&node, &disks.others).await;
            last_transfer = Some((Stopwatch::start(), if is_done { TRANSFER_PAUSE } else { RETRY_PAUSE }));
        }
    }
}

/// Transfers leadership to the first member that can take it. Some may lag too far behind.
async fn transfer_leadership(node: &Node, others: &[MemberId]) -> bool {
    let mut others = others.to_vec();
    let preferred = node.monitor.leader_priority.successor();
    others.sort_by_key(|other| Some(*other) != preferred);
    for other in others {
        if node.consensus.transfer(other).await.is_ok() {
            return true;
        }
    }
    false
}

async fn raise_disk_alarm(node: &Node) -> Result<()> {
    if node.alarms.no_space() || !node.admitter.can_raise_alarms() {
        return Ok(());
    }
    propose_disk_alarm(node, AlarmAction::Activate).await?;
    warn!("raised the NOSPACE alarm for low disks; it clears itself once a quorum has free disk space");
    Ok(())
}

async fn propose_disk_alarm(node: &Node, action: AlarmAction) -> Result<()> {
    node.consensus.propose(alarms::no_space(node, action, LOW_DISKS)?).await.map(drop)
}

/// Which voters have free disk space for writes.
struct VoterDisks {
    voters: usize,
    full: usize,
    silent: usize,
    /// The voters with enough free space to take writes for a while.
    recovered: usize,
    /// The other voters that have free space.
    others: Vec<MemberId>,
}

impl VoterDisks {
    /// Asks all voters.
    async fn collect(node: &Arc<Node>) -> Self {
        let local_id = node.header_fields.member_id;
        let members = node.members.list();
        let voters: Vec<MemberId> =
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        let count = voters.len();
        let spaces = member_space::spaces(node, voters).await;
        let (full, others): (Vec<_>, Vec<_>) = spaces.iter().partition(|(_, space)| space.lacks_room);
        let recovered = others.iter().filter(|(_, space)| !space.is_disk_low).count();
        let others = others.into_iter().map(|(member, _)| member).filter(|member| *member != local_id).collect();
        Self { voters: count, full: full.len(), silent: count - spaces.len(), recovered, others }
    }

    /// Whether the voters with enough free space are a quorum.
    fn has_recovered(&self) -> bool {
        2 * self.recovered > self.voters
    }

    /// Whether the voters with free space are no quorum. With `counts_silent`, unresponsive voters count as full.
    fn lacks_quorum(&self, counts_silent: bool) -> bool {
        let full = self.full + if counts_silent { self.silent } else { 0 };
        // A member that joins knows no voters yet.
        full > 0 && 2 * full >= self.voters
    }
}
