//! Background jobs: the work that a member does on its own, in parallel with requests.
//!
//! - Threads: [`clock`] (lease expiry, scheduled compactions, free disk space, stuck commits), [`disk`] (physical compaction and
//!   defragmentation), `keeping` (syncs the store, and checkpoints the key index), [`preparation`] (compiles and starts loaded
//!   plugins) and [`scrub`] (verifies this member's tables).
//! - Jobs on the [`scheduler`]: [`planning`] (executes the plans of compaction plugins), [`quota`] (proposes the decisions of
//!   quota plugins) and [`corruption`] (compares the members' hashes).
//!
//! No job changes replicated state directly. Each proposes a Raft entry instead.

mod asking;
pub mod clock;
pub mod corruption;
pub mod disk;
mod keeping;
pub mod planning;
pub mod preparation;
pub mod quota;
pub mod scheduler;
pub mod scrub;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, Sender};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;
use tokio::sync::{oneshot, watch};

/// How many defragmentations may wait for the disk thread. Further ones are refused.
const JOBS_MAX: usize = 16;

/// Work of the disk thread for which a client waits.
pub enum Job {
    /// Rewrites the store without its dead rows. The sender gets the outcome.
    Defragment(oneshot::Sender<Result<(), Refusal>>, Defragmenting),
}

/// Counts a queued or running defragmentation, even after its client has disconnected.
pub struct Defragmenting(Arc<AtomicUsize>);

impl Defragmenting {
    fn begin(count: &Arc<AtomicUsize>) -> Defragmenting {
        count.fetch_add(1, Ordering::Relaxed);
        Defragmenting(Arc::clone(count))
    }
}

impl Drop for Defragmenting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The handle through which request handlers reach the disk thread. Cheap to clone.
#[derive(Clone)]
pub struct Upkeep {
    jobs: Sender<Job>,
    /// The revision up to which the store is physically compacted.
    compacted: watch::Receiver<i64>,
    /// The number of queued or running defragmentations.
    defragmenting: Arc<AtomicUsize>,
}

impl Upkeep {
    /// Returns the handle and the disk thread's ends: its job queue, and the sender that reports finished compactions.
    pub fn with_queue() -> (Upkeep, Receiver<Job>, watch::Sender<i64>) {
        let (jobs, queue) = crossbeam_channel::bounded(JOBS_MAX);
        let (tell, compacted) = watch::channel(0);
        (Upkeep { jobs, compacted, defragmenting: Arc::default() }, queue, tell)
    }

    /// Defragments the store while it serves.
    ///
    /// # Errors
    /// `TooManyRequests` if [`JOBS_MAX`] jobs are queued, `Stopped` during shutdown, and storage errors.
    pub async fn defragment(&self) -> Result<(), Refusal> {
        let (done, answer) = oneshot::channel();
        let job = Job::Defragment(done, Defragmenting::begin(&self.defragmenting));
        self.jobs.try_send(job).map_err(|_| Refusal::TooManyRequests)?;
        answer.await.map_err(|_| Refusal::Stopped)?
    }

    /// Whether a defragmentation is queued or running.
    pub fn is_defragmenting(&self) -> bool {
        self.defragmenting.load(Ordering::Relaxed) > 0
    }

    /// The revision up to which the store is physically compacted.
    pub(crate) fn compacted_to(&self) -> Revision {
        Revision(*self.compacted.borrow())
    }

    /// Resolves once the store is physically compacted to this revision or a later one.
    pub async fn compaction_done(&self, revision: Revision) -> Result<(), Refusal> {
        let mut compacted = self.compacted.clone();
        match compacted.wait_for(|done| *done >= revision.0).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Refusal::Stopped),
        }
    }
}
