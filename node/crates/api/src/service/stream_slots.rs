//! Slots that limit the number of expensive streams: snapshots and plugin uploads.
//!
//! A client sets the speed of its stream, and so how long it holds its slot. When all slots are taken and a caller
//! waits, the slowest stream is evicted. A caller that gets no slot is refused before most clients time out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

/// How often and how many times a waiting caller tries to evict a stream: six seconds in all.
const EVICT_INTERVAL: Duration = Duration::from_millis(250);
const EVICT_ATTEMPTS_MAX: u32 = 24;
/// A stream is never evicted before this age.
const EVICT_AGE_MIN: Duration = Duration::from_secs(2);
/// A stream this fast is never evicted. A client on a good network is many times faster.
const FAST_BYTES_PER_SECOND: u64 = 1 << 20;

/// The slots for one kind of stream. Cheap to clone.
#[derive(Clone)]
pub struct StreamSlots(Arc<Inner>);

struct Inner {
    free: Arc<Semaphore>,
    // A lock, since all I/O workers use it. Held to scan a few streams.
    taken: Mutex<Vec<Arc<StreamProgress>>>,
}

struct StreamProgress {
    begun: Instant,
    /// Bytes that the client has read or sent.
    moved_bytes: AtomicU64,
    /// Becomes true when the stream is evicted.
    eviction: watch::Sender<bool>,
}

/// One slot, released on drop.
pub(crate) struct StreamSlot {
    slots: StreamSlots,
    /// Set once the client controls the speed.
    stream: Option<Arc<StreamProgress>>,
    _permit: OwnedSemaphorePermit,
}

impl StreamSlots {
    pub(crate) fn new(count: usize) -> Self {
        Self(Arc::new(Inner { free: Arc::new(Semaphore::new(count)), taken: Mutex::default() }))
    }

    /// Waits a bounded time for a slot.
    pub(super) async fn take(&self) -> Result<StreamSlot, Refusal> {
        let mut free = std::pin::pin!(Arc::clone(&self.0.free).acquire_owned());
        for _ in 0..EVICT_ATTEMPTS_MAX {
            if let Ok(permit) = timeout(EVICT_INTERVAL, &mut free).await {
                let permit = permit.map_err(|_| Refusal::Stopped)?;
                return Ok(StreamSlot { slots: self.clone(), stream: None, _permit: permit });
            }
            self.evict_slowest(Instant::now());
        }
        Err(Refusal::NoStreamSlot)
    }

    fn evict_slowest(&self, now: Instant) {
        let taken = self.0.taken.lock();
        if taken.iter().any(|stream| stream.is_evicted()) {
            // That stream's slot is about to be released.
            return;
        }
        let slow = taken.iter().filter_map(|stream| Some((stream.bytes_per_second(now)?, stream)));
        let slowest = slow.min_by_key(|(speed, _)| *speed).filter(|(speed, _)| *speed < FAST_BYTES_PER_SECOND);
        if let Some((_, stream)) = slowest {
            stream.eviction.send_replace(true);
        }
    }
}

impl StreamProgress {
    /// The average speed. `None` while the stream is too young to evict.
    fn bytes_per_second(&self, now: Instant) -> Option<u64> {
        let elapsed = now.saturating_duration_since(self.begun);
        let bytes = self.moved_bytes.load(Ordering::Relaxed);
        (elapsed >= EVICT_AGE_MIN).then(|| bytes / elapsed.as_secs())
    }

    fn is_evicted(&self) -> bool {
        *self.eviction.borrow()
    }
}

impl StreamSlot {
    /// Starts measuring the speed, which the client controls from here on.
    pub(super) fn begin(&mut self) {
        let stream = StreamProgress {
            begun: Instant::now(),
            moved_bytes: AtomicU64::new(0),
            eviction: watch::Sender::new(false),
        };
        let stream = self.stream.insert(Arc::new(stream));
        self.slots.0.taken.lock().push(Arc::clone(stream));
    }

    /// Counts bytes that the client has read or sent.
    pub(super) fn count_bytes(&self, bytes: usize) {
        if let Some(stream) = &self.stream {
            stream.moved_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.is_evicted())
    }

    pub(crate) async fn evicted(&self) -> Refusal {
        match &self.stream {
            // The stream owns the sender, so the channel cannot close.
            Some(stream) => drop(stream.eviction.subscribe().wait_for(|ends| *ends).await),
            None => std::future::pending().await,
        }
        Refusal::StreamSlotLost
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            self.slots.0.taken.lock().retain(|other| !Arc::ptr_eq(other, stream));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_slowest_stream_is_evicted_one_at_a_time() {
        let (slots, before) = (StreamSlots::new(4), Instant::now());
        let mut taken = Vec::new();
        for kibibytes in [50, 10, 30, 1 << 20] {
            let mut slot = slots.take().await.unwrap();
            slot.begin();
            slot.count_bytes(kibibytes << 10);
            taken.push(slot);
        }
        let end_after = |seconds| slots.evict_slowest(Instant::now() + Duration::from_secs(seconds));
        let evicted = |taken: &[StreamSlot]| taken.iter().map(StreamSlot::is_evicted).collect::<Vec<_>>();
        slots.evict_slowest(before + Duration::from_secs(1));
        assert_eq!(evicted(&taken), [false; 4]);
        end_after(10);
        end_after(10);
        assert_eq!(evicted(&taken), [false, true, false, false]);
        assert_eq!(taken[1].evicted().now_or_never(), Some(Refusal::StreamSlotLost));
        assert_eq!(taken[0].evicted().now_or_never(), None);
        taken.remove(1);
        end_after(10);
        assert_eq!(evicted(&taken), [false, true, false]);
        // A fast stream stays, even as the only candidate.
        taken.drain(..2);
        end_after(10);
        assert_eq!(evicted(&taken), [false]);
        assert!(slots.take().now_or_never().unwrap().is_ok());
    }
}
