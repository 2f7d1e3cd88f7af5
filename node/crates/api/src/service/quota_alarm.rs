//! Raises the NOSPACE alarm of this member's quota.
//!
//! That alarm stops the writes of all members until an operator acts, so it needs a size that is current and final. A
//! member that is catching up, or has yet to count what a compaction has removed, lets its own writes wait instead.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_state::refusal::Refusal;
use tokio::time::{Instant, timeout_at};

use super::{Node, Result, alarms};

/// How often a waiting write is checked again.
const WAIT_POLL: Duration = Duration::from_millis(50);

/// The minute in which a waiting write was last logged.
static LOGGED_MINUTE: AtomicU64 = AtomicU64::new(0);

/// Repeats a check that has failed with `NoSpace`, until it passes or the size of the store is final. If `NoSpace`
/// stands, the alarm is raised first, as in etcd, so that the refused client finds it raised.
///
/// # Errors
/// Those of `check`, and `Timeout` if the size is still provisional at the deadline.
pub(super) async fn wait_or_raise<T>(node: &Node, deadline: Instant, check: impl Fn() -> Result<T>) -> Result<T> {
    if !can_raise(node) {
        return Err(Refusal::NoSpace);
    }
    // The entries that this member lacks may free space, or raise the quota.
    timeout_at(deadline, node.consensus.read_barrier()).await.unwrap_or(Err(Refusal::Timeout))?;
    loop {
        let is_final = has_final_size(node);
        if is_final {
            // The last measurement may be older than the count of the garbage.
            node.admitter.set_store_sizes(node.store.get().sizes());
        }
        match check() {
            Err(Refusal::NoSpace) if is_final => break,
            Err(Refusal::NoSpace) => log_wait(),
            checked => return checked,
        }
        if Instant::now() >= deadline {
            return Err(Refusal::Timeout);
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
    raise(node).await?;
    Err(Refusal::NoSpace)
}

/// Raises the alarm if the store has reached the quota. Clients may write through members that are below theirs, and
/// this store would keep growing.
pub(super) async fn raise_if_reached(node: &Node) {
    let check = || if node.admitter.is_over_quota() { Err(Refusal::NoSpace) } else { Ok(()) };
    if check().is_err() && has_final_size(node) {
        // The caller's next round retries after a failure.
        wait_or_raise(node, Instant::now() + node.request_timeout, check).await.ok();
    }
}

/// False if a lasting alarm is raised already, or the WAL can't take one.
fn can_raise(node: &Node) -> bool {
    !node.alarms.has_lasting_no_space() && node.admitter.can_raise_alarms()
}

fn has_final_size(node: &Node) -> bool {
    node.own.disk.has_final_size(&node.store.get())
}

fn log_wait() {
    let minute = unix_ms() / 60_000;
    if LOGGED_MINUTE.swap(minute, Ordering::Relaxed) != minute {
        warn!("writes wait at the quota until this member has counted the space that compactions have freed");
    }
}

async fn raise(node: &Node) -> Result<()> {
    // `status` warns of a standby that is over its quota. It must not stop the writes of the voters.
    let is_standby = node.is_learner() && node.own.state.get().standby.is_some();
    if !can_raise(node) || is_standby {
        return Ok(());
    }
    let Some(quota_bytes) = node.admitter.quota_bytes() else { return Ok(()) };
    let alarm = alarms::no_space(node, AlarmAction::Activate, node.header_fields.member_id.0)?;
    node.consensus.propose(alarm.with_reached_quota(quota_bytes)).await?;
    warn!("raised the NOSPACE alarm at the quota; `kuorum status` says what to do", "quota-bytes" = quota_bytes);
    Ok(())
}
