//! Backpressure for large writes, so that they do not starve small ones.
//!
//! The raft thread refuses all proposals while too many bytes are uncommitted. A few dozen clients with large values
//! are enough for that. So a semaphore limits the bytes of large writes that each member has in flight. Small writes
//! bypass it: even a full proposal queue of them stays below the raft thread's limit. The writes that wait here count
//! against the [request budget](super::request_budget).

use std::sync::Arc;

use kuorum_state::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::request_budget::permits;

/// Smaller writes need no permit.
const LARGE_BYTES: usize = 4 << 10;
/// Bytes of large writes that this member has in flight. Fewer saturate the disk, and seven members together stay below
/// the leader's limit.
const IN_FLIGHT_BYTES_MAX: u32 = 9 << 20;

pub struct LargeWrites {
    in_flight: Arc<Semaphore>,
}

impl LargeWrites {
    pub fn new() -> Self {
        Self { in_flight: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX as usize)) }
    }

    /// Acquires the permit to propose a write, in FIFO order. Returns `None` at once for a small write.
    ///
    /// # Errors
    /// `Timeout` at `deadline`.
    pub(super) async fn acquire(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>, Refusal> {
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        let permit = Arc::clone(&self.in_flight).acquire_many_owned(permits(bytes, IN_FLIGHT_BYTES_MAX));
        let permit = timeout_at(deadline, permit).await.map_err(|_| Refusal::Timeout)?;
        permit.map(Some).map_err(|_| Refusal::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn large_writes_wait_for_each_other_and_small_ones_for_none() {
        let writes = LargeWrites::new();
        let acquire = |bytes| writes.acquire(bytes, Instant::now() + Duration::from_secs(60)).boxed();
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
}
