//! Places for connections: so many for each kind of port. Clients can't take those of members and monitors.
//!
//! A connection that has asked for nothing yet is quiet. When all places are taken, the one that has been quiet for longest
//! makes room for whoever comes. Otherwise clients that open connections and say nothing would keep all others out.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// How long a connection that was told to go may take.
const GIVE_WAY_PATIENCE: Duration = Duration::from_millis(100);

/// The places of one kind of port. Cheap to clone.
#[derive(Clone)]
pub(super) struct Places(Arc<Inner>);

struct Inner {
    free: Arc<Semaphore>,
    // A lock: connections live on all shards. Taken when one opens and when it is quiet no more.
    quiet: Mutex<Quiet>,
    /// Told when another connection is quiet, for whoever waits for a place.
    became_quiet: Notify,
}

/// Quiet connections in the order in which they came, and how to tell each that it has to go.
#[derive(Default)]
struct Quiet {
    next: u64,
    connections: BTreeMap<u64, oneshot::Sender<()>>,
}

/// One taken place, free again when dropped.
pub(super) struct Place {
    places: Places,
    _permit: OwnedSemaphorePermit,
}

impl Places {
    pub(super) fn new(count: usize) -> Places {
        let free = Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Places(Arc::new(Inner { free, quiet: Mutex::default(), became_quiet: Notify::new() }))
    }

    /// Takes a place for a connection that is there. Waits if none is free and no connection is quiet.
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
                        // One that has just asked for something stays. Then it is the next one's turn.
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

    /// Tells the connection that has been quiet for longest that it has to go. Those that hold all places may have come a
    /// moment ago: then it waits until one of them is quiet.
    async fn end_quietest(&self) {
        loop {
            let became_quiet = self.0.became_quiet.notified();
            let quietest = self.0.quiet.lock().connections.pop_first();
            let Some((_, end)) = quietest else {
                became_quiet.await;
                continue;
            };
            // One that is ending already gives its place to somebody who came before.
            if end.send(()).is_ok() {
                return;
            }
        }
    }
}

impl Place {
    /// Counts the connection as quiet from now on.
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

/// Resolves when a quiet connection has to make room. Dropped, or told so, the connection is quiet no more.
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

        // Where nobody is quiet whoever comes waits, and that ends no connection that opens afterwards.
        later.no_more();
        let mut last = Box::pin(places.take());
        assert!(last.as_mut().now_or_never().is_none());
        drop(first);
        let last = last.now_or_never().unwrap();
        assert_eq!((newcomer.quiet().now_or_never(), last.quiet().now_or_never()), (None, None));
    }
}
