//! The Raft driver: owns the raft-rs `RawNode`; events in, effects out.
//!
//! It is synchronous and free of I/O, clocks and randomness (the election jitter comes from a seed), so a simulated run
//! replays. Its callers are the runner and the simulation. [`super::proposals`] and [`super::read_index`] are parts of
//! it.
//!
//! Invariants:
//! - Votes and append responses are sent only once the WAL is synced. Heartbeats, reads and a leader's own appends wait
//!   for no disk, unless a sole voter has just elected itself.
//! - A leader whose disk stalls for an election timeout transfers leadership, because it could answer no client.
//! - The backlog of the WAL and of apply is bounded. Past the bound a leader refuses proposals, as etcd does, and a
//!   follower drops appends.
//! - Every waiter gets a result: applied, overwritten by another leader's entry, or timed out.
//! - raft-rs never gets a message that would make it panic.

mod elections;
mod membership;
mod messages;
mod shortcuts;
mod snapshots;
mod submissions;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use anyhow::{anyhow, bail};
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{EntryKind, HardState, Index, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, Ready, StateRole};
use slog::{Discard, Logger, o};

use self::elections::{ApplyProgress, EarlyElection, ElectionJitter, LeaderTransfer};
use self::messages::Contradictions;
use self::snapshots::{InflightSnapshot, PendingInstall};
use self::submissions::Submission;
use super::convert;
use crate::consensus::effects::{CommittedEntry, Effects, WalAppend};
use crate::consensus::event::RaftEvent;
use crate::consensus::memory_log::MemoryLog;
use crate::consensus::proposals::Proposals;
use crate::consensus::read_index::PendingReads;

/// Memory of the entries that wait for the WAL or for apply, including their overhead. Past it no more are accepted.
const UNAPPLIED_BYTES_MAX: u64 = 128 << 20;
/// Messages that may wait for a WAL sync. Past it they are dropped, as on a network.
const HELD_MESSAGES_MAX: usize = 4_096;
/// The ticks without an append after which the commit index gets an fsync of its own. A busy member never pays for
/// that.
const IDLE_COMMIT_TICKS: u64 = 3;
/// Payload of one append message (etcd: maxSizePerMsg). With raft-rs's default of 0, each entry would be its own
/// message.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Append messages in flight to one peer. Together they fit into its queue.
const INFLIGHT_MESSAGES_MAX: usize = 64;
/// Bytes of uncommitted proposals past which proposals are refused.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Bytes of committed entries in one `Ready`, so that no single one holds the whole backlog.
const COMMITTED_BYTES_MAX: u64 = 8 << 20;
/// The size of the Raft log past which the store is synced and the log is compacted early.
const LOG_BYTES_MAX: u64 = 128 << 20;
/// The size up to which applied entries stay in memory: a new leader may need them. For a member that lacks them they
/// stay up to the second size. Past that they are read from the WAL.
const KEPT_BYTES_MAX: u64 = 4 << 20;
const RETAINED_BYTES_MAX: u64 = 64 << 20;
/// While the log exceeds [`LOG_BYTES_MAX`], it is compacted after this many applied entries, or this much growth.
const LARGE_LOG_ENTRIES: u64 = 1_000;
const LARGE_LOG_STEP_BYTES: u64 = LOG_BYTES_MAX / 4;
/// The time after which an unanswered ReadIndex request is retried (etcd: 500 ms).
const READ_RETRY_MS: u64 = 500;

/// Ticks after which a removed leader transfers leadership. The others need a round or two to apply the removal.
const LEAVE_AFTER_TICKS: u64 = 2;
/// Ticks that a starting member waits for a leader before it campaigns (etcd: --initial-election-tick-advance).
const FIRST_ELECTION_TICKS: u64 = 2;

/// The configuration and start state of the driver.
pub struct DriverOptions {
    pub member_id: MemberId,
    pub tick_ms: u64,
    pub election_ticks: u64,
    pub pre_vote: bool,
    /// Whether the first election need not wait a whole election timeout.
    pub early_first_election: bool,
    /// Applied entries after which the store is synced and the Raft log is compacted.
    pub snapshot_entries: u64,
    /// Entries that a log compaction keeps for members that lag a little.
    pub catch_up_entries: u64,
    /// The store's applied index.
    pub applied: Index,
    /// Differs from every earlier run of this member, so that ReadIndex contexts never repeat.
    pub boot_nonce: u64,
    /// The seed of the election jitter.
    pub seed: u64,
    /// The wall-clock time at the start, in Unix milliseconds. It only serves to detect impossible terms.
    pub started_unix_ms: u64,
}

pub struct RaftDriver {
    node: RawNode<MemoryLog>,
    options: DriverOptions,
    now_ticks: u64,
    proposals: Proposals,
    reads: PendingReads,
    appends: InflightAppends,
    jitter: ElectionJitter,
    early_election: EarlyElection,
    contradictions: Contradictions,
    transfer: Option<LeaderTransfer>,
    /// Term, leader and role at the last check.
    last_role: (Term, Option<MemberId>, StateRole),
    /// The applied index at which a log compaction was last requested, so that it is requested once.
    compaction_requested: Index,
    /// The log's size at that time, or less if it has shrunk since.
    compaction_log_bytes: u64,
    /// The index of the last log compaction's snapshot mark.
    marked: Index,
    /// The index of the last entry handed to apply. Raft's own commit index runs ahead of it.
    dispatched: Index,
    apply_progress: ApplyProgress,
    /// The last tick at which the apply backlog was within its bound.
    short_backlog_ticks: u64,
    /// The ConfChanges that were handed to apply and are not reported back yet, in index order. Bounded by the apply
    /// backlog.
    reconfigurations: VecDeque<Index>,
    /// A ConfChange and the entries after it. They wait until the WAL has a commit index that covers the ConfChange.
    withheld: Option<WithheldEntries>,
    /// The tick at which this member found that it leads a cluster that has removed it.
    removed_ticks: Option<u64>,
    /// The Raft snapshot that is being installed.
    installing: Option<PendingInstall>,
    /// The index of the last accepted Raft snapshot. Its configuration already includes earlier ConfChanges.
    installed: Index,
    /// The last log index at the last ConfChange. Other members may have the entries up to it.
    shared_until: Index,
    /// The tick at which each member was last active.
    last_active: BTreeMap<u64, u64>,
    /// Raft snapshots in flight, by receiver. The log is retained from their index on.
    sending: BTreeMap<MemberId, InflightSnapshot>,
    /// [`RETAINED_BYTES_MAX`], and less in tests.
    retained_bytes_max: u64,
    effects: Effects,
}

/// The state of appends in flight: to the WAL, and to members in the probe state.
#[derive(Default)]
struct InflightAppends {
    /// The last probe of each such member.
    probes: BTreeMap<u64, SentProbe>,
    /// The WAL appends in flight.
    outstanding: VecDeque<OutstandingAppend>,
    held_messages: VecDeque<HeldMessage>,
    /// The append that persists the term in which this member, the sole voter, elected itself. No message is sent
    /// before it: after a crash the member would lead the same term again, with other entries.
    self_elected: Option<u64>,
    commit_unsaved: Option<UnsavedCommit>,
}

#[derive(Clone, Copy, PartialEq)]
struct SentProbe {
    /// The index before its entries.
    index: u64,
    sent_ticks: u64,
}

struct OutstandingAppend {
    number: u64,
    since_ticks: u64,
}

/// A message that waits until the WAL append with this number is persisted.
struct HeldMessage {
    number: u64,
    message: Message,
}

/// A commit index that no append has carried yet.
struct UnsavedCommit {
    hard_state: HardState,
    /// The number of its Ready, which no append has used.
    number: u64,
    since_ticks: u64,
}

impl InflightAppends {
    fn take_commit(&mut self) -> Option<HardState> {
        self.commit_unsaved.take().map(|unsaved| unsaved.hard_state)
    }

    /// Holds a message back until this append is persisted.
    fn hold_back(&mut self, number: u64, message: Message) {
        if self.held_messages.len() < HELD_MESSAGES_MAX {
            self.held_messages.push_back(HeldMessage { number, message });
        }
    }
}

/// Committed entries that are kept secret until their commit index is in the WAL. Once a removal takes effect, the
/// removed member may be gone for good. A member that restarted and had forgotten the commit would wait for its vote.
struct WithheldEntries {
    /// The index of the ConfChange.
    index: Index,
    /// The number of the append that persists the commit index.
    number: u64,
    /// The ConfChange and the entries that follow it.
    committed: Vec<CommittedEntry>,
}

/// The Raft state that the raft thread publishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DriverStatus {
    pub leader: Option<MemberId>,
    pub term: Term,
    pub committed: Index,
    /// The term and the index of the last entry in the log.
    pub last_term: Term,
    pub last_index: Index,
    pub is_leader: bool,
    /// This member leads, and has applied everything that earlier leaders committed.
    pub is_settled: bool,
    /// This is the only member, and it has applied every entry that a former member may have shown to a client.
    pub is_only_member: bool,
}

fn ticks_to_usize(ticks: u64) -> usize {
    usize::try_from(ticks).expect("a tick count fits in memory")
}

fn raft_config(options: &DriverOptions) -> Config {
    Config {
        id: options.member_id.0,
        election_tick: ticks_to_usize(options.election_ticks),
        heartbeat_tick: 1,
        applied: options.applied.get(),
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        check_quorum: true,
        pre_vote: options.pre_vote,
        batch_append: true,
        read_only_option: ReadOnlyOption::Safe,
        ..Config::default()
    }
}

impl RaftDriver {
    /// Makes a driver over the recovered log.
    ///
    /// # Errors
    /// If the log, the commit index and the applied index contradict each other.
    pub fn new(tail: MemoryLog, options: DriverOptions) -> anyhow::Result<Self> {
        if options.applied > tail.last() || options.applied.next() < tail.first() {
            bail!(
                "the store has applied entry {} but the log holds entries {} to {}: the WAL and the store do not \
                 belong together",
                options.applied,
                tail.first(),
                tail.last()
            );
        }
        let committed = tail.committed();
        if committed < options.applied || committed > tail.last() {
            bail!(
                "the log's commit index {committed} lies outside {} to {}, the applied index and the log's last entry",
                options.applied,
                tail.last()
            );
        }
        let config = raft_config(&options);
        let applied = options.applied;
        let alone = tail.conf_state().get_voters() == [options.member_id.0];
        let mut node = RawNode::new(&config, tail, &Logger::root(Discard, o!())).map_err(|error| anyhow!("{error}"))?;
        if alone {
            // A sole voter need not wait for an election timeout.
            node.campaign().map_err(|error| anyhow!("{error}"))?;
        } else if options.early_first_election && options.pre_vote {
            // Harmless if there is a leader: members that hear from it grant no pre-vote.
            node.raft.election_elapsed = ticks_to_usize(options.election_ticks.saturating_sub(FIRST_ELECTION_TICKS));
        }
        node.mut_store().set_applied(options.applied);
        let jitter = ElectionJitter::new(options.seed);
        let mut driver = Self {
            node,
            options,
            now_ticks: 0,
            short_backlog_ticks: 0,
            proposals: Proposals::default(),
            reads: PendingReads::default(),
            appends: InflightAppends::default(),
            jitter,
            early_election: EarlyElection::default(),
            contradictions: Contradictions::default(),
            transfer: None,
            last_role: (Term::new(0), None, StateRole::Follower),
            compaction_requested: applied,
            compaction_log_bytes: 0,
            marked: Index::new(0),
            dispatched: applied,
            apply_progress: ApplyProgress::new(applied),
            reconfigurations: VecDeque::new(),
            withheld: None,
            removed_ticks: None,
            installing: None,
            installed: Index::new(0),
            shared_until: Index::new(0),
            last_active: BTreeMap::new(),
            sending: BTreeMap::new(),
            retained_bytes_max: RETAINED_BYTES_MAX,
            effects: Effects::default(),
        };
        driver.draw_election_timeout();
        Ok(driver)
    }

    /// Advances time by one tick: elections, heartbeats and timeouts.
    pub(crate) fn tick(&mut self) {
        self.now_ticks += 1;
        if !self.has_long_backlog() {
            self.short_backlog_ticks = self.now_ticks;
        }
        if !self.is_leader() && !self.can_campaign() {
            self.node.raft.election_elapsed = 0;
        }
        // Raft resets `recent_active` at every quorum check, so it is recorded here.
        let last_active = self.node.raft.prs().iter().filter(|(_, progress)| progress.recent_active);
        self.last_active.extend(last_active.map(|(id, _)| (*id, self.now_ticks)));
        self.node.tick();
        self.draw_election_timeout();
        self.campaign_if_due();
        self.proposals.expire(self.now_ticks, &mut self.effects);
        self.reads.expire(self.now_ticks, self.node.raft.leader_id != 0, &mut self.effects);
        self.request_read_index();
        self.transfer_if_stalled();
        self.leave_if_removed();
        self.submit_held();
        if let Some(late) = self.transfer.take_if(|transfer| transfer.expires_ticks <= self.now_ticks) {
            self.effects.results.push((late.waiter, Err(Refusal::TransferTimeout)));
        }
    }

    /// Handles one round of events. `applied` is the apply thread's applied index.
    pub(crate) fn handle(&mut self, events: &mut Vec<RaftEvent>, applied: Index) {
        let mut submissions = Vec::new();
        for event in events.drain(..) {
            match event {
                RaftEvent::Propose(proposal) => {
                    submissions.push(Submission::Local(proposal, self.now_ticks + self.request_ticks()))
                }
                RaftEvent::ProposeInTerm { data, term } => {
                    if self.is_leader() && self.term() == term {
                        submissions.push(Submission::Internal(data));
                    }
                }
                RaftEvent::Forwarded { from, entries } => {
                    submissions.extend(entries.into_iter().map(|payload| Submission::Forwarded { from, payload }));
                }
                RaftEvent::Placed(placement) => self.placed(&placement),
                RaftEvent::ReadIndex { waiter } => self.reads.add(waiter, self.now_ticks + self.request_ticks()),
                RaftEvent::Persisted { number } => self.persisted(number),
                RaftEvent::StoreDurable { index } => self.compact_log(index),
                RaftEvent::Withhold { index } => self.node.mut_store().withheld = Some(index),
                RaftEvent::Message(message) => self.step(*message),
                RaftEvent::EntriesFetched(entries) => self.entries_fetched(entries),
                RaftEvent::SnapshotReady { to, mark } => self.node.mut_store().offer_snapshot(to, mark),
                RaftEvent::SnapshotSent { to, arrived } => self.snapshot_sent(to, arrived),
                RaftEvent::SnapshotReceived { from, term, mark } => self.snapshot_arrived(from, term, &mark),
                RaftEvent::SnapshotInstalled { index } => self.finish_install(index),
                RaftEvent::PeerConnected { member } => self.peer_connected(member),
                RaftEvent::PeerUnreachable { member } => self.node.report_unreachable(member.0),
                RaftEvent::PeerExited { member } => self.peer_exited(member),
                RaftEvent::TransferLeader { to, waiter } => self.transfer_leader(to, waiter),
                RaftEvent::Reconfigured { index, reconfiguration, waiter, result } => {
                    self.reconfigure(index, reconfiguration);
                    self.effects.results.push((waiter, result));
                }
                RaftEvent::CheckLearner { learner, waiter } => {
                    let result = self.check_caught_up(learner);
                    self.effects.results.push((waiter, result));
                }
                RaftEvent::Stop => self.refuse_all(&Refusal::Stopped),
            }
        }
        self.advance_applied(applied);
        self.evict_applied();
        self.propose(submissions);
        self.request_read_index();
    }

    /// Returns the pending effects. The caller repeats this until executing them no longer changes the driver.
    pub(crate) fn effects(&mut self) -> Effects {
        loop {
            while self.node.has_ready() {
                let ready = self.node.ready();
                self.handle_ready(ready);
            }
            self.check_leader_change();
            self.request_read_index();
            if !self.node.has_ready() {
                break;
            }
        }
        self.effects.snapshots_wanted.extend(self.node.store().take_wanted());
        self.effects.wal_read = self.node.mut_store().next_read();
        std::mem::take(&mut self.effects)
    }

    /// The number of local proposals that are in the log and not committed yet.
    pub(crate) fn pending(&self) -> u64 {
        self.proposals.pending()
    }

    pub fn status(&self) -> DriverStatus {
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        // An entry of its own term follows all entries of earlier leaders.
        let is_settled = is_leader && raft.raft_log.term(raft.raft_log.applied).is_ok_and(|term| term == raft.term);
        DriverStatus {
            leader: self.leader(),
            term: self.term(),
            committed: Index::new(raft.raft_log.committed),
            last_term: Term::new(raft.raft_log.last_term()),
            last_index: Index::new(raft.raft_log.last_index()),
            is_leader,
            is_settled,
            is_only_member: is_settled
                && self.is_sole_voter()
                && self.node.store().conf_state().get_learners().is_empty()
                && self.applied() >= self.shared_until,
        }
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.node.store().conf_state().get_voters() == [self.options.member_id.0]
    }

    /// Raft's voters and learners, sorted. `None` while a ConfChange or a snapshot is still being applied.
    #[cfg(any(test, feature = "testing"))]
    pub fn voters_and_learners(&self) -> Option<(Vec<u64>, Vec<u64>)> {
        let conf_state = self.node.store().conf_state();
        let sorted = |ids: &[u64]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        };
        let is_current = self.reconfigurations.is_empty() && self.installing.is_none();
        is_current.then(|| (sorted(conf_state.get_voters()), sorted(conf_state.get_learners())))
    }

    /// The newest commit index no append has carried, for a last write before a clean stop.
    pub(crate) fn unsaved_commit(&mut self) -> Option<HardState> {
        // While a snapshot is being installed, the WAL does not reach that index yet.
        self.appends.take_commit().filter(|_| self.installing.is_none())
    }

    /// Writes the commit index once the log is idle. Raft does not need that. But after a crash, a majority that was
    /// rolled back could overwrite the last acknowledged entries here unnoticed. A sole voter has no such majority.
    pub(crate) fn save_idle_commit(&mut self) {
        let is_due = |unsaved: &UnsavedCommit| self.now_ticks - unsaved.since_ticks >= IDLE_COMMIT_TICKS;
        if let Some(unsaved) = self.appends.commit_unsaved.as_ref().filter(|unsaved| is_due(unsaved))
            && !self.is_sole_voter()
        {
            self.append(unsaved.number, true, &[], None);
        }
    }

    /// Whether enough was applied since the last log compaction that the store should be synced now. Returns true once.
    /// The reply is [`RaftEvent::StoreDurable`].
    pub(crate) fn wants_store_sync(&mut self, applied: Index) -> bool {
        // The log may stay above the bound for lagging members, so not every entry triggers another request.
        let log_bytes = self.node.store().log_bytes();
        let is_large = log_bytes > LOG_BYTES_MAX;
        self.compaction_log_bytes = self.compaction_log_bytes.min(log_bytes);
        let grew = log_bytes - self.compaction_log_bytes > LARGE_LOG_STEP_BYTES;
        let snapshot_entries = self.options.snapshot_entries;
        let step = if is_large { snapshot_entries.min(LARGE_LOG_ENTRIES) } else { snapshot_entries };
        let due =
            applied >= self.compaction_requested + step || (is_large && grew && applied > self.compaction_requested);
        if due {
            self.compaction_requested = applied;
            self.compaction_log_bytes = log_bytes;
        }
        due
    }

    /// The request timeout: five seconds and two election timeouts, as in etcd.
    fn request_ticks(&self) -> u64 {
        5_000 / self.options.tick_ms + 2 * self.options.election_ticks
    }

    fn term(&self) -> Term {
        Term::new(self.node.raft.term)
    }

    /// The applied index as Raft knows it.
    fn applied(&self) -> Index {
        Index::new(self.node.raft.raft_log.applied)
    }

    fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<MemberId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(MemberId(leader))
    }

    /// The leader, unless it is this member.
    fn other_leader(&self) -> Option<MemberId> {
        self.leader().filter(|leader| *leader != self.options.member_id)
    }

    /// Reports the applied index to Raft, but not past a ConfChange that Raft has not applied. Otherwise it might
    /// accept another ConfChange, or campaign with a stale configuration.
    fn advance_applied(&mut self, applied: Index) {
        self.node.mut_store().set_applied(applied);
        // A snapshot is installed shortly before the WAL records it.
        let applied = applied.min(Index::new(self.node.raft.raft_log.persisted));
        let applied = self.reconfigurations.front().map_or(applied, |index| applied.min(*index - 1));
        if applied > self.applied() {
            self.node.advance_apply_to(applied.get());
        }
    }

    /// Whether ReadIndex is safe here. With a single voter raft-rs skips the quorum check. If this member is a removed
    /// leader, that voter is another member, which may lead already.
    fn may_confirm_reads(&self) -> bool {
        self.node.raft.promotable() || self.node.store().conf_state().get_voters().len() > 1
    }

    fn request_read_index(&mut self) {
        let raft = &self.node.raft;
        let can_request = if self.is_leader() {
            raft.commit_to_current_term() && self.may_confirm_reads()
        } else {
            raft.leader_id != 0
        };
        if !can_request {
            return;
        }
        let retry_ticks = self.now_ticks + (READ_RETRY_MS / self.options.tick_ms).max(1);
        let Some(counter) = self.reads.begin(self.is_sole_voter(), retry_ticks) else { return };
        let context = [self.options.member_id.0, self.options.boot_nonce, counter];
        self.node.read_index(context.iter().flat_map(|part| part.to_be_bytes()).collect());
    }

    /// After a change of term, leader or role: restarts reads, completes a leadership transfer, and submits held
    /// proposals.
    fn check_leader_change(&mut self) {
        let now = (self.term(), self.leader(), self.node.raft.state);
        if now == self.last_role {
            return;
        }
        self.last_role = now;
        if self.is_leader() {
            // All members may be busy with the same large delete. Each then leads for a while, not for just one tick.
            self.apply_progress.reset(self.now_ticks);
        }
        self.reads.restart();
        if self.other_leader().is_some()
            && let Some(done) = self.transfer.take()
        {
            self.effects.results.push((done.waiter, Ok(Reply::Empty)));
        }
        self.submit_held();
    }

    fn handle_ready(&mut self, mut ready: Ready) {
        // Read states are handled after this Ready's commits: entry i must reach apply before a read at index i.
        let read_states = ready.take_read_states();
        let mark = (!ready.snapshot().is_empty()).then(|| convert::from_snapshot(ready.snapshot()));
        if let Some(mark) = &mark {
            self.node.mut_store().restore(mark);
        }
        let entries = ready.take_entries();
        self.node.mut_store().append(&entries);
        let hard_state = ready.hs().map(convert::from_hard_state);
        if let Some(state) = ready.hs() {
            if self.is_leader() && Term::new(state.term) > self.node.store().saved_term() {
                self.appends.self_elected = Some(ready.number());
            }
            let state = state.clone();
            self.node.mut_store().set_hard_state(state);
        }
        let committed = ready.take_committed_entries();
        let change = committed.iter().find(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let change = change.map(|entry| Index::new(entry.index));
        let (number, must_sync) = (ready.number(), ready.must_sync() || change.is_some());
        if let Some(index) = change {
            self.withheld.get_or_insert(WithheldEntries { index, number, committed: Vec::new() }).number = number;
        }
        self.commit(committed);
        let messages = ready.take_messages().into_iter().map(|message| self.repair_append(message)).collect();
        self.send(messages);
        // These include the messages of a leader that was deposed in this round.
        let persisted =
            ready.take_persisted_messages().into_iter().map(|message| self.repair_append(message)).collect();
        if let Some(mark) = mark {
            self.install(number, mark, &entries, hard_state);
            self.node.advance_append_async(ready);
        } else {
            self.node.advance_append_async(ready);
            self.append(number, must_sync, &entries, hard_state);
        }
        self.send_persisted(persisted);
        self.reads.complete(read_states, &mut self.effects);
        self.refuse_reads_if_stalled();
    }

    /// Repairs the index and log term of an append. raft-rs 0.7 batches entries into a queued append, and checks
    /// continuity only if that append has entries (`try_batching`). So an empty append that announced a commit can get
    /// entries from another position, just after the follower has rejected an append. No member accepts the result.
    fn repair_append(&self, mut message: Message) -> Message {
        let Some(first) = message.entries.first().map(|entry| entry.index) else { return message };
        if message.get_msg_type() != MessageType::MsgAppend || message.index + 1 == first {
            return message;
        }
        match self.node.raft.raft_log.term(first - 1) {
            Ok(term) if term > 0 || first == 1 => (message.index, message.log_term) = (first - 1, term),
            // The entry was compacted meanwhile, so raft-rs returns term 0. The append was correct while it was empty.
            Ok(_) | Err(_) => message.entries.clear(),
        }
        message
    }

    /// Sends raft-rs's persisted messages. Those that assert a vote or log contents wait for all outstanding WAL
    /// appends.
    fn send_persisted(&mut self, messages: Vec<Message>) {
        let after = self.appends.outstanding.back().map(|append| append.number);
        for message in messages {
            // This member stopped leading in this very round, so its snapshot is not sent.
            if message.get_msg_type() == MessageType::MsgSnapshot {
                continue;
            }
            match after {
                Some(number) if needs_sync(message.get_msg_type()) => self.appends.hold_back(number, message),
                _ => self.effects.messages.push(message),
            }
        }
    }

    fn append(&mut self, number: u64, must_sync: bool, entries: &[Entry], hard_state: Option<HardState>) {
        if !must_sync {
            if let Some(hard_state) = hard_state {
                self.appends.commit_unsaved = Some(UnsavedCommit { hard_state, number, since_ticks: self.now_ticks });
            }
            // Nothing to write. Raft still needs the persist notification, in order. A later one covers this one.
            if self.appends.outstanding.is_empty() {
                self.node.on_persist_ready(number);
            }
            return;
        }
        self.appends.outstanding.push_back(OutstandingAppend { number, since_ticks: self.now_ticks });
        let hard_state = hard_state.or(self.appends.take_commit());
        let entries = entries.iter().map(convert::from_entry).collect();
        let append = WalAppend { number, mark: None, entries, hard_state, sync: true };
        match &mut self.installing {
            Some(installing) => installing.appends.push(append),
            None => self.effects.appends.push(append),
        }
    }

    fn persisted(&mut self, number: u64) {
        let (dispatched, last) = (self.dispatched, self.node.store().last());
        assert!(dispatched <= last, "entry {dispatched} is handed to apply, and the log ends at entry {last}");
        while self.appends.outstanding.pop_front_if(|append| append.number <= number).is_some() {}
        self.appends.self_elected.take_if(|first| *first <= number);
        self.node.on_persist_ready(number);
        if let Some(written) = self.withheld.take_if(|withheld| withheld.number <= number) {
            self.effects.committed.extend(written.committed);
            // The followers have the ConfChange in their logs, but no message has told them that it is committed.
            self.node.ping();
        }
        while let Some(held) = self.appends.held_messages.pop_front_if(|held| held.number <= number) {
            self.effects.messages.push(held.message);
        }
    }

    fn commit(&mut self, entries: Vec<Entry>) {
        if let Some(first) = entries.first() {
            let (first, last) = (Index::new(first.index), self.dispatched);
            assert!(first == last.next(), "entry {first} is committed, and entry {last} was the last before it");
        }
        for entry in entries {
            let entry = convert::from_entry(&entry);
            self.dispatched = entry.index;
            if entry.term == self.term() {
                self.reads.record_commit(entry.term);
            }
            if entry.kind != EntryKind::Normal {
                self.reconfigurations.push_back(entry.index);
            }
            let waiter = self.proposals.waiter_of(&entry, &mut self.effects);
            let committed = CommittedEntry { entry, waiter };
            match &mut self.installing {
                Some(installing) => installing.committed.push(committed),
                None => self.dispatch(committed),
            }
        }
    }

    fn dispatch(&mut self, committed: CommittedEntry) {
        match &mut self.withheld {
            Some(withheld) if committed.entry.index >= withheld.index => withheld.committed.push(committed),
            Some(_) | None => self.effects.committed.push(committed),
        }
    }

    fn refuse_all(&mut self, refusal: &Refusal) {
        let waiters = self.proposals.drain().into_iter().chain(self.reads.drain());
        let waiters = waiters.chain(self.transfer.take().map(|transfer| transfer.waiter));
        self.effects.results.extend(waiters.map(|waiter| (waiter, Err(refusal.clone()))));
    }
}

/// Whether a message asserts the sender's log contents or vote, which must survive a crash.
fn needs_sync(kind: MessageType) -> bool {
    if kind == MessageType::MsgRequestVoteResponse && is_enabled(Failpoint::VoteWithoutFsync) {
        return false;
    }
    !matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}
