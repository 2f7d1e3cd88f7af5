//! The follower's background thread: compacts the copy, checkpoints its index, and compares its hash with etcd's.
//!
//! A takeover does not wait for this thread. It ends after the work at hand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use kuorum_base::clock::{Stopwatch, throttle};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_maintenance::background::disk::reclaim_garbage;
use kuorum_member::follower::Hashes;
use kuorum_snapshot::LiveDatabase;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{ReadError, Store};
use kuorum_store::storage::StorageError;

use super::status::HashComparison;

const TICK: Duration = Duration::from_millis(100);
/// The pause between two comparisons. Each reads the whole store and etcd's whole database, and that takes at most 1/N
/// of the time.
const HASH_INTERVAL_MIN: Duration = Duration::from_secs(10);
const HASH_TIME_DIVISOR: u32 = 50;
/// The same after a comparison that did not find them equal.
const HASH_RETRY_MIN: Duration = Duration::from_millis(100);
const HASH_RETRY_DIVISOR: u32 = 2;
/// The comparisons in a row that may give no verdict before that is reported.
const UNDECIDED_MAX: u32 = 20;
/// The changes after which the index is checkpointed, as in a member.
const INDEX_CHANGES_MAX: u64 = 500_000;

pub(super) struct Maintenance {
    /// Dropping it ends the thread.
    stop: Sender<()>,
    hashes: Receiver<HashComparison>,
    may_hash: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

struct MaintenanceThread {
    store: Store,
    quota_bytes: Option<u64>,
    compaction_pause: Duration,
    database: LiveDatabase,
    stopped: Receiver<()>,
    hashes: Sender<HashComparison>,
    may_hash: Arc<AtomicBool>,
}

impl Maintenance {
    pub(super) fn new(config: &Config, store: Store, database: LiveDatabase) -> Result<Self> {
        let ((stop, stopped), (found, hashes)) = (bounded(0), bounded(1));
        let may_hash = Arc::new(AtomicBool::new(false));
        let maintenance = MaintenanceThread {
            store,
            quota_bytes: config.limits.quota_bytes,
            compaction_pause: config.compaction.pause,
            database,
            stopped,
            hashes: found,
            may_hash: Arc::clone(&may_hash),
        };
        let thread = thread::Builder::new().name("follow-compact".into()).spawn(move || maintenance.run())?;
        Ok(Self { stop, hashes, may_hash, thread })
    }

    /// Hashes can be compared only while the copy has caught up: etcd may have compacted an older revision.
    pub(super) fn allow_hashes(&self, is_allowed: bool) {
        self.may_hash.store(is_allowed, Ordering::Relaxed);
    }

    /// The result of a new comparison, and its revision.
    pub(super) fn take_hashes(&self) -> Option<HashComparison> {
        self.hashes.try_recv().ok()
    }

    /// Waits for the thread, which then no longer holds the store.
    pub(super) fn stop(self) {
        drop((self.stop, self.hashes));
        crate::server::join(self.thread);
    }
}

impl MaintenanceThread {
    fn run(self) {
        throttle::lower_priority(throttle::NICENESS);
        let (mut hashed, mut pause, mut undecided) = (Stopwatch::start(), Duration::ZERO, 0);
        let (mut last_warning, mut has_failed) = (String::new(), false);
        while self.stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            if self.may_hash.load(Ordering::Relaxed) && hashed.elapsed() >= pause {
                let (begun, revision) = (Stopwatch::start(), self.store.revision());
                let found = match self.compare_hashes(revision) {
                    _ if self.is_stopped() => return,
                    Ok(None) if undecided == UNDECIDED_MAX => Err(anyhow!("etcd compacts during each comparison")),
                    found => found,
                };
                let found = found.unwrap_or_else(|error| {
                    warn!("the hashes can't be compared", error = format!("{error:#}"));
                    Some(Hashes::Unavailable)
                });
                undecided = if found.is_none() { undecided + 1 } else { 0 };
                pause = match found {
                    Some(Hashes::Agree) => HASH_INTERVAL_MIN.max(HASH_TIME_DIVISOR * begun.elapsed()),
                    // The first failure may be caused by a brief overload.
                    Some(Hashes::Unavailable) if has_failed => {
                        HASH_INTERVAL_MIN.max(HASH_RETRY_DIVISOR * begun.elapsed())
                    }
                    Some(_) | None => HASH_RETRY_MIN.max(HASH_RETRY_DIVISOR * begun.elapsed()),
                };
                (hashed, has_failed) = (Stopwatch::start(), found == Some(Hashes::Unavailable));
                if found.is_some_and(|hashes| self.hashes.send(HashComparison { hashes, revision }).is_err()) {
                    return;
                }
            }
            let warning = self.maintain().err().map(|error| error.to_string()).unwrap_or_default();
            if !warning.is_empty() && warning != last_warning {
                warn!("the copy of etcd's data can't be compacted or checkpointed", error = warning.clone());
            }
            last_warning = warning;
        }
    }

    fn is_stopped(&self) -> bool {
        self.stopped.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn maintain(&self) -> Result<(), StorageError> {
        let store = &self.store;
        let removed = store.compact_physically(store.compacted(), &mut || thread::sleep(self.compaction_pause))?;
        // The member must not begin above its quota.
        if removed.records_removed > 0 {
            reclaim_garbage(store, self.quota_bytes)?;
        }
        if store.changes_since_checkpoint() >= INDEX_CHANGES_MAX || store.checkpointed() == Revision(0) {
            store.checkpoint_index()?;
        }
        Ok(())
    }

    /// Returns `None` if a compaction keeps the hashes from being comparable.
    fn compare_hashes(&self, revision: Revision) -> Result<Option<Hashes>> {
        let compacted = self.store.compacted();
        // For the compacted revision the store has the hash of that compaction. 0 stands for the current one.
        let at = if revision == compacted { 0 } else { revision.0 };
        let (own, etcd) = thread::scope(|scope| {
            let own =
                thread::Builder::new().name("follow-hash".into()).spawn_scoped(scope, || self.store.hash_once(at))?;
            let etcd = self.database.hash(revision, compacted, &|| !self.is_stopped());
            anyhow::Ok((own.join().expect("a panic ends the process"), etcd))
        })?;
        let own = match own {
            Err(ReadError::Refused(_)) => None,
            own => own?.filter(|own| (own.hash_revision, own.compact_revision) == (revision.0, compacted.0)),
        };
        Ok(own.zip(etcd?).map(|(own, etcd)| if own.hash == etcd { Hashes::Agree } else { Hashes::Differ }))
    }
}
