//! The end of a recovery run. The faults stop, and every machine must become a voter with the same data as the others.
//!
//! With `--auto-join` and an intact quorum nobody helps. Otherwise an operator does, who knows only what members
//! report. So members that differ in silence stay so, and fail the run.

use kuorum_lifecycle::plan::{Rebuilding, WaitReason};
use kuorum_lifecycle::replacement::quorum;
use kuorum_state::cluster::Member;

use super::{Lineage, Mode, Stage, World, initial_member};
use crate::checker::Violation;

const POLL_MS: u64 = 1_000;
/// The operator's pause between two looks.
const LOOK_MS: u64 = 7_000;
/// How long a cluster may take unaided, and with the operator.
const UNAIDED_MS: u64 = 60_000;
const AIDED_MS: u64 = 180_000;

impl World {
    pub(in crate::world) fn heal(&mut self) -> Result<(), Violation> {
        for number in self.numbers() {
            self.mount_again(number)?;
            let machine = self.machine(number);
            (machine.serving.departure.stop, machine.read_errors_until_ms, machine.has_failed) = (None, 0, false);
            machine.unlisted_until_ms = 0;
            if let Stage::Down { until_ms } = &mut machine.stage {
                *until_ms = 0;
            }
        }
        let begun_ms = self.now_ms();
        let is_intact = self.is_quorum_intact();
        let (mut looks, mut has_left) = (0, false);
        loop {
            self.run_until(self.now_ms() + POLL_MS)?;
            // A member that was removed is meant to stay away, until an operator wants it back.
            has_left |= self
                .recovery
                .machines
                .iter()
                .any(|machine| matches!(machine.wait_reason, Some(WaitReason::Removed(_))));
            // A minority that was rolled back may still make the history fork.
            let is_unaided = is_intact
                && (self.recovery.has_desired_list || !has_left)
                && (self.recovery.lineage == Lineage::Single || !self.recovery.is_suspended);
            let Err(fault) = self.check_healed() else {
                self.count(if is_unaided {
                    "healed: an intact quorum, unaided"
                } else {
                    "healed: without an intact quorum"
                });
                return self.audit("while the cluster healed");
            };
            let spent_ms = self.now_ms() - begun_ms;
            if is_unaided && spent_ms >= UNAIDED_MS {
                return Err(format!("the quorum is intact, and the cluster does not heal unaided: {fault}"));
            }
            if spent_ms >= AIDED_MS {
                let is_reported = self.numbers().any(|number| self.has_report(number));
                return Err(format!(
                    "{}: {fault}",
                    if is_reported { "the advice does not help" } else { "no member reports it" }
                ));
            }
            if !is_unaided && spent_ms.is_multiple_of(LOOK_MS) {
                self.follow_advice(&mut looks);
            }
        }
    }

    /// Whether the members with intact data are a quorum, in the member list of each of them.
    fn is_quorum_intact(&self) -> bool {
        let needs_operator = |machine: &super::Machine| machine.is_full || machine.order.is_some();
        if self.recovery.mode != Mode::AutoJoin
            || self.recovery.lineage == Lineage::Forked
            || self.recovery.machines.iter().any(needs_operator)
        {
            return false;
        }
        let intact = |number: usize| {
            let is_replaced = matches!(self.recovery.machines[number].volume.markers.rebuilding, Rebuilding::Added(_));
            let data = self.data_at(number).filter(|data| !data.is_corrupt && !data.is_rolled_back && !is_replaced);
            let data = data.filter(|_| self.corrupt_version(number).is_none())?;
            let members = self.process_at(number).map(|process| process.members().list());
            Some((data.identity.member_id, members.unwrap_or_else(|| data.summary(self.plan.mvcc_limits).members)))
        };
        let intact = Vec::from_iter(self.numbers().filter_map(intact));
        let has_quorum = |members: &[Member]| {
            let voters = || members.iter().filter(|member| !member.is_learner);
            voters().filter(|voter| intact.iter().any(|(id, _)| *id == voter.id)).count() >= quorum(voters().count())
        };
        !intact.is_empty() && intact.iter().all(|(_, members)| has_quorum(members))
    }

    fn check_healed(&mut self) -> Result<(), Violation> {
        for number in self.numbers() {
            self.check_is_well(number).map_err(|fault| format!("machine {} {fault}", initial_member(number)))?;
        }
        let state = |number: usize| {
            let process = self.serving_process(number);
            let store = self.serving_process(number).store();
            // After a fork, members with the same keys may differ in leases, or in records that no check compares.
            let hash = match self.recovery.lineage {
                Lineage::Single => store.hash_all(&kuorum_state::LOCAL_RECORDS).ok(),
                Lineage::RolledBack | Lineage::Forked => store.hash(0).ok().map(|hash| hash.hash),
            };
            (process.raft_state().leader, process.applied(), store.revision(), hash, self.corrupt_version(number))
        };
        let first = state(0);
        if let Some((number, other)) =
            self.numbers().map(|number| (number, state(number))).find(|(_, other)| *other != first)
        {
            return Err(format!("the machines 1 and {} differ: {first:?}, {other:?}", initial_member(number)));
        }
        if self.recovery.lineage == Lineage::Single { self.check_ordinary(Self::check_calm) } else { Ok(()) }
    }

    fn check_is_well(&self, number: usize) -> Result<(), Violation> {
        let machine = &self.recovery.machines[number];
        let Some(process) = self.process_at(number).filter(|_| machine.serving.is_published) else {
            return Err(format!("does not serve: {:?}, {:?}, {:?}", machine.stage, machine.order, machine.wait_reason));
        };
        let members = process.members().list();
        let is_full_voter = |member: &Member| !member.is_learner && self.linked(number, member.id).is_some();
        if members.len() != self.numbers().len() || !members.iter().all(is_full_voter) {
            return Err(format!("has the members {members:?}"));
        }
        if !self.has_leader(number) || process.applied() < process.raft_state().committed {
            return Err("has no leader, or has not applied its log".to_owned());
        }
        if self.wants_rebuild(number)
            || process.alarms.corrupt()
            || machine.wait_reason.is_some()
            || machine.order.is_some()
        {
            return Err(format!(
                "is corrupt, alarmed or disputed: {:?}, {:?}",
                self.alarmed(number),
                machine.wait_reason
            ));
        }
        if self.has_pending_copy(number) { Err("has not reviewed what it has set aside".to_owned()) } else { Ok(()) }
    }
}
