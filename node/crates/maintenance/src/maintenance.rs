//! Upkeep: what a member does by itself, beside serving requests.
//!
//! Each thread has one concern:
//!
//! ```text
//!   clock         leases that ran out, compactions that are due, room on the disk, a commit that hangs
//!   disk          long work on the store: carries out compactions, defragments
//!   keeping       makes the store durable, and saves the key index for the next start
//!   preparation   makes plugins ready that were loaded
//!   planning      asks plugins what to compact and whom to defragment (see `asking`)
//!   quota         asks plugins how full the cluster is (see `asking`)
//!   corruption    compares the data of the members
//!   scrub         looks for damage in the tables of this member
//! ```
//!
//! No thread changes the replicated state itself. Each proposes an entry of the log instead.

mod asking;
pub mod clock;
pub mod corruption;
pub mod disk;
mod keeping;
pub mod planning;
pub mod preparation;
pub mod quota;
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

/// Counts a defragmentation that waits or is under way, even after its client has gone.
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

/// The way from request handlers to the upkeep. Cheap to clone.
#[derive(Clone)]
pub struct Upkeep {
    jobs: Sender<Job>,
    /// The revision up to which compactions have been carried out on disk.
    compacted: watch::Receiver<i64>,
    /// How many defragmentations wait or are under way.
    defragmenting: Arc<AtomicUsize>,
}

impl Upkeep {
    /// Makes both ends: one for the handlers, and for the disk thread its jobs and the place to report compactions.
    pub fn with_queue() -> (Upkeep, Receiver<Job>, watch::Sender<i64>) {
        let (jobs, queue) = crossbeam_channel::bounded(JOBS_MAX);
        let (tell, compacted) = watch::channel(0);
        (Upkeep { jobs, compacted, defragmenting: Arc::default() }, queue, tell)
    }

    /// Defragments the store while it serves.
    ///
    /// # Errors
    /// `TooManyRequests` when [`JOBS_MAX`] wait already, `Stopped` when the node stops, and failures of the store.
    pub async fn defragment(&self) -> Result<(), Refusal> {
        let (done, answer) = oneshot::channel();
        let job = Job::Defragment(done, Defragmenting::begin(&self.defragmenting));
        self.jobs.try_send(job).map_err(|_| Refusal::TooManyRequests)?;
        answer.await.map_err(|_| Refusal::Stopped)?
    }

    /// Whether a defragmentation waits or is under way.
    pub fn is_defragmenting(&self) -> bool {
        self.defragmenting.load(Ordering::Relaxed) > 0
    }

    /// The revision up to which compactions have been carried out on disk.
    pub(crate) fn compacted_to(&self) -> Revision {
        Revision(*self.compacted.borrow())
    }

    /// Resolves once the compaction to this revision, or a later one, is carried out on disk.
    pub async fn compaction_done(&self, revision: Revision) -> Result<(), Refusal> {
        let mut compacted = self.compacted.clone();
        match compacted.wait_for(|done| *done >= revision.0).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Refusal::Stopped),
        }
    }
}
