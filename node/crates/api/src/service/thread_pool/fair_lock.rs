//! An async lock whose waiters are served in the order of a [`FairQueue`].

use std::sync::Arc;

use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::fair_queue::{Cancelable, FairQueue};
use super::owner::JobOwner;

// A lock, since all I/O workers use it. Held for queue operations only.
pub(crate) struct FairLock(Arc<Mutex<LockState>>);

/// Passes the lock to the next waiter when it is dropped.
pub(crate) struct FairGuard(Arc<Mutex<LockState>>);

struct LockState {
    is_held: bool,
    waiters: FairQueue<Waiter>,
}

type Waiter = oneshot::Sender<FairGuard>;

impl Cancelable for Waiter {
    fn is_canceled(&self) -> bool {
        self.is_closed()
    }
}

impl FairLock {
    pub(super) fn new(waiters_max: usize) -> Self {
        Self(Arc::new(Mutex::new(LockState { is_held: false, waiters: FairQueue::new(waiters_max) })))
    }

    /// # Errors
    /// `TooManyRequests` when too many wait, and most of them are this client's.
    pub(crate) async fn lock(&self, owner: JobOwner) -> Result<FairGuard, Refusal> {
        let (waiter, guard) = oneshot::channel();
        let evicted = {
            let mut state = self.0.lock();
            if !state.is_held {
                state.is_held = true;
                return Ok(FairGuard(Arc::clone(&self.0)));
            }
            state.waiters.push(owner, waiter)
        };
        drop(evicted);
        guard.await.map_err(|_| Refusal::TooManyRequests(Limit::ThreadPool))
    }
}

impl Drop for FairGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        let next = std::iter::from_fn(|| state.waiters.pop()).find(|waiter| !waiter.is_canceled());
        state.is_held = next.is_some();
        drop(state);
        if let Some(next) = next {
            // If the waiter gives up just now, its guard is dropped, which passes the lock on.
            next.send(Self(Arc::clone(&self.0))).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn the_lock_goes_to_each_client_in_turn() {
        let lock = FairLock::new(10);
        let mut guard = lock.lock(JobOwner::loopback(1, 0)).now_or_never().unwrap().unwrap();
        let wait = |(client, port)| Box::pin(lock.lock(JobOwner::loopback(client, port)));
        let mut waiters = [(1, 1), (1, 2), (1, 3), (2, 1)].map(wait);
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        for next in [0, 3, 1, 2] {
            assert!(waiters[next].as_mut().now_or_never().is_none());
            drop(guard);
            guard = waiters[next].as_mut().now_or_never().unwrap().unwrap();
        }
    }

    #[test]
    fn a_waiter_that_gives_up_passes_the_lock_on() {
        let lock = FairLock::new(10);
        let [first, mut early, mut late] = [1, 2, 3].map(|client| Box::pin(lock.lock(JobOwner::loopback(client, 0))));
        let guard = first.now_or_never().unwrap().unwrap();
        assert!(early.as_mut().now_or_never().is_none() && late.as_mut().now_or_never().is_none());
        // One gives up before its turn, and one after it was handed the lock.
        drop(early);
        drop(guard);
        assert!(lock.lock(JobOwner::loopback(4, 0)).now_or_never().is_none());
        drop(late);
        assert!(matches!(lock.lock(JobOwner::loopback(4, 0)).now_or_never(), Some(Ok(_))));
    }
}
