//! Members that lose their place: an operator removes them, `--desired-members` no longer lists them, or another member
//! is forced away from them.

use std::ops::RangeInclusive;

use kuorum_lifecycle::dropped::{self, Dropped, Side};
use kuorum_lifecycle::plan::{Directory, Flags, Peer, Plan};
use kuorum_lifecycle::replacement::quorum;
use kuorum_lifecycle::running::reconcile::surplus::{RunState, SurplusDecision};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Member, MemberChange, MemberId};

use super::{Stage, World, initial_member, urls};
use crate::checker::Violation;
use crate::member::ProcessEnd;

/// How long a machine stays away after a scale-down or a removal.
const AWAY_MS: RangeInclusive<u64> = 2_000..=12_000;

impl World {
    /// The operator stops a machine, and takes it out of the cluster: by the list if there is one, or else by hand.
    pub(super) fn retire(&mut self, number: usize) {
        let (id, until_ms) = (self.id_at(number), self.now_ms() + self.random.within(AWAY_MS));
        self.halt(number, ProcessEnd::Stopped);
        self.machine(number).stage = Stage::Down { until_ms };
        if self.recovery.has_desired_list {
            self.machine(number).unlisted_until_ms = until_ms;
            return self.count_at(number, "fault: no longer desired");
        }
        let leader =
            self.numbers().find(|other| self.answering(*other).is_some_and(|process| process.leader_term().is_some()));
        if let Some(leader) = leader.filter(|leader| self.may_remove(*leader, id)) {
            self.count_at(number, "fault: removed while it is down");
            self.propose_at(leader, Admitter::membership(MemberChange::Remove(id)));
        }
    }

    pub(super) fn is_desired(&self, number: usize) -> bool {
        self.recovery.has_desired_list && self.now_ms() >= self.recovery.machines[number].unlisted_until_ms
    }

    /// Does what the leader does with `--desired-members`.
    pub(super) fn remove_surplus(&mut self, number: usize) -> Result<(), Violation> {
        let Some(term) = self.serving_process(number).leader_term().filter(|_| self.is_desired(number)) else {
            return Ok(());
        };
        let is_listed = |member: &Member| self.numbers().any(|at| self.is_desired(at) && member.peer_urls == urls(at));
        let surplus = Vec::from_iter(self.others(number).into_iter().filter(|member| !is_listed(member)));
        let state =
            |member: &Member| if self.linked(number, member.id).is_some() { RunState::Running } else { RunState::Down };
        let states = Vec::from_iter(surplus.iter().map(|member| (member.clone(), state(member))));
        let now_ms = self.now_ms();
        let learners = &mut self.machine(number).serving.unlisted_learners;
        learners.observe(&surplus, term, now_ms);
        let SurplusDecision::Remove(member) = learners.decide(&states, now_ms) else { return Ok(()) };
        if member.is_learner || self.linked(number, member.id).is_some() {
            return Err(format!("the surplus member {} is removed, although it runs or may be new", member.id));
        }
        if self.may_remove(number, member.id) {
            self.count_at(number, "surplus: remove");
            self.propose_at(number, Admitter::membership(MemberChange::Remove(member.id)));
        }
        Ok(())
    }

    fn may_remove(&self, leader: usize, id: MemberId) -> bool {
        let roster = self.roster(leader);
        roster.seat(id).is_some() && roster.removal(id).is_ok()
    }

    /// Does what `MembershipWatch` does when a member learns that it was dropped. Returns whether it leaves Raft.
    pub(super) fn learn_drop(&mut self, number: usize) -> Result<bool, Violation> {
        if self.markers(number).dropped.is_some() {
            return Ok(false);
        }
        let mut voters = self.serving_process(number).members().list();
        voters.retain(|member| !member.is_learner);
        let connected_voters = voters.iter().filter(|voter| self.linked(number, voter.id).is_some()).count();
        let leaderless_ms =
            self.recovery.machines[number].serving.last_leader_ms.map(|seen_ms| self.now_ms() - seen_ms);
        let decision = dropped::decide(Side {
            voters: voters.len(),
            connected_voters,
            leaderless_ms,
            is_fenced: false,
            has_served_on: false,
        });
        self.markers(number).dropped = Some(decision);
        let is_minority = connected_voters < quorum(voters.len());
        match decision {
            Dropped::Serving if is_minority => {
                Err(format!("machine {} was dropped without a quorum, and votes", initial_member(number)))
            }
            Dropped::Excluded if !is_minority && leaderless_ms == Some(0) => {
                Err(format!("machine {} leaves a majority that serves", initial_member(number)))
            }
            Dropped::Serving => {
                self.count_at(number, "dropped: a majority serves on");
                Ok(false)
            }
            Dropped::Excluded => Ok(true),
        }
    }
}

/// Checks that no plan of a start undoes an operator's decision.
pub(super) fn check_stays_away(
    plan: &Plan,
    directory: &Directory,
    flags: &Flags,
    peers: &[Peer],
) -> Result<(), Violation> {
    let is_wanted = flags.is_desired || peers.iter().filter_map(Peer::member).any(|cluster| cluster.lists_own_url);
    match (plan, directory) {
        (Plan::Rebuild(_), Directory::Intact(own) | Directory::Removed(own)) if !is_wanted => {
            Err(format!("the removed member {} returns by itself", own.member))
        }
        (Plan::Serve | Plan::Rebuild(_), Directory::Dropped(own)) => {
            Err(format!("the dropped member {} returns by itself", own.member))
        }
        _ => Ok(()),
    }
}
