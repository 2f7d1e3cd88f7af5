//! Large writes wait for each other, so that they take the log from nobody.
//!
//! The raft thread refuses proposals while too much is not committed yet. Some dozens of clients that each write a large
//! value are enough for that, and everybody's writes would be refused with theirs. So each member has only some of them
//! under way. Small writes don't wait: all that may be in the log's queue take less than it holds.

use std::sync::Arc;

use kuorum_state::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::caller::{Caller, Share};

/// Writes of fewer bytes don't wait.
const LARGE_BYTES: usize = 4 << 10;
/// Bytes of large writes under way from this member. The disk is busy with less, and seven members together stay below what
/// the leader takes.
const UNDER_WAY_BYTES_MAX: u32 = 9 << 20;
/// Bytes of large writes that wait or are under way. Further ones are refused.
const HELD_BYTES_MAX: u32 = 256 << 20;
/// The most that one of them counts for. So there is always room for some, however long requests may be.
const HELD_BYTES_EACH: u32 = HELD_BYTES_MAX / 4;
/// One client may have this much, and more as long as half of all is free. So there is always room for others.
const OF_CLIENT_BYTES_MAX: usize = (HELD_BYTES_MAX / 8) as usize;

pub struct LargeWrites {
    under_way: Arc<Semaphore>,
    held: Arc<Semaphore>,
}

/// The room of one write, which it has until it is answered.
pub(super) struct Room {
    _under_way: OwnedSemaphorePermit,
    _held: OwnedSemaphorePermit,
    _of_client: Share,
}

impl LargeWrites {
    pub fn new() -> LargeWrites {
        LargeWrites {
            under_way: Arc::new(Semaphore::new(UNDER_WAY_BYTES_MAX as usize)),
            held: Arc::new(Semaphore::new(HELD_BYTES_MAX as usize)),
        }
    }

    /// Waits until a write of so many bytes may be proposed, in the order of the calls. A small one may at once.
    ///
    /// # Errors
    /// `TooManyRequests` when very much waits already, `Timeout` when the write's turn has not come at `give_up`.
    pub(super) async fn room(&self, caller: &Caller, bytes: usize, give_up: Instant) -> Result<Option<Room>, Refusal> {
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        let share = |most: u32| u32::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let held = Arc::clone(&self.held).try_acquire_many_owned(share(HELD_BYTES_EACH));
        let held = held.map_err(|_| Refusal::TooManyRequests)?;
        let of_client = caller.writes_more(held.num_permits());
        if of_client.bytes() > OF_CLIENT_BYTES_MAX && self.held.available_permits() < HELD_BYTES_MAX as usize / 2 {
            return Err(Refusal::TooManyRequests);
        }
        let under_way = Arc::clone(&self.under_way).acquire_many_owned(share(UNDER_WAY_BYTES_MAX));
        let under_way = timeout_at(give_up, under_way).await.map_err(|_| Refusal::Timeout)?;
        Ok(Some(Room { _under_way: under_way.map_err(|_| Refusal::Stopped)?, _held: held, _of_client: of_client }))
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
        let (writes, caller) = (LargeWrites::new(), Caller::unnamed(([127, 0, 0, 1], 1).into()));
        let room = |bytes| writes.room(&caller, bytes, Instant::now() + Duration::from_secs(60)).boxed();
        let first = room(UNDER_WAY_BYTES_MAX as usize - LARGE_BYTES).await.unwrap();
        let mut huge = room(usize::MAX);
        assert!((&mut huge).now_or_never().is_none());
        // There would be room for this one, but it came later.
        let mut large = room(LARGE_BYTES);
        assert!((&mut large).now_or_never().is_none());
        assert!(room(LARGE_BYTES - 1).now_or_never().unwrap().unwrap().is_none());
        drop(first);
        let huge = huge.now_or_never().unwrap().unwrap();
        assert!((&mut large).now_or_never().is_none());
        drop(huge);
        assert!(large.now_or_never().unwrap().unwrap().is_some());
    }

    #[tokio::test]
    async fn what_waits_is_bounded() {
        let writes = LargeWrites::new();
        let clients = [1, 2, 3, 4].map(|port| Caller::unnamed(([127, 0, 0, 1], port).into()));
        let give_up = Instant::now() + Duration::from_secs(60);
        let room = |client: usize, bytes| writes.room(&clients[client], bytes, give_up).boxed();
        let refused = |room: BoxFuture<'_, Result<Option<Room>, Refusal>>| room.now_or_never().unwrap().err();
        let each = HELD_BYTES_EACH as usize;
        let mut first = room(0, each);
        let begun = (&mut first).now_or_never().unwrap();
        let mut second = room(0, each);
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(refused(room(0, LARGE_BYTES)), Some(Refusal::TooManyRequests), "it has a half");
        let mut others = [1, 2].map(|client| room(client, each / 2));
        assert!(others.iter_mut().all(|room| room.now_or_never().is_none()));
        assert_eq!(refused(room(3, each)), Some(Refusal::TooManyRequests), "there is room for less");
        assert!(room(3, each / 2).now_or_never().is_none());
        drop(begun);
    }
}
