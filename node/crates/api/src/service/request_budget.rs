//! Bounds the memory of requests, from their arrival until their response.
//!
//! - The *encoded* bytes exist already, so a request that does not fit is refused. Callers without a login, and
//!   connections above their share, get only half of this budget.
//! - The *decoded* form can be a hundred times as large, if the request has long lists. So such a request waits, still
//!   encoded, until it fits. One that exceeds the whole budget runs alone.
//!
//! Small requests count for neither. The limit on the number of calls bounds them.

use std::sync::Arc;
use std::time::Duration;

use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::caller::{Caller, RequestShare};

/// A smaller request takes less than its call.
pub(crate) const COUNTED_BYTES_MIN: usize = 4 << 10;
const ENCODED_BYTES_MAX: u32 = 256 << 20;
/// The most that one request counts for, so that several fit whatever the request size limit is.
const ENCODED_BYTES_EACH: u32 = ENCODED_BYTES_MAX / 4;
/// One connection's share.
const CONNECTION_BYTES_MAX: usize = (ENCODED_BYTES_MAX / 8) as usize;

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
    encoded: Arc<Semaphore>,
    ordinary: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// The request fits only while half of the budget is free.
    Low,
}

/// Counts the encoded requests of one call.
#[derive(Clone)]
pub(crate) struct RequestAccount {
    encoded: Arc<Semaphore>,
    pub(crate) caller: Arc<Caller>,
    priority: Priority,
}

/// Counts an encoded request until it is dropped.
pub(crate) struct EncodedPermit {
    _bytes: OwnedSemaphorePermit,
    _share: RequestShare,
}

impl RequestBudget {
    pub fn new() -> Self {
        let budget = |bytes: u32| Arc::new(Semaphore::new(bytes as usize));
        Self {
            encoded: budget(ENCODED_BYTES_MAX),
            ordinary: budget(DECODED_BYTES_MAX),
            long: budget(DECODED_BYTES_MAX),
        }
    }

    pub(crate) fn account(&self, caller: &Arc<Caller>, priority: Priority) -> RequestAccount {
        RequestAccount { encoded: Arc::clone(&self.encoded), caller: Arc::clone(caller), priority }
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

impl RequestAccount {
    /// Counts the bytes of a request.
    ///
    /// # Errors
    /// `TooManyRequests` if they do not fit.
    pub(crate) fn hold(&self, bytes: usize) -> Result<EncodedPermit, Refusal> {
        let held = Arc::clone(&self.encoded).try_acquire_many_owned(permits(bytes, ENCODED_BYTES_EACH));
        let held = held.map_err(|_| Refusal::TooManyRequests(Limit::RequestBudget))?;
        let share = self.caller.count_request(held.num_permits());
        let must_yield = self.priority == Priority::Low || share.bytes() > CONNECTION_BYTES_MAX;
        if must_yield && self.encoded.available_permits() < ENCODED_BYTES_MAX as usize / 2 {
            return Err(Refusal::TooManyRequests(Limit::RequestBudget));
        }
        Ok(EncodedPermit { _bytes: held, _share: share })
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

    #[test]
    fn unknown_callers_and_greedy_connections_leave_half_to_the_others() {
        let budget = RequestBudget::new();
        let connection = |priority| budget.account(&Arc::new(Caller::anonymous(([127, 0, 0, 1], 1).into())), priority);
        let greedy = connection(Priority::Normal);
        let half = [greedy.hold(usize::MAX).unwrap(), greedy.hold(usize::MAX).unwrap()];
        assert!(greedy.hold(1).is_err());
        assert!(connection(Priority::Low).hold(1).is_err());
        let others = [(); 4].map(|()| connection(Priority::Normal).hold(CONNECTION_BYTES_MAX).unwrap());
        assert!(connection(Priority::Normal).hold(1).is_err());
        drop((half, others));
        assert!(connection(Priority::Low).hold(1).is_ok());
    }

    #[tokio::test]
    async fn the_longest_requests_run_one_at_a_time_and_delay_no_ordinary_one() {
        let budget = RequestBudget::new();
        let first = budget.reserve_decoded(usize::MAX).await.unwrap();
        let mut second = budget.reserve_decoded(200_000).boxed();
        assert!((&mut second).now_or_never().is_none());
        assert!(budget.reserve_decoded(ORDINARY_ELEMENTS_MAX).now_or_never().unwrap().is_ok());
        drop(first);
        assert!(second.now_or_never().unwrap().is_ok());
    }
}
