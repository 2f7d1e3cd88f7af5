//! The queue between the watch thread and one client's stream.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use kuorum_base::budget::{BudgetUse, Reservation};
use kuorum_store::mvcc::revision::Revision;
use parking_lot::Mutex;

use crate::watch::WatchOptions;
#[cfg(any(test, feature = "testing"))]
use crate::watch::encode::EncodedWatchResponse;
use crate::watch::run::ResponseRun;

/// Bytes that may always wait for each client, however much waits for others. So a client that reads goes on while
/// others hold the whole budget for events and do not read. For ten thousand such clients this makes 160 MiB.
pub(super) const GUARANTEED_BYTES: usize = 16 << 10;
/// The size of one step in which an outbox takes memory from the budget. The step is large, so few responses take
/// any.
const RESERVE_STEP_BYTES: usize = 16 << 10;
/// Bytes of one stream's requests that may wait for the watch thread. Past this the next request stays unread. Some
/// thousand requests fit, and they take the thread a millisecond.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// An outbox grows to what its client has read lately, up to this many times its usual bound.
const GROWTH_MAX: usize = 32;
/// Capacity that an empty queue keeps.
const SPARE_CAPACITY_MAX: usize = 16;

/// The responses on their way to one client, and the size of its waiting requests. The watch thread adds no events
/// past the stream's bound, which limits the bytes. Control responses are small, and each answers one request.
// A lock for two owners, the watch thread and the stream's I/O worker. Each holds it for a push or a pop.
#[derive(Clone, Default)]
pub(super) struct Outbox(Arc<Mutex<OutboxState>>);

#[derive(Default)]
struct OutboxState {
    responses: VecDeque<QueuedRun>,
    bytes: usize,
    /// Memory from the budget for the bytes beyond [`GUARANTEED_BYTES`].
    reservation: Option<Reservation>,
    /// Set while the watch thread holds events back. They may go on once no more than this many bytes wait.
    resume_bytes: Option<usize>,
    /// The bytes that the client has read since the last sweep, and between the last two.
    read_bytes: [usize; 2],
    request_bytes: usize,
    reader: Option<Waker>,
    /// Wakes the stream's request side, which waits until another request may be made.
    requester: Option<Waker>,
    closed: bool,
    /// True when it was closed because nothing more can happen on the stream.
    ended: bool,
}

/// Responses, and whose events they hold.
pub(super) struct QueuedRun {
    pub(super) run: ResponseRun,
    pub(super) events: Option<EventOrigin>,
}

/// The watcher whose events a run holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct EventOrigin {
    pub(super) watcher: u64,
    /// True for every fragment after the first.
    pub(super) continues: bool,
}

impl QueuedRun {
    /// The approximate memory that it holds.
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.run.held_bytes()
    }
}

pub(super) struct PolledResponse<R> {
    pub(super) response: Option<R>,
    /// True when events were held back and there is capacity again. The caller must notify the watch thread.
    pub(super) resumes: bool,
}

impl Outbox {
    /// Adds responses. Returns true if events may follow, which needs few unread bytes and memory from the budget.
    /// After a false, `PolledResponse::resumes` says when events may follow again.
    pub(super) fn push(&self, queued: QueuedRun, options: &WatchOptions) -> bool {
        let mut state = self.0.lock();
        if state.closed {
            return true;
        }
        state.bytes += queued.bytes();
        state.responses.push_back(queued);
        let has_capacity = state.has_capacity(options);
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
        has_capacity
    }

    /// The bytes that may be added before the outbox is full.
    pub(super) fn room(&self, options: &WatchOptions) -> usize {
        let state = self.0.lock();
        state.bytes_max(options).saturating_sub(state.bytes)
    }

    /// Returns true if the client has read nothing since the last call, and the outbox is full.
    pub(super) fn sweep(&self, options: &WatchOptions) -> bool {
        let mut state = self.0.lock();
        state.read_bytes = [0, state.read_bytes[0]];
        state.read_bytes[1] == 0 && (state.resume_bytes.is_some() || !state.has_capacity(options))
    }

    /// Reclaims the events at the end of the queue. Stops at the last control response, and at events up to the
    /// revision `kept`. Returns for each run the watcher and the revision from which it must get its events again.
    pub(super) fn reclaim(&self, kept: Revision) -> Vec<(u64, Revision)> {
        let mut state = self.0.lock();
        let stays = |queued: &QueuedRun| queued.events.is_none() || queued.run.first_revision() <= kept;
        let mut keep_len = state.responses.iter().rposition(stays).map_or(0, |last| last + 1);
        // The client may have read the beginning of a fragmented response already, so its other fragments stay.
        let continues = |queued: &QueuedRun| queued.events.is_some_and(|events| events.continues);
        while state.responses.get(keep_len).is_some_and(continues) {
            keep_len += 1;
        }
        let reclaimed = state.responses.split_off(keep_len);
        state.responses.shrink_to_fit();
        state.bytes -= reclaimed.iter().map(QueuedRun::bytes).sum::<usize>();
        let reservation = state.spare_reservation();
        drop(state);
        drop(reservation);
        reclaimed.iter().filter_map(|queued| Some((queued.events?.watcher, queued.run.first_revision()))).collect()
    }

    /// Counts a request that waits for the watch thread.
    pub(super) fn add_request(&self, bytes: usize) {
        self.0.lock().request_bytes += bytes;
    }

    /// Takes a handled request out of the count.
    pub(super) fn remove_request(&self, bytes: usize) {
        let mut state = self.0.lock();
        state.request_bytes -= bytes;
        if state.request_bytes <= REQUEST_BYTES_MAX / 2 {
            state.wake_requester();
        }
    }

    /// Waits until few requests wait, and while events are held back, until at most [`GUARANTEED_BYTES`] are unread.
    /// Returns at once if the outbox is closed.
    pub(super) async fn wait_ready(&self) {
        poll_fn(|context| {
            let mut state = self.0.lock();
            let unread_max = if state.resume_bytes.is_some() { GUARANTEED_BYTES } else { usize::MAX };
            if (state.request_bytes < REQUEST_BYTES_MAX && state.bytes <= unread_max) || state.closed {
                return Poll::Ready(());
            }
            state.requester = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Closes the outbox. No more responses will come.
    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.closed = true;
        state.wake_requester();
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// Notes that nothing more can happen on the stream.
    pub(super) fn end(&self) {
        self.0.lock().ended = true;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.lock().ended
    }

    /// Closes the outbox and drops its responses, because the client is gone.
    pub(super) fn abandon(&self) {
        let mut state = self.0.lock();
        state.closed = true;
        let waiting = (std::mem::take(&mut state.responses), state.reservation.take());
        drop(state);
        drop(waiting);
    }

    /// Waits for the next responses, or until there is capacity again. `None` once the outbox is closed and empty.
    pub(super) async fn next(&self, bytes_max: usize) -> Option<PolledResponse<ResponseRun>> {
        poll_fn(|context| {
            let mut state = self.0.lock();
            let (polled, reservation) = state.take(bytes_max);
            if polled.response.is_none() && !polled.resumes {
                if state.closed {
                    return Poll::Ready(None);
                }
                state.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            drop(state);
            drop(reservation);
            Poll::Ready(Some(polled))
        })
        .await
    }

    /// Returns the next responses if there are some already.
    pub(super) fn take_run(&self, bytes_max: usize) -> PolledResponse<ResponseRun> {
        let (polled, _reservation) = self.0.lock().take(bytes_max);
        polled
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn take(&self) -> PolledResponse<EncodedWatchResponse> {
        let PolledResponse { response, resumes } = self.take_run(0);
        PolledResponse { response: response.map(ResponseRun::into_first), resumes }
    }
}

impl OutboxState {
    fn bytes_max(&self, options: &WatchOptions) -> usize {
        let WatchOptions { stream_bytes_max: usual, budget, .. } = options;
        let may_grow = budget.reserved_bytes() < budget.limit(BudgetUse::Events) / 2;
        let read = if may_grow { self.read_bytes.iter().sum() } else { 0 };
        usize::clamp(read, *usual, usual.saturating_mul(GROWTH_MAX))
    }

    fn has_capacity(&mut self, options: &WatchOptions) -> bool {
        if self.bytes <= options.stream_bytes_max.min(GUARANTEED_BYTES) {
            return true;
        }
        let bytes_max = self.bytes_max(options);
        let held = self.reservation.as_ref().map_or(0, Reservation::bytes);
        let missing = self.bytes.saturating_sub(GUARANTEED_BYTES + held).next_multiple_of(RESERVE_STEP_BYTES);
        let is_held = match &mut self.reservation {
            _ if missing == 0 => true,
            Some(reservation) => reservation.try_grow(BudgetUse::Events, missing),
            reservation @ None => {
                *reservation = options.budget.try_reserve(BudgetUse::Events, missing);
                reservation.is_some()
            }
        };
        if is_held && self.bytes <= bytes_max {
            return true;
        }
        let enough = if is_held { bytes_max } else { bytes_max.min(GUARANTEED_BYTES) };
        self.resume_bytes = Some(enough / 2);
        false
    }

    /// Takes out the next response, and more of its run up to `bytes_max`. Also returns memory that is no longer
    /// needed.
    fn take(&mut self, bytes_max: usize) -> (PolledResponse<ResponseRun>, Option<Reservation>) {
        let taken = match self.responses.front_mut().and_then(|front| front.run.split_first(bytes_max)) {
            Some(part) => Some((part.event_bytes(), part)),
            None => self.responses.pop_front().map(|queued| (queued.bytes(), queued.run)),
        };
        if let Some((freed_bytes, _)) = &taken {
            self.bytes -= freed_bytes;
            self.read_bytes[0] += freed_bytes;
            self.wake_requester();
            if self.responses.is_empty() && self.responses.capacity() > SPARE_CAPACITY_MAX {
                self.responses = VecDeque::new();
            }
        }
        let resumes = self.resume_bytes.is_some_and(|bytes| self.bytes <= bytes);
        if resumes {
            self.resume_bytes = None;
        }
        (PolledResponse { response: taken.map(|(_, run)| run), resumes }, self.spare_reservation())
    }

    /// Memory that is no longer needed. The caller drops it without the lock, because others may wait for the budget.
    fn spare_reservation(&mut self) -> Option<Reservation> {
        if self.bytes <= GUARANTEED_BYTES { self.reservation.take() } else { None }
    }

    fn wake_requester(&mut self) {
        if let Some(requester) = self.requester.take() {
            requester.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kuorum_base::budget::Budget;
    use kuorum_proto::etcdserverpb::WatchResponse;

    use super::*;
    use crate::watch::model;

    /// Makes a response of about `bytes` bytes. `events` gives the watcher, the first revision and whether it
    /// continues a fragment.
    fn queued(bytes: usize, events: Option<(u64, i64, bool)>) -> QueuedRun {
        let response = WatchResponse { cancel_reason: "r".repeat(bytes), ..WatchResponse::default() };
        let from = Revision(events.map_or(0, |(_, from, _)| from));
        let events = events.map(|(watcher, _, continues)| EventOrigin { watcher, continues });
        QueuedRun { run: ResponseRun::of_one(from, EncodedWatchResponse::control(&response)), events }
    }

    #[test]
    fn every_client_may_be_sent_something_whatever_waits_for_others() {
        let options = WatchOptions { budget: Budget::new(4 * RESERVE_STEP_BYTES), ..model::options() };
        let [greedy, late] = [(); 2].map(|()| Outbox::default());
        let part = GUARANTEED_BYTES / 2;
        let pushed = (0..10).take_while(|_| greedy.push(queued(part, None), &options)).count();
        assert_eq!(
            (pushed, options.budget.reserved_bytes()),
            (5, 2 * RESERVE_STEP_BYTES),
            "half the budget is for events"
        );
        assert!(late.push(queued(part, None), &options));
        assert!(!late.push(queued(part, None), &options));
        // The second client resumes only after it has read down to its guaranteed bytes.
        assert!(!late.take().resumes);
        assert!(late.take().resumes && !late.take().resumes);
        while greedy.take().response.is_some() {}
        assert_eq!(options.budget.reserved_bytes(), 0);
        assert!(late.push(queued(3 * part, None), &options), "there is room again");
    }

    #[test]
    fn unread_events_after_the_last_control_response_are_reclaimed() {
        let options = model::options();
        let outbox = Outbox::default();
        for events in [Some((1, 2, false)), None, Some((1, 3, false)), Some((2, 3, false)), Some((2, 3, true))] {
            outbox.push(queued(1, events), &options);
        }
        assert_eq!(outbox.reclaim(Revision(0)), [(1, Revision(3)), (2, Revision(3)), (2, Revision(3))]);
        assert_eq!(outbox.reclaim(Revision(0)), []);
        assert_eq!(std::iter::from_fn(|| outbox.take().response).count(), 2);
    }

    #[test]
    fn compacted_events_and_begun_fragments_are_not_reclaimed() {
        let options = model::options();
        let outbox = Outbox::default();
        for events in [Some((1, 2, false)), Some((1, 2, true)), Some((1, 3, false))] {
            outbox.push(queued(1, events), &options);
        }
        assert!(outbox.take().response.is_some());
        assert_eq!(outbox.reclaim(Revision(3)), [], "the store may no longer have it");
        assert_eq!(outbox.reclaim(Revision(0)), [(1, Revision(3))]);
        assert!(outbox.take().response.is_some() && outbox.take().response.is_none());
    }

    #[test]
    fn an_outbox_grows_while_its_client_reads_and_shrinks_when_it_stops() {
        let (options, outbox) = (WatchOptions { stream_bytes_max: 1_000, ..model::options() }, Outbox::default());
        assert!(!outbox.push(queued(50_000, None), &options));
        assert!(outbox.take().resumes);
        assert_eq!(outbox.room(&options), GROWTH_MAX * 1_000);
        assert!(outbox.push(queued(5_000, None), &options));
        assert_eq!([outbox.sweep(&options), outbox.sweep(&options)], [false, true]);
        assert!(outbox.take().resumes);
    }

    #[test]
    fn few_requests_of_a_stream_wait_at_a_time() {
        let outbox = Outbox::default();
        let ready = || outbox.wait_ready().now_or_never().is_some();
        outbox.add_request(REQUEST_BYTES_MAX);
        assert!(!ready());
        outbox.remove_request(REQUEST_BYTES_MAX);
        assert!(ready());
    }
}
