//! Tests of the messages that the driver saves.

use super::*;

/// A leader that has committed the entry of its term.
fn leader_of(voters: &[u64], learners: &[u64]) -> DriverHarness {
    let mut harness = DriverHarness::new(tail_after(EntryId::default(), 0, voters, learners), 0);
    while harness.driver.node.raft.state != StateRole::Candidate {
        harness.tick(1);
    }
    harness.write();
    for voter in &voters[1..] {
        harness.step(MessageType::MsgRequestVoteResponse, *voter, |_| {});
    }
    harness.write();
    for voter in &voters[1..] {
        harness.step(MessageType::MsgAppendResponse, *voter, |message| message.index = 1);
    }
    assert_eq!(harness.apply(), [1]);
    harness
}

/// Has a member ask for a read index. Returns the messages that follow at once.
fn ask(harness: &mut DriverHarness, from: u64) -> Vec<Message> {
    harness.messages.clear();
    harness.step(MessageType::MsgReadIndex, from, |message| {
        message.term = 0;
        message.entries = vec![Entry { data: context(7), ..Entry::default() }].into();
    });
    std::mem::take(&mut harness.messages)
}

fn kinds(messages: &[Message]) -> Vec<MessageType> {
    messages.iter().map(Message::get_msg_type).collect()
}

#[test]
fn a_leader_answers_a_read_at_once_if_it_is_a_quorum_with_the_sender() {
    let mut harness = leader_of(&[ME, 2, 3], &[]);
    let messages = ask(&mut harness, 3);
    assert_eq!(kinds(&messages), [MessageType::MsgReadIndexResp]);
    let response = &messages[0];
    assert_eq!((response.to, response.term, response.index), (3, harness.term(), 1));
    assert_eq!(response.entries[0].data, context(7));
}

#[test]
fn the_read_of_a_learner_or_of_one_of_four_voters_needs_heartbeats() {
    for (voters, learners) in [(&[ME, 2, 3][..], &[4][..]), (&[ME, 2, 3, 4], &[])] {
        let messages = ask(&mut leader_of(voters, learners), 4);
        assert_eq!(kinds(&messages), [MessageType::MsgHeartbeat; 3]);
    }
}

#[test]
fn a_leader_answers_no_read_before_a_commit_in_its_term() {
    let mut harness = DriverHarness::new(tail(0, 0, 0, &[ME, 2, 3]), 0);
    harness.elect();
    assert_eq!(kinds(&ask(&mut harness, 3)), []);
}

/// The leader relies on that. With this vote, another leader may have acknowledged writes.
#[test]
fn a_follower_that_has_voted_in_a_later_term_ignores_the_read_index_of_the_old_leader() {
    let mut harness = following();
    let old_term = harness.term();
    harness.read();
    let last = harness.driver.status();
    harness.step(MessageType::MsgRequestVote, 3, |message| {
        message.term = old_term + 1;
        (message.index, message.log_term) = (last.last_index.get(), last.last_term.get());
        message.context = Bytes::from_static(raft::CAMPAIGN_TRANSFER);
    });
    assert_eq!(harness.term(), old_term + 1);
    harness.step(MessageType::MsgReadIndexResp, 2, |message| {
        (message.term, message.index) = (old_term, 1);
        message.entries = vec![Entry { data: context(1), ..Entry::default() }].into();
    });
    assert!(harness.reads.is_empty());
}

#[test]
fn a_follower_acknowledges_every_append_but_the_news_of_a_commit() {
    let mut harness = DriverHarness::new(tail(0, 3, 3, &[ME, 2, 3]), 3);
    let mut responses = |before: EntryId, entries: Vec<LogEntry>, commit: u64| {
        harness.messages.clear();
        harness.follow(2, before, entries, commit);
        let responses = Vec::from_iter(harness.messages.iter().map(|message| (message.index, message.reject)));
        (responses, harness.driver.status().committed.get())
    };
    assert_eq!(responses(entry_id(3, 1), vec![entry(4, 2, "a")], 3), (vec![(4, false)], 3));
    assert_eq!(responses(entry_id(4, 2), Vec::new(), 4), (Vec::new(), 4));
    // The leader asks again if it lacks the response to the entry.
    assert_eq!(responses(entry_id(4, 2), Vec::new(), 4), (vec![(4, false)], 4));
    // An append was lost.
    assert_eq!(responses(entry_id(5, 2), Vec::new(), 5), (vec![(5, true)], 4));
}
