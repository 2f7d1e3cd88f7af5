//! Background jobs: the work that a member does on its own, in parallel with requests.
//!
//! - Threads: [`timers`] (lease expiry, scheduled compactions, stuck commits), [`space`] (free disk space and the
//!   ballast), [`disk`] (physical compaction and defragmentation), `checkpoint` (syncs the store, and checkpoints the
//!   key index) and [`scrub`] (verifies this member's tables).
//! - Jobs on the [`scheduler`]: the comparison of the members, and those of [`kuorum_policy::jobs`].
//!
//! No job changes replicated state directly. Each proposes a Raft entry instead.

mod checkpoint;
pub mod disk;
mod final_size;
pub mod scheduler;
pub mod scrub;
pub mod space;
pub mod timers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, Sender};
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;
use tokio::sync::{oneshot, watch};

use self::final_size::SizeFacts;

/// How many defragmentations may wait for the disk thread. Further ones are refused.
const JOBS_MAX: usize = 16;

/// Work of the disk thread for which a client waits.
pub enum DiskJob {
    /// Rewrites the store without its dead records. The sender gets the outcome.
    Defragment(oneshot::Sender<Result<(), Refusal>>, DefragGuard),
}

/// Counts a queued or running defragmentation, even after its client has disconnected.
pub struct DefragGuard(Arc<AtomicUsize>);

impl Drop for DefragGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A physical compaction that has failed, and is not retried before the next one.
#[derive(Clone)]
pub struct FailedCompaction {
    pub to: Revision,
    pub cause: String,
}

/// The channels on which the disk thread reports the ends of physical compactions.
pub struct CompactionReports {
    /// The revision up to which the store is physically compacted.
    pub compacted: watch::Sender<i64>,
    pub last_failure: watch::Sender<Option<FailedCompaction>>,
    /// Whether the thread has failed to free space, and rests until a retry.
    pub is_stalled: watch::Sender<bool>,
}

/// The handle through which request handlers reach the disk thread. Cheap to clone.
#[derive(Clone)]
pub struct DiskHandle {
    jobs: Sender<DiskJob>,
    /// The revision up to which the store is physically compacted.
    compacted: watch::Receiver<i64>,
    last_failure: watch::Receiver<Option<FailedCompaction>>,
    is_stalled: watch::Receiver<bool>,
    /// The number of queued or running defragmentations.
    defragmenting: Arc<AtomicUsize>,
}

impl DiskHandle {
    /// Returns the handle and the disk thread's ends: its job queue, and the channels for its reports.
    pub fn with_queue() -> (Self, Receiver<DiskJob>, CompactionReports) {
        let (jobs, queue) = crossbeam_channel::bounded(JOBS_MAX);
        let (compacted_sender, compacted) = watch::channel(0);
        let (failure_sender, last_failure) = watch::channel(None);
        let (stall_sender, is_stalled) = watch::channel(false);
        let reports =
            CompactionReports { compacted: compacted_sender, last_failure: failure_sender, is_stalled: stall_sender };
        (Self { jobs, compacted, last_failure, is_stalled, defragmenting: Arc::default() }, queue, reports)
    }

    /// Defragments the store while it serves.
    ///
    /// # Errors
    /// `TooManyRequests` if [`JOBS_MAX`] jobs are queued, `Stopped` during shutdown, and storage errors.
    pub async fn defragment(&self) -> Result<(), Refusal> {
        let (done, outcome) = oneshot::channel();
        self.defragmenting.fetch_add(1, Ordering::Relaxed);
        let job = DiskJob::Defragment(done, DefragGuard(Arc::clone(&self.defragmenting)));
        self.jobs.try_send(job).map_err(|_| Refusal::TooManyRequests(Limit::Jobs))?;
        outcome.await.map_err(|_| Refusal::Stopped)?
    }

    /// Whether a defragmentation is queued or running.
    pub fn is_defragmenting(&self) -> bool {
        self.defragmenting.load(Ordering::Relaxed) > 0
    }

    /// The revision up to which the store is physically compacted.
    pub fn compacted(&self) -> watch::Receiver<i64> {
        self.compacted.clone()
    }

    /// Whether the size of the store is final, and does not just wait for the disk thread to count garbage.
    pub fn has_final_size(&self, store: &Store) -> bool {
        let finished = Revision(*self.compacted.borrow());
        let failed = self.last_failure.borrow().as_ref().map(|failure| failure.to);
        let facts = SizeFacts {
            compacted: store.compacted(),
            handled: failed.map_or(finished, |failed| failed.max(finished)),
            is_scanned: store.garbage().unscanned.is_some(),
            is_stalled: *self.is_stalled.borrow(),
        };
        facts.is_final()
    }

    /// Resolves once the store is physically compacted to this revision or a later one.
    ///
    /// # Errors
    /// `Internal` if such a compaction has failed, and `Stopped` during shutdown.
    pub async fn wait_for_compaction(&self, revision: Revision) -> Result<(), Refusal> {
        let mut compacted = self.compacted.clone();
        let mut last_failure = self.last_failure.clone();
        loop {
            if *compacted.borrow_and_update() >= revision.0 {
                return Ok(());
            }
            if let Some(FailedCompaction { to, cause }) = &*last_failure.borrow_and_update()
                && *to >= revision
            {
                return Err(Refusal::Internal(format!(
                    "the history is compacted, but this member could not free its space; the next compaction retries \
                     that: {cause}"
                )));
            }
            let changed = tokio::select! {
                changed = compacted.changed() => changed,
                changed = last_failure.changed() => changed,
            };
            changed.map_err(|_| Refusal::Stopped)?;
        }
    }
}
