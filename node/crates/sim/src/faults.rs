//! Injects faults, and ends them.

use std::ops::RangeInclusive;

use kuorum_wal::Term;

use crate::checker::Violation;
use crate::member::ProcessEnd;
use crate::world::{DEPART_POLL_US, SimEvent, World};

/// How long a fault lasts, in milliseconds.
const FAULT_MS: RangeInclusive<u64> = 50..=6_000;
/// The most free bytes on a nearly full disk: enough for a few entries, but not for a WAL segment.
const FREE_BYTES_MAX: u64 = 2_000;
/// How many faults in a thousand also close or open their member's peer port, in the runs that do so.
const PORT_TOGGLE_PERMILLE: u64 = 200;

/// The end of a fault.
#[derive(Debug)]
pub(super) enum FaultEnd {
    Heal,
    Start(u64),
    /// This member's disk has free space again.
    FreeSpace(u64),
    /// A removed member exits once it no longer leads, or at the deadline.
    Depart {
        id: u64,
        boot: u64,
        until_us: u64,
    },
}

impl World {
    /// Connects a member that has started with the running ones, in both directions.
    pub(super) fn connect(&mut self, id: u64) -> Result<(), Violation> {
        self.check_applied(id)?;
        for other in self.ids().into_iter().filter(|other| *other != id) {
            if self.network.is_cut(id, other) || self.member(other).process.is_none() {
                continue;
            }
            for (one, reached) in [(id, other), (other, id)] {
                if let Some(process) = &self.member(one).process {
                    process.reached(reached);
                }
                self.wake_pending(one)?;
            }
        }
        Ok(())
    }

    /// Resumes paused members at once. Their steps were deferred to the end of the pause, and a leader without ticks
    /// would send no heartbeats.
    pub(super) fn end_pauses(&mut self) {
        let paused = std::mem::take(&mut self.paused_until_us);
        let is_deferred =
            |happening: &SimEvent| matches!(happening, SimEvent::Turn(_, id, _) if paused.contains_key(id));
        let deferred: Vec<_> = self.queue.extract_if(.., |_, happening| is_deferred(happening)).collect();
        deferred.into_iter().for_each(|(_, happening)| self.schedule(1, happening));
    }

    /// Injects a random fault.
    pub(super) fn begin_fault(&mut self) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        if now_ms >= self.plan.storm_ms {
            return Ok(());
        }
        let id = self.any();
        let leader = self.leader().map_or(id, |(_, leader)| leader);
        // Faults on the leader matter most.
        let id = if self.random.permille(400) { leader } else { id };
        let fault_us = self.random.within(FAULT_MS) * 1_000;
        if self.plan.closes_ports && self.random.permille(PORT_TOGGLE_PERMILLE) {
            self.toggle_port(id);
        }
        match self.random.below(12) {
            0..4 => {
                let how = self.random.pick(&[
                    ProcessEnd::PowerLost,
                    ProcessEnd::PowerLost,
                    ProcessEnd::Killed,
                    ProcessEnd::Stopped,
                ]);
                self.end(id, how);
                self.schedule(fault_us / 2, SimEvent::Fault(FaultEnd::Start(id)));
            }
            4 => {
                // The whole cluster at once.
                for id in self.ids() {
                    self.end(id, ProcessEnd::PowerLost);
                    self.schedule(fault_us / 4, SimEvent::Fault(FaultEnd::Start(id)));
                }
            }
            5 | 6 => {
                self.partition(id);
                self.schedule(fault_us, SimEvent::Fault(FaultEnd::Heal));
            }
            7 => {
                let until = self.now_us + fault_us;
                self.note(format_args!("m{id} stalls for {} ms", fault_us / 1_000));
                self.paused_until_us.insert(id, until);
            }
            8 => {
                let until = self.now_us + fault_us;
                self.note(format_args!("the disk of m{id} stalls for {} ms", fault_us / 1_000));
                self.disk_stalled_until_us.insert(id, until);
            }
            9 => {
                // A link fails in a way that looks as if the leader's process had exited.
                let lonely = self.any();
                self.note(format_args!("m{lonely} finds m{leader} unreachable"));
                if let Some(process) = &self.member(lonely).process {
                    process.gone(leader);
                }
            }
            10 => {
                let free_bytes = self.random.below(FREE_BYTES_MAX);
                self.note(format_args!("the disk of m{id} has {free_bytes} bytes left"));
                self.member(id).fill_disk(free_bytes);
                self.schedule(fault_us, SimEvent::Fault(FaultEnd::FreeSpace(id)));
            }
            _ => {
                if let Some(process) = &self.member(id).process {
                    process.transfer_leadership(None);
                    process.defragment();
                }
            }
        }
        let next_us = self.random.between(1_000, 2 * self.plan.fault_ms * 1_000);
        self.schedule(next_us, SimEvent::NextFault);
        Ok(())
    }

    pub(super) fn end_fault(&mut self, fault: FaultEnd) -> Result<(), Violation> {
        match fault {
            FaultEnd::Heal => {
                self.note(format_args!("the network is healed"));
                self.network.heal();
                Ok(())
            }
            FaultEnd::Start(id) if self.member(id).process.is_none() && !self.member(id).is_gone => self.start(id),
            FaultEnd::Start(_) => Ok(()),
            FaultEnd::FreeSpace(id) => {
                self.note(format_args!("the disk of m{id} has free space again"));
                self.member(id).free_disk();
                Ok(())
            }
            FaultEnd::Depart { id, boot, until_us } => {
                let member = self.member(id);
                let leads = member.process.as_ref().is_some_and(|process| process.leader_term().is_some());
                if member.boots != boot {
                    // The process has ended since. The next start detects the removal.
                } else if leads && self.now_us < until_us {
                    self.schedule(DEPART_POLL_US, SimEvent::Fault(FaultEnd::Depart { id, boot, until_us }));
                } else {
                    self.depart(id);
                }
                Ok(())
            }
        }
    }

    /// Cuts links of one member: to all others in one or both directions, or to just one.
    fn partition(&mut self, id: u64) {
        let shape = self.random.below(4);
        self.note(format_args!("the network is cut around m{id}, shape {shape}"));
        for other in self.ids().into_iter().filter(|other| *other != id) {
            match shape {
                0 => self.network.cut(id, other),
                1 => self.network.cut(other, id),
                2 => {
                    self.network.cut(id, other);
                    self.network.cut(other, id);
                }
                // One link only.
                _ => {
                    self.network.cut(id, other);
                    self.network.cut(other, id);
                    return;
                }
            }
        }
    }

    /// The term and id of the member that considers itself the leader in the highest term.
    pub(super) fn leader(&self) -> Option<(Term, u64)> {
        let leaders = self.members.values().filter_map(|member| {
            let term = member.process.as_ref()?.leader_term()?;
            Some((term, member.id))
        });
        leaders.max()
    }
}
