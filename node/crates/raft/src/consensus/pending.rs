//! Returns results from the raft and apply threads to the requests that wait on I/O workers.
//!
//! An I/O worker is one thread with its own runtime. It keeps a table of pending requests. A [`Ticket`] names a slot in
//! it and travels with the proposal. The thread that completes requests collects their results in a [`ResultBatch`],
//! and posts all results for a worker at once. So a batch of a hundred results wakes a worker once, not a hundred
//! times. Concurrent linearizable reads on a worker share one ReadIndex request, see [`coalesce`].
//!
//! Every request has a timeout. The thread that should complete it may be blocked on a disk, so the worker, which never
//! is, enforces the timeout itself.
//!
//! Bounds: [`WAITING_MAX`] requests per worker. A mailbox never holds more results than its worker has issued tickets.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kuorum_state::apply::{ProposalResult, Reply};
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

/// Requests that may wait on one I/O worker. It stops a client that opens streams without end. Normally the limit on
/// the apply backlog refuses long before.
const WAITING_MAX: usize = 65_536;
/// How often an I/O worker checks for requests that timed out.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A slot in an I/O worker's table of pending requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    worker: u16,
    slot: u32,
    /// Distinguishes this use of the slot from earlier ones. A cancelled request frees its slot, and its late result
    /// must not reach the next holder.
    generation: u32,
}

/// The recipient of a result.
#[derive(Clone, Debug)]
pub enum Waiter {
    /// A request on an I/O worker.
    Worker(Ticket),
    /// A thread other than the I/O workers, such as the one for lease expiry.
    Thread(crossbeam_channel::Sender<ProposalResult>),
    /// Nobody.
    None,
}

/// An I/O worker's mailbox, shared with the threads that complete requests.
pub struct Mailbox {
    // A lock, because three threads post here. It is held for a push or a swap.
    results: Mutex<Vec<(Ticket, ProposalResult)>>,
    posted: Notify,
}

/// The mailboxes of all I/O workers, indexed by worker.
#[derive(Clone)]
pub struct Mailboxes(Arc<Vec<Mailbox>>);

impl Mailboxes {
    pub fn new(workers: u16) -> Self {
        let boxes = (0..workers).map(|_| Mailbox { results: Mutex::new(Vec::new()), posted: Notify::new() });
        Self(Arc::new(boxes.collect()))
    }

    pub fn workers(&self) -> u16 {
        u16::try_from(self.0.len()).expect("built from a u16")
    }

    /// Makes the calling thread the I/O worker with this number, and dispatches its results until the runtime stops. A
    /// request without a result times out at most a second after `timeout`. The raft thread enforces the same timeout
    /// to the tick, so it gets the chance to report the cause first.
    ///
    /// Spawn this once on each worker's runtime, before the worker serves.
    pub async fn run_worker(self, worker: u16, timeout: Duration) {
        TABLE.with_borrow_mut(|table| table.worker = worker);
        let mailbox = &self.0[usize::from(worker)];
        // One extra check, because the first comes early.
        let checks_max = timeout.as_millis().div_ceil(CHECK_INTERVAL.as_millis()) + 1;
        let checks_max = u32::try_from(checks_max).unwrap_or(u32::MAX);
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        // A burst of missed checks after a pause would time out a request that has just arrived.
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = mailbox.posted.notified() => {
                    let results = std::mem::take(&mut *mailbox.results.lock());
                    TABLE.with_borrow_mut(|table| {
                        for (ticket, result) in results {
                            table.complete(ticket, result);
                        }
                    });
                }
                _ = checks.tick() => TABLE.with_borrow_mut(|table| table.expire(checks_max)),
            }
        }
    }
}

/// A batch of results, grouped by I/O worker.
pub struct ResultBatch {
    mailboxes: Mailboxes,
    by_worker: Vec<Vec<(Ticket, ProposalResult)>>,
}

impl ResultBatch {
    pub fn new(mailboxes: Mailboxes) -> Self {
        let by_worker = (0..mailboxes.workers()).map(|_| Vec::new()).collect();
        Self { mailboxes, by_worker }
    }

    pub(crate) fn add(&mut self, waiter: Waiter, result: ProposalResult) {
        match waiter {
            Waiter::Worker(ticket) => self.by_worker[usize::from(ticket.worker)].push((ticket, result)),
            Waiter::Thread(sender) => {
                // The thread may have stopped waiting, and then the result is not needed.
                drop(sender.try_send(result));
            }
            Waiter::None => {}
        }
    }

    /// Posts the batch. Each worker with results is woken once.
    pub(crate) fn send(&mut self) {
        for (mailbox, results) in self.mailboxes.0.iter().zip(&mut self.by_worker) {
            if results.is_empty() {
                continue;
            }
            mailbox.results.lock().append(results);
            mailbox.posted.notify_one();
        }
    }
}

enum SlotState {
    Free,
    Waiting(Option<Waker>),
    Done(ProposalResult),
}

#[derive(Default)]
struct PendingTable {
    worker: u16,
    entries: Vec<TableEntry>,
    free: Vec<u32>,
    /// Requests that share the next call of [`coalesce`].
    coalesced: Vec<Ticket>,
    /// The number of timeout checks so far.
    checks: u32,
}

struct TableEntry {
    generation: u32,
    /// The number of timeout checks when the request arrived. It serves as a clock that is free to read.
    since_checks: u32,
    slot: SlotState,
}

thread_local! {
    static TABLE: RefCell<PendingTable> = RefCell::default();
}

impl PendingTable {
    fn open(&mut self) -> Option<Ticket> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.entries.len() < WAITING_MAX => {
                self.entries.push(TableEntry { generation: 0, since_checks: 0, slot: SlotState::Free });
                u32::try_from(self.entries.len() - 1).expect("below WAITING_MAX")
            }
            None => return None,
        };
        let entry = &mut self.entries[slot as usize];
        (entry.slot, entry.since_checks) = (SlotState::Waiting(None), self.checks);
        Some(Ticket { worker: self.worker, slot, generation: entry.generation })
    }

    fn slot(&mut self, ticket: Ticket) -> Option<&mut SlotState> {
        let entry = self.entries.get_mut(ticket.slot as usize)?;
        (entry.generation == ticket.generation).then_some(&mut entry.slot)
    }

    fn complete(&mut self, ticket: Ticket, result: ProposalResult) {
        // Without a slot the request was cancelled, though it took effect.
        if let Some(slot) = self.slot(ticket) {
            slot.complete(result);
        }
    }

    /// Counts a timeout check, and times out the requests that have seen more than `checks_max` checks.
    fn expire(&mut self, checks_max: u32) {
        self.checks = self.checks.wrapping_add(1);
        for entry in &mut self.entries {
            if matches!(entry.slot, SlotState::Waiting(_)) && self.checks.wrapping_sub(entry.since_checks) > checks_max
            {
                entry.slot.complete(Err(Refusal::Timeout));
            }
        }
    }

    fn close(&mut self, ticket: Ticket) {
        if let Some(entry) = self.entries.get_mut(ticket.slot as usize)
            && entry.generation == ticket.generation
        {
            entry.generation = entry.generation.wrapping_add(1);
            entry.slot = SlotState::Free;
            self.free.push(ticket.slot);
        }
    }
}

impl SlotState {
    fn complete(&mut self, result: ProposalResult) {
        if let Self::Waiting(Some(waker)) = std::mem::replace(self, Self::Done(result)) {
            waker.wake();
        }
    }
}

/// The future of a request's result. Poll it on the I/O worker that opened it.
pub struct PendingResult(Ticket);

impl PendingResult {
    /// Takes a slot in this worker's table.
    ///
    /// # Errors
    /// `TooManyRequests` when [`WAITING_MAX`] requests wait already.
    pub(crate) fn open() -> Result<Self, Refusal> {
        TABLE.with_borrow_mut(PendingTable::open).map(PendingResult).ok_or(Refusal::TooManyRequests(Limit::Proposals))
    }

    pub(crate) fn waiter(&self) -> Waiter {
        Waiter::Worker(self.0)
    }
}

impl Future for PendingResult {
    type Output = ProposalResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ProposalResult> {
        TABLE.with_borrow_mut(|table| {
            let slot = table.slot(self.0).expect("an open request keeps its slot until it is dropped");
            match slot {
                SlotState::Done(_) => match std::mem::replace(slot, SlotState::Waiting(None)) {
                    SlotState::Done(result) => Poll::Ready(result),
                    SlotState::Waiting(_) | SlotState::Free => unreachable!("matched as done above"),
                },
                SlotState::Waiting(waker) => {
                    if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
                        *waker = Some(context.waker().clone());
                    }
                    Poll::Pending
                }
                SlotState::Free => unreachable!("only a drop frees a slot"),
            }
        })
    }
}

impl Drop for PendingResult {
    fn drop(&mut self) {
        TABLE.with_borrow_mut(|table| table.close(self.0));
    }
}

/// Coalesces identical requests: runs one future for all that arrive together, and returns this request's share of the
/// result. The future starts after every request that the worker has already read has had its turn. Call this on an I/O
/// worker.
///
/// # Errors
/// `TooManyRequests` when [`WAITING_MAX`] requests wait already.
pub(super) fn coalesce<Q>(request: impl FnOnce() -> Q) -> Result<PendingResult, Refusal>
where
    Q: Future<Output = Result<(), Refusal>> + Send + 'static,
{
    let pending = PendingResult::open()?;
    let is_first = TABLE.with_borrow_mut(|table| {
        table.coalesced.push(pending.0);
        table.coalesced.len() == 1
    });
    if is_first {
        let request = request();
        // Tasks run in the order in which they were woken, so the other requests run before this task.
        tokio::spawn(async move {
            // A request that arrives from here on needs a later result.
            let coalesced = TABLE.with_borrow_mut(|table| std::mem::take(&mut table.coalesced));
            let result = request.await.map(|()| Reply::Empty);
            TABLE.with_borrow_mut(|table| {
                for ticket in coalesced {
                    table.complete(ticket, result.clone());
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

    fn worker<T>(body: impl AsyncFnOnce(Mailboxes) -> T) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let local = tokio::task::LocalSet::new();
        let mailboxes = Mailboxes::new(1);
        local.block_on(&runtime, async {
            tokio::task::spawn_local(mailboxes.clone().run_worker(0, Duration::from_secs(60)));
            body(mailboxes).await
        })
    }

    #[test]
    fn an_unanswered_request_times_out() {
        let mut table = PendingTable::default();
        let early = table.open().unwrap();
        let is_given_up = |table: &mut PendingTable, ticket| match table.slot(ticket) {
            Some(SlotState::Done(result)) => *result == Err(Refusal::Timeout),
            Some(SlotState::Waiting(_) | SlotState::Free) | None => false,
        };
        table.expire(2);
        let late = table.open().unwrap();
        for checks in 2..=5 {
            table.expire(2);
            assert_eq!(is_given_up(&mut table, early), checks >= 3, "after {checks} looks");
            assert_eq!(is_given_up(&mut table, late), checks >= 4, "after {checks} looks");
        }
    }

    #[test]
    fn a_late_answer_does_not_reach_the_next_holder_of_the_slot() {
        worker(async |mailboxes| {
            let gave_up = PendingResult::open().unwrap();
            let late = gave_up.waiter();
            drop(gave_up);
            let next = PendingResult::open().unwrap();
            let mut batch = ResultBatch::new(mailboxes);
            batch.add(late, Err(Refusal::NoLeader));
            batch.add(next.waiter(), Err(Refusal::Timeout));
            batch.send();
            assert_eq!(next.await.unwrap_err(), Refusal::Timeout);
        });
    }

    #[test]
    fn an_answer_from_another_thread_arrives() {
        worker(async |mailboxes| {
            let pending = PendingResult::open().unwrap();
            let waiter = pending.waiter();
            std::thread::spawn(move || {
                let mut batch = ResultBatch::new(mailboxes);
                batch.add(waiter, Err(Refusal::LeaseNotFound));
                batch.send();
            });
            assert_eq!(pending.await.unwrap_err(), Refusal::LeaseNotFound);
        });
    }

    #[test]
    fn concurrent_requests_are_coalesced_and_later_ones_are_not() {
        worker(async |_mailboxes| {
            let asked = Arc::new(AtomicUsize::new(0));
            let ask = || {
                let asked = Arc::clone(&asked);
                let request = async move {
                    asked.fetch_add(1, Ordering::Relaxed);
                    Err(Refusal::NoLeader)
                };
                coalesce(|| request).unwrap()
            };
            assert_eq!(join(ask(), ask()).await, (Err(Refusal::NoLeader), Err(Refusal::NoLeader)));
            assert_eq!(asked.load(Ordering::Relaxed), 1);
            assert_eq!(ask().await, Err(Refusal::NoLeader));
            assert_eq!(asked.load(Ordering::Relaxed), 2);
        });
    }
}
