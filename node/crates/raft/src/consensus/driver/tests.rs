//! Tests the driver as its runner sees it. No other member runs: the tests make their messages.

use bytes::Bytes;
use crossbeam_channel::{Receiver, bounded};
use kuorum_state::apply::Answer;
use kuorum_state::cluster::{Change, MemberId, Reconfiguration};
use kuorum_state::command::Command;
use kuorum_wal::EntryKind;
use kuorum_wal::SnapshotMark;

use super::*;
use kuorum_proto::etcdserverpb::PutRequest;

use crate::consensus::answers::Waiter;
use crate::consensus::effects::{Forward, Release, SendSnapshot};
use crate::consensus::older::Lacked;
use crate::consensus::proposals::Placement;

const ME: u64 = 1;
const TICK_MS: u64 = 100;
const REQUEST_TICKS: u64 = 5_000 / TICK_MS + 20;

fn options(applied: u64) -> Options {
    Options {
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

fn place(index: u64, term: u64) -> Place {
    Place { index: Index::new(index), term: Term::new(term) }
}

/// A tail after the entry `before` (index, term).
fn tail_after(before: (u64, u64), commit: u64, voters: &[u64], learners: &[u64]) -> Tail {
    let hard_state = kuorum_wal::HardState { term: Term::new(1), vote: ME, commit: Index::new(commit) };
    Tail::new((Index::new(before.0), Term::new(before.1)), &hard_state, voters, learners)
}

/// A tail after entry `before` of term 1 that holds `count` entries of term 1.
fn tail(before: u64, count: u64, commit: u64, voters: &[u64]) -> Tail {
    let term_before = u64::from(before > 0);
    let mut tail = tail_after((before, term_before), commit, voters, &[]);
    tail.extend((before + 1..=before + count).map(|index| entry(index, 1, "old")).collect());
    tail
}

/// A driver with a fake WAL and a fake apply thread, which the test steps.
struct Bench {
    driver: Driver,
    unwritten: VecDeque<u64>,
    committed: Vec<Committed>,
    reads: Vec<(Index, Waiter)>,
    reads_failed: u64,
    proposals_failed: u64,
    released: Option<Release>,
    messages: Vec<Message>,
    forwards: Vec<Forward>,
    placements: Vec<(MemberId, Placement)>,
    marks: Vec<SnapshotMark>,
    snapshot_wanted: bool,
    snapshot: Option<SendSnapshot>,
    lacked: Option<Lacked>,
    install: Option<Index>,
    dead: Option<String>,
    remarks: Vec<String>,
    applied: Index,
    /// The request id of the last proposal.
    number: u64,
}

/// A command with this request id.
fn put(number: u64) -> Bytes {
    let request = PutRequest { key: "k".into(), ..PutRequest::default() };
    Command::Put(request).encode(number, kuorum_state::command::Judgement::default())
}

fn command(number: u64) -> Payload {
    Payload { number, kind: EntryKind::Normal, data: put(number) }
}

impl Bench {
    fn new(tail: Tail, applied: u64) -> Bench {
        let driver = Driver::new(tail, options(applied)).unwrap();
        let mut bench = Bench {
            driver,
            unwritten: VecDeque::new(),
            committed: Vec::new(),
            reads: Vec::new(),
            reads_failed: 0,
            proposals_failed: 0,
            released: None,
            messages: Vec::new(),
            forwards: Vec::new(),
            placements: Vec::new(),
            marks: Vec::new(),
            snapshot_wanted: false,
            snapshot: None,
            lacked: None,
            install: None,
            dead: None,
            remarks: Vec::new(),
            applied: Index::new(applied),
            number: 0,
        };
        bench.carry_out();
        bench
    }

    /// A sole voter that leads and has applied the empty entry of its term.
    fn leading() -> Bench {
        let mut bench = Bench::new(tail(0, 0, 0, &[ME]), 0);
        bench.write();
        bench.apply();
        bench
    }

    fn handle(&mut self, event: Event) {
        self.driver.handle(&mut vec![event], self.applied);
        self.carry_out();
    }

    fn tick(&mut self, count: u64) {
        for _ in 0..count {
            self.driver.tick();
            self.carry_out();
        }
    }

    fn carry_out(&mut self) {
        let effects = self.driver.effects();
        self.dead = effects.dead.or(self.dead.take());
        self.remarks.extend(effects.remarks);
        for (waiter, answer) in effects.answers {
            answer_to(&waiter, answer);
        }
        self.unwritten.extend(effects.appends.iter().map(|append| append.number));
        self.marks.extend(effects.appends.into_iter().filter_map(|append| append.mark));
        self.snapshot_wanted |= effects.snapshot_wanted;
        self.snapshot = effects.snapshot.or(self.snapshot.take());
        self.lacked = effects.lacked.or(self.lacked.take());
        self.install = effects.install.or(self.install.take());
        self.committed.extend(effects.committed);
        self.reads.extend(effects.reads);
        self.reads_failed += effects.reads_failed;
        self.proposals_failed += effects.proposals_failed;
        self.released = effects.release.or(self.released.take());
        self.messages.extend(effects.messages);
        self.forwards.extend(effects.forwards);
        self.placements.extend(effects.placements);
    }

    /// Persists all outstanding appends, and those that result.
    fn write(&mut self) {
        while let Some(number) = self.unwritten.pop_front() {
            self.handle(Event::Persisted { number });
        }
    }

    /// Applies the committed entries, responds, and returns their indexes.
    fn apply(&mut self) -> Vec<u64> {
        let committed = std::mem::take(&mut self.committed);
        for Committed { entry, waiter } in &committed {
            assert_eq!(entry.index, self.applied.next());
            self.applied = entry.index;
            answer_to(waiter, Ok(Reply::Empty));
        }
        self.driver.handle(&mut Vec::new(), self.applied);
        self.carry_out();
        committed.iter().map(|committed| committed.entry.index.get()).collect()
    }

    fn propose(&mut self) -> Receiver<Answer> {
        let (sender, receiver) = bounded(1);
        self.number += 1;
        let payload = command(self.number);
        self.handle(Event::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        receiver
    }

    fn propose_change(&mut self, change: &Change) -> Receiver<Answer> {
        let (sender, receiver) = bounded(1);
        self.number += 1;
        let payload = Payload { number: self.number, kind: EntryKind::ConfChange, data: change.encode(self.number) };
        self.handle(Event::Propose(Proposal { payload, waiter: Waiter::Thread(sender) }));
        receiver
    }

    /// Persists the commit of a ConfChange, and applies all committed entries. The last is the ConfChange, with this effect.
    fn apply_change(&mut self, reconfiguration: Reconfiguration) {
        self.write();
        let Committed { entry, waiter } = self.committed.pop().unwrap();
        assert_eq!(entry.kind, EntryKind::ConfChange);
        self.apply();
        self.applied = entry.index;
        let answer = Ok(Reply::Empty);
        self.handle(Event::Reconfigured { index: entry.index, reconfiguration, waiter, answer });
    }

    fn term(&self) -> u64 {
        self.driver.standing().term.get()
    }

    fn voters(&self) -> Vec<u64> {
        self.driver.node.store().conf_state().get_voters().to_vec()
    }

    fn read(&mut self) -> Receiver<Answer> {
        let (sender, receiver) = bounded(1);
        self.handle(Event::Read { waiter: Waiter::Thread(sender) });
        receiver
    }

    /// A message from another member.
    fn step(&mut self, kind: MessageType, from: u64, change: impl FnOnce(&mut Message)) {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to) = (from, ME);
        message.term = self.driver.node.raft.term;
        change(&mut message);
        self.handle(Event::Message(Box::new(message)));
    }

    /// Wins an election with the vote of member 2, and persists its log.
    fn elect(&mut self) {
        while self.driver.node.raft.state != StateRole::Candidate {
            self.tick(1);
        }
        self.write();
        self.step(MessageType::MsgRequestVoteResponse, 2, |_| {});
        assert!(self.driver.standing().is_leader);
        self.write();
    }

    /// Member 2 acknowledges everything up to `index`.
    fn acknowledge(&mut self, index: u64) {
        self.step(MessageType::MsgAppendResponse, 2, |message| message.index = index);
    }

    /// Member 2 leads a later term and sends its entries after `before` (index, term).
    fn follow(&mut self, term: u64, before: (u64, u64), entries: Vec<LogEntry>, commit: u64) {
        self.step(MessageType::MsgAppend, 2, |message| {
            message.term = term;
            (message.index, message.log_term) = before;
            message.entries = entries.into_iter().map(convert::to_entry).collect::<Vec<_>>().into();
            message.commit = commit;
        });
        self.write();
    }
}

fn answer_to(waiter: &Waiter, answer: Answer) {
    match waiter {
        // A test that ignores the result has dropped the receiver.
        Waiter::Thread(sender) => drop(sender.try_send(answer)),
        Waiter::None => {}
        Waiter::Shard(_) => unreachable!("no I/O worker waits here"),
    }
}

fn refusal(receiver: &Receiver<Answer>) -> Option<Refusal> {
    receiver.try_recv().ok().map(|answer| answer.unwrap_err())
}

#[test]
fn a_lone_voter_commits_what_its_log_holds() {
    let mut bench = Bench::leading();
    let standing = Standing {
        leader: Some(MemberId(ME)),
        term: Term::new(2),
        committed: Index::new(1),
        is_leader: true,
        is_settled: true,
        is_sole: true,
    };
    assert_eq!(bench.driver.standing(), standing);
    let answer = bench.propose();
    assert!(bench.committed.is_empty(), "committed before it is written");
    assert_eq!(bench.driver.pending(), 1);
    bench.write();
    assert_eq!(bench.driver.pending(), 0);
    assert!(answer.is_empty(), "answered before it is applied");
    assert_eq!(bench.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_read_waits_for_a_commit_in_the_leaders_term() {
    let mut bench = Bench::new(tail(0, 3, 2, &[ME]), 1);
    bench.read();
    assert!(bench.reads.is_empty());
    bench.write();
    let indexes: Vec<u64> = bench.reads.iter().map(|(index, _)| index.get()).collect();
    // Entry 4 is the empty one of the new term.
    assert_eq!(indexes, [4]);
    assert_eq!(bench.apply(), [2, 3, 4]);
}

#[test]
fn a_restart_applies_again_what_is_committed_and_not_applied() {
    let mut bench = Bench::new(tail(5, 10, 12, &[ME]), 8);
    let handed: Vec<u64> = bench.committed.iter().map(|committed| committed.entry.index.get()).collect();
    assert_eq!(handed, [9, 10, 11, 12]);
    assert!(bench.driver.standing().is_leader && !bench.driver.standing().is_settled, "what it knows of leases is old");
    bench.write();
    assert!(!bench.driver.standing().is_settled);
    assert_eq!(bench.apply(), (9..=16).collect::<Vec<_>>());
    assert!(bench.driver.standing().is_settled);
}

#[test]
fn log_and_store_that_do_not_belong_together_are_refused_in_words() {
    let refused = |tail, applied| Driver::new(tail, options(applied)).err().expect("refused");
    assert!(
        refused(tail(0, 3, 3, &[ME]), 4).contains("the store has applied entry 4 but the log holds entries 1 to 3")
    );
    assert!(
        refused(tail(5, 3, 8, &[ME]), 3).contains("the store has applied entry 3 but the log holds entries 6 to 8")
    );
    assert!(refused(tail(0, 3, 9, &[ME]), 3).contains("commit index 9 lies outside 3 to 3"));
    assert!(refused(tail(0, 5, 2, &[ME]), 3).contains("commit index 2 lies outside 3 to 5"));
    assert!(Driver::new(tail(5, 0, 5, &[ME]), options(5)).is_ok());
}

#[test]
fn a_proposal_that_is_not_committed_in_time_is_answered_once() {
    let mut bench = Bench::leading();
    let answer = bench.propose();
    bench.tick(REQUEST_TICKS - 1);
    assert_eq!(refusal(&answer), None);
    bench.tick(1);
    assert_eq!((refusal(&answer), bench.proposals_failed), (Some(Refusal::Timeout), 1));
    // It is in the log all the same.
    bench.write();
    assert_eq!(bench.apply(), [2]);
    assert_eq!(refusal(&answer), None);
}

#[test]
fn a_read_without_a_leader_is_answered_in_time() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let answer = bench.read();
    bench.tick(REQUEST_TICKS - 1);
    assert_eq!((refusal(&answer), bench.reads_failed), (None, 0));
    bench.tick(1);
    assert_eq!((refusal(&answer), bench.reads_failed), (Some(Refusal::NoLeader), 1));
}

#[test]
fn a_proposal_waits_for_a_leader() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let (late, answer) = (bench.propose(), bench.propose());
    bench.tick(REQUEST_TICKS - 1);
    assert_eq!(refusal(&late), None);
    bench.tick(1);
    assert_eq!((refusal(&late), refusal(&answer)), (Some(Refusal::Timeout), Some(Refusal::Timeout)));
    let answer = bench.propose();
    bench.elect();
    bench.acknowledge(2);
    assert_eq!(bench.apply(), [1, 2]);
    assert!(answer.recv().unwrap().is_ok());
}

/// Member 1 of three, following member 2 in a term of its own, with an empty entry applied.
fn following() -> Bench {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.follow(7, (0, 0), vec![entry(1, 7, "")], 1);
    assert_eq!(bench.apply(), [1]);
    bench
}

#[test]
fn a_proposal_goes_to_the_leader_and_is_answered_where_it_was_made() {
    let mut bench = following();
    let answer = bench.propose();
    let Forward { to, entries } = bench.forwards.pop().unwrap();
    assert_eq!((to, entries), (MemberId(2), vec![command(1)]));
    let place = place(2, 7);
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Ok(place) }));
    let replicated = entry(2, 7, put(1));
    bench.follow(7, (1, 7), vec![replicated], 2);
    assert_eq!(refusal(&answer), None);
    assert_eq!(bench.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_placement_that_comes_after_the_entry_changes_nothing() {
    let mut bench = following();
    let (answer, lost) = (bench.propose(), bench.propose());
    bench.follow(7, (1, 7), vec![entry(2, 7, put(1))], 2);
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Ok(place(2, 7)) }));
    bench.apply();
    assert!(answer.recv().unwrap().is_ok());
    // The leader appended the other proposal at an index that another leader has overwritten.
    bench.handle(Event::Placed(Placement { numbers: vec![2], outcome: Ok(place(1, 6)) }));
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
}

/// The placement arrives in the same round as the append that commits the entry, before the WAL has it.
#[test]
fn a_placement_between_commit_and_disk_changes_nothing() {
    let mut bench = following();
    let answer = bench.propose();
    bench.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term, message.commit) = (1, 7, 2);
        let replicated = entry(2, 7, put(1));
        message.entries = vec![convert::to_entry(replicated)].into();
    });
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Ok(place(2, 7)) }));
    assert_eq!(refusal(&answer), None);
    bench.write();
    assert_eq!(bench.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_forwarded_proposal_whose_place_was_taken_is_told() {
    let mut bench = following();
    let (lost, kept) = (bench.propose(), bench.propose());
    bench.handle(Event::Placed(Placement { numbers: vec![1, 2], outcome: Ok(place(2, 7)) }));
    // Another leader has the second proposal, and has overwritten the first.
    let theirs = |index, data| entry(index, 8, data);
    bench.follow(8, (1, 7), vec![theirs(2, Bytes::new()), theirs(3, put(2))], 3);
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
    assert_eq!(bench.apply(), [2, 3]);
    assert!(kept.recv().unwrap().is_ok());
}

#[test]
fn a_proposal_that_was_not_taken_goes_to_the_next_leader() {
    let mut bench = following();
    let answer = bench.propose();
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Err(Declined::NotLeader) }));
    bench.forwards.clear();
    bench.tick(1);
    assert_eq!(bench.forwards.pop().unwrap().to, MemberId(2), "which may lead by now");
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Err(Declined::TooManyRequests) }));
    assert_eq!(refusal(&answer), Some(Refusal::TooManyRequests));
}

#[test]
fn a_leader_says_what_became_of_what_others_sent() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    let forwarded = |numbers: &[u64]| Event::Forwarded {
        from: MemberId(3),
        entries: numbers.iter().map(|number| command(*number)).collect(),
    };
    bench.handle(forwarded(&[5, 6]));
    let declined = Placement { numbers: vec![5, 6], outcome: Err(Declined::NotLeader) };
    assert_eq!(bench.placements, [(MemberId(3), declined)]);
    bench.placements.clear();
    bench.elect();
    bench.handle(forwarded(&[5, 6]));
    let term = bench.term();
    let placed = Placement { numbers: vec![5, 6], outcome: Ok(place(2, term)) };
    assert_eq!(bench.placements, [(MemberId(3), placed)]);
}

#[test]
fn what_vouches_for_the_log_waits_for_the_disk_and_heartbeats_do_not() {
    let mut bench = following();
    let kinds = |bench: &mut Bench| -> Vec<MessageType> {
        std::mem::take(&mut bench.messages).iter().map(Message::get_msg_type).collect()
    };
    kinds(&mut bench);
    bench.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term) = (1, 7);
        message.entries = vec![convert::to_entry(entry(2, 7, "new"))].into();
    });
    assert_eq!(kinds(&mut bench), [], "acknowledged before it is written");
    bench.step(MessageType::MsgHeartbeat, 2, |_| {});
    assert_eq!(kinds(&mut bench), [MessageType::MsgHeartbeatResponse]);
    bench.step(MessageType::MsgRequestVote, 3, |message| {
        (message.term, message.index, message.log_term) = (8, 9, 8);
        message.context = b"CampaignTransfer"[..].into();
    });
    assert_eq!(kinds(&mut bench), [], "voted before the vote is written");
    bench.write();
    assert_eq!(kinds(&mut bench), [MessageType::MsgAppendResponse, MessageType::MsgRequestVoteResponse]);
}

#[test]
fn a_lone_voter_is_heard_in_its_term_once_that_is_written() {
    let mut tail = tail_after((3, 1), 3, &[ME], &[2]);
    tail.extend(vec![entry(4, 1, "old")]);
    let mut bench = Bench::new(tail, 3);
    assert_eq!(bench.term(), 2);
    bench.propose();
    bench.tick(1);
    assert!(bench.messages.is_empty(), "a start after a crash would lead in term 2 again, with other entries");
    bench.write();
    let told: Vec<_> = bench.messages.iter().map(|message| (message.to, message.term)).collect();
    assert!(!told.is_empty() && told.iter().all(|told| *told == (2, 2)), "{told:?}");
}

#[test]
fn a_leader_whose_disk_stands_still_hands_over() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.acknowledge(1);
    bench.propose();
    bench.acknowledge(2);
    for _ in 0..options(0).election_ticks {
        assert!(bench.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgTimeoutNow));
        bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
        bench.tick(1);
    }
    let handed: Vec<u64> = bench
        .messages
        .iter()
        .filter(|message| message.get_msg_type() == MessageType::MsgTimeoutNow)
        .map(|message| message.to)
        .collect();
    assert_eq!(handed, [2]);
}

#[test]
fn a_leader_whose_store_stands_still_hands_over() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    let hands_over = |bench: &mut Bench, ticks: u64| {
        for _ in 0..ticks {
            bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
            bench.tick(1);
        }
        bench.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow)
    };
    bench.acknowledge(1);
    bench.apply();
    assert!(!hands_over(&mut bench, 3 * REQUEST_TICKS), "there was nothing to apply");
    bench.propose();
    bench.write();
    bench.acknowledge(2);
    assert!(!hands_over(&mut bench, REQUEST_TICKS - 1), "a large request may take a while");
    assert!(hands_over(&mut bench, 2));
    // As a follower it refuses reads that would pile up behind apply.
    let term = bench.term() + 1;
    bench.follow(term, (2, term - 1), vec![entry(3, term, "")], 3);
    let read = bench.read();
    bench.step(MessageType::MsgReadIndexResp, 2, |message| {
        let context: Vec<u8> = [ME, 42, 1].iter().flat_map(|part| part.to_be_bytes()).collect();
        (message.index, message.entries) = (3, vec![Entry { data: context.into(), ..Entry::default() }].into());
    });
    assert_eq!((refusal(&read), bench.reads.len()), (Some(Refusal::Timeout), 0));
}

#[test]
fn a_member_whose_disk_stands_still_takes_so_much_and_answers_on() {
    let mut bench = following();
    let data = Bytes::from(vec![b'd'; 1 << 20]);
    let append = |bench: &mut Bench, index: u64| {
        bench.step(MessageType::MsgAppend, 2, |message| {
            (message.index, message.log_term) = (index - 1, 7);
            let large = entry(index, 7, data.clone());
            message.entries = vec![convert::to_entry(large)].into();
        });
    };
    for index in 2..1_000 {
        append(&mut bench, index);
    }
    let last = bench.driver.node.raft.raft_log.last_index();
    assert!((100..200).contains(&last), "{last} MiB are taken");
    bench.messages.clear();
    bench.step(MessageType::MsgHeartbeat, 2, |_| {});
    assert_eq!(bench.messages.len(), 1);
    // The disk is back: the leader learns from the next append what is missing.
    bench.write();
    bench.step(MessageType::MsgHeartbeat, 2, |message| message.commit = last);
    bench.apply();
    bench.messages.clear();
    append(&mut bench, 1_000);
    assert_eq!(
        bench.messages.iter().map(|answer| (answer.reject, answer.reject_hint)).collect::<Vec<_>>(),
        [(true, last)]
    );
    append(&mut bench, last + 1);
    assert_eq!(bench.driver.node.raft.raft_log.last_index(), last + 1);
}

fn kinds(messages: &[Message]) -> Vec<(MessageType, u64)> {
    messages.iter().map(|message| (message.get_msg_type(), message.to)).collect()
}

#[test]
fn members_elect_another_leader_at_once_when_the_leaders_process_has_ended() {
    let mut bench = following();
    bench.messages.clear();
    bench.handle(Event::Gone { member: MemberId(3) });
    assert_eq!((kinds(&bench.messages), bench.driver.standing().leader), (vec![], Some(MemberId(2))));
    bench.handle(Event::Gone { member: MemberId(2) });
    let ask = MessageType::MsgRequestPreVote;
    assert_eq!(kinds(&bench.messages), [(ask, 2), (ask, 3)], "asked first, without --pre-vote too");
    assert_eq!(bench.term(), 7);
    bench.step(MessageType::MsgRequestPreVoteResponse, 3, |message| message.term = 8);
    bench.write();
    bench.step(MessageType::MsgRequestVoteResponse, 3, |_| {});
    assert!(bench.driver.standing().is_leader);
}

#[test]
fn a_member_that_alone_takes_the_leader_to_be_gone_changes_nothing() {
    let mut bench = following();
    bench.handle(Event::Gone { member: MemberId(2) });
    // The others hear the leader and ignore the pre-vote. Soon this member hears it too.
    bench.step(MessageType::MsgHeartbeat, 2, |message| message.commit = 1);
    let standing = bench.driver.standing();
    assert_eq!((standing.leader, standing.term.get()), (Some(MemberId(2)), 7));
}

#[test]
fn a_leader_that_was_silent_before_its_process_ended_is_replaced_at_once_too() {
    let options = Options { pre_vote: true, ..options(0) };
    let mut driver = Driver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    driver.handle(&mut vec![heartbeat(7, 0)], Index::new(0));
    let write = |driver: &mut Driver| {
        let effects = driver.effects();
        let written = effects.appends.iter().map(|append| Event::Persisted { number: append.number });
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
    assert!(asked.len() > 3, "asked at {asked:?}: the others may have had a leader a moment longer");
    driver.tick();
    driver.handle(&mut vec![Event::Gone { member: MemberId(2) }], Index::new(0));
    assert!(write(&mut driver));
}

#[test]
fn members_stand_for_election_one_after_the_other() {
    let options = Options { member_id: MemberId(3), ..options(0) };
    let mut driver = Driver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    let to_me = |event| match event {
        Event::Message(mut message) => {
            message.to = 3;
            Event::Message(message)
        }
        other => other,
    };
    driver.handle(&mut vec![to_me(heartbeat(7, 0)), Event::Gone { member: MemberId(2) }], Index::new(0));
    let mut effects = driver.effects();
    effects
        .appends
        .drain(..)
        .for_each(|append| driver.handle(&mut vec![Event::Persisted { number: append.number }], Index::new(0)));
    let asks = |driver: &mut Driver| kinds(&driver.effects().messages).contains(&(MessageType::MsgRequestPreVote, 1));
    driver.tick();
    assert!(!asks(&mut driver), "it is the turn of member 1");
    driver.tick();
    assert!(asks(&mut driver));
}

#[test]
fn members_that_have_just_started_elect_a_leader_once_they_reach_a_majority() {
    let options = Options { early_first_election: true, ..options(0) };
    let mut driver = Driver::new(tail(0, 0, 0, &[1, 2, 3, 4, 5]), options).unwrap();
    let asked = |driver: &mut Driver, member| {
        driver.handle(&mut vec![Event::Reached { member: MemberId(member) }], Index::new(0));
        kinds(&driver.effects().messages).contains(&(MessageType::MsgRequestPreVote, member))
    };
    assert!(!asked(&mut driver, 2) && !asked(&mut driver, 2) && !asked(&mut driver, 7), "these are no majority");
    assert!(asked(&mut driver, 3));
    driver.handle(&mut vec![heartbeat(7, 0)], Index::new(0));
    driver.tick();
    assert!(!asked(&mut driver, 4), "there is a leader");
}

#[test]
fn a_vote_that_was_asked_for_a_moment_too_early_is_given() {
    let mut bench = following();
    let ask = |bench: &mut Bench, index| {
        bench.step(MessageType::MsgRequestPreVote, 3, |message| {
            (message.term, message.index, message.log_term) = (8, index, 7);
        });
    };
    bench.messages.clear();
    ask(&mut bench, 1);
    assert_eq!(kinds(&bench.messages), [], "there is a leader");
    bench.handle(Event::Gone { member: MemberId(2) });
    let granted =
        |message: &Message| message.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !message.reject;
    assert!(bench.messages.iter().any(granted), "{:?}", bench.messages);
}

#[test]
fn whoever_lacks_entries_is_not_waited_for() {
    let options = Options { member_id: MemberId(3), ..options(1) };
    let mut driver = Driver::new(tail(0, 1, 1, &[1, 2, 3]), options).unwrap();
    let message = |kind, from, term| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (from, 3, term);
        Event::Message(Box::new(message))
    };
    driver.handle(
        &mut vec![message(MessageType::MsgHeartbeat, 2, 1), Event::Gone { member: MemberId(2) }],
        Index::new(1),
    );
    assert_eq!(kinds(&driver.effects().messages), [(MessageType::MsgHeartbeatResponse, 2)]);
    // Member 1 campaigns first, but its log is empty.
    driver.handle(&mut vec![message(MessageType::MsgRequestPreVote, 1, 2)], Index::new(1));
    let asks = (MessageType::MsgRequestPreVote, 1);
    assert!(kinds(&driver.effects().messages).contains(&asks));
}

#[test]
fn whoever_waits_for_a_leader_whose_process_has_ended_is_told_soon() {
    let mut bench = following();
    let (lost, kept) = (bench.propose(), bench.propose());
    bench.handle(Event::Gone { member: MemberId(2) });
    let held = bench.propose();
    // Member 3 has the second proposal, and leads.
    let entries = [entry(2, 7, put(2)), entry(3, 8, "")];
    bench.step(MessageType::MsgAppend, 3, |message| {
        (message.term, message.index, message.log_term, message.commit) = (8, 1, 7, 2);
        message.entries = entries.map(convert::to_entry).to_vec().into();
    });
    bench.write();
    assert_eq!((refusal(&lost), refusal(&kept)), (None, None), "it may still be in the log");
    bench.step(MessageType::MsgHeartbeat, 3, |message| message.commit = 3);
    assert_eq!(refusal(&lost), Some(Refusal::LeaderChanged));
    assert_eq!(bench.apply(), [2, 3]);
    assert!(kept.recv().unwrap().is_ok());
    assert_eq!((bench.forwards.pop().unwrap().to, refusal(&held)), (MemberId(3), None));
}

#[test]
fn leadership_is_handed_over_when_asked() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.acknowledge(1);
    let (sender, answer) = bounded(1);
    bench.handle(Event::Transfer { to: None, waiter: Waiter::Thread(sender) });
    // A proposal is held during the transfer, and forwarded to the new leader.
    bench.propose();
    assert!(bench.forwards.is_empty() && answer.is_empty());
    let term = bench.term() + 1;
    bench.follow(term, (1, term - 1), vec![entry(2, term, "")], 1);
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(bench.forwards.pop().unwrap().to, MemberId(2));

    for (to, expected) in [(Some(9), Refusal::BadLeaderTransferee), (Some(3), Refusal::TransferTimeout)] {
        let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
        bench.elect();
        bench.acknowledge(1);
        let (sender, answer) = bounded(1);
        bench.handle(Event::Transfer { to: to.map(MemberId), waiter: Waiter::Thread(sender) });
        bench.tick(options(0).election_ticks);
        assert_eq!(refusal(&answer), Some(expected));
    }
}

/// Gives the driver an event. Returns its fatal error and its warnings.
fn said_of(bench: &mut Bench, event: Event) -> (Option<String>, Vec<String>) {
    bench.handle(event);
    (bench.dead.take(), std::mem::take(&mut bench.remarks))
}

#[test]
fn a_member_that_lost_its_log_ends_once_the_leader_insists() {
    let mut bench = following();
    let what = "knows of entry 2 that this member acknowledged, but the log here ends at entry 1";
    for tick in 0..50 {
        let (dead, remarks) = said_of(&mut bench, heartbeat(7, 2));
        assert_eq!((dead, remarks.len()), (None, usize::from(tick == 0)), "after {tick} ticks");
        assert!(remarks.iter().all(|remark| remark.contains(what)), "{remarks:?}");
        bench.tick(1);
        assert_eq!(bench.driver.node.raft.state, StateRole::Follower, "the leader is there");
    }
    let (dead, _) = said_of(&mut bench, heartbeat(7, 2));
    let why = dead.unwrap();
    assert!(why.contains(what) && why.contains("If a restart does not fix it, remove this member"), "{why}");
    let of_the_past = said_of(&mut bench, heartbeat(6, 2));
    assert_eq!(of_the_past, (None, Vec::new()));
}

#[test]
fn false_words_in_a_leaders_name_end_no_member_while_the_leader_is_heard() {
    let mut bench = following();
    for _ in 0..200 {
        for _ in 0..10 {
            assert_eq!(said_of(&mut bench, heartbeat(7, 99)).0, None);
            assert_eq!(said_of(&mut bench, other_entry()).0, None);
        }
        bench.step(MessageType::MsgAppend, 2, |message| (message.index, message.log_term) = (1, 7));
        bench.step(MessageType::MsgHeartbeat, 2, |message| message.commit = 1);
        bench.tick(1);
    }
    // Member 9 is unknown.
    for _ in 0..100 {
        let Event::Message(mut message) = heartbeat(8, 99) else { unreachable!("made as a message") };
        message.from = 9;
        assert_eq!(said_of(&mut bench, Event::Message(message)).0, None);
        bench.tick(1);
    }
}

/// An append that conflicts with the committed first entry.
fn other_entry() -> Event {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    (message.from, message.to, message.term) = (2, ME, 7);
    message.entries = vec![convert::to_entry(entry(1, 6, "other"))].into();
    Event::Message(Box::new(message))
}

#[test]
fn a_term_that_nobody_can_have_come_to_is_not_believed() {
    let mut bench = following();
    let (dead, remarks) = said_of(&mut bench, heartbeat(u64::MAX, 0));
    assert_eq!((dead, remarks.len(), bench.term()), (None, 1, 7));
    assert_eq!(said_of(&mut bench, heartbeat(u64::MAX - 1, 0)), (None, Vec::new()), "said once in a while");
    bench.handle(Event::SnapshotArrived { from: MemberId(2), term: Term::new(u64::MAX), mark: mark(50, 7) });
    assert_eq!((bench.install, bench.term()), (None, 7));
    // After the longest possible absence, a member finds the others in a high term.
    bench.handle(heartbeat(1 << 32, 0));
    assert_eq!(bench.term(), 1 << 32);
    let (now_ms, applied) = (1_800_000_000_000, Index::new(0));
    let options = Options { started_unix_ms: now_ms, ..options(0) };
    let mut driver = Driver::new(tail(0, 0, 0, &[1, 2, 3]), options).unwrap();
    driver.handle(&mut vec![heartbeat(now_ms + 1, 0)], applied);
    assert_eq!(driver.standing().term, Term::new(1));
    driver.handle(&mut vec![heartbeat(now_ms, 0)], applied);
    assert_eq!(driver.standing().term, Term::new(now_ms));
    // The bound grows with time, so the next election is accepted.
    driver.tick();
    driver.handle(&mut vec![heartbeat(now_ms + 1, 0)], applied);
    assert_eq!(driver.standing().term, Term::new(now_ms + 1));
}

/// No message that the decoder accepts can crash a member.
#[test]
fn no_message_ends_a_member() {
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
    for seed in 0..2_000 {
        let mut random = Jitter::new(seed);
        let mut bench = Bench::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
        if seed % 2 == 0 {
            bench.elect();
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
                let (dead, _) = said_of(&mut bench, Event::Message(Box::new(message)));
                assert_eq!(dead, None, "seed {seed}");
            }
            match random.next() % 8 {
                0 => bench.tick(1),
                1 => bench.write(),
                2 => drop(bench.apply()),
                _ => {}
            }
        }
    }
}

fn heartbeat(term: u64, commit: u64) -> Event {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    (message.from, message.to, message.term, message.commit) = (2, ME, term, commit);
    Event::Message(Box::new(message))
}

#[test]
fn reads_that_come_during_a_round_share_the_next() {
    let mut bench = following();
    let asked = |bench: &mut Bench| {
        let messages = std::mem::take(&mut bench.messages);
        messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgReadIndex).count()
    };
    let answers: Vec<_> = (0..3).map(|_| bench.read()).collect();
    assert_eq!((asked(&mut bench), bench.driver.reads.asked()), (1, vec![1]));
    let context = |counter: u64| -> Bytes { [ME, 42, counter].iter().flat_map(|part| part.to_be_bytes()).collect() };
    let answer = |bench: &mut Bench, counter| {
        bench.step(MessageType::MsgReadIndexResp, 2, |message| {
            message.index = 1;
            message.entries = vec![Entry { data: context(counter), ..Entry::default() }].into();
        });
    };
    answer(&mut bench, 1);
    assert_eq!((bench.reads.len(), asked(&mut bench), bench.driver.reads.asked()), (1, 1, vec![2]));
    // A new leader voids the ReadIndex round of the old one.
    bench.follow(8, (1, 7), vec![entry(2, 8, "")], 1);
    assert_eq!(bench.driver.reads.asked(), [3]);
    answer(&mut bench, 2);
    assert_eq!(bench.reads.len(), 1);
    answer(&mut bench, 3);
    assert_eq!(bench.reads.len(), 3);
    assert!(answers.iter().all(|answer| answer.is_empty()));
}

#[test]
fn proposals_are_refused_while_apply_is_far_behind() {
    let mut bench = Bench::leading();
    let mut answers: Vec<_> = (0..=BACKLOG_ENTRIES_MAX).map(|_| bench.propose()).collect();
    bench.write();
    let answer = bench.propose();
    assert_eq!((refusal(&answer), bench.proposals_failed), (Some(Refusal::TooManyRequests), 0));
    bench.apply();
    assert!(answers.pop().unwrap().recv().unwrap().is_ok());
    assert_eq!(refusal(&bench.propose()), None);
}

#[test]
fn a_stop_refuses_whatever_waits() {
    let mut bench = Bench::new(tail(0, 0, 0, &[ME]), 0);
    let read = bench.read();
    let proposal = bench.propose();
    bench.handle(Event::Stop);
    assert_eq!(refusal(&read), Some(Refusal::Stopped));
    assert_eq!(refusal(&proposal), Some(Refusal::Stopped));
    assert_eq!((bench.proposals_failed, bench.reads_failed), (0, 0));
}

#[test]
fn a_release_keeps_entries_for_members_that_lag() {
    let mut bench = Bench::leading();
    for _ in 0..120 {
        bench.propose();
    }
    bench.write();
    bench.apply();
    assert!(bench.driver.wants_durable_store(Index::new(121)));
    assert!(!bench.driver.wants_durable_store(Index::new(121)), "asked twice");
    bench.handle(Event::StoreDurable { index: Index::new(121) });
    let Release { mark, through, .. } = bench.released.take().unwrap();
    assert_eq!((mark.index.get(), mark.term.get(), &mark.voters[..], through.get()), (121, 2, &[ME][..], 111));
    assert_eq!(bench.driver.node.store().first(), Index::new(112));
    // A late notification compacts nothing more, and the log continues.
    bench.handle(Event::StoreDurable { index: Index::new(50) });
    assert!(bench.released.is_none());
    bench.propose();
    bench.write();
    assert_eq!(bench.apply(), [122]);
}

#[test]
fn a_release_keeps_what_raft_does_not_know_to_be_applied() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.driver.options.catch_up_entries = 0;
    let change = LogEntry { kind: EntryKind::ConfChange, ..entry(1, 2, add(4).encode(1)) };
    bench.follow(2, (0, 0), vec![change, entry(2, 2, put(2))], 2);
    let Committed { entry, waiter } = bench.committed.remove(0);
    bench.applied = Index::new(2);
    // In one round: the ConfChange is applied, the store is durable, and the leader transfers leadership to this member.
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgTimeoutNow);
    (message.from, message.to, message.term) = (2, ME, 2);
    let reconfiguration = Reconfiguration::Voter(MemberId(4));
    let reconfigured = Event::Reconfigured { index: entry.index, reconfiguration, waiter, answer: Ok(Reply::Empty) };
    let durable = Event::StoreDurable { index: bench.applied };
    bench.driver.handle(&mut vec![reconfigured, durable, Event::Message(Box::new(message))], bench.applied);
    bench.carry_out();
    assert_eq!(bench.driver.node.store().first(), Index::new(1));
}

#[test]
fn a_restart_after_a_release_of_everything_goes_on() {
    let mut bench = Bench::new(tail(7, 0, 7, &[ME]), 7);
    bench.write();
    assert_eq!(bench.apply(), [8]);
    assert!(bench.driver.standing().is_leader);
}

#[test]
fn a_quorum_commits_and_reads_wait_for_it() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.read();
    assert!(bench.driver.reads.asked().is_empty(), "asked before a commit in this term");
    bench.acknowledge(1);
    let answer = bench.propose();
    bench.write();
    assert_eq!(bench.apply(), [1]);
    bench.acknowledge(2);
    assert_eq!(bench.apply(), [2]);
    assert!(answer.recv().unwrap().is_ok());
}

fn context(counter: u64) -> Bytes {
    [ME, 42, counter].iter().flat_map(|part| part.to_be_bytes()).collect()
}

#[test]
fn a_leader_far_from_the_others_takes_the_first_answer_to_a_read() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.acknowledge(1);
    bench.apply();
    let confirm = |bench: &mut Bench, counter| {
        bench.step(MessageType::MsgHeartbeatResponse, 2, |message| message.context = context(counter));
    };
    let answer = bench.read();
    // After half a second without a response, ReadIndex is retried with another context.
    bench.tick(READ_RETRY_MS / TICK_MS);
    assert_eq!(bench.driver.reads.asked(), [1, 2]);
    confirm(&mut bench, 1);
    assert_eq!(bench.reads.iter().map(|(index, _)| index.get()).collect::<Vec<_>>(), [1]);
    confirm(&mut bench, 2);
    assert_eq!(bench.reads.len(), 1, "answered twice");
    assert_eq!(refusal(&answer), None);
}

#[test]
fn a_follower_far_away_takes_the_first_answer_to_a_read() {
    let mut bench = following();
    let answer = bench.read();
    bench.tick(READ_RETRY_MS / TICK_MS);
    assert_eq!(bench.driver.reads.asked(), [1, 2]);
    let later = bench.read();
    let told = |bench: &mut Bench, counter| {
        bench.step(MessageType::MsgReadIndexResp, 2, |message| {
            message.index = 1;
            message.entries = vec![Entry { data: context(counter), ..Entry::default() }].into();
        });
    };
    told(&mut bench, 1);
    assert_eq!(bench.reads.len(), 1);
    assert_eq!(bench.driver.reads.asked(), [3], "what came later has a round of its own");
    told(&mut bench, 2);
    assert_eq!(bench.reads.len(), 1, "answered by a round that is over");
    told(&mut bench, 3);
    assert_eq!(bench.reads.len(), 2);
    assert_eq!((refusal(&answer), refusal(&later)), (None, None));
}

/// A leader drops ReadIndex requests until it has committed an entry of its term.
#[test]
fn reads_are_asked_for_again_once_a_new_leader_has_begun() {
    let mut bench = following();
    let _answer = bench.read();
    assert_eq!(bench.driver.reads.asked(), [1]);
    bench.follow(8, (1, 7), vec![entry(2, 8, "")], 1);
    assert_eq!(bench.driver.reads.asked(), [2], "of the new leader");
    bench.follow(8, (2, 8), vec![entry(3, 8, "")], 2);
    assert_eq!(bench.driver.reads.asked(), [2, 3]);
    bench.follow(8, (3, 8), vec![entry(4, 8, "")], 3);
    assert_eq!(bench.driver.reads.asked(), [2, 3]);
}

#[test]
fn a_replaced_proposal_is_told_that_the_leader_changed() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.acknowledge(1);
    let (replaced, cut) = (bench.propose(), bench.propose());
    bench.write();
    let term = bench.term() + 1;
    bench.follow(term, (1, term - 1), vec![entry(2, term, "")], 2);
    assert_eq!(refusal(&replaced), Some(Refusal::LeaderChanged));
    bench.follow(term, (2, term), vec![entry(3, term, "theirs")], 3);
    assert_eq!(refusal(&cut), Some(Refusal::LeaderChanged));
    assert_eq!(bench.apply(), [1, 2, 3]);
    assert_eq!(bench.proposals_failed, 2);
}

#[test]
fn a_proposal_of_a_new_term_is_not_mistaken_for_one_that_was_cut_off() {
    let mut bench = Bench::new(tail(0, 0, 0, &[1, 2, 3]), 0);
    bench.elect();
    bench.acknowledge(1);
    let old: Vec<_> = (0..6).map(|_| bench.propose()).collect();
    bench.write();
    // Another leader truncates them. This member then leads again over a shorter log: entry 2, and its own entry 3.
    let term = bench.term() + 1;
    bench.follow(term, (1, term - 1), vec![entry(2, term, "")], 1);
    bench.elect();
    let new = bench.propose();
    bench.write();
    assert!(old[3..].iter().all(|answer| refusal(answer) == Some(Refusal::LeaderChanged)));
    bench.acknowledge(4);
    assert_eq!(bench.apply(), [1, 2, 3, 4]);
    assert!(new.recv().unwrap().is_ok());
    assert!(old[..3].iter().all(|answer| refusal(answer) == Some(Refusal::LeaderChanged)));
}

fn add(id: u64) -> Change {
    Change::Add { id: MemberId(id), peer_urls: vec![format!("http://m{id}:1")], is_learner: false, learners_max: 1 }
}

/// A leader that began as the sole voter and then added members 2 and 3. Member 2 acknowledges everything.
fn grown() -> Bench {
    let mut bench = Bench::leading();
    for id in [2, 3] {
        let answer = bench.propose_change(&add(id));
        bench.write();
        bench.acknowledge(bench.driver.node.raft.raft_log.last_index());
        bench.apply_change(Reconfiguration::Voter(MemberId(id)));
        assert!(answer.recv().unwrap().is_ok());
    }
    assert_eq!(bench.voters(), [1, 2, 3]);
    bench
}

#[test]
fn one_change_of_the_members_at_a_time() {
    let mut bench = Bench::leading();
    let first = bench.propose_change(&add(2));
    let second = bench.propose_change(&add(3));
    assert_eq!(refusal(&second), Some(Refusal::ReconfigurationPending));
    bench.write();
    // The ConfChange is committed and in the store, but Raft has not applied it.
    let Committed { entry, waiter } = bench.committed.pop().unwrap();
    bench.applied = entry.index;
    bench.tick(1);
    let third = bench.propose_change(&add(3));
    assert_eq!(refusal(&third), Some(Refusal::ReconfigurationPending));
    let forwarded = Payload { number: 99, kind: EntryKind::ConfChange, data: add(3).encode(99) };
    bench.handle(Event::Forwarded { from: MemberId(3), entries: vec![forwarded] });
    let declined = Placement { numbers: vec![99], outcome: Err(Declined::ReconfigurationPending) };
    assert_eq!(bench.placements, [(MemberId(3), declined)]);
    let reconfiguration = Reconfiguration::Voter(MemberId(2));
    bench.handle(Event::Reconfigured { index: entry.index, reconfiguration, waiter, answer: Ok(Reply::Empty) });
    assert!(first.recv().unwrap().is_ok());
    assert_eq!(bench.voters(), [1, 2]);
    assert_eq!(refusal(&bench.propose_change(&add(3))), None);
}

#[test]
fn a_change_that_apply_refuses_changes_nothing_and_lets_the_next_begin() {
    let mut bench = Bench::leading();
    bench.propose_change(&add(2));
    bench.write();
    bench.apply_change(Reconfiguration::None);
    assert_eq!(bench.voters(), [ME]);
    let answer = bench.propose_change(&add(3));
    bench.write();
    bench.apply_change(Reconfiguration::Voter(MemberId(3)));
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(bench.voters(), [1, 3]);
}

#[test]
fn a_leader_that_was_removed_hands_over() {
    let mut bench = grown();
    let answer = bench.propose_change(&Change::Remove(MemberId(ME)));
    bench.write();
    bench.acknowledge(bench.driver.node.raft.raft_log.last_index());
    bench.apply_change(Reconfiguration::Gone(MemberId(ME)));
    assert!(answer.recv().unwrap().is_ok());
    assert_eq!(bench.voters(), [2, 3]);
    assert!(bench.driver.standing().is_leader);
    bench.messages.clear();
    bench.tick(1 + LEAVE_AFTER_TICKS);
    let asked = bench.messages.iter().any(|message| message.get_msg_type() == MessageType::MsgTimeoutNow);
    assert!(asked, "{:?}", bench.messages);
}

#[test]
fn a_leader_that_was_removed_answers_no_reads_where_one_voter_is_left() {
    let mut bench = Bench::leading();
    bench.propose_change(&add(2));
    bench.apply_change(Reconfiguration::Voter(MemberId(2)));
    bench.propose_change(&Change::Remove(MemberId(ME)));
    bench.write();
    bench.acknowledge(bench.driver.node.raft.raft_log.last_index());
    bench.apply_change(Reconfiguration::Gone(MemberId(ME)));
    assert!(bench.driver.standing().is_leader && bench.voters() == [2]);
    bench.read();
    bench.tick(1);
    assert!(bench.reads.is_empty(), "member 2 may lead already, and have answered writes");
}

#[test]
fn a_member_left_alone_is_sole_once_it_has_applied_what_the_other_may_have_told_of() {
    let mut bench = Bench::leading();
    bench.propose_change(&add(2));
    assert!(bench.driver.standing().is_sole);
    bench.apply_change(Reconfiguration::Voter(MemberId(2)));
    assert!(!bench.driver.standing().is_sole);
    bench.propose_change(&Change::Remove(MemberId(2)));
    bench.propose();
    bench.write();
    let last = bench.driver.node.raft.raft_log.last_index();
    bench.acknowledge(last - 1);
    bench.apply_change(Reconfiguration::Gone(MemberId(2)));
    assert_eq!(bench.voters(), [ME]);
    assert!(!bench.driver.standing().is_sole, "member 2 may have entry {last} and its commit");
    bench.write();
    assert_eq!(bench.apply(), [last]);
    assert!(bench.driver.standing().is_sole);
}

#[test]
fn a_member_with_a_learner_is_not_sole() {
    let mut bench = Bench::leading();
    let learner =
        Change::Add { id: MemberId(2), peer_urls: vec!["http://m2:1".to_owned()], is_learner: true, learners_max: 1 };
    bench.propose_change(&learner);
    bench.apply_change(Reconfiguration::Learner(MemberId(2)));
    assert_eq!(bench.voters(), [ME]);
    assert!(!bench.driver.standing().is_sole);
}

#[test]
fn an_only_voter_stands_for_election_once_its_log_is_written() {
    let mut bench = Bench::new(tail(0, 0, 0, &[ME, 2]), 0);
    let change = LogEntry { kind: EntryKind::ConfChange, ..entry(1, 2, Change::Remove(MemberId(2)).encode(1)) };
    bench.follow(2, (0, 0), vec![change], 1);
    bench.apply_change(Reconfiguration::Gone(MemberId(2)));
    // The leader appends until it transfers leadership, and this member's disk is slow.
    bench.step(MessageType::MsgAppend, 2, |message| {
        (message.index, message.log_term, message.commit) = (1, 2, 1);
        message.entries = vec![convert::to_entry(entry(2, 2, put(2)))].into();
    });
    bench.step(MessageType::MsgTimeoutNow, 2, |_| {});
    bench.tick(100);
    assert!(!bench.driver.standing().is_leader);
    bench.write();
    bench.tick(100);
    assert!(bench.driver.standing().is_leader);
}

#[test]
fn a_leader_that_was_removed_outlives_its_last_writes() {
    let mut bench = grown();
    bench.propose_change(&Change::Remove(MemberId(ME)));
    bench.write();
    let answer = bench.propose();
    let last = bench.driver.node.raft.raft_log.last_index();
    bench.acknowledge(last - 1);
    bench.apply_change(Reconfiguration::Gone(MemberId(ME)));
    // The proposal was on its way to the disk when the removal was applied.
    bench.write();
    for member in [2, 3] {
        bench.step(MessageType::MsgAppendResponse, member, |message| message.index = last);
    }
    assert_eq!(bench.apply(), [last]);
    assert!(answer.recv().unwrap().is_ok());
}

#[test]
fn a_learner_is_caught_up_at_nine_tenths_and_the_leader_alone_knows() {
    let mut bench = Bench::leading();
    bench.propose_change(&Change::Add {
        id: MemberId(2),
        peer_urls: vec!["http://m2:1".to_owned()],
        is_learner: true,
        learners_max: 1,
    });
    bench.write();
    bench.apply_change(Reconfiguration::Learner(MemberId(2)));
    for _ in 0..8 {
        bench.propose();
        bench.write();
    }
    assert_eq!(bench.driver.node.raft.raft_log.last_index(), 10);
    assert_eq!(bench.driver.check_caught_up(MemberId(2)), Err(Refusal::LearnerNotReady));
    bench.acknowledge(8);
    assert_eq!(bench.driver.check_caught_up(MemberId(2)), Err(Refusal::LearnerNotReady));
    bench.acknowledge(9);
    assert_eq!(bench.driver.check_caught_up(MemberId(2)), Ok(Reply::Empty));
    assert_eq!(bench.driver.check_caught_up(MemberId(9)), Err(Refusal::MemberNotFound));
    assert_eq!(following().driver.check_caught_up(MemberId(2)), Err(Refusal::NotLeader));
}

fn mark(index: u64, term: u64) -> SnapshotMark {
    SnapshotMark { index: Index::new(index), term: Term::new(term), voters: vec![1, 2, 3], learners: Vec::new() }
}

/// A leader with a compacted log, of which member 2 has nothing.
fn lagging() -> Bench {
    let mut bench = Bench::new(tail(0, 200, 200, &[1, 2, 3]), 200);
    bench.handle(Event::StoreDurable { index: Index::new(200) });
    bench.elect();
    bench.step(MessageType::MsgAppendResponse, 2, |message| {
        (message.index, message.reject, message.reject_hint) = (200, true, 0);
    });
    bench
}

#[test]
fn a_member_that_lacks_what_the_log_let_go_of_is_sent_rows() {
    let mut bench = lagging();
    assert!(std::mem::take(&mut bench.snapshot_wanted));
    bench.tick(1);
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot_wanted, "asked for as long as there are none");
    bench.handle(Event::SnapshotReady(mark(200, 1)));
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    let term = bench.term();
    assert_eq!(bench.snapshot, Some(SendSnapshot { to: MemberId(2), term: Term::new(term), mark: mark(200, 1) }));
    assert!(bench.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgSnapshot));

    // The log is retained from the snapshot's index while the snapshot is in flight.
    bench.step(MessageType::MsgAppendResponse, 3, |message| message.index = 201);
    bench.apply();
    let propose = |bench: &mut Bench, count: u64| {
        for _ in 0..count {
            bench.propose();
            bench.write();
        }
        let last = bench.driver.node.raft.raft_log.last_index();
        bench.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
        bench.apply();
        last
    };
    let last = propose(&mut bench, 100);
    bench.handle(Event::StoreDurable { index: Index::new(last) });
    assert_eq!(bench.released.take().unwrap().through, Index::new(200));
    bench.messages.clear();
    bench.handle(Event::SnapshotSent { to: Some(MemberId(2)), arrived: true });
    bench.step(MessageType::MsgAppendResponse, 2, |message| message.index = 200);
    let next = bench.messages.iter().find(|message| message.to == 2 && !message.entries.is_empty()).unwrap();
    assert_eq!(next.entries[0].index, 201);
    // The entries that an active member lacks are retained too.
    let last = propose(&mut bench, 100);
    bench.handle(Event::StoreDurable { index: Index::new(last) });
    assert_eq!(bench.released.take().unwrap().through, Index::new(200));
    bench.acknowledge(last);
    bench.handle(Event::StoreDurable { index: Index::new(last) });
    assert_eq!(bench.released.take().unwrap().through, Index::new(last - 10));
}

#[test]
fn entries_that_follow_the_rows_come_from_the_log_when_memory_has_let_go_of_them() {
    let mut bench = lagging();
    bench.driver.set_lacked_bytes_max(0);
    bench.handle(Event::SnapshotReady(mark(200, 1)));
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot.is_some());
    for _ in 0..100 {
        bench.propose();
    }
    bench.write();
    bench.step(MessageType::MsgAppendResponse, 3, |message| message.index = 301);
    bench.apply();
    bench.handle(Event::StoreDurable { index: Index::new(301) });
    let Release { through, unloaded, .. } = bench.released.take().unwrap();
    assert_eq!((through.get(), unloaded.get()), (200, 301));
    assert_eq!(bench.driver.node.store().first(), Index::new(302));

    bench.handle(Event::SnapshotSent { to: Some(MemberId(2)), arrived: true });
    bench.step(MessageType::MsgAppendResponse, 2, |message| message.index = 200);
    assert!(bench.lacked.take().is_some());
    bench.messages.clear();
    let term = bench.term();
    bench.handle(Event::Reread(vec![entry(201, term, ""), entry(202, term, "")]));
    let next = bench.messages.iter().find(|message| message.to == 2 && !message.entries.is_empty()).unwrap();
    assert_eq!((next.index, next.log_term, next.entries[0].index, next.entries.len()), (200, 1, 201, 2));
    // The rest is no longer in the WAL, so another snapshot is needed.
    assert!(bench.lacked.take().is_some());
    bench.snapshot_wanted = false;
    bench.handle(Event::Reread(Vec::new()));
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot_wanted);
}

#[test]
fn a_log_that_is_too_long_can_let_go_of_all_that_has_left_memory() {
    let mut bench = lagging();
    bench.handle(Event::SnapshotReady(mark(200, 1)));
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    for (lacked_bytes_max, last) in [(0, 301), (u64::MAX, 401)] {
        bench.driver.set_lacked_bytes_max(lacked_bytes_max);
        for _ in 0..100 {
            bench.propose();
        }
        bench.write();
        bench.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
        bench.apply();
        bench.handle(Event::StoreDurable { index: Index::new(last) });
        let Release { through, unloaded, .. } = bench.released.take().unwrap();
        assert_eq!((through.get(), unloaded.get()), (200, 301));
    }
}

#[test]
fn a_member_that_needs_rows_keeps_nothing_in_the_log_before_they_are_sent() {
    let mut bench = Bench::new(tail(0, 200, 200, &[1, 2, 3]), 200);
    bench.driver.set_lacked_bytes_max(0);
    bench.elect();
    bench.acknowledge(200);
    bench.tick(1);
    // Member 3 takes a hundred entries more, and member 2 none.
    let release = |bench: &mut Bench| {
        for _ in 0..100 {
            bench.propose();
        }
        bench.write();
        let last = bench.driver.node.raft.raft_log.last_index();
        bench.step(MessageType::MsgAppendResponse, 3, |message| message.index = last);
        bench.apply();
        bench.handle(Event::StoreDurable { index: Index::new(last) });
        bench.released.take().unwrap().through.get()
    };
    assert_eq!(release(&mut bench), 200);
    // The WAL grew too long and dropped all retained entries.
    bench.step(MessageType::MsgAppendResponse, 2, |message| {
        (message.index, message.reject, message.reject_hint) = (300, true, 200);
    });
    assert!(bench.lacked.take().is_some());
    bench.handle(Event::Reread(Vec::new()));
    assert!(bench.snapshot_wanted);
    assert_eq!(release(&mut bench), 391);
    let term = bench.term();
    bench.handle(Event::SnapshotReady(mark(401, term)));
    assert_eq!(release(&mut bench), 401, "the entries after the snapshot");
}

#[test]
fn rows_that_did_not_arrive_are_made_ready_again() {
    let mut bench = lagging();
    bench.handle(Event::SnapshotReady(mark(200, 1)));
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot.is_some());
    (bench.snapshot, bench.snapshot_wanted) = (None, false);
    bench.handle(Event::SnapshotSent { to: Some(MemberId(2)), arrived: false });
    bench.tick(1);
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot_wanted && bench.snapshot.is_none());
    // Raft did not use the prepared snapshot, so it is discarded.
    bench.handle(Event::SnapshotReady(mark(200, 1)));
    bench.handle(Event::SnapshotSent { to: None, arrived: false });
    bench.step(MessageType::MsgHeartbeatResponse, 2, |_| {});
    assert!(bench.snapshot.is_none());
}

#[test]
fn rows_of_a_leader_that_steps_down_in_the_same_round_are_not_sent() {
    let mut bench = lagging();
    bench.tick(1);
    bench.messages.clear();
    bench.driver.handle(&mut vec![Event::SnapshotReady(mark(200, 1))], Index::new(200));
    let term = bench.term();
    let message = |kind: MessageType, from: u64, term: u64| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (from, ME, term);
        Event::Message(Box::new(message))
    };
    let answer = message(MessageType::MsgHeartbeatResponse, 2, term);
    let successor = message(MessageType::MsgHeartbeat, 3, term + 1);
    bench.driver.handle(&mut vec![answer, successor], Index::new(200));
    bench.carry_out();
    bench.write();
    assert!(!bench.driver.standing().is_leader && bench.snapshot.is_none());
    assert!(bench.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgSnapshot));
}

#[test]
fn rows_take_the_place_of_log_and_store_before_anything_vouches_for_them() {
    let mut bench = following();
    let lost = bench.propose();
    bench.handle(Event::Placed(Placement { numbers: vec![1], outcome: Ok(place(5, 7)) }));
    bench.messages.clear();
    bench.handle(Event::SnapshotArrived { from: MemberId(2), term: Term::new(7), mark: mark(50, 7) });
    assert_eq!(bench.install, Some(Index::new(50)));
    assert_eq!(refusal(&lost), Some(Refusal::Timeout), "what became of it is not known");
    // Later entries wait for the snapshot.
    bench.follow(7, (50, 7), vec![entry(51, 7, "")], 51);
    assert!(bench.marks.is_empty() && bench.committed.is_empty());
    let acknowledged = |bench: &Bench| {
        let is_answer = |message: &&Message| message.get_msg_type() == MessageType::MsgAppendResponse;
        bench.messages.iter().filter(is_answer).map(|message| message.index).max()
    };
    assert_eq!(acknowledged(&bench), None);
    // No campaign while the snapshot is being installed.
    bench.tick(100);
    bench.step(MessageType::MsgTimeoutNow, 2, |_| {});
    assert_eq!(bench.driver.node.raft.state, StateRole::Follower);
    bench.applied = Index::new(50);
    bench.handle(Event::Installed { index: Index::new(50) });
    assert_eq!(bench.marks, [mark(50, 7)]);
    assert_eq!(acknowledged(&bench), None, "before the log knows");
    bench.write();
    assert_eq!(acknowledged(&bench), Some(51));
    assert_eq!(bench.apply(), [51]);
    bench.follow(7, (51, 7), vec![entry(52, 7, "")], 52);
    assert_eq!(bench.apply(), [52]);
    bench.tick(30);
    assert_eq!(bench.driver.node.raft.state, StateRole::Candidate);
}

#[test]
fn the_log_hears_of_rows_before_it_is_released() {
    let mut bench = following();
    bench.handle(Event::SnapshotArrived { from: MemberId(2), term: Term::new(7), mark: mark(50, 7) });
    bench.applied = Index::new(50);
    bench.handle(Event::StoreDurable { index: Index::new(50) });
    assert!(bench.released.is_none() && bench.marks.is_empty());
    bench.handle(Event::Installed { index: Index::new(50) });
    assert_eq!(bench.marks, [mark(50, 7)]);
}

#[test]
fn rows_that_are_not_needed_or_not_for_this_member_change_nothing() {
    let mut bench = following();
    for (term, mark) in [
        (7, mark(1, 7)),
        (6, mark(50, 6)),
        (7, SnapshotMark { voters: vec![2, 3], ..mark(50, 7) }),
        (7, SnapshotMark { voters: Vec::new(), learners: vec![1], ..mark(50, 7) }),
    ] {
        bench.handle(Event::SnapshotArrived { from: MemberId(2), term: Term::new(term), mark });
        assert_eq!((bench.install, bench.driver.node.raft.raft_log.last_index()), (None, 1));
    }
    bench.handle(Event::Installed { index: Index::new(50) });
    bench.follow(7, (1, 7), vec![entry(2, 7, "")], 2);
    assert_eq!(bench.apply(), [2]);
}

#[test]
fn a_change_of_the_members_that_rows_hold_already_is_not_made_twice() {
    let mut bench = following();
    let change = LogEntry { kind: EntryKind::ConfChange, data: add(4).encode(0), ..entry(2, 7, "") };
    bench.follow(7, (1, 7), vec![change], 2);
    let voters = vec![1, 2, 3];
    bench.handle(Event::SnapshotArrived {
        from: MemberId(2),
        term: Term::new(7),
        mark: SnapshotMark { voters, ..mark(50, 7) },
    });
    // The old store applies the ConfChange before it is replaced. In the snapshot that member is already removed.
    let Committed { entry, waiter } = bench.committed.pop().unwrap();
    let reconfiguration = Reconfiguration::Voter(MemberId(4));
    bench.handle(Event::Reconfigured { index: entry.index, reconfiguration, waiter, answer: Ok(Reply::Empty) });
    assert_eq!(bench.voters(), [1, 2, 3]);
    bench.applied = Index::new(50);
    bench.handle(Event::Installed { index: Index::new(50) });
    bench.write();
    assert_eq!(bench.voters(), [1, 2, 3]);
}

/// raft-rs batches entries into a queued empty append, whatever its index.
#[test]
fn an_append_has_the_place_of_its_entries() {
    let mut bench = Bench::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    bench.elect();
    bench.acknowledge(4);
    bench.propose();
    bench.propose();
    bench.write();
    bench.messages.clear();
    let answer = |from, change: &dyn Fn(&mut Message)| {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppendResponse);
        (message.from, message.to, message.term, message.index) = (from, ME, 2, 6);
        change(&mut message);
        Event::Message(Box::new(message))
    };
    // Member 3 has everything, so an empty append to member 2 announces the commit. Then member 2 rejects an append.
    let lacks = answer(2, &|message| (message.reject, message.reject_hint, message.log_term) = (true, 4, 2));
    bench.driver.handle(&mut vec![answer(3, &|_| {}), lacks], bench.applied);
    bench.carry_out();
    let appends = bench.messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgAppend);
    let places = appends.map(|append| {
        let entries: Vec<u64> = append.entries.iter().map(|entry| entry.index).collect();
        (append.to, append.index, append.log_term, entries)
    });
    assert_eq!(places.collect::<Vec<_>>(), [(2, 4, 2, vec![5, 6]), (3, 6, 2, vec![])]);
}

/// The test above, with a successor's heartbeat in the same round.
#[test]
fn an_append_of_a_leader_just_deposed_has_the_place_of_its_entries() {
    let mut bench = Bench::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    bench.elect();
    bench.acknowledge(4);
    bench.propose();
    bench.propose();
    bench.write();
    bench.messages.clear();
    let message = |kind, from, term, change: &dyn Fn(&mut Message)| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term, message.index) = (from, ME, term, 6);
        change(&mut message);
        Event::Message(Box::new(message))
    };
    let answer = MessageType::MsgAppendResponse;
    let lacks = message(answer, 2, 2, &|lacks| (lacks.reject, lacks.reject_hint, lacks.log_term) = (true, 4, 2));
    let successor = message(MessageType::MsgHeartbeat, 3, 3, &|heartbeat| heartbeat.index = 0);
    bench.driver.handle(&mut vec![message(answer, 3, 2, &|_| {}), lacks, successor], bench.applied);
    bench.carry_out();
    bench.write();
    let with_entries: Vec<_> = bench.messages.iter().filter(|message| !message.entries.is_empty()).collect();
    assert!(!with_entries.is_empty(), "{:?}", bench.messages);
    assert!(with_entries.iter().all(|append| append.index + 1 == append.entries[0].index), "{with_entries:?}");
}

#[test]
fn a_question_for_the_leader_is_not_passed_on_in_the_name_of_another() {
    let mut bench = Bench::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    bench.follow(2, (3, 1), vec![entry(4, 2, "theirs")], 4);
    bench.messages.clear();
    bench.step(MessageType::MsgReadIndex, 3, |message| {
        message.term = 0;
        message.entries = vec![Entry { data: Bytes::from_static(b"context"), ..Entry::default() }].into();
    });
    assert!(bench.messages.is_empty(), "{:?}", bench.messages);
}

#[test]
fn the_commit_of_a_change_of_the_members_is_written_before_anybody_hears_of_it() {
    let mut bench = grown();
    bench.propose_change(&Change::Remove(MemberId(3)));
    bench.write();
    let before = bench.unwritten.len();
    let change = bench.driver.node.raft.raft_log.last_index();
    bench.messages.clear();
    bench.acknowledge(change);
    assert_eq!(bench.unwritten.len(), before + 1, "the commit index alone, but for this, is not worth a write");
    bench.propose();
    bench.tick(1);
    assert_eq!(bench.driver.standing().committed, Index::new(change));
    assert!(bench.committed.is_empty(), "applied before it was written that it is committed");
    assert!(bench.messages.iter().all(|message| message.commit < change), "{:?}", bench.messages);
    bench.write();
    assert_eq!(bench.committed.len(), 1);
    assert!(bench.messages.iter().any(|message| message.commit == change), "{:?}", bench.messages);
    bench.apply_change(Reconfiguration::Gone(MemberId(3)));
    bench.propose();
    bench.write();
    bench.acknowledge(bench.driver.node.raft.raft_log.last_index());
    assert!(bench.unwritten.is_empty());
}
