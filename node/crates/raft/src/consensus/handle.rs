//! How the rest of the node reaches consensus: propose, ask for a linearizable read, look at the standing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_state::admission::Admitted;
use kuorum_state::apply::Answer;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};

use crate::consensus::answers::{self, Pending, Waiter};
use crate::consensus::driver::Standing;
use crate::consensus::event::Event;
use crate::consensus::proposals::{Payload, Proposal};

/// Written by the raft and apply threads, read by everyone.
#[derive(Default)]
pub struct Shared {
    leader: AtomicU64,
    term: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    is_leader: AtomicBool,
    is_settled: AtomicBool,
    is_sole: AtomicBool,
    is_applying: AtomicBool,
    leader_changes: AtomicU64,
    pending: AtomicU64,
    /// The number of the last proposal. Starts anywhere, so that two members hardly ever have the same in flight.
    numbers: AtomicU64,
}

impl Shared {
    /// `first_number` is to be random.
    pub fn new(applied: Index, first_number: u64) -> Shared {
        let (applied, numbers) = (AtomicU64::new(applied.get()), AtomicU64::new(first_number));
        Shared { applied, numbers, ..Shared::default() }
    }

    /// Returns whether leader or term changed.
    pub fn publish(&self, standing: Standing) -> bool {
        let leader = standing.leader.map_or(0, |leader| leader.0);
        // Nobody may see it beside a later term.
        self.is_settled.fetch_and(standing.is_settled, Ordering::AcqRel);
        let old_leader = self.leader.swap(leader, Ordering::AcqRel);
        let old_term = self.term.swap(standing.term.get(), Ordering::AcqRel);
        self.committed.store(standing.committed.get(), Ordering::Release);
        self.is_leader.store(standing.is_leader, Ordering::Release);
        self.is_settled.store(standing.is_settled, Ordering::Release);
        self.is_sole.store(standing.is_sole, Ordering::Release);
        if old_leader != leader && leader != 0 {
            self.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        old_leader != leader || old_term != standing.term.get()
    }

    /// To be called before anything is sent that another member could answer its clients by.
    pub(super) fn is_sole_no_more(&self) {
        self.is_sole.store(false, Ordering::Release);
    }

    pub fn leads_in(&self, term: Term) -> bool {
        self.is_leader.load(Ordering::Acquire) && self.term.load(Ordering::Acquire) == term.get()
    }

    pub(super) fn set_committed(&self, index: Index) {
        self.committed.store(index.get(), Ordering::Release);
    }

    /// To be called before entries change what clients are told of, be it in memory alone.
    pub(crate) fn begin_apply(&self) {
        self.is_applying.store(true, Ordering::Release);
    }

    /// Everything up to this entry is there for readers.
    pub(crate) fn set_applied(&self, index: Index) {
        let before = Index::new(self.applied.swap(index.get(), Ordering::AcqRel));
        assert!(before <= index, "entry {index} is applied after entry {before}");
        self.is_applying.store(false, Ordering::Release);
    }

    pub fn applied(&self) -> Index {
        Index::new(self.applied.load(Ordering::Acquire))
    }

    pub(crate) fn set_pending(&self, proposals: u64) {
        self.pending.store(proposals, Ordering::Relaxed);
    }
}

/// This member's standing, for Status, health checks and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    pub leader: Option<MemberId>,
    pub term: Term,
    pub committed: Index,
    pub applied: Index,
    pub is_leader: bool,
    /// Leads, and everything that earlier leaders committed is applied here.
    pub is_settled: bool,
    /// Leaders seen since this process started.
    pub leader_changes: u64,
    /// Proposals in the log that are not committed yet.
    pub pending: u64,
}

/// Counts a proposal with its time when it ends, be it that nobody waits for it any more.
struct Timed {
    command: &'static str,
    begun: Stopwatch,
    /// Whether the cluster carried it out or refused it.
    is_decided: bool,
}

impl Timed {
    fn begin(command: &Admitted) -> Timed {
        Timed { command: command.name(), begun: Stopwatch::start(), is_decided: false }
    }

    /// Looks whether the answer is that of apply. The others say that nobody knows, or that the command got no place in the
    /// log.
    fn end(&mut self, answer: Answer) -> Answer {
        self.is_decided = !matches!(
            answer,
            Err(Refusal::TooManyRequests
                | Refusal::NoLeader
                | Refusal::LeaderChanged
                | Refusal::NotLeader
                | Refusal::ReconfigurationPending
                | Refusal::Timeout
                | Refusal::Stopped)
        );
        answer
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        metrics::get().latencies.requests.record(self.command, self.is_decided, self.begun.elapsed());
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    inbox: Arc<Inbox<Event>>,
    shared: Arc<Shared>,
}

impl Handle {
    pub fn new(inbox: Arc<Inbox<Event>>, shared: Arc<Shared>) -> Handle {
        Handle { inbox, shared }
    }

    /// Proposes the command; resolves when it is applied on this member. To be polled on a shard.
    ///
    /// A caller that gives up early has not undone anything: the command may still be applied.
    pub async fn propose(&self, command: Admitted) -> Answer {
        let mut timed = Timed::begin(&command);
        let pending = Pending::open()?;
        self.offer(self.proposal(command, pending.waiter()))?;
        timed.end(pending.await)
    }

    /// Does the same as [`Handle::propose`], for a thread outside the shards. Waits at most `patience`.
    pub fn propose_and_wait(&self, command: Admitted, patience: Duration) -> Answer {
        let mut timed = Timed::begin(&command);
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.offer(self.proposal(command, Waiter::Thread(sender)))?;
        timed.end(receiver.recv_timeout(patience).map_err(|_| Refusal::Timeout)?)
    }

    /// Proposes the command if this member still leads in `term` when it comes to that, and does not wait for what becomes
    /// of it. For what a leader decides by its own clock: a later leader has another.
    pub fn propose_in_term(&self, command: Admitted, term: Term) -> Result<(), Refusal> {
        let (_, data) = command.into_entry(0);
        self.offer(Event::ProposeInTerm { data, term })
    }

    /// Hands leadership to this member, or to the one that has come furthest. Waits until another leads.
    pub fn transfer_and_wait(&self, to: Option<MemberId>, patience: Duration) -> Answer {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.inbox.push(Event::Transfer { to, waiter: Waiter::Thread(sender) });
        receiver.recv_timeout(patience).map_err(|_| Refusal::TransferTimeout)?
    }

    /// Does the same as [`Handle::transfer_and_wait`], on a shard.
    pub async fn transfer(&self, to: MemberId) -> Result<(), Refusal> {
        let pending = Pending::open()?;
        self.offer(Event::Transfer { to: Some(to), waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    /// Resolves when this member has applied everything that anybody was told of before the call. To be polled on a shard.
    pub async fn read_barrier(&self) -> Result<(), Refusal> {
        if self.needs_no_barrier() {
            return Ok(());
        }
        let pending = answers::ask_together(|| {
            let consensus = self.clone();
            async move { consensus.confirm().await }
        })?;
        pending.await.map(drop)
    }

    /// Whether this member alone tells clients what is done, and all of that can be read. A lease is known to be gone while
    /// its keys are still being deleted.
    pub fn needs_no_barrier(&self) -> bool {
        self.shared.is_sole.load(Ordering::Acquire) && !self.shared.is_applying.load(Ordering::Acquire)
    }

    /// Does the same as [`Handle::read_barrier`], and always asks the raft thread: for whoever wants to know whether it works.
    pub async fn confirm(&self) -> Result<(), Refusal> {
        let pending = Pending::open()?;
        self.offer(Event::Read { waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    /// Does the same as [`Handle::confirm`], for a thread outside the shards. Waits at most `patience`.
    pub fn confirm_and_wait(&self, patience: Duration) -> Result<(), Refusal> {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.offer(Event::Read { waiter: Waiter::Thread(sender) })?;
        receiver.recv_timeout(patience).map_err(|_| Refusal::Timeout)?.map(|_| ())
    }

    /// Whether this learner has come far enough to vote; only the leader can tell. To be polled on a shard.
    ///
    /// # Errors
    /// `LearnerNotReady` when it has not, `NotLeader`, or `MemberNotFound`.
    pub async fn check_caught_up(&self, learner: MemberId) -> Result<(), Refusal> {
        let pending = Pending::open()?;
        self.offer(Event::CaughtUp { learner, waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    pub fn status(&self) -> RaftStatus {
        let leader = self.shared.leader.load(Ordering::Acquire);
        let applied = self.shared.applied();
        RaftStatus {
            leader: (leader != 0).then_some(MemberId(leader)),
            term: Term::new(self.shared.term.load(Ordering::Acquire)),
            // The raft thread tells of a commit at the end of its round; the apply thread may be done with it by then.
            committed: Index::new(self.shared.committed.load(Ordering::Acquire)).max(applied),
            applied,
            is_leader: self.shared.is_leader.load(Ordering::Acquire),
            is_settled: self.shared.is_settled.load(Ordering::Acquire),
            leader_changes: self.shared.leader_changes.load(Ordering::Relaxed),
            pending: self.shared.pending.load(Ordering::Relaxed),
        }
    }

    /// The store is durable up to this entry; the log may let go of its head.
    pub fn store_is_durable(&self, index: Index) {
        self.inbox.push(Event::StoreDurable { index });
    }

    fn proposal(&self, command: Admitted, waiter: Waiter) -> Event {
        let number = self.shared.numbers.fetch_add(1, Ordering::Relaxed);
        let (kind, data) = command.into_entry(number);
        Event::Propose(Proposal { payload: Payload { number, kind, data }, waiter })
    }

    fn offer(&self, event: Event) -> Result<(), Refusal> {
        let bytes = match &event {
            Event::Propose(proposal) => proposal.payload.data.len(),
            _ => 0,
        };
        self.inbox.offer(event, bytes).map_err(|_| Refusal::TooManyRequests)
    }
}
