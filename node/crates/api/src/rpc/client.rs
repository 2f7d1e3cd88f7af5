//! Per-connection accounting of calls and buffered bytes, and the eviction of clients that do not read.
//!
//! A large response counts against the budget until its client has read it. A stalled client may keep that memory as long as
//! nobody else needs it. Then its whole connection is closed, since HTTP/2 cannot discard the data queued on one stream.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kuorum_base::budget::{Budget, Held};
use kuorum_base::warn;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, Id};

use super::connection::CONNECTION_WINDOW_BYTES;
use super::listen::Role;
use crate::service::caller::Caller;

/// One concurrent call is allowed per this many bytes of the budget.
const CALL_BYTES: usize = 4 << 10;
const CALLS_MIN: usize = 10_000;
/// Calls that each client may still have open above the global limit. Above twice that limit, it may have one.
const CALLS_PER_CLIENT_MIN: usize = 100;
/// How often an I/O worker checks its clients' progress.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Consecutive checks with almost no progress before a client counts as stalled: half a minute, longer than usual client
/// pauses.
const SLOW_LOOKS_MAX: u32 = 3;
/// The limit for a client with few unread bytes, such as a watcher that is paused for a minute.
const PATIENT_LOOKS_MAX: u32 = 9;
const FEW_BYTES: usize = 256 << 10;
/// Small stream chunks are reserved together in steps of this size, so that few of them touch the shared counter.
const ROOM_STEP_BYTES: usize = 16 << 10;
/// A client must read one part in this many of its backlog between two checks. So 500 MB may take twenty minutes.
const TAKEN_SHARE: usize = 128;
/// The same divisor for a client that holds more than 1/[`GREEDY_PART`] of the budget, which leaves little to others.
const GREEDY_TAKEN_SHARE: usize = 16;
const GREEDY_PART: usize = 8;
/// Each client may have this many inbound bytes that its calls have not consumed. More is counted globally, in these steps.
const UNTAKEN_STEP_BYTES: usize = 256 << 10;
/// The divisor of the budget that limits that global count.
const UNTAKEN_PART: usize = 8;
/// Request bodies of one client that are drained concurrently.
const PASSING_MAX: usize = 1_000;

/// Inbound bytes that calls have not consumed, summed over all clients in whole steps.
static UNTAKEN_BYTES: AtomicUsize = AtomicUsize::new(0);

pub(super) struct Client {
    pub(super) address: SocketAddr,
    /// Set by the TLS handshake or the first request.
    caller: OnceLock<Arc<Caller>>,
    /// The role of the listener that accepted it.
    pub(super) role: Role,
    has_asked: AtomicBool,
    /// Response bytes that the client has yet to read, and those that it has read.
    waiting_bytes: AtomicUsize,
    taken_bytes: AtomicUsize,
    calls: AtomicUsize,
    /// Answered requests whose bodies are still being drained.
    passing: AtomicUsize,
    /// The budget that its bytes count against.
    pub(super) budget: Budget,
    /// Small chunks that the client has not read.
    // The lock keeps two values consistent. It is uncontended, since a connection stays on one thread.
    small: Mutex<Small>,
    /// Request bytes that were received but not consumed by their calls.
    untaken_bytes: AtomicIsize,
    /// The part of them that is counted in [`UNTAKEN_BYTES`].
    counted_bytes: AtomicUsize,
}

#[derive(Default)]
struct Small {
    bytes: usize,
    /// The reservation for them, in whole steps.
    room: Option<Held>,
}

impl Drop for Client {
    fn drop(&mut self) {
        UNTAKEN_BYTES.fetch_sub(*self.counted_bytes.get_mut(), Ordering::Relaxed);
    }
}

impl Client {
    pub(super) fn new(address: SocketAddr, role: Role, budget: Budget) -> Client {
        let [waiting_bytes, taken_bytes, calls, passing, counted_bytes] = [const { AtomicUsize::new(0) }; 5];
        let (caller, has_asked, untaken_bytes) = (OnceLock::new(), AtomicBool::new(false), AtomicIsize::new(0));
        Client {
            address,
            caller,
            role,
            has_asked,
            waiting_bytes,
            taken_bytes,
            calls,
            passing,
            budget,
            small: Mutex::default(),
            untaken_bytes,
            counted_bytes,
        }
    }

    /// Counts a small chunk as queued for the client, or with `is_taken` as sent.
    pub(super) fn awaits_small(&self, bytes: usize, is_taken: bool) {
        let mut small = self.small.lock();
        small.bytes = if is_taken { small.bytes - bytes } else { small.bytes + bytes };
        let held = small.room.as_ref().map_or(0, Held::bytes);
        // Released one step late, so that a client that keeps reading does not change the reservation all the time.
        if small.bytes < held + ROOM_STEP_BYTES && small.bytes + ROOM_STEP_BYTES >= held {
            return;
        }
        let steps = small.bytes / ROOM_STEP_BYTES * ROOM_STEP_BYTES;
        let room = (steps > 0).then(|| self.budget.hold(steps));
        let before = std::mem::replace(&mut small.room, room);
        // Releasing may wake other tasks, so it is done outside the lock.
        drop(small);
        drop(before);
    }

    /// Counts received request bytes. A negative number means that a call has consumed them.
    pub(super) fn sent(&self, bytes: isize) {
        // Clamped, since bytes for ended calls are already subtracted. Only this connection's thread writes the value.
        let untaken = (self.untaken_bytes.load(Ordering::Relaxed) + bytes).max(0);
        self.untaken_bytes.store(untaken, Ordering::Relaxed);
        // Flow control allows no more than this.
        let untaken = untaken.unsigned_abs().min(CONNECTION_WINDOW_BYTES as usize);
        let steps = untaken / UNTAKEN_STEP_BYTES * UNTAKEN_STEP_BYTES;
        if steps != self.counted_bytes.load(Ordering::Relaxed) {
            let before = self.counted_bytes.swap(steps, Ordering::Relaxed);
            UNTAKEN_BYTES.fetch_add(steps.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    pub(super) fn untaken_bytes(&self) -> isize {
        self.untaken_bytes.load(Ordering::Relaxed)
    }

    /// Takes a permit to drain a request body. `None` at the limit.
    pub(super) fn passes_over(self: &Arc<Client>) -> Option<Passing> {
        let passing = Passing(Arc::clone(self));
        (self.passing.fetch_add(1, Ordering::Relaxed) < PASSING_MAX).then_some(passing)
    }

    /// Whether this client has much unconsumed input, and all clients together too much. h2 buffers it in memory. A polled call
    /// consumes its input at once, but a call is not polled while the client does not read its responses.
    pub(super) fn sends_in_vain(&self) -> bool {
        self.counted_bytes.load(Ordering::Relaxed) > 0
            && UNTAKEN_BYTES.load(Ordering::Relaxed) > self.budget.bytes_max() / UNTAKEN_PART
    }

    pub(super) fn warn_of_vain(&self) {
        warn!(
            "a client sends more than its calls consume, and memory is short; its connection is closed",
            client = self.address.to_string()
        );
    }

    /// Sets the common name of the client certificate, before the first request.
    pub(super) fn identify(&self, common_name: String) {
        let mut caller = Caller::unnamed(self.address);
        caller.certificate = Some(common_name);
        // A connection has only one TLS handshake.
        self.caller.get_or_init(|| Arc::new(caller));
    }

    /// The identity of this connection.
    pub(super) fn caller(&self) -> &Arc<Caller> {
        self.caller.get_or_init(|| Arc::new(Caller::unnamed(self.address)))
    }

    /// Records that a request has arrived.
    pub(super) fn asks(&self) {
        self.has_asked.store(true, Ordering::Relaxed);
    }

    /// Whether the connection is safe from eviction when all slots are taken. Metrics and peer HTTP connections never are.
    pub(super) fn is_at_work(&self) -> bool {
        let makes_calls = matches!(self.role, Role::Client | Role::Grpc | Role::ClientPages);
        makes_calls && self.has_asked.load(Ordering::Relaxed)
    }

    /// Counts bytes that are queued for the client.
    pub(super) fn awaited(&self, bytes: usize) {
        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that were sent or discarded.
    pub(super) fn took(&self, bytes: usize) {
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.taken_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A permit to drain one request body.
pub(super) struct Passing(Arc<Client>);

impl Drop for Passing {
    fn drop(&mut self) {
        self.0.passing.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The number of open calls on all connections, and its limit.
pub(super) struct Calls {
    open: AtomicUsize,
    max: usize,
}

impl Calls {
    /// Derives the limit from the budget. Each call takes some kilobytes that the budget does not count.
    pub(super) fn within(budget: &Budget) -> Calls {
        Calls { open: AtomicUsize::new(0), max: (budget.bytes_max() / CALL_BYTES).max(CALLS_MIN) }
    }
}

/// Counts a call until its response is sent or dropped.
pub(super) struct OpenCall {
    calls: Arc<Calls>,
    client: Arc<Client>,
}

impl OpenCall {
    /// Opens a call. `None` if the global limit is reached and this client has used its share.
    pub(super) fn begin(calls: &Arc<Calls>, client: &Arc<Client>) -> Option<OpenCall> {
        let of_client = client.calls.fetch_add(1, Ordering::Relaxed);
        let of_all = calls.open.fetch_add(1, Ordering::Relaxed);
        let call = OpenCall { calls: Arc::clone(calls), client: Arc::clone(client) };
        let of_client_max = if of_all < 2 * calls.max { CALLS_PER_CLIENT_MIN } else { 1 };
        (of_all < calls.max || of_client < of_client_max).then_some(call)
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if self.client.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
            // h2 discards the buffered input of calls that have ended.
            self.client.sent(-self.client.untaken_bytes());
        }
        self.calls.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connections of one I/O worker.
#[derive(Default)]
pub(super) struct Connections {
    open: HashMap<Id, Connection>,
    /// The budget's shortage count at the last check.
    shortages: usize,
}

struct Connection {
    client: Arc<Client>,
    task: AbortHandle,
    taken_bytes: usize,
    slow_looks: u32,
    /// Whether it had too much unconsumed input at the last check.
    sent_in_vain: bool,
}

impl Connections {
    /// Tracks a connection and its task until [`Connections::closed`].
    pub(super) fn opened(&mut self, client: Arc<Client>, task: AbortHandle) {
        self.open.insert(task.id(), Connection { client, task, taken_bytes: 0, slow_looks: 0, sent_in_vain: false });
    }

    pub(super) fn closed(&mut self, task: Id) {
        self.open.remove(&task);
    }

    /// Closes the connections of stalled clients, if the budget has run short since the last check.
    pub(super) fn look(&mut self, budget: &Budget) {
        let shortages = budget.shortages();
        let is_short = std::mem::replace(&mut self.shortages, shortages) != shortages || budget.is_waited_for();
        for connection in self.open.values_mut() {
            let sends_in_vain = connection.client.sends_in_vain();
            if std::mem::replace(&mut connection.sent_in_vain, sends_in_vain) && sends_in_vain {
                connection.client.warn_of_vain();
                connection.task.abort();
            }
            if connection.is_stuck() && is_short {
                warn!(
                    "a client does not read its responses, and memory is short; its connection is closed",
                    client = connection.client.address.to_string(),
                    "waiting-bytes" = connection.client.waiting_bytes.load(Ordering::Relaxed)
                );
                connection.task.abort();
            }
        }
    }
}

impl Connection {
    /// Updates the progress count. Must be called once per check.
    fn is_stuck(&mut self) -> bool {
        let taken = self.client.taken_bytes.load(Ordering::Relaxed);
        let waiting = self.client.waiting_bytes.load(Ordering::Relaxed);
        let taken_since = taken.wrapping_sub(std::mem::replace(&mut self.taken_bytes, taken));
        let is_greedy = waiting > self.client.budget.bytes_max() / GREEDY_PART;
        let share = if is_greedy { GREEDY_TAKEN_SHARE } else { TAKEN_SHARE };
        self.slow_looks = if taken_since < waiting.div_ceil(share) { self.slow_looks + 1 } else { 0 };
        self.slow_looks >= if waiting < FEW_BYTES { PATIENT_LOOKS_MAX } else { SLOW_LOOKS_MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_many_calls_open_begins_no_more_when_there_are_too_many() {
        let calls = Arc::new(Calls { open: AtomicUsize::new(0), max: CALLS_PER_CLIENT_MIN + 1 });
        let [greedy, other] =
            [1, 2].map(|port| Arc::new(Client::new(([127, 0, 0, 1], port).into(), Role::Client, Budget::new(1))));
        let begin = |client| OpenCall::begin(&calls, client);
        let mut open: Vec<_> = std::iter::from_fn(|| begin(&greedy)).collect();
        assert_eq!(open.len(), calls.max);
        assert!(begin(&other).is_some());
        open.pop();
        assert!(begin(&greedy).is_some());
        drop(open);
        assert_eq!(calls.open.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn small_pieces_hold_room_together() {
        let budget = Budget::new(1 << 20);
        let client = Client::new(([127, 0, 0, 1], 1).into(), Role::Client, budget.clone());
        for _ in 0..100 {
            client.awaits_small(1_000, false);
        }
        assert!((84_000..=100_000).contains(&budget.held_bytes()), "{}", budget.held_bytes());
        for _ in 0..100 {
            client.awaits_small(1_000, true);
        }
        assert!(budget.held_bytes() <= ROOM_STEP_BYTES);
        drop(client);
        assert_eq!(budget.held_bytes(), 0);
    }

    #[tokio::test]
    async fn whoever_does_not_read_is_sent_away_when_others_need_the_room() {
        let budget = Budget::new(10_000_000);
        let mut connections = Connections::default();
        let mut tasks = Vec::new();
        let mut clients = Vec::new();
        for number in 0..3 {
            let client = Arc::new(Client::new(([127, 0, 0, 1], number).into(), Role::Client, budget.clone()));
            let task = tokio::spawn(std::future::pending::<()>());
            connections.opened(Arc::clone(&client), task.abort_handle());
            tasks.push(task);
            clients.push(client);
        }
        let [stuck, slow, _idle] = &clients[..] else { unreachable!() };
        stuck.awaited(500_000);
        slow.awaited(500_000);
        let is_short = || drop(budget.try_hold(kuorum_base::budget::Use::SmallAnswer, 20_000_000));
        let mut look = || {
            slow.took(4_000);
            connections.look(&budget);
        };
        is_short();
        (0..3).for_each(|_| look());
        tokio::task::yield_now().await;
        // The budget has not run short since.
        assert!(tasks.iter().all(|task| !task.is_finished()));
        is_short();
        look();
        tokio::task::yield_now().await;
        assert_eq!(tasks.iter().map(tokio::task::JoinHandle::is_finished).collect::<Vec<_>>(), [true, false, false]);
    }
}
