//! One step of the runner: gathers the facts for the [decision](crate::decision::upload) which backup is due
//! and whose turn it is, and acts on it.

use kuorum_policy::jobs::backup_plan::{FailureStreak, PlanInput};
use kuorum_state::policy::backup::{BackupAction, BackupPlan, newest_full, tip};
use kuorum_wal::Index;

use super::BackupRunner;
use super::status::OVERDUE_MS;
use crate::catalog::Rule;
use crate::decision::upload::{ChainEnd, Due, Kind, Scheduler, Situation};
use crate::selection::{ChosenTarget, TargetChoice};
use crate::spool::Spool;
use crate::writer::BackupError;

/// A listing younger than this is not repeated before a backup.
const LIST_FRESH_MS: u64 = 1_000;

/// The monotonic times that hold back the thread's next steps.
#[derive(Default)]
pub(super) struct NextRunTimes {
    /// The earliest time at which a gap or a wrong date may trigger an early full backup.
    pub(super) new_chain_at_ms: u64,
    /// The time since which a backup has been due.
    pub(super) due_since_ms: Option<u64>,
    due: Option<Due>,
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
        self.leave_former_target(chosen.settings);
        // An operator may have agreed through another member.
        let may_be_settled = self.deps.handle.awaits_consent() && self.record.is_stale(&self.deps);
        let has_changed = self.schedule.rule() != self.record.rule || self.state.target() != Some(&chosen.name);
        if self.situation().has_large_backlog() {
            // Another member is about to back it up. Only a listing lets the spool release it.
            self.listing.repeat_within_a_minute();
        }
        self.look_out_for_other_side();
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
        self.remove_replaced(&mut chosen, if self.owns_newest() { &plan.delete } else { &[] });
        let taken = self.take_if_due(&mut chosen, &plan);
        let marked = self.mark_former_target(&chosen);
        // Verify after a failure too. The last verified chain keeps its space in a full target until a newer one is
        // verified.
        let checked = self.check_if_due(&mut chosen);
        taken.and(checked.and(marked).map_err(BackupError::from))
    }

    fn take_if_due(&mut self, chosen: &mut ChosenTarget, plan: &BackupPlan) -> Result<(), BackupError> {
        let Some(due) = self.due_here(plan) else { return Ok(()) };
        // Another member may have taken the backup meanwhile.
        let is_fresh = self.listing.listed_ms.is_some_and(|listed_ms| self.now_ms() <= listed_ms + LIST_FRESH_MS);
        if !is_fresh && !self.may_skip_listing(due) {
            self.list(chosen)?;
        }
        let plan = self.plan();
        let Some(due) = self.due_here(&plan) else { return Ok(()) };
        if !self.owns_newest() {
            // The member that should have deleted old backups is gone, and the target may be full.
            self.remove_replaced(chosen, &plan.delete);
        }
        self.tailing.forgo_repair();
        self.take(&mut *chosen.target, due.kind)?;
        self.pace.due_since_ms = None;
        Ok(())
    }

    /// The backup that is due, once it is this member's turn to take it.
    fn due_here(&mut self, plan: &BackupPlan) -> Option<Due> {
        let situation = self.situation();
        let Some(due) = situation.due(&plan.action).filter(|due| !situation.is_left_to_owner(*due)) else {
            self.pace.due_since_ms = None;
            self.deps.handle.work.set_waiting(false);
            return None;
        };
        let (wait_ms, is_under_way) = (situation.wait_ms(due), situation.is_under_way(due));
        let (backups, chain) = (&self.listing.backups, self.record.newest_chain(&self.deps));
        let (last, cataloged) = match due.kind {
            Kind::Full => (newest_full(backups), chain.map(|chain| chain.full)),
            Kind::Increment => (tip(backups), chain.map(|chain| chain.last)),
        };
        let due_after = last.map(|last| last.id.clone());
        let is_more_urgent = self.pace.due.replace(due).is_some_and(|before| before.urgency < due.urgency);
        if is_more_urgent || is_under_way || (&self.pace.due_after, &self.pace.cataloged) != (&due_after, &cataloged) {
            (self.pace.due_after, self.pace.cataloged, self.pace.due_since_ms) = (due_after, cataloged, None);
        }
        let now_ms = self.now_ms();
        let due_ms = *self.pace.due_since_ms.get_or_insert(now_ms);
        let is_own_turn = !is_under_way && wait_ms.is_some_and(|wait_ms| now_ms >= due_ms + wait_ms);
        self.deps.handle.work.set_waiting(!is_own_turn && wait_ms.is_some());
        is_own_turn.then_some(due)
    }

    /// Whether the cached listing serves for this backup. If backups are lost meanwhile, the next regular listing
    /// tells.
    fn may_skip_listing(&self, due: Due) -> bool {
        due.kind != Kind::Full
            && self.listing.is_too_long_for(self.clocks.ages(self.now_ms()).tip_ms)
            && self.owns_newest()
            && self.record.vouches_for_listing(&self.deps)
    }

    /// Asks the schedule. The plan's deletions are the allowed ones, in their order.
    pub(super) fn plan(&mut self) -> BackupPlan {
        let rule = self.schedule.rule();
        // A schedule that backs up after each write would otherwise chase its own state.
        let has_changes = match rule {
            Some(Rule::Plugin(_)) => self.is_behind(Spool::last_write),
            Some(Rule::Native { .. }) | None => self.has_changes(),
        };
        let is_urgent = self.situation().is_urgent();
        let (times_ms, keep_ms) = ((self.now_ms(), self.deps.unix_ms()), self.deps.settings.schedule.keep_ms);
        let input = PlanInput { has_changes, is_urgent, ..self.clocks.step(times_ms, keep_ms, &self.listing.backups) };
        let mut plan = self.schedule.plan(input);
        if rule.is_none() && self.listing.newest.is_some() && !is_urgent {
            // The flags stand in for a plugin that fails, but not for one that is still being compiled.
            plan.action = BackupAction::Nothing;
        }
        BackupPlan { delete: self.allowed(rule, &plan.delete), ..plan }
    }

    pub(super) fn situation(&self) -> Situation<'_> {
        let (deps, newest) = (&self.deps, self.listing.newest.as_ref());
        let follows_plugin = matches!(self.schedule.rule(), Some(Rule::Plugin(_)));
        let spool_bytes = |index| deps.spool.lock().bytes_after(Index::new(index));
        let members = deps.env.members();
        let ages = self.clocks.ages(self.now_ms());
        Situation {
            schedule: deps.settings.schedule,
            scheduler: match follows_plugin && self.schedule.failing_plugin().is_none() {
                true => Scheduler::Plugin { full_due_ms: self.schedule.full_due_since_ms() },
                false => Scheduler::Flags,
            },
            newest,
            ages,
            chain_end: self.chain_end(),
            may_begin_chain: self.now_ms() >= self.pace.new_chain_at_ms,
            failures: self.corruption.chains,
            is_uncheckable: self.verifier.failure.is_some_and(|failure| failure.calls_for_full(ages.full_ms)),
            tail: self.tailing.facts(deps),
            is_overshadowed: self.own_bootstrap.is_overshadowed,
            owns_newest: self.owns_newest(),
            member: deps.settings.member_id,
            trails_old_chain: self.trails_old_chain(),
            peer_work: deps.handle.work.of_peers(self.now_ms(), |id| members.iter().any(|member| member.id.0 == id)),
            members,
            raft: deps.env.raft(),
            store_bytes: deps.env.store_bytes(),
            spool_bytes: spool_bytes(0),
            backlog_bytes: newest.map_or(0, |newest| spool_bytes(newest.index)),
            unix_ms: deps.unix_ms(),
        }
    }

    /// `None` if this member can continue the newest chain, or there is none.
    pub(super) fn chain_end(&self) -> Option<ChainEnd> {
        let newest = self.listing.newest.as_ref()?;
        let are_new = self.state.recipients() != self.keys.own.digest();
        let ends = [
            (self.needs_full(), ChainEnd::Corrupt),
            (!self.keys.fit && are_new, ChainEnd::OtherKeys { are_new }),
            (!self.deps.spool.lock().has_all_after(Index::new(newest.index)), ChainEnd::Gap),
            (newest.is_misdated(self.deps.unix_ms()), ChainEnd::Misdated),
            (!self.keys.fit, ChainEnd::OtherKeys { are_new }),
        ];
        ends.into_iter().find_map(|(applies, end)| applies.then_some(end))
    }

    pub(super) fn has_changes(&self) -> bool {
        self.is_behind(Spool::last_change)
    }

    /// Whether the newest backup lacks a revision, or the entry that `last` finds in the spool.
    fn is_behind(&self, last: impl Fn(&Spool) -> Index) -> bool {
        let Some(newest) = self.listing.newest.as_ref().filter(|_| !self.needs_full()) else { return true };
        let changed = last(&self.deps.spool.lock());
        newest.revision != self.revision().0 || changed.get() > newest.index
    }
}
