//! Returns results from the raft and apply threads to the requests that wait on I/O workers.
//!
//! An I/O worker is one thread with its own runtime. It keeps a table of pending requests. A [`Ticket`] names a slot in it and
//! travels with the proposal. The thread that completes requests collects their results in a [`Delivery`], and posts all results
//! for a worker at once. So a batch of a hundred results wakes a worker once, not a hundred times. Concurrent linearizable reads
//! on a worker share one ReadIndex request, see [`ask_together`].
//!
//! Every request has a timeout. The thread that should complete it may be blocked on a disk, so the worker, which never is,
//! enforces the timeout itself.
//!
//! Bounds: [`WAITING_MAX`] requests per worker. A mailbox never holds more results than its worker has issued tickets.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kuorum_state::apply::{Answer, Reply};
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

/// Requests that may wait on one I/O worker. It stops a client that opens streams without end. Normally the limit on the apply
/// backlog refuses long before.
const WAITING_MAX: usize = 65_536;
/// How often an I/O worker checks for requests that timed out.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A slot in an I/O worker's table of pending requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    shard: u16,
    slot: u32,
    /// Distinguishes this use of the slot from earlier ones. A cancelled request frees its slot, and its late result must not
    /// reach the next holder.
    generation: u32,
}

/// The recipient of a result.
#[derive(Clone, Debug)]
pub enum Waiter {
    /// A request on an I/O worker.
    Shard(Ticket),
    /// A thread other than the I/O workers, such as the one for lease expiry.
    Thread(crossbeam_channel::Sender<Answer>),
    /// Nobody.
    None,
}

/// An I/O worker's mailbox, shared with the threads that complete requests.
pub struct Mailbox {
    // A lock, because three threads post here. It is held for a push or a swap.
    letters: Mutex<Vec<(Ticket, Answer)>>,
    posted: Notify,
}

/// The mailboxes of all I/O workers, indexed by worker.
#[derive(Clone)]
pub struct PostOffice(Arc<Vec<Mailbox>>);

impl PostOffice {
    pub fn new(shards: u16) -> PostOffice {
        let boxes = (0..shards).map(|_| Mailbox { letters: Mutex::new(Vec::new()), posted: Notify::new() });
        PostOffice(Arc::new(boxes.collect()))
    }

    pub fn shards(&self) -> u16 {
        u16::try_from(self.0.len()).expect("built from a u16")
    }

    /// Makes the calling thread the I/O worker with this number, and dispatches its results until the runtime stops. A request
    /// without a result times out at most a second after `patience`. The raft thread enforces the same timeout to the tick, so
    /// it gets the chance to report the cause first.
    ///
    /// Spawn this once on each worker's runtime, before the worker serves.
    pub async fn run_shard(self, shard: u16, patience: Duration) {
        TABLE.with_borrow_mut(|table| table.shard = shard);
        let mailbox = &self.0[usize::from(shard)];
        // One extra check, because the first comes early.
        let looks_max = patience.as_millis().div_ceil(LOOK_EVERY.as_millis()) + 1;
        let looks_max = u32::try_from(looks_max).unwrap_or(u32::MAX);
        let mut looks = tokio::time::interval(LOOK_EVERY);
        // A burst of missed checks after a pause would time out a request that has just arrived.
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = mailbox.posted.notified() => {
                    let letters = std::mem::take(&mut *mailbox.letters.lock());
                    TABLE.with_borrow_mut(|table| {
                        for (ticket, answer) in letters {
                            table.answer(ticket, answer);
                        }
                    });
                }
                _ = looks.tick() => TABLE.with_borrow_mut(|table| table.give_up_late(looks_max)),
            }
        }
    }
}

/// A batch of results, grouped by I/O worker.
pub struct Delivery {
    office: PostOffice,
    by_shard: Vec<Vec<(Ticket, Answer)>>,
}

impl Delivery {
    pub fn new(office: PostOffice) -> Delivery {
        let by_shard = (0..office.shards()).map(|_| Vec::new()).collect();
        Delivery { office, by_shard }
    }

    pub fn add(&mut self, waiter: Waiter, answer: Answer) {
        match waiter {
            Waiter::Shard(ticket) => self.by_shard[usize::from(ticket.shard)].push((ticket, answer)),
            Waiter::Thread(sender) => {
                // The thread may have stopped waiting, and then the result is not needed.
                drop(sender.try_send(answer));
            }
            Waiter::None => {}
        }
    }

    /// Posts the batch. Each worker with results is woken once.
    pub fn send(&mut self) {
        for (mailbox, letters) in self.office.0.iter().zip(&mut self.by_shard) {
            if letters.is_empty() {
                continue;
            }
            mailbox.letters.lock().append(letters);
            mailbox.posted.notify_one();
        }
    }
}

enum Slot {
    Free,
    Waiting(Option<Waker>),
    Answered(Answer),
}

#[derive(Default)]
struct Table {
    shard: u16,
    places: Vec<Place>,
    free: Vec<u32>,
    /// Requests that share the next call of [`ask_together`].
    together: Vec<Ticket>,
    /// The number of timeout checks so far.
    looks: u32,
}

struct Place {
    generation: u32,
    /// The number of timeout checks when the request arrived. It serves as a clock that is free to read.
    since_looks: u32,
    slot: Slot,
}

thread_local! {
    static TABLE: RefCell<Table> = RefCell::default();
}

impl Table {
    fn open(&mut self) -> Option<Ticket> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.places.len() < WAITING_MAX => {
                self.places.push(Place { generation: 0, since_looks: 0, slot: Slot::Free });
                u32::try_from(self.places.len() - 1).expect("below WAITING_MAX")
            }
            None => return None,
        };
        let place = &mut self.places[slot as usize];
        (place.slot, place.since_looks) = (Slot::Waiting(None), self.looks);
        Some(Ticket { shard: self.shard, slot, generation: place.generation })
    }

    fn slot(&mut self, ticket: Ticket) -> Option<&mut Slot> {
        match self.places.get_mut(ticket.slot as usize) {
            Some(place) if place.generation == ticket.generation => Some(&mut place.slot),
            _ => None,
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        // Without a slot the request was cancelled, though it took effect.
        if let Some(slot) = self.slot(ticket) {
            slot.answer(answer);
        }
    }

    /// Counts a timeout check, and times out the requests that have seen more than `looks_max` checks.
    fn give_up_late(&mut self, looks_max: u32) {
        self.looks = self.looks.wrapping_add(1);
        for place in &mut self.places {
            if matches!(place.slot, Slot::Waiting(_)) && self.looks.wrapping_sub(place.since_looks) > looks_max {
                place.slot.answer(Err(Refusal::Timeout));
            }
        }
    }

    fn close(&mut self, ticket: Ticket) {
        if let Some(place) = self.places.get_mut(ticket.slot as usize)
            && place.generation == ticket.generation
        {
            place.generation = place.generation.wrapping_add(1);
            place.slot = Slot::Free;
            self.free.push(ticket.slot);
        }
    }
}

impl Slot {
    fn answer(&mut self, answer: Answer) {
        if let Slot::Waiting(Some(waker)) = std::mem::replace(self, Slot::Answered(answer)) {
            waker.wake();
        }
    }
}

/// The future of a request's result. Poll it on the I/O worker that opened it.
pub struct Pending(Ticket);

impl Pending {
    /// Takes a slot in this worker's table.
    ///
    /// # Errors
    /// `TooManyRequests` when [`WAITING_MAX`] requests wait already.
    pub fn open() -> Result<Pending, Refusal> {
        TABLE.with_borrow_mut(Table::open).map(Pending).ok_or(Refusal::TooManyRequests)
    }

    pub fn waiter(&self) -> Waiter {
        Waiter::Shard(self.0)
    }
}

impl Future for Pending {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Answer> {
        TABLE.with_borrow_mut(|table| {
            let slot = table.slot(self.0).expect("an open request keeps its slot until it is dropped");
            match slot {
                Slot::Answered(_) => match std::mem::replace(slot, Slot::Waiting(None)) {
                    Slot::Answered(answer) => Poll::Ready(answer),
                    Slot::Waiting(_) | Slot::Free => unreachable!("matched as answered above"),
                },
                Slot::Waiting(waker) => {
                    if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
                        *waker = Some(context.waker().clone());
                    }
                    Poll::Pending
                }
                Slot::Free => unreachable!("only a drop frees a slot"),
            }
        })
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        TABLE.with_borrow_mut(|table| table.close(self.0));
    }
}

/// Coalesces identical requests: runs one future for all that arrive together, and returns this request's share of the result.
/// The future starts after every request that the worker has already read has had its turn. Call this on an I/O worker.
///
/// # Errors
/// `TooManyRequests` when [`WAITING_MAX`] requests wait already.
pub(super) fn ask_together<Q>(question: impl FnOnce() -> Q) -> Result<Pending, Refusal>
where
    Q: Future<Output = Result<(), Refusal>> + Send + 'static,
{
    let pending = Pending::open()?;
    let is_first = TABLE.with_borrow_mut(|table| {
        table.together.push(pending.0);
        table.together.len() == 1
    });
    if is_first {
        let question = question();
        // Tasks run in the order in which they were woken, so the other requests run before this task.
        tokio::spawn(async move {
            // A request that arrives from here on needs a later result.
            let together = TABLE.with_borrow_mut(|table| std::mem::take(&mut table.together));
            let answer = question.await.map(|()| Reply::Empty);
            TABLE.with_borrow_mut(|table| {
                for ticket in together {
                    table.answer(ticket, answer.clone());
                }
            });
        });
    }
    Ok(pending)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join;

    use super::*;

    fn shard<T>(body: impl AsyncFnOnce(PostOffice) -> T) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let local = tokio::task::LocalSet::new();
        let office = PostOffice::new(1);
        local.block_on(&runtime, async {
            tokio::task::spawn_local(office.clone().run_shard(0, Duration::from_secs(60)));
            body(office).await
        })
    }

    #[test]
    fn a_request_that_nobody_answers_is_given_up() {
        let mut table = Table::default();
        let early = table.open().unwrap();
        let is_given_up = |table: &mut Table, ticket| match table.slot(ticket) {
            Some(Slot::Answered(answer)) => *answer == Err(Refusal::Timeout),
            Some(Slot::Waiting(_) | Slot::Free) | None => false,
        };
        table.give_up_late(2);
        let late = table.open().unwrap();
        for looks in 2..=5 {
            table.give_up_late(2);
            assert_eq!(is_given_up(&mut table, early), looks >= 3, "after {looks} looks");
            assert_eq!(is_given_up(&mut table, late), looks >= 4, "after {looks} looks");
        }
    }

    #[test]
    fn a_late_answer_does_not_reach_the_next_holder_of_the_slot() {
        shard(async |office| {
            let gave_up = Pending::open().unwrap();
            let late = gave_up.waiter();
            drop(gave_up);
            let next = Pending::open().unwrap();
            let mut delivery = Delivery::new(office);
            delivery.add(late, Err(Refusal::NoLeader));
            delivery.add(next.waiter(), Err(Refusal::Timeout));
            delivery.send();
            assert_eq!(next.await.unwrap_err(), Refusal::Timeout);
        });
    }

    #[test]
    fn an_answer_from_another_thread_arrives() {
        shard(async |office| {
            let pending = Pending::open().unwrap();
            let waiter = pending.waiter();
            std::thread::spawn(move || {
                let mut delivery = Delivery::new(office);
                delivery.add(waiter, Err(Refusal::LeaseNotFound));
                delivery.send();
            });
            assert_eq!(pending.await.unwrap_err(), Refusal::LeaseNotFound);
        });
    }

    #[test]
    fn requests_that_come_together_share_a_question_and_later_ones_have_their_own() {
        shard(async |_office| {
            let asked = Arc::new(AtomicUsize::new(0));
            let ask = || {
                let asked = Arc::clone(&asked);
                let question = async move {
                    asked.fetch_add(1, Ordering::Relaxed);
                    Err(Refusal::NoLeader)
                };
                ask_together(|| question).unwrap()
            };
            assert_eq!(join(ask(), ask()).await, (Err(Refusal::NoLeader), Err(Refusal::NoLeader)));
            assert_eq!(asked.load(Ordering::Relaxed), 1);
            assert_eq!(ask().await, Err(Refusal::NoLeader));
            assert_eq!(asked.load(Ordering::Relaxed), 2);
        });
    }
}
