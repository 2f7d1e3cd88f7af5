//! The faults of volumes and operators. Each hits a subset of the machines: a minority, a majority or all.

use std::ops::RangeInclusive;

use kuorum_lifecycle::exit::StopWait;
use kuorum_lifecycle::replacement::quorum;
use kuorum_state::cluster::ClusterId;

use super::volume::{Backup, Volume};
use super::{BackupTarget, Lineage, Mode, Order, RecoveryEvent, World};
use crate::checker::Violation;
use crate::member::ProcessEnd;

/// When the first copies and the first fault come, and the pauses before later ones.
const FIRST_COPY_US: RangeInclusive<u64> = 500_000..=4_000_000;
const FIRST_FAULT_US: RangeInclusive<u64> = 2_500_000..=7_000_000;
const PAUSE_US: RangeInclusive<u64> = 300_000..=12_000_000;
const UNMOUNTED_US: RangeInclusive<u64> = 500_000..=9_000_000;
/// Too short for a member to take it for a lasting fault.
const READ_ERRORS_MS: RangeInclusive<u64> = 200..=6_000;
/// How many machines in a thousand have no disk space to set data aside after a fault.
const FULL_PERMILLE: u64 = 80;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum VolumeFault {
    Loss,
    Unmount,
    /// The other machines are down for as long as these take to go on alone.
    Rollback,
    CorruptionAtStart,
    CorruptionAtRunTime,
    CorruptValue,
    ReadErrors,
    Force,
    Stop,
    /// One machine is taken out of the cluster, and comes back later.
    Retire,
    /// One machine loses its volume, and its flags name only itself.
    LossOfFirstMember,
}

const FAULTS: [VolumeFault; 15] = [
    VolumeFault::Loss,
    VolumeFault::Loss,
    VolumeFault::Unmount,
    VolumeFault::Unmount,
    VolumeFault::Rollback,
    VolumeFault::Rollback,
    VolumeFault::CorruptionAtStart,
    VolumeFault::CorruptionAtRunTime,
    VolumeFault::CorruptValue,
    VolumeFault::ReadErrors,
    VolumeFault::Force,
    VolumeFault::Force,
    VolumeFault::Stop,
    VolumeFault::Retire,
    VolumeFault::LossOfFirstMember,
];

impl World {
    pub(super) fn schedule_faults(&mut self) {
        self.schedule_within(FIRST_COPY_US, RecoveryEvent::Copy);
        self.schedule_within(FIRST_FAULT_US, RecoveryEvent::Fault);
    }

    pub(super) fn copy_volumes(&mut self) {
        if self.is_calm {
            return;
        }
        self.schedule_within(PAUSE_US, RecoveryEvent::Copy);
        self.note(format_args!("the volumes are copied"));
        for machine in &mut self.recovery.machines {
            machine.earlier = Some(machine.volume.copy());
        }
        let serving = self.numbers().find(|number| self.recovery.machines[*number].serving.is_published);
        if let (BackupTarget::Empty, Some(data)) =
            (&self.recovery.backups, serving.and_then(|number| self.data_at(number)))
        {
            let salvaged = super::volume::salvage(&data.files, self.plan.mvcc_limits);
            self.recovery.last_id += 1;
            let cluster = ClusterId(self.recovery.last_id);
            self.recovery.backups = BackupTarget::Filled(Backup { records: salvaged.records, cluster });
        }
    }

    /// Injects a random fault.
    pub(super) fn strike(&mut self) -> Result<(), Violation> {
        if self.is_calm {
            return Ok(());
        }
        self.schedule_within(PAUSE_US, RecoveryEvent::Fault);
        let fault = self.random.pick(&FAULTS);
        let hit = self.draw_subset();
        self.note(format_args!("{fault:?} on the machines {:?}", Vec::from_iter(hit.iter().map(|number| number + 1))));
        self.audit("while the members ran")?;
        for number in hit.iter().copied() {
            self.strike_machine(number, fault);
            self.machine(number).is_full |= self.random.permille(FULL_PERMILLE);
        }
        match fault {
            VolumeFault::Rollback if hit.len() >= quorum(self.numbers().len()) => self.keep_others_down(&hit),
            VolumeFault::Force => self.force_one(hit[0]),
            VolumeFault::Retire if self.numbers().len() > 1 => self.retire(hit[0]),
            VolumeFault::LossOfFirstMember => self.lose_first_member(hit[0]),
            VolumeFault::CorruptValue | VolumeFault::ReadErrors if self.answering(hit[0]).is_some() => {
                self.use_value(hit[0])
            }
            _ => {}
        }
        if self.write_off() {
            self.count("a fault destroys the last copy of a write");
        }
        Ok(())
    }

    /// Puts the real volume back. What was written in its place is hidden for good.
    pub(super) fn mount_again(&mut self, number: usize) -> Result<(), Violation> {
        if self.machine(number).unmounted.is_none() {
            return Ok(());
        }
        self.audit("while the members ran")?;
        self.halt(number, ProcessEnd::Killed);
        self.count_at(number, "fault: mounted again");
        let machine = self.machine(number);
        machine.volume = machine.unmounted.take().expect("it was there just now");
        self.write_off();
        Ok(())
    }

    fn draw_subset(&mut self) -> Vec<usize> {
        let mut all = Vec::from_iter(self.numbers());
        let count = all.len();
        let quorum = quorum(all.len());
        let size = match self.random.below(4) {
            0 | 1 if count > 1 => 1 + self.random.index(quorum - 1),
            2 if count > 1 => quorum + self.random.index(count - quorum),
            _ => count,
        };
        self.count(match size {
            _ if count == 1 => "a fault hits a lone member",
            _ if size == count => "a fault hits all",
            _ if size >= quorum => "a fault hits a majority",
            _ => "a fault hits a minority",
        });
        (0..size).map(|_| all.swap_remove(self.random.index(all.len()))).collect()
    }

    fn strike_machine(&mut self, number: usize, fault: VolumeFault) {
        let runs = self.process_at(number).is_some();
        let has_data = self.data_at(number).is_some();
        let is_mounted = self.machine(number).unmounted.is_none();
        let what = match fault {
            VolumeFault::Loss => {
                self.halt(number, ProcessEnd::PowerLost);
                self.machine(number).volume = Volume::default();
                "fault: volume lost"
            }
            VolumeFault::Unmount if is_mounted => {
                self.halt(number, ProcessEnd::Stopped);
                self.machine(number).unmounted = Some(std::mem::take(&mut self.machine(number).volume));
                self.schedule_within(UNMOUNTED_US, RecoveryEvent::Mount(number));
                "fault: not mounted"
            }
            VolumeFault::Rollback if is_mounted => {
                let Some(earlier) = self.machine(number).earlier.as_ref().map(Volume::copy) else { return };
                self.halt(number, ProcessEnd::PowerLost);
                self.machine(number).volume = earlier;
                self.recovery.lineage = self.recovery.lineage.max(Lineage::RolledBack);
                "fault: rolled back"
            }
            VolumeFault::CorruptionAtStart if has_data => {
                self.halt(number, ProcessEnd::Killed);
                self.serving_data(number).is_corrupt = true;
                "fault: corrupt at the start"
            }
            VolumeFault::CorruptionAtRunTime if runs => {
                self.serving_data(number).is_corrupt = true;
                "fault: corrupt at run time"
            }
            VolumeFault::CorruptValue if runs => {
                self.corrupt_value(number);
                "fault: corrupt value"
            }
            VolumeFault::ReadErrors => {
                let until_ms = self.now_ms() + self.random.within(READ_ERRORS_MS);
                self.machine(number).read_errors_until_ms = until_ms;
                if runs && self.random.permille(700) {
                    self.serving_data(number).files.directory.records().set_reads_fail(true);
                } else {
                    self.halt(number, ProcessEnd::Killed);
                }
                "fault: read errors"
            }
            // The operator takes those for lost, and forces the first.
            VolumeFault::Force => {
                self.halt(number, ProcessEnd::PowerLost);
                "fault: down, and one is forced"
            }
            VolumeFault::Stop if runs && self.recovery.mode == Mode::AutoJoin => {
                self.machine(number).serving.departure.stop = Some(StopWait::default());
                "fault: told to stop"
            }
            _ => return,
        };
        self.count_at(number, what);
    }

    /// Lets the machines that were rolled back take writes before the others return.
    fn keep_others_down(&mut self, hit: &[usize]) {
        let until_ms = self.now_ms() + self.random.between(0, *UNMOUNTED_US.end() / 1_000);
        for number in self.numbers().filter(|number| !hit.contains(number)) {
            self.halt(number, ProcessEnd::Stopped);
            self.machine(number).stage = super::Stage::Down { until_ms };
        }
    }

    /// With `--auto-join`, the manual asks for all members in the flags.
    fn lose_first_member(&mut self, number: usize) {
        let may_name_only_itself = self.recovery.mode != Mode::AutoJoin && self.numbers().len() > 1;
        if may_name_only_itself && self.machine(number).has_bootstrapped {
            self.machine(number).names_only_itself = true;
        }
        self.strike_machine(number, VolumeFault::Loss);
    }

    fn force_one(&mut self, number: usize) {
        if self.data_at(number).is_some() {
            self.machine(number).order = Some(Order::Force);
        }
    }
}
