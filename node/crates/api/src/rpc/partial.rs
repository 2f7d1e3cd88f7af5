//! Partially received requests. Clients decide when the rest arrives, so the total size of these requests is bounded.
//!
//! At the bound, the request that has been stalled longest is evicted. So a slow client that keeps sending is served,
//! however many others stall. A request without progress also times out when there is free capacity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::budget::{Budget, Reservation};
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::error::RpcError;

/// The share of the budget that partial requests may take, as a divisor.
const BUDGET_DIVISOR: usize = 8;
/// However small the budget is, this many of the largest messages fit.
const MESSAGES_MIN: usize = 16;
/// Smaller partial requests are not counted: their HTTP/2 stream takes as much memory.
const COUNTED_BYTES_MIN: usize = 4 << 10;
/// Bytes that count as progress: one frame of HTTP/2.
const PROGRESS_BYTES: usize = 16 << 10;
/// How long a request may go without progress. On the slowest links a frame takes a few seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a whole message: a minute, plus its transfer time on a slow link.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
const SLOW_LINK_BYTES_PER_SECOND: usize = 16 << 10;

/// All partial requests. Cheap to clone.
#[derive(Clone)]
pub(super) struct PartialRequests(Arc<Inner>);

struct Inner {
    budget: Budget,
    bytes_max: usize,
    // A lock, since all I/O workers use it. Held for a few map operations.
    table: Mutex<PartialTable>,
}

/// The time of the last progress, and a sequence number.
type ProgressKey = (Instant, u64);

#[derive(Default)]
struct PartialTable {
    bytes: usize,
    begun: u64,
    counted: BTreeMap<ProgressKey, CountedRequest>,
}

struct CountedRequest {
    bytes: usize,
    must_abort: Arc<Notify>,
}

impl PartialRequests {
    pub(super) fn new(budget: Budget, message_bytes_max: usize) -> Self {
        let bytes_max = (budget.bytes_max() / BUDGET_DIVISOR).max(MESSAGES_MIN.saturating_mul(message_bytes_max));
        Self(Arc::new(Inner { budget, bytes_max, table: Mutex::default() }))
    }

    /// Begins to count a request.
    pub(super) fn begin(&self) -> PartialRequest {
        PartialRequest { partials: self.clone(), begun: Instant::now(), entry: None }
    }
}

impl PartialTable {
    fn add(&mut self, key: ProgressKey, counted: CountedRequest, bytes_max: usize) {
        self.bytes += counted.bytes;
        self.counted.insert(key, counted);
        // A single request is never evicted for its own size.
        while self.bytes > bytes_max
            && self.counted.len() > 1
            && let Some((_, most_stalled)) = self.counted.pop_first()
        {
            self.bytes -= most_stalled.bytes;
            most_stalled.must_abort.notify_one();
        }
    }

    fn remove(&mut self, key: &ProgressKey) -> Option<CountedRequest> {
        let counted = self.counted.remove(key)?;
        self.bytes -= counted.bytes;
        Some(counted)
    }
}

pub(super) struct PartialRequest {
    partials: PartialRequests,
    begun: Instant,
    /// `None` while it is too small to be counted.
    entry: Option<PartialEntry>,
}

struct PartialEntry {
    key: ProgressKey,
    /// The size at the last progress.
    progress_bytes: usize,
    must_abort: Arc<Notify>,
    _reservation: Reservation,
}

impl PartialRequest {
    /// Updates the received size. Evicts the most stalled requests if the total exceeds the bound.
    pub(super) fn grow(&mut self, bytes: usize) {
        if bytes < COUNTED_BYTES_MIN {
            return;
        }
        let Inner { budget, bytes_max, table } = &*self.partials.0;
        let (reservation, now) = (budget.reserve(bytes), Instant::now());
        let mut table = table.lock();
        let (key, progress_bytes, must_abort) = match self.entry.take() {
            None => {
                table.begun += 1;
                ((now, table.begun), bytes, Arc::new(Notify::new()))
            }
            Some(PartialEntry { key, progress_bytes, must_abort, .. }) => {
                let has_progress = bytes >= progress_bytes + PROGRESS_BYTES;
                let (time, progress_bytes) = if has_progress { (now, bytes) } else { (key.0, progress_bytes) };
                if table.remove(&key).is_none() {
                    // It was evicted, and is no longer counted.
                    self.entry = Some(PartialEntry { key, progress_bytes, must_abort, _reservation: reservation });
                    return;
                }
                ((time, key.1), progress_bytes, must_abort)
            }
        };
        table.add(key, CountedRequest { bytes, must_abort: Arc::clone(&must_abort) }, *bytes_max);
        self.entry = Some(PartialEntry { key, progress_bytes, must_abort, _reservation: reservation });
    }

    /// The deadline for more of the request, whose total length may be known.
    pub(super) fn timeout(&self, length: Option<usize>) -> ReceiveDeadline {
        let deadline = self.begun + timeout_for(length);
        match &self.entry {
            None => ReceiveDeadline { deadline, must_abort: None },
            Some(entry) => ReceiveDeadline {
                deadline: deadline.min(entry.key.0 + STALL_TIMEOUT),
                must_abort: Some(Arc::clone(&entry.must_abort)),
            },
        }
    }

    /// Whether the request has timed out or was evicted. For callers that poll.
    pub(super) fn must_abort(&self, bytes: usize) -> bool {
        let is_counted = |entry: &PartialEntry| self.partials.0.table.lock().counted.contains_key(&entry.key);
        self.timeout(Some(bytes)).deadline <= Instant::now()
            || self.entry.as_ref().is_some_and(|entry| !is_counted(entry))
    }
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        if let Some(entry) = &self.entry {
            self.partials.0.table.lock().remove(&entry.key);
        }
    }
}

fn timeout_for(length: Option<usize>) -> Duration {
    MESSAGE_TIMEOUT + Duration::from_secs((length.unwrap_or(0) / SLOW_LINK_BYTES_PER_SECOND) as u64)
}

/// The deadline and eviction signal for the next chunk of a request.
pub(super) struct ReceiveDeadline {
    deadline: Instant,
    must_abort: Option<Arc<Notify>>,
}

impl ReceiveDeadline {
    /// Waits for the next chunk.
    pub(super) async fn wait<T>(self, chunk: impl Future<Output = T>) -> Result<T, RpcError> {
        let must_abort = async {
            match &self.must_abort {
                Some(must_abort) => must_abort.notified().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = must_abort => Err(Refusal::BudgetExhausted.into()),
            chunk = timeout_at(self.deadline, chunk) => chunk.map_err(|_| RpcError::DeadlineExceeded),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Whether a request was evicted.
    fn ends(part: &PartialRequest) -> bool {
        let waited = part.timeout(None).wait(std::future::pending::<()>()).now_or_never();
        matches!(waited, Some(Err(RpcError::Refused(Refusal::BudgetExhausted))))
    }

    #[tokio::test]
    async fn stalled_requests_are_evicted_first() {
        let budget = Budget::new(8 << 20);
        let partials = PartialRequests::new(budget.clone(), 1);
        let mut slow = partials.begin();
        slow.grow(10_000);
        let mut stalled: Vec<PartialRequest> = (0..9).map(|_| partials.begin()).collect();
        stalled.iter_mut().for_each(|part| part.grow(100_000));
        // A trickle does not count as progress.
        stalled[0].grow(100_001);
        slow.grow(30_000);
        let mut large = partials.begin();
        large.grow(400_000);
        let ended: Vec<bool> = stalled.iter().map(ends).collect();
        assert_eq!(ended, [true, true, true, false, false, false, false, false, false]);
        assert!(!ends(&slow) && !ends(&large));
        // An evicted request leaves the total at once, and the budget when it is dropped.
        stalled[0].grow(200_000);
        assert_eq!(partials.0.table.lock().bytes, 6 * 100_000 + 30_000 + 400_000);
        drop((slow, stalled, large));
        assert_eq!((budget.reserved_bytes(), partials.0.table.lock().bytes), (0, 0));
    }

    #[tokio::test]
    async fn the_timeout_depends_on_length_and_progress() {
        let partials = PartialRequests::new(Budget::new(1 << 20), 1 << 20);
        let mut part = partials.begin();
        let seconds = |part: &PartialRequest, length| (part.timeout(length).deadline - part.begun).as_secs();
        assert_eq!([None, Some(0), Some(2 << 20)].map(|length| seconds(&part, length)), [60, 60, 60 + 128]);
        part.grow(COUNTED_BYTES_MIN);
        assert_eq!(seconds(&part, Some(2 << 20)), 20);
    }
}
