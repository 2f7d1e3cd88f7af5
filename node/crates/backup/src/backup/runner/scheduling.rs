//! Decides whether a backup is due, and whether it is this member's turn to take it.

use kuorum_policy::jobs::backup_plan::{FailureStreak, PlanInput, URGENT_BYTES};
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{BackupAction, BackupPlan, newest_full, tip};
use kuorum_wal::Index;

use super::BackupRunner;
use super::status::OVERDUE_MS;
use crate::backup::catalog::Rule;
use crate::backup::selection::{ChosenTarget, TargetChoice};
use crate::backup::turn;
use crate::backup::verification::verify_backoff_ms;
use crate::backup::writer::BackupError;

/// A listing younger than this is not repeated before a backup.
const LIST_FRESH_MS: u64 = 1_000;
/// The most time that a member gets for a backup before another takes over. A full backup gets extra time by the
/// store's size, at half the rate that a member reaches under constant writes.
const TURN_MS_MAX: u64 = 600_000;
const FULL_BYTES_PER_MS: u64 = 3_000;
/// By this much another member may have seen a slot earlier.
const SLOT_SKEW_MS_MAX: u64 = 10_000;
/// How many entries this member may lag behind and still take backups. With the same lag a leader refuses proposals.
const LAG_MAX: u64 = 5_000;

/// The monotonic times that hold back the thread's next steps.
#[derive(Default)]
pub(super) struct Pace {
    /// The earliest time at which a gap or a wrong date may trigger an early full backup.
    pub(super) new_chain_at_ms: u64,
    /// The earliest time to delete old backups.
    pub(super) delete_at_ms: u64,
    /// The time since which a backup has been due.
    pub(super) due_since_ms: Option<u64>,
    /// The backup that the due one is to follow. If that changes, another member has taken it, and the turns begin
    /// anew.
    due_after: Option<String>,
    /// The same by the catalog, which shows such a backup without a listing.
    cataloged: Option<String>,
    /// The earliest time of the next attempt, and the backoff after the next failure.
    pub(super) retry_at_ms: u64,
    pub(super) backoff: FailureStreak,
}

impl BackupRunner {
    /// Does what is due: lists, deletes, takes a backup, verifies.
    pub(super) fn step(&mut self) -> Result<(), BackupError> {
        let choice = self.deps.env.target();
        if matches!(choice, TargetChoice::None) {
            return Ok(self.deps.env.stop_collecting()?);
        }
        // A target plugin may need seconds to get ready. Entries are collected in that time too.
        self.deps.env.start_collecting();
        let limit_ms = self.deps.settings.schedule.increment_interval_ms.saturating_add(OVERDUE_MS);
        self.deps.handle.tail.set_schedule(self.schedule.is_of_flags().then_some(limit_ms));
        let Some(mut chosen) = choice.ready() else { return Ok(()) };
        // An operator may have agreed through another member.
        let may_be_settled = self.deps.handle.awaits_consent() && self.record.is_stale(&self.deps);
        let has_changed = self.schedule.rule() != self.record.rule || self.state.target() != Some(&chosen.name);
        if self.has_large_backlog() {
            // Another member is about to back it up. Only a listing lets the spool release it.
            self.listing.repeat_within_a_minute();
        }
        if self.deps.env.raft().leader.is_none() {
            // The others may have gone on. An operator who recovers from this member must know how far.
            self.listing.repeat_soon();
        }
        let has_news = has_changed || may_be_settled || self.record.has_new_chain(&self.deps);
        if self.now_ms() >= self.listing.list_at_ms || has_news {
            let listed = self.list(&mut chosen);
            if listed.is_err() && self.listing.listed_ms.is_none() {
                self.schedule.record_no_input();
            }
            listed?;
        }
        let plan = self.plan();
        // Delete first, since the new backup may need the space. A failed deletion does not prevent the backup.
        if self.owns_newest() && self.now_ms() >= self.pace.delete_at_ms {
            self.delete(&mut *chosen.target, &plan);
        }
        self.remove_old_pieces(&mut *chosen.target);
        let taken = match self.base_for_repair() {
            Some(base) => self.take(&mut *chosen.target, Some(&base)).map(drop),
            None => self.take_if_due(&mut chosen, &plan),
        };
        // Verify after a failure too. The last verified chain keeps its space in a full target until a newer one is
        // verified.
        let verified = if self.owns_newest() { self.verify(&mut chosen) } else { Ok(()) };
        taken.and(verified)
    }

    /// The base of an increment that replaces a lost piece. Any member that has the entries takes it at once.
    fn base_for_repair(&mut self) -> Option<String> {
        if !self.tailing.take_repair() || self.needs_new_chain() {
            return None;
        }
        let base = self.base()?.id;
        self.turn_delay_ms(&BackupAction::Increment(base.clone())).map(|_| base)
    }

    /// Whether the cached listing serves for this backup. If backups are lost meanwhile, the next regular listing
    /// tells.
    fn may_skip_listing(&self, due: &BackupAction) -> bool {
        *due != BackupAction::Full
            && self.listing.is_too_long_for(self.clocks.ages(self.now_ms()).tip_ms)
            && self.owns_newest()
            && self.record.vouches_for_listing(&self.deps)
    }

    fn take_if_due(&mut self, chosen: &mut ChosenTarget, plan: &BackupPlan) -> Result<(), BackupError> {
        if plan.action == BackupAction::Nothing {
            self.pace.due_since_ms = None;
            return Ok(());
        }
        if !self.owns_newest() && self.is_newest_recent(&plan.action) {
            // The member that took the newest backup is probably taking a full one.
            self.pace.due_since_ms = None;
            return Ok(());
        }
        if !self.is_own_turn(&plan.action) {
            return Ok(());
        }
        // Another member may have taken the backup meanwhile.
        let is_fresh = self.listing.listed_ms.is_some_and(|listed_ms| self.now_ms() <= listed_ms + LIST_FRESH_MS);
        if !is_fresh && !self.may_skip_listing(&plan.action) {
            self.list(chosen)?;
        }
        let plan = self.plan();
        let target = &mut *chosen.target;
        let must_wait = plan.action != BackupAction::Nothing && !self.is_own_turn(&plan.action);
        if must_wait || (!self.owns_newest() && self.is_planned_full_under_way()) {
            return Ok(());
        }
        if plan.action != BackupAction::Nothing && !self.owns_newest() && self.now_ms() >= self.pace.delete_at_ms {
            // The member that should have deleted old backups is gone, and the target may be full.
            self.delete(target, &plan);
        }
        match plan.action {
            BackupAction::Nothing => {}
            BackupAction::Full => drop(self.take(target, None)?),
            BackupAction::Increment(base) => drop(self.take(target, Some(&base))?),
        }
        self.pace.due_since_ms = None;
        Ok(())
    }

    fn is_own_turn(&mut self, due: &BackupAction) -> bool {
        let last =
            if *due == BackupAction::Full { newest_full(&self.listing.backups) } else { tip(&self.listing.backups) };
        let due_after = last.map(|last| last.id.clone());
        let now_ms = self.now_ms();
        let chain = self.record.newest_chain(&self.deps);
        let cataloged = chain.map(|chain| if *due == BackupAction::Full { chain.full } else { chain.last });
        if (&self.pace.due_after, &self.pace.cataloged) != (&due_after, &cataloged) {
            (self.pace.due_after, self.pace.cataloged, self.pace.due_since_ms) = (due_after, cataloged, None);
        }
        let due_ms = *self.pace.due_since_ms.get_or_insert(now_ms);
        self.turn_delay_ms(due).is_some_and(|delay_ms| now_ms >= due_ms + delay_ms)
    }

    /// Plans the next step. Its deletions are the allowed ones, in their order.
    pub(super) fn plan(&mut self) -> BackupPlan {
        let rule = self.schedule.rule();
        // A backup that failed verification must be replaced, even if nothing has changed.
        let now_ms = self.now_ms();
        let has_changes = self.verifier.failure.is_some() || self.has_changes();
        let is_urgent = self.is_urgent();
        let keep_ms = self.deps.settings.schedule.keep_ms;
        let input = PlanInput {
            has_changes,
            is_urgent,
            ..self.clocks.step((now_ms, self.deps.unix_ms()), keep_ms, &self.listing.backups)
        };
        let plan = self.schedule.plan(input);
        let ages = input.ages;
        let mut plan = BackupPlan { delete: self.allowed(rule, &plan.delete), ..plan };
        if let Some(newest) = self.listing.newest.as_ref().filter(|_| plan.action == BackupAction::Nothing)
            && self.is_tail_long()
        {
            plan.action = BackupAction::Increment(newest.id.clone());
        }
        match &self.verifier.failure {
            Some(failures) if ages.full_ms < verify_backoff_ms(&self.deps.settings.schedule, failures.count) => {
                BackupPlan { action: BackupAction::Nothing, ..plan }
            }
            Some(_) | None => plan,
        }
    }

    /// Whether restore points would be lost by waiting for the interval.
    fn is_urgent(&self) -> bool {
        self.owns_newest()
            && (self.has_large_backlog() || (self.needs_new_chain() && self.now_ms() >= self.pace.new_chain_at_ms))
    }

    fn has_large_backlog(&self) -> bool {
        let newest = self.listing.newest.as_ref();
        newest.is_some_and(|newest| self.deps.spool.lock().bytes_after(Index::new(newest.index)) > URGENT_BYTES)
    }

    /// Whether the newest backup is useless as a base: entries after it are missing, or it is dated in the future.
    pub(super) fn needs_new_chain(&self) -> bool {
        self.listing.newest.as_ref().is_some_and(|newest| {
            newest.is_misdated(self.deps.unix_ms()) || !self.deps.spool.lock().has_all_after(Index::new(newest.index))
        })
    }

    pub(super) fn has_changes(&self) -> bool {
        let Some(newest) = self.listing.newest.as_ref().filter(|_| !self.state.needs_full()) else { return true };
        let changed = self.deps.spool.lock().last_change();
        newest.revision != self.revision().0 || changed.get() > newest.index
    }

    /// Whether the newest backup suggests that its member is alive. That member takes an increment right before each
    /// full backup.
    fn is_newest_recent(&self, due: &BackupAction) -> bool {
        if matches!(self.schedule.rule(), Some(Rule::Plugin(_))) && self.schedule.failing_plugin().is_none() {
            return self.is_planned_full_under_way();
        }
        let schedule = &self.deps.settings.schedule;
        let ages = self.clocks.ages(self.now_ms());
        let recent_ms = schedule.increment_interval_ms.min(TURN_MS_MAX) + self.duration_ms(due);
        // That member may keep taking increments while each full backup fails.
        let is_full_late =
            *due == BackupAction::Full && ages.full_ms > schedule.full_interval_ms.saturating_add(recent_ms);
        !is_full_late && ages.tip_ms < recent_ms
    }

    /// The same for a plugin's schedule, whose intervals are unknown: whether an increment has followed its call for a
    /// full backup.
    fn is_planned_full_under_way(&self) -> bool {
        let (Some(due_ms), Some(newest)) = (self.schedule.full_due_since_ms(), &self.listing.newest) else {
            return false;
        };
        let is_late = self.deps.unix_ms().abs_diff(due_ms) > TURN_MS_MAX + self.duration_ms(&BackupAction::Full);
        newest.base.is_some() && newest.taken_ms + SLOT_SKEW_MS_MAX >= due_ms && !is_late
    }

    /// How long the due backup may take.
    fn duration_ms(&self, due: &BackupAction) -> u64 {
        let full_ms = self.deps.env.store_bytes() / FULL_BYTES_PER_MS;
        match (due, &self.listing.newest) {
            (BackupAction::Full, Some(_)) => full_ms,
            // Perhaps no other member takes backups.
            (BackupAction::Full, None) => full_ms.min(TURN_MS_MAX),
            (BackupAction::Increment(_), _) => self.deps.spool.lock().bytes_after(Index::new(0)) / FULL_BYTES_PER_MS,
            (BackupAction::Nothing, _) => 0,
        }
    }

    /// How long this member waits for its turn. `None` if it should not take the backup at all.
    fn turn_delay_ms(&self, due: &BackupAction) -> Option<u64> {
        let status = self.deps.env.raft();
        if status.committed.since(status.applied) > LAG_MAX {
            return None;
        }
        let members = self.deps.env.members();
        let voters: Vec<MemberId> =
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        turn::delay_ms(&voters, status.leader?, self.deps.settings.member_id, self.owns_newest(), self.duration_ms(due))
    }
}
