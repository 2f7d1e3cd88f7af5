//! The disk thread: runs physical compactions and defragmentations, one at a time.

use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, after, never, select};
use kuorum_base::clock::throttle;
use kuorum_base::{error, info, metrics, warn};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::apply::CompactionQueue;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::StorageError;
use tokio::sync::watch;

use crate::background::{DiskJob, checkpoint};

/// How long a compaction waits for reads of the history that it removes, and how often it polls. A slower read fails.
const READERS_TIMEOUT: Duration = Duration::from_secs(30);
const READERS_POLL: Duration = Duration::from_millis(20);

/// How often a compaction that found the disk full is retried.
const FULL_DISK_RETRY: Duration = Duration::from_secs(1);

/// A compaction triggers a defragmentation only if that frees at least 1/N of the store, since all the rest is rewritten.
const RECLAIMABLE_DIVISOR: u64 = 16;

pub struct DiskParts {
    pub store: CurrentStore,
    pub sizes: DiskUsage,
    /// Knows the quota.
    pub admitter: Admitter,
    pub consensus: RaftHandle,
    pub jobs: Receiver<DiskJob>,
    pub compactions: CompactionQueue,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub durability: Receiver<()>,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
    pub compacted: watch::Sender<i64>,
    /// Pause between two batches of a compaction (etcd: --compaction-sleep-interval).
    pub compaction_pause: Duration,
}

/// Starts the disk thread and the checkpoint thread. Both end when the stop channel closes, the disk thread last.
pub fn start(parts: DiskParts) -> std::io::Result<JoinHandle<()>> {
    let checkpointer = checkpoint::start(checkpoint::CheckpointParts {
        store: parts.store.clone(),
        consensus: parts.consensus.clone(),
        durability: parts.durability.clone(),
        stop: parts.stop.clone(),
    })?;
    std::thread::Builder::new().name("disk".into()).spawn(move || {
        run(&parts);
        // A panic in that thread ends the process anyway.
        drop(checkpointer.join());
    })
}

fn run(parts: &DiskParts) {
    throttle::lower_priority(throttle::NICENESS);
    // The compaction that waits for free disk space.
    let mut waiting = None;
    loop {
        let retry = if waiting.is_some() { after(FULL_DISK_RETRY) } else { never() };
        select! {
            recv(parts.stop) -> _ => break,
            recv(parts.jobs) -> job => match job {
                Ok(DiskJob::Defragment(done, _defragmenting)) => {
                    // The client may have disconnected. The store is defragmented regardless.
                    drop(done.send(defragment(parts)));
                }
                Err(_) => break,
            },
            recv(parts.compactions.due()) -> to => match to {
                Ok(to) => waiting = compact(parts, to, waiting),
                Err(_) => break,
            },
            recv(retry) -> _ => waiting = waiting.and_then(|to| compact(parts, to, waiting)),
        }
    }
}

/// Compacts the store physically. Returns the revision to retry if the disk is full. `before` is the compaction that was
/// already waiting for free space.
#[expect(clippy::disallowed_methods, reason = "a clock seam: durations for logs and metrics")]
fn compact(parts: &DiskParts, to: Revision, before: Option<Revision>) -> Option<Revision> {
    if to.0 <= *parts.compacted.borrow() {
        return None;
    }
    let store = parts.store.get();
    let wait_start = Instant::now();
    while store.is_pinned_below(to) && wait_start.elapsed() < READERS_TIMEOUT {
        std::thread::sleep(READERS_POLL);
    }
    let started = Instant::now();
    let pause = parts.compaction_pause;
    let mvcc = &metrics::get().mvcc;
    let mut batch_started = started;
    let mut between_batches = || {
        mvcc.compaction_pause_ms.record(batch_started.elapsed().as_secs_f64() * 1_000.0);
        std::thread::sleep(pause);
        batch_started = Instant::now();
    };
    match store.compact_physically(to, &mut between_batches) {
        Ok(done) => {
            let seconds = started.elapsed().as_secs_f64();
            mvcc.compacted_keys.increment(done.records_removed);
            mvcc.compaction_total_ms.record(seconds * 1_000.0);
            if let Ok(unix_time) = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
                mvcc.compaction_last_seconds.set(unix_time.as_secs_f64());
            }
            info!(
                "finished scheduled compaction",
                "compact-revision" = to.0,
                "removed-rows" = done.records_removed,
                "read-rows" = done.records_read,
                took = format!("{seconds:.3}s")
            );
            let reclaimable_bytes = bytes_to_free(&store, parts.admitter.quota_bytes());
            // These bytes stop counting against the quota, so a client that waits for the compaction can write at once.
            parts.sizes.set_reclaimable_bytes(reclaimable_bytes);
            parts.compacted.send_replace(to.0);
            if reclaimable_bytes > 0 {
                // A failure is logged, and the next compaction retries.
                defragment(parts).ok();
                parts.sizes.set_reclaimable_bytes(0);
            }
        }
        Err(error @ StorageError::NoSpace { .. }) => {
            if before.is_none() {
                warn!("a compaction waits for free disk space", error = error.to_string());
            }
            return Some(to);
        }
        Err(error) => error!("compaction failed; the next compaction retries it", error = error.to_string()),
    }
    None
}

/// The bytes that a defragmentation must free after a compaction; 0 while the store is well below the quota. etcd reuses the
/// pages that a compaction frees. The engine allocates new space until it merges its tables, and would reach the quota with
/// little live data.
pub fn bytes_to_free(store: &Store, quota_bytes: Option<u64>) -> u64 {
    let (allocated_bytes, reclaimable_bytes) = (store.sizes().allocated_bytes, store.reclaimable_bytes());
    match quota_bytes {
        Some(quota_bytes) if may_reach_quota(quota_bytes, allocated_bytes, reclaimable_bytes) => reclaimable_bytes,
        _ => 0,
    }
}

/// Whether the store may reach the quota before the next compaction.
fn may_reach_quota(quota_bytes: u64, allocated_bytes: u64, reclaimable_bytes: u64) -> bool {
    let left_bytes = quota_bytes.saturating_sub(allocated_bytes);
    // More may be written before the next compaction than since the last one.
    reclaimable_bytes > (left_bytes / 2).max(allocated_bytes / RECLAIMABLE_DIVISOR)
}

#[expect(clippy::disallowed_methods, reason = "a clock seam: durations for logs and metrics")]
fn defragment(parts: &DiskParts) -> Result<(), Refusal> {
    let started = Instant::now();
    let metrics = &metrics::get().disk;
    metrics.defrag_inflight.set(1.0);
    let before = parts.store.get().sizes().allocated_bytes;
    let result = parts.store.get().defragment();
    metrics.defrag_inflight.set(0.0);
    let seconds = started.elapsed().as_secs_f64();
    metrics.defrag_seconds.record(seconds);
    match result {
        Ok(()) => {
            let after = parts.store.get().sizes().allocated_bytes;
            // The quota check sees the freed space before the operator gets the response.
            parts.sizes.set_allocated_bytes(after);
            let took = format!("{seconds:.3}s");
            info!("finished defragmenting", "bytes-before" = before, "bytes-after" = after, took = took);
            Ok(())
        }
        Err(error) => {
            error!("defragmenting failed", error = error.to_string());
            Err(Refusal::Internal(error.to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::may_reach_quota;

    #[test]
    fn a_steady_load_that_fits_below_the_quota_never_reaches_it() {
        const QUOTA_BYTES: u64 = 1_000;
        for live_bytes in (0_u64..900).step_by(10) {
            for written_bytes in (10..=900 - live_bytes).step_by(10) {
                let mut reclaimable_bytes = 0;
                for _ in 0..100 {
                    // Each write replaces another one.
                    reclaimable_bytes += written_bytes;
                    let allocated_bytes = live_bytes + reclaimable_bytes;
                    assert!(allocated_bytes < QUOTA_BYTES, "{live_bytes} in use, {written_bytes} between compactions");
                    if may_reach_quota(QUOTA_BYTES, allocated_bytes, reclaimable_bytes) {
                        reclaimable_bytes = 0;
                    }
                }
            }
        }
    }
}
