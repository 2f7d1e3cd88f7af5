//! Plans the next backup and the deletions, by the active `backup-schedule` plugin or else by the native schedule.
//!
//! The first enforced plugin by name decides. Plugins in shadow mode are called too, and their plans are only logged. Each plugin
//! says when to call it again, within bounds, and its plan holds until then. If the enforced plugin fails, the native schedule
//! takes over but deletes nothing, since the plugin may want to keep those backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::{info, warn};
use kuorum_plugin_host::{Kind, backups, with_cpu_ms};
use kuorum_raft::consensus;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{Action, Ageing, Ages, Existing, Plan, Schedule, tip};
use kuorum_state::policy::plan;
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::CurrentStore;

use crate::roster::{self, Asked, Readiness, Roster, Weight};

pub(super) struct Planner {
    pub(super) schedule: Schedule,
    pub(super) roster: Roster,
    pub(super) registry: Registry,
    pub(super) member: MemberId,
    pub(super) consensus: consensus::Handle,
    pub(super) store: CurrentStore,
    /// The answers of plugins, by name, revision and whether the plugin is enforced.
    pub(super) answers: BTreeMap<(String, u64, bool), Answer>,
}

/// A plugin's last answer.
pub(super) struct Answer {
    /// `None` if the call failed.
    plan: Option<Plan>,
    /// When to call the plugin again.
    until_ms: u64,
}

/// The state that a plan is made for.
#[derive(Clone, Copy)]
pub(super) struct Now<'a> {
    pub(super) now_ms: u64,
    pub(super) ageing: &'a Ageing,
    pub(super) ages: Ages,
    pub(super) has_changes: bool,
    /// True if restore points would be lost by waiting for the interval.
    pub(super) is_urgent: bool,
    pub(super) backups: &'a [Existing],
}

impl Planner {
    /// The current plan.
    pub(super) fn plan(&mut self, now: Now<'_>) -> Plan {
        let table = self.roster.table();
        let decider = table.decider(Kind::BackupSchedule);
        let shadow = table.of(Kind::BackupSchedule).iter().filter(|asked| asked.weight == Weight::Shadow);
        let asked: Vec<&Arc<Asked>> = shadow.chain(decider).collect();
        self.answers.retain(|key, _| asked.iter().any(|asked| key_of(asked) == *key));
        for asked in &asked {
            self.ask_if_due(asked, now);
        }
        let decided = decider.and_then(|decider| self.answers.get(&key_of(decider))?.plan.clone());
        if let Some(plan) = decided {
            return plan.within_rails(now.ages, now.ageing);
        }
        let ages = if now.is_urgent { Ages { tip_ms: u64::MAX, ..now.ages } } else { now.ages };
        let mut native = self.schedule.plan(ages, now.ageing, now.has_changes, now.backups);
        if decider.is_some() {
            native.delete.clear();
        }
        native
    }

    /// The name of the enforced plugin, if its last call failed.
    pub(super) fn silent(&self) -> Option<String> {
        let table = self.roster.table();
        let decider = table.decider(Kind::BackupSchedule)?;
        let answer = self.answers.get(&key_of(decider))?;
        answer.plan.is_none().then(|| decider.name.clone())
    }

    /// Expires the plans that call for a backup, since the set of backups has changed.
    pub(super) fn begin_anew(&mut self) {
        for answer in self.answers.values_mut() {
            if answer.plan.as_ref().is_some_and(|plan| plan.action != Action::Nothing) {
                answer.until_ms = 0;
            }
        }
    }

    fn ask_if_due(&mut self, asked: &Asked, now: Now<'_>) {
        let key = key_of(asked);
        let is_answered = self.answers.get(&key).is_some_and(|answer| now.now_ms < answer.until_ms);
        if is_answered || matches!(asked.readiness(), Readiness::Preparing) {
            return;
        }
        let (answer, worked_ms) = with_cpu_ms(|| self.ask(asked, now));
        let (outcome, next_ms) = match answer {
            Ok(plan) => {
                let next_ms = plan::next_call_ms(plan.next_call_in_ms);
                (Ok(plan), next_ms)
            }
            Err(reason) => (Err(reason), plan::RETRY_MS),
        };
        let before = self.answers.get(&key).and_then(|answer| answer.plan.as_ref());
        match &outcome {
            Ok(plan) if before.is_none_or(|before| before.action != plan.action) => {
                let (plugin, action, reason) = (asked.name.as_str(), plan.action.as_str(), plan.reason.as_str());
                let words = if key.2 { "a plugin plans backups" } else { "a plugin in shadow would plan backups" };
                info!(words, plugin = plugin, action = action, reason = reason);
            }
            Err(reason) if before.is_some() || !self.answers.contains_key(&key) => {
                warn!("a plugin returned no backup plan", plugin = asked.name.as_str(), reason = reason.as_str());
            }
            Ok(_) | Err(_) => {}
        }
        let until_ms = now.now_ms + worked_ms + next_ms.max(plan::rest_ms(worked_ms));
        self.answers.insert(key, Answer { plan: outcome.ok(), until_ms });
    }

    fn ask(&self, asked: &Asked, now: Now<'_>) -> Result<Plan, String> {
        let prepared = match asked.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(reason) | Readiness::Hindered(reason) => return Err(reason.to_owned()),
            Readiness::Preparing => unreachable!("the caller skips a plugin that is being prepared"),
        };
        let store = self.store.get();
        let status = self.consensus.status();
        let newest = tip(now.backups).map_or(0, |newest| newest.revision);
        // A plugin uses the wall clock. Given a backup dated in the future, it would wait for that date.
        let clock_ms = unix_ms();
        let dated = now.backups.iter().filter(|backup| !backup.is_misdated(clock_ms));
        let existing: Vec<backups::Backup<'_>> = dated.map(shown).collect();
        let input = backups::Input {
            ctx: roster::context(&store, &status, self.member, &self.registry, rand::random()),
            db_bytes: store.sizes().allocated_bytes,
            writes_since_last: store.revision().0.abs_diff(newest),
            existing: &existing,
        };
        let outcome = prepared.backup_schedule(&input);
        let answer = outcome.as_ref().map(|(plan, _)| plan);
        self.roster.recorders().tell(Kind::BackupSchedule, asked, &input, answer);
        let broadcaster = self.roster.broadcaster();
        match outcome {
            Ok((plan, spent)) => {
                let plan = plan_of(plan);
                let text = format!("{}, delete {}: {}", plan.action.as_str(), plan.delete.len(), plan.reason);
                broadcaster.send_plan(Kind::BackupSchedule, asked, Ok((&text, spent)));
                Ok(plan)
            }
            Err(failure) => {
                let reason = failure.to_string();
                broadcaster.send_plan(Kind::BackupSchedule, asked, Err(&reason));
                Err(reason)
            }
        }
    }
}

fn key_of(asked: &Asked) -> (String, u64, bool) {
    (asked.name.clone(), asked.revision, asked.weight == Weight::Enforced)
}

fn shown(backup: &Existing) -> backups::Backup<'_> {
    backups::Backup {
        id: &backup.id,
        base: backup.base.as_deref(),
        revision: backup.revision,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        verified: backup.is_verified,
    }
}

fn plan_of(plan: backups::Plan) -> Plan {
    let action = match plan.action {
        backups::Action::Full => Action::Full,
        backups::Action::Incremental(base) => Action::Increment(base),
        backups::Action::None => Action::Nothing,
    };
    Plan { action, delete: plan.delete, next_call_in_ms: plan.next_call_in_ms, reason: plan.reason }
}
