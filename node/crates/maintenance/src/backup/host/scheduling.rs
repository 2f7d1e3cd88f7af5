//! Decides whether a backup is due, and whether it is this member's turn to take it.

use kuorum_base::clock::unix_ms;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{Action, Ages, Plan};
use kuorum_wal::Index;

use super::Host;
use crate::backup::{place::Place, planning::Now, proving::distrust_ms, spool::SPOOL_BYTES_MAX, taking::Failure, turn};

/// A backlog of this size is backed up without waiting for the interval, so that the spool never has to drop entries.
const URGENT_BYTES: u64 = SPOOL_BYTES_MAX / 4;
/// A listing younger than this is not repeated before a backup.
const LIST_FRESH_MS: u64 = 1_000;
/// The most time that a member gets for a backup before another takes over. A full backup gets extra time by the store's size,
/// at half the rate that a member reaches under constant writes.
const TURN_MS_MAX: u64 = 600_000;
const FULL_BYTES_PER_MS: u64 = 3_000;
/// How many entries this member may lag behind and still take backups. With the same lag a leader refuses proposals.
const LAG_MAX: u64 = 5_000;

impl Host {
    /// Does what is due: lists, deletes, takes a backup, verifies.
    pub(super) fn look(&mut self) -> Result<(), Failure> {
        // A target plugin may need seconds to get ready. Entries are collected in that time too.
        if !self.parts.places.are_there() {
            return Ok(self.collector.close()?);
        }
        self.collector.tap.open();
        let Some(mut place) = self.parts.places.choose() else { return Ok(()) };
        if self.now_ms() >= self.list_at_ms {
            self.list(&mut place)?;
        }
        let plan = self.plan();
        // Delete first, since the new backup may need the space. A failed deletion does not prevent the backup.
        if self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            self.delete(&mut *place.target, &plan);
        }
        self.take_if_due(&mut place, &plan)?;
        if self.owns_newest() { self.prove(&mut place) } else { Ok(()) }
    }

    fn take_if_due(&mut self, place: &mut Place, plan: &Plan) -> Result<(), Failure> {
        if plan.action == Action::Nothing {
            self.due_since_ms = None;
            return Ok(());
        }
        if !self.owns_newest() && self.is_newest_young(&plan.action) {
            // The member that took the newest backup is probably taking a full one.
            self.due_since_ms = None;
            return Ok(());
        }
        let now_ms = self.now_ms();
        let due_ms = *self.due_since_ms.get_or_insert(now_ms);
        if self.patience_ms(&plan.action).is_none_or(|patience_ms| now_ms < due_ms + patience_ms) {
            return Ok(());
        }
        // Another member may have taken the backup meanwhile.
        if self.listed_ms.is_none_or(|listed_ms| self.now_ms() > listed_ms + LIST_FRESH_MS) {
            self.list(place)?;
        }
        let (plan, target) = (self.plan(), &mut *place.target);
        if plan.action != Action::Nothing && !self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            // The member that should have deleted old backups is gone, and the target may be full.
            self.delete(target, &plan);
        }
        match plan.action {
            Action::Nothing => {}
            Action::Full => drop(self.take(target, None)?),
            Action::Increment(base) => drop(self.take(target, Some(&base))?),
        }
        self.due_since_ms = None;
        Ok(())
    }

    fn plan(&mut self) -> Plan {
        // A backup that failed verification must be replaced, even if nothing has changed.
        let (now_ms, has_changes) = (self.now_ms(), self.distrusted.is_some() || self.has_changes());
        self.ageing.look(now_ms, unix_ms(), self.parts.schedule.keep_ms, &self.backups);
        let (ages, is_urgent, ageing, backups) = (self.ages(), self.is_urgent(), &self.ageing, &self.backups);
        let plan = self.planner.plan(Now { now_ms, ageing, ages, has_changes, is_urgent, backups });
        match &self.distrusted {
            Some((_, proofs)) if ages.full_ms < distrust_ms(&self.parts.schedule, *proofs) => {
                Plan { action: Action::Nothing, ..plan }
            }
            Some(_) | None => plan,
        }
    }

    fn ages(&self) -> Ages {
        let now_ms = self.now_ms();
        Ages { full_ms: self.full_age.at(now_ms), tip_ms: self.tip_age.at(now_ms) }
    }

    /// Whether restore points would be lost by waiting for the interval.
    fn is_urgent(&self) -> bool {
        let Some(newest) = self.newest.as_ref().filter(|_| self.owns_newest()) else { return false };
        let is_much = self.collector.spool.lock().bytes_behind(Index::new(newest.index)) > URGENT_BYTES;
        is_much || (self.needs_new_chain() && self.now_ms() >= self.mend_at_ms)
    }

    /// Whether the newest backup is useless as a base: entries after it are missing, or it is dated in the future.
    pub(super) fn needs_new_chain(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| {
            newest.is_misdated(unix_ms()) || !self.collector.spool.lock().has_all_behind(Index::new(newest.index))
        })
    }

    pub(super) fn has_changes(&self) -> bool {
        let Some(newest) = self.newest.as_ref().filter(|_| !self.notes.needs_full()) else { return true };
        let spool = self.collector.spool.lock();
        let changed = if spool.is_cut() { spool.seen_through() } else { spool.end().changed };
        newest.revision != self.revision().0 || changed.get() > newest.index
    }

    /// Whether the newest backup suggests that its member is alive. That member takes an increment right before each full backup.
    fn is_newest_young(&self, due: &Action) -> bool {
        let (schedule, ages) = (&self.parts.schedule, self.ages());
        let young_ms = schedule.increment_interval_ms.min(TURN_MS_MAX) + self.taking_ms(due);
        // That member may keep taking increments while each full backup fails.
        let is_full_late = *due == Action::Full && ages.full_ms > schedule.full_interval_ms.saturating_add(young_ms);
        !is_full_late && ages.tip_ms < young_ms
    }

    /// How long the due backup may take.
    fn taking_ms(&self, due: &Action) -> u64 {
        let full_ms = self.parts.store.get().in_use_bytes() / FULL_BYTES_PER_MS;
        match (due, &self.newest) {
            (Action::Full, Some(_)) => full_ms,
            // Perhaps no other member takes backups.
            (Action::Full, None) => full_ms.min(TURN_MS_MAX),
            (Action::Increment(_), _) => self.collector.spool.lock().bytes_behind(Index::new(0)) / FULL_BYTES_PER_MS,
            (Action::Nothing, _) => 0,
        }
    }

    /// How long this member waits for its turn. `None` if it should not take the backup at all.
    fn patience_ms(&self, due: &Action) -> Option<u64> {
        let status = self.parts.consensus.status();
        if status.committed.since(status.applied) > LAG_MAX {
            return None;
        }
        let members = self.parts.members.list();
        let voters: Vec<MemberId> =
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        turn::patience_ms(&voters, status.leader?, self.parts.facts.member_id, self.owns_newest(), self.taking_ms(due))
    }
}
