//! What a running member does beside Raft: it publishes its directory, gets itself promoted, and watches its membership
//! status.

use std::collections::BTreeMap;

use kuorum_lifecycle::dropped::Dropped;
use kuorum_lifecycle::membership::{OwnMembership, must_exit};
use kuorum_lifecycle::plan::{self, MembershipStatus, OwnData, WaitReason};
use kuorum_lifecycle::running::reconcile::surplus::UnlistedLearners;
use kuorum_member::history::DirectoryId;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType};
use kuorum_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use kuorum_raft::transport::handshake::RefusalReason;
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{MemberChange, MemberId};

use super::comparison::Comparison;
use super::departure::Departure;
use super::values::Values;
use super::{Asked, Mode, Order, World, name, urls};
use crate::checker::Violation;

/// The interval of the server's periodic threads.
const TICK_MS: u64 = 1_000;
/// How often a peer refuses a member's connections in that time.
const REFUSALS_PER_TICK: u32 = 4;

/// The state of a process that takes part in Raft.
#[derive(Default)]
pub(super) struct Serving {
    /// Whether a quorum has recorded its start. Only then does it accept clients.
    pub(super) is_published: bool,
    publication: Option<Asked>,
    /// The read barrier before a promotion or a review.
    barrier: Option<Asked>,
    next_tick_ms: u64,
    removal_reports: u32,
    pub(super) last_leader_ms: Option<u64>,
    pub(super) unlisted_learners: UnlistedLearners,
    /// Since when it is connected to each process, which is named by its member and boot number.
    connections: BTreeMap<(MemberId, u64), u64>,
    pub(super) values: Values,
    pub(super) departure: Departure,
    pub(super) comparison: Comparison,
}

impl World {
    pub(super) fn serving_turn(&mut self, number: usize) -> Result<(), Violation> {
        let id = self.id_at(number);
        let now_ms = self.now_ms();
        let members = self.serving_process(number).members().clone();
        if self.is_second_cluster(number)? {
            self.fail(number, "exit: a second cluster");
            return Ok(());
        }
        self.publish(number);
        self.values_turn(number)?;
        self.catch_up(number)?;
        if now_ms >= self.machine(number).serving.next_tick_ms {
            self.machine(number).serving.next_tick_ms = now_ms + TICK_MS;
            self.serving_data(number).history.observe(&members);
            self.note_connections(number);
            self.disarm_if_ordered(number);
            self.comparison_turn(number)?;
            self.remove_surplus(number)?;
            if let Some(exit) = self.watch_membership(number)? {
                self.fail(number, exit);
                return Ok(());
            }
        }
        self.departure_turn(number)?;
        self.wake_pending(id.0)
    }

    pub(super) fn boot_at(&self, number: usize) -> (MemberId, u64) {
        (self.id_at(number), self.members[&self.id_at(number).0].boots)
    }

    /// For how long a member has been connected to another one.
    pub(super) fn connected_ms(&self, number: usize, other: MemberId) -> Option<u64> {
        let process = self.boot_at(self.linked(number, other)?);
        Some(self.recovery.machines[number].serving.connections.get(&process).map_or(0, |since| self.now_ms() - since))
    }

    pub(super) fn propose_alarm(&mut self, number: usize, action: AlarmAction, member: MemberId) {
        let request = AlarmRequest { action: action.into(), member_id: member.0, alarm: AlarmType::Corrupt.into() };
        // Whoever needs the change finds it missing, and proposes it again.
        if let Ok(command) = self.serving_process(number).admitter.alarm(request) {
            self.propose_at(number, command);
        }
    }

    /// The members that the alarm CORRUPT names, as a running member sees it.
    pub(super) fn alarmed(&self, number: usize) -> Vec<MemberId> {
        let alarms = self.serving_process(number).alarms.list(AlarmType::Corrupt.into());
        alarms.into_iter().map(|alarm| MemberId(alarm.member_id)).collect()
    }

    fn publish(&mut self, number: usize) {
        let now_ms = self.now_ms();
        let serving = &mut self.machine(number).serving;
        if let Some(answer) = serving.publication.as_ref().and_then(|asked| asked.poll(now_ms)) {
            (serving.is_published, serving.publication) = (answer.is_ok(), None);
        }
        if serving.is_published || serving.publication.is_some() || !self.has_leader(number) {
            return;
        }
        let attributes = Attributes {
            name: name(number),
            client_urls: urls(number),
            data_dir: self.serving_data(number).id,
            is_standby: None,
        };
        let request =
            ClusterMemberAttrSetRequest { member_id: self.id_at(number).0, member_attributes: Some(attributes) };
        self.machine(number).serving.publication = Some(self.propose_at(number, Admitter::member_attributes(request)));
    }

    pub(super) fn has_leader(&self, number: usize) -> bool {
        self.process_at(number).is_some_and(|process| process.raft_state().leader.is_some())
    }

    /// Once the member has passed a read barrier, it promotes itself, and reviews what it has set aside.
    fn catch_up(&mut self, number: usize) -> Result<(), Violation> {
        let id = self.id_at(number);
        let now_ms = self.now_ms();
        let is_learner = self.serving_process(number).members().is_learner(id);
        let Some(barrier) = &self.machine(number).serving.barrier else {
            if self.machine(number).serving.is_published && (is_learner || self.has_pending_copy(number)) {
                self.machine(number).serving.barrier = Some(Asked::new(self.serving_process(number).read(), now_ms));
            }
            return Ok(());
        };
        let Some(answer) = barrier.poll(now_ms) else { return Ok(()) };
        self.machine(number).serving.barrier = None;
        if answer.is_err() {
            return Ok(());
        }
        if is_learner {
            self.count_at(number, "a learner promotes itself");
            self.propose_at(number, Admitter::membership(MemberChange::Promote(id)));
        }
        self.review(number)
    }

    fn note_connections(&mut self, number: usize) {
        let known = &self.recovery.machines[number].serving.connections;
        let now_ms = self.now_ms();
        let linked = self.others(number).into_iter().filter_map(|member| self.linked(number, member.id));
        let processes = linked.map(|other| self.boot_at(other));
        let connections = processes.map(|process| (process, known.get(&process).copied().unwrap_or(now_ms))).collect();
        self.machine(number).serving.connections = connections;
    }

    fn disarm_if_ordered(&mut self, number: usize) {
        if self.machine(number).order != Some(Order::Disarm) || !self.machine(number).serving.is_published {
            return;
        }
        let alarmed = self.alarmed(number);
        if alarmed.is_empty() {
            self.machine(number).order = None;
        }
        alarmed.into_iter().for_each(|member| self.propose_alarm(number, AlarmAction::Deactivate, member));
    }

    /// Does what `MembershipWatch` does. Returns the reason if the member must exit.
    fn watch_membership(&mut self, number: usize) -> Result<Option<&'static str>, Violation> {
        let member = self.id_at(number);
        let has_leader = self.has_leader(number);
        if has_leader {
            self.machine(number).serving.last_leader_ms = Some(self.now_ms());
        }
        let others = self.others(number);
        let data = self.serving_data(number);
        let own = OwnData { member, history: data.history.clone(), standbys: Vec::new() };
        let directory = DirectoryId { member, random: data.id };
        let is_any_absent = others.iter().any(|other| self.linked(number, other.id).is_none());
        if has_leader && !is_any_absent {
            self.markers(number).dropped.take_if(|dropped| *dropped == Dropped::Serving);
        }
        let polls = is_any_absent || !has_leader || !own.history.forced_out.is_empty();
        let membership = if polls { plan::membership(&own, &self.poll(number)) } else { MembershipStatus::Member };
        match &membership {
            MembershipStatus::Disputed(wait_reason) => self.block(number, wait_reason.clone()),
            MembershipStatus::Fenced => return Err("a member without a standby is fenced".to_owned()),
            MembershipStatus::Member | MembershipStatus::Removed | MembershipStatus::Replaced => {
                self.machine(number).wait_reason = None
            }
        }
        let knows_removal = own.history.removed.contains(&member);
        let is_removed = matches!(membership, MembershipStatus::Removed | MembershipStatus::Replaced);
        if is_removed && self.recovery.mode == Mode::AutoJoin && !has_leader && !knows_removal {
            return Ok(Some("exit: removed"));
        }
        let dialled =
            others.iter().filter_map(|other| self.machine_of(other.id.0)).filter(|to| self.can_dial(number, *to));
        let refusals = Vec::from_iter(dialled.filter_map(|to| self.refusal(number, to)));
        let is_dropped = matches!(membership, MembershipStatus::Disputed(WaitReason::ForcedOut { .. }))
            || refusals.contains(&RefusalReason::ForcedOut);
        if is_dropped && self.learn_drop(number)? {
            return Ok(Some("dropped: it leaves Raft"));
        }
        let reports = &mut self.machine(number).serving.removal_reports;
        for _ in refusals.iter().filter(|reason| **reason == RefusalReason::Removed) {
            *reports += REFUSALS_PER_TICK;
        }
        if has_leader {
            *reports = 0;
        }
        let place = OwnMembership {
            has_served: own.history.directories.contains(&directory),
            has_leader,
            knows_removal,
            is_disputed: matches!(membership, MembershipStatus::Disputed(_))
                || refusals.contains(&RefusalReason::ForcedOut),
            removal_reports: *reports,
        };
        Ok(refusals.into_iter().any(|reason| must_exit(reason, place)).then_some("exit: refused by a peer"))
    }
}
