//! Backpressure for large writes, so that they do not starve small ones.
//!
//! The raft thread refuses all proposals while too many bytes are uncommitted. A few dozen clients with large values
//! are enough for that. So a semaphore limits the bytes of large writes that each member has in flight. Small writes
//! bypass it: even a full proposal queue of them stays below the raft thread's limit.

use std::sync::Arc;

use kuorum_state::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::caller::{Caller, WriteShare};

/// Smaller writes need no permit.
const LARGE_BYTES: usize = 4 << 10;
/// Bytes of large writes that this member has in flight. Fewer saturate the disk, and seven members together stay below
/// the leader's limit.
const IN_FLIGHT_BYTES_MAX: u32 = 9 << 20;
/// Bytes of large writes that are queued or in flight. Further ones are refused.
const HELD_BYTES_MAX: u32 = 256 << 20;
/// The most that one write counts for, so that several fit whatever the request size limit is.
const HELD_BYTES_EACH: u32 = HELD_BYTES_MAX / 4;
/// One client's share. It may exceed this only while half of the total is free, which leaves capacity for others.
const CLIENT_BYTES_MAX: usize = (HELD_BYTES_MAX / 8) as usize;

pub struct LargeWrites {
    in_flight: Arc<Semaphore>,
    held: Arc<Semaphore>,
}

/// The permits of one write, held until it is answered.
pub(super) struct WritePermit {
    _in_flight: OwnedSemaphorePermit,
    _held: OwnedSemaphorePermit,
    _client_share: WriteShare,
}

impl LargeWrites {
    pub fn new() -> Self {
        Self {
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX as usize)),
            held: Arc::new(Semaphore::new(HELD_BYTES_MAX as usize)),
        }
    }

    /// Acquires the permits to propose a write, in FIFO order. Returns `None` at once for a small write.
    ///
    /// # Errors
    /// `TooManyRequests` when too many bytes are queued, `Timeout` at `deadline`.
    pub(super) async fn acquire(
        &self,
        caller: &Caller,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<WritePermit>, Refusal> {
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        let share = |most: u32| u32::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let held = Arc::clone(&self.held).try_acquire_many_owned(share(HELD_BYTES_EACH));
        let held = held.map_err(|_| Refusal::TooManyRequests)?;
        let client_share = caller.count_write(held.num_permits());
        if client_share.bytes() > CLIENT_BYTES_MAX && self.held.available_permits() < HELD_BYTES_MAX as usize / 2 {
            return Err(Refusal::TooManyRequests);
        }
        let in_flight = Arc::clone(&self.in_flight).acquire_many_owned(share(IN_FLIGHT_BYTES_MAX));
        let in_flight = timeout_at(deadline, in_flight).await.map_err(|_| Refusal::Timeout)?;
        Ok(Some(WritePermit {
            _in_flight: in_flight.map_err(|_| Refusal::Stopped)?,
            _held: held,
            _client_share: client_share,
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use futures::future::BoxFuture;

    use super::*;

    #[tokio::test]
    async fn large_writes_wait_for_each_other_and_small_ones_for_none() {
        let (writes, caller) = (LargeWrites::new(), Caller::anonymous(([127, 0, 0, 1], 1).into()));
        let acquire = |bytes| writes.acquire(&caller, bytes, Instant::now() + Duration::from_secs(60)).boxed();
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
    async fn queued_bytes_are_bounded() {
        let writes = LargeWrites::new();
        let clients = [1, 2, 3, 4].map(|port| Caller::anonymous(([127, 0, 0, 1], port).into()));
        let deadline = Instant::now() + Duration::from_secs(60);
        let acquire = |client: usize, bytes| writes.acquire(&clients[client], bytes, deadline).boxed();
        let refused =
            |acquire: BoxFuture<'_, Result<Option<WritePermit>, Refusal>>| acquire.now_or_never().unwrap().err();
        let each = HELD_BYTES_EACH as usize;
        let mut first = acquire(0, each);
        let begun = (&mut first).now_or_never().unwrap();
        let mut second = acquire(0, each);
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(refused(acquire(0, LARGE_BYTES)), Some(Refusal::TooManyRequests), "it has a half");
        let mut others = [1, 2].map(|client| acquire(client, each / 2));
        assert!(others.iter_mut().all(|acquire| acquire.now_or_never().is_none()));
        assert_eq!(refused(acquire(3, each)), Some(Refusal::TooManyRequests), "there is room for less");
        assert!(acquire(3, each / 2).now_or_never().is_none());
        drop(begun);
    }
}
