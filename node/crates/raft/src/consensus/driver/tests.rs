//! Tests the driver as its runner sees it. No other member runs: the tests make their messages.

use bytes::Bytes;
use crossbeam_channel::{Receiver, bounded};
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::{MemberChange, MemberId, Reconfiguration};
use kuorum_state::command::Command;
use kuorum_state::limit::Limit;
use kuorum_wal::{EntryKind, LogEntry, SnapshotMark};

use super::submissions::{BACKLOG_ENTRIES_MAX, BACKLOG_MS_MAX};
use super::*;
use crate::consensus::memory_log::EntryId;
use kuorum_proto::etcdserverpb::PutRequest;

use crate::consensus::effects::{ForwardBatch, LogCompaction, SendSnapshot};
use crate::consensus::evicted::WalReadRequest;
use crate::consensus::pending::Waiter;
use crate::consensus::proposals::{Declined, EntryPosition, Placement, Proposal, ProposalPayload};

mod shortcuts;

const ME: u64 = 1;
const TICK_MS: u64 = 100;
const REQUEST_TICKS: u64 = 5_000 / TICK_MS + 20;

fn options(applied: u64) -> DriverOptions {
    DriverOptions {
        member_id: MemberId(ME),
        tick_ms: TICK_MS,
        election_ticks: 10,
        pre_vote: false,
        snapshot_entries: 100,
        catch_up_entries: 10,
        applied: Index::new(applied),
        boot_nonce: 42,
        early_first_election: false,
        seed: 1,
        started_unix_ms: 0,
    }
}

fn entry(index: u64, term: u64, data: impl Into<Bytes>) -> LogEntry {
    LogEntry { term: Term::new(term), index: Index::new(index), kind: EntryKind::Normal, data: data.into() }
}

fn position(index: u64, term: u64) -> EntryPosition {
    EntryPosition { index: Index::new(index), term: Term::new(term) }
}

fn entry_id(index: u64, term: u64) -> EntryId {
    EntryId { index: Index::new(index), term: Term::new(term) }
}

/// A tail after the entry `before`.
fn tail_after(before: EntryId, commit: u64, voters: &[u64], learners: &[u64]) -> MemoryLog {
    let hard_state = kuorum_wal::HardState { term: Term::new(1), vote: ME, commit: Index::new(commit) };
    MemoryLog::new(before, &hard_state, voters, learners)
}

/// A tail after entry `before` of term 1 that holds `count` entries of term 1.
fn tail(before: u64, count: u64, commit: u64, voters: &[u64]) -> MemoryLog {
    let term_before = u64::from(before > 0);
    let mut tail = tail_after(entry_id(before, term_before), commit, voters, &[]);
    tail.extend((before + 1..=before + count).map(|index| entry(index, 1, "old")).collect());
    tail
}

/// A driver with a fake WAL and a fake apply thread, which the test steps.
struct DriverHarness {
    driver: RaftDriver,
    unpersisted: VecDeque<u64>,
    committed: Vec<CommittedEntry>,
    reads: Vec<(Index, Waiter)>,
    reads_failed: u64,
    proposals_failed: u64,
    compaction: Option<LogCompaction>,
    messages: Vec<Message>,
    forwards: Vec<ForwardBatch>,
    placements: Vec<(MemberId, Placement)>,
    marks: Vec<SnapshotMark>,
    snapshot_wanted: bool,
    snapshot: Option<SendSnapshot>,
    wal_read: Option<WalReadRequest>,
    install: Option<Index>,
    fatal: Option<String>,
    warnings: Vec<String>,
    applied: Index,
    /// The request id of the last proposal.
    number: u64,
}

/// A command with this request id.
fn put(number: u64) -> Bytes {
    let request = PutRequest { key: "k".into(), ..PutRequest::default() };
    Command::Put(request).encode(number, kuorum_state::command::AdmissionStamp::default())
}

fn command(request_id: u64) -> ProposalPayload {
    ProposalPayload { request_id, kind: EntryKind::Normal, data: put(request_id) }
}

impl DriverHarness {
    fn new(tail: MemoryLog, applied: u64) -> Self {
        let driver = RaftDriver::new(tail, options(applied)).unwrap();
        let mut harness = Self {
            driver,
            unpersisted: VecDeque::new(),
            committed: Vec::new(),
            reads: Vec::new(),
            reads_failed: 0,
            proposals_failed: 0,
            compaction: None,
            messages: Vec::new(),
            forwards: Vec::new(),
            placements: Vec::new(),
            marks: Vec::new(),
            snapshot_wanted: false,
            snapshot: None,
            wal_read: None,
            install: None,
            fatal: None,
            warnings: Vec::new(),
            applied: Index::new(applied),
            number: 0,
        };
        harness.execute();
        harness
    }

    /// A sole voter that leads and has applied the empty entry of its term.
    fn leading() -> Self {
        let mut harness = Self::new(tail(0, 0, 0, &[ME]), 0);
        harness.write();
        harness.apply();
        harness
    }

    fn handle(&mut self, event: RaftEvent) {
        self.driver.handle(&mut vec![event], self.applied);
        self.execute();
    }

    fn tick(&mut self, count: u64) {
        for _ in 0..count {
            self.driver.tick();
            self.execute();
        }
    }

    fn execute(&mut self) {
        let effects = self.driver.effects();
        self.fatal = effects.fatal.or(self.fatal.take());
        self.warnings.extend(effects.warnings);
        for (waiter, answer) in effects.results {
            answer_to(&waiter, answer);
        }
        self.unpersisted.extend(effects.appends.iter().map(|append| append.number));
        self.marks.extend(effects.appends.into_iter().filter_map(|append| append.mark));
        self.snapshot_wanted |= !effects.snapshots_wanted.is_empty();
        self.snapshot = effects.snapshots.last().cloned().or(self.snapshot.take());
        self.wal_read = effects.wal_read.or(self.wal_read.take());
        self.install = effects.install.or(self.install.take());
        self.committed.extend(effects.committed);
        self.reads.extend(effects.reads);
        self.reads_failed += effects.reads_failed;
        self.proposals_failed += effects.proposals_failed;
        self.compaction = effects.compaction.or(self.compaction.take());
        self.messages.extend(effects.messages);
        self.forwards.extend(effects.forwards);
        self.placements.extend(effects.placements);
    }

    /// Persists all outstanding appends, and those that result.
    fn write(&mut self) {
        while let Some(number) = self.unpersisted.pop_front() {
            self.handle(RaftEvent::Persisted { number });
        }
    }

    /// Applies the committed entries, responds, and returns their indexes.
    fn apply(&mut self) -> Vec<u64> {
        let committed = std::mem::take(&mut self.committed);
        for CommittedEntry { entry, waiter } in &committed {
            assert_eq!(entry.index, self.applied.next());
            self.applied = entry.index;
            answer_to(waiter, Ok(Reply::Empty));
        }
        self.driver.handle(&mut Vec::new(), self.applied);
        self.execute();
        committed.iter().map(|committed| committed.entry.index.get()).collect()
    }

    fn propose(&mut self) -> Receiver<ProposalResult> {
        let (sender, receiver) = bounded(1);
        self.number += 1;
        let payload = command(self.number);
        self.handle(RaftEvent::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        receiver
    }

    fn propose_change(&mut self, change: &MemberChange) -> Receiver<ProposalResult> {
        let (sender, receiver) = bounded(1);
        self.number += 1;
        let payload =
            ProposalPayload { request_id: self.number, kind: EntryKind::ConfChange, data: change.encode(self.number) };
        self.handle(RaftEvent::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        receiver
    }

    /// Persists the commit of a ConfChange, and applies all committed entries. The last is the ConfChange, with this
    /// effect.
    fn apply_change(&mut self, reconfiguration: Reconfiguration) {
        self.write();
        let CommittedEntry { entry, waiter } = self.committed.pop().unwrap();
        assert_eq!(entry.kind, EntryKind::ConfChange);
        self.apply();
        self.applied = entry.index;
        let answer = Ok(Reply::Empty);
        self.handle(RaftEvent::Reconfigured { index: entry.index, reconfiguration, waiter, result: answer });
    }

    fn term(&self) -> u64 {
        self.driver.status().term.get()
    }

    fn voters(&self) -> Vec<u64> {
        self.driver.node.store().conf_state().get_voters().to_vec()
    }

    fn read(&mut self) -> Receiver<ProposalResult> {
        let (sender, receiver) = bounded(1);
        self.handle(RaftEvent::ReadIndex { waiter: Waiter::Thread(sender) });
        receiver
    }

    /// A message from another member.
    fn step(&mut self, kind: MessageType, from: u64, change: impl FnOnce(&mut Message)) {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to) = (from, ME);
        message.term = self.driver.node.raft.term;
        change(&mut message);
        self.handle(RaftEvent::Message(Box::new(message)));
    }

    /// Wins an election with the vote of member 2, and persists its log.
    fn elect(&mut self) {
        while self.driver.node.raft.state != StateRole::Candidate {
            self.tick(1);
        }
        self.write();
        self.step(MessageType::MsgRequestVoteResponse, 2, |_| {});
        assert!(self.driver.status().is_leader);
        self.write();
    }

    /// Member 2 acknowledges everything up to `index`.
    fn acknowledge(&mut self, index: u64) {
        self.step(MessageType::MsgAppendResponse, 2, |message| message.index = index);
    }

    /// Member 2 leads a later term and sends its entries after `before`.
    fn follow(&mut self, term: u64, before: EntryId, entries: Vec<LogEntry>, commit: u64) {
        self.step(MessageType::MsgAppend, 2, |message| {
            message.term = term;
            (message.index, message.log_term) = (before.index.get(), before.term.get());
            message.entries = entries.into_iter().map(convert::to_entry).collect::<Vec<_>>().into();
            message.commit = commit;
        });
        self.write();
    }
}

fn answer_to(waiter: &Waiter, answer: ProposalResult) {
    match waiter {
        // A test that ignores the result has dropped the receiver.
        Waiter::Thread(sender) => drop(sender.try_send(answer)),
        Waiter::None => {}
        Waiter::Worker(_) => unreachable!("no I/O worker waits here"),
    }
}

fn refusal(receiver: &Receiver<ProposalResult>) -> Option<Refusal> {
    receiver.try_recv().ok().map(|answer| answer.unwrap_err())
}

#[test]
fn a_sole_voter_commits_persisted_entries() {
    let mut harness = DriverHarness::leading();
    let status = DriverStatus {
        leader: Some(MemberId(ME)),
        term: Term::new(2),
        committed: Index::new(1),
        last_term: Term::new(2),
        last_index: Index::new(1),
        is_leader: true,
        is_settled: true,
        is_only_member: true,
    };
    assert_eq!(harness.driver.status(), status);
    let answer = harness.propose();
    assert!(harness.committed.is_empty(), "committed before it is written");
    assert_eq!(harness.driver.pending(), 1);
    harness.write();
    assert_eq!(harness.driver.pending(), 0);
    assert!(answer.is_empty(), "answered before it is applied");
    assert_eq!(harness.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_read_waits_for_a_commit_in_the_leaders_term() {
    let mut harness = DriverHarness::new(tail(0, 3, 2, &[ME]), 1);
    harness.read();
    assert!(harness.reads.is_empty());
    harness.write();
    let indexes: Vec<u64> = harness.reads.iter().map(|(index, _)| index.get()).collect();
    // Entry 4 is the empty one of the new term.
    assert_eq!(indexes, [4]);
    assert_eq!(harness.apply(), [2, 3, 4]);
}

#[test]
fn a_restart_applies_again_what_is_committed_and_not_applied() {
    let mut harness = DriverHarness::new(tail(5, 10, 12, &[ME]), 8);
    let handed: Vec<u64> = harness.committed.iter().map(|committed| committed.entry.index.get()).collect();
    assert_eq!(handed, [9, 10, 11, 12]);
    assert!(harness.driver.status().is_leader && !harness.driver.status().is_settled, "what it knows of leases is old");
    harness.write();
    assert!(!harness.driver.status().is_settled);
    assert_eq!(harness.apply(), (9..=16).collect::<Vec<_>>());
    assert!(harness.driver.status().is_settled);
}

#[test]
fn a_mismatch_of_log_and_store_is_refused() {
    let refused = |tail, applied| RaftDriver::new(tail, options(applied)).err().expect("refused").to_string();
    assert!(
        refused(tail(0, 3, 3, &[ME]), 4).contains("the store has applied entry 4 but the log holds entries 1 to 3")
    );
    assert!(
        refused(tail(5, 3, 8, &[ME]), 3).contains("the store has applied entry 3 but the log holds entries 6 to 8")
    );
    assert!(refused(tail(0, 3, 9, &[ME]), 3).contains("commit index 9 lies outside 3 to 3"));
    assert!(refused(tail(0, 5, 2, &[ME]), 3).contains("commit index 2 lies outside 3 to 5"));
    assert!(RaftDriver::new(tail(5, 0, 5, &[ME]), options(5)).is_ok());
}

#[test]
fn a_proposal_that_is_not_committed_in_time_is_answered_once() {
    let mut harness = DriverHarness::leading();
    let answer = harness.propose();
    harness.tick(REQUEST_TICKS - 1);
    assert_eq!(refusal(&answer), None);
    harness.tick(1);
    assert_eq!((refusal(&answer), harness.proposals_failed), (Some(Refusal::Timeout), 1));
    // It is in the log all the same.
    harness.write();
    assert_eq!(harness.apply(), [2]);
    assert_eq!(refusal(&answer), None);
}

#[test]
fn a_read_without_a_leader_is_answered_in_time() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let answer = harness.read();
    harness.tick(REQUEST_TICKS - 1);
    assert_eq!((refusal(&answer), harness.reads_failed), (None, 0));
    harness.tick(1);
    assert_eq!((refusal(&answer), harness.reads_failed), (Some(Refusal::NoLeader), 1));
}

#[test]
fn a_proposal_waits_for_a_leader() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let (late, answer) = (harness.propose(), harness.propose());
    harness.tick(REQUEST_TICKS - 1);
    assert_eq!(refusal(&late), None);
    harness.tick(1);
    assert_eq!((refusal(&late), refusal(&answer)), (Some(Refusal::Timeout), Some(Refusal::Timeout)));
    let answer = harness.propose();
    harness.elect();
    harness.acknowledge(2);
    assert_eq!(harness.apply(), [1, 2]);
    assert!(answer.recv().unwrap().is_ok());
}

/// Member 1 of three, following member 2 in a term of its own, with an empty entry applied.
fn following() -> DriverHarness {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.follow(7, entry_id(0, 0), vec![entry(1, 7, "")], 1);
    assert_eq!(harness.apply(), [1]);
    harness
}

#[test]
fn a_proposal_goes_to_the_leader_and_is_answered_where_it_was_made() {
    let mut harness = following();
    let answer = harness.propose();
    let ForwardBatch { to, entries } = harness.forwards.pop().unwrap();
    assert_eq!((to, entries), (MemberId(2), vec![command(1)]));
    let position = position(2, 7);
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Ok(position) }));
    let replicated = entry(2, 7, put(1));
    harness.follow(7, entry_id(1, 7), vec![replicated], 2);
    assert_eq!(refusal(&answer), None);
    assert_eq!(harness.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_placement_that_comes_after_the_entry_changes_nothing() {
    let mut harness = following();
    let (answer, lost) = (harness.propose(), harness.propose());
    harness.follow(7, entry_id(1, 7), vec![entry(2, 7, put(1))], 2);
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Ok(position(2, 7)) }));
    harness.apply();
    assert!(answer.recv().unwrap().is_ok());
    // The leader appended the other proposal at an index that another leader has overwritten.
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![2], outcome: Ok(position(1, 6)) }));
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
}

/// The placement arrives in the same round as the append that commits the entry, before the WAL has it.
#[test]
fn a_placement_between_commit_and_disk_changes_nothing() {
    let mut harness = following();
    let answer = harness.propose();
    harness.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term, message.commit) = (1, 7, 2);
        let replicated = entry(2, 7, put(1));
        message.entries = vec![convert::to_entry(replicated)].into();
    });
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Ok(position(2, 7)) }));
    assert_eq!(refusal(&answer), None);
    harness.write();
    assert_eq!(harness.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn an_overwritten_forwarded_proposal_fails() {
    let mut harness = following();
    let (lost, kept) = (harness.propose(), harness.propose());
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1, 2], outcome: Ok(position(2, 7)) }));
    // Another leader has the second proposal, and has overwritten the first.
    let theirs = |index, data| entry(index, 8, data);
    harness.follow(8, entry_id(1, 7), vec![theirs(2, Bytes::new()), theirs(3, put(2))], 3);
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
    assert_eq!(harness.apply(), [2, 3]);
    assert!(kept.recv().unwrap().is_ok());
}

#[test]
fn a_declined_proposal_goes_to_the_next_leader() {
    let mut harness = following();
    let answer = harness.propose();
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Err(Declined::NotLeader) }));
    harness.forwards.clear();
    harness.tick(1);
    assert_eq!(harness.forwards.pop().unwrap().to, MemberId(2), "which may lead by now");
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Err(Declined::TooManyRequests) }));
    assert_eq!(refusal(&answer), Some(Refusal::TooManyRequests(Limit::Proposals)));
}

#[test]
fn a_proposal_that_a_former_leader_declines_waits_for_no_tick() {
    let mut harness = following();
    let _answer = harness.propose();
    harness.step(MessageType::MsgHeartbeat, 3, |message| message.term = 8);
    harness.forwards.clear();
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Err(Declined::NotLeader) }));
    assert_eq!(harness.forwards.pop().unwrap().to, MemberId(3));
}

#[test]
fn a_leader_responds_to_forwarded_proposals() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let forwarded = |numbers: &[u64]| RaftEvent::Forwarded {
        from: MemberId(3),
        entries: numbers.iter().map(|number| command(*number)).collect(),
    };
    harness.handle(forwarded(&[5, 6]));
    let declined = Placement { request_ids: vec![5, 6], outcome: Err(Declined::NotLeader) };
    assert_eq!(harness.placements, [(MemberId(3), declined)]);
    harness.placements.clear();
    harness.elect();
    harness.handle(forwarded(&[5, 6]));
    let term = harness.term();
    let placed = Placement { request_ids: vec![5, 6], outcome: Ok(position(2, term)) };
    assert_eq!(harness.placements, [(MemberId(3), placed)]);
}

#[test]
fn votes_and_acks_wait_for_the_wal_and_heartbeats_do_not() {
    let mut harness = following();
    let kinds = |harness: &mut DriverHarness| -> Vec<MessageType> {
        std::mem::take(&mut harness.messages).iter().map(Message::get_msg_type).collect()
    };
    kinds(&mut harness);
    harness.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term) = (1, 7);
        message.entries = vec![convert::to_entry(entry(2, 7, "new"))].into();
    });
    assert_eq!(kinds(&mut harness), [], "acknowledged before it is written");
    harness.step(MessageType::MsgHeartbeat, 2, |_| {});
    assert_eq!(kinds(&mut harness), [MessageType::MsgHeartbeatResponse]);
    harness.step(MessageType::MsgRequestVote, 3, |message| {
        (message.term, message.index, message.log_term) = (8, 9, 8);
        message.context = b"CampaignTransfer"[..].into();
    });
    assert_eq!(kinds(&mut harness), [], "voted before the vote is written");
    harness.write();
    assert_eq!(kinds(&mut harness), [MessageType::MsgAppendResponse, MessageType::MsgRequestVoteResponse]);
}

#[test]
fn a_sole_voter_sends_nothing_until_its_term_is_persisted() {
    let mut tail = tail_after(entry_id(3, 1), 3, &[ME], &[2]);
    tail.extend(vec![entry(4, 1, "old")]);
    let mut harness = DriverHarness::new(tail, 3);
    assert_eq!(harness.term(), 2);
    harness.propose();
    harness.tick(1);
    assert!(harness.messages.is_empty(), "a start after a crash would lead in term 2 again, with other entries");
    harness.write();
    let told: Vec<_> = harness.messages.iter().map(|message| (message.to, message.term)).collect();
    assert!(!told.is_empty() && told.iter().all(|told| *told == (2, 2)), "{told:?}");
}

#[test]
fn a_leader_with_a_stalled_wal_transfers_leadership() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.acknowledge(1);
    harness.propose();
    harness.acknowledge(2);
    for _ in 0..options(0).election_ticks {
        assert!(harness.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgTimeoutNow));
        harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
        harness.tick(1);
    }
    let handed: Vec<u64> = harness
        .messages
        .iter()
        .filter(|message| message.get_msg_type() == MessageType::MsgTimeoutNow)
        .map(|message| message.to)
        .collect();
    assert_eq!(handed, [2]);
}

#[test]
fn a_leader_with_stalled_apply_transfers_leadership() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    let transfers = |harness: &mut DriverHarness, ticks: u64| {
        for _ in 0..ticks {
            harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
            harness.tick(1);
        }
        harness.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow)
    };
    harness.acknowledge(1);
    harness.apply();
    assert!(!transfers(&mut harness, 3 * REQUEST_TICKS), "there was nothing to apply");
    harness.propose();
    harness.write();
    harness.acknowledge(2);
    assert!(!transfers(&mut harness, REQUEST_TICKS - 1), "a large request may take a while");
    assert!(transfers(&mut harness, 2));
    // As a follower it refuses reads that would pile up behind apply.
    let term = harness.term() + 1;
    harness.follow(term, entry_id(2, term - 1), vec![entry(3, term, "")], 3);
    let read = harness.read();
    harness.step(MessageType::MsgReadIndexResp, 2, |message| {
        let context: Vec<u8> = [ME, 42, 1].iter().flat_map(|part| part.to_be_bytes()).collect();
        (message.index, message.entries) = (3, vec![Entry { data: context.into(), ..Entry::default() }].into());
    });
    assert_eq!((refusal(&read), harness.reads.len()), (Some(Refusal::Timeout), 0));
}

#[test]
fn a_stalled_follower_bounds_its_backlog_and_answers_heartbeats() {
    let mut harness = following();
    let data = Bytes::from(vec![b'd'; 1 << 20]);
    let append = |harness: &mut DriverHarness, index: u64| {
        harness.step(MessageType::MsgAppend, 2, |message| {
            (message.index, message.log_term) = (index - 1, 7);
            let large = entry(index, 7, data.clone());
            message.entries = vec![convert::to_entry(large)].into();
        });
    };
    for index in 2..1_000 {
        append(&mut harness, index);
    }
    let last = harness.driver.node.raft.raft_log.last_index();
    assert!((100..200).contains(&last), "{last} MiB are taken");
    harness.messages.clear();
    harness.step(MessageType::MsgHeartbeat, 2, |_| {});
    assert_eq!(harness.messages.len(), 1);
    // The disk is back: the leader learns from the next append what is missing.
    harness.write();
    harness.step(MessageType::MsgHeartbeat, 2, |message| message.commit = last);
    harness.apply();
    harness.messages.clear();
    append(&mut harness, 1_000);
    assert_eq!(
        harness.messages.iter().map(|answer| (answer.reject, answer.reject_hint)).collect::<Vec<_>>(),
        [(true, last)]
    );
    append(&mut harness, last + 1);
    assert_eq!(harness.driver.node.raft.raft_log.last_index(), last + 1);
}

fn kinds(messages: &[Message]) -> Vec<(MessageType, u64)> {
    messages.iter().map(|message| (message.get_msg_type(), message.to)).collect()
}

#[test]
fn members_elect_another_leader_at_once_when_the_leaders_process_has_ended() {
    let mut harness = following();
    harness.messages.clear();
    harness.handle(RaftEvent::PeerExited { member: MemberId(3) });
    assert_eq!((kinds(&harness.messages), harness.driver.status().leader), (vec![], Some(MemberId(2))));
    harness.handle(RaftEvent::PeerExited { member: MemberId(2) });
    let ask = MessageType::MsgRequestPreVote;
    assert_eq!(kinds(&harness.messages), [(ask, 2), (ask, 3)], "asked first, without --pre-vote too");
    assert_eq!(harness.term(), 7);
    harness.step(MessageType::MsgRequestPreVoteResponse, 3, |message| message.term = 8);
    harness.write();
    harness.step(MessageType::MsgRequestVoteResponse, 3, |_| {});
    assert!(harness.driver.status().is_leader);
}

#[test]
fn one_member_that_loses_the_leader_disrupts_nothing() {
    let mut harness = following();
    harness.handle(RaftEvent::PeerExited { member: MemberId(2) });
    // The others hear the leader and ignore the pre-vote. Soon this member hears it too.
    harness.step(MessageType::MsgHeartbeat, 2, |message| message.commit = 1);
    let status = harness.driver.status();
    assert_eq!((status.leader, status.term.get()), (Some(MemberId(2)), 7));
}

#[test]
fn a_leader_that_was_silent_before_its_process_ended_is_replaced_at_once_too() {
    let options = DriverOptions { pre_vote: true, ..options(0) };
    let mut driver = RaftDriver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    driver.handle(&mut vec![heartbeat(7, 0)], Index::new(0));
    let write = |driver: &mut RaftDriver| {
        let effects = driver.effects();
        let written = effects.appends.iter().map(|append| RaftEvent::Persisted { number: append.number });
        driver.handle(&mut written.collect(), Index::new(0));
        let asks = |message: &Message| message.get_msg_type() == MessageType::MsgRequestPreVote;
        effects.messages.iter().chain(&driver.effects().messages).any(asks)
    };
    let asked: Vec<u64> = (0..30)
        .filter(|_| {
            driver.tick();
            write(&mut driver)
        })
        .collect();
    assert!(asked.len() > 3, "asked at {asked:?}: the others may have had a leader a little longer");
    driver.tick();
    driver.handle(&mut vec![RaftEvent::PeerExited { member: MemberId(2) }], Index::new(0));
    assert!(write(&mut driver));
}

#[test]
fn members_campaign_one_after_the_other() {
    let options = DriverOptions { member_id: MemberId(3), ..options(0) };
    let mut driver = RaftDriver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    let to_me = |event| match event {
        RaftEvent::Message(mut message) => {
            message.to = 3;
            RaftEvent::Message(message)
        }
        other => other,
    };
    driver.handle(&mut vec![to_me(heartbeat(7, 0)), RaftEvent::PeerExited { member: MemberId(2) }], Index::new(0));
    let mut effects = driver.effects();
    effects
        .appends
        .drain(..)
        .for_each(|append| driver.handle(&mut vec![RaftEvent::Persisted { number: append.number }], Index::new(0)));
    let asks =
        |driver: &mut RaftDriver| kinds(&driver.effects().messages).contains(&(MessageType::MsgRequestPreVote, 1));
    driver.tick();
    assert!(!asks(&mut driver), "it is the turn of member 1");
    driver.tick();
    assert!(asks(&mut driver));
}

#[test]
fn starting_members_campaign_once_they_reach_a_quorum() {
    let options = DriverOptions { early_first_election: true, ..options(0) };
    let mut driver = RaftDriver::new(tail(0, 0, 0, &[1, 2, 3, 4, 5]), options).unwrap();
    let asked = |driver: &mut RaftDriver, member| {
        driver.handle(&mut vec![RaftEvent::PeerConnected { member: MemberId(member) }], Index::new(0));
        kinds(&driver.effects().messages).contains(&(MessageType::MsgRequestPreVote, member))
    };
    assert!(!asked(&mut driver, 2) && !asked(&mut driver, 2) && !asked(&mut driver, 7), "these are no majority");
    assert!(asked(&mut driver, 3));
    driver.handle(&mut vec![heartbeat(7, 0)], Index::new(0));
    driver.tick();
    assert!(!asked(&mut driver, 4), "there is a leader");
}

#[test]
fn a_vote_that_was_asked_for_slightly_too_early_is_given() {
    let mut harness = following();
    let ask = |harness: &mut DriverHarness, index| {
        harness.step(MessageType::MsgRequestPreVote, 3, |message| {
            (message.term, message.index, message.log_term) = (8, index, 7);
        });
    };
    harness.messages.clear();
    ask(&mut harness, 1);
    assert_eq!(kinds(&harness.messages), [], "there is a leader");
    harness.handle(RaftEvent::PeerExited { member: MemberId(2) });
    let granted =
        |message: &Message| message.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !message.reject;
    assert!(harness.messages.iter().any(granted), "{:?}", harness.messages);
}

#[test]
fn a_lagging_candidate_is_not_waited_for() {
    let options = DriverOptions { member_id: MemberId(3), ..options(1) };
    let mut driver = RaftDriver::new(tail(0, 1, 1, &[1, 2, 3]), options).unwrap();
    let message = |kind, from, term| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (from, 3, term);
        RaftEvent::Message(Box::new(message))
    };
    driver.handle(
        &mut vec![message(MessageType::MsgHeartbeat, 2, 1), RaftEvent::PeerExited { member: MemberId(2) }],
        Index::new(1),
    );
    assert_eq!(kinds(&driver.effects().messages), [(MessageType::MsgHeartbeatResponse, 2)]);
    // Member 1 campaigns first, but its log is empty.
    driver.handle(&mut vec![message(MessageType::MsgRequestPreVote, 1, 2)], Index::new(1));
    let asks = (MessageType::MsgRequestPreVote, 1);
    assert!(kinds(&driver.effects().messages).contains(&asks));
}

#[test]
fn proposals_lost_with_an_exited_leader_fail_early() {
    let mut harness = following();
    let (lost, kept) = (harness.propose(), harness.propose());
    harness.handle(RaftEvent::PeerExited { member: MemberId(2) });
    let held = harness.propose();
    // Member 3 has the second proposal, and leads.
    let entries = [entry(2, 7, put(2)), entry(3, 8, "")];
    harness.step(MessageType::MsgAppend, 3, |message| {
        (message.term, message.index, message.log_term, message.commit) = (8, 1, 7, 2);
        message.entries = entries.map(convert::to_entry).to_vec().into();
    });
    harness.write();
    assert_eq!((refusal(&lost), refusal(&kept)), (None, None), "it may still be in the log");
    harness.step(MessageType::MsgHeartbeat, 3, |message| message.commit = 3);
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
    assert_eq!(harness.apply(), [2, 3]);
    assert!(kept.recv().unwrap().is_ok());
    assert_eq!((harness.forwards.pop().unwrap().to, refusal(&held)), (MemberId(3), None));
}

#[test]
fn leadership_is_transferred_on_request() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.acknowledge(1);
    let (sender, answer) = bounded(1);
    harness.handle(RaftEvent::TransferLeader { to: None, waiter: Waiter::Thread(sender) });
    // A proposal is held during the transfer, and forwarded to the new leader.
    harness.propose();
    assert!(harness.forwards.is_empty() && answer.is_empty());
    let term = harness.term() + 1;
    harness.follow(term, entry_id(1, term - 1), vec![entry(2, term, "")], 1);
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(harness.forwards.pop().unwrap().to, MemberId(2));

    for (to, expected) in [(Some(9), Refusal::BadLeaderTransferee), (Some(3), Refusal::TransferTimeout)] {
        let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
        harness.elect();
        harness.acknowledge(1);
        let (sender, answer) = bounded(1);
        harness.handle(RaftEvent::TransferLeader { to: to.map(MemberId), waiter: Waiter::Thread(sender) });
        harness.tick(options(0).election_ticks);
        assert_eq!(refusal(&answer), Some(expected));
    }
}

/// Gives the driver an event. Returns its fatal error and its warnings.
fn complaints(harness: &mut DriverHarness, event: RaftEvent) -> (Option<String>, Vec<String>) {
    harness.handle(event);
    (harness.fatal.take(), std::mem::take(&mut harness.warnings))
}

#[test]
fn a_member_that_lost_its_log_exits_if_the_contradiction_persists() {
    let mut harness = following();
    let what = "knows of entry 2 that this member acknowledged, but the log here ends at entry 1";
    for tick in 0..50 {
        let (fatal, warnings) = complaints(&mut harness, heartbeat(7, 2));
        assert_eq!((fatal, warnings.len()), (None, usize::from(tick == 0)), "after {tick} ticks");
        assert!(warnings.iter().all(|warning| warning.contains(what)), "{warnings:?}");
        harness.tick(1);
        assert_eq!(harness.driver.node.raft.state, StateRole::Follower, "the leader is there");
    }
    let (fatal, _) = complaints(&mut harness, heartbeat(7, 2));
    let why = fatal.unwrap();
    assert!(why.contains(what) && why.contains("If a restart does not fix it, run `kuorum member rebuild`"), "{why}");
    let of_the_past = complaints(&mut harness, heartbeat(6, 2));
    assert_eq!(of_the_past, (None, Vec::new()));
}

#[test]
fn a_member_exits_if_appends_keep_following_another_entry_than_the_committed_one() {
    let mut harness = following();
    for _ in 0..=50 {
        assert_eq!(harness.fatal, None);
        harness.step(MessageType::MsgAppend, 2, |message| (message.index, message.log_term) = (1, 6));
        if harness.fatal.is_none() {
            harness.tick(1);
        }
    }
    assert!(harness.fatal.unwrap().contains("entry 1 that the leader 2 sent differs"));
}

#[test]
fn an_idle_member_writes_its_commit_index_once() {
    let mut harness = following();
    harness.follow(7, entry_id(1, 7), vec![entry(2, 7, "put")], 1);
    harness.handle(heartbeat(7, 2));
    let written = [(); 5].map(|()| {
        harness.tick(1);
        harness.driver.save_idle_commit();
        harness.driver.effects().appends.pop().map(|append| append.hard_state.unwrap().commit.get())
    });
    assert_eq!(written, [None, None, Some(2), None, None]);
}

#[test]
fn forged_messages_stop_no_member_while_the_leader_is_active() {
    let mut harness = following();
    for _ in 0..200 {
        for _ in 0..10 {
            assert_eq!(complaints(&mut harness, heartbeat(7, 99)).0, None);
            assert_eq!(complaints(&mut harness, other_entry()).0, None);
        }
        harness.step(MessageType::MsgAppend, 2, |message| (message.index, message.log_term) = (1, 7));
        harness.step(MessageType::MsgHeartbeat, 2, |message| message.commit = 1);
        harness.tick(1);
    }
    // Member 9 is unknown.
    for _ in 0..100 {
        let RaftEvent::Message(mut message) = heartbeat(8, 99) else { unreachable!("made as a message") };
        message.from = 9;
        assert_eq!(complaints(&mut harness, RaftEvent::Message(message)).0, None);
        harness.tick(1);
    }
}

/// An append that conflicts with the committed first entry.
fn other_entry() -> RaftEvent {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    (message.from, message.to, message.term) = (2, ME, 7);
    message.entries = vec![convert::to_entry(entry(1, 6, "other"))].into();
    RaftEvent::Message(Box::new(message))
}

#[test]
fn an_impossible_term_is_dropped() {
    let mut harness = following();
    let (fatal, warnings) = complaints(&mut harness, heartbeat(u64::MAX, 0));
    assert_eq!((fatal, warnings.len(), harness.term()), (None, 1, 7));
    assert_eq!(complaints(&mut harness, heartbeat(u64::MAX - 1, 0)), (None, Vec::new()), "said once in a while");
    harness.handle(RaftEvent::SnapshotReceived { from: MemberId(2), term: Term::new(u64::MAX), mark: mark(50, 7) });
    assert_eq!((harness.install, harness.term()), (None, 7));
    // After the longest possible absence, a member finds the others in a high term.
    harness.handle(heartbeat(1 << 32, 0));
    assert_eq!(harness.term(), 1 << 32);
    let (now_ms, applied) = (1_800_000_000_000, Index::new(0));
    let options = DriverOptions { started_unix_ms: now_ms, ..options(0) };
    let mut driver = RaftDriver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    driver.handle(&mut vec![heartbeat(now_ms + 1, 0)], applied);
    assert_eq!(driver.status().term, Term::new(1));
    driver.handle(&mut vec![heartbeat(now_ms, 0)], applied);
    assert_eq!(driver.status().term, Term::new(now_ms));
    // The bound grows with time, so the next election is accepted.
    driver.tick();
    driver.handle(&mut vec![heartbeat(now_ms + 1, 0)], applied);
    assert_eq!(driver.status().term, Term::new(now_ms + 1));
}

/// No message that the decoder accepts can crash a member.
#[test]
fn no_message_crashes_a_member() {
    let kinds = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    for seed in kuorum_base::seed::range(0..2_000) {
        let mut random = ElectionJitter::new(seed);
        let mut harness = DriverHarness::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
        if seed % 2 == 0 {
            harness.elect();
        }
        for _ in 0..60 {
            let mut message = Message::default();
            message.set_msg_type(kinds[usize::try_from(random.next()).unwrap() % kinds.len()]);
            let mut number = || match random.next() % 12 {
                0 => u64::MAX,
                1 => u64::MAX - 1,
                2 => 1 << 40,
                few => few - 3,
            };
            (message.to, message.from, message.term) = (ME, number(), number());
            (message.log_term, message.index, message.commit) = (number(), number(), number());
            (message.commit_term, message.request_snapshot, message.reject_hint) = (number(), number(), number());
            (message.reject, message.priority) = (number() % 2 == 0, number().cast_signed());
            let (entries, is_read) = (number() % 4, message.get_msg_type() == MessageType::MsgReadIndexResp);
            for after in 1..=if is_read { 1 } else { entries } {
                let entry = entry(message.index.wrapping_add(after), message.log_term.max(1), "false");
                message.entries.push(convert::to_entry(entry));
            }
            let mut bytes = Vec::new();
            crate::consensus::wire::encode(&message, &mut bytes);
            if let Ok(message) = crate::consensus::wire::decode(&bytes) {
                let (fatal, _) = complaints(&mut harness, RaftEvent::Message(Box::new(message)));
                assert_eq!(fatal, None, "seed {seed}");
            }
            match random.next() % 8 {
                0 => harness.tick(1),
                1 => harness.write(),
                2 => drop(harness.apply()),
                _ => {}
            }
        }
    }
}

fn heartbeat(term: u64, commit: u64) -> RaftEvent {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    (message.from, message.to, message.term, message.commit) = (2, ME, term, commit);
    RaftEvent::Message(Box::new(message))
}

#[test]
fn reads_that_come_during_a_round_share_the_next() {
    let mut harness = following();
    let asked = |harness: &mut DriverHarness| {
        let messages = std::mem::take(&mut harness.messages);
        messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgReadIndex).count()
    };
    let results: Vec<_> = (0..3).map(|_| harness.read()).collect();
    assert_eq!((asked(&mut harness), harness.driver.reads.inflight()), (1, vec![1]));
    let context = |counter: u64| -> Bytes { [ME, 42, counter].iter().flat_map(|part| part.to_be_bytes()).collect() };
    let answer = |harness: &mut DriverHarness, counter| {
        harness.step(MessageType::MsgReadIndexResp, 2, |message| {
            message.index = 1;
            message.entries = vec![Entry { data: context(counter), ..Entry::default() }].into();
        });
    };
    answer(&mut harness, 1);
    assert_eq!((harness.reads.len(), asked(&mut harness), harness.driver.reads.inflight()), (1, 1, vec![2]));
    // A new leader voids the ReadIndex round of the old one.
    harness.follow(8, entry_id(1, 7), vec![entry(2, 8, "")], 1);
    assert_eq!(harness.driver.reads.inflight(), [3]);
    answer(&mut harness, 2);
    assert_eq!(harness.reads.len(), 1);
    answer(&mut harness, 3);
    assert_eq!(harness.reads.len(), 3);
    assert!(results.iter().all(|answer| answer.is_empty()));
}

#[test]
fn proposals_are_refused_while_apply_is_far_behind() {
    let mut harness = DriverHarness::leading();
    let mut results: Vec<_> = (0..=BACKLOG_ENTRIES_MAX).map(|_| harness.propose()).collect();
    harness.write();
    assert_eq!(refusal(&harness.propose()), None, "a burst is no overload");
    harness.tick(BACKLOG_MS_MAX / harness.driver.options.tick_ms + 1);
    let answer = harness.propose();
    assert_eq!((refusal(&answer), harness.proposals_failed), (Some(Refusal::TooManyRequests(Limit::Proposals)), 0));
    harness.apply();
    assert!(results.pop().unwrap().recv().unwrap().is_ok());
    assert_eq!(refusal(&harness.propose()), None);
}

#[test]
fn a_stop_refuses_whatever_waits() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[ME]), 0);
    let read = harness.read();
    let proposal = harness.propose();
    harness.handle(RaftEvent::Stop);
    assert_eq!(refusal(&read), Some(Refusal::Stopped));
    assert_eq!(refusal(&proposal), Some(Refusal::Stopped));
    assert_eq!((harness.proposals_failed, harness.reads_failed), (0, 0));
}

#[test]
fn log_compaction_keeps_entries_for_lagging_members() {
    let mut harness = DriverHarness::leading();
    for _ in 0..120 {
        harness.propose();
    }
    harness.write();
    harness.apply();
    assert!(harness.driver.wants_store_sync(Index::new(121)));
    assert!(!harness.driver.wants_store_sync(Index::new(121)), "asked twice");
    harness.handle(RaftEvent::StoreDurable { index: Index::new(121) });
    let LogCompaction { mark, through, .. } = harness.compaction.take().unwrap();
    assert_eq!((mark.index.get(), mark.term.get(), &mark.voters[..], through.get()), (121, 2, &[ME][..], 111));
    assert_eq!(harness.driver.node.store().first(), Index::new(112));
    // A late notification compacts nothing more, and the log continues.
    harness.handle(RaftEvent::StoreDurable { index: Index::new(50) });
    assert!(harness.compaction.is_none());
    harness.propose();
    harness.write();
    assert_eq!(harness.apply(), [122]);
}

#[test]
fn applied_entries_leave_memory_before_the_store_is_durable() {
    let mut harness = DriverHarness::leading();
    let term = harness.driver.term();
    for _ in 0..200 {
        harness.handle(RaftEvent::ProposeInTerm { data: vec![0; 1 << 20].into(), term });
        harness.write();
        harness.apply();
        assert!(harness.driver.node.store().held_bytes() <= KEPT_BYTES_MAX + (2 << 20));
    }
    harness.driver.options.snapshot_entries = 10_000;
    assert!(harness.driver.wants_store_sync(Index::new(201)), "evicted entries count for the size of the log");
    // The WAL must keep what the store may lose, though it is evicted.
    harness.handle(RaftEvent::StoreDurable { index: Index::new(100) });
    let LogCompaction { mark, through, evicted } = harness.compaction.take().unwrap();
    assert_eq!([mark.index, through, evicted].map(Index::get), [100; 3]);
    assert!(harness.driver.node.store().log_bytes() < 102 << 20);
}

#[test]
fn log_compaction_stops_at_rafts_applied_index() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.driver.options.catch_up_entries = 0;
    let change = LogEntry { kind: EntryKind::ConfChange, ..entry(1, 2, add(4).encode(1)) };
    harness.follow(2, entry_id(0, 0), vec![change, entry(2, 2, put(2))], 2);
    let CommittedEntry { entry, waiter } = harness.committed.remove(0);
    harness.applied = Index::new(2);
    // In one round: the ConfChange is applied, the store is durable, and the leader transfers leadership to this
    // member.
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgTimeoutNow);
    (message.from, message.to, message.term) = (2, ME, 2);
    let reconfiguration = Reconfiguration::Voter(MemberId(4));
    let reconfigured =
        RaftEvent::Reconfigured { index: entry.index, reconfiguration, waiter, result: Ok(Reply::Empty) };
    let durable = RaftEvent::StoreDurable { index: harness.applied };
    harness.driver.handle(&mut vec![reconfigured, durable, RaftEvent::Message(Box::new(message))], harness.applied);
    harness.execute();
    assert_eq!(harness.driver.node.store().first(), Index::new(1));
}

#[test]
fn a_fully_compacted_log_restarts() {
    let mut harness = DriverHarness::new(tail(7, 0, 7, &[ME]), 7);
    harness.write();
    assert_eq!(harness.apply(), [8]);
    assert!(harness.driver.status().is_leader);
}

#[test]
fn a_quorum_commits_and_reads_wait_for_it() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.read();
    assert!(harness.driver.reads.inflight().is_empty(), "asked before a commit in this term");
    harness.acknowledge(1);
    let answer = harness.propose();
    harness.write();
    assert_eq!(harness.apply(), [1]);
    harness.acknowledge(2);
    assert_eq!(harness.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

fn context(counter: u64) -> Bytes {
    [ME, 42, counter].iter().flat_map(|part| part.to_be_bytes()).collect()
}

#[test]
fn a_leader_far_from_the_others_takes_the_first_answer_to_a_read() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.acknowledge(1);
    harness.apply();
    let confirm = |harness: &mut DriverHarness, counter| {
        harness.step(MessageType::MsgHeartbeatResponse, 2, |message| message.context = context(counter));
    };
    let answer = harness.read();
    // After half a second without a response, ReadIndex is retried with another context.
    harness.tick(READ_RETRY_MS / TICK_MS);
    assert_eq!(harness.driver.reads.inflight(), [1, 2]);
    confirm(&mut harness, 1);
    assert_eq!(harness.reads.iter().map(|(index, _)| index.get()).collect::<Vec<_>>(), [1]);
    confirm(&mut harness, 2);
    assert_eq!(harness.reads.len(), 1, "answered twice");
    assert_eq!(refusal(&answer), None);
}

#[test]
fn a_follower_far_away_takes_the_first_answer_to_a_read() {
    let mut harness = following();
    let answer = harness.read();
    harness.tick(READ_RETRY_MS / TICK_MS);
    assert_eq!(harness.driver.reads.inflight(), [1, 2]);
    let later = harness.read();
    let told = |harness: &mut DriverHarness, counter| {
        harness.step(MessageType::MsgReadIndexResp, 2, |message| {
            message.index = 1;
            message.entries = vec![Entry { data: context(counter), ..Entry::default() }].into();
        });
    };
    told(&mut harness, 1);
    assert_eq!(harness.reads.len(), 1);
    assert_eq!(harness.driver.reads.inflight(), [3], "what came later has a round of its own");
    told(&mut harness, 2);
    assert_eq!(harness.reads.len(), 1, "answered by a round that is over");
    told(&mut harness, 3);
    assert_eq!(harness.reads.len(), 2);
    assert_eq!((refusal(&answer), refusal(&later)), (None, None));
}

/// A leader drops ReadIndex requests until it has committed an entry of its term.
#[test]
fn read_index_is_retried_after_a_new_leaders_first_commit() {
    let mut harness = following();
    let _answer = harness.read();
    assert_eq!(harness.driver.reads.inflight(), [1]);
    harness.follow(8, entry_id(1, 7), vec![entry(2, 8, "")], 1);
    assert_eq!(harness.driver.reads.inflight(), [2], "of the new leader");
    harness.follow(8, entry_id(2, 8), vec![entry(3, 8, "")], 2);
    assert_eq!(harness.driver.reads.inflight(), [2, 3]);
    harness.follow(8, entry_id(3, 8), vec![entry(4, 8, "")], 3);
    assert_eq!(harness.driver.reads.inflight(), [2, 3]);
}

#[test]
fn a_replaced_proposal_is_told_that_the_leader_changed() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.acknowledge(1);
    let (replaced, cut) = (harness.propose(), harness.propose());
    harness.write();
    let term = harness.term() + 1;
    harness.follow(term, entry_id(1, term - 1), vec![entry(2, term, "")], 2);
    assert_eq!(refusal(&replaced), Some(Refusal::LeaderChanged));
    harness.follow(term, entry_id(2, term), vec![entry(3, term, "theirs")], 3);
    assert_eq!(refusal(&cut), Some(Refusal::LeaderChanged));
    assert_eq!(harness.apply(), [1, 2, 3]);
    assert_eq!(harness.proposals_failed, 2);
}

#[test]
fn a_proposal_of_a_new_term_is_not_mistaken_for_one_that_was_cut_off() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    harness.elect();
    harness.acknowledge(1);
    let old: Vec<_> = (0..6).map(|_| harness.propose()).collect();
    harness.write();
    // Another leader truncates them. This member then leads again over a shorter log: entry 2, and its own entry 3.
    let term = harness.term() + 1;
    harness.follow(term, entry_id(1, term - 1), vec![entry(2, term, "")], 1);
    harness.elect();
    let new = harness.propose();
    harness.write();
    assert!(old[3..].iter().all(|answer| refusal(answer) == Some(Refusal::LeaderChanged)));
    harness.acknowledge(4);
    assert_eq!(harness.apply(), [1, 2, 3, 4]);
    assert!(new.recv().unwrap().is_ok());
    assert!(old[..3].iter().all(|answer| refusal(answer) == Some(Refusal::LeaderChanged)));
}

fn add(id: u64) -> MemberChange {
    MemberChange::Add {
        id: MemberId(id),
        peer_urls: vec![format!("http://m{id}:1")],
        is_learner: false,
        learners_max: 1,
    }
}

/// A leader that began as the sole voter and then added members 2 and 3. Member 2 acknowledges everything.
fn grown() -> DriverHarness {
    let mut harness = DriverHarness::leading();
    for id in [2, 3] {
        let answer = harness.propose_change(&add(id));
        harness.write();
        harness.acknowledge(harness.driver.node.raft.raft_log.last_index());
        harness.apply_change(Reconfiguration::Voter(MemberId(id)));
        assert!(answer.recv().unwrap().is_ok());
    }
    assert_eq!(harness.voters(), [1, 2, 3]);
    harness
}

#[test]
fn one_conf_change_at_a_time() {
    let mut harness = DriverHarness::leading();
    let first = harness.propose_change(&add(2));
    let second = harness.propose_change(&add(3));
    assert_eq!(refusal(&second), Some(Refusal::ReconfigurationPending));
    harness.write();
    // The ConfChange is committed and in the store, but Raft has not applied it.
    let CommittedEntry { entry, waiter } = harness.committed.pop().unwrap();
    harness.applied = entry.index;
    harness.tick(1);
    let third = harness.propose_change(&add(3));
    assert_eq!(refusal(&third), Some(Refusal::ReconfigurationPending));
    let forwarded = ProposalPayload { request_id: 99, kind: EntryKind::ConfChange, data: add(3).encode(99) };
    harness.handle(RaftEvent::Forwarded { from: MemberId(3), entries: vec![forwarded] });
    let declined = Placement { request_ids: vec![99], outcome: Err(Declined::ReconfigurationPending) };
    assert_eq!(harness.placements, [(MemberId(3), declined)]);
    let reconfiguration = Reconfiguration::Voter(MemberId(2));
    harness.handle(RaftEvent::Reconfigured { index: entry.index, reconfiguration, waiter, result: Ok(Reply::Empty) });
    assert!(first.recv().unwrap().is_ok());
    assert_eq!(harness.voters(), [1, 2]);
    assert_eq!(refusal(&harness.propose_change(&add(3))), None);
}

#[test]
fn a_change_that_apply_refuses_changes_nothing_and_lets_the_next_begin() {
    let mut harness = DriverHarness::leading();
    harness.propose_change(&add(2));
    harness.write();
    harness.apply_change(Reconfiguration::None);
    assert_eq!(harness.voters(), [ME]);
    let answer = harness.propose_change(&add(3));
    harness.write();
    harness.apply_change(Reconfiguration::Voter(MemberId(3)));
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(harness.voters(), [1, 3]);
}

#[test]
fn a_removed_leader_transfers_leadership() {
    let mut harness = grown();
    let answer = harness.propose_change(&MemberChange::Remove(MemberId(ME)));
    harness.write();
    harness.acknowledge(harness.driver.node.raft.raft_log.last_index());
    harness.apply_change(Reconfiguration::Removed(MemberId(ME)));
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(harness.voters(), [2, 3]);
    assert!(harness.driver.status().is_leader);
    harness.messages.clear();
    harness.tick(1 + LEAVE_AFTER_TICKS);
    let asked = harness.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow);
    assert!(asked, "{:?}", harness.messages);
}

#[test]
fn a_leader_that_was_removed_answers_no_reads_where_one_voter_is_left() {
    let mut harness = DriverHarness::leading();
    harness.propose_change(&add(2));
    harness.apply_change(Reconfiguration::Voter(MemberId(2)));
    harness.propose_change(&MemberChange::Remove(MemberId(ME)));
    harness.write();
    harness.acknowledge(harness.driver.node.raft.raft_log.last_index());
    harness.apply_change(Reconfiguration::Removed(MemberId(ME)));
    assert!(harness.driver.status().is_leader && harness.voters() == [2]);
    harness.read();
    harness.tick(1);
    assert!(harness.reads.is_empty(), "member 2 may lead already, and have answered writes");
}

#[test]
fn the_last_member_skips_read_index_once_shared_entries_are_applied() {
    let mut harness = DriverHarness::leading();
    harness.propose_change(&add(2));
    assert!(harness.driver.status().is_only_member);
    harness.apply_change(Reconfiguration::Voter(MemberId(2)));
    assert!(!harness.driver.status().is_only_member);
    harness.propose_change(&MemberChange::Remove(MemberId(2)));
    harness.propose();
    harness.write();
    let last = harness.driver.node.raft.raft_log.last_index();
    harness.acknowledge(last - 1);
    harness.apply_change(Reconfiguration::Removed(MemberId(2)));
    assert_eq!(harness.voters(), [ME]);
    assert!(!harness.driver.status().is_only_member, "member 2 may have entry {last} and its commit");
    harness.write();
    assert_eq!(harness.apply(), [last]);
    assert!(harness.driver.status().is_only_member);
}

#[test]
fn a_member_with_a_learner_is_not_sole() {
    let mut harness = DriverHarness::leading();
    let learner = MemberChange::Add {
        id: MemberId(2),
        peer_urls: vec!["http://m2:1".to_owned()],
        is_learner: true,
        learners_max: 1,
    };
    harness.propose_change(&learner);
    harness.apply_change(Reconfiguration::Learner(MemberId(2)));
    assert_eq!(harness.voters(), [ME]);
    assert!(!harness.driver.status().is_only_member);
}

#[test]
fn a_sole_voter_campaigns_once_its_log_is_persisted() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[ME, 2]), 0);
    let change = LogEntry { kind: EntryKind::ConfChange, ..entry(1, 2, MemberChange::Remove(MemberId(2)).encode(1)) };
    harness.follow(2, entry_id(0, 0), vec![change], 1);
    harness.apply_change(Reconfiguration::Removed(MemberId(2)));
    // The leader appends until it transfers leadership, and this member's disk is slow.
    harness.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term, message.commit) = (1, 2, 1);
        message.entries = vec![convert::to_entry(entry(2, 2, put(2)))].into();
    });
    harness.step(MessageType::MsgTimeoutNow, 2, |_| {});
    harness.tick(100);
    assert!(!harness.driver.status().is_leader);
    harness.write();
    harness.tick(100);
    assert!(harness.driver.status().is_leader);
}

#[test]
fn a_leader_that_was_removed_outlives_its_last_writes() {
    let mut harness = grown();
    harness.propose_change(&MemberChange::Remove(MemberId(ME)));
    harness.write();
    let answer = harness.propose();
    let last = harness.driver.node.raft.raft_log.last_index();
    harness.acknowledge(last - 1);
    harness.apply_change(Reconfiguration::Removed(MemberId(ME)));
    // The proposal was on its way to the disk when the removal was applied.
    harness.write();
    for member in [2, 3] {
        harness.step(MessageType::MsgAppendResponse, member, |message| message.index = last);
    }
    assert_eq!(harness.apply(), [last]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_learner_is_caught_up_at_nine_tenths_and_the_leader_alone_knows() {
    let mut harness = DriverHarness::leading();
    harness.propose_change(&MemberChange::Add {
        id: MemberId(2),
        peer_urls: vec!["http://m2:1".to_owned()],
        is_learner: true,
        learners_max: 1,
    });
    harness.write();
    harness.apply_change(Reconfiguration::Learner(MemberId(2)));
    for _ in 0..8 {
        harness.propose();
        harness.write();
    }
    assert_eq!(harness.driver.node.raft.raft_log.last_index(), 10);
    assert_eq!(harness.driver.check_caught_up(MemberId(2)), Err(Refusal::LearnerNotReady));
    harness.acknowledge(8);
    assert_eq!(harness.driver.check_caught_up(MemberId(2)), Err(Refusal::LearnerNotReady));
    harness.acknowledge(9);
    assert_eq!(harness.driver.check_caught_up(MemberId(2)), Ok(Reply::Empty));
    assert_eq!(harness.driver.check_caught_up(MemberId(9)), Err(Refusal::MemberNotFound));
    assert_eq!(following().driver.check_caught_up(MemberId(2)), Err(Refusal::NotLeader));
}

fn mark(index: u64, term: u64) -> SnapshotMark {
    SnapshotMark { index: Index::new(index), term: Term::new(term), voters: vec![1, 2, 3], learners: Vec::new() }
}

/// A leader with a compacted log, of which member 2 has nothing.
fn lagging() -> DriverHarness {
    let mut harness = DriverHarness::new(tail(0, 200, 200, &[1, 2, 3]), 200);
    harness.handle(RaftEvent::StoreDurable { index: Index::new(200) });
    harness.elect();
    harness.step(MessageType::MsgAppendResponse, 2, |message| {
        (message.index, message.reject, message.reject_hint) = (200, true, 0);
    });
    harness
}

#[test]
fn a_member_that_needs_compacted_entries_gets_a_snapshot() {
    let mut harness = lagging();
    assert!(std::mem::take(&mut harness.snapshot_wanted));
    harness.tick(1);
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot_wanted, "asked for as long as there are none");
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    let term = harness.term();
    assert_eq!(harness.snapshot, Some(SendSnapshot { to: MemberId(2), term: Term::new(term), mark: mark(200, 1) }));
    assert!(harness.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgSnapshot));

    // The log is retained from the snapshot's index while the snapshot is in flight.
    harness.step(MessageType::MsgAppendResponse, 3, |message| message.index = 201);
    harness.apply();
    let propose = |harness: &mut DriverHarness, count: u64| {
        for _ in 0..count {
            harness.propose();
            harness.write();
        }
        let last = harness.driver.node.raft.raft_log.last_index();
        harness.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
        harness.apply();
        last
    };
    let last = propose(&mut harness, 100);
    harness.handle(RaftEvent::StoreDurable { index: Index::new(last) });
    assert_eq!(harness.compaction.take().unwrap().through, Index::new(200));
    harness.messages.clear();
    harness.handle(RaftEvent::SnapshotSent { to: MemberId(2), arrived: true });
    harness.step(MessageType::MsgAppendResponse, 2, |message| message.index = 200);
    let next = harness.messages.iter().find(|message| message.to == 2 && !message.entries.is_empty()).unwrap();
    assert_eq!(next.entries[0].index, 201);
    // The entries that an active member lacks are retained too.
    let last = propose(&mut harness, 100);
    harness.handle(RaftEvent::StoreDurable { index: Index::new(last) });
    assert_eq!(harness.compaction.take().unwrap().through, Index::new(200));
    harness.acknowledge(last);
    harness.handle(RaftEvent::StoreDurable { index: Index::new(last) });
    assert_eq!(harness.compaction.take().unwrap().through, Index::new(last - 10));
}

#[test]
fn evicted_entries_after_a_snapshot_are_read_from_the_wal() {
    let mut harness = lagging();
    harness.driver.set_retained_bytes_max(0);
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot.is_some());
    for _ in 0..100 {
        harness.propose();
    }
    harness.write();
    harness.step(MessageType::MsgAppendResponse, 3, |message| message.index = 301);
    harness.apply();
    harness.handle(RaftEvent::StoreDurable { index: Index::new(301) });
    let LogCompaction { through, evicted, .. } = harness.compaction.take().unwrap();
    assert_eq!((through.get(), evicted.get()), (200, 301));
    assert_eq!(harness.driver.node.store().first(), Index::new(302));

    harness.handle(RaftEvent::SnapshotSent { to: MemberId(2), arrived: true });
    harness.step(MessageType::MsgAppendResponse, 2, |message| message.index = 200);
    assert!(harness.wal_read.take().is_some());
    harness.messages.clear();
    let term = harness.term();
    harness.handle(RaftEvent::EntriesFetched(vec![entry(201, term, ""), entry(202, term, "")]));
    let next = harness.messages.iter().find(|message| message.to == 2 && !message.entries.is_empty()).unwrap();
    assert_eq!((next.index, next.log_term, next.entries[0].index, next.entries.len()), (200, 1, 201, 2));
    // The rest is no longer in the WAL, so another snapshot is needed.
    assert!(harness.wal_read.take().is_some());
    harness.snapshot_wanted = false;
    harness.handle(RaftEvent::EntriesFetched(Vec::new()));
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot_wanted);
}

#[test]
fn an_oversized_wal_can_drop_all_evicted_entries() {
    let mut harness = lagging();
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    for (retained_bytes_max, last) in [(0, 301), (u64::MAX, 401)] {
        harness.driver.set_retained_bytes_max(retained_bytes_max);
        for _ in 0..100 {
            harness.propose();
        }
        harness.write();
        harness.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
        harness.apply();
        harness.handle(RaftEvent::StoreDurable { index: Index::new(last) });
        let LogCompaction { through, evicted, .. } = harness.compaction.take().unwrap();
        assert_eq!((through.get(), evicted.get()), (200, 301));
    }
}

/// Member 3 takes a hundred entries more, and member 2 none. Returns the index through which the log is then compacted.
fn release(harness: &mut DriverHarness) -> u64 {
    for _ in 0..100 {
        harness.propose();
    }
    harness.write();
    let last = harness.driver.node.raft.raft_log.last_index();
    harness.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
    harness.apply();
    harness.handle(RaftEvent::StoreDurable { index: Index::new(last) });
    harness.compaction.take().unwrap().through.get()
}

#[test]
fn entries_are_retained_for_a_silent_member_for_a_request_timeout() {
    let mut harness = DriverHarness::new(tail(0, 200, 200, &[1, 2, 3]), 200);
    harness.elect();
    harness.acknowledge(200);
    // The silence counts from the next quorum check, which comes within ten ticks.
    for (ticks, through) in [(REQUEST_TICKS - 1, 200), (12, 391)] {
        for _ in 0..ticks {
            harness.tick(1);
            harness.step(MessageType::MsgHeartbeatResponse, 3, |_| {});
        }
        assert_eq!(release(&mut harness), through);
    }
}

#[test]
fn a_member_that_needs_a_snapshot_retains_no_entries_before_it_is_sent() {
    let mut harness = DriverHarness::new(tail(0, 200, 200, &[1, 2, 3]), 200);
    harness.driver.set_retained_bytes_max(0);
    harness.elect();
    harness.acknowledge(200);
    harness.tick(1);
    assert_eq!(release(&mut harness), 200);
    // The WAL grew too long and dropped all retained entries.
    harness.step(MessageType::MsgAppendResponse, 2, |message| {
        (message.index, message.reject, message.reject_hint) = (300, true, 200);
    });
    assert!(harness.wal_read.take().is_some());
    harness.handle(RaftEvent::EntriesFetched(Vec::new()));
    assert!(harness.snapshot_wanted);
    assert_eq!(release(&mut harness), 391);
    let term = harness.term();
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(401, term) });
    assert_eq!(release(&mut harness), 401, "the entries after the snapshot");
}

#[test]
fn the_end_of_one_transfer_leaves_the_snapshot_of_another_member() {
    let mut harness = lagging();
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(3), mark: mark(200, 1) });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot.is_none());
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.handle(RaftEvent::SnapshotSent { to: MemberId(3), arrived: false });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert_eq!(harness.snapshot.map(|order| order.to), Some(MemberId(2)));
}

#[test]
fn a_failed_snapshot_is_prepared_again() {
    let mut harness = lagging();
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot.is_some());
    (harness.snapshot, harness.snapshot_wanted) = (None, false);
    harness.handle(RaftEvent::SnapshotSent { to: MemberId(2), arrived: false });
    harness.tick(1);
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot_wanted && harness.snapshot.is_none());
    // Raft did not use the prepared snapshot, so it is discarded.
    harness.handle(RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) });
    harness.handle(RaftEvent::SnapshotSent { to: MemberId(2), arrived: false });
    harness.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(harness.snapshot.is_none());
}

#[test]
fn a_leader_that_steps_down_in_the_same_round_sends_no_snapshot() {
    let mut harness = lagging();
    harness.tick(1);
    harness.messages.clear();
    harness.driver.handle(&mut vec![RaftEvent::SnapshotReady { to: MemberId(2), mark: mark(200, 1) }], Index::new(200));
    let term = harness.term();
    let message = |kind: MessageType, from: u64, term: u64| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (from, ME, term);
        RaftEvent::Message(Box::new(message))
    };
    let answer = message(MessageType::MsgHeartbeatResponse, 2, term);
    let successor = message(MessageType::MsgHeartbeat, 3, term + 1);
    harness.driver.handle(&mut vec![answer, successor], Index::new(200));
    harness.execute();
    harness.write();
    assert!(!harness.driver.status().is_leader && harness.snapshot.is_none());
    assert!(harness.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgSnapshot));
}

#[test]
fn a_snapshot_is_installed_before_it_is_acknowledged() {
    let mut harness = following();
    let lost = harness.propose();
    harness.handle(RaftEvent::Placed(Placement { request_ids: vec![1], outcome: Ok(position(5, 7)) }));
    harness.messages.clear();
    harness.handle(RaftEvent::SnapshotReceived { from: MemberId(2), term: Term::new(7), mark: mark(50, 7) });
    assert_eq!(harness.install, Some(Index::new(50)));
    assert_eq!(refusal(&lost), Some(Refusal::Timeout), "what became of it is not known");
    // Later entries wait for the snapshot.
    harness.follow(7, entry_id(50, 7), vec![entry(51, 7, "")], 51);
    assert!(harness.marks.is_empty() && harness.committed.is_empty());
    let acknowledged = |harness: &DriverHarness| {
        let is_answer = |message: &&Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        harness.messages.iter().filter(is_answer).map(|message| message.index).max()
    };
    assert_eq!(acknowledged(&harness), None);
    // No campaign while the snapshot is being installed.
    harness.tick(100);
    harness.step(MessageType::MsgTimeoutNow, 2, |_| {});
    assert_eq!(harness.driver.node.raft.state, StateRole::Follower);
    harness.applied = Index::new(50);
    harness.handle(RaftEvent::SnapshotInstalled { index: Index::new(50) });
    assert_eq!(harness.marks, [mark(50, 7)]);
    assert_eq!(acknowledged(&harness), None, "before the log knows");
    harness.write();
    assert_eq!(acknowledged(&harness), Some(51));
    assert_eq!(harness.apply(), [51]);
    harness.follow(7, entry_id(51, 7), vec![entry(52, 7, "")], 52);
    assert_eq!(harness.apply(), [52]);
    harness.tick(30);
    assert_eq!(harness.driver.node.raft.state, StateRole::Candidate);
}

#[test]
fn the_wal_records_a_snapshot_before_it_is_compacted() {
    let mut harness = following();
    harness.handle(RaftEvent::SnapshotReceived { from: MemberId(2), term: Term::new(7), mark: mark(50, 7) });
    harness.applied = Index::new(50);
    harness.handle(RaftEvent::StoreDurable { index: Index::new(50) });
    assert!(harness.compaction.is_none() && harness.marks.is_empty());
    harness.handle(RaftEvent::SnapshotInstalled { index: Index::new(50) });
    assert_eq!(harness.marks, [mark(50, 7)]);
}

#[test]
fn a_stale_or_foreign_snapshot_changes_nothing() {
    let mut harness = following();
    for (term, mark) in [
        (7, mark(1, 7)),
        (6, mark(50, 6)),
        (7, SnapshotMark { voters: vec![2, 3], ..mark(50, 7) }),
        (7, SnapshotMark { voters: Vec::new(), learners: vec![1], ..mark(50, 7) }),
    ] {
        harness.handle(RaftEvent::SnapshotReceived { from: MemberId(2), term: Term::new(term), mark });
        assert_eq!((harness.install, harness.driver.node.raft.raft_log.last_index()), (None, 1));
    }
    harness.handle(RaftEvent::SnapshotInstalled { index: Index::new(50) });
    harness.follow(7, entry_id(1, 7), vec![entry(2, 7, "")], 2);
    assert_eq!(harness.apply(), [2]);
}

#[test]
fn a_conf_change_in_a_snapshot_is_not_applied_twice() {
    let mut harness = following();
    let change = LogEntry { kind: EntryKind::ConfChange, data: add(4).encode(0), ..entry(2, 7, "") };
    harness.follow(7, entry_id(1, 7), vec![change], 2);
    let voters = vec![1, 2, 3];
    harness.handle(RaftEvent::SnapshotReceived {
        from: MemberId(2),
        term: Term::new(7),
        mark: SnapshotMark { voters, ..mark(50, 7) },
    });
    // The old store applies the ConfChange before it is replaced. In the snapshot that member is already removed.
    let CommittedEntry { entry, waiter } = harness.committed.pop().unwrap();
    let reconfiguration = Reconfiguration::Voter(MemberId(4));
    harness.handle(RaftEvent::Reconfigured { index: entry.index, reconfiguration, waiter, result: Ok(Reply::Empty) });
    assert_eq!(harness.voters(), [1, 2, 3]);
    harness.applied = Index::new(50);
    harness.handle(RaftEvent::SnapshotInstalled { index: Index::new(50) });
    harness.write();
    assert_eq!(harness.voters(), [1, 2, 3]);
}

/// raft-rs batches entries into a queued empty append, whatever its index.
#[test]
fn an_append_has_the_index_of_its_entries() {
    let mut harness = DriverHarness::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    harness.elect();
    harness.acknowledge(4);
    harness.propose();
    harness.propose();
    harness.write();
    harness.messages.clear();
    let answer = |from, change: &dyn Fn(&mut Message)| {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppendResponse);
        (message.from, message.to, message.term, message.index) = (from, ME, 2, 6);
        change(&mut message);
        RaftEvent::Message(Box::new(message))
    };
    // Member 3 has everything, so an empty append to member 2 announces the commit. Then member 2 rejects an append.
    let lacks = answer(2, &|message| (message.reject, message.reject_hint, message.log_term) = (true, 4, 2));
    harness.driver.handle(&mut vec![answer(3, &|_| {}), lacks], harness.applied);
    harness.execute();
    let appends = harness.messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgAppend);
    let places = appends.map(|append| {
        let entries: Vec<u64> = append.entries.iter().map(|entry| entry.index).collect();
        (append.to, append.index, append.log_term, entries)
    });
    assert_eq!(places.collect::<Vec<_>>(), [(2, 4, 2, vec![5, 6]), (3, 6, 2, vec![])]);
}

/// The test above, with a successor's heartbeat in the same round.
#[test]
fn an_append_of_a_deposed_leader_has_the_index_of_its_entries() {
    let mut harness = DriverHarness::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    harness.elect();
    harness.acknowledge(4);
    harness.propose();
    harness.propose();
    harness.write();
    harness.messages.clear();
    let message = |kind, from, term, change: &dyn Fn(&mut Message)| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term, message.index) = (from, ME, term, 6);
        change(&mut message);
        RaftEvent::Message(Box::new(message))
    };
    let answer = MessageType::MsgAppendResponse;
    let lacks = message(answer, 2, 2, &|lacks| (lacks.reject, lacks.reject_hint, lacks.log_term) = (true, 4, 2));
    let successor = message(MessageType::MsgHeartbeat, 3, 3, &|heartbeat| heartbeat.index = 0);
    harness.driver.handle(&mut vec![message(answer, 3, 2, &|_| {}), lacks, successor], harness.applied);
    harness.execute();
    harness.write();
    let with_entries: Vec<_> = harness.messages.iter().filter(|message| !message.entries.is_empty()).collect();
    assert!(!with_entries.is_empty(), "{:?}", harness.messages);
    assert!(with_entries.iter().all(|append| append.index + 1 == append.entries[0].index), "{with_entries:?}");
}

#[test]
fn a_follower_does_not_forward_a_peers_read_index() {
    let mut harness = DriverHarness::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    harness.follow(2, entry_id(3, 1), vec![entry(4, 2, "theirs")], 4);
    harness.messages.clear();
    harness.step(MessageType::MsgReadIndex, 3, |message| {
        message.term = 0;
        message.entries = vec![Entry { data: Bytes::from_static(b"context"), ..Entry::default() }].into();
    });
    assert!(harness.messages.is_empty(), "{:?}", harness.messages);
}

#[test]
fn the_commit_of_a_conf_change_is_persisted_before_it_is_revealed() {
    let mut harness = grown();
    harness.propose_change(&MemberChange::Remove(MemberId(3)));
    harness.write();
    let before = harness.unpersisted.len();
    let change = harness.driver.node.raft.raft_log.last_index();
    harness.messages.clear();
    harness.acknowledge(change);
    assert_eq!(harness.unpersisted.len(), before + 1, "the commit index alone, but for this, is not worth a write");
    harness.propose();
    harness.tick(1);
    assert_eq!(harness.driver.status().committed, Index::new(change));
    assert!(harness.committed.is_empty(), "applied before it was written that it is committed");
    assert!(harness.messages.iter().all(|message| message.commit < change), "{:?}", harness.messages);
    harness.write();
    assert_eq!(harness.committed.len(), 1);
    assert!(harness.messages.iter().any(|message| message.commit == change), "{:?}", harness.messages);
    harness.apply_change(Reconfiguration::Removed(MemberId(3)));
    harness.propose();
    harness.write();
    harness.acknowledge(harness.driver.node.raft.raft_log.last_index());
    assert!(harness.unpersisted.is_empty());
}
