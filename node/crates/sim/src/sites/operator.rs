//! The operator, who recovers at any time, rightly or not.

use kuorum_config::NOTIFY_BUMP;
use kuorum_lifecycle::plan::{ForceFlag, Forcing};
use kuorum_member::history::{DirectoryId, History};
use kuorum_snapshot::bump;
use kuorum_state::cluster::{ClusterId, MemberId};

use super::machine::{Data, Machine, RESTART_MS};
use super::{Log, Seat, Sites};
use crate::checker::Violation;

const RECOVERIES_MAX: u32 = 4;

impl Sites {
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let number = self.random.index(self.machines.len());
        let may_recover = self.recoveries < RECOVERIES_MAX;
        match self.random.index(1_000) {
            0..5 if may_recover => self.order_force(self.machines.len() - 1),
            5..10 if may_recover => self.order_force(number),
            10..13 if may_recover => self.restore()?,
            13..18 => self.machines[number].has_force_flags = false,
            18..45 => self.rebuild(number),
            _ => {}
        }
        Ok(())
    }

    /// Takes the printed steps. It may fail to stop the others.
    fn order_force(&mut self, number: usize) {
        if self.machines[number].data.is_none() {
            return;
        }
        self.note(format_args!("the operator forces machine {number}"));
        self.recoveries += 1;
        if self.random.permille(400) {
            self.numbers().for_each(|other| self.stop(other, 20_000));
        }
        self.stop(number, 0);
        let machine = &mut self.machines[number];
        machine.has_force_flags = true;
        machine.lacks_bump_flag = false;
        machine.set_force_flag(ForceFlag::New);
        machine.is_ordered = true;
    }

    /// Restores any revision that the backups have.
    fn restore(&mut self) -> Result<(), Violation> {
        let known_logs = self.backed_up_logs();
        if known_logs.is_empty() {
            return Ok(());
        }
        self.recoveries += 1;
        let source = &self.logs[self.random.pick(&Vec::from_iter(known_logs.iter().copied()))];
        let revision =
            self.random.between(source.compacted.unsigned_abs(), source.backed_up.unsigned_abs()).cast_signed();
        let extra = bump::extra(revision, self.highest_backed_up());
        // Another initial member lists the target only after the old members have uploaded their last writes.
        let later = known_logs.iter().map(|log| self.logs[*log].revision).max().unwrap_or(0);
        if bump::extra(revision, later) != extra {
            return Err(format!("members that restore revision {revision} side by side disagree"));
        }

        self.note(format_args!("the operator restores revision {revision}, with {extra} extra revisions"));
        self.found(revision + (NOTIFY_BUMP + extra).cast_signed());
        self.logs.last_mut().expect("it was just bootstrapped").known_logs = known_logs;
        Ok(())
    }

    /// Gives all machines the data of a new cluster.
    pub(super) fn found(&mut self, revision: i64) {
        let log = self.logs.len();
        self.logs.push(Log::new(Vec::new(), History::new(ClusterId(log as u64 + 1)), revision));
        self.machines.fill_with(Machine::default);
        for number in self.numbers() {
            self.join(number, log);
        }
        for data in self.machines.iter_mut().filter_map(|machine| machine.data.as_mut()) {
            data.seats.clone_from(&self.logs[log].seats);
        }
    }

    /// Brings a machine into the newest cluster. The former standby becomes a standby again.
    fn rebuild(&mut self, number: usize) {
        let log = self.logs.len() - 1;
        let has_failed_over = |data: &Data| !data.failed_over_from.is_empty();
        let is_in_place =
            self.machines[number].data.as_ref().is_some_and(|data| data.log == log && !has_failed_over(data));
        let is_other_voter = |other: &usize| *other != number && self.site(*other) == 0 || self.site(number) == 0;
        let mut leaders = self.logs[log].connected.iter().copied().filter(is_other_voter);
        if is_in_place || !leaders.any(|leader| self.can_dial(number, leader)) {
            return;
        }
        self.note(format_args!("the operator rebuilds machine {number}"));
        if self.machines[number].has_force_flags {
            self.machines[number].set_force_flag(ForceFlag::Void);
        }
        self.join(number, log);
    }

    /// Makes a machine a new member of a cluster, in the place of its former self.
    pub(super) fn join(&mut self, number: usize, log: usize) {
        self.last_id += 1;
        let seat = Seat { id: MemberId(self.last_id), machine: number, is_standby: self.site(number) == 1 };
        let Log { seats, history, revision, .. } = &mut self.logs[log];
        history.removed.extend(seats.extract_if(.., |old| old.machine == number).map(|old| old.id));
        history.directories.push(DirectoryId { member: seat.id, random: self.last_id });
        seats.push(seat);

        let data = Data {
            id: seat.id,
            log,
            revision: *revision,
            seats: seats.clone(),
            history: history.clone(),
            failed_over_from: Vec::new(),
        };
        // The members that have committed the addition know of it.
        for member in self.logs[log].connected.clone() {
            if let Some(known) = self.machines[member].data.as_mut().filter(|known| known.log == log) {
                known.seats.clone_from(&data.seats);
                self.machines[member].spend_force_flag();
            }
        }
        let machine = &mut self.machines[number];
        machine.data = Some(data);
        machine.markers.dropped = None;
        machine.markers.set_forcing(Forcing::No);
        machine.lacks_bump_flag = false;
        machine.set_force_flag(machine.markers.force_flag.after_rebuild());
        self.stop(number, RESTART_MS);
    }
}
