//! When this member campaigns, and when and to whom it transfers leadership.
//!
//! As usual in Raft, a member campaigns after an election timeout without a leader. If the leader's process has exited,
//! the others need not wait: the OS closes its connections, and `transport` finds nothing listening there. They then
//! campaign one after the other, in the order of their ids, to avoid a split vote.
//!
//! Members that have just started need not wait either. Each campaigns in its turn, once it is connected to a quorum.
//!
//! A member may be wrong: it may be the only one that lost the leader. So these early campaigns always begin with a
//! pre-vote, whatever `--pre-vote` says. Only members that have lost the leader too grant it.

use std::collections::BTreeSet;

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::{RaftDriver, ticks_to_usize};
use crate::consensus::pending::Waiter;

/// The delay between the campaigns of successive members. An election takes two writes and two round trips: a few
/// milliseconds.
const STAGGER_TICKS: u64 = 2;

/// The seeded source of election jitter, which replaces raft-rs's own random numbers.
pub(super) struct ElectionJitter {
    state: u64,
    drawn_for: Option<TimeoutScope>,
}

/// The state for which an election timeout was drawn. Any change calls for a new one.
#[derive(PartialEq)]
struct TimeoutScope {
    term: Term,
    leader: Option<MemberId>,
    role: StateRole,
}

/// The state of early elections, which do not wait for the election timeout.
#[derive(Default)]
pub(super) struct EarlyElection {
    /// The last known leader.
    leader: Option<Leadership>,
    /// The voters that this member has connected to before it knew any leader.
    connected: BTreeSet<MemberId>,
    /// The tick at which this member campaigns, unless there is a leader by then.
    campaign_ticks: Option<u64>,
    /// The last vote request that came while this member had a leader. The candidate may have noticed the leader's
    /// exit first.
    vote_request: Option<VoteRequest>,
}

#[derive(PartialEq)]
struct Leadership {
    term: Term,
    member: MemberId,
}

struct VoteRequest {
    message: Message,
    received_ticks: u64,
}

/// Detects that apply has stalled.
pub(super) struct ApplyProgress {
    /// The applied index, and the tick since which it has not advanced despite a backlog.
    index: Index,
    since_ticks: u64,
    is_stalled: bool,
}

impl ApplyProgress {
    pub(super) fn new(index: Index) -> Self {
        Self { index, since_ticks: 0, is_stalled: false }
    }

    pub(super) fn reset(&mut self, now_ticks: u64) {
        (self.since_ticks, self.is_stalled) = (now_ticks, false);
    }
}

/// A pending leadership transfer.
pub(super) struct LeaderTransfer {
    pub(super) waiter: Waiter,
    pub(super) expires_ticks: u64,
}

impl RaftDriver {
    pub(super) fn peer_exited(&mut self, member: MemberId) {
        let term = self.term();
        self.proposals.orphan(member, term);
        // The leader may have been silent for a while before it exited.
        let was_missed = self.leader().is_none() && self.early_election.leader == Some(Leadership { term, member });
        if !(was_missed || self.other_leader() == Some(member)) || !self.can_campaign() {
            return;
        }
        // A follower without a leader grants votes.
        self.node.raft.become_follower(term.get(), 0);
        self.draw_election_timeout();
        self.schedule_campaign(Some(member));
        let is_recent = |request: &mut VoteRequest| request.received_ticks + STAGGER_TICKS > self.now_ticks;
        if let Some(request) = self.early_election.vote_request.take_if(is_recent) {
            self.step(request.message);
        }
        self.campaign_if_due();
    }

    pub(super) fn peer_connected(&mut self, member: MemberId) {
        let knows_leader = self.leader().is_some() || self.early_election.leader.is_some();
        let voters = self.node.store().conf_state().get_voters();
        if !self.options.early_first_election || knows_leader || !voters.contains(&member.0) {
            return;
        }
        self.early_election.connected.insert(member);
        // This member counts too.
        let has_quorum = 2 * (self.early_election.connected.len() + 1) > voters.len();
        if has_quorum && self.node.raft.state != StateRole::Candidate {
            self.schedule_campaign(None);
            self.campaign_if_due();
        }
    }

    /// Schedules this member's campaign after those of the voters with lower ids, except `exited`.
    fn schedule_campaign(&mut self, exited: Option<MemberId>) {
        let voters = self.node.store().conf_state().get_voters();
        let me = self.options.member_id;
        let before_me = voters.iter().filter(|id| **id < me.0 && Some(MemberId(**id)) != exited).count() as u64;
        self.early_election.campaign_ticks =
            voters.contains(&me.0).then_some(self.now_ticks + STAGGER_TICKS * before_me);
    }

    /// Campaigns when this member's turn has come. Retries an unanswered pre-vote, because the others may have noticed
    /// the leader's exit shortly afterwards.
    pub(super) fn campaign_if_due(&mut self) {
        if let Some(leader) = self.leader() {
            self.early_election.leader = Some(Leadership { term: self.term(), member: leader });
            self.early_election.campaign_ticks = None;
        } else if self.node.raft.state == StateRole::Candidate {
            // Votes are in flight. A new campaign would void them.
            self.early_election.campaign_ticks = None;
        } else if self.early_election.campaign_ticks.is_some_and(|ticks| ticks <= self.now_ticks) {
            self.campaign();
        } else if self.early_election.campaign_ticks.is_none() && self.node.raft.state == StateRole::PreCandidate {
            self.early_election.campaign_ticks = Some(self.now_ticks + STAGGER_TICKS);
        }
    }

    /// Whether raft-rs can campaign without a panic. A sole voter wins at once, and its whole log must then be
    /// persisted.
    pub(super) fn can_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        !self.is_installing() && (!self.is_sole_voter() || log.persisted == log.last_index())
    }

    /// Campaigns, always beginning with a pre-vote.
    pub(super) fn campaign(&mut self) {
        self.early_election.campaign_ticks = None;
        if !self.node.raft.promotable() || !self.can_campaign() {
            return;
        }
        let pre_vote = std::mem::replace(&mut self.node.raft.pre_vote, !is_enabled(Failpoint::LonelyElection));
        // Refused while a ConfChange is unapplied. The election timeout then takes over.
        self.node.campaign().ok();
        self.node.raft.pre_vote = pre_vote;
        self.draw_election_timeout();
    }

    /// Records a vote request. Returns true if the leader has exited and the candidate's log is behind this member's.
    /// That candidate does not get this vote, so this member need not wait for its turn.
    pub(super) fn record_vote_request(&mut self, message: &Message) -> bool {
        if !matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) {
            return false;
        }
        if self.other_leader().is_some() {
            self.early_election.vote_request =
                Some(VoteRequest { message: message.clone(), received_ticks: self.now_ticks });
        }
        self.early_election.campaign_ticks.is_some()
            && self.node.raft.leader_id == 0
            && !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term)
    }

    /// Replaces each election timeout that raft-rs draws with one from the seed.
    pub(super) fn draw_election_timeout(&mut self) {
        let now = Some(TimeoutScope { term: self.term(), leader: self.leader(), role: self.node.raft.state });
        if self.jitter.drawn_for != now {
            self.jitter.drawn_for = now;
            let ticks = self.options.election_ticks + self.jitter.next() % self.options.election_ticks;
            self.node.raft.set_randomized_election_timeout(ticks_to_usize(ticks));
        }
    }

    /// Transfers leadership when the WAL or apply stalls. Another leader does not depend on this disk.
    pub(super) fn transfer_if_stalled(&mut self) {
        self.check_apply_progress();
        let oldest = self.appends.outstanding.front();
        let wal_stalled =
            oldest.is_some_and(|append| self.now_ticks - append.since_ticks >= self.options.election_ticks);
        let is_stalled = wal_stalled || self.apply_progress.is_stalled;
        if is_stalled && self.is_leader() && self.node.raft.lead_transferee.is_none() && !self.is_sole_voter() {
            self.effects.disk_stalled = true;
            self.transfer_leader(None, Waiter::None);
        }
    }

    /// Apply has stalled when it has made no progress for a request timeout. A shorter pause may be one large request.
    fn check_apply_progress(&mut self) {
        let applied = self.applied();
        if applied >= self.dispatched || applied != self.apply_progress.index {
            self.apply_progress = ApplyProgress { index: applied, since_ticks: self.now_ticks, is_stalled: false };
        }
        self.apply_progress.is_stalled = self.now_ticks - self.apply_progress.since_ticks >= self.request_ticks();
    }

    /// Refuses reads that would wait for a stalled apply. They would pile up for as long as it stalls.
    pub(super) fn refuse_reads_if_stalled(&mut self) {
        if self.apply_progress.is_stalled {
            let applied = self.apply_progress.index;
            let stuck = self.effects.reads.extract_if(.., |(index, _)| *index > applied);
            self.effects.results.extend(stuck.map(|(_, waiter)| (waiter, Err(Refusal::Timeout))));
        }
    }

    pub(super) fn transfer_leader(&mut self, to: Option<MemberId>, waiter: Waiter) {
        let refusal = if !self.is_leader() {
            Some(Refusal::NotLeader)
        } else if let Some(target) = to.or_else(|| self.transferee()) {
            if target == self.options.member_id {
                self.effects.results.push((waiter, Ok(Reply::Empty)));
                return;
            }
            self.node.transfer_leader(target.0);
            (self.node.raft.lead_transferee != Some(target.0)).then_some(Refusal::BadLeaderTransferee)
        } else {
            Some(Refusal::BadLeaderTransferee)
        };
        if let Some(refusal) = refusal {
            self.effects.results.push((waiter, Err(refusal)));
            return;
        }
        let expires_ticks = self.now_ticks + self.options.election_ticks;
        if let Some(earlier) = self.transfer.replace(LeaderTransfer { waiter, expires_ticks }) {
            self.effects.results.push((earlier.waiter, Err(Refusal::TransferTimeout)));
        }
    }

    /// The best transferee: the voter with the highest match index, preferring recently active ones.
    fn transferee(&self) -> Option<MemberId> {
        let voters = self.node.store().conf_state().get_voters();
        let others = voters.iter().filter(|id| **id != self.options.member_id.0);
        let known = others.filter_map(|id| self.node.raft.prs().get(*id).map(|progress| (progress, *id)));
        known.max_by_key(|(progress, id)| (progress.recent_active, progress.matched, *id)).map(|(_, id)| MemberId(id))
    }
}

impl ElectionJitter {
    pub(super) fn new(seed: u64) -> Self {
        Self { state: seed, drawn_for: None }
    }

    /// The next number of the sequence (splitmix64, Steele et al., 2014).
    pub(super) fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}
