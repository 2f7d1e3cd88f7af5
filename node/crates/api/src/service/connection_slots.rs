//! Connection slots, with a separate limit for each kind of listener. Clients cannot use up those of peers and
//! monitoring.
//!
//! A connection without an open call is idle. When all slots are taken, the connection that has been idle longest is
//! evicted for a new one. Otherwise a program that leaks connections would lock all other clients out.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use kuorum_base::files::FileLimits;
use kuorum_base::{machine, warn};
use kuorum_proto::kuorum::v1::ClientConnections;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The member's memory for each client slot. A connection takes 26 KB, so all of them take at most half.
const MEMORY_BYTES_PER_SLOT: u64 = 52_000;
/// How long a connection must have been idle. Two newcomers would otherwise evict each other before their first call.
const IDLE_MIN: Duration = Duration::from_millis(50);
/// How long to wait for a free slot before looking for an idle connection again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pause after the eviction of an HTTP/2 connection. etcd's Go client connects again at once, even if its program
/// has leaked it, and so evicts the next. Without a pause, that takes a whole core.
const RECONNECT_PAUSE: Duration = Duration::from_millis(1);
/// How often full slots are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The slots of one kind of listener. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionSlots(Arc<Inner>);

struct Inner {
    count: usize,
    purpose: Purpose,
    free: Arc<Semaphore>,
    /// Not counted in the metrics directly, since those are registered later than the first connections arrive.
    evictions: AtomicU64,
    // A lock, since the acceptor and all I/O workers use it. Taken when a connection opens or closes.
    table: Mutex<SlotTable>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Clients { is_limited_by_memory: bool },
    Other,
}

#[derive(Default)]
struct SlotTable {
    next: u64,
    connections: HashMap<u64, (IpAddr, Arc<Occupancy>)>,
    /// The idle connections as of the last sort, the one idle longest at the end. A connection that has had a call since
    /// then has been idle for a shorter time than all others in here.
    eviction_order: Vec<Candidate>,
    logged_at: Option<Instant>,
}

struct Candidate {
    number: u64,
    idle_since: Instant,
}

/// Whether a connection is in use. Only its own thread changes that, so a call takes no lock.
pub(crate) struct Occupancy {
    opened: Instant,
    calls: AtomicUsize,
    /// When the last call ended, in microseconds since `opened`.
    idle_since_us: AtomicU64,
    is_http2: AtomicBool,
    eviction: Notify,
}

/// Keeps a connection from being evicted, until it is dropped.
pub(crate) struct InUse(Arc<Occupancy>);

/// One slot, released on drop.
pub(crate) struct ConnectionSlot {
    slots: ConnectionSlots,
    number: u64,
    pub(crate) occupancy: Arc<Occupancy>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionSlots {
    pub(crate) fn new(count: usize) -> Self {
        Self::with_purpose(count, Purpose::Other)
    }

    /// As many slots as the limit on open files and the memory allow.
    pub(crate) fn for_clients() -> Self {
        let by_files = FileLimits::of_this_process().clients;
        let by_memory = usize::try_from(machine::memory_bytes() / MEMORY_BYTES_PER_SLOT).unwrap_or(usize::MAX).max(1);
        Self::with_purpose(by_files.min(by_memory), Purpose::Clients { is_limited_by_memory: by_memory < by_files })
    }

    fn with_purpose(count: usize, purpose: Purpose) -> Self {
        let count = count.min(Semaphore::MAX_PERMITS);
        let free = Arc::new(Semaphore::new(count));
        Self(Arc::new(Inner { count, purpose, free, evictions: AtomicU64::new(0), table: Mutex::default() }))
    }

    /// Takes a slot for an accepted connection. Waits if none is free and no connection is idle.
    pub(crate) async fn take(&self, address: IpAddr) -> ConnectionSlot {
        let permit = match Arc::clone(&self.0.free).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.make_room().await,
        };
        let occupancy = Arc::new(Occupancy::default());
        let mut table = self.0.table.lock();
        table.next += 1;
        let number = table.next;
        table.connections.insert(number, (address, Arc::clone(&occupancy)));
        ConnectionSlot { slots: self.clone(), number, occupancy, _permit: permit }
    }

    async fn make_room(&self) -> OwnedSemaphorePermit {
        self.warn_of_shortage();
        let mut freed = pin!(Arc::clone(&self.0.free).acquire_owned());
        // A connection that has just begun a call ignores its eviction, so this loops.
        loop {
            let evicted = self.0.table.lock().evict_longest_idle(Instant::now());
            if evicted.is_some_and(|evicted| evicted.is_http2.load(Ordering::Relaxed)) {
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
            if let Ok(permit) = tokio::time::timeout(RETRY_PAUSE, &mut freed).await {
                return permit.expect("the semaphore is never closed");
            }
        }
    }

    fn warn_of_shortage(&self) {
        let mut table = self.0.table.lock();
        if self.0.purpose == Purpose::Other || table.logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        table.logged_at = Some(Instant::now());
        drop(table);

        let usage = self.usage();
        warn!(
            "all connection slots for clients are taken; a new connection replaces the longest idle one, or waits",
            limit = usage.limit,
            "limited-by" = if usage.is_limited_by_memory { "memory" } else { "open files" },
            idle = usage.idle,
            "top-address" = usage.top_address,
            "top-address-connections" = usage.top_address_open
        );
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.0.evictions.load(Ordering::Relaxed)
    }

    /// The details take time for each connection, so they are counted only if at least half of the slots are taken.
    pub(crate) fn usage(&self) -> ClientConnections {
        let table = self.0.table.lock();
        let mut usage = ClientConnections {
            open: table.connections.len() as u64,
            limit: self.0.count as u64,
            is_limited_by_memory: self.0.purpose == Purpose::Clients { is_limited_by_memory: true },
            ..ClientConnections::default()
        };
        if usage.open < usage.limit / 2 {
            return usage;
        }

        let mut by_address: HashMap<IpAddr, u64> = HashMap::new();
        for (address, occupancy) in table.connections.values() {
            *by_address.entry(*address).or_default() += 1;
            usage.idle += u64::from(occupancy.idle_since().is_some());
        }
        if let Some((address, open)) = by_address.into_iter().max_by_key(|(address, open)| (*open, *address)) {
            usage.top_address = address.to_string();
            usage.top_address_open = open;
        }
        usage
    }
}

impl SlotTable {
    fn evict_longest_idle(&mut self, now: Instant) -> Option<Arc<Occupancy>> {
        if self.longest_idle().is_none() {
            for (number, (_, occupancy)) in &self.connections {
                if let Some(idle_since) = occupancy.idle_since() {
                    self.eviction_order.push(Candidate { number: *number, idle_since });
                }
            }
            self.eviction_order.sort_unstable_by_key(|candidate| Reverse((candidate.idle_since, candidate.number)));
        }
        let longest = self.eviction_order.pop_if(|longest| longest.idle_since + IDLE_MIN <= now)?;
        let (_, occupancy) = &self.connections[&longest.number];
        occupancy.eviction.notify_one();
        Some(Arc::clone(occupancy))
    }

    /// Drops the candidates that have closed or have had a call, up to the first that has not.
    fn longest_idle(&mut self) -> Option<&Candidate> {
        while let Some(candidate) = self.eviction_order.last() {
            let idle_since = self.connections.get(&candidate.number).and_then(|(_, occupancy)| occupancy.idle_since());
            if idle_since == Some(candidate.idle_since) {
                break;
            }
            self.eviction_order.pop();
        }
        self.eviction_order.last()
    }
}

impl ConnectionSlot {
    /// Resolves when the connection must close. It has no open call then.
    pub(crate) async fn evicted(&self) {
        loop {
            self.occupancy.eviction.notified().await;
            if self.occupancy.idle_since().is_some() {
                break;
            }
        }
        // It is not chosen again while it closes.
        self.keep();
        self.slots.0.evictions.fetch_add(1, Ordering::Relaxed);
    }

    /// Protects the connection from eviction for good.
    pub(crate) fn keep(&self) {
        self.occupancy.calls.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.0.table.lock().connections.remove(&self.number);
    }
}

impl Default for Occupancy {
    fn default() -> Self {
        let (calls, idle_since_us) = (AtomicUsize::new(0), AtomicU64::new(0));
        Self { opened: Instant::now(), calls, idle_since_us, is_http2: AtomicBool::new(false), eviction: Notify::new() }
    }
}

impl Occupancy {
    pub(crate) fn mark_http2(&self) {
        self.is_http2.store(true, Ordering::Relaxed);
    }

    pub(crate) fn begin_use(self: &Arc<Self>) -> InUse {
        self.calls.fetch_add(1, Ordering::Relaxed);
        InUse(Arc::clone(self))
    }

    /// `None` while it is in use.
    fn idle_since(&self) -> Option<Instant> {
        let is_idle = self.calls.load(Ordering::Relaxed) == 0;
        is_idle.then(|| self.opened + Duration::from_micros(self.idle_since_us.load(Ordering::Relaxed)))
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let occupancy = &self.0;
        if occupancy.calls.fetch_sub(1, Ordering::Relaxed) == 1 {
            let idle_since_us = u64::try_from(occupancy.opened.elapsed().as_micros()).unwrap_or(u64::MAX);
            occupancy.idle_since_us.store(idle_since_us, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn connections_are_evicted_by_their_idle_time_and_never_during_a_call() {
        let slots = ConnectionSlots::new(4);
        let taken = [(); 4].map(|()| slots.take(ADDRESS).now_or_never().unwrap());
        let evict = |after| {
            slots.0.table.lock().evict_longest_idle(Instant::now() + after);
            taken.iter().position(|slot| slot.evicted().now_or_never().is_some())
        };
        let _busy = taken[0].occupancy.begin_use();
        tokio::time::sleep(Duration::from_millis(1)).await;
        drop(taken[1].occupancy.begin_use());
        assert_eq!((slots.usage().open, slots.usage().idle), (4, 3));
        assert_eq!(evict(IDLE_MIN), Some(2));
        tokio::time::sleep(Duration::from_millis(1)).await;
        drop(taken[3].occupancy.begin_use());
        assert_eq!([(); 3].map(|()| evict(IDLE_MIN)), [Some(1), Some(3), None]);
    }

    #[tokio::test]
    async fn a_newcomer_waits_until_a_connection_is_idle() {
        let slots = ConnectionSlots::new(1);
        let first = slots.take(ADDRESS).await;
        slots.0.table.lock().evict_longest_idle(Instant::now() + IDLE_MIN);
        let call = first.occupancy.begin_use();
        assert!(first.evicted().now_or_never().is_none(), "a call has begun since the eviction");
        let mut newcomer = Box::pin(slots.take(ADDRESS));
        assert!(newcomer.as_mut().now_or_never().is_none());
        drop(call);
        tokio::join!(newcomer, async move { first.evicted().await });
    }
}
