//! Connection slots, with a separate limit for each kind of listener. Clients cannot use up those of peers and
//! monitoring.
//!
//! A connection that has sent no request yet is idle. When all slots are taken, the oldest idle connection is evicted
//! for a new one. Otherwise clients that connect and send nothing could lock all others out.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

/// How long to wait for an evicted connection to close before evicting the next.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);

/// The slots of one kind of listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct ConnectionSlots(Arc<Inner>);

struct Inner {
    free: Arc<Semaphore>,
    // A lock, since all I/O workers use it. Taken when a connection opens and when it stops being idle.
    idle: Mutex<IdleList>,
    /// Wakes a waiting acceptor when a connection becomes idle.
    became_idle: Notify,
}

/// The idle connections, oldest first, each with its eviction signal.
#[derive(Default)]
struct IdleList {
    next: u64,
    connections: BTreeMap<u64, oneshot::Sender<()>>,
}

/// One slot, released on drop.
pub(super) struct ConnectionSlot {
    slots: ConnectionSlots,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionSlots {
    pub(super) fn new(count: usize) -> Self {
        let free = Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Self(Arc::new(Inner { free, idle: Mutex::default(), became_idle: Notify::new() }))
    }

    /// Takes a slot for an accepted connection. Waits if none is free and no connection is idle.
    pub(super) async fn take(&self) -> ConnectionSlot {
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
                            self.evict_oldest_idle().await;
                            tokio::time::sleep(EVICTION_TIMEOUT).await;
                        } => {}
                    }
                };
                permit.expect("the semaphore is never closed")
            }
        };
        ConnectionSlot { slots: self.clone(), _permit: permit }
    }

    /// Evicts the oldest idle connection. If there is none, waits for one: the slots' holders may have only just
    /// arrived.
    async fn evict_oldest_idle(&self) {
        loop {
            let became_idle = self.0.became_idle.notified();
            let oldest = self.0.idle.lock().connections.pop_first();
            let Some((_, evict)) = oldest else {
                became_idle.await;
                continue;
            };
            // A connection that is already closing frees its slot for an earlier waiter.
            if evict.send(()).is_ok() {
                return;
            }
        }
    }
}

impl ConnectionSlot {
    /// Marks the connection as idle.
    pub(super) fn idle(&self) -> Eviction {
        let (evict, evicted) = oneshot::channel();
        let mut idle = self.slots.0.idle.lock();
        let number = idle.next;
        idle.next += 1;
        idle.connections.insert(number, evict);
        drop(idle);
        self.slots.0.became_idle.notify_waiters();
        Eviction { slots: self.slots.clone(), number, evicted: Some(evicted) }
    }
}

/// Resolves when an idle connection is evicted. Dropping or disarming it ends the idle state.
pub(super) struct Eviction {
    slots: ConnectionSlots,
    number: u64,
    evicted: Option<oneshot::Receiver<()>>,
}

impl Eviction {
    pub(super) fn disarm(&mut self) {
        if self.evicted.take().is_some() {
            self.slots.0.idle.lock().connections.remove(&self.number);
        }
    }
}

impl Drop for Eviction {
    fn drop(&mut self) {
        self.disarm();
    }
}

impl Future for Eviction {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(evicted) = &mut self.evicted else { return Poll::Pending };
        Pin::new(evicted).poll(cx).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_newcomer_waits_for_the_first_idle_connection() {
        let slots = ConnectionSlots::new(1);
        let first = slots.take().now_or_never().unwrap();
        let mut newcomer = Box::pin(slots.take());
        assert!(newcomer.as_mut().now_or_never().is_none());
        let mut idle = first.idle();
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert_eq!((&mut idle).now_or_never(), Some(()));
        drop((idle, first));
        assert!(newcomer.now_or_never().is_some());
    }

    #[tokio::test]
    async fn the_oldest_idle_connection_is_evicted() {
        let slots = ConnectionSlots::new(3);
        let take = || slots.take().now_or_never();
        let [first, second, third] = [take().unwrap(), take().unwrap(), take().unwrap()];
        let [mut active, mut oldest_idle, mut later] = [&first, &second, &third].map(ConnectionSlot::idle);
        active.disarm();

        let mut newcomer = Box::pin(slots.take());
        assert!(newcomer.as_mut().now_or_never().is_none());
        assert_eq!((&mut oldest_idle).now_or_never(), Some(()));
        assert_eq!(((&mut active).now_or_never(), (&mut later).now_or_never()), (None, None));
        drop((oldest_idle, second));
        let newcomer = newcomer.now_or_never().unwrap();

        // Without idle connections a newcomer waits, and that evicts no connection that opens later.
        later.disarm();
        let mut last = Box::pin(slots.take());
        assert!(last.as_mut().now_or_never().is_none());
        drop(first);
        let last = last.now_or_never().unwrap();
        assert_eq!((newcomer.idle().now_or_never(), last.idle().now_or_never()), (None, None));
    }
}
