//! The disk thread: runs physical compactions, defragmentations and the conversion to value files, one at a time.
//!
//! Work that frees space and does not fit is retried when space returns. On a low disk, garbage is freed without a
//! request.

mod scans;

use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, after, select, tick};
use kuorum_base::clock::{self, Stopwatch, throttle};
use kuorum_base::files::{ballast, disk_reserve};
use kuorum_base::pacing;
use kuorum_base::{error, info, metrics, warn};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::apply::CompactionQueue;
use kuorum_state::cluster::{Feature, Members};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::compaction::CompactionHash;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{Conversion, CurrentStore, Store};
use kuorum_store::storage::{CollectionStats, StorageError};
use tokio::sync::watch;

use self::scans::{Collection, CollectionFacts, HashFacts};
use crate::background::{DiskJob, checkpoint};

/// How often the free disk space is checked.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// Work that did not fit is retried after this pause even without more free space, since a reader may have held its
/// files. It takes at most 1/N of the time.
const FULL_DISK_RETRY: Duration = Duration::from_secs(5);
const RETRY_TIME_DIVISOR: u32 = 10;
/// After any other failure, a low disk starts no defragmentation for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(300);
const COMPACTION_WAITS: &str =
    "a compaction waits for free disk space, so its history was not freed; free some disk space first";

/// The thread's nice value. At a lower priority, garbage collection would fall behind heavy writes.
const NICENESS: i32 = 3;

/// How often the feature level is checked, and the pause after a step of the conversion and after a failed one.
const LEVEL_POLL: Duration = Duration::from_millis(200);
const CONVERSION_PAUSE: Duration = Duration::from_millis(10);
const CONVERSION_RETRY: Duration = Duration::from_secs(10);

/// A defragmentation starts by itself only if that frees at least 1/N of the store, since all the rest is rewritten.
const RECLAIMABLE_DIVISOR: u64 = 16;

pub struct DiskParts {
    pub store: CurrentStore,
    pub sizes: DiskUsage,
    /// Knows the quota.
    pub admitter: Admitter,
    pub consensus: RaftHandle,
    /// Knows the feature level.
    pub members: Members,
    pub jobs: Receiver<DiskJob>,
    pub compactions: CompactionQueue,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub durability: Receiver<()>,
    /// etcd's `--snapshot-count`.
    pub snapshot_entries: u64,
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
        snapshot_entries: parts.snapshot_entries,
        stop: parts.stop.clone(),
    })?;
    std::thread::Builder::new().name("disk".into()).spawn(move || {
        run(&parts);
        // A panic in that thread ends the process anyway.
        drop(checkpointer.join());
    })
}

fn run(parts: &DiskParts) {
    throttle::lower_priority(NICENESS);
    let compacted_unix_ms = clock::unix_ms();
    let mut reclaimer = Reclaimer {
        parts,
        compaction: None,
        failure: None,
        compacted_unix_ms,
        is_first_of_hour: false,
        hashed_unix_ms: 0,
    };
    let polls = tick(SPACE_POLL);
    let (mut conversion, mut step) = (ConversionLog::default(), after(Duration::ZERO));
    loop {
        select! {
            recv(parts.stop) -> _ => break,
            recv(parts.jobs) -> job => match job {
                // The client may have disconnected. The store is defragmented regardless.
                Ok(DiskJob::Defragment(done, _defragmenting)) => drop(done.send(reclaimer.run(Reclaim::All))),
                Err(_) => break,
            },
            recv(parts.compactions.due()) -> to => match to {
                Ok(to) => reclaimer.compact(to),
                Err(_) => break,
            },
            recv(polls) -> _ => reclaimer.poll(),
            recv(step) -> _ => step = after(conversion.step(parts)),
        }
    }
}

/// Frees disk space: by a physical compaction, then by garbage collection, then by a defragmentation.
struct Reclaimer<'a> {
    parts: &'a DiskParts,
    /// The compaction that is due, or waits for free disk space.
    compaction: Option<Revision>,
    /// The failure of the last run.
    failure: Option<Failure>,
    /// The time of the last compaction, or of the start.
    compacted_unix_ms: u64,
    /// Whether that compaction was the first in its hour.
    is_first_of_hour: bool,
    /// The time of the last compaction with a hash.
    hashed_unix_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reclaim {
    /// Defragments only near the quota or on a low disk.
    AsNeeded,
    All,
}

struct Failure {
    /// The free space at which a retry may succeed. `None` if the failure had another cause.
    needed_bytes: Option<u64>,
    since: Stopwatch,
    pause: Duration,
}

impl Reclaimer<'_> {
    fn compact(&mut self, to: Revision) {
        if to.0 > *self.parts.compacted.borrow() {
            self.compaction = Some(to);
            let last_unix_ms = std::mem::replace(&mut self.compacted_unix_ms, clock::unix_ms());
            self.is_first_of_hour = scans::is_first_of_hour(last_unix_ms, self.compacted_unix_ms);
            let (store, admitter) = (self.parts.store.get(), self.parts.admitter.clone());
            let (jobs, compactions) = (self.parts.jobs.clone(), self.parts.compactions.due().clone());
            let is_urgent = move || {
                // The repair of a value waits for this work too.
                let is_awaited = !jobs.is_empty() || !compactions.is_empty() || !store.corrupt_values().is_empty();
                is_awaited || is_short_of_space(&store, admitter.quota_bytes())
            };
            // A failure is logged.
            pacing::paced(is_urgent, || self.run(Reclaim::AsNeeded).ok());
        }
    }

    fn choose_hash(&self, store: &Store, to: Revision) -> CompactionHash {
        scans::compaction_hash(HashFacts {
            versions: count_versions(store),
            covered_revisions: to.0.abs_diff(store.physically_compacted().0),
            revision: to.0.unsigned_abs(),
            has_peers: self.parts.members.count() > 1,
            has_older_peers: self.parts.members.level().require(Feature::SkippedHashes).is_err(),
            is_first_of_hour: self.is_first_of_hour,
            has_hash_of_minute: scans::is_same_minute(self.hashed_unix_ms, self.compacted_unix_ms),
        })
    }

    fn choose_collection(&self, store: &Store) -> Collection {
        if self.compaction.is_none() {
            return Collection::BeforeReply;
        }
        scans::collection(CollectionFacts {
            versions: count_versions(store),
            allocated_bytes: store.sizes().allocated_bytes,
            unscanned: store.unscanned_history(),
            is_short_of_space: is_short_of_space(store, self.parts.admitter.quota_bytes()),
        })
    }

    fn collect_values(&self, store: &Store) -> Result<(), StorageError> {
        let started = Stopwatch::start();
        let is_urgent = is_short_of_space(store, self.parts.admitter.quota_bytes());
        let CollectionStats { copied_bytes, freed_bytes } =
            if is_urgent { store.collect_values()? } else { store.collect_values_lazily()? };
        if copied_bytes + freed_bytes > 0 {
            let took = format!("{:.3}s", started.elapsed().as_secs_f64());
            info!(
                "collected garbage in value files",
                "freed-bytes" = freed_bytes,
                "copied-bytes" = copied_bytes,
                took = took
            );
        }
        Ok(())
    }

    /// Answers the clients that wait for the compaction.
    fn report_compaction(&mut self) {
        if let Some(to) = self.compaction.take() {
            self.parts.compacted.send_replace(to.0);
        }
    }

    fn poll(&mut self) {
        let store = self.parts.store.get();
        let is_due = match self.failure {
            Some(Failure { needed_bytes: Some(bytes), since, pause }) => {
                since.elapsed() >= pause || store.check_free_space(bytes).is_ok()
            }
            Some(Failure { needed_bytes: None, since, pause }) => since.elapsed() >= pause && relieves_low_disk(&store),
            None => relieves_low_disk(&store),
        };
        if is_due {
            self.run(Reclaim::AsNeeded).ok();
        }
    }

    fn run(&mut self, extent: Reclaim) -> Result<(), Refusal> {
        // Work that nobody has asked for leaves the ballast alone: the program that fills the disk may still run.
        let is_requested = self.compaction.is_some() || extent == Reclaim::All;
        let (started, _claim) = (Stopwatch::start(), is_requested.then(ballast::claim));
        let outcome = self.reclaim(extent);
        // The quota check sees the freed space before the operator gets the response.
        self.parts.sizes.set_allocated_bytes(self.parts.store.get().sizes().allocated_bytes);
        let was_waiting = self.failure.take().is_some_and(|failure| failure.needed_bytes.is_some());
        let Err(error) = outcome else { return Ok(()) };
        let (needed_bytes, pause) = match error {
            StorageError::NoSpace { needed_bytes, free_bytes } => {
                if self.compaction.is_some() {
                    ballast::release_for_store();
                }
                match (was_waiting, self.compaction) {
                    (true, _) => {}
                    (false, Some(_)) => warn!("a compaction waits for free disk space", error = error.to_string()),
                    (false, None) => {
                        warn!("some garbage stays until there is free disk space", error = error.to_string())
                    }
                }
                (Some(needed_bytes.max(free_bytes + 1)), FULL_DISK_RETRY.max(RETRY_TIME_DIVISOR * started.elapsed()))
            }
            _ => {
                error!("garbage stays in the store; the next compaction retries it", error = error.to_string());
                (None, FAILURE_PAUSE)
            }
        };
        self.failure = Some(Failure { needed_bytes, since: Stopwatch::start(), pause });
        Err(Refusal::Internal(if self.compaction.is_some() { COMPACTION_WAITS.into() } else { error.to_string() }))
    }

    fn reclaim(&mut self, extent: Reclaim) -> Result<(), StorageError> {
        let (parts, store) = (self.parts, self.parts.store.get());
        if let Some(to) = self.compaction {
            let hash = self.choose_hash(&store, to);
            let compacted = compact(parts, to, hash).or_else(|error| match error {
                // What the compaction has removed so far may free disk space for the rest, even if some garbage stays.
                StorageError::NoSpace { .. } => {
                    defragment(parts).ok();
                    compact(parts, to, hash)
                }
                error => Err(error),
            });
            match compacted {
                Ok(()) if hash == CompactionHash::Record => self.hashed_unix_ms = self.compacted_unix_ms,
                Ok(()) => {}
                Err(error @ StorageError::NoSpace { .. }) => return Err(error),
                Err(error) => {
                    error!("compaction failed; the next compaction retries it", error = error.to_string());
                    self.compaction = None;
                    return Err(error);
                }
            }
        } else if extent == Reclaim::All {
            return defragment(parts);
        }
        let collected = match self.choose_collection(&store) {
            Collection::BeforeReply => self.collect_values(&store),
            Collection::AfterReply => {
                self.report_compaction();
                self.collect_values(&store)
            }
            Collection::Later => Ok(()),
        };
        let reclaimable_bytes = bytes_to_free(&store, parts.admitter.quota_bytes());
        // These bytes stop counting against the quota, so a client that waits for the compaction can write at once.
        parts.sizes.set_allocated_bytes(store.sizes().allocated_bytes);
        parts.sizes.set_reclaimable_bytes(reclaimable_bytes);
        self.report_compaction();
        let is_needed = extent == Reclaim::All || reclaimable_bytes > 0 || relieves_low_disk(&store);
        let outcome = if is_needed { defragment(parts) } else { collected };
        parts.sizes.set_reclaimable_bytes(0);
        outcome
    }
}

/// About the number of versions in the store: one for each key, and one for each revision of its history.
fn count_versions(store: &Store) -> u64 {
    store.key_count() + store.revision().0.abs_diff(store.physically_compacted().0)
}

/// Whether the store nears its quota, or its disk has no space for a quarter more. Garbage that no scan has seen counts
/// with its upper bound, since its estimate may be far too low.
fn is_short_of_space(store: &Store, quota_bytes: Option<u64>) -> bool {
    let allocated_bytes = store.sizes().allocated_bytes;
    let garbage_bytes_max = store.reclaimable_bytes() + store.unscanned_history().map_or(0, |history| history.bytes);
    let nears = |quota_bytes| {
        allocated_bytes >= quota_bytes / 4 * 3 || may_reach_quota(quota_bytes, allocated_bytes, garbage_bytes_max)
    };
    quota_bytes.is_some_and(nears)
        || store.check_free_space(2 * disk_reserve::reserved_bytes() + allocated_bytes / 4).is_err()
}

/// Whether writes are refused for lack of disk space, or soon will be, and a defragmentation would free much.
fn relieves_low_disk(store: &Store) -> bool {
    let is_low = store.check_free_space(disk_reserve::reserved_bytes() * 3 / 2).is_err();
    is_low && store.reclaimable_bytes() > store.sizes().allocated_bytes / RECLAIMABLE_DIVISOR
}

/// Records the logged steps of the conversion, so that each line comes once.
#[derive(Default)]
struct ConversionLog {
    has_begun: bool,
    has_failed: bool,
}

impl ConversionLog {
    /// Takes a step of the conversion, if the feature level allows it. Returns the pause until the next one.
    fn step(&mut self, parts: &DiskParts) -> Duration {
        if parts.members.level().require(Feature::ValueFiles).is_err() {
            return LEVEL_POLL;
        }
        let state = parts.store.get().convert_values();
        let has_failed = std::mem::replace(&mut self.has_failed, state.is_err());
        match state {
            Ok(Conversion::Moving) if !std::mem::replace(&mut self.has_begun, true) => {
                info!("moving large values from tables to value files");
            }
            Ok(Conversion::Moving | Conversion::Scanning) => {}
            Ok(Conversion::Rewritten) => info!("finished moving large values to value files"),
            Ok(Conversion::Done) => return LEVEL_POLL,
            Err(error) => {
                if !has_failed {
                    warn!("older large values stay in tables for now; this is retried", error = error.to_string());
                }
                return CONVERSION_RETRY;
            }
        }
        CONVERSION_PAUSE
    }
}

/// Compacts the store physically.
#[expect(clippy::disallowed_methods, reason = "a clock seam: durations for logs and metrics")]
fn compact(parts: &DiskParts, to: Revision, hash: CompactionHash) -> Result<(), StorageError> {
    let store = parts.store.get();
    let started = Instant::now();
    let pause = parts.compaction_pause;
    let mvcc = &metrics::get().mvcc;
    let mut batch_started = started;
    let mut between_batches = || {
        mvcc.compaction_pause_ms.record(batch_started.elapsed().as_secs_f64() * 1_000.0);
        std::thread::sleep(pause);
        batch_started = Instant::now();
    };
    let done = store.compact_physically_with(to, hash, &mut between_batches)?;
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
        hashed = store.compaction_hashes().iter().any(|hash| hash.hash_revision == to.0),
        took = format!("{seconds:.3}s")
    );
    Ok(())
}

/// The bytes that a defragmentation must free after a compaction; 0 while the store is well below the quota. etcd
/// reuses the pages that a compaction frees. The engine allocates new space until it merges its tables, and would reach
/// the quota with little live data.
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
fn defragment(parts: &DiskParts) -> Result<(), StorageError> {
    let started = Instant::now();
    let metrics = &metrics::get().disk;
    metrics.defrag_inflight.set(1.0);
    let before = parts.store.get().sizes().allocated_bytes;
    let result = parts.store.get().defragment();
    metrics.defrag_inflight.set(0.0);
    let seconds = started.elapsed().as_secs_f64();
    metrics.defrag_seconds.record(seconds);
    result?;
    let (after, took) = (parts.store.get().sizes().allocated_bytes, format!("{seconds:.3}s"));
    info!("finished defragmenting", "bytes-before" = before, "bytes-after" = after, took = took);
    Ok(())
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
