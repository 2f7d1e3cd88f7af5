//! Bounds the memory of requests, from their arrival until their response.
//!
//! - The *encoded* bytes are claimed as soon as their length is known. The client waits with the rest until the claim is
//!   granted. The [`ledger`] decides when.
//! - The *decoded* form can be a hundred times as large, if the request has long lists. So such a request waits, still
//!   encoded, until it fits. One that exceeds the whole budget runs alone.
//!
//! Small requests count for neither. The limit on the number of calls bounds them.

mod ledger;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use kuorum_base::budget::Budget;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) use self::ledger::{Backlog, Outcomes, Stage};
use self::ledger::{ClaimId, Claimant, Ledger, Limits};
use super::caller::Caller;

/// A smaller request takes less than its call.
pub(crate) const COUNTED_BYTES_MIN: usize = 4 << 10;
/// The budget for encoded requests is half of the budget for responses, within these bounds. The lower one has the
/// shares of four connections, and suits a container of 512 MiB.
const ENCODED_BYTES_MIN: usize = 64 << 20;
const ENCODED_BYTES_MAX: usize = 256 << 20;
/// The parts of waiting messages that have arrived may take this share of the budget for responses, as a divisor.
const EARLY_DIVISOR: usize = 8;
/// A connection may have sent its whole window when it learns to wait. This has room for those of about thirty.
const EARLY_BYTES_MIN: usize = 128 << 20;
/// The read buffers of all WebSockets.
const BUFFER_BYTES_MAX: u32 = 128 << 20;

/// The memory for an element of a list. An operation of a transaction has about 128 bytes. It is copied for its
/// admission, decoded again by apply, and has a response.
const ELEMENT_BYTES: usize = 512;
pub(crate) const UNCOUNTED_ELEMENTS_MAX: usize = COUNTED_BYTES_MIN / ELEMENT_BYTES;
/// Longer requests have a budget of their own, so that ordinary transactions never wait behind them.
const ORDINARY_ELEMENTS_MAX: usize = 2_048;
/// The size of each of the two budgets for decoded requests.
const DECODED_BYTES_MAX: u32 = 64 << 20;
/// Enough for a full queue of the longest transactions.
const DECODE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct RequestBudget {
    ledger: SharedLedger,
    encoded_bytes_max: usize,
    ordinary: Arc<Semaphore>,
    long: Arc<Semaphore>,
    buffers: Arc<Semaphore>,
}

// A lock, since all I/O workers claim from one budget. Small requests never take it.
#[derive(Clone)]
struct SharedLedger(Arc<Mutex<Ledger>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    Normal,
    /// All such requests together get half of the budget.
    Low,
}

/// Claims memory for the encoded requests of one call.
#[derive(Clone)]
pub(crate) struct RequestAccount {
    ledger: SharedLedger,
    claimant: Claimant,
}

/// The memory of one encoded request, or its place in the queue for that. Dropping it releases either.
pub(crate) struct Claim {
    ledger: SharedLedger,
    id: ClaimId,
    is_granted: bool,
}

/// The figures for the metrics.
pub(crate) struct RequestUsage {
    pub(crate) bytes: usize,
    pub(crate) bytes_max: usize,
    pub(crate) waiting: usize,
}

impl RequestBudget {
    pub fn beside(responses: &Budget) -> Self {
        let encoded_bytes_max = (responses.bytes_max() / 2).clamp(ENCODED_BYTES_MIN, ENCODED_BYTES_MAX);
        let early_bytes_max = (responses.bytes_max() / EARLY_DIVISOR).max(EARLY_BYTES_MIN);
        let ledger = Ledger::new(Limits { granted_bytes_max: encoded_bytes_max, early_bytes_max });
        let [ordinary, long] = [(); 2].map(|()| Arc::new(Semaphore::new(DECODED_BYTES_MAX as usize)));
        let buffers = Arc::new(Semaphore::new(BUFFER_BYTES_MAX as usize));
        Self { ledger: SharedLedger(Arc::new(Mutex::new(ledger))), encoded_bytes_max, ordinary, long, buffers }
    }

    pub(crate) fn account(&self, caller: &Caller, priority: Priority) -> RequestAccount {
        let claimant = Claimant { connection: caller.connection_number(), priority };
        RequestAccount { ledger: self.ledger.clone(), claimant }
    }

    /// Counts the read buffer of a WebSocket. It is held for as long as the socket is open, so waiting would not help.
    pub(crate) fn hold_buffer(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let permit = Arc::clone(&self.buffers).try_acquire_many_owned(permits(bytes, BUFFER_BYTES_MAX / 2));
        permit.map_err(|_| Refusal::TooManyRequests(Limit::RequestBudget))
    }

    /// Ends all waits, because the member stops.
    pub(crate) fn close(&self) {
        self.ledger.with(Ledger::close);
    }

    pub(crate) fn usage(&self) -> RequestUsage {
        let bytes_max = self.encoded_bytes_max;
        self.ledger.with(|ledger| RequestUsage { bytes: ledger.granted_bytes(), bytes_max, waiting: ledger.waiting() })
    }

    /// Waits until a request with this many list elements may be decoded, in FIFO order.
    ///
    /// # Errors
    /// `TooManyRequests` after [`DECODE_TIMEOUT`].
    pub(crate) async fn reserve_decoded(&self, elements: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let budget = if elements <= ORDINARY_ELEMENTS_MAX { &self.ordinary } else { &self.long };
        let bytes = permits(elements.saturating_mul(ELEMENT_BYTES), DECODED_BYTES_MAX);
        let permit = tokio::time::timeout(DECODE_TIMEOUT, Arc::clone(budget).acquire_many_owned(bytes)).await;
        Ok(permit.map_err(|_| Refusal::TooManyRequests(Limit::RequestBudget))?.expect("the semaphore is never closed"))
    }
}

impl SharedLedger {
    /// Uses the ledger, and then wakes the tasks whose claims it has granted.
    fn with<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.0.lock();
        let result = work(&mut ledger);
        let woken = ledger.take_woken();
        drop(ledger);
        for task in woken {
            task.wake();
        }
        result
    }
}

impl RequestAccount {
    pub(crate) fn claim(self, bytes: usize, stage: Stage) -> Claim {
        let (id, is_granted) = self.ledger.with(|ledger| {
            let id = ledger.claim(self.claimant, bytes, stage);
            (id, ledger.is_granted(id))
        });
        Claim { ledger: self.ledger, id, is_granted }
    }
}

impl Claim {
    pub(crate) fn poll_granted(&mut self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_granted {
            self.is_granted = self.ledger.with(|ledger| {
                ledger.set_task(self.id, cx.waker());
                ledger.is_granted(self.id)
            });
        }
        if self.is_granted { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether the member stops, so that waiting is of no use.
    pub(crate) fn is_futile(&self) -> bool {
        self.ledger.with(|ledger| ledger.is_closed())
    }

    /// Notes how much of the message has arrived. That matters only while the claim waits.
    pub(crate) fn set_received(&self, bytes: usize) -> Backlog {
        if self.is_granted {
            return Backlog::Short;
        }
        self.ledger.with(|ledger| ledger.set_early_bytes(self.id, bytes))
    }

    /// Notes that the message is whole, and corrects its size.
    pub(crate) fn complete(&self, bytes: usize) {
        self.ledger.with(|ledger| ledger.complete(self.id, bytes));
    }

    /// Notes that the message takes long to arrive.
    pub(crate) fn count_slow(&self) {
        self.ledger.with(|ledger| ledger.count_slow(self.id));
    }

    pub(crate) fn count_stall(&self) {
        self.ledger.with(|ledger| ledger.count_stall(self.id));
    }

    /// What has become of the other messages of its connection.
    pub(crate) fn outcomes(&self) -> Outcomes {
        self.ledger.with(|ledger| ledger.outcomes(self.id))
    }

    /// Whether another connection waits for the room that this arriving message takes.
    pub(crate) fn is_in_the_way(&self) -> bool {
        self.ledger.with(|ledger| ledger.is_in_the_way(self.id))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.ledger.with(|ledger| ledger.release(self.id));
    }
}

/// The permits of a semaphore that stand for these bytes.
pub(super) fn permits(bytes: usize, permits_max: u32) -> u32 {
    u32::try_from(bytes).map_or(permits_max, |bytes| bytes.min(permits_max))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_longest_requests_run_one_at_a_time_and_delay_no_ordinary_one() {
        let budget = RequestBudget::beside(&Budget::new(0));
        let first = budget.reserve_decoded(usize::MAX).await.unwrap();
        let mut second = budget.reserve_decoded(200_000).boxed();
        assert!((&mut second).now_or_never().is_none());
        assert!(budget.reserve_decoded(ORDINARY_ELEMENTS_MAX).now_or_never().unwrap().is_ok());
        drop(first);
        assert!(second.now_or_never().unwrap().is_ok());
    }
}
