//! The way back from the raft and apply threads to the request that waits on a shard.
//!
//! A shard is one thread with its own runtime. It keeps a table of waiting requests; a [`Ticket`] names a place in it
//! and travels with the proposal. Whoever finishes requests collects their answers in a [`Delivery`] and hands each
//! shard all of its answers at once, so that a batch of a hundred answers wakes a shard once, not a hundred times.
//! Where a hundred requests have the same question, the shard asks it once, see [`ask_together`].
//!
//! A request waits for a bounded time. Whoever should answer it may be a thread that waits for a disk, so the shard
//! itself, which never does, gives it up.
//!
//! Bounds: [`WAITING_MAX`] requests a shard; a mailbox never holds more than the tickets its shard has given out.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kuorum_state::apply::Answer;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

/// Requests that may wait on one shard. A bound against a client that never stops opening streams; the backlog rule of
/// admission refuses long before.
const WAITING_MAX: usize = 65_536;
/// How often a shard looks for requests that have waited too long.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A place in a shard's table of waiting requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    shard: u16,
    slot: u32,
    /// Tells this use of the slot from earlier ones: a request that gave up frees its slot, and its late answer must
    /// not reach the next holder.
    generation: u32,
}

/// Who waits for an answer.
#[derive(Clone, Debug)]
pub enum Waiter {
    /// A request on a shard.
    Shard(Ticket),
    /// A thread outside the shards, such as lease expiry.
    Thread(crossbeam_channel::Sender<Answer>),
    /// Nobody.
    None,
}

/// A shard's letter box, shared between the shard and those who answer.
pub struct Mailbox {
    // A lock, since three threads post here; held for a push or a swap.
    letters: Mutex<Vec<(Ticket, Answer)>>,
    posted: Notify,
}

/// The letter boxes of all shards, indexed by shard.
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

    /// Makes the calling thread the shard with this number and sorts its mail until the runtime stops. A request that
    /// nobody answers is told so at most a second after `patience`: the raft thread, which does the same to the tick,
    /// is given the chance to say why.
    ///
    /// To be spawned once on each shard's runtime before the shard serves.
    pub async fn run_shard(self, shard: u16, patience: Duration) {
        TABLE.with_borrow_mut(|table| table.shard = shard);
        let mailbox = &self.0[usize::from(shard)];
        // One more than fit: the first comes early.
        let looks_max = patience.as_millis().div_ceil(LOOK_EVERY.as_millis()) + 1;
        let looks_max = u32::try_from(looks_max).unwrap_or(u32::MAX);
        let mut looks = tokio::time::interval(LOOK_EVERY);
        // Looks made up for after a pause would take a request that has just come for an old one.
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

/// Answers on their way, sorted by shard.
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
                // The thread may have stopped waiting; then nobody wants the answer.
                drop(sender.try_send(answer));
            }
            Waiter::None => {}
        }
    }

    /// Posts what was added; each shard with mail is woken once.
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
    /// Requests that wait for the next question of [`ask_together`].
    together: Vec<Ticket>,
    /// How often the shard has looked for late requests.
    looks: u32,
}

struct Place {
    generation: u32,
    /// The number of looks when the request came: a clock read for nothing.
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
        // No such slot: the request gave up, and what it asked for happened all the same.
        if let Some(slot) = self.slot(ticket) {
            slot.answer(answer);
        }
    }

    /// Looks once more, and answers those that have seen more than `looks_max` looks.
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

/// A request's wait for its answer. To be polled on the shard that opened it.
pub struct Pending(Ticket);

impl Pending {
    /// Takes a place in this shard's table.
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

/// Asks a question once for all requests that come here together, and returns this request's wait for the answer. It has to be the same
/// question for all. It goes out once every request that the shard has read by now had its turn. To be called on a shard.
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
        // Tasks run in the order in which they were woken. So the other requests come before this one.
        tokio::spawn(async move {
            // A request that comes from here on needs a later answer.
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
