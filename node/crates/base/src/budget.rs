//! One memory budget for everything that is buffered for clients: responses that are being read or sent, and watch
//! events in outboxes.
//!
//! All parts of the node share one [`Budget`]. Code that produces bytes for a client reserves capacity for them until
//! they are sent. Uses that can wait yield first, because each [`BudgetUse`] may fill the budget only up to its own
//! limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};

/// The purpose of a reservation. Later variants may fill the budget further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BudgetUse {
    /// Watch events. Without capacity a watcher falls behind and catches up from the store later.
    Events,
    /// A large response. It waits for capacity or is refused.
    LargeResponse,
    /// A small response. It may use all of the budget.
    SmallResponse,
    /// A response of the metrics endpoint. It has extra capacity, so that operators can diagnose an exhausted budget.
    MetricsScrape,
}

/// A shared handle to the budget. Cheap to clone.
#[derive(Clone)]
pub struct Budget(Arc<BudgetState>);

struct BudgetState {
    bytes_max: usize,
    reserved: AtomicUsize,
    /// The number of tasks that wait for capacity. While it is 0, a release wakes no task.
    waiting: AtomicUsize,
    /// Wakes tasks that wait for capacity for large responses. Each task wakes the next.
    large: Notify,
    /// Wakes tasks that wait for capacity for other uses. Each task wakes the next.
    others: Notify,
    /// Wakes the task that waits in `reserve_large`. Only one task waits here; the others queue on `reserver_queue`.
    reserver: Notify,
    reserver_queue: Semaphore,
    /// How often a task found no capacity.
    shortages: AtomicUsize,
}

impl Budget {
    pub fn new(bytes_max: usize) -> Self {
        let [reserved, waiting, shortages] = [const { AtomicUsize::new(0) }; 3];
        let [large, others, reserver] = [const { Notify::const_new() }; 3];
        let reserver_queue = Semaphore::new(1);
        let state = BudgetState { bytes_max, reserved, waiting, large, others, reserver, reserver_queue, shortages };
        Self(Arc::new(state))
    }

    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    pub fn reserved_bytes(&self) -> usize {
        self.0.reserved.load(SeqCst)
    }

    /// The total of reserved bytes at which this use gets no more capacity.
    pub fn limit(&self, purpose: BudgetUse) -> usize {
        match purpose {
            BudgetUse::Events => self.0.bytes_max / 2,
            BudgetUse::LargeResponse => self.0.bytes_max / 4 * 3,
            BudgetUse::SmallResponse => self.0.bytes_max,
            BudgetUse::MetricsScrape => self.0.bytes_max.saturating_add(self.0.bytes_max / 8),
        }
    }

    /// Reserves capacity if there is enough.
    pub fn try_reserve(&self, purpose: BudgetUse, bytes: usize) -> Option<Reservation> {
        let limit = self.limit(purpose);
        let fits = |reserved: usize| reserved.checked_add(bytes).filter(|sum| *sum <= limit);
        if self.0.reserved.try_update(SeqCst, SeqCst, fits).is_err() {
            self.0.shortages.fetch_add(1, SeqCst);
            return None;
        }
        Some(Reservation { budget: self.clone(), bytes })
    }

    /// Like [`Budget::try_reserve`] for a large response, but fails while others wait. A run of small reservations
    /// would otherwise keep a larger one from ever fitting.
    pub fn try_reserve_in_turn(&self, bytes: usize) -> Option<Reservation> {
        if self.has_waiters() { None } else { self.try_reserve(BudgetUse::LargeResponse, bytes) }
    }

    /// Reserves capacity for bytes that exist already, even beyond the budget.
    pub fn reserve(&self, bytes: usize) -> Reservation {
        self.0.reserved.fetch_add(bytes, SeqCst);
        Reservation { budget: self.clone(), bytes }
    }

    /// Counts these bytes against the budget until their last clone is dropped.
    pub fn track(&self, bytes: Bytes) -> Bytes {
        self.reserve(bytes.len()).attach(bytes)
    }

    pub fn is_full(&self, purpose: BudgetUse) -> bool {
        self.reserved_bytes() >= self.limit(purpose)
    }

    /// Waits until there is any capacity for this use. Tasks are served first in, first out.
    pub async fn wait_for_capacity(&self, purpose: BudgetUse) {
        if !self.is_full(purpose) {
            return;
        }
        self.0.shortages.fetch_add(1, SeqCst);
        let _waiting = WaiterGuard::new(self);
        let freed = if purpose == BudgetUse::LargeResponse { &self.0.large } else { &self.0.others };
        while self.is_full(purpose) {
            freed.notified().await;
        }
        freed.notify_one();
    }

    /// Waits for capacity for a large response of this size, and reserves it. Never returns if the size exceeds the
    /// limit of [`BudgetUse::LargeResponse`].
    pub async fn reserve_large(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.try_reserve(BudgetUse::LargeResponse, bytes) {
            return reservation;
        }
        let _waiting = WaiterGuard::new(self);
        let _turn = self.0.reserver_queue.acquire().await.expect("the semaphore is never closed");
        loop {
            match self.try_reserve(BudgetUse::LargeResponse, bytes) {
                Some(reservation) => return reservation,
                None => self.0.reserver.notified().await,
            }
        }
    }

    /// How often a task has found no capacity. Compare two values to learn whether the budget was exhausted in between.
    pub fn shortages(&self) -> usize {
        self.0.shortages.load(SeqCst)
    }

    pub fn has_waiters(&self) -> bool {
        self.0.waiting.load(SeqCst) > 0
    }

    fn release(&self, bytes: usize) {
        self.0.reserved.fetch_sub(bytes, SeqCst);
        if self.0.waiting.load(SeqCst) == 0 {
            return;
        }
        self.0.reserver.notify_one();
        for (purpose, freed) in [(BudgetUse::LargeResponse, &self.0.large), (BudgetUse::SmallResponse, &self.0.others)]
        {
            if !self.is_full(purpose) {
                freed.notify_one();
            }
        }
    }
}

/// Counts one waiting task until it is dropped.
struct WaiterGuard<'a>(&'a Budget);

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl WaiterGuard<'_> {
    fn new(budget: &Budget) -> WaiterGuard<'_> {
        budget.0.waiting.fetch_add(1, SeqCst);
        WaiterGuard(budget)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.0.waiting.fetch_sub(1, SeqCst);
    }
}

/// Reserved capacity of the budget. Dropping it releases the capacity.
#[must_use]
pub struct Reservation {
    budget: Budget,
    bytes: usize,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the reservation until the last clone of these bytes is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }

    /// Splits off a part of the reservation, or all of it if it is smaller.
    pub fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { budget: self.budget.clone(), bytes }
    }

    /// Reserves this many more bytes if there is capacity. Returns whether it did.
    pub fn try_grow(&mut self, purpose: BudgetUse, bytes: usize) -> bool {
        let more = self.budget.try_reserve(purpose, bytes);
        let grew = more.is_some();
        // `more` keeps no bytes, so dropping it frees nothing.
        self.bytes += more.map_or(0, |mut more| std::mem::take(&mut more.bytes));
        grew
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.release(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn uses_that_can_wait_are_refused_first() {
        let budget = Budget::new(100);
        let held = budget.try_reserve(BudgetUse::Events, 50).unwrap();
        assert!(budget.try_reserve(BudgetUse::Events, 1).is_none());
        let more = budget.try_reserve(BudgetUse::LargeResponse, 25).unwrap();
        assert!(budget.try_reserve(BudgetUse::LargeResponse, 1).is_none());
        let small = budget.try_reserve(BudgetUse::SmallResponse, 25).unwrap();
        assert!(budget.try_reserve(BudgetUse::SmallResponse, 1).is_none());
        assert!(budget.try_reserve(BudgetUse::SmallResponse, usize::MAX).is_none());
        drop((held, more, small));
        assert_eq!(budget.reserved_bytes(), 0);
    }

    #[test]
    fn a_reservation_grows_up_to_its_limit() {
        let budget = Budget::new(100);
        let mut held = budget.try_reserve(BudgetUse::Events, 10).unwrap();
        assert!(held.try_grow(BudgetUse::Events, 40) && !held.try_grow(BudgetUse::Events, 1));
        assert_eq!((held.bytes(), budget.reserved_bytes()), (50, 50));
        drop(held);
        assert_eq!(budget.reserved_bytes(), 0);
    }

    #[test]
    fn large_reservations_are_granted_whole_and_in_order() {
        let budget = Budget::new(100);
        let [first, second] = [budget.reserve(50), budget.reserve(20)];
        let mut reserver = Box::pin(budget.reserve_large(70));
        let mut less = Box::pin(budget.reserve_large(30));
        assert!(reserver.as_mut().now_or_never().is_none() && less.as_mut().now_or_never().is_none());
        drop(first);
        assert!(reserver.as_mut().now_or_never().is_none() && less.as_mut().now_or_never().is_none());
        drop(second);
        let held = reserver.now_or_never().unwrap();
        assert_eq!((held.bytes(), budget.reserved_bytes()), (70, 70));
        assert!(less.as_mut().now_or_never().is_none());
        drop(held);
        assert_eq!(less.now_or_never().unwrap().bytes(), 30);
    }

    #[test]
    fn waiters_are_woken_in_order() {
        let budget = Budget::new(100);
        let (held, mut small) = (budget.reserve(80), budget.reserve(500));
        let mut waiting: Vec<_> =
            [BudgetUse::LargeResponse, BudgetUse::SmallResponse, BudgetUse::LargeResponse, BudgetUse::LargeResponse]
                .map(|purpose| Some(Box::pin(budget.wait_for_capacity(purpose))))
                .into();
        let mut poll_ready = || -> Vec<usize> {
            let mut done = Vec::new();
            for (number, waiter) in waiting.iter_mut().enumerate() {
                if waiter.as_mut().is_some_and(|waiter| waiter.as_mut().now_or_never().is_some()) {
                    *waiter = None;
                    done.push(number);
                }
            }
            done
        };
        assert_eq!(poll_ready(), [0; 0]);
        let rest = small.split(400);
        drop(small);
        assert_eq!(poll_ready(), [0; 0]);
        drop(rest);
        assert_eq!(poll_ready(), [1]);
        drop(held);
        assert_eq!(poll_ready(), [0, 2, 3]);
        assert_eq!((budget.reserved_bytes(), budget.shortages()), (0, 4));
        assert_eq!(budget.wait_for_capacity(BudgetUse::LargeResponse).now_or_never(), Some(()));
    }

    #[test]
    fn a_reservation_in_turn_does_not_pass_a_larger_one_that_waits() {
        let budget = Budget::new(100);
        let held = budget.try_reserve_in_turn(20).unwrap();
        let mut larger = Box::pin(budget.reserve_large(70));
        assert!(larger.as_mut().now_or_never().is_none());
        assert!(budget.try_reserve_in_turn(20).is_none());
        drop(held);
        drop(larger.now_or_never().unwrap());
        assert!(budget.try_reserve_in_turn(20).is_some());
    }
}
