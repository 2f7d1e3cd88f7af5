//! Thread pools for work that would block an I/O worker for too long.
//!
//! Each pool serves clients round-robin, so a client's next job waits for at most one job of each other client. When the queue
//! is full, the client with the most jobs is refused. A canceled job is not started.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use kuorum_base::clock::throttle;
use kuorum_state::refusal::Refusal;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::caller::Caller;

/// The client address for jobs of peers, which do not name a client.
pub(super) const PEER_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// Jobs that may be queued in one pool. Each is a request that its client waits for.
const QUEUED_MAX: usize = 65_536;

/// The thread pools, by the duration of their jobs.
pub struct ThreadPools {
    /// Tens of milliseconds: reads of up to some megabytes.
    pub(crate) medium: ThreadPool,
    /// Seconds: reads of any size.
    pub(crate) long: ThreadPool,
    /// Scans of the whole store. One at a time, so that they do not flood the block cache.
    pub(super) hashes: ThreadPool,
    /// bcrypt, which takes tens of milliseconds of CPU per password.
    passwords: ThreadPool,
    /// bcrypt for connections that log in too often, so that they do not delay others.
    throttled_passwords: ThreadPool,
}

/// The nice value for medium jobs, which gives priority to the threads that serve small requests.
const MEDIUM_NICENESS: i32 = 2;
/// The nice value for long jobs, the same as for the storage engine. On a busy machine they get a third of the time.
const LONG_NICENESS: i32 = 5;
/// The nice value for the passwords of connections that log in too often.
const THROTTLED_NICENESS: i32 = 15;

impl ThreadPools {
    /// # Errors
    /// When the OS cannot start a thread.
    pub fn start(cores: u16) -> io::Result<Self> {
        let cores = usize::from(cores);
        Ok(Self {
            medium: ThreadPool::start("read", cores.max(2), MEDIUM_NICENESS)?,
            long: ThreadPool::start("read-long", cores.max(2), LONG_NICENESS)?,
            hashes: ThreadPool::start("hash", 1, LONG_NICENESS)?,
            passwords: ThreadPool::start("password", (cores / 2).max(1), LONG_NICENESS)?,
            throttled_passwords: ThreadPool::start("password-more", (cores / 2).max(1), THROTTLED_NICENESS)?,
        })
    }

    /// Chooses the pool for a password of this client.
    pub(super) fn passwords(&self, caller: &Caller) -> &ThreadPool {
        if caller.logs_in_often() { &self.throttled_passwords } else { &self.passwords }
    }
}

type PoolJob = Box<dyn FnOnce() + Send>;

/// A thread pool with a fair queue. Cheap to clone.
#[derive(Clone)]
pub struct ThreadPool(Arc<PoolQueue>);

#[derive(Default)]
struct PoolQueue {
    // A lock: I/O workers push jobs, and pool threads pop them. Held for map operations only.
    waiting: Mutex<FairQueue>,
    added: Condvar,
}

struct FairQueue {
    count: usize,
    count_max: usize,
    /// Clients with queued jobs, in round-robin order.
    order: VecDeque<SocketAddr>,
    jobs: HashMap<SocketAddr, VecDeque<PoolJob>>,
    /// The same clients, sorted by their number of jobs.
    by_count: BTreeSet<(usize, SocketAddr)>,
}

impl Default for FairQueue {
    fn default() -> Self {
        let (order, jobs, by_count) = (VecDeque::new(), HashMap::new(), BTreeSet::new());
        Self { count: 0, count_max: QUEUED_MAX, order, jobs, by_count }
    }
}

impl ThreadPool {
    /// Lowers the capacity of the queue.
    pub(super) fn with_capacity(self, waiting_max: usize) -> Self {
        self.0.waiting.lock().count_max = waiting_max;
        self
    }

    /// The threads run for as long as the process does.
    pub(crate) fn start(name: &str, threads: usize, niceness: i32) -> io::Result<Self> {
        let queue = Arc::new(PoolQueue::default());
        for _ in 0..threads {
            let queue = Arc::clone(&queue);
            std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                throttle::lower_priority(niceness);
                throttle::enable_yielding();
                loop {
                    queue.next()();
                }
            })?;
        }
        Ok(Self(queue))
    }

    /// Queues a client's job and awaits its result.
    ///
    /// # Errors
    /// `TooManyRequests` when the queue is full and this client has the most jobs in it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        client: SocketAddr,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let (done, result) = oneshot::channel();
        let work = move || {
            if !done.is_closed() {
                // The client may have gone meanwhile.
                done.send(work()).ok();
            }
        };
        let evicted = self.0.waiting.lock().push(client, Box::new(work));
        // Dropping a job wakes its caller, so it is done outside the lock.
        drop(evicted);
        self.0.added.notify_one();
        result.await.map_err(|_| Refusal::TooManyRequests)
    }
}

impl PoolQueue {
    fn next(&self) -> PoolJob {
        let mut waiting = self.waiting.lock();
        loop {
            if let Some(work) = waiting.pop() {
                return work;
            }
            self.added.wait(&mut waiting);
            // Other threads ran while this one slept.
            throttle::enable_yielding();
        }
    }
}

impl FairQueue {
    /// Queues a job. If the queue overflows, evicts and returns the newest job of the client that has the most.
    fn push(&mut self, client: SocketAddr, work: PoolJob) -> Option<PoolJob> {
        let of_client = self.jobs.entry(client).or_default();
        if of_client.is_empty() {
            self.order.push_back(client);
        }
        of_client.push_back(work);
        let count = of_client.len();
        self.recount(client, count - 1, count);
        if self.count <= self.count_max {
            return None;
        }
        // On a tie the new job is refused, so that no client loses its last job to another.
        let (most, greediest) = *self.by_count.last().expect("the queue is full");
        let evicted = self.take(if most == count { client } else { greediest }, VecDeque::pop_back);
        if count == 1 && most == 1 {
            self.order.pop_back();
        }
        evicted
    }

    fn pop(&mut self) -> Option<PoolJob> {
        let client = self.order.pop_front()?;
        let work = self.take(client, VecDeque::pop_front);
        if self.jobs.contains_key(&client) {
            self.order.push_back(client);
        }
        work
    }

    /// Removes one of a client's jobs.
    fn take(&mut self, client: SocketAddr, from: fn(&mut VecDeque<PoolJob>) -> Option<PoolJob>) -> Option<PoolJob> {
        let of_client = self.jobs.get_mut(&client)?;
        let work = from(of_client);
        let left = of_client.len();
        if left == 0 {
            self.jobs.remove(&client);
        }
        self.recount(client, left + 1, left);
        work
    }

    fn recount(&mut self, client: SocketAddr, before: usize, now: usize) {
        self.by_count.remove(&(before, client));
        if now > 0 {
            self.by_count.insert((now, client));
        }
        self.count = self.count + now - before;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn client(number: u16) -> SocketAddr {
        ([127, 0, 0, 1], number).into()
    }

    #[test]
    fn clients_are_served_round_robin() {
        let mut waiting = FairQueue::default();
        let done = Arc::new(Mutex::new(Vec::new()));
        for (of, name) in [(1, "1a"), (1, "1b"), (1, "1c"), (2, "2a"), (1, "1d"), (3, "3a"), (2, "2b")] {
            let done = Arc::clone(&done);
            assert!(waiting.push(client(of), Box::new(move || done.lock().push(name))).is_none());
        }
        while let Some(work) = waiting.pop() {
            work();
        }
        assert_eq!(*done.lock(), ["1a", "2a", "3a", "1b", "2b", "1c", "1d"]);
        assert!(waiting.jobs.is_empty() && waiting.by_count.is_empty() && waiting.count == 0);
    }

    #[test]
    fn a_greedy_client_locks_nobody_out() {
        let mut waiting = FairQueue::default();
        let done = Arc::new(Mutex::new(Vec::new()));
        let mut push = |of| {
            let say = Arc::clone(&done);
            let evicted = waiting.push(client(of), Box::new(move || say.lock().push(of)));
            evicted.map(|work| {
                work();
                done.lock().pop().unwrap()
            })
        };
        assert!((0..QUEUED_MAX).all(|_| push(1).is_none()));
        assert_eq!([push(1), push(2), push(2), push(1), push(3)], [Some(1); 5]);
        assert_eq!(
            (waiting.count, waiting.jobs[&client(1)].len(), waiting.order.len()),
            (QUEUED_MAX, QUEUED_MAX - 3, 3)
        );
    }

    #[test]
    fn on_a_tie_the_newcomer_is_refused() {
        let mut waiting = FairQueue::default();
        let newcomer = ([127, 0, 0, 2], 1).into();
        for number in 0..QUEUED_MAX {
            let client = client(u16::try_from(number).unwrap());
            assert!(waiting.push(client, Box::new(|| ())).is_none());
        }
        assert!(waiting.push(newcomer, Box::new(|| ())).is_some());
        assert!(!waiting.jobs.contains_key(&newcomer) && waiting.count == QUEUED_MAX);
        assert_eq!(std::iter::from_fn(|| waiting.pop()).count(), QUEUED_MAX);
    }

    #[test]
    fn a_canceled_job_is_not_started() {
        let pool = ThreadPool::start("test", 1, 0).unwrap();
        let begun = Arc::new(AtomicUsize::new(0));
        let (hold, held) = std::sync::mpsc::sync_channel::<()>(1);
        let begins = || {
            let begun = Arc::clone(&begun);
            move || begun.fetch_add(1, Ordering::SeqCst)
        };
        futures::executor::block_on(async {
            let first = pool.run(client(1), move || held.recv().is_err());
            let (mut first, mut evicted) = (Box::pin(first), Box::pin(pool.run(client(2), begins())));
            assert!(futures::poll!(&mut first).is_pending() && futures::poll!(&mut evicted).is_pending());
            drop(evicted);
            drop(hold);
            assert_eq!(first.await, Ok(true));
            assert_eq!(pool.run(client(2), begins()).await, Ok(0));
        });
    }
}
