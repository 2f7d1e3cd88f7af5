//! The recovery phase of a run: ends all faults, and checks that the cluster converges and keeps its leader.

use kuorum_wal::Index;

use super::World;
use crate::checker::Violation;
use crate::client;
use crate::plan::{CALM_MS, ELECTION_TICKS, TICK_MS};
use crate::process::Process;

impl World {
    /// Ends all faults and client requests.
    pub(super) fn calm(&mut self) -> Result<(), Violation> {
        self.note(format_args!("calm"));
        self.is_calm = true;
        self.network.heal();
        self.open_ports();
        self.plan.loss_permille = 0;
        self.plan.slow_permille = 0;
        self.plan.twice_permille = 0;
        self.disk_stalled_until_us.clear();
        self.end_pauses();
        self.stop_old_builds();
        for id in self.ids() {
            self.member(id).free_disk();
            if self.member(id).process.is_none() {
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Checks that all members have converged, and that watchers have seen every change.
    pub(super) fn check_calm(&mut self) -> Result<(), Violation> {
        // A write that started on a stalled disk may last into the recovery phase.
        if self.leader().is_none() {
            return Err(format!("nobody leads after {CALM_MS} ms of calm"));
        }
        let last = self.checker.history.last_index();
        let members: Vec<u64> = self.current_members().into_iter().map(|member| member.id.0).collect();
        for id in members.iter().copied() {
            let applied = self.member(id).process.as_ref().map_or(Index::new(0), Process::applied);
            if applied != last {
                return Err(format!("m{id} has applied entry {applied} of {last} after {CALM_MS} ms of calm"));
            }
            self.check_hash(id, last)?;
            self.with_peer(id, |peer, side| peer.map_or(Ok(()), |peer| client::read_all(peer, side.checker)))?;
        }
        for number in 0..self.watchers.len() {
            self.watchers[number].poll(usize::MAX, &self.checker.history)?;
            if self.watchers[number].on().is_some_and(|on| members.contains(&on.member)) {
                self.watchers[number].check_complete(&self.checker.history)?;
            }
        }
        Ok(())
    }

    /// Checks that the leader stays when a single member assumes that it is gone.
    pub(super) fn check_lonely(&mut self, from_ms: u64) -> Result<(), Violation> {
        self.run_until(from_ms)?;
        let Some((term, leader)) = self.leader() else { return Err("nobody leads after the calm".to_owned()) };
        let others = self.current_members().into_iter().filter(|member| !member.is_learner && member.id.0 != leader);
        let others: Vec<u64> = others.map(|member| member.id.0).collect();
        if others.is_empty() {
            return Ok(());
        }
        let lonely = self.random.pick(&others);
        self.note(format_args!("m{lonely} finds m{leader} unreachable"));
        if let Some(process) = &self.member(lonely).process {
            process.gone(leader);
        }
        self.wake_pending(lonely)?;
        self.run_until(from_ms + 3 * ELECTION_TICKS * TICK_MS)?;
        if self.leader() == Some((term, leader)) {
            return Ok(());
        }
        Err(format!("m{lonely} alone took m{leader} to be gone, and that ended its term {term}"))
    }
}
