//! Per-connection accounting of calls and buffered bytes, and the eviction of clients that do not read.
//!
//! A large response counts against the budget until its client has read it. A stalled client may keep that memory as
//! long as nobody else needs it. Then its whole connection is closed, since HTTP/2 cannot discard the data queued on
//! one stream.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kuorum_base::budget::{Budget, Reservation};
use kuorum_base::warn;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, Id};

use super::flow_control::FlowControl;
use super::listener::ListenerRole;
use crate::service::caller::Caller;
use crate::service::connection_slots::{InUse, Occupancy};

/// The HTTP/2 flow control window of a connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// One concurrent call is allowed per this many bytes of the budget.
const CALL_BYTES: usize = 4 << 10;
const CALLS_MIN: usize = 10_000;
/// The calls that a burst leaves to other connections. Node's HTTP/2 library closes a connection when it has queued
/// 5,000 calls. So with more than that, bursts would fail that the member could take.
const CALLS_OF_OTHERS: usize = 4_096;
/// Calls that each client may still have open above the global limit. Above twice that limit, it may have one.
const CALLS_PER_CLIENT_MIN: usize = 100;
/// How often an I/O worker checks its clients' progress.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Consecutive checks with almost no progress before a client counts as stalled: half a minute, longer than usual
/// client pauses.
const SLOW_CHECKS_MAX: u32 = 3;
/// The limit for a client with few unread bytes, such as a watcher that is paused for a minute.
const SLOW_CHECKS_SMALL_MAX: u32 = 9;
const SMALL_BACKLOG_BYTES: usize = 256 << 10;
/// Small stream chunks are reserved together in steps of this size, so that few of them touch the shared counter.
const RESERVE_STEP_BYTES: usize = 16 << 10;
/// A client must read one part in this many of its backlog between two checks. So 500 MB may take twenty minutes.
const READ_DIVISOR: usize = 128;
/// The same divisor for a client that holds more than 1/[`GREEDY_DIVISOR`] of the budget, which leaves little to
/// others.
const GREEDY_READ_DIVISOR: usize = 16;
const GREEDY_DIVISOR: usize = 8;
/// Each client may have this many inbound bytes that its calls have not consumed. More is counted globally, in these
/// steps.
const UNCONSUMED_STEP_BYTES: usize = 256 << 10;
/// The divisor of the budget that limits that global count.
const UNCONSUMED_DIVISOR: usize = 8;
/// Request bodies of one client that are drained concurrently.
const DRAINS_MAX: usize = 1_000;

/// Inbound bytes that calls have not consumed, summed over all clients in whole steps.
static UNCONSUMED_BYTES: AtomicUsize = AtomicUsize::new(0);

pub(crate) struct ClientState {
    pub(super) address: SocketAddr,
    /// Set by the TLS handshake or the first request.
    caller: OnceLock<Arc<Caller>>,
    pub(super) role: ListenerRole,
    /// Response bytes that the client has yet to read, and those that it has read.
    unread_bytes: AtomicUsize,
    read_bytes: AtomicUsize,
    calls: AtomicUsize,
    /// Answered requests whose bodies are still being drained.
    drains: AtomicUsize,
    /// The budget that its bytes count against.
    pub(super) budget: Budget,
    /// Small chunks that the client has not read.
    // The lock keeps two values consistent. It is uncontended, since a connection stays on one thread.
    small: Mutex<SmallChunks>,
    pub(super) flow: Arc<FlowControl>,
    /// The payload of all DATA frames that the client has sent.
    received_bytes: AtomicUsize,
    /// Request bytes that were received but not consumed by their calls.
    unconsumed_bytes: AtomicIsize,
    /// The part of them that is counted in [`UNCONSUMED_BYTES`].
    counted_bytes: AtomicUsize,
}

#[derive(Default)]
struct SmallChunks {
    bytes: usize,
    /// The reservation for them, in whole steps.
    reservation: Option<Reservation>,
}

impl Drop for ClientState {
    fn drop(&mut self) {
        UNCONSUMED_BYTES.fetch_sub(*self.counted_bytes.get_mut(), Ordering::Relaxed);
    }
}

impl ClientState {
    pub(super) fn new(address: SocketAddr, role: ListenerRole, budget: Budget) -> Self {
        Self {
            address,
            caller: OnceLock::new(),
            role,
            unread_bytes: AtomicUsize::new(0),
            read_bytes: AtomicUsize::new(0),
            calls: AtomicUsize::new(0),
            drains: AtomicUsize::new(0),
            budget,
            small: Mutex::default(),
            flow: Arc::default(),
            received_bytes: AtomicUsize::new(0),
            unconsumed_bytes: AtomicIsize::new(0),
            counted_bytes: AtomicUsize::new(0),
        }
    }

    #[cfg(test)]
    pub(super) fn for_test() -> Arc<Self> {
        Arc::new(Self::new(([127, 0, 0, 1], 1).into(), ListenerRole::Client, Budget::new(8 << 20)))
    }

    /// Counts a small chunk as queued for the client, or with `is_sent` as sent.
    pub(super) fn count_small(&self, bytes: usize, is_sent: bool) {
        let mut small = self.small.lock();
        small.bytes = if is_sent { small.bytes - bytes } else { small.bytes + bytes };
        let held = small.reservation.as_ref().map_or(0, Reservation::bytes);
        // Released one step late, so that a client that keeps reading does not change the reservation all the time.
        if small.bytes < held + RESERVE_STEP_BYTES && small.bytes + RESERVE_STEP_BYTES >= held {
            return;
        }
        let steps = small.bytes / RESERVE_STEP_BYTES * RESERVE_STEP_BYTES;
        let reservation = (steps > 0).then(|| self.budget.reserve(steps));
        let before = std::mem::replace(&mut small.reservation, reservation);
        // Releasing may wake other tasks, so it is done outside the lock.
        drop(small);
        drop(before);
    }

    /// Counts request bytes that were read from the socket.
    pub(super) fn count_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.count_inbound(bytes.cast_signed());
    }

    pub(super) fn received_bytes(&self) -> usize {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Counts request bytes that no call has consumed yet. A negative number means that one has.
    pub(super) fn count_inbound(&self, bytes: isize) {
        // Clamped, since bytes for ended calls are already subtracted. Only this connection's thread writes the value.
        let unconsumed = (self.unconsumed_bytes.load(Ordering::Relaxed) + bytes).max(0);
        self.unconsumed_bytes.store(unconsumed, Ordering::Relaxed);
        // Flow control allows no more than this.
        let unconsumed = unconsumed.unsigned_abs().min(CONNECTION_WINDOW_BYTES as usize);
        let steps = unconsumed / UNCONSUMED_STEP_BYTES * UNCONSUMED_STEP_BYTES;
        if steps != self.counted_bytes.load(Ordering::Relaxed) {
            let before = self.counted_bytes.swap(steps, Ordering::Relaxed);
            UNCONSUMED_BYTES.fetch_add(steps.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    pub(super) fn unconsumed_bytes(&self) -> isize {
        self.unconsumed_bytes.load(Ordering::Relaxed)
    }

    /// Takes a permit to drain a request body. `None` at the limit.
    pub(super) fn try_drain(self: &Arc<Self>) -> Option<DrainPermit> {
        let drains = DrainPermit(Arc::clone(self));
        (self.drains.fetch_add(1, Ordering::Relaxed) < DRAINS_MAX).then_some(drains)
    }

    /// Whether this client has much unconsumed input, and all clients together too much. h2 buffers it in memory. A
    /// polled call consumes its input at once, but a call is not polled while the client does not read its responses.
    pub(super) fn is_flooding(&self) -> bool {
        self.counted_bytes.load(Ordering::Relaxed) > 0
            && UNCONSUMED_BYTES.load(Ordering::Relaxed) > self.budget.bytes_max() / UNCONSUMED_DIVISOR
    }

    pub(super) fn warn_of_flood(&self) {
        warn!(
            "a client sends more than its calls consume, and memory is short; its connection is closed",
            client = self.address.to_string()
        );
    }

    /// Sets the common name of the client certificate, before the first request.
    pub(super) fn identify(&self, common_name: String) {
        let mut caller = Caller::anonymous(self.address);
        caller.certificate = Some(common_name);
        // A connection has only one TLS handshake.
        self.caller.get_or_init(|| Arc::new(caller));
    }

    /// The identity of this connection.
    pub(super) fn caller(&self) -> &Arc<Caller> {
        self.caller.get_or_init(|| Arc::new(Caller::anonymous(self.address)))
    }

    /// Counts bytes that are queued for the client.
    pub(super) fn count_queued(&self, bytes: usize) {
        self.unread_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that were sent or discarded.
    pub(super) fn count_sent(&self, bytes: usize) {
        self.unread_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

pub(super) struct DrainPermit(Arc<ClientState>);

impl Drop for DrainPermit {
    fn drop(&mut self) {
        self.0.drains.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The number of open calls on all connections, and its limit.
pub(super) struct CallCounter {
    open: AtomicUsize,
    max: usize,
}

impl CallCounter {
    /// Derives the limit from the budget. Each call takes some kilobytes that the budget does not count.
    pub(super) fn within(budget: &Budget) -> Self {
        Self { open: AtomicUsize::new(0), max: (budget.bytes_max() / CALL_BYTES).max(CALLS_MIN) }
    }

    /// The calls that a connection may have open without being refused, unless others have many too. A client is told
    /// to queue further ones.
    pub(super) fn burst_max(&self) -> u32 {
        u32::try_from(self.max - CALLS_OF_OTHERS).unwrap_or(u32::MAX)
    }
}

/// Counts a call until its response is sent or dropped.
pub(super) struct OpenCall {
    calls: Arc<CallCounter>,
    client: Arc<ClientState>,
    _in_use: Option<InUse>,
}

impl OpenCall {
    /// Opens a call. `None` if the global limit is reached and this client has used its share.
    pub(super) fn begin(
        calls: &Arc<CallCounter>,
        client: &Arc<ClientState>,
        occupancy: &Arc<Occupancy>,
    ) -> Option<Self> {
        let of_client = client.calls.fetch_add(1, Ordering::Relaxed);
        let of_all = calls.open.fetch_add(1, Ordering::Relaxed);
        // The few slots of metrics and peer HTTP connections can't be held with an open request.
        let in_use = client.role.serves_clients().then(|| occupancy.begin_use());
        let call = Self { calls: Arc::clone(calls), client: Arc::clone(client), _in_use: in_use };
        let of_client_max = if of_all < 2 * calls.max { CALLS_PER_CLIENT_MIN } else { 1 };
        (of_all < calls.max || of_client < of_client_max).then_some(call)
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if self.client.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
            // h2 discards the buffered input of calls that have ended.
            self.client.count_inbound(-self.client.unconsumed_bytes());
        }
        self.calls.open.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub(super) struct WorkerConnections {
    open: HashMap<Id, TrackedConnection>,
    /// The budget's shortage count at the last check.
    shortages: usize,
}

struct TrackedConnection {
    client: Arc<ClientState>,
    task: AbortHandle,
    read_bytes: usize,
    slow_checks: u32,
    /// Whether it had too much unconsumed input at the last check.
    was_flooding: bool,
}

impl WorkerConnections {
    /// Tracks a connection and its task until [`WorkerConnections::closed`].
    pub(super) fn opened(&mut self, client: Arc<ClientState>, task: AbortHandle) {
        self.open
            .insert(task.id(), TrackedConnection { client, task, read_bytes: 0, slow_checks: 0, was_flooding: false });
    }

    pub(super) fn closed(&mut self, task: Id) {
        self.open.remove(&task);
    }

    /// Closes the connections of stalled clients, if the budget has run short since the last check.
    pub(super) fn evict_stalled(&mut self, budget: &Budget) {
        let shortages = budget.shortages();
        let is_short = std::mem::replace(&mut self.shortages, shortages) != shortages || budget.has_waiters();
        for connection in self.open.values_mut() {
            let is_flooding = connection.client.is_flooding();
            if std::mem::replace(&mut connection.was_flooding, is_flooding) && is_flooding {
                connection.client.warn_of_flood();
                connection.task.abort();
            }
            if connection.is_stalled() && is_short {
                warn!(
                    "a client does not read its responses, and memory is short; its connection is closed",
                    client = connection.client.address.to_string(),
                    "waiting-bytes" = connection.client.unread_bytes.load(Ordering::Relaxed)
                );
                connection.task.abort();
            }
        }
    }
}

impl TrackedConnection {
    /// Updates the progress count. Must be called once per check.
    fn is_stalled(&mut self) -> bool {
        let read = self.client.read_bytes.load(Ordering::Relaxed);
        let waiting = self.client.unread_bytes.load(Ordering::Relaxed);
        let read_since = read.wrapping_sub(std::mem::replace(&mut self.read_bytes, read));
        let is_greedy = waiting > self.client.budget.bytes_max() / GREEDY_DIVISOR;
        let share = if is_greedy { GREEDY_READ_DIVISOR } else { READ_DIVISOR };
        self.slow_checks = if read_since < waiting.div_ceil(share) { self.slow_checks + 1 } else { 0 };
        self.slow_checks >= if waiting < SMALL_BACKLOG_BYTES { SLOW_CHECKS_SMALL_MAX } else { SLOW_CHECKS_MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_the_call_limit_only_greedy_clients_are_refused() {
        let calls = Arc::new(CallCounter { open: AtomicUsize::new(0), max: CALLS_PER_CLIENT_MIN + 1 });
        let [greedy, other] = [1, 2].map(|port| {
            Arc::new(ClientState::new(([127, 0, 0, 1], port).into(), ListenerRole::Client, Budget::new(1)))
        });
        let begin = |client| OpenCall::begin(&calls, client, &Arc::default());
        let mut open: Vec<_> = std::iter::from_fn(|| begin(&greedy)).collect();
        assert_eq!(open.len(), calls.max);
        assert!(begin(&other).is_some());
        open.pop();
        assert!(begin(&greedy).is_some());
        drop(open);
        assert_eq!(calls.open.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn small_chunks_share_one_reservation() {
        let budget = Budget::new(1 << 20);
        let client = ClientState::new(([127, 0, 0, 1], 1).into(), ListenerRole::Client, budget.clone());
        for _ in 0..100 {
            client.count_small(1_000, false);
        }
        assert!((84_000..=100_000).contains(&budget.reserved_bytes()), "{}", budget.reserved_bytes());
        for _ in 0..100 {
            client.count_small(1_000, true);
        }
        assert!(budget.reserved_bytes() <= RESERVE_STEP_BYTES);
        drop(client);
        assert_eq!(budget.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn a_stalled_client_is_evicted_when_the_budget_runs_short() {
        let budget = Budget::new(10_000_000);
        let mut connections = WorkerConnections::default();
        let mut tasks = Vec::new();
        let mut clients = Vec::new();
        for number in 0..3 {
            let client =
                Arc::new(ClientState::new(([127, 0, 0, 1], number).into(), ListenerRole::Client, budget.clone()));
            let task = tokio::spawn(std::future::pending::<()>());
            connections.opened(Arc::clone(&client), task.abort_handle());
            tasks.push(task);
            clients.push(client);
        }
        let [stuck, slow, _idle] = &clients[..] else { unreachable!() };
        stuck.count_queued(500_000);
        slow.count_queued(500_000);
        let is_short = || drop(budget.try_reserve(kuorum_base::budget::BudgetUse::SmallResponse, 20_000_000));
        let mut evict_stalled = || {
            slow.count_sent(4_000);
            connections.evict_stalled(&budget);
        };
        is_short();
        (0..3).for_each(|_| evict_stalled());
        tokio::task::yield_now().await;
        // The budget has not run short since.
        assert!(tasks.iter().all(|task| !task.is_finished()));
        is_short();
        evict_stalled();
        tokio::task::yield_now().await;
        assert_eq!(tasks.iter().map(tokio::task::JoinHandle::is_finished).collect::<Vec<_>>(), [true, false, false]);
    }
}
