//! Who leads: when this member stands for election, and when and to whom it hands leadership on.
//!
//! Whoever hears nothing of a leader for an election timeout stands for election, as raft has it. When the leader's process
//! has ended, the others need not wait: the system closes its connections, and `transport` finds nobody where it was.
//! Then they stand one after the other, in the order of their ids, so that they do not take each other's votes.
//!
//! Members that have just started need not wait either. As soon as one reaches a majority, it stands when it is its turn.
//!
//! A member may be mistaken: it may be the only one that lost the leader. So it first asks whether it would be elected,
//! whatever `--pre-vote` says, and is told so only by those who have lost the leader too.

use std::collections::BTreeSet;

use kuorum_base::sabotage::{Sabotage, is_on};
use kuorum_state::apply::Reply;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_wal::{Index, Term};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::Driver;
use crate::consensus::answers::Waiter;

/// How long each member leaves those before it to be elected. They need two writes and two ways each, a few milliseconds.
const TURN_TICKS: u64 = 2;

/// Where the election jitter comes from, in place of raft's own random numbers.
pub(super) struct Jitter {
    state: u64,
    /// Term, leader and role that the timeout in force was drawn for.
    drawn_for: Option<(Term, Option<MemberId>, StateRole)>,
}

/// The facts for elections that do not wait for the election timeout.
#[derive(Default)]
pub(super) struct Vacancy {
    /// The last leader, after its term.
    leader: Option<(Term, MemberId)>,
    /// The voters that this member has reached while it has not heard of any leader.
    reached: BTreeSet<MemberId>,
    /// At this tick this member stands for election, if nobody leads by then.
    stands_ticks: Option<u64>,
    /// The last request for a vote that came while this member had a leader, and the tick at which it came. The asker may
    /// have heard of the leader's end first.
    asked: Option<(u64, Message)>,
}

/// How apply comes along.
pub(super) struct Applying {
    /// The entry up to which it had come, and the tick since when it has not gone on though there was more to do.
    index: Index,
    since_ticks: u64,
    stalls: bool,
}

impl Applying {
    pub(super) fn new(index: Index) -> Applying {
        Applying { index, since_ticks: 0, stalls: false }
    }

    pub(super) fn begin_anew(&mut self, now_ticks: u64) {
        (self.since_ticks, self.stalls) = (now_ticks, false);
    }
}

/// Leadership on its way to another member.
pub(super) struct Transfer {
    pub(super) waiter: Waiter,
    pub(super) expires_ticks: u64,
}

impl Driver {
    /// The process of this member has ended.
    pub(super) fn gone(&mut self, member: MemberId) {
        let term = self.term();
        self.proposals.orphan(member, term);
        // It may have been silent for a while before.
        let was_missed = self.leader().is_none() && self.vacancy.leader == Some((term, member));
        if !(was_missed || self.other_leader() == Some(member)) || !self.may_stand() {
            return;
        }
        // Without a leader it grants votes.
        self.node.raft.become_follower(term.get(), 0);
        self.draw_election_timeout();
        self.take_turn(Some(member));
        if let Some((_, request)) = self.vacancy.asked.take_if(|(ticks, _)| *ticks + TURN_TICKS > self.now_ticks) {
            self.step(request);
        }
        self.stand_if_it_is_time();
    }

    /// There is a connection to this member.
    pub(super) fn reached(&mut self, member: MemberId) {
        let knows_leader = self.leader().is_some() || self.vacancy.leader.is_some();
        let voters = self.node.store().conf_state().get_voters();
        if !self.options.early_first_election || knows_leader || !voters.contains(&member.0) {
            return;
        }
        self.vacancy.reached.insert(member);
        // With this member itself.
        let has_majority = 2 * (self.vacancy.reached.len() + 1) > voters.len();
        if has_majority && self.node.raft.state != StateRole::Candidate {
            self.take_turn(None);
            self.stand_if_it_is_time();
        }
    }

    /// Sets when this member stands for election: after the voters with lower ids, but for the one that is gone.
    fn take_turn(&mut self, gone: Option<MemberId>) {
        let voters = self.node.store().conf_state().get_voters();
        let me = self.options.member_id;
        let before_me = voters.iter().filter(|id| **id < me.0 && Some(MemberId(**id)) != gone).count() as u64;
        self.vacancy.stands_ticks = voters.contains(&me.0).then_some(self.now_ticks + TURN_TICKS * before_me);
    }

    /// Stands for election when the leader's process has ended and it is this member's turn, and again when the others did not
    /// answer: they may have missed the leader a moment later.
    pub(super) fn stand_if_it_is_time(&mut self) {
        if let Some(leader) = self.leader() {
            self.vacancy.leader = Some((self.term(), leader));
            self.vacancy.stands_ticks = None;
        } else if self.node.raft.state == StateRole::Candidate {
            // Votes are on their way. Standing anew would make them worthless.
            self.vacancy.stands_ticks = None;
        } else if self.vacancy.stands_ticks.is_some_and(|ticks| ticks <= self.now_ticks) {
            self.stand_for_election();
        } else if self.vacancy.stands_ticks.is_none() && self.node.raft.state == StateRole::PreCandidate {
            self.vacancy.stands_ticks = Some(self.now_ticks + TURN_TICKS);
        }
    }

    /// Whether raft survives an election now. An only voter wins at once, and raft then takes its whole log to be on disk.
    pub(super) fn may_stand(&self) -> bool {
        let log = &self.node.raft.raft_log;
        !self.is_installing() && (!self.is_alone() || log.persisted == log.last_index())
    }

    /// Asks the others whether they would elect this member, and stands for election if so.
    pub(super) fn stand_for_election(&mut self) {
        self.vacancy.stands_ticks = None;
        if !self.node.raft.promotable() || !self.may_stand() {
            return;
        }
        let pre_vote = std::mem::replace(&mut self.node.raft.pre_vote, !is_on(Sabotage::LonelyElection));
        // Refused while a change of the members is not applied: then the election timeout decides.
        self.node.campaign().ok();
        self.node.raft.pre_vote = pre_vote;
        self.draw_election_timeout();
    }

    /// Notes a request for a vote. Returns whether, with the leader's process gone, it comes from a member whose log is older:
    /// that one can't be elected, and this member need not wait for its turn.
    pub(super) fn note_vote_request(&mut self, message: &Message) -> bool {
        if !matches!(message.get_msg_type(), MessageType::MsgRequestPreVote | MessageType::MsgRequestVote) {
            return false;
        }
        if self.other_leader().is_some() {
            self.vacancy.asked = Some((self.now_ticks, message.clone()));
        }
        self.vacancy.stands_ticks.is_some()
            && self.node.raft.leader_id == 0
            && !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term)
    }

    /// Replaces the timeout that raft has drawn, whenever it draws one, by one of the seed's.
    pub(super) fn draw_election_timeout(&mut self) {
        let now = Some((self.term(), self.leader(), self.node.raft.state));
        if self.jitter.drawn_for != now {
            self.jitter.drawn_for = now;
            let ticks = self.options.election_ticks + self.jitter.next() % self.options.election_ticks;
            let ticks = usize::try_from(ticks).expect("a tick count fits in memory");
            self.node.raft.set_randomized_election_timeout(ticks);
        }
    }

    /// Hands leadership over when the disk stands still. Another leader needs this disk for nothing.
    pub(super) fn hand_over_if_disk_stands_still(&mut self) {
        self.look_at_apply();
        let oldest = self.appends.outstanding.front();
        let log_stalls =
            oldest.is_some_and(|(_, since_ticks)| self.now_ticks - since_ticks >= self.options.election_ticks);
        let stalls = log_stalls || self.applying.stalls;
        if stalls && self.leads() && self.node.raft.lead_transferee.is_none() && !self.is_alone() {
            self.effects.disk_stands_still = true;
            self.transfer_leader(None, Waiter::None);
        }
    }

    /// Apply stands still when it has come no further for as long as a request may wait. Shorter pauses may be one large
    /// request.
    fn look_at_apply(&mut self) {
        let applied = self.applied();
        if applied >= self.handed_on || applied != self.applying.index {
            self.applying = Applying { index: applied, since_ticks: self.now_ticks, stalls: false };
        }
        self.applying.stalls = self.now_ticks - self.applying.since_ticks >= self.request_ticks();
    }

    /// Refuses reads that would wait for apply while it stands still. They would pile up for as long as it does.
    pub(super) fn refuse_reads_if_apply_stands_still(&mut self) {
        if self.applying.stalls {
            let applied = self.applying.index;
            let stuck = self.effects.reads.extract_if(.., |(index, _)| *index > applied);
            self.effects.answers.extend(stuck.map(|(_, waiter)| (waiter, Err(Refusal::Timeout))));
        }
    }

    pub(super) fn transfer_leader(&mut self, to: Option<MemberId>, waiter: Waiter) {
        let refusal = if !self.leads() {
            Some(Refusal::NotLeader)
        } else if let Some(target) = to.or_else(|| self.successor()) {
            if target == self.options.member_id {
                self.effects.answers.push((waiter, Ok(Reply::Empty)));
                return;
            }
            self.node.transfer_leader(target.0);
            (self.node.raft.lead_transferee != Some(target.0)).then_some(Refusal::BadLeaderTransferee)
        } else {
            Some(Refusal::BadLeaderTransferee)
        };
        if let Some(refusal) = refusal {
            self.effects.answers.push((waiter, Err(refusal)));
            return;
        }
        let expires_ticks = self.now_ticks + self.options.election_ticks;
        if let Some(earlier) = self.transfer.replace(Transfer { waiter, expires_ticks }) {
            self.effects.answers.push((earlier.waiter, Err(Refusal::TransferTimeout)));
        }
    }

    /// The voter that has come furthest, one that was heard of lately before any other.
    fn successor(&self) -> Option<MemberId> {
        let voters = self.node.store().conf_state().get_voters();
        let others = voters.iter().filter(|id| **id != self.options.member_id.0);
        let known = others.filter_map(|id| self.node.raft.prs().get(*id).map(|progress| (progress, *id)));
        known.max_by_key(|(progress, id)| (progress.recent_active, progress.matched, *id)).map(|(_, id)| MemberId(id))
    }
}

impl Jitter {
    pub(super) fn new(seed: u64) -> Jitter {
        Jitter { state: seed, drawn_for: None }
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
