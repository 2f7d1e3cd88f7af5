//! One memory budget for everything that is buffered for clients: responses that are being read or sent, and watch
//! events in outboxes.
//!
//! All parts of the node share one [`Budget`]. Code that produces bytes for a client reserves capacity for them until they
//! are sent. Uses that can wait yield first, because each [`Use`] may fill the budget only up to its own limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};

/// The purpose of a reservation. Later variants may fill the budget further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Watch events. Without capacity a watcher falls behind and catches up from the store later.
    Events,
    /// A large response. It waits for capacity or is refused.
    LargeAnswer,
    /// A small response. It may use all of the budget.
    SmallAnswer,
    /// A response of the metrics endpoint. It has extra capacity, so that operators can diagnose an exhausted budget.
    Page,
}

/// A shared handle to the budget. Cheap to clone.
#[derive(Clone)]
pub struct Budget(Arc<State>);

struct State {
    bytes_max: usize,
    held_bytes: AtomicUsize,
    /// The number of tasks that wait for capacity. While it is 0, a release wakes no task.
    waiting: AtomicUsize,
    /// Wakes tasks that wait for capacity for large responses. Each task wakes the next.
    large: Notify,
    /// Wakes tasks that wait for capacity for other uses. Each task wakes the next.
    others: Notify,
    /// Wakes the task that waits in `hold_large`. Only one task waits here; the others queue on `much_turn`.
    much: Notify,
    much_turn: Semaphore,
    /// How often a task found no capacity.
    shortages: AtomicUsize,
}

impl Budget {
    pub fn new(bytes_max: usize) -> Budget {
        let [held_bytes, waiting, shortages] = [const { AtomicUsize::new(0) }; 3];
        let [large, others, much] = [const { Notify::const_new() }; 3];
        let much_turn = Semaphore::new(1);
        Budget(Arc::new(State { bytes_max, held_bytes, waiting, large, others, much, much_turn, shortages }))
    }

    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    pub fn held_bytes(&self) -> usize {
        self.0.held_bytes.load(SeqCst)
    }

    /// The total of reserved bytes at which this use gets no more capacity.
    pub fn mark(&self, of: Use) -> usize {
        match of {
            Use::Events => self.0.bytes_max / 2,
            Use::LargeAnswer => self.0.bytes_max / 4 * 3,
            Use::SmallAnswer => self.0.bytes_max,
            Use::Page => self.0.bytes_max.saturating_add(self.0.bytes_max / 8),
        }
    }

    /// Reserves capacity if there is enough.
    pub fn try_hold(&self, of: Use, bytes: usize) -> Option<Held> {
        let mark = self.mark(of);
        let fits = |held: usize| held.checked_add(bytes).filter(|sum| *sum <= mark);
        if self.0.held_bytes.fetch_update(SeqCst, SeqCst, fits).is_err() {
            self.0.shortages.fetch_add(1, SeqCst);
            return None;
        }
        Some(Held { budget: self.clone(), bytes })
    }

    /// Reserves capacity for bytes that exist already, even beyond the budget.
    pub fn hold(&self, bytes: usize) -> Held {
        self.0.held_bytes.fetch_add(bytes, SeqCst);
        Held { budget: self.clone(), bytes }
    }

    /// Counts these bytes against the budget until their last clone is dropped.
    pub fn count(&self, bytes: Bytes) -> Bytes {
        self.hold(bytes.len()).with(bytes)
    }

    pub fn is_full(&self, of: Use) -> bool {
        self.held_bytes() >= self.mark(of)
    }

    /// Waits until there is any capacity for this use. Tasks are served first in, first out.
    pub async fn wait_for_room(&self, of: Use) {
        if !self.is_full(of) {
            return;
        }
        self.0.shortages.fetch_add(1, SeqCst);
        let _waiting = Waiting::new(self);
        let freed = if of == Use::LargeAnswer { &self.0.large } else { &self.0.others };
        while self.is_full(of) {
            freed.notified().await;
        }
        freed.notify_one();
    }

    /// Waits for capacity for a large response of this size, and reserves it. Never returns if the size exceeds the limit of
    /// [`Use::LargeAnswer`].
    pub async fn hold_large(&self, bytes: usize) -> Held {
        if let Some(held) = self.try_hold(Use::LargeAnswer, bytes) {
            return held;
        }
        let _waiting = Waiting::new(self);
        let _turn = self.0.much_turn.acquire().await.expect("the semaphore is never closed");
        loop {
            match self.try_hold(Use::LargeAnswer, bytes) {
                Some(held) => return held,
                None => self.0.much.notified().await,
            }
        }
    }

    /// How often a task has found no capacity. Compare two values to learn whether the budget was exhausted in between.
    pub fn shortages(&self) -> usize {
        self.0.shortages.load(SeqCst)
    }

    /// Whether a task is waiting for capacity.
    pub fn is_waited_for(&self) -> bool {
        self.0.waiting.load(SeqCst) > 0
    }

    fn give_back(&self, bytes: usize) {
        self.0.held_bytes.fetch_sub(bytes, SeqCst);
        if self.0.waiting.load(SeqCst) == 0 {
            return;
        }
        self.0.much.notify_one();
        for (of, freed) in [(Use::LargeAnswer, &self.0.large), (Use::SmallAnswer, &self.0.others)] {
            if !self.is_full(of) {
                freed.notify_one();
            }
        }
    }
}

/// Counts one waiting task until it is dropped.
struct Waiting<'a>(&'a Budget);

struct Counted {
    bytes: Bytes,
    _room: Held,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Waiting<'_> {
    fn new(budget: &Budget) -> Waiting<'_> {
        budget.0.waiting.fetch_add(1, SeqCst);
        Waiting(budget)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.0.waiting.fetch_sub(1, SeqCst);
    }
}

/// Reserved capacity of the budget. Dropping it releases the capacity.
#[must_use]
pub struct Held {
    budget: Budget,
    bytes: usize,
}

impl Held {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the reservation until the last clone of these bytes is dropped.
    pub fn with(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _room: self })
    }

    /// Splits off a part of the reservation, or all of it if it is smaller.
    pub fn split(&mut self, bytes: usize) -> Held {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Held { budget: self.budget.clone(), bytes }
    }

    /// Reserves this many more bytes if there is capacity. Returns whether it did.
    pub fn try_grow(&mut self, of: Use, bytes: usize) -> bool {
        let more = self.budget.try_hold(of, bytes);
        let grew = more.is_some();
        // `more` keeps no bytes, so dropping it frees nothing.
        self.bytes += more.map_or(0, |mut more| std::mem::take(&mut more.bytes));
        grew
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.give_back(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn what_can_wait_gives_way_first() {
        let budget = Budget::new(100);
        let held = budget.try_hold(Use::Events, 50).unwrap();
        assert!(budget.try_hold(Use::Events, 1).is_none());
        let more = budget.try_hold(Use::LargeAnswer, 25).unwrap();
        assert!(budget.try_hold(Use::LargeAnswer, 1).is_none());
        let small = budget.try_hold(Use::SmallAnswer, 25).unwrap();
        assert!(budget.try_hold(Use::SmallAnswer, 1).is_none());
        assert!(budget.try_hold(Use::SmallAnswer, usize::MAX).is_none());
        drop((held, more, small));
        assert_eq!(budget.held_bytes(), 0);
    }

    #[test]
    fn what_is_held_grows_up_to_the_mark() {
        let budget = Budget::new(100);
        let mut held = budget.try_hold(Use::Events, 10).unwrap();
        assert!(held.try_grow(Use::Events, 40) && !held.try_grow(Use::Events, 1));
        assert_eq!((held.bytes(), budget.held_bytes()), (50, 50));
        drop(held);
        assert_eq!(budget.held_bytes(), 0);
    }

    #[test]
    fn much_room_is_waited_for_in_turn_and_held_at_once() {
        let budget = Budget::new(100);
        let [first, second] = [budget.hold(50), budget.hold(20)];
        let mut much = Box::pin(budget.hold_large(70));
        let mut less = Box::pin(budget.hold_large(30));
        assert!(much.as_mut().now_or_never().is_none() && less.as_mut().now_or_never().is_none());
        drop(first);
        assert!(much.as_mut().now_or_never().is_none() && less.as_mut().now_or_never().is_none());
        drop(second);
        let held = much.now_or_never().unwrap();
        assert_eq!((held.bytes(), budget.held_bytes()), (70, 70));
        assert!(less.as_mut().now_or_never().is_none());
        drop(held);
        assert_eq!(less.now_or_never().unwrap().bytes(), 30);
    }

    #[test]
    fn whoever_waits_is_let_on_in_turn() {
        let budget = Budget::new(100);
        let (held, mut small) = (budget.hold(80), budget.hold(500));
        let mut waiting: Vec<_> = [Use::LargeAnswer, Use::SmallAnswer, Use::LargeAnswer, Use::LargeAnswer]
            .map(|of| Some(Box::pin(budget.wait_for_room(of))))
            .into();
        let mut let_on = || -> Vec<usize> {
            let mut done = Vec::new();
            for (number, room) in waiting.iter_mut().enumerate() {
                if room.as_mut().is_some_and(|room| room.as_mut().now_or_never().is_some()) {
                    *room = None;
                    done.push(number);
                }
            }
            done
        };
        assert_eq!(let_on(), [0; 0]);
        let rest = small.split(400);
        drop(small);
        assert_eq!(let_on(), [0; 0]);
        drop(rest);
        assert_eq!(let_on(), [1]);
        drop(held);
        assert_eq!(let_on(), [0, 2, 3]);
        assert_eq!((budget.held_bytes(), budget.shortages()), (0, 4));
        assert_eq!(budget.wait_for_room(Use::LargeAnswer).now_or_never(), Some(()));
    }
}
