//! Spreads work that a user waits for, such as a restore, over several threads.
//!
//! A new thread does not inherit the [throttle](crate::clock::throttle). So a throttled thread gets no further threads,
//! and does all the work itself, in the same order. The same happens if the OS refuses a thread. No thread outlives its
//! call.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crossbeam_channel::{Sender, bounded};
use parking_lot::Mutex;

use crate::clock::throttle;
use crate::machine;

/// The most threads of one call. More would wait for the disk.
const THREADS_MAX: usize = 16;
/// A batch of [`Threads::read_ahead`] ends with the item that reaches one of these. It then far outweighs the wake-up
/// of a thread.
const BATCH_BYTES_MAX: usize = 512 << 10;
const BATCH_ITEMS_MAX: usize = 1_024;
/// The most batches between the two threads.
const QUEUED_BATCHES_MAX: usize = 8;

/// The number of threads that a job may keep busy, the calling one included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Threads(usize);

/// Returns the next item, or `None` at the end.
pub type Next<'a, T, E> = dyn FnMut() -> Result<Option<T>, E> + 'a;

/// An item of [`Threads::read_ahead`].
pub trait Weighed {
    /// The memory that it holds, roughly.
    fn weight_bytes(&self) -> usize;
}

impl Weighed for Vec<u8> {
    fn weight_bytes(&self) -> usize {
        self.len()
    }
}

impl Threads {
    pub const ONE: Self = Self(1);

    /// One thread for each core, by [`machine::parallelism`]. At least two, since one of them often waits for the disk.
    pub fn of_cores() -> Self {
        Self::up_to(usize::from(machine::parallelism()).max(2))
    }

    /// This many threads, unless the calling thread is throttled.
    pub fn up_to(count: usize) -> Self {
        if throttle::is_enabled() { Self::ONE } else { Self(count.clamp(1, THREADS_MAX)) }
    }

    pub fn count(self) -> usize {
        self.0
    }

    /// Calls `work` with each item, starting them in order. Returns the results in that order. After an error no
    /// further item is started, and the error of the first item that failed is returned.
    pub fn map<T: Sync, R: Send, E: Send>(
        self,
        name: &str,
        items: &[T],
        work: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        let (next, results) = (AtomicUsize::new(0), Mutex::new(Vec::with_capacity(items.len())));
        let run = || {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let Some(result) = items.get(number).map(&work) else { return };
                if result.is_err() {
                    next.fetch_max(items.len(), Ordering::Relaxed);
                }
                results.lock().push((number, result));
            }
        };
        thread::scope(|scope| {
            for _ in 1..self.0.min(items.len()) {
                // The other threads take the items of one that can't be spawned.
                thread::Builder::new().name(name.into()).spawn_scoped(scope, run).ok();
            }
            run();
        });
        let mut results = results.into_inner();
        results.sort_unstable_by_key(|(number, _)| *number);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Calls `aside` on another thread, and `main` on this one. Returns both results.
    pub fn join<A: Send, M>(self, name: &str, aside: impl FnOnce() -> A + Send, main: impl FnOnce() -> M) -> (A, M) {
        // A lock, since a failed spawn does not give its closure back.
        let aside = &Mutex::new(Some(aside));
        let aside = move || aside.lock().take().expect("only one thread calls it")();
        thread::scope(|scope| {
            let spawn = || thread::Builder::new().name(name.into()).spawn_scoped(scope, aside).ok();
            let Some(handle) = (self != Self::ONE).then(spawn).flatten() else { return (aside(), main()) };
            let result = main();
            (handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), result)
        })
    }

    /// Calls `produce` on another thread, some megabytes ahead of `consume`. The consumer gets the same items in the
    /// same order, up to the end or the first error. It may stop early, and never learns of an error beyond that point.
    pub fn read_ahead<T: Weighed + Send, E: Send, R>(
        self,
        name: &str,
        produce: impl FnMut() -> Result<Option<T>, E> + Send,
        consume: impl FnOnce(&mut Next<'_, T, E>) -> R,
    ) -> R {
        self.read_ahead_with(name, || produce, consume)
    }

    /// Like [`Threads::read_ahead`], for a producer that can't move between threads. `start` makes it.
    pub fn read_ahead_with<T: Weighed + Send, E: Send, R, P: FnMut() -> Result<Option<T>, E>>(
        self,
        name: &str,
        start: impl FnOnce() -> P + Send,
        consume: impl FnOnce(&mut Next<'_, T, E>) -> R,
    ) -> R {
        if self == Self::ONE {
            return consume(&mut start());
        }
        // A lock, since a failed spawn does not give its closure back.
        let start = &Mutex::new(Some(start));
        let start = move || start.lock().take().expect("only one thread produces")();
        thread::scope(|scope| {
            let (sender, batches) = bounded(QUEUED_BATCHES_MAX);
            let run = move || send_batches(&mut start(), &sender);
            if thread::Builder::new().name(name.into()).spawn_scoped(scope, run).is_err() {
                return consume(&mut start());
            }
            // The producer stops when this is dropped.
            let mut items = batches.into_iter().flatten();
            consume(&mut || items.next().transpose())
        })
    }
}

fn send_batches<T: Weighed, E>(produce: &mut Next<'_, T, E>, batches: &Sender<Vec<Result<T, E>>>) {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(item) = produce().transpose() {
        let weight_bytes = item.as_ref().map(T::weight_bytes).ok();
        batch.push(item);
        let Some(weight_bytes) = weight_bytes else { break };
        bytes += weight_bytes;
        if bytes >= BATCH_BYTES_MAX || batch.len() >= BATCH_ITEMS_MAX {
            let empty = Vec::with_capacity(batch.len());
            if batches.send(std::mem::replace(&mut batch, empty)).is_err() {
                return;
            }
            bytes = 0;
        }
    }
    // The consumer may have stopped early.
    batches.send(batch).ok();
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn items_are_mapped_at_the_same_time_and_returned_in_order() {
        let (items, all_started) = ((0..100).collect::<Vec<u32>>(), Barrier::new(3));
        let doubled = Threads::up_to(3).map("test", &items, |item| {
            if *item < 3 {
                all_started.wait();
            }
            Ok::<_, ()>(2 * item)
        });
        assert_eq!(doubled, Ok((0..200).step_by(2).collect()));
        let failed = Threads::up_to(3).map("test", &items, |item| if *item < 40 { Ok(()) } else { Err(*item) });
        assert_eq!(failed, Err(40));
    }

    #[test]
    fn two_calls_are_joined() {
        let both_started = Barrier::new(2);
        let leads = || both_started.wait().is_leader();
        let (one, other) = Threads::up_to(2).join("test", leads, leads);
        assert!(one != other && Threads::ONE.join("test", || 1, || 2) == (1, 2));
    }

    #[test]
    fn an_error_arrives_after_the_items_before_it() {
        for threads in [Threads::ONE, Threads::up_to(2)] {
            let mut calls = 0_u32;
            let produce = || {
                calls += 1;
                if calls <= 5_000 { Ok(Some(calls.to_be_bytes().to_vec())) } else { Err(calls) }
            };
            threads.read_ahead("test", produce, |next| {
                (1..=5_000_u32).for_each(|number| assert_eq!(next(), Ok(Some(number.to_be_bytes().to_vec()))));
                assert_eq!(next(), Err(5_001));
            });
            assert_eq!(calls, 5_001);
        }
    }

    #[test]
    fn an_endless_producer_stops_with_its_consumer() {
        let mut calls = 0;
        let produce = || {
            calls += 1;
            Ok::<_, ()>(Some(vec![0; BATCH_BYTES_MAX]))
        };
        assert!(Threads::up_to(2).read_ahead("test", produce, |next| next().is_ok()));
        assert!(calls <= QUEUED_BATCHES_MAX + 2, "{calls}");
    }

    #[test]
    fn a_throttled_thread_does_all_the_work_itself() {
        let check = || {
            throttle::enable_yielding();
            let (threads, own) = (Threads::of_cores(), thread::current().id());
            assert_eq!(threads.map("test", &[(); 50], |()| Ok::<_, ()>(thread::current().id())), Ok(vec![own; 50]));
            let produce = || Err::<Option<Vec<u8>>, _>(thread::current().id());
            assert_eq!(threads.read_ahead("test", produce, |next| next()), Err(own));
        };
        thread::spawn(check).join().unwrap();
    }
}
