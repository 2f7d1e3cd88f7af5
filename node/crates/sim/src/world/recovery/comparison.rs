//! The leader compares the members by the [rules](divergence) of the server, and raises the alarm. Members of one
//! history must never get it.

use std::collections::BTreeMap;

use kuorum_lifecycle::divergence::schedule::Schedule;
use kuorum_lifecycle::divergence::{self, Agreement, HashReply, Position, UNKNOWN_MEMBER};
use kuorum_lifecycle::replacement::quorum;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_state::cluster::{Member, MemberId};
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::revision::Revision;

use super::{Lineage, World};
use crate::checker::Violation;

/// `--compact-hash-check-time`, shortened to fit a run.
const CHECK_MS: u64 = 4_000;

#[derive(Default)]
pub(super) struct Comparison {
    schedule: Schedule,
    next_survey_ms: u64,
    /// A difference that waits for its confirmation.
    suspicion: Option<Agreement>,
}

impl World {
    pub(super) fn comparison_turn(&mut self, number: usize) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        let process = self.serving_process(number);
        let is_checking = process.raft_state().is_settled && !process.alarms.corrupt();
        let others = if is_checking { self.others(number) } else { Vec::new() };
        let age = |member: &Member| Some((member.id, self.connected_ms(number, member.id)?));
        let ages_ms = BTreeMap::from_iter(others.iter().filter_map(age));
        let positions = is_checking.then(|| self.positions(number)).flatten();
        let comparison = &mut self.machine(number).serving.comparison;
        comparison.schedule.observe(&ages_ms, now_ms);
        let (first, Some(positions)) = (comparison.suspicion.take(), positions) else { return Ok(()) };
        let by_positions = divergence::compare_positions(&positions, others.len() + 1);
        let is_surveyed = now_ms >= comparison.next_survey_ms && comparison.schedule.is_settled(now_ms);
        if is_surveyed {
            comparison.next_survey_ms = now_ms + CHECK_MS;
        }
        let is_due = comparison.schedule.is_due(CHECK_MS, now_ms);
        if first.is_none() && !is_due && (!is_surveyed || by_positions.agrees()) {
            return Ok(());
        }
        let (by_hashes, covered) = self.compare_hashes(number, &positions);
        let agreement = by_hashes.and(by_positions);
        let comparison = &mut self.machine(number).serving.comparison;
        if is_due {
            comparison.schedule.record(if agreement.agrees() { &covered[..] } else { &[] }, now_ms..now_ms);
        }
        match first {
            Some(first) => return self.raise_alarms(number, &divergence::alarmed_members(&first, &agreement)),
            None if agreement.agrees() => self.count_at(number, "comparison: the members agree"),
            None => comparison.suspicion = Some(agreement),
        }
        Ok(())
    }

    /// `None` without a quorum.
    fn positions(&self, number: usize) -> Option<Vec<Position>> {
        let leader = self.serving_process(number);
        let members = self.serving_process(number).members().list();
        let position = |member: &Member| {
            let process = self.serving_process(self.linked(number, member.id)?);
            let applied = process.applied();
            let store = process.store();
            Some(Position {
                member: member.id,
                applied_min: applied,
                applied_max: applied.max(leader.applied()),
                revision: store.revision(),
                compacted: Some(store.compacted()),
                log: LogFingerprint::of_store(&store).unwrap_or_default(),
            })
        };
        let voters = || members.iter().filter(|member| !member.is_learner);
        let following = voters().filter_map(|voter| self.linked(number, voter.id));
        let following =
            following.filter(|voter| self.serving_process(*voter).raft_state().term == leader.raft_state().term);
        (following.count() >= quorum(voters().count())).then(|| members.iter().filter_map(position).collect())
    }

    /// Also returns the members whose current data was compared with the leader's.
    fn compare_hashes(&self, number: usize, positions: &[Position]) -> (Agreement, Vec<MemberId>) {
        let reply = |member: MemberId, revision: Revision| {
            let hash =
                self.linked(number, member).and_then(|other| self.serving_process(other).store().hash(revision.0).ok());
            hash.map_or(HashReply::Nothing, |hash| HashReply::Hash {
                hash: hash.hash,
                compacted: hash.compact_revision,
            })
        };
        let leader = self.serving_process(number);
        let mut agreement = Agreement::Agree { all: true };
        let current = positions.iter().filter(|position| position.applied_min >= leader.applied());
        let mut covered = Vec::from_iter(current.map(|position| position.member));
        for revision in divergence::common_revisions(positions, leader.applied()) {
            let replies =
                Vec::from_iter(leader.members().list().iter().map(|member| (member.id, reply(member.id, revision))));
            let own = reply(self.id_at(number), revision);
            covered.retain(|member| replies.iter().any(|(id, reply)| id == member && reply.is_comparable(&own)));
            agreement = divergence::compare_hashes(&replies).and(agreement);
        }
        (agreement, covered)
    }

    fn raise_alarms(&mut self, number: usize, named: &[MemberId]) -> Result<(), Violation> {
        if !named.is_empty() && self.recovery.lineage == Lineage::Single {
            return Err(format!("the alarm CORRUPT names {named:?}, and no fault lets members differ"));
        }
        for member in named.iter().copied() {
            self.count_at(
                number,
                if member == UNKNOWN_MEMBER { "alarm: no quorum agrees" } else { "alarm: a member differs" },
            );
            self.propose_alarm(number, AlarmAction::Activate, member);
        }
        Ok(())
    }
}
