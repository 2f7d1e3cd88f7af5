//! The connection of one client, as those who work for it know it, and how it reads what it is sent.
//!
//! Large answers hold room in the budget until their client has taken them. A client that takes next to nothing may keep its
//! room as long as nobody else needs it. After that its connection is closed: HTTP/2 has no way to take back what waits on
//! one stream.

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

/// The part of the budget's size for each call that may be under way.
const CALL_BYTES: usize = 4 << 10;
const CALLS_MIN: usize = 10_000;
/// Calls that a client may have under way when there are too many. Where there are twice as many, it may have one.
const CALLS_PER_CLIENT_MIN: usize = 100;
/// How often a shard looks how its clients read.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Looks in a row at which a client had taken next to nothing before it counts as stuck: half a minute, which is longer than
/// clients are usually paused.
const SLOW_LOOKS_MAX: u32 = 3;
/// The same for a client for which few bytes wait, such as one that is told of changes and is paused for a minute.
const PATIENT_LOOKS_MAX: u32 = 9;
const FEW_BYTES: usize = 256 << 10;
/// Small pieces of streams hold room together, in steps of this size. So hardly any of them touches what all threads share.
const ROOM_STEP_BYTES: usize = 16 << 10;
/// The part of what waits for a client that it has to take from one look to the next. So 500 MB have twenty minutes.
const TAKEN_SHARE: usize = 128;
/// The same for a client that has more than one part in so many of the budget. It leaves little to others.
const GREEDY_TAKEN_SHARE: usize = 16;
const GREEDY_PART: usize = 8;
/// A client may send so many bytes that its calls don't take, whatever others do. They are counted together in steps of this size.
const UNTAKEN_STEP_BYTES: usize = 256 << 10;
/// The part of the budget's size that all clients together may have beyond that.
const UNTAKEN_PART: usize = 8;
/// Requests of one client whose rest is passed over at a time.
const PASSING_MAX: usize = 1_000;

/// Bytes that clients have sent and their calls have not taken, in whole steps of each client.
static UNTAKEN_BYTES: AtomicUsize = AtomicUsize::new(0);

pub(super) struct Client {
    pub(super) address: SocketAddr,
    /// Made with the first request, or when the client shows its certificate.
    caller: OnceLock<Arc<Caller>>,
    /// The role of the port that it came to.
    pub(super) role: Role,
    has_asked: AtomicBool,
    /// Bytes of large answers that wait for the client, and of those that it has taken.
    waiting_bytes: AtomicUsize,
    taken_bytes: AtomicUsize,
    calls: AtomicUsize,
    /// Requests that were answered and whose rest is passed over.
    passing: AtomicUsize,
    /// The budget in which its bytes count.
    pub(super) budget: Budget,
    /// Small pieces that wait for the client.
    // A lock for two numbers that go together. All that a connection does is done on one thread.
    small: Mutex<Small>,
    /// Bytes of requests that came, less those that calls have taken.
    untaken_bytes: AtomicIsize,
    /// The part of them that is counted in [`UNTAKEN_BYTES`].
    counted_bytes: AtomicUsize,
}

#[derive(Default)]
struct Small {
    bytes: usize,
    /// Room for whole steps of them.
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

    /// Notes a small piece that waits for the client from now on, or with `is_taken` one that does no more.
    pub(super) fn awaits_small(&self, bytes: usize, is_taken: bool) {
        let mut small = self.small.lock();
        small.bytes = if is_taken { small.bytes - bytes } else { small.bytes + bytes };
        let held = small.room.as_ref().map_or(0, Held::bytes);
        // Given back a step late, so that a client that reads does not move it all the time.
        if small.bytes < held + ROOM_STEP_BYTES && small.bytes + ROOM_STEP_BYTES >= held {
            return;
        }
        let steps = small.bytes / ROOM_STEP_BYTES * ROOM_STEP_BYTES;
        let room = (steps > 0).then(|| self.budget.hold(steps));
        let before = std::mem::replace(&mut small.room, room);
        // Others may wait for it.
        drop(small);
        drop(before);
    }

    /// Notes bytes of requests that have come, or fewer than none that a call has taken.
    pub(super) fn sent(&self, bytes: isize) {
        // What came for calls that had ended was taken off already. All that a connection does is done on one thread.
        let untaken = (self.untaken_bytes.load(Ordering::Relaxed) + bytes).max(0);
        self.untaken_bytes.store(untaken, Ordering::Relaxed);
        // There can't be more than this.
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

    /// Takes a place for a request whose rest is passed over. `None` if there are many already.
    pub(super) fn passes_over(self: &Arc<Client>) -> Option<Passing> {
        let passing = Passing(Arc::clone(self));
        (self.passing.fetch_add(1, Ordering::Relaxed) < PASSING_MAX).then_some(passing)
    }

    /// Whether the client has sent much that its calls don't take, and all clients together too much. HTTP/2 keeps it in memory. Calls
    /// that are polled take it at once, but those whose answers the client does not read are not.
    pub(super) fn sends_in_vain(&self) -> bool {
        self.counted_bytes.load(Ordering::Relaxed) > 0
            && UNTAKEN_BYTES.load(Ordering::Relaxed) > self.budget.bytes_max() / UNTAKEN_PART
    }

    pub(super) fn warn_of_vain(&self) {
        warn!(
            "a client sends what its calls don't take, and others need the memory; its connection is closed",
            client = self.address.to_string()
        );
    }

    /// Notes the name in the certificate that the client has shown, before it asks for anything.
    pub(super) fn identify(&self, common_name: String) {
        let mut caller = Caller::unnamed(self.address);
        caller.certificate = Some(common_name);
        // A connection is secured once.
        self.caller.get_or_init(|| Arc::new(caller));
    }

    /// Who asks over this connection.
    pub(super) fn caller(&self) -> &Arc<Caller> {
        self.caller.get_or_init(|| Arc::new(Caller::unnamed(self.address)))
    }

    /// Notes that a request has come.
    pub(super) fn asks(&self) {
        self.has_asked.store(true, Ordering::Relaxed);
    }

    /// Whether the connection has to stay when all places are taken. One that makes no calls may go: pages take a moment.
    pub(super) fn is_at_work(&self) -> bool {
        let makes_calls = matches!(self.role, Role::Client | Role::Grpc | Role::ClientPages);
        makes_calls && self.has_asked.load(Ordering::Relaxed)
    }

    /// Notes bytes that wait for the client from now on.
    pub(super) fn awaited(&self, bytes: usize) {
        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Notes that bytes have left this process, or are not needed any more.
    pub(super) fn took(&self, bytes: usize) {
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.taken_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The place of a request whose rest is passed over.
pub(super) struct Passing(Arc<Client>);

impl Drop for Passing {
    fn drop(&mut self) {
        self.0.passing.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The calls under way over all connections, and how many there may be.
pub(super) struct Calls {
    open: AtomicUsize,
    max: usize,
}

impl Calls {
    /// Each call takes some kilobytes, which the budget does not count.
    pub(super) fn within(budget: &Budget) -> Calls {
        Calls { open: AtomicUsize::new(0), max: (budget.bytes_max() / CALL_BYTES).max(CALLS_MIN) }
    }
}

/// A call under way, until its answer is sent or given up.
pub(super) struct OpenCall {
    calls: Arc<Calls>,
    client: Arc<Client>,
}

impl OpenCall {
    /// Begins a call. `None` where there are too many, and many of them are this client's.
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
            // HTTP/2 forgets what was sent for calls that have ended.
            self.client.sent(-self.client.untaken_bytes());
        }
        self.calls.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connections of one shard.
#[derive(Default)]
pub(super) struct Connections {
    open: HashMap<Id, Connection>,
    /// How often room had been short at the last look.
    shortages: usize,
}

struct Connection {
    client: Arc<Client>,
    task: AbortHandle,
    taken_bytes: usize,
    slow_looks: u32,
    /// Whether it sent in vain at the last look.
    sent_in_vain: bool,
}

impl Connections {
    /// Notes a connection that is served by a task, until [`Connections::closed`].
    pub(super) fn opened(&mut self, client: Arc<Client>, task: AbortHandle) {
        self.open.insert(task.id(), Connection { client, task, taken_bytes: 0, slow_looks: 0, sent_in_vain: false });
    }

    pub(super) fn closed(&mut self, task: Id) {
        self.open.remove(&task);
    }

    /// Closes the connections of clients that are stuck, if somebody has been short of room since the last look.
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
                    "a client does not read its answers and others need the room; its connection is closed",
                    client = connection.client.address.to_string(),
                    "waiting-bytes" = connection.client.waiting_bytes.load(Ordering::Relaxed)
                );
                connection.task.abort();
            }
        }
    }
}

impl Connection {
    /// To be called at each look.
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
        // There was enough room since.
        assert!(tasks.iter().all(|task| !task.is_finished()));
        is_short();
        look();
        tokio::task::yield_now().await;
        assert_eq!(tasks.iter().map(tokio::task::JoinHandle::is_finished).collect::<Vec<_>>(), [true, false, false]);
    }
}
