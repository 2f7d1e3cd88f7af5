//! The idle day after the calm. The target corrupts a backup that was checked, and the writer may go.
//!
//! At its end, `status` is right on every member, and the target restores all writes as it really is. Nothing is
//! excused.

use std::sync::Arc;

use kuorum_state::policy::backup::{ExistingBackup, chain, tip};

use super::bucket::{Corruption, View};
use super::process::{Process, Seat};
use super::{TICK_MS, World};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The day's last hours have the daily read, and the turns of all members. They pass in shorter steps.
const EVENING_MS: u64 = 3 * HOUR_MS;
const EVENING_STEP_MS: u64 = HOUR_MS / 15;

impl World {
    pub(super) fn spend_day(self: &Arc<Self>) {
        if self.state().violation.is_some() {
            return;
        }
        self.corrupt_newest_chain();

        let end_ms = self.state().now_ms + DAY_MS;
        while self.is_running_before(end_ms) {
            let step_ms = if self.is_running_before(end_ms - EVENING_MS) { HOUR_MS } else { EVENING_STEP_MS };
            self.state().now_ms += step_ms - TICK_MS;
            self.tick();
        }

        self.check_end(View::Actual);
        for process in self.production() {
            self.check_claims(&process);
        }
    }

    fn production(&self) -> Vec<Arc<Process>> {
        let production = self.state().production;
        self.running().into_iter().filter(|process| process.host.seat.cluster == production).collect()
    }

    fn corrupt_newest_chain(&self) {
        let members = self.production();
        let backups = members[0].handle.status().backups;
        let chain = newest_chain(&backups);
        let mut state = self.state();
        let (cluster, bucket) = (state.production, state.clusters[state.production].bucket);
        let Some(last) = chain.last().and_then(|last| state.buckets[bucket].objects.get(&last.id)) else { return };
        let writer = Seat { cluster, member: last.member };

        let victim = chain[state.random.index(chain.len())];
        if state.random.permille(800) {
            state.buckets[bucket]
                .objects
                .entry(victim.id.clone())
                .and_modify(|object| object.corruption = Some(Corruption::Corrupt));
            state.log(format_args!("{} is corrupt", victim.id));
            // The lag counts from when a member finds the corruption.
            state.clusters[cluster].is_spared = false;
            if victim.is_verified {
                state.count("fault: a verified backup is corrupted");
            }
        }

        let fate = state.random.between(0, 3);
        drop(state);
        match fate {
            0 => self.restart(writer),
            1 if members.len() > 1 => self.rebuild(writer),
            2 if members.len() > 1 => self.kill(writer),
            _ => {}
        }
    }

    /// A member calls the newest chain read within a day, and has no problem. That chain is intact, and so is the
    /// last verified backup.
    fn check_claims(&self, process: &Process) {
        let status = process.handle.status();
        let seat = process.host.seat;
        let mut state = self.state();
        let cluster = &state.clusters[seat.cluster];
        let unix_ms = cluster.members[seat.member].unix_ms(state.now_ms);
        let objects = &state.buckets[cluster.bucket].objects;

        let mut claimed = newest_chain(&status.backups);
        if let Some(verified) = &status.last_verified {
            claimed.extend(chain(&status.backups, &verified.id).into_iter().flatten());
        }
        let corrupt =
            claimed.iter().find(|backup| objects.get(&backup.id).is_some_and(|object| object.corruption.is_some()));
        if let Some(corrupt) = corrupt {
            return state.violate(format!("after a day, {seat:?} relies on {}, which is corrupt", corrupt.id));
        }
        if status.problem.is_some() || status.read_ms.is_none_or(|read_ms| read_ms + DAY_MS < unix_ms) {
            let (read_ms, problem) = (status.read_ms, &status.problem);
            return state
                .violate(format!("after a day, {seat:?} says that the last read was at {read_ms:?}: {problem:?}"));
        }
        state.count("status is right after a day");
    }
}

fn newest_chain(backups: &[ExistingBackup]) -> Vec<&ExistingBackup> {
    tip(backups).and_then(|tip| chain(backups, &tip.id)).unwrap_or_default()
}
