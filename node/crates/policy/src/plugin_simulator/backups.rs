//! The backup thread on the virtual clock, with a target in memory. `backup::runner` is the real one.
//!
//! A backup takes no time, and is verified at once.

use std::collections::BTreeMap;

use kuorum_plugin_host::PolicyKind;
use kuorum_plugin_host::simulated::{KeepsState, SimulatedPlugin};
use kuorum_proto::kuorum::v1::StoredPluginState;
use kuorum_state::policy::backup::{BackupAction, BackupPlan, ExistingBackup, deletable, is_base, mark_verified, tip};
use kuorum_state::policy::deletion_hold::{DeletionHold, Request};
use kuorum_state::policy::held_back::{HeldBack, PlanPart};

use super::store::whole;
use super::{Cluster, Event, EventKind, ManualBackup, SimulatedBackup};
use crate::backup_id::{BackupId, BackupKind};
use crate::jobs::backup_plan::{
    CachedPlan, FailureStreak, POLL_INTERVAL, PlanInput, SPOOL_BYTES_MAX, ScheduleClocks, URGENT_BYTES, add_pending,
};

/// The cost of each existing backup in one step, in fuel that takes as long.
const BACKUP_FUEL: u64 = 60;
/// Identifies the plugin for the hold of its deletions. It never changes during a simulation.
const SCHEDULE_ID: u64 = 1;

/// The last backup of the newest chain.
struct NewestBackup {
    backup: ExistingBackup,
    /// The bytes that had been written when it was taken.
    written_bytes: f64,
}

pub(super) struct BackupJob<'a> {
    plugin: SimulatedPlugin<'a>,
    /// The backups in the target, sorted by id.
    backups: Vec<ExistingBackup>,
    /// The position of each in the report.
    reported: BTreeMap<String, usize>,
    newest: Option<NewestBackup>,
    clocks: ScheduleClocks,
    cached: CachedPlan,
    hold: DeletionHold,
    /// The number of backups in the mass deletion that waits.
    held: usize,
    /// Only the backups that came with a state.
    pending: StoredPluginState,
    backoff: FailureStreak,
    retry_at_ms: u64,
    due_ms: u64,
    pub(super) restorable: Restorable,
}

/// The totals of the backups in the target.
#[derive(Clone, Copy, Default)]
pub(super) struct Restorable {
    pub(super) backups: u64,
    pub(super) bytes: u64,
    pub(super) oldest_ms: Option<u64>,
    pub(super) newest_ms: Option<u64>,
}

impl<'a> BackupJob<'a> {
    pub(super) fn new(plugin: SimulatedPlugin<'a>) -> Self {
        Self {
            plugin,
            backups: Vec::new(),
            reported: BTreeMap::new(),
            newest: None,
            clocks: ScheduleClocks::default(),
            cached: CachedPlan::default(),
            hold: DeletionHold::default(),
            held: 0,
            pending: StoredPluginState::default(),
            backoff: FailureStreak::default(),
            retry_at_ms: 0,
            due_ms: 0,
            restorable: Restorable::default(),
        }
    }

    /// Forgets what only a running member knows.
    pub(super) fn restart(&mut self) {
        self.hold.pause();
        (self.due_ms, self.retry_at_ms, self.cached, self.backoff) =
            (0, 0, CachedPlan::default(), FailureStreak::default());
    }

    /// Does what is due. Returns when to look again. A member looks every second, but finds nothing to do before that.
    pub(super) fn poll(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        if let Some(kind) = cluster.conditions.manual_backup.take().filter(|_| !cluster.conditions.is_target_down) {
            let action = match (kind, &self.newest) {
                (ManualBackup::Incremental, Some(newest)) => BackupAction::Increment(newest.backup.id.clone()),
                (ManualBackup::Full, _) | (_, None) => BackupAction::Full,
            };
            self.take(
                cluster,
                &BackupPlan { action, delete: Vec::new(), next_call_in_ms: 0, reason: String::new() },
                "a manual backup",
            );
        }
        if cluster.now_ms >= self.due_ms {
            let pause_ms = self.step(cluster)?;
            self.due_ms = cluster.poll_after(pause_ms, POLL_INTERVAL);
        }
        Ok(self.due_ms)
    }

    /// Plans, deletes and takes backups once. Returns the pause before the next step.
    fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        if cluster.conditions.is_target_down && cluster.now_ms >= self.retry_at_ms {
            let text = "the target is down, so nothing is taken or deleted";
            cluster.record(EventKind::BackupFailed, "", || Event::saying(text.to_owned()));
            self.retry_at_ms = cluster.now_ms + self.backoff.next_ms(0);
        }
        if cluster.now_ms < self.retry_at_ms {
            self.plan(cluster)?;
            return Ok(self.retry_at_ms.min(self.cached.until_ms).saturating_sub(cluster.now_ms));
        }
        self.backoff = FailureStreak::default();
        let mut plan = self.plan(cluster)?;
        if self.delete(cluster, &plan) && plan.action != BackupAction::Nothing {
            plan = self.plan(cluster)?;
        }
        if plan.action != BackupAction::Nothing {
            let cause = if self.cached.plan.is_none() { "the native schedule, while the plugin fails" } else { "" };
            self.take(cluster, &plan, cause);
        }
        Ok(self.cached.until_ms.saturating_sub(cluster.now_ms))
    }

    fn plan(&mut self, cluster: &mut Cluster<'_>) -> Result<BackupPlan, KeepsState> {
        let now_ms = cluster.now_ms;
        let clock_ms = cluster.clock_ms();
        let schedule = cluster.load.backup_schedule;
        cluster.work += BACKUP_FUEL * self.backups.len() as u64;
        let state = PlanInput {
            has_changes: self.newest.as_ref().is_none_or(|newest| newest.backup.revision != cluster.store.revision().0),
            is_urgent: self.unsaved_bytes(cluster) > URGENT_BYTES,
            ..self.clocks.step((now_ms, clock_ms), schedule.keep_ms, &self.backups)
        };
        if now_ms >= self.cached.until_ms {
            let db_bytes = cluster.store.db_bytes(0);
            let members = cluster.membership();
            let call = state
                .with_input(cluster.ctx(), db_bytes, |input| self.plugin.backup_schedule(now_ms, input, &members))?;
            if let (Some(_), Ok(plan)) = (&call.new_state, &call.outcome) {
                add_pending(&mut self.pending, &plan.action, raft_index(&cluster.report.backups));
            }
            let (outcome, cpu_ms) = cluster.finish_call(PolicyKind::BackupSchedule, call);
            let plan = outcome.ok().map(|plan| state.plan_of(plan));
            cluster.hold_back(plan.iter().flat_map(|plan| state.held_back(plan, cpu_ms)));
            self.cached.update(plan, state, cpu_ms);
        }
        let planned = self.cached.with_pending(state.pending_action(&self.pending), clock_ms);
        let mut plan = state.enforced_plan(planned.as_ref(), &schedule);
        if planned.is_some() {
            plan.delete = self.allowed_deletions(cluster, &plan.delete);
        } else {
            self.hold.pause();
        }
        Ok(plan)
    }

    /// Returns those of the requested deletions that are allowed now, in the order of deletion. Reports a mass deletion
    /// when it begins to wait, or grows.
    fn allowed_deletions(&mut self, cluster: &mut Cluster<'_>, requested: &[String]) -> Vec<String> {
        let ids = deletable(&self.backups, requested);
        let is_clock_distrusted = self.clocks.retention.is_distrusted();
        let request = Request { backups: &self.backups, ids: &ids, schedule: SCHEDULE_ID, is_clock_distrusted };
        let verdict = self.hold.review(cluster.now_ms, request);

        let held = verdict.mass.map_or(0, |mass| mass.backups);
        if held > self.held {
            let reason = "a mass deletion waits for a day, and `kuorum status` warns of it";
            cluster.hold_back([HeldBack { part: PlanPart::Deletion(held), reason }]);
        }
        self.held = held;
        if held > 0 {
            self.cached.confirm_soon(cluster.now_ms);
        }
        verdict.allowed
    }

    /// Returns the size of the changes since the newest backup.
    fn unsaved_bytes(&self, cluster: &Cluster<'_>) -> u64 {
        self.newest.as_ref().map_or(0, |newest| whole(cluster.store.written_bytes - newest.written_bytes))
    }

    /// Deletes the backups that a plan is allowed to delete. Returns whether it deleted any.
    fn delete(&mut self, cluster: &mut Cluster<'_>, plan: &BackupPlan) -> bool {
        if plan.delete.is_empty() {
            return false;
        }
        for id in &plan.delete {
            let position = self.reported.remove(id).expect("each backup is reported");
            let backup = &mut cluster.report.backups[position];
            backup.deleted_ms = Some(cluster.load.start_ms + cluster.now_ms);
            let revision = Some(backup.revision);
            let event = || Event { revision, backup: Some(id.clone()), ..Event::because(id.clone(), &plan.reason) };
            cluster.record(EventKind::BackupDeleted, "", event);
        }
        self.backups.retain(|backup| self.reported.contains_key(&backup.id));
        self.refresh(cluster);
        true
    }

    fn take(&mut self, cluster: &mut Cluster<'_>, plan: &BackupPlan, cause: &'static str) {
        let clock_ms = cluster.clock_ms();
        let has_gap = self.unsaved_bytes(cluster) > SPOOL_BYTES_MAX.max(cluster.store.in_use_bytes());
        let newest = self.newest.as_ref().map(|newest| newest.backup.clone()).filter(|_| !has_gap);
        let is_increment =
            matches!(&plan.action, BackupAction::Increment(base) if is_base(&self.backups, base, clock_ms));
        let taken = match newest {
            Some(base) if is_increment => self.add(cluster, Some(&base), cause, &plan.reason),
            Some(base) => {
                self.add(cluster, Some(&base), "the end of a chain, before a full backup", "");
                self.add(cluster, None, cause, &plan.reason)
            }
            None if has_gap => self.add(cluster, None, "a gap: the changes since the last backup exceed the spool", ""),
            None => self.add(cluster, None, cause, &plan.reason),
        };
        mark_verified(&mut self.backups, &taken);
        cluster.report.backups[self.reported[&taken]].verified = true;
        self.newest = tip(&self.backups)
            .map(|tip| NewestBackup { backup: tip.clone(), written_bytes: cluster.store.written_bytes });
        self.refresh(cluster);
    }

    /// Adds a backup to the target and to the report. Returns its id.
    fn add(
        &mut self,
        cluster: &mut Cluster<'_>,
        base: Option<&ExistingBackup>,
        cause: &'static str,
        reason: &str,
    ) -> String {
        let at_ms = cluster.load.start_ms + cluster.now_ms;
        let revision = cluster.store.revision();
        let (kind, what, taken_ms, bytes) = match base {
            None => (BackupKind::Full, EventKind::FullBackup, cluster.clock_ms(), cluster.store.in_use_bytes()),
            // On a member, the end of a chain is dated just after the full backup, and an id sorts after that of its
            // base.
            Some(base) => {
                let taken_ms = cluster.clock_ms().max(base.taken_ms) + 1;
                (BackupKind::Increment, EventKind::IncrementalBackup, taken_ms, self.unsaved_bytes(cluster))
            }
        };
        let mut name = BackupId { taken_ms, revision, kind };
        // A clock that was set back can show the same time twice.
        while self.reported.contains_key(&name.to_string()) {
            name.taken_ms += 1;
        }
        let id = name.to_string();
        let base = base.map(|base| base.id.clone());
        let revision = revision.0;
        let text = || Event::because(id.clone(), if cause.is_empty() { reason } else { cause });
        cluster.record(what, cause, || Event { revision: Some(revision), backup: Some(id.clone()), ..text() });
        let all = &mut cluster.report.backups;
        let covers_from_ms = base.as_ref().map_or(at_ms, |base| all[self.reported[base]].taken_ms);
        let index = raft_index(all) + 1;
        let taken_ms = at_ms;
        let deleted_ms = None;
        self.reported.insert(id.clone(), all.len());
        all.push(SimulatedBackup {
            id: id.clone(),
            base: base.clone(),
            revision,
            bytes,
            verified: false,
            covers_from_ms,
            taken_ms,
            deleted_ms,
        });
        let position = self.backups.partition_point(|backup| backup.id < id);
        let taken_ms = name.taken_ms;
        let backup =
            ExistingBackup { id: id.clone(), base, revision, index, branch: 0, taken_ms, bytes, is_verified: false };
        self.backups.insert(position, backup);
        id
    }

    /// Follows a change of the backups.
    fn refresh(&mut self, cluster: &Cluster<'_>) {
        self.cached.expire();
        self.clocks.track(&self.backups, cluster.now_ms, cluster.clock_ms(), Some(cluster.now_ms));
        let kept = || self.reported.values().map(|position| &cluster.report.backups[*position]);
        self.restorable = Restorable {
            backups: self.backups.len() as u64,
            bytes: kept().map(|backup| backup.bytes).fold(0, u64::saturating_add),
            oldest_ms: kept().map(|backup| backup.taken_ms).min(),
            newest_ms: kept().map(|backup| backup.taken_ms).max(),
        };
    }
}

/// Returns a stand-in for the Raft index after these backups. It rises with each, and is never 0.
fn raft_index(taken: &[SimulatedBackup]) -> u64 {
    taken.len() as u64 + 1
}
