//! The promises of a recovery. They are checked against what has happened, and not against what members have recorded.

use kuorum_lifecycle::plan::ForcedRole;

use super::machine::{POLL_MS, Stage};
use super::{Log, STEP_MS, Sites, voters};
use crate::checker::Violation;

/// A side that was replaced may write for this long after the link has returned. A change of its direction may cost
/// each side a poll.
const REPLACED_MS_MAX: u64 = 3 * POLL_MS;

impl Sites {
    /// An excluded member acknowledges nothing.
    pub(super) fn check_acknowledgements(&mut self) -> Result<(), Violation> {
        for number in self.numbers() {
            let Some(data) = &self.machines[number].data else { continue };
            let mut is_replaced = false;
            let mut is_counted_on = false;
            for other in self.numbers().filter(|other| self.are_linked(number, *other)) {
                let Some(theirs) = self.serving(other) else { continue };
                is_replaced |= self.logs[theirs.log].replaces.contains(&data.log);
                let votes = !theirs.is_standby();
                is_counted_on |= votes
                    && self.has_quorum(other)
                    && theirs.seats.iter().any(|seat| seat.id == data.id)
                    && theirs.log == data.log;
            }
            let acknowledges = self.has_quorum(number);
            let is_excluded = self.machines[number].is_excluded();

            let machine = &mut self.machines[number];
            machine.replaced_ms = if is_replaced && acknowledges { machine.replaced_ms + STEP_MS } else { 0 };
            let waits = machine.stage == Stage::Starting;
            machine.beside_quorum_ms = if is_counted_on && waits { machine.beside_quorum_ms + STEP_MS } else { 0 };
            if acknowledges && (is_excluded || machine.replaced_ms > REPLACED_MS_MAX) {
                return Err(format!("machine {number} is excluded, and acknowledges writes"));
            }
        }
        Ok(())
    }

    /// A resumed watcher gets every event, or "compacted". Each client moves to the newest cluster in its own time.
    pub(super) fn resume_watchers(&mut self) -> Result<(), Violation> {
        let newest = self.logs.len() - 1;
        for (log, seen) in &mut self.watchers {
            let next = &self.logs[newest];
            if *log != newest && !next.connected.is_empty() && self.random.permille(30) {
                let is_compacted = *seen + 1 < next.compacted;
                if !is_compacted && next.known_logs.contains(log) {
                    return Err(format!(
                        "a watcher misses events: it saw revision {seen} of log {log}, and log {newest} began at {}",
                        next.compacted
                    ));
                }
                *log = newest;
            }
            *seen = self.logs[*log].revision;
        }
        Ok(())
    }

    /// A healthy quorum stops only by an operator's act.
    pub(super) fn check_may_stop(&self, number: usize) -> Result<(), Violation> {
        let own = self.data(number).log;
        let fences = |log: &Log| log.history.last_force.is_some_and(|force| force.fences);
        let undoes_it =
            |log: &Log| fences(&self.logs[own]) && log.history.last_force > self.logs[own].history.last_force;
        let is_ordered_fence = |log: &Log| log.is_ordered && (fences(log) || undoes_it(log));
        // An older failover still stops a side that was forced in ignorance of it.
        let mut others = (0..self.logs.len()).filter(|log| *log != own && !self.logs[own].replaces.contains(log));
        if self.has_quorum(number) && !others.any(|log| is_ordered_fence(&self.logs[log])) {
            return Err(format!("machine {number} leaves a healthy quorum, and no operator has asked for that"));
        }
        Ok(())
    }

    pub(super) fn check_all_were_ordered(&self) -> Result<(), Violation> {
        match self.logs.iter().position(|log| !log.is_ordered) {
            Some(log) => Err(format!("log {log} has dropped members unasked")),
            None => Ok(()),
        }
    }

    pub(super) fn check_no_quorum_was_missed(&self, number: usize) -> Result<(), Violation> {
        if self.machines[number].beside_quorum_ms > 2 * STEP_MS {
            return Err(format!("machine {number} is forced beside a quorum that it is linked to"));
        }
        Ok(())
    }

    /// A crash does not lower the revision at which a forced member begins.
    pub(super) fn check_retry_is_not_lower(&self, number: usize, revision: i64) -> Result<(), Violation> {
        let machine = &self.machines[number];
        if machine.markers.forcing.has_begun() && revision < machine.interrupted_at_revision {
            return Err(format!("machine {number} begins at a lower revision after a crash: {revision}"));
        }
        Ok(())
    }

    /// A flag that was left behind drops only the other one of two voters, loses no write, and undoes no failover.
    pub(super) fn check_may_repeat(&self, number: usize) -> Result<(), Violation> {
        let data = self.data(number);
        let log = &self.logs[data.log];
        if voters(&log.seats) != 2 || data.revision < log.revision {
            return Err(format!("machine {number} is forced again, and may lack acknowledged writes"));
        }

        for seat in log.seats.iter().filter(|seat| seat.id != data.id) {
            let Some(other) = self.machines[seat.machine].data.as_ref().filter(|other| other.id == seat.id) else {
                continue;
            };
            if seat.is_standby && other.log != data.log {
                return Err(format!("machine {number} is forced again after a failover"));
            }
            if !seat.is_standby && self.serving(seat.machine).is_some() && self.can_dial(number, seat.machine) {
                return Err(format!("machine {number} is forced again, although the other voter runs"));
            }
        }
        Ok(())
    }

    pub(super) fn check_may_join(&self, number: usize, leader: usize) -> Result<(), Violation> {
        let cluster = self.data(leader);
        if cluster.failed_over_from.contains(&number) && !cluster.lists(number) {
            return Err(format!("the former voter on machine {number} returns unasked"));
        }
        Ok(())
    }

    /// The logs that must stop once this machine is forced: that of a standby's voters, or those that have excluded it.
    pub(super) fn replaced_by(&self, number: usize) -> Vec<usize> {
        let data = self.data(number);
        let known = self.machines[number].known_logs.iter().copied();
        match self.machines[number].role() {
            ForcedRole::Standby => vec![data.log],
            ForcedRole::Excluded => known.filter(|log| self.logs[*log].history.forced_out.contains(&data.id)).collect(),
            ForcedRole::Alone | ForcedRole::Copy | ForcedRole::Member => Vec::new(),
        }
    }
}
