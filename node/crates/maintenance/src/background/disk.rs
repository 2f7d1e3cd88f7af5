//! The disk thread: runs physical compactions, reclaims garbage, defragments, and converts the store to value files,
//! one at a time.
//!
//! It asks the [`rule`] after each compaction and once a second. Work that frees space and does not fit is retried
//! when space returns.

mod hashing;
mod reclaiming;
mod rule;

use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, after, select, tick};
use kuorum_base::clock::{self, Stopwatch, throttle};
use kuorum_base::files::ballast;
use kuorum_base::pacing;
use kuorum_base::{error, info, metrics, warn};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::admission::space::DiskUsage;
use kuorum_state::apply::CompactionQueue;
use kuorum_state::cluster::{Feature, MemberId, Members};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::compaction::CompactionHash;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{Conversion, CurrentStore, Store};
use kuorum_store::storage::StorageError;

use self::hashing::HashFacts;
pub use self::reclaiming::reclaim_garbage;
use self::reclaiming::{PassEnd, count_versions, defragment, facts_of};
use self::rule::{Facts, Load};
use crate::background::{CompactionReports, DiskJob, FailedCompaction, checkpoint};

/// How often the garbage, the quota and the free disk space are checked.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// Work that did not fit is retried after this pause even without more free space, since a reader may have held its
/// files. It takes at most 1/N of the time.
const FULL_DISK_RETRY: Duration = Duration::from_secs(5);
const RETRY_TIME_DIVISOR: u32 = 10;
/// After any other failure, and after work that has freed too little, only a compaction or a client starts more work
/// for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(300);
const COMPACTION_WAITS: &str =
    "a compaction waits for free disk space, so its history was not freed; free some disk space first";

/// The thread's nice value. At a lower priority, garbage collection would fall behind heavy writes.
const NICENESS: i32 = 3;

/// How often the feature level is checked, and the pause after a step of the conversion and after a failed one.
const LEVEL_POLL: Duration = Duration::from_millis(200);
const CONVERSION_PAUSE: Duration = Duration::from_millis(10);
const CONVERSION_RETRY: Duration = Duration::from_secs(10);

pub struct DiskParts {
    pub store: CurrentStore,
    pub sizes: DiskUsage,
    /// Knows the quota.
    pub admitter: Admitter,
    pub consensus: RaftHandle,
    /// Knows the feature level.
    pub members: Members,
    pub own_id: MemberId,
    pub jobs: Receiver<DiskJob>,
    pub compactions: CompactionQueue,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub durability: Receiver<()>,
    /// etcd's `--snapshot-count`.
    pub snapshot_entries: u64,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
    pub reports: CompactionReports,
    /// Pause between two batches of a compaction (etcd: --compaction-sleep-interval).
    pub compaction_pause: Duration,
}

/// Starts the disk thread and the checkpoint thread. Both end when the stop channel closes, the disk thread last.
pub fn start(parts: DiskParts) -> std::io::Result<JoinHandle<()>> {
    measure_near_quota(&parts);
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

/// A process knows no garbage until it has scanned the store. Near the quota, writes would wait for that scan, and might
/// time out, while the other members could take them.
fn measure_near_quota(parts: &DiskParts) {
    let store = parts.store.get();
    if facts_of(&store, parts.admitter.quota_bytes(), Load::Idle).may_count_garbage_against_quota() {
        info!("measuring the garbage before the member serves, since the store is near its quota");
        // After a failure the thread tries again, and reports it.
        store.measure_garbage().ok();
        parts.sizes.set_store_sizes(store.sizes());
    }
}

fn run(parts: &DiskParts) {
    throttle::lower_priority(NICENESS);
    let compacted_unix_ms = clock::unix_ms();
    let mut reclaimer = Reclaimer {
        parts,
        compaction: None,
        failure: None,
        seen_revision: parts.store.get().revision(),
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

/// Frees disk space: by a physical compaction, and then by the steps of the rule or by a defragmentation.
struct Reclaimer<'a> {
    parts: &'a DiskParts,
    /// The compaction that is due, or waits for free disk space.
    compaction: Option<Revision>,
    /// The failure of the last run.
    failure: Option<Failure>,
    /// The store's revision at the last poll, or when the last compaction began. A later one shows that clients write.
    seen_revision: Revision,
    /// The time of the last compaction, or of the start.
    compacted_unix_ms: u64,
    /// Whether that compaction was the first in its hour.
    is_first_of_hour: bool,
    /// The time of the last compaction with a hash.
    hashed_unix_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reclaim {
    /// What the rule finds due.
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
    fn compact(&mut self, mut to: Revision) {
        // The history of queued compactions counts against the quota. One at a time, a member might never catch up with
        // them. The newest removes it all, and only the hashes of the others are lost.
        if facts_of(&self.parts.store.get(), self.parts.admitter.quota_bytes(), Load::Idle).is_short_of_space() {
            let queue = self.parts.compactions.due();
            to = queue.try_iter().take(queue.len()).fold(to, Revision::max);
        }
        if to.0 > *self.parts.reports.compacted.borrow() {
            self.compaction = Some(to);
            let last_unix_ms = std::mem::replace(&mut self.compacted_unix_ms, clock::unix_ms());
            self.is_first_of_hour = hashing::is_first_of_hour(last_unix_ms, self.compacted_unix_ms);
            self.seen_revision = self.parts.store.get().revision();
            self.run_paced();
        }
    }

    fn run_paced(&mut self) {
        let (store, admitter) = (self.parts.store.get(), self.parts.admitter.clone());
        let (jobs, compactions) = (self.parts.jobs.clone(), self.parts.compactions.due().clone());
        let is_urgent = move || {
            // The repair of a value waits for this work too.
            let is_awaited = !jobs.is_empty() || !compactions.is_empty() || !store.corrupt_values().is_empty();
            is_awaited || facts_of(&store, admitter.quota_bytes(), Load::Idle).is_short_of_space()
        };
        // A failure is logged.
        pacing::paced(is_urgent, || self.run(Reclaim::AsNeeded).ok());
    }

    fn choose_hash(&self, store: &Store, to: Revision) -> CompactionHash {
        hashing::compaction_hash(HashFacts {
            versions: count_versions(store),
            covered_revisions: to.0.abs_diff(store.physically_compacted().0),
            revision: to.0.unsigned_abs(),
            has_peers: self.parts.members.count() > 1,
            has_older_peers: self.parts.members.level().require(Feature::SkippedHashes).is_err(),
            is_first_of_hour: self.is_first_of_hour,
            has_hash_of_minute: hashing::is_same_minute(self.hashed_unix_ms, self.compacted_unix_ms),
        })
    }

    /// Answers the clients that wait for the compaction. They can write into the freed space at once.
    fn report_compaction(&mut self) {
        self.parts.sizes.set_store_sizes(self.parts.store.get().sizes());
        if let Some(to) = self.compaction.take() {
            self.parts.reports.compacted.send_replace(to.0);
        }
    }

    fn poll(&mut self) {
        let store = self.parts.store.get();
        let revision = store.revision();
        let has_steps = || !rule::due_steps(&observe(self.parts, &store, self.seen_revision)).is_empty();
        // A Raft snapshot has brought another store, so what was found out about the last one no longer holds.
        let is_new_store = store.garbage().unscanned.is_none() && !*self.parts.reports.is_stalled.borrow();
        let is_due = match self.failure {
            _ if is_new_store => true,
            Some(Failure { needed_bytes: Some(bytes), since, pause }) => {
                since.elapsed() >= pause || store.check_free_space(bytes).is_ok()
            }
            Some(Failure { needed_bytes: None, since, pause }) => since.elapsed() >= pause && has_steps(),
            None => has_steps(),
        };
        if is_due {
            self.run_paced();
        }
        self.seen_revision = revision;
    }

    fn run(&mut self, extent: Reclaim) -> Result<(), Refusal> {
        // Work that nobody has asked for leaves the ballast alone: the program that fills the disk may still run.
        let is_requested = self.compaction.is_some() || extent == Reclaim::All;
        let (started, _claim) = (Stopwatch::start(), is_requested.then(ballast::claim));
        self.parts.reports.is_stalled.send_replace(false);
        let outcome = self.reclaim(extent);
        self.parts.reports.is_stalled.send_replace(outcome.is_err());
        // The quota check sees the freed space before the operator gets the response.
        self.parts.sizes.set_store_sizes(self.parts.store.get().sizes());
        let was_waiting = self.failure.take().is_some_and(|failure| failure.needed_bytes.is_some());
        let error = match outcome {
            Ok(PassEnd::Done) => return Ok(()),
            Ok(PassEnd::Stuck) => {
                self.failure = Some(Failure { needed_bytes: None, since: Stopwatch::start(), pause: FAILURE_PAUSE });
                return Ok(());
            }
            Err(error) => error,
        };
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

    fn reclaim(&mut self, extent: Reclaim) -> Result<PassEnd, StorageError> {
        let (parts, store) = (self.parts, self.parts.store.get());
        if let Some(to) = self.compaction {
            let hash = self.choose_hash(&store, to);
            let compacted = compact(parts, to, hash).or_else(|error| match error {
                // What the compaction has removed so far may free disk space for the rest, even if some garbage stays.
                StorageError::NoSpace { .. } => {
                    defragment(&store).ok();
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
                    parts.reports.last_failure.send_replace(Some(FailedCompaction { to, cause: error.to_string() }));
                    self.compaction = None;
                    return Err(error);
                }
            }
        }
        if extent == Reclaim::All {
            self.report_compaction();
            return defragment(&store).map(|()| PassEnd::Done);
        }
        let seen_revision = self.seen_revision;
        let outcome = reclaiming::run_pass(&store, &|| observe(parts, &store, seen_revision), &mut |step, facts| {
            if !rule::delays_reply(step, facts) {
                self.report_compaction();
            }
        });
        self.report_compaction();
        outcome
    }
}

/// The facts for the rule. Clients count as writing if the store has passed `seen_revision`.
fn observe(parts: &DiskParts, store: &Store, seen_revision: Revision) -> Facts {
    let mut load = Load::Idle;
    if store.revision() != seen_revision {
        let members = parts.members.list();
        let rank = members.iter().filter(|member| member.id < parts.own_id).count();
        load = rule::turn(rank as u64, members.len() as u64, clock::unix_ms());
    }
    facts_of(store, parts.admitter.quota_bytes(), load)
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
            // A Raft snapshot may bring another store.
            Ok(Conversion::Done) => return SPACE_POLL,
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
