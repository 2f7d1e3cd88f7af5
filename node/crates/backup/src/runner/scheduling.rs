//! One step of the runner: gathers the facts for the [decision](crate::decision::upload) which backup is due
//! and whose turn it is, and acts on it.

use kuorum_policy::jobs::backup_plan::{FailureStreak, PlanInput};
use kuorum_proto::kuorum::v1::ClusterBeginning;
use kuorum_state::policy::backup::{BackupAction, BackupPlan, newest_full, tip};
use kuorum_wal::Index;

use super::BackupRunner;
use super::bootstrap::FlagsInBackups;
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
    /// The backup that was last found due.
    due: Option<Due>,
    /// The backup that the due one is to follow. If that changes, another member has taken it, and the turns begin
    /// anew.
    due_after: Option<String>,
    /// The backup that the due one is to follow according to the catalog, which shows a change without a listing.
    cataloged: Option<String>,
    /// The earliest time of the next attempt, and the backoff after the next failure.
    pub(super) retry_at_ms: u64,
    pub(super) backoff: FailureStreak,
}

impl BackupRunner {
    /// Runs one round of scheduled backups. Does what is due: lists the target, deletes old backups, takes a backup,
    /// marks a previously configured target as outdated, and verifies.
    pub(super) fn step(&mut self) -> Result<(), BackupError> {
        let choice = self.deps.env.target();
        if matches!(choice, TargetChoice::None) {
            self.pause_hold();
            return Ok(self.deps.env.stop_collecting()?);
        }

        // A target plugin may need seconds to get ready. Entries are collected in that time too.
        self.deps.env.start_collecting();
        let limit_ms = self.deps.settings.schedule.increment_interval_ms.saturating_add(OVERDUE_MS);
        self.deps.handle.tail.set_schedule(self.schedule.follows_flags().then_some(limit_ms));
        let Some(mut chosen) = choice.ready() else {
            self.pause_hold();
            return Ok(());
        };

        self.withdraw_tail_from_former_target(chosen.settings);
        self.list_if_due(&mut chosen)?;

        // Delete first, since the new backup may need the space. A failed deletion does not prevent the backup.
        let plan = self.plan();
        let expired: &[String] = if self.owns_newest() { &plan.delete } else { &[] };
        self.remove_replaced(&mut chosen, expired);

        let taken = self.take_if_due(&mut chosen, &plan);
        let marked = self.mark_former_target(&chosen);
        // Verify after a failure too. The last verified chain keeps its space in a full target until a newer one is
        // verified.
        let checked = self.check_if_due(&mut chosen);

        taken?;
        checked?;
        Ok(marked?)
    }

    /// Lists the target if the time for that has come, or if something shows that the cached listing is out of date.
    fn list_if_due(&mut self, chosen: &mut ChosenTarget) -> Result<(), BackupError> {
        // An operator may have given consent through another member.
        let may_have_consent = self.deps.handle.awaits_consent() && self.record.is_stale(&self.deps);
        let has_new_settings = self.schedule.rule() != self.record.rule || self.state.target() != Some(&chosen.name);

        if self.situation().has_large_backlog() {
            // Another member is about to back up the backlog. Only a listing lets the spool release it.
            self.listing.repeat_within_a_minute();
        }
        self.look_out_for_other_side();
        if chosen.dir.is_some() && self.deps.handle.tail.has_just_failed() {
            // The directory may be gone, and its backups are shown until a listing finds that out.
            self.listing.repeat_soon();
        }

        let has_new_backups = self.record.has_new_chain(&self.deps) || self.has_history_changed();
        let is_outdated = has_new_settings || may_have_consent || has_new_backups;
        if self.now_ms() < self.listing.list_at_ms && !is_outdated {
            return Ok(());
        }

        let listed = self.list(chosen);
        if listed.is_err() && self.listing.listed_ms.is_none() {
            self.schedule.record_no_input();
        }
        listed
    }

    /// Takes the backup that `plan` asks for, if it is this member's turn and a fresh listing confirms the need.
    fn take_if_due(&mut self, chosen: &mut ChosenTarget, plan: &BackupPlan) -> Result<(), BackupError> {
        let Some(due) = self.due_here(plan) else { return Ok(()) };

        // Another member may have taken the backup meanwhile.
        let is_fresh = self.listing.listed_ms.is_some_and(|listed_ms| self.now_ms() <= listed_ms + LIST_FRESH_MS);
        if !is_fresh && !self.may_skip_listing(due) {
            self.list(chosen)?;
        }
        let plan = self.plan();
        let Some(due) = self.due_here(&plan) else { return Ok(()) };
        if self.listing.newest.is_none() && !self.confirm_first_branch() {
            return Ok(());
        }

        if !self.owns_newest() {
            // The member that should have deleted old backups is gone, and the target may be full.
            self.remove_replaced(chosen, &plan.delete);
        }

        self.tailing.forgo_repair();
        self.take(&mut *chosen.target, due.kind)?;
        self.pace.due_since_ms = None;
        Ok(())
    }

    /// Returns the backup that is due, once it is this member's turn to take it. `None` while no backup is due, or this
    /// member must still wait for another member to take it. Keeps track of how long it has waited.
    fn due_here(&mut self, plan: &BackupPlan) -> Option<Due> {
        let situation = self.situation();
        let Some(due) = situation.due(&plan.action).filter(|due| !situation.is_left_to_owner(*due)) else {
            self.pace.due_since_ms = None;
            self.deps.handle.work.set_waiting(false);
            return None;
        };
        let wait_ms = situation.wait_ms(due);
        let is_under_way = situation.is_under_way(due);

        // The wait begins anew if the need has grown, or if another member is taking the backup or has taken one.
        let previous_due = self.pace.due.replace(due);
        let is_more_urgent = previous_due.is_some_and(|previous| previous.urgency < due.urgency);
        let has_new_predecessor = self.update_predecessor(due.kind);
        if is_more_urgent || is_under_way || has_new_predecessor {
            self.pace.due_since_ms = None;
        }

        let now_ms = self.now_ms();
        let due_since_ms = *self.pace.due_since_ms.get_or_insert(now_ms);
        let is_own_turn = !is_under_way && wait_ms.is_some_and(|wait_ms| now_ms >= due_since_ms + wait_ms);
        self.deps.handle.work.set_waiting(!is_own_turn && wait_ms.is_some());
        is_own_turn.then_some(due)
    }

    /// Records which backup a due backup of this kind would follow, by the listing and by the catalog. Returns true if
    /// either has changed since the last call.
    fn update_predecessor(&mut self, kind: Kind) -> bool {
        let listed = match kind {
            Kind::Full => newest_full(&self.listing.backups),
            Kind::Increment => tip(&self.listing.backups),
        };
        let listed = listed.map(|backup| backup.id.clone());
        let cataloged = self.record.newest_chain(&self.deps).map(|chain| match kind {
            Kind::Full => chain.full,
            Kind::Increment => chain.last,
        });

        let has_changed = listed != self.pace.due_after || cataloged != self.pace.cataloged;
        self.pace.due_after = listed;
        self.pace.cataloged = cataloged;
        has_changed
    }

    /// Returns true if this backup may rely on the cached listing, to save requests to a large target. If backups are
    /// lost meanwhile, the next regular listing shows that.
    fn may_skip_listing(&self, due: Due) -> bool {
        due.kind != Kind::Full
            && self.listing.is_too_long_for(self.clocks.ages(self.now_ms()).tip_ms)
            && self.owns_newest()
            && self.record.vouches_for_listing(&self.deps)
    }

    /// Asks the schedule for a plan. The result has only the deletions that are allowed now, in deletion order.
    pub(super) fn plan(&mut self) -> BackupPlan {
        let rule = self.schedule.rule();
        let has_changes = match rule {
            // A plugin's own state does not count. A schedule that backs up after each change would never rest.
            Some(Rule::Plugin(_)) => self.is_backup_behind(Spool::last_write),
            Some(Rule::Native { .. }) | None => self.has_changes(),
        };
        let is_urgent = self.situation().is_urgent();

        let times_ms = (self.now_ms(), self.deps.unix_ms());
        let clock_input = self.clocks.step(times_ms, self.deps.settings.schedule.keep_ms, &self.listing.backups);
        let mut plan = self.schedule.plan(PlanInput { has_changes, is_urgent, ..clock_input });

        if rule.is_none() && self.listing.newest.is_some() && !is_urgent {
            // The flags stand in for a plugin that fails, but not for one that is still being compiled.
            plan.action = BackupAction::Nothing;
        }
        if self.awaits_first_backup_after_restore() {
            // A restored schedule may be hours from its next full backup, and no write can be backed up before one.
            plan.action = BackupAction::Full;
        }
        plan.delete = self.allowed_deletions(rule, &plan.delete);
        plan
    }

    /// Returns true if the cluster began with a restore, and has no backup in the target.
    fn awaits_first_backup_after_restore(&self) -> bool {
        self.listing.backups.is_empty() && self.deps.recorded_beginning() == ClusterBeginning::Restore
    }

    /// Gathers the facts that decide which backup is due, and whose turn it is.
    pub(super) fn situation(&self) -> Situation<'_> {
        let deps = &self.deps;
        let newest = self.listing.newest.as_ref();
        let follows_plugin = matches!(self.schedule.rule(), Some(Rule::Plugin(_)));
        let scheduler = if follows_plugin && self.schedule.failing_plugin().is_none() {
            Scheduler::Plugin { full_due_ms: self.schedule.full_due_since_ms() }
        } else {
            Scheduler::Flags
        };
        let spool_bytes = |index| deps.spool.lock().bytes_after(Index::new(index));
        let members = deps.env.members();
        let ages = self.clocks.ages(self.now_ms());
        Situation {
            schedule: deps.settings.schedule,
            scheduler,
            newest,
            has_history_id: self.listing.history_id.is_some(),
            ages,
            chain_end: self.chain_end(),
            may_begin_chain: self.now_ms() >= self.pace.new_chain_at_ms,
            failures: self.corruption.chains,
            is_uncheckable: self.verifier.failure.is_some_and(|failure| failure.calls_for_full(ages.full_ms)),
            tail: self.tailing.facts(deps),
            is_overshadowed: self.own_bootstrap.is_overshadowed,
            has_unrecorded_flags: self.own_bootstrap.flags == FlagsInBackups::Missing,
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

    /// Returns the reason why this member's next backup must be a full one, and can't build on the newest backup.
    /// `None` if an increment will do, or if there is no backup.
    pub(super) fn chain_end(&self) -> Option<ChainEnd> {
        let newest = self.listing.newest.as_ref()?;
        // Recipients count as new again if their first full backup is lost, and the old chain is the newest once more.
        let are_recipients_new = self.state.recipients() != self.keys.own.digest() || self.keys.are_newest;
        let has_gap = !self.deps.spool.lock().has_all_after(Index::new(newest.index));
        let is_misdated = newest.is_misdated(self.deps.unix_ms());

        if self.needs_full() {
            Some(ChainEnd::Corrupt)
        } else if !self.keys.fit && are_recipients_new {
            Some(ChainEnd::OtherKeys { are_new: true })
        } else if has_gap {
            Some(ChainEnd::Gap)
        } else if is_misdated {
            Some(ChainEnd::Misdated)
        } else if !self.keys.fit {
            Some(ChainEnd::OtherKeys { are_new: false })
        } else {
            None
        }
    }

    /// Returns true if this member has changes that no usable backup has.
    pub(super) fn has_changes(&self) -> bool {
        self.is_backup_behind(Spool::last_change)
    }

    /// Returns true if the newest backup is missing or unusable, has another revision than the store, or ends before
    /// the entry that `last_entry` finds in the spool.
    fn is_backup_behind(&self, last_entry: impl Fn(&Spool) -> Index) -> bool {
        let Some(newest) = &self.listing.newest else { return true };
        if self.needs_full() {
            return true;
        }

        let last_index = last_entry(&self.deps.spool.lock());
        newest.revision != self.revision().0 || last_index.get() > newest.index
    }
}
