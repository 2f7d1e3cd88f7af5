//! The operator of a cluster that has not healed. It acts only on what members report, and does what their advice says.

use kuorum_lifecycle::advice::{self, Advice, Step, Survivor};
use kuorum_lifecycle::divergence::UNKNOWN_MEMBER;
use kuorum_lifecycle::plan::{DirNames, Markers, WaitReason};
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_state::cluster::ClusterId;

use super::volume::{self, Backup};
use super::{BackupTarget, Mode, Order, Stage, World, name, urls};
use crate::member::ProcessEnd;

/// After so many looks at a cluster that stays unwell, the operator treats its quorum as lost.
const LOOKS_MAX: u32 = 4;

impl World {
    /// Whether `kuorum status` or the log shows a problem on this machine.
    pub(super) fn has_report(&self, number: usize) -> bool {
        let machine = &self.recovery.machines[number];
        // A member that its leader refuses still gets heartbeats. Its status says that it does not reach that leader.
        let leader = self.process_at(number).and_then(|process| process.raft_state().leader);
        let is_unwell = || {
            // The operator knows how many machines there are.
            self.others(number).len() + 1 < self.numbers().len()
                || leader.is_none_or(|leader| self.linked(number, leader).is_none())
                || self.wants_rebuild(number)
                || machine.serving.values.blocked.is_some()
                || !self.alarmed(number).is_empty()
        };
        machine.wait_reason.is_some() || machine.has_failed || (self.process_at(number).is_some() && is_unwell())
    }

    /// Looks at the cluster once. `looks` counts those that have found a problem since the last new beginning.
    pub(super) fn follow_advice(&mut self, looks: &mut u32) {
        let reporting = Vec::from_iter(self.numbers().filter(|number| self.has_report(*number)));
        self.recovery.machines.iter_mut().for_each(|machine| machine.has_failed = false);
        if reporting.is_empty() || self.enlarge_disks(&reporting) {
            return;
        }
        *looks += 1;
        // Every procedure of the manual asks for the other members in the flags.
        self.recovery.machines.iter_mut().for_each(|machine| machine.names_only_itself = false);
        let states = Vec::from_iter(self.numbers().filter_map(|number| self.member_state(number)));
        let is_unclear = self.chosen_leader().is_some_and(|leader| self.alarmed(leader).contains(&UNKNOWN_MEMBER));
        match advice::advise(&states) {
            _ if *looks >= LOOKS_MAX || is_unclear => self.choose_survivor(),
            Advice::HasQuorum(_) => {
                return self.chosen_leader().into_iter().for_each(|leader| self.rebuild_other_side(leader));
            }
            Advice::Wait(_) => return self.count("advice: wait"),
            // The machines that did not answer may be between two starts.
            Advice::BringBack { .. } | Advice::Salvage(_) | Advice::Restore if *looks == 1 => return,
            Advice::BringBack { otherwise, .. } => {
                self.take_steps(&otherwise, &states, "advice: bring back, or else force")
            }
            Advice::Force(survivor) | Advice::Moved(survivor) => self.take_steps(&survivor, &states, "advice: force"),
            Advice::ChooseHistory(survivors) => {
                let chosen = &survivors[self.random.index(survivors.len())];
                self.force_survivor(&chosen.name, "advice: choose a history");
            }
            Advice::Salvage(_) | Advice::Restore => self.begin_anew(),
        }
        *looks = 0;
    }

    /// The answer of a machine to `kuorum status`. One whose process exits at its start answers nothing.
    fn member_state(&self, number: usize) -> Option<MemberState> {
        let machine = &self.recovery.machines[number];
        let data = self.data_at(number);
        let phase = match data {
            _ if self.has_leader(number) => Phase::Running,
            _ if self.process_at(number).is_some() => Phase::NoLeader,
            _ if machine.stage != Stage::Starting => return None,
            None => Phase::NoData,
            Some(data) if data.is_corrupt => Phase::Corrupt,
            Some(_) => Phase::Excluded,
        };
        Some(MemberState {
            name: name(number),
            phase,
            data: data.filter(|_| phase != Phase::Corrupt).map(|data| data.summary(self.plan.mvcc_limits)),
            wait_report: machine.wait_reason.as_ref().map(|wait_reason| wait_reason.wait_report(&DirNames::default())),
            peer_urls: urls(number),
            ..MemberState::default()
        })
    }

    /// Returns whether any member has waited for disk space.
    fn enlarge_disks(&mut self, reporting: &[usize]) -> bool {
        let waits = |number: &usize| {
            matches!(self.recovery.machines[*number].wait_reason, Some(WaitReason::NoDiskSpace { .. }))
                || (self.process_at(*number).is_some() && self.wants_rebuild(*number))
        };
        let full =
            Vec::from_iter(reporting.iter().copied().filter(waits).filter(|number| self.shortage(*number).is_some()));
        for number in full.iter().copied() {
            self.count_at(number, "operator: enlarge the disk");
            self.machine(number).is_full = false;
        }
        !full.is_empty()
    }

    /// The operator keeps the cluster with the highest revision. That may be the wrong one.
    fn chosen_leader(&self) -> Option<usize> {
        let leaders = self.numbers().filter_map(|number| Some((number, self.process_at(number)?)));
        let leaders = leaders.filter(|(_, process)| process.leader_term().is_some());
        leaders.max_by_key(|(_, process)| process.store().revision()).map(|(number, _)| number)
    }

    /// Rebuilds the members that the alarm names, and those that the leader does not count on.
    fn rebuild_other_side(&mut self, leader: usize) {
        let alarmed = self.alarmed(leader);
        let members = self.serving_process(leader).members().clone();
        let is_wrong = |number: &usize| {
            let id = self.id_at(*number);
            let follows =
                self.process_at(*number).is_some_and(|process| process.raft_state().leader == Some(self.id_at(leader)));
            alarmed.contains(&id) || !follows || members.get(id).is_none() || self.linked(leader, id).is_none()
        };
        for number in Vec::from_iter(self.numbers().filter(is_wrong)) {
            self.order_rebuild(number);
        }
    }

    fn order_rebuild(&mut self, number: usize) {
        let joins_by_itself = self.recovery.mode == Mode::AutoJoin && self.data_at(number).is_none();
        if !joins_by_itself && self.machine(number).order != Some(Order::Rebuild) {
            self.count_at(number, "operator: rebuild");
            self.halt(number, ProcessEnd::Stopped);
            self.machine(number).order = Some(Order::Rebuild);
        }
    }

    /// Takes the steps that `kuorum status` prints. A machine that they do not name is left as it is.
    fn take_steps(&mut self, survivor: &Survivor, states: &[MemberState], reason: &'static str) {
        let own = self.machine_named(&survivor.name);
        self.count_at(own, reason);
        for step in advice::steps(survivor, states) {
            match step {
                Step::Stop(names) => names.iter().for_each(|name| self.stop(self.machine_named(name))),
                Step::Force => self.machine(own).order = Some(Order::Force),
                Step::Add(addition) => {
                    self.count("step: add a member");
                    let added = self.numbers().find(|number| urls(*number) == addition.peer_urls && *number != own);
                    added.into_iter().for_each(|number| self.order_rebuild(number));
                }
                Step::LeaveOut(_) => self.count("step: leave out a member"),
                // A rebuild keeps the data here, and the flags hold for one start.
                Step::Fence(_) | Step::KeepCopy(_) | Step::Salvage(_) | Step::RemoveFlags | Step::MoveClients => {}
                Step::Verify(_) | Step::MoveAside(_) | Step::Restore { .. } => {
                    unreachable!("no machine tells how far the backups reach")
                }
            }
        }
    }

    fn machine_named(&self, wanted: &str) -> usize {
        self.numbers().find(|number| name(*number) == wanted).expect("the advice names a machine")
    }

    /// Forces one member, and rebuilds the others.
    fn force_survivor(&mut self, survivor: &str, reason: &'static str) {
        let survivor = self.machine_named(survivor);
        self.count_at(survivor, reason);
        self.stop_all();
        self.machine(survivor).order = Some(Order::Force);
        self.numbers().filter(|number| *number != survivor).for_each(|number| self.order_rebuild(number));
    }

    /// Decides which member is right, where Kuorum can't: the intact one with the longest log.
    fn choose_survivor(&mut self) {
        match self.ranked().into_iter().rfind(|number| self.data_at(*number).is_some_and(|data| !data.is_corrupt)) {
            Some(survivor) => self.force_survivor(&name(survivor), "operator: choose a survivor"),
            None => self.begin_anew(),
        }
    }

    /// The machines that have a member's data, the one with the longest log last.
    fn ranked(&self) -> Vec<usize> {
        let summary = |number: usize| Some((number, self.data_at(number)?.summary(self.plan.mvcc_limits)));
        let mut all = Vec::from_iter(self.numbers().filter_map(summary));
        all.retain(|(_, data)| data.members.iter().any(|member| member.id == data.member));
        all.sort_by_key(|(_, data)| (data.last_term, data.last_index));
        all.into_iter().map(|(number, _)| number).collect()
    }

    /// Moves all data away. The members then restore what is salvaged from it, or else the backup, if there is one.
    fn begin_anew(&mut self) {
        self.stop_all();
        let (source, step) = match (self.ranked().pop().and_then(|number| self.data_at(number)), &self.recovery.backups)
        {
            (Some(data), _) => {
                let records = volume::salvage(&data.files, self.plan.mvcc_limits).records;
                (
                    Some(Backup { records, cluster: ClusterId(self.recovery.last_id + 1) }),
                    "operator: salvage and restore",
                )
            }
            (None, BackupTarget::Filled(backup)) => (Some(backup.clone()), "operator: restore the backup"),
            (None, BackupTarget::None | BackupTarget::Empty) => (None, "operator: begin without data"),
        };
        self.count(step);
        (self.recovery.restore_from, self.recovery.last_id) = (source, self.recovery.last_id + 1);
        for machine in &mut self.recovery.machines {
            self.recovery.archive.extend(machine.volume.data.take());
            machine.volume.markers = Markers::default();
        }
    }

    fn stop_all(&mut self) {
        self.numbers().for_each(|number| self.stop(number));
    }

    fn stop(&mut self, number: usize) {
        self.halt(number, ProcessEnd::Stopped);
        (self.machine(number).order, self.machine(number).wait_reason) = (None, None);
    }
}
