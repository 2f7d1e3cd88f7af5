//! Chooses where a read runs, so that it does not delay other clients.
//!
//! A read starts on the I/O worker. If it exceeds a small limit, it restarts in the medium thread pool (see
//! [`super::thread_pool`]). If it exceeds that pool's limit too, it restarts in the pool for long reads. The same
//! thread encodes the result, once the budget has capacity for it.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::budget::{BudgetUse, Reservation};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::{ReadBudget, ReadError, Store};
use kuorum_store::storage::StorageError;
use parking_lot::Mutex;

use super::caller::Caller;
use super::encoded::MESSAGE_BYTES_MAX;
use super::thread_pool::JobOwner;
use super::{Node, Result, refusal_of};

/// The limits of a read on an I/O worker: half a millisecond, twenty times the cost of moving to a pool.
pub(super) const INLINE_LIMITS: ReadBudget =
    ReadBudget { keys: 1_000, bytes: 512 << 10, allows_scans: false, ..ReadBudget::UNBOUNDED };
/// The limits of a read in the medium pool: about twenty milliseconds.
pub(super) const MEDIUM_LIMITS: ReadBudget = ReadBudget { keys: 65_536, bytes: 8 << 20, ..ReadBudget::UNBOUNDED };
/// The initial result limit of a long read. A read that exceeds it restarts with [`GROWTH`] times as much.
const RESULT_BYTES_FIRST: usize = 64 << 20;
const GROWTH: usize = 4;
/// If a result may be larger than this, it is measured before the read restarts. So a refusal takes little memory.
const UNMEASURED_BYTES_MAX: usize = 256 << 20;
/// Encoding makes a second copy of the result.
const COPIES: usize = 2;

/// A read of the store. It may run several times, each time within the limits of a meter.
pub(super) trait StoreRead: Send + Sync + 'static {
    type Found: Send + 'static;
    /// The limit on the result, in bytes of memory.
    const RESULT_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

    /// # Errors
    /// `OverBudget` or `ResultTooLarge` when the meter is exhausted.
    fn read(&self, store: &Store, meter: &mut ReadBudget) -> Result<Self::Found, ReadError>;

    /// Whether the result counts against the budget.
    fn is_counted(found: &Self::Found) -> bool;
}

/// Runs a read whose whole result is in memory at once.
pub(super) async fn read<R: StoreRead>(node: &Node, caller: &Arc<Caller>, read: R) -> Result<R::Found> {
    if let Some(found) = inline(node, caller, &read).await? {
        return Ok(found);
    }
    let read = Arc::new(read);
    match medium(node, caller, &read).await? {
        Some(found) => Ok(found),
        None => Box::pin(long(node, caller, read)).await,
    }
}

/// Runs a read on the I/O worker. `None` if it needs a thread pool.
pub(super) async fn inline<R: StoreRead>(node: &Node, caller: &Caller, read: &R) -> Result<Option<R::Found>> {
    while !caller.is_busy() {
        let was_full = node.budget.is_full(BudgetUse::SmallResponse);
        let mut meter = INLINE_LIMITS;
        let found = read.read(&node.store.get(), &mut meter);
        caller.record_read(INLINE_LIMITS.keys - meter.keys, INLINE_LIMITS.bytes - meter.bytes);
        if matches!(found, Err(ReadError::Storage(StorageError::CorruptValue(_)))) {
            // A thread of a pool may wait for a peer's copy.
            break;
        }
        let found = unless_large(found)?;
        if !was_full || !found.as_ref().is_some_and(R::is_counted) {
            return Ok(found);
        }
        // Only the smallest responses bypass the budget. Drop this one, and retry when there is capacity.
        drop(found);
        node.wait_for_budget(BudgetUse::SmallResponse).await?;
    }
    Ok(None)
}

/// Runs a read in the medium pool. `None` if it is too long for that.
pub(super) async fn medium<R: StoreRead>(node: &Node, caller: &Caller, read: &Arc<R>) -> Result<Option<R::Found>> {
    let (store, read) = (node.store.get(), Arc::clone(read));
    let read = move || read.read(&store, &mut MEDIUM_LIMITS.clone());
    unless_large(run_with_budget(node, BudgetUse::LargeResponse, caller, node.request_timeout, read).await?)
}

fn unless_large<T>(found: Result<T, ReadError>) -> Result<Option<T>> {
    match found {
        Err(ReadError::OverBudget) => Ok(None),
        found => found.map(Some).map_err(refusal_of),
    }
}

/// Runs a read in the long pool, with no limit on the keys that it visits. Its result may take a quarter of the budget.
pub(super) async fn long<R: StoreRead>(node: &Node, caller: &Caller, read: Arc<R>) -> Result<R::Found> {
    // Leaves part of the budget for large responses to others.
    let bytes_max = (node.budget.limit(BudgetUse::Events) / COPIES).min(R::RESULT_BYTES_MAX);
    // Starts below the maximum, so that on a small machine one slow client does not block the others.
    let mut result_bytes = RESULT_BYTES_FIRST.min(bytes_max / 2);
    let mut needs_measuring = bytes_max > UNMEASURED_BYTES_MAX;
    loop {
        let (store, attempt) = (node.store.get(), Arc::clone(&read));
        let attempt = move || attempt.read(&store, &mut ReadBudget { result_bytes, ..ReadBudget::UNBOUNDED });
        // Reserves both copies up front. A read that needs more releases everything first, so reads cannot deadlock.
        match run_with_reservation(node, caller, result_bytes * COPIES, attempt).await? {
            Err(ReadError::ResultTooLarge) if result_bytes < bytes_max => {}
            found => return found.map_err(refusal_of),
        }
        result_bytes = result_bytes.saturating_mul(GROWTH).min(bytes_max);
        if needs_measuring {
            needs_measuring = false;
            result_bytes = result_bytes.max(measure(node, caller, Arc::clone(&read), bytes_max).await?);
        }
    }
}

/// Runs a read in the long pool without keeping its result. Returns a lower bound of the result's size.
///
/// # Errors
/// `ResponseTooLarge` if the result exceeds `bytes_max`.
async fn measure<R: StoreRead>(node: &Node, caller: &Caller, read: Arc<R>, bytes_max: usize) -> Result<usize> {
    let store = node.store.get();
    let measure = move || {
        let mut meter = ReadBudget { result_bytes: bytes_max, keeps_results: false, ..ReadBudget::UNBOUNDED };
        read.read(&store, &mut meter).map(|_| bytes_max - meter.result_bytes)
    };
    node.pools.long.run(JobOwner::of(node, caller), measure).await?.map_err(refusal_of)
}

/// Runs a job in the long pool, with a reservation in the budget. The job reserves when its turn comes. If there is no
/// capacity then, or others wait for some, it takes its turn in that wait, and is queued again with its reservation.
async fn run_with_reservation<T: Send + 'static>(
    node: &Node,
    caller: &Caller,
    bytes: usize,
    work: impl Fn() -> T + Clone + Send + 'static,
) -> Result<T> {
    let owner = JobOwner::of(node, caller);
    let (budget, attempt) = (node.budget.clone(), work.clone());
    let attempt = move || budget.try_reserve_in_turn(bytes).map(|_reservation| attempt());
    if let Some(done) = node.pools.long.run(owner.clone(), attempt).await? {
        return Ok(done);
    }
    let reserve = async {
        let _turn = node.pools.reservation_turn.lock(owner.clone()).await?;
        Ok::<_, Refusal>(node.budget.reserve_large(bytes).await)
    };
    let reservation =
        tokio::time::timeout(node.request_timeout, reserve).await.map_err(|_| Refusal::BudgetExhausted)??;
    let queued = QueuedReservation(Arc::new(Mutex::new(Some(reservation))));
    let held = Arc::clone(&queued.0);
    let work = move || {
        let _reservation = held.lock().take();
        work()
    };
    node.pools.long.run(owner, work).await
}

/// The reservation of a queued job. It is released at once if the job is canceled.
struct QueuedReservation(Arc<Mutex<Option<Reservation>>>);

impl Drop for QueuedReservation {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

/// Runs a job in the medium pool, once the budget has capacity for its result. Waits at most `timeout` for that. So
/// memory exceeds the budget by at most one result per pool thread.
pub(super) async fn run_with_budget<T: Send + 'static>(
    node: &Node,
    purpose: BudgetUse,
    caller: &Caller,
    timeout: Duration,
    work: impl Fn() -> T + Send + Sync + 'static,
) -> Result<T> {
    let work = Arc::new(work);
    loop {
        let capacity = tokio::time::timeout(timeout, node.budget.wait_for_capacity(purpose));
        capacity.await.map_err(|_| Refusal::BudgetExhausted)?;
        let (budget, work) = (node.budget.clone(), Arc::clone(&work));
        let begin = move || (!budget.is_full(purpose)).then(|| work());
        if let Some(done) = node.pools.medium.run(JobOwner::of(node, caller), begin).await? {
            return Ok(done);
        }
    }
}
