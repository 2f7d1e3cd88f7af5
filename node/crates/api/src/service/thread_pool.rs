//! Thread pools for work that would block an I/O worker for too long.
//!
//! Each pool has a [`fair_queue`], in which clients take turns. [`owner`] says who the client of a job is. A canceled
//! job is not started.

mod fair_lock;
mod fair_queue;
mod owner;

use std::io;
use std::sync::Arc;

use kuorum_base::clock::throttle;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use self::fair_lock::FairLock;
use self::fair_queue::{Cancelable, FairQueue};
pub(crate) use self::owner::JobOwner;
use super::caller::Caller;

/// Jobs that may be queued in one pool. Each is a request that its client waits for.
const QUEUED_MAX: usize = 65_536;

/// The thread pools, by the duration of their jobs.
pub struct ThreadPools {
    /// Tens of milliseconds: reads of up to some megabytes.
    pub(crate) medium: ThreadPool,
    /// Seconds: reads of any size.
    pub(crate) long: ThreadPool,
    /// Held by the one long read that waits for a reservation in the budget. The budget itself knows no clients.
    pub(super) reservation_turn: FairLock,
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
            reservation_turn: FairLock::new(QUEUED_MAX),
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

/// A thread pool with a fair queue. Cheap to clone.
#[derive(Clone)]
pub struct ThreadPool(Arc<PoolQueue>);

struct PoolQueue {
    // A lock: I/O workers push jobs, and pool threads pop them. Held for map operations only.
    waiting: Mutex<FairQueue<Box<dyn PoolJob>>>,
    added: Condvar,
}

/// A [`Job`] with any type of work and result.
trait PoolJob: Cancelable + Send {
    fn run(self: Box<Self>);
}

struct Job<W, T> {
    work: W,
    done: oneshot::Sender<T>,
}

impl ThreadPool {
    /// Lowers the capacity of the queue, before its first job.
    pub(super) fn with_capacity(self, waiting_max: usize) -> Self {
        *self.0.waiting.lock() = FairQueue::new(waiting_max);
        self
    }

    /// The threads run for as long as the process does.
    pub(crate) fn start(name: &str, threads: usize, niceness: i32) -> io::Result<Self> {
        let queue = Arc::new(PoolQueue { waiting: Mutex::new(FairQueue::new(QUEUED_MAX)), added: Condvar::new() });
        for _ in 0..threads {
            let queue = Arc::clone(&queue);
            std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                throttle::lower_priority(niceness);
                throttle::enable_yielding();
                loop {
                    queue.next().run();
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
        owner: JobOwner,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let (done, result) = oneshot::channel();
        let evicted = self.0.waiting.lock().push(owner, Box::new(Job { work, done }));
        // Dropping a job wakes its caller, so it is done outside the lock.
        drop(evicted);
        self.0.added.notify_one();
        result.await.map_err(|_| Refusal::TooManyRequests(Limit::ThreadPool))
    }
}

impl PoolQueue {
    fn next(&self) -> Box<dyn PoolJob> {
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

impl<W: FnOnce() -> T + Send, T: Send> PoolJob for Job<W, T> {
    fn run(self: Box<Self>) {
        if !self.is_canceled() {
            // The client may have gone meanwhile.
            self.done.send((self.work)()).ok();
        }
    }
}

impl<W, T> Cancelable for Job<W, T> {
    fn is_canceled(&self) -> bool {
        self.done.is_closed()
    }
}

impl Cancelable for Box<dyn PoolJob> {
    fn is_canceled(&self) -> bool {
        (**self).is_canceled()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn client(number: u8) -> JobOwner {
        JobOwner::loopback(number, 1)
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
