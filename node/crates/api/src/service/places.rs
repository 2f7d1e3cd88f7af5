//! Slots that limit the number of expensive streams: snapshots and plugin uploads.
//!
//! A client sets the speed of its stream, and so how long it holds its slot. When all slots are taken and a caller waits, the
//! slowest stream is evicted. A caller that gets no slot is refused before most clients time out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

/// How often and how many times a waiting caller tries to evict a stream: six seconds in all.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const LOOKS_MAX: u32 = 24;
/// A stream is never evicted before this age.
const KEPT: Duration = Duration::from_secs(2);
/// A stream this fast is never evicted. A client on a good network is many times faster.
const QUICK_BYTES_PER_SECOND: u64 = 1 << 20;

/// The slots for one kind of stream. Cheap to clone.
#[derive(Clone)]
pub struct Places(Arc<Inner>);

struct Inner {
    free: Arc<Semaphore>,
    // A lock, since all I/O workers use it. Held to scan a few streams.
    taken: Mutex<Vec<Arc<Stream>>>,
}

struct Stream {
    begun: Instant,
    /// Bytes that the client has read or sent.
    moved_bytes: AtomicU64,
    /// Becomes true when the stream is evicted.
    has_to_end: watch::Sender<bool>,
}

/// One slot, released on drop.
pub(crate) struct Place {
    places: Places,
    /// Set once the client controls the speed.
    stream: Option<Arc<Stream>>,
    _permit: OwnedSemaphorePermit,
}

impl Places {
    pub fn new(count: usize) -> Places {
        Places(Arc::new(Inner { free: Arc::new(Semaphore::new(count)), taken: Mutex::default() }))
    }

    /// Waits a bounded time for a slot.
    pub(super) async fn take(&self) -> Result<Place, Refusal> {
        let mut free = std::pin::pin!(Arc::clone(&self.0.free).acquire_owned());
        for _ in 0..LOOKS_MAX {
            if let Ok(permit) = timeout(LOOK_EVERY, &mut free).await {
                let permit = permit.map_err(|_| Refusal::Stopped)?;
                return Ok(Place { places: self.clone(), stream: None, _permit: permit });
            }
            self.end_slowest(Instant::now());
        }
        Err(Refusal::NoPlace)
    }

    fn end_slowest(&self, now: Instant) {
        let taken = self.0.taken.lock();
        if taken.iter().any(|stream| stream.has_ended()) {
            // That stream's slot is about to be released.
            return;
        }
        let slow = taken.iter().filter_map(|stream| Some((stream.bytes_per_second(now)?, stream)));
        let slowest = slow.min_by_key(|(speed, _)| *speed).filter(|(speed, _)| *speed < QUICK_BYTES_PER_SECOND);
        if let Some((_, stream)) = slowest {
            stream.has_to_end.send_replace(true);
        }
    }
}

impl Stream {
    /// The average speed. `None` while the stream is too young to evict.
    fn bytes_per_second(&self, now: Instant) -> Option<u64> {
        let elapsed = now.saturating_duration_since(self.begun);
        let bytes = self.moved_bytes.load(Ordering::Relaxed);
        (elapsed >= KEPT).then(|| bytes / elapsed.as_secs())
    }

    fn has_ended(&self) -> bool {
        *self.has_to_end.borrow()
    }
}

impl Place {
    /// Starts measuring the speed, which the client controls from here on.
    pub(super) fn begin(&mut self) {
        let stream =
            Stream { begun: Instant::now(), moved_bytes: AtomicU64::new(0), has_to_end: watch::Sender::new(false) };
        let stream = self.stream.insert(Arc::new(stream));
        self.places.0.taken.lock().push(Arc::clone(stream));
    }

    /// Counts bytes that the client has read or sent.
    pub(super) fn moved(&self, bytes: usize) {
        if let Some(stream) = &self.stream {
            stream.moved_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Whether the stream was evicted.
    pub(super) fn is_lost(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.has_ended())
    }

    /// Resolves when the stream is evicted.
    pub(crate) async fn lost(&self) -> Refusal {
        match &self.stream {
            // The stream owns the sender, so the channel cannot close.
            Some(stream) => drop(stream.has_to_end.subscribe().wait_for(|ends| *ends).await),
            None => std::future::pending().await,
        }
        Refusal::PlaceLost
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            self.places.0.taken.lock().retain(|other| !Arc::ptr_eq(other, stream));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_slowest_stream_ends_one_at_a_time() {
        let places = Places::new(4);
        let mut taken = Vec::new();
        for kibibytes in [50, 10, 30, 1 << 20] {
            let mut place = places.take().await.unwrap();
            place.begin();
            place.moved(kibibytes << 10);
            taken.push(place);
        }
        let end_after = |seconds| places.end_slowest(Instant::now() + Duration::from_secs(seconds));
        let lost = |taken: &[Place]| taken.iter().map(Place::is_lost).collect::<Vec<_>>();
        end_after(1);
        assert_eq!(lost(&taken), [false; 4]);
        end_after(10);
        end_after(10);
        assert_eq!(lost(&taken), [false, true, false, false]);
        assert_eq!(taken[1].lost().now_or_never(), Some(Refusal::PlaceLost));
        assert_eq!(taken[0].lost().now_or_never(), None);
        taken.remove(1);
        end_after(10);
        assert_eq!(lost(&taken), [false, true, false]);
        // A fast stream stays, even as the only candidate.
        taken.drain(..2);
        end_after(10);
        assert_eq!(lost(&taken), [false]);
        assert!(places.take().now_or_never().unwrap().is_ok());
    }
}
