//! Backpressure for large writes, so that they do not starve small ones.
//!
//! The raft thread refuses all proposals while too many bytes are uncommitted. A few dozen clients with large values
//! are enough for that. So a semaphore limits the bytes of large writes that each member has in flight. Small writes
//! bypass it: even a full proposal queue of them stays below the raft thread's limit. The writes that wait here count
//! against the [request budget](super::request_budget).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kuorum_state::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::request_budget::permits;

/// Smaller writes need no permit.
const LARGE_BYTES: usize = 4 << 10;
/// Bytes of large writes that this member has in flight. Fewer saturate the disk, and seven members together stay below
/// the leader's limit.
const IN_FLIGHT_BYTES_MAX: u32 = 9 << 20;

pub struct LargeWrites {
    in_flight: Arc<Semaphore>,
    /// Counts the large writes that have succeeded.
    committed: Arc<AtomicU64>,
}

/// The permit to propose one large write.
pub(super) struct WritePermit {
    _bytes: OwnedSemaphorePermit,
    committed: Arc<AtomicU64>,
}

impl LargeWrites {
    pub fn new() -> Self {
        Self { in_flight: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX as usize)), committed: Arc::default() }
    }

    /// Acquires the permit to propose a write, in FIFO order. Returns `None` at once for a small write.
    ///
    /// # Errors
    /// `Timeout` if no large write succeeds within `timeout`. A queue that moves is no reason to fail, however slow the
    /// disk is.
    pub(super) async fn acquire(&self, bytes: usize, timeout: Duration) -> Result<Option<WritePermit>, Refusal> {
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        // Boxed, since every write allocates and moves this future.
        let mut permit = Box::pin(Arc::clone(&self.in_flight).acquire_many_owned(permits(bytes, IN_FLIGHT_BYTES_MAX)));
        loop {
            let before = self.committed.load(Ordering::Relaxed);
            if let Ok(permit) = tokio::time::timeout(timeout, &mut permit).await {
                let permit = permit.expect("the semaphore is never closed");
                return Ok(Some(WritePermit { _bytes: permit, committed: Arc::clone(&self.committed) }));
            }
            if self.committed.load(Ordering::Relaxed) == before {
                return Err(Refusal::Timeout);
            }
        }
    }
}

impl WritePermit {
    /// Releases the permit of a write that has succeeded.
    pub(super) fn commit(self) {
        self.committed.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn large_writes_wait_for_each_other_and_small_ones_for_none() {
        let writes = LargeWrites::new();
        let acquire = |bytes| writes.acquire(bytes, Duration::from_secs(60)).boxed();
        let first = acquire(IN_FLIGHT_BYTES_MAX as usize - LARGE_BYTES).await.unwrap();
        let mut huge = acquire(usize::MAX);
        assert!((&mut huge).now_or_never().is_none());
        // This one would fit, but the semaphore is FIFO.
        let mut large = acquire(LARGE_BYTES);
        assert!((&mut large).now_or_never().is_none());
        assert!(acquire(LARGE_BYTES - 1).now_or_never().unwrap().unwrap().is_none());
        drop(first);
        let huge = huge.now_or_never().unwrap().unwrap();
        assert!((&mut large).now_or_never().is_none());
        drop(huge);
        assert!(large.now_or_never().unwrap().unwrap().is_some());
    }

    #[tokio::test]
    async fn a_write_times_out_only_if_its_queue_does_not_move() {
        const TIMEOUT: Duration = Duration::from_millis(10);
        let writes = LargeWrites::new();
        let first = writes.acquire(LARGE_BYTES, TIMEOUT).await.unwrap().unwrap();
        let _stuck = writes.acquire(LARGE_BYTES, TIMEOUT).await.unwrap();
        let mut waiting = writes.acquire(usize::MAX, TIMEOUT).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        first.commit();
        tokio::time::sleep(2 * TIMEOUT).await;
        assert!((&mut waiting).now_or_never().is_none());
        assert!(matches!(waiting.await, Err(Refusal::Timeout)));
    }
}
