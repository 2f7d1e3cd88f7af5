//! The raft thread's inbox: a queue that is drained whole, so that all events that arrived during one round form one
//! batch.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The most client events in the inbox. Further requests are refused, as etcd refuses them beyond its backlog. Two
/// rounds of a thousand clients fit several times.
const CLIENT_EVENTS_MAX: usize = 16_384;
/// The most payload bytes of client events. They accumulate only if the disk of a single-member cluster hangs.
/// Otherwise Raft's limit on uncommitted entries, half of this, is reached first.
const CLIENT_BYTES_MAX: usize = 128 << 20;
/// The most bytes from peers in the inbox. Beyond it their connections are not read. This allows several rounds of
/// appends, each of at most 1 MiB or one entry.
const PEER_BYTES_MAX: usize = 64 << 20;

/// A multi-producer, single-consumer queue. [`CLIENT_EVENTS_MAX`] and [`CLIENT_BYTES_MAX`] bound client events, and
/// peers block at [`PEER_BYTES_MAX`]. Events from the WAL and apply threads are not counted: each completes work that
/// the raft thread issued and bounds.
// A mutex with condition variables: std's channels can neither be drained in one step nor bound one kind of sender.
pub struct Inbox<E> {
    state: Mutex<InboxState<E>>,
    arrived: Condvar,
    taken: Condvar,
}

struct InboxState<E> {
    events: Vec<E>,
    clients: usize,
    client_bytes: usize,
    peer_bytes: usize,
    closed: bool,
}

impl<E> Inbox<E> {
    pub fn new() -> Self {
        let state = InboxState { events: Vec::new(), clients: 0, client_bytes: 0, peer_bytes: 0, closed: false };
        Self { state: Mutex::new(state), arrived: Condvar::new(), taken: Condvar::new() }
    }

    /// Adds a client event with `bytes` of payload, or returns it if a bound is reached.
    pub fn offer(&self, event: E, bytes: usize) -> Result<(), E> {
        let mut state = self.state.lock();
        if state.clients >= CLIENT_EVENTS_MAX || state.client_bytes >= CLIENT_BYTES_MAX {
            return Err(event);
        }
        state.clients += 1;
        state.client_bytes += bytes;
        self.put(state, event);
        Ok(())
    }

    /// Adds an event from one of the node's own threads.
    pub fn push(&self, event: E) {
        self.put(self.state.lock(), event);
    }

    /// Adds an event from a peer, which had `bytes` on the wire. Blocks while the peers' bound is exceeded. Drops the
    /// event once the inbox is closed.
    pub fn push_from_peer(&self, event: E, bytes: usize) {
        let mut state = self.state.lock();
        self.taken.wait_while(&mut state, |state| state.peer_bytes > PEER_BYTES_MAX && !state.closed);
        if !state.closed {
            state.peer_bytes += bytes;
            self.put(state, event);
        }
    }

    /// Unblocks waiting peers and drops all their later events.
    pub fn close_to_peers(&self) {
        self.state.lock().closed = true;
        self.taken.notify_all();
    }

    fn put(&self, mut state: parking_lot::MutexGuard<'_, InboxState<E>>, event: E) {
        state.events.push(event);
        let first = state.events.len() == 1;
        drop(state);
        if first {
            self.arrived.notify_one();
        }
    }

    /// Waits up to `wait` for the first event, without removing it.
    pub fn wait(&self, wait: Duration) {
        let mut state = self.state.lock();
        if state.events.is_empty() {
            self.arrived.wait_for(&mut state, wait);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().events.is_empty()
    }

    /// Swaps everything that has arrived into `batch` (which must be empty), waiting up to `wait` for the first event.
    pub fn take(&self, batch: &mut Vec<E>, wait: Duration) {
        let mut state = self.state.lock();
        if state.events.is_empty() && !wait.is_zero() {
            self.arrived.wait_for(&mut state, wait);
        }
        std::mem::swap(&mut state.events, batch);
        (state.clients, state.client_bytes) = (0, 0);
        if std::mem::take(&mut state.peer_bytes) > PEER_BYTES_MAX {
            self.taken.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_events_are_bounded_and_own_events_are_not() {
        let inbox = Inbox::new();
        for n in 0..CLIENT_EVENTS_MAX {
            inbox.offer(n, 0).unwrap();
        }
        assert_eq!(inbox.offer(7, 0), Err(7));
        inbox.push(8);
        let mut batch = Vec::new();
        inbox.take(&mut batch, Duration::ZERO);
        assert_eq!(batch.len(), CLIENT_EVENTS_MAX + 1);
        assert_eq!(inbox.offer(9, CLIENT_BYTES_MAX), Ok(()));
        assert_eq!(inbox.offer(10, 0), Err(10));
    }

    #[test]
    fn peers_block_until_there_is_capacity() {
        let inbox = std::sync::Arc::new(Inbox::new());
        inbox.push_from_peer(1, PEER_BYTES_MAX + 1);
        let sender = std::thread::spawn({
            let inbox = std::sync::Arc::clone(&inbox);
            move || inbox.push_from_peer(2, 1)
        });
        let mut batch = Vec::new();
        inbox.take(&mut batch, Duration::from_secs(60));
        assert_eq!(batch, [1]);
        sender.join().unwrap();
        batch.clear();
        inbox.take(&mut batch, Duration::from_secs(60));
        assert_eq!(batch, [2]);
        inbox.push_from_peer(3, PEER_BYTES_MAX + 1);
        inbox.close_to_peers();
        inbox.push_from_peer(4, 1);
        batch.clear();
        inbox.take(&mut batch, Duration::ZERO);
        assert_eq!(batch, [3]);
    }
}
