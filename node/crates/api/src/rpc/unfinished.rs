//! Partially received requests. Clients decide when the rest arrives, so the total size of these requests is bounded.
//!
//! At the bound, the request that has been stalled longest is evicted. So a slow client that keeps sending is served, however
//! many others stall. A request without progress also times out when there is free capacity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::budget::{Budget, Held};
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::fault::Fault;

/// The share of the budget that partial requests may take, as a divisor.
const SHARE: usize = 8;
/// However small the budget is, this many of the largest messages fit.
const MESSAGES_MIN: usize = 16;
/// Smaller partial requests are not counted: their HTTP/2 stream takes as much memory.
const COUNTED_BYTES_MIN: usize = 4 << 10;
/// Bytes that count as progress: one frame of HTTP/2.
const PROGRESS_BYTES: usize = 16 << 10;
/// How long a request may go without progress. On the slowest links a frame takes a few seconds.
const QUIET_MAX: Duration = Duration::from_secs(20);
/// The timeout for a whole message: a minute, plus its transfer time on a slow link.
const MESSAGE_TIME: Duration = Duration::from_secs(60);
const SLOW_LINE_BYTES_PER_SECOND: usize = 16 << 10;

/// All partial requests. Cheap to clone.
#[derive(Clone)]
pub(super) struct Unfinished(Arc<Inner>);

struct Inner {
    budget: Budget,
    bytes_max: usize,
    // A lock, since all I/O workers use it. Held for a few map operations.
    parts: Mutex<Parts>,
}

/// The time of the last progress, and a sequence number.
type Key = (Instant, u64);

#[derive(Default)]
struct Parts {
    bytes: usize,
    begun: u64,
    counted: BTreeMap<Key, Counted>,
}

struct Counted {
    bytes: usize,
    has_to_end: Arc<Notify>,
}

impl Unfinished {
    pub(super) fn new(budget: Budget, message_bytes_max: usize) -> Unfinished {
        let bytes_max = (budget.bytes_max() / SHARE).max(MESSAGES_MIN.saturating_mul(message_bytes_max));
        Unfinished(Arc::new(Inner { budget, bytes_max, parts: Mutex::default() }))
    }

    /// Begins to count a request.
    pub(super) fn begin(&self) -> Part {
        Part { unfinished: self.clone(), begun: Instant::now(), place: None }
    }
}

impl Parts {
    fn add(&mut self, key: Key, counted: Counted, bytes_max: usize) {
        self.bytes += counted.bytes;
        self.counted.insert(key, counted);
        // A single request is never evicted for its own size.
        while self.bytes > bytes_max
            && self.counted.len() > 1
            && let Some((_, quietest)) = self.counted.pop_first()
        {
            self.bytes -= quietest.bytes;
            quietest.has_to_end.notify_one();
        }
    }

    fn remove(&mut self, key: &Key) -> Option<Counted> {
        let counted = self.counted.remove(key)?;
        self.bytes -= counted.bytes;
        Some(counted)
    }
}

/// One partially received request.
pub(super) struct Part {
    unfinished: Unfinished,
    begun: Instant,
    /// `None` while it is too small to be counted.
    place: Option<Place>,
}

struct Place {
    key: Key,
    /// The size at the last progress.
    progress_bytes: usize,
    has_to_end: Arc<Notify>,
    _room: Held,
}

impl Part {
    /// Updates the received size. Evicts the most stalled requests if the total exceeds the bound.
    pub(super) fn grow(&mut self, bytes: usize) {
        if bytes < COUNTED_BYTES_MIN {
            return;
        }
        let Inner { budget, bytes_max, parts } = &*self.unfinished.0;
        let (room, now) = (budget.hold(bytes), Instant::now());
        let mut parts = parts.lock();
        let (key, progress_bytes, has_to_end) = match self.place.take() {
            None => {
                parts.begun += 1;
                ((now, parts.begun), bytes, Arc::new(Notify::new()))
            }
            Some(Place { key, progress_bytes, has_to_end, .. }) => {
                let has_progress = bytes >= progress_bytes + PROGRESS_BYTES;
                let (time, progress_bytes) = if has_progress { (now, bytes) } else { (key.0, progress_bytes) };
                if parts.remove(&key).is_none() {
                    // It was evicted, and is no longer counted.
                    self.place = Some(Place { key, progress_bytes, has_to_end, _room: room });
                    return;
                }
                ((time, key.1), progress_bytes, has_to_end)
            }
        };
        parts.add(key, Counted { bytes, has_to_end: Arc::clone(&has_to_end) }, *bytes_max);
        self.place = Some(Place { key, progress_bytes, has_to_end, _room: room });
    }

    /// The deadline for more of the request, whose total length may be known.
    pub(super) fn patience(&self, length: Option<usize>) -> Patience {
        let deadline = self.begun + time_for(length);
        match &self.place {
            None => Patience { deadline, has_to_end: None },
            Some(place) => Patience {
                deadline: deadline.min(place.key.0 + QUIET_MAX),
                has_to_end: Some(Arc::clone(&place.has_to_end)),
            },
        }
    }

    /// Whether the request has timed out or was evicted. For callers that poll.
    pub(super) fn has_to_end(&self, bytes: usize) -> bool {
        let is_counted = |place: &Place| self.unfinished.0.parts.lock().counted.contains_key(&place.key);
        self.patience(Some(bytes)).deadline <= Instant::now()
            || self.place.as_ref().is_some_and(|place| !is_counted(place))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(place) = &self.place {
            self.unfinished.0.parts.lock().remove(&place.key);
        }
    }
}

/// The timeout for a message of this length.
fn time_for(length: Option<usize>) -> Duration {
    MESSAGE_TIME + Duration::from_secs((length.unwrap_or(0) / SLOW_LINE_BYTES_PER_SECOND) as u64)
}

/// The deadline and eviction signal for the next piece of a request.
pub(super) struct Patience {
    deadline: Instant,
    has_to_end: Option<Arc<Notify>>,
}

impl Patience {
    /// Waits for the next piece.
    pub(super) async fn wait<T>(self, piece: impl Future<Output = T>) -> Result<T, Fault> {
        let has_to_end = async {
            match &self.has_to_end {
                Some(has_to_end) => has_to_end.notified().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = has_to_end => Err(Refusal::NoRoom.into()),
            piece = timeout_at(self.deadline, piece) => piece.map_err(|_| Fault::DeadlineExceeded),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Whether a request was evicted.
    fn ends(part: &Part) -> bool {
        let waited = part.patience(None).wait(std::future::pending::<()>()).now_or_never();
        matches!(waited, Some(Err(Fault::Refused(Refusal::NoRoom))))
    }

    #[tokio::test]
    async fn whoever_holds_back_gives_way_to_whoever_goes_on() {
        let budget = Budget::new(8 << 20);
        let unfinished = Unfinished::new(budget.clone(), 1);
        let mut slow = unfinished.begin();
        slow.grow(10_000);
        let mut held_back: Vec<Part> = (0..9).map(|_| unfinished.begin()).collect();
        held_back.iter_mut().for_each(|part| part.grow(100_000));
        // A trickle does not count as progress.
        held_back[0].grow(100_001);
        slow.grow(30_000);
        let mut large = unfinished.begin();
        large.grow(400_000);
        let ended: Vec<bool> = held_back.iter().map(ends).collect();
        assert_eq!(ended, [true, true, true, false, false, false, false, false, false]);
        assert!(!ends(&slow) && !ends(&large));
        // An evicted request leaves the total at once, and the budget when it is dropped.
        held_back[0].grow(200_000);
        assert_eq!(unfinished.0.parts.lock().bytes, 6 * 100_000 + 30_000 + 400_000);
        drop((slow, held_back, large));
        assert_eq!((budget.held_bytes(), unfinished.0.parts.lock().bytes), (0, 0));
    }

    #[tokio::test]
    async fn the_time_for_a_request_goes_by_its_length_and_its_progress() {
        let unfinished = Unfinished::new(Budget::new(1 << 20), 1 << 20);
        let mut part = unfinished.begin();
        let seconds = |part: &Part, length| (part.patience(length).deadline - part.begun).as_secs();
        assert_eq!([None, Some(0), Some(2 << 20)].map(|length| seconds(&part, length)), [60, 60, 60 + 128]);
        part.grow(COUNTED_BYTES_MIN);
        assert_eq!(seconds(&part, Some(2 << 20)), 20);
    }
}
