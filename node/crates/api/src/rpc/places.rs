//! Connection slots, with a separate limit for each kind of listener. Clients cannot use up those of peers and monitoring.
//!
//! A connection that has sent no request yet is idle. When all slots are taken, the oldest idle connection is evicted for a new
//! one. Otherwise clients that connect and send nothing could lock all others out.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// How long to wait for an evicted connection to close before evicting the next.
const GIVE_WAY_PATIENCE: Duration = Duration::from_millis(100);

/// The slots of one kind of listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct Places(Arc<Inner>);

struct Inner {
    free: Arc<Semaphore>,
    // A lock, since all I/O workers use it. Taken when a connection opens and when it stops being idle.
    quiet: Mutex<Quiet>,
    /// Wakes a waiting acceptor when a connection becomes idle.
    became_quiet: Notify,
}

/// The idle connections, oldest first, each with its eviction signal.
#[derive(Default)]
struct Quiet {
    next: u64,
    connections: BTreeMap<u64, oneshot::Sender<()>>,
}

/// One slot, released on drop.
pub(super) struct Place {
    places: Places,
    _permit: OwnedSemaphorePermit,
}

impl Places {
    pub(super) fn new(count: usize) -> Places {
        let free = Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Places(Arc::new(Inner { free, quiet: Mutex::default(), became_quiet: Notify::new() }))
    }

    /// Takes a slot for an accepted connection. Waits if none is free and no connection is idle.
    pub(super) async fn take(&self) -> Place {
        let free = || Arc::clone(&self.0.free);
        let permit = match free().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                let mut freed = pin!(free().acquire_owned());
                let permit = loop {
                    tokio::select! {
                        biased;
                        permit = &mut freed => break permit,
                        // A connection that has just sent a request ignores its eviction, so this loops.
                        () = async {
                            self.end_quietest().await;
                            tokio::time::sleep(GIVE_WAY_PATIENCE).await;
                        } => {}
                    }
                };
                permit.expect("the semaphore is never closed")
            }
        };
        Place { places: self.clone(), _permit: permit }
    }

    /// Evicts the oldest idle connection. If there is none, waits for one: the slots' holders may have only just arrived.
    async fn end_quietest(&self) {
        loop {
            let became_quiet = self.0.became_quiet.notified();
            let quietest = self.0.quiet.lock().connections.pop_first();
            let Some((_, end)) = quietest else {
                became_quiet.await;
                continue;
            };
            // A connection that is already closing frees its slot for an earlier waiter.
            if end.send(()).is_ok() {
                return;
            }
        }
    }
}

impl Place {
    /// Marks the connection as idle.
    pub(super) fn quiet(&self) -> GivesWay {
        let (end, ended) = oneshot::channel();
        let mut quiet = self.places.0.quiet.lock();
        let number = quiet.next;
        quiet.next += 1;
        quiet.connections.insert(number, end);
        drop(quiet);
        self.places.0.became_quiet.notify_waiters();
        GivesWay { places: self.places.clone(), number, ended: Some(ended) }
    }
}

/// Resolves when an idle connection is evicted. Dropping or disarming it ends the idle state.
pub(super) struct GivesWay {
    places: Places,
    number: u64,
    ended: Option<oneshot::Receiver<()>>,
}

impl GivesWay {
    pub(super) fn no_more(&mut self) {
        if self.ended.take().is_some() {
            self.places.0.quiet.lock().connections.remove(&self.number);
        }
    }
}

impl Drop for GivesWay {
    fn drop(&mut self) {
        self.no_more();
    }
}

impl Future for GivesWay {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Some(ended) = &mut self.ended else { return Poll::Pending };
        Pin::new(ended).poll(context).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn whoever_finds_all_places_taken_a_moment_ago_waits_for_the_first_that_is_quiet() {
        let places = Places::new(1);
        let first = places.take().now_or_never().unwrap();
        let mut newcomer = Box::pin(places.take());
        assert!(newcomer.as_mut().now_or_never().is_none());
        let mut quiet = first.quiet();
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert_eq!((&mut quiet).now_or_never(), Some(()));
        drop((quiet, first));
        assert!(newcomer.now_or_never().is_some());
    }

    #[tokio::test]
    async fn the_connection_that_was_quiet_for_longest_makes_room() {
        let places = Places::new(3);
        let take = || places.take().now_or_never();
        let [first, second, third] = [take().unwrap(), take().unwrap(), take().unwrap()];
        let [mut asks, mut is_quiet, mut later] = [&first, &second, &third].map(Place::quiet);
        asks.no_more();

        let mut newcomer = Box::pin(places.take());
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert_eq!((&mut is_quiet).now_or_never(), Some(()));
        assert_eq!(((&mut asks).now_or_never(), (&mut later).now_or_never()), (None, None));
        drop((is_quiet, second));
        let newcomer = newcomer.now_or_never().unwrap();

        // Without idle connections a newcomer waits, and that evicts no connection that opens later.
        later.no_more();
        let mut last = Box::pin(places.take());
        assert!(last.as_mut().now_or_never().is_none());
        drop(first);
        let last = last.now_or_never().unwrap();
        assert_eq!((newcomer.quiet().now_or_never(), last.quiet().now_or_never()), (None, None));
    }
}
