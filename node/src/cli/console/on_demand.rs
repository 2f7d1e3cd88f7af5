//! A value that takes long to compute, and is renewed only while somebody uses it.
//!
//! The browser cancels a call that takes long. So the work is done apart from the calls, and its result serves the
//! next one.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{Notify, watch};

/// The pause between two renewals, unless the value is discarded meanwhile.
const RENEWAL_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct OnDemand<T> {
    value: watch::Sender<Option<T>>,
    demand: Notify,
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        Self { value: watch::Sender::new(None), demand: Notify::new() }
    }
}

impl<T: Clone> OnDemand<T> {
    /// Returns the value without asking for a renewal.
    pub(super) fn peek(&self) -> Option<T> {
        self.value.borrow().clone()
    }

    /// Returns the value, and asks for a renewal.
    pub(super) fn latest(&self) -> Option<T> {
        self.demand.notify_one();
        self.peek()
    }

    /// Like [`Self::latest`], but waits if there is no value.
    pub(super) async fn get(&self) -> T {
        let mut changes = self.value.subscribe();
        loop {
            if let Some(value) = self.latest() {
                return value;
            }
            changes.changed().await.expect("`self` has the sender");
        }
    }

    pub(super) fn set(&self, value: T) {
        self.value.send_replace(Some(value));
    }

    pub(super) fn discard_if(&self, is_useless: impl FnOnce(&T) -> bool) {
        self.value.send_if_modified(|value| value.take_if(|value| is_useless(value)).is_some());
    }

    /// Calls `renew` after each use of the value. `renew` may call [`Self::set`].
    pub(super) async fn renew_with(&self, renew: impl AsyncFn()) -> Infallible {
        let mut changes = self.value.subscribe();
        loop {
            self.demand.notified().await;
            renew().await;
            tokio::time::timeout(RENEWAL_PAUSE, changes.wait_for(Option::is_none)).await.ok();
        }
    }
}
