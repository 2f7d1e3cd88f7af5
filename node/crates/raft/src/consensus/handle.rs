//! The interface to Raft for the rest of the server: proposals, linearizable reads, leadership transfer and status.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::inbox::Inbox;
use kuorum_base::metrics;
use kuorum_state::admission::Admitted;
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::{Level, MemberId};
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};

use crate::consensus::driver::DriverStatus;
use crate::consensus::event::RaftEvent;
use crate::consensus::pending::{self, PendingResult, Waiter};
use crate::consensus::proposals::{Proposal, ProposalPayload};

/// The Raft status in atomics. The raft and apply threads write it, and all threads read it.
#[derive(Default)]
pub struct SharedStatus {
    leader: AtomicU64,
    term: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    last_term: AtomicU64,
    last_index: AtomicU64,
    is_leader: AtomicBool,
    is_settled: AtomicBool,
    is_only_member: AtomicBool,
    is_applying: AtomicBool,
    leader_changes: AtomicU64,
    pending: AtomicU64,
    /// The applied feature level, at which proposals are encoded.
    level: AtomicU32,
    /// The next request id. It starts at a random value, so that two members almost never have the same id in flight.
    next_request_id: AtomicU64,
}

impl SharedStatus {
    /// `first_request_id` must be random.
    pub fn new(applied: Index, first_request_id: u64) -> Self {
        let (applied, next_request_id) = (AtomicU64::new(applied.get()), AtomicU64::new(first_request_id));
        Self { applied, next_request_id, ..Self::default() }
    }

    /// Returns whether leader or term changed.
    pub fn publish(&self, status: DriverStatus) -> bool {
        let leader = status.leader.map_or(0, |leader| leader.0);
        // Cleared first, so that no reader sees a stale true together with a later term.
        self.is_settled.fetch_and(status.is_settled, Ordering::AcqRel);
        let old_leader = self.leader.swap(leader, Ordering::AcqRel);
        let old_term = self.term.swap(status.term.get(), Ordering::AcqRel);
        self.committed.store(status.committed.get(), Ordering::Release);
        self.last_index.store(status.last_index.get(), Ordering::Release);
        self.last_term.store(status.last_term.get(), Ordering::Release);
        self.is_leader.store(status.is_leader, Ordering::Release);
        self.is_settled.store(status.is_settled, Ordering::Release);
        self.is_only_member.store(status.is_only_member, Ordering::Release);
        if old_leader != leader && leader != 0 {
            self.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        old_leader != leader || old_term != status.term.get()
    }

    /// Call before sending anything from which another member could answer its clients.
    pub(super) fn clear_only_member(&self) {
        self.is_only_member.store(false, Ordering::Release);
    }

    pub(crate) fn leads_in(&self, term: Term) -> bool {
        self.is_leader.load(Ordering::Acquire) && self.term.load(Ordering::Acquire) == term.get()
    }

    pub(super) fn set_committed(&self, index: Index) {
        self.committed.store(index.get(), Ordering::Release);
    }

    /// Call before entries change any state that clients can observe, even if only in memory.
    pub(crate) fn begin_apply(&self) {
        self.is_applying.store(true, Ordering::Release);
    }

    /// Publishes the applied index. Readers can see every entry up to it.
    pub(crate) fn set_applied(&self, index: Index) {
        let before = Index::new(self.applied.swap(index.get(), Ordering::AcqRel));
        assert!(before <= index, "entry {index} is applied after entry {before}");
        self.is_applying.store(false, Ordering::Release);
    }

    pub fn applied(&self) -> Index {
        Index::new(self.applied.load(Ordering::Acquire))
    }

    pub(crate) fn set_level(&self, level: Level) {
        self.level.store(level.0, Ordering::Release);
    }

    pub fn level(&self) -> Level {
        Level(self.level.load(Ordering::Acquire))
    }

    pub(crate) fn set_pending(&self, proposals: u64) {
        self.pending.store(proposals, Ordering::Relaxed);
    }
}

/// This member's Raft status, for the Status RPC, health checks and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    pub leader: Option<MemberId>,
    pub term: Term,
    pub committed: Index,
    pub applied: Index,
    /// The term and the index of the last entry in the log. Both are 0 until the raft thread has run.
    pub last_term: Term,
    pub last_index: Index,
    pub is_leader: bool,
    /// This member leads, and has applied everything that earlier leaders committed.
    pub is_settled: bool,
    /// Leaders seen since this process started.
    pub leader_changes: u64,
    /// Proposals in the log that are not committed yet.
    pub pending: u64,
}

/// Records a proposal's latency when it is dropped, even if its request was cancelled.
struct ProposalTimer {
    command: &'static str,
    begun: Stopwatch,
    /// Whether apply accepted or refused the proposal.
    is_decided: bool,
}

impl ProposalTimer {
    fn begin(command: &Admitted) -> Self {
        Self { command: command.name(), begun: Stopwatch::start(), is_decided: false }
    }

    /// Records whether the result came from apply. Other results mean that the outcome is unknown, or that the command
    /// was never appended.
    fn end(&mut self, result: ProposalResult) -> ProposalResult {
        self.is_decided = !matches!(
            result,
            Err(Refusal::TooManyRequests(_)
                | Refusal::NoLeader
                | Refusal::LeaderChanged
                | Refusal::NotLeader
                | Refusal::ReconfigurationPending
                | Refusal::Timeout
                | Refusal::Stopped)
        );
        result
    }
}

impl Drop for ProposalTimer {
    fn drop(&mut self) {
        metrics::get().latencies.requests.record(self.command, self.is_decided, self.begun.elapsed());
    }
}

/// A handle to the raft thread. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    inbox: Arc<Inbox<RaftEvent>>,
    shared: Arc<SharedStatus>,
}

impl RaftHandle {
    pub fn new(inbox: Arc<Inbox<RaftEvent>>, shared: Arc<SharedStatus>) -> Self {
        Self { inbox, shared }
    }

    /// Proposes the command, and resolves when this member has applied it. Poll it on an I/O worker.
    ///
    /// Dropping the future undoes nothing: the command may still be applied.
    pub async fn propose(&self, command: Admitted) -> ProposalResult {
        let mut timer = ProposalTimer::begin(&command);
        let pending = PendingResult::open()?;
        self.offer(self.proposal(command, pending.waiter()))?;
        timer.end(pending.await)
    }

    /// The blocking form of [`RaftHandle::propose`], for threads other than I/O workers. Waits at most `timeout`.
    pub fn propose_and_wait(&self, command: Admitted, timeout: Duration) -> ProposalResult {
        let mut timer = ProposalTimer::begin(&command);
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.offer(self.proposal(command, Waiter::Thread(sender)))?;
        timer.end(receiver.recv_timeout(timeout).map_err(|_| Refusal::Timeout)?)
    }

    /// Proposes the command only if this member still leads in `term`, and does not wait for the result. It serves
    /// decisions that a leader makes by its own clock, which a later leader does not share.
    pub fn propose_in_term(&self, command: Admitted, term: Term) -> Result<(), Refusal> {
        let (_, data) = command.at_level(self.shared.level()).into_entry(0);
        self.offer(RaftEvent::ProposeInTerm { data, term })
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter. Blocks until another member leads.
    pub fn transfer_and_wait(&self, to: Option<MemberId>, timeout: Duration) -> ProposalResult {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.inbox.push(RaftEvent::TransferLeader { to, waiter: Waiter::Thread(sender) });
        receiver.recv_timeout(timeout).map_err(|_| Refusal::TransferTimeout)?
    }

    /// The async form of [`RaftHandle::transfer_and_wait`], for I/O workers.
    pub async fn transfer(&self, to: MemberId) -> Result<(), Refusal> {
        let pending = PendingResult::open()?;
        self.offer(RaftEvent::TransferLeader { to: Some(to), waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    /// Resolves when this member has applied everything that any client saw before the call. Poll it on an I/O worker.
    pub async fn read_barrier(&self) -> Result<(), Refusal> {
        if self.needs_no_barrier() {
            return Ok(());
        }
        let pending = pending::coalesce(|| {
            let handle = self.clone();
            async move { handle.read_index().await }
        })?;
        pending.await.map(drop)
    }

    /// Whether this is the only member and no batch is being applied. During a batch, a lease can be seen as revoked
    /// while its keys are still being deleted.
    pub fn needs_no_barrier(&self) -> bool {
        self.shared.is_only_member.load(Ordering::Acquire) && !self.shared.is_applying.load(Ordering::Acquire)
    }

    /// Like [`RaftHandle::read_barrier`], but always goes through the raft thread, so it also shows that Raft works.
    pub async fn read_index(&self) -> Result<(), Refusal> {
        let pending = PendingResult::open()?;
        self.offer(RaftEvent::ReadIndex { waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    /// The blocking form of [`RaftHandle::read_index`], for threads other than I/O workers. Waits at most `timeout`.
    pub fn read_index_and_wait(&self, timeout: Duration) -> Result<(), Refusal> {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.offer(RaftEvent::ReadIndex { waiter: Waiter::Thread(sender) })?;
        receiver.recv_timeout(timeout).map_err(|_| Refusal::Timeout)?.map(|_| ())
    }

    /// Checks that this learner has caught up enough to be promoted. Only the leader knows that. Poll it on an I/O
    /// worker.
    ///
    /// # Errors
    /// `LearnerNotReady` when it has not, `NotLeader`, or `MemberNotFound`.
    pub async fn check_caught_up(&self, learner: MemberId) -> Result<(), Refusal> {
        let pending = PendingResult::open()?;
        self.offer(RaftEvent::CheckLearner { learner, waiter: pending.waiter() })?;
        pending.await.map(|_| ())
    }

    pub fn status(&self) -> RaftStatus {
        let leader = self.shared.leader.load(Ordering::Acquire);
        let applied = self.shared.applied();
        RaftStatus {
            leader: (leader != 0).then_some(MemberId(leader)),
            term: Term::new(self.shared.term.load(Ordering::Acquire)),
            // The raft thread publishes the commit index at the end of its round. The apply thread may be ahead by
            // then.
            committed: Index::new(self.shared.committed.load(Ordering::Acquire)).max(applied),
            applied,
            last_term: Term::new(self.shared.last_term.load(Ordering::Acquire)),
            last_index: Index::new(self.shared.last_index.load(Ordering::Acquire)),
            is_leader: self.shared.is_leader.load(Ordering::Acquire),
            is_settled: self.shared.is_settled.load(Ordering::Acquire),
            leader_changes: self.shared.leader_changes.load(Ordering::Relaxed),
            pending: self.shared.pending.load(Ordering::Relaxed),
        }
    }

    /// Reports that the store is durable up to this index, so the Raft log may be compacted.
    pub fn store_is_durable(&self, index: Index) {
        self.inbox.push(RaftEvent::StoreDurable { index });
    }

    fn proposal(&self, command: Admitted, waiter: Waiter) -> RaftEvent {
        let request_id = self.shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (kind, data) = command.at_level(self.shared.level()).into_entry(request_id);
        RaftEvent::Propose(Proposal { payload: ProposalPayload { request_id, kind, data }, waiter })
    }

    fn offer(&self, event: RaftEvent) -> Result<(), Refusal> {
        let bytes = match &event {
            RaftEvent::Propose(proposal) => proposal.payload.data.len(),
            _ => 0,
        };
        self.inbox.offer(event, bytes).map_err(|_| Refusal::TooManyRequests(Limit::Proposals))
    }
}
