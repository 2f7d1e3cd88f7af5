//! Decides which of the members that `--desired-members` does not list the leader removes. It does no I/O, and reads no
//! clock.
//!
//! The leader's copy of that file may lag. A member that has just been added is then unlisted, and looks down until it
//! listens. So an unlisted learner is spared for a while, which costs nothing: it has no vote. A voter is not spared,
//! since one that is down counts against the quorum, and others may put off their stop for it.

use std::collections::BTreeMap;

use kuorum_state::cluster::{Member, MemberId};
use kuorum_wal::Term;

/// How long an unlisted learner stays. By default a kubelet updates a mounted ConfigMap within about two minutes.
pub(super) const LEARNER_GRACE_MS: u64 = 5 * 60_000;

/// The state of an unlisted member. Of several, the greatest is removed first: the quorum may need one that still runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RunState {
    Running,
    Stopping,
    Down,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SurplusDecision<'a> {
    Remove(&'a Member),
    /// An operator has to list these members, or stop them.
    Running,
    /// All are learners that the file may yet list.
    Spared,
}

/// When this leader first found each learner unlisted. A new leader has a copy of the file of its own, and so counts
/// anew.
#[derive(Default)]
pub struct UnlistedLearners {
    term: Term,
    since_ms: BTreeMap<MemberId, u64>,
}

impl UnlistedLearners {
    /// Records the members that are unlisted now, and forgets all others.
    pub fn observe(&mut self, unlisted: &[Member], term: Term, now_ms: u64) {
        if term != self.term {
            self.term = term;
            self.since_ms.clear();
        }

        let mut since_ms = BTreeMap::new();
        for learner in unlisted.iter().filter(|member| member.is_learner) {
            let first_seen_ms = self.since_ms.get(&learner.id).copied().unwrap_or(now_ms);
            since_ms.insert(learner.id, first_seen_ms);
        }
        self.since_ms = since_ms;
    }

    /// Chooses the unlisted member to remove next. One that is down goes before one that is stopping, and one that runs
    /// is never removed.
    pub fn decide<'a>(&self, unlisted: &'a [(Member, RunState)], now_ms: u64) -> SurplusDecision<'a> {
        let removable = unlisted.iter().filter(|(member, _)| !self.is_spared(member, now_ms));
        match removable.max_by_key(|(_, state)| *state) {
            Some((member, RunState::Down | RunState::Stopping)) => SurplusDecision::Remove(member),
            Some((_, RunState::Running)) => SurplusDecision::Running,
            None => SurplusDecision::Spared,
        }
    }

    /// Returns whether `member` is a learner that has been unlisted for less than [`LEARNER_GRACE_MS`].
    fn is_spared(&self, member: &Member, now_ms: u64) -> bool {
        let since_ms = self.since_ms.get(&member.id);
        member.is_learner && since_ms.is_none_or(|since_ms| now_ms < since_ms + LEARNER_GRACE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::RunState::{Down, Running, Stopping};
    use super::*;

    fn learner(id: u64, state: RunState) -> (Member, RunState) {
        (Member::unstarted(MemberId(id), Vec::new(), true), state)
    }

    fn voter(id: u64, state: RunState) -> (Member, RunState) {
        (Member::unstarted(MemberId(id), Vec::new(), false), state)
    }

    fn check<'a>(
        seen: &mut UnlistedLearners,
        unlisted: &'a [(Member, RunState)],
        term: u64,
        ms: u64,
    ) -> SurplusDecision<'a> {
        seen.observe(&Vec::from_iter(unlisted.iter().map(|(member, _)| member.clone())), Term::new(term), ms);
        seen.decide(unlisted, ms)
    }

    #[test]
    fn an_unlisted_learner_that_is_down_is_spared_for_some_minutes() {
        let (seen, new) = (&mut UnlistedLearners::default(), [learner(4, Down)]);
        assert_eq!(seen.decide(&new, u64::MAX), SurplusDecision::Spared, "its age is unknown");
        assert_eq!([7, 6 + LEARNER_GRACE_MS].map(|ms| check(seen, &new, 2, ms)), [SurplusDecision::Spared; 2]);
        assert_eq!(check(seen, &new, 2, 7 + LEARNER_GRACE_MS), SurplusDecision::Remove(&new[0].0));
        assert_eq!(check(seen, &[learner(4, Running)], 2, 8 + LEARNER_GRACE_MS), SurplusDecision::Running);
        assert_eq!(check(seen, &[learner(5, Down)], 2, 9 + LEARNER_GRACE_MS), SurplusDecision::Spared);
    }

    #[test]
    fn an_unlisted_learner_has_its_time_anew_in_another_term_and_after_it_was_listed() {
        let (seen, new) = (&mut UnlistedLearners::default(), [learner(4, Down)]);
        assert_eq!(check(seen, &new, 2, 0), SurplusDecision::Spared);
        assert_eq!(check(seen, &new, 4, LEARNER_GRACE_MS), SurplusDecision::Spared);
        seen.observe(&[], Term::new(4), LEARNER_GRACE_MS + 1);
        assert_eq!(check(seen, &new, 4, 2 * LEARNER_GRACE_MS), SurplusDecision::Spared);
    }

    #[test]
    fn unlisted_voters_go_at_once_beside_a_spared_learner_and_those_that_are_down_first() {
        let seen = &mut UnlistedLearners::default();
        let unlisted = [voter(1, Down), voter(2, Stopping), voter(3, Running), learner(4, Down)];
        let decisions = [0, 1, 2].map(|removed| check(seen, &unlisted[removed..], 2, 0));
        assert_eq!(
            decisions,
            [
                SurplusDecision::Remove(&unlisted[0].0),
                SurplusDecision::Remove(&unlisted[1].0),
                SurplusDecision::Running
            ]
        );
    }
}
