//! Backup schedule: is a full or incremental backup due, and which old backups may be deleted?
//!
//! The host never deletes the newest backup that was verified, whatever a plan says. It chooses an increment's base itself.
//!
//! ```
#![doc = include_str!("../examples/tiny_backup_schedule.rs")]
//! ```

use std::time::{Duration, SystemTime};

pub use crate::bindings::backup_schedule::exports::kuorum::policy::backup_schedule::{Action, Backup, Input, Plan};
#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::membership;
pub use crate::bindings::host::kuorum::policy::membership::Member;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::membership;
use crate::{
    Ctx, Failure, Plugin,
    bindings::backup_schedule::exports::kuorum::policy::backup_schedule::Guest,
    bindings::host::kuorum::policy::backup_rules::{Due, Outcome},
    duration,
    export::{Adapter, Exported},
};

/// A plugin that plans backups.
pub trait BackupSchedule: Plugin {
    /// Plans what to back up and what to delete now, and when the host calls again.
    fn plan_backup(&mut self, input: &Input) -> Result<Plan, Failure>;
}

impl<T: Exported + BackupSchedule> Guest for Adapter<T> {
    fn plan_backup(input: Input) -> Result<Plan, Failure> {
        Self::ask(|plugin| plugin.plan_backup(&input))
    }
}

impl Input {
    /// The members of the cluster and their builds, sorted by id. It needs feature level 10.
    pub fn members(&self) -> Vec<Member> {
        membership::members()
    }
}

impl Action {
    /// An incremental backup. The host chooses its base.
    pub const fn incremental() -> Self {
        Self::Incremental(String::new())
    }

    /// Whether this is an incremental backup.
    pub const fn is_incremental(&self) -> bool {
        matches!(self, Self::Incremental(_))
    }
}

impl Backup {
    /// The time at which the backup was taken.
    pub fn taken_at(&self) -> SystemTime {
        duration::from_unix_ms(self.taken_ms)
    }
}

/// When to back up, and what to keep. Each slot gets one backup, and a missed one is made up once.
#[derive(Clone, Copy, Debug)]
pub struct Rules<'a> {
    full: &'a str,
    incremental: &'a str,
    keep: &'a str,
}

impl<'a> Rules<'a> {
    /// Rules such as `"daily at 02:00 in Europe/Berlin"` and `"7 daily, 4 weekly, 12 monthly"`.
    pub fn new(full: &'a str, keep: &'a str) -> Self {
        Self { full, incremental: "", keep }
    }

    /// Adds increments, on a schedule such as `"hourly"`.
    #[must_use]
    pub fn incremental(self, incremental: &'a str) -> Self {
        Self { incremental, ..self }
    }

    /// Plans for the input of the running call, which must be passed unchanged. Fails if a rule can't be read.
    pub fn plan(&self, input: &Input) -> Result<Plan, Failure> {
        self.outcome(input).map(Plan::from).map_err(Failure::Permanent)
    }

    #[cfg(all(target_arch = "wasm32", not(feature = "bundled-calendar")))]
    fn outcome(&self, _: &Input) -> Result<Outcome, String> {
        crate::bindings::host::kuorum::policy::backup_rules::plan(self.full, self.incremental, self.keep)
    }

    #[cfg(any(feature = "bundled-calendar", not(target_arch = "wasm32")))]
    fn outcome(&self, input: &Input) -> Result<kuorum_plugin_support::calendar::Outcome, String> {
        let rules = crate::calendar::backup_rules::BackupRules::parse(self.full, self.incremental, self.keep)?;
        Ok(rules.plan(
            input.ctx.now_ms,
            input.writes_since_last,
            &Vec::from_iter(input.existing.iter().map(Into::into)),
        ))
    }
}

#[doc(hidden)]
impl From<Outcome> for Plan {
    fn from(Outcome { due, delete, next_call_in_ms, reason }: Outcome) -> Self {
        let action = match due {
            Due::Full => Action::Full,
            Due::Incremental => Action::incremental(),
            Due::None => Action::None,
        };
        Self { action, delete, next_call_in_ms, reason }
    }
}

impl Plan {
    /// A plan that backs up nothing, deletes nothing and schedules the next call.
    pub fn wait_for(next_call_in: Duration, reason: impl Into<String>) -> Self {
        Self::wait(duration::to_delay_ms(next_call_in), reason)
    }

    /// The earlier form of [`Plan::wait_for`].
    #[doc(hidden)]
    pub fn wait(next_call_in_ms: u32, reason: impl Into<String>) -> Self {
        Self { action: Action::None, delete: Vec::new(), next_call_in_ms, reason: reason.into() }
    }
}

impl Default for Input {
    /// An empty store without a backup, for tests.
    fn default() -> Self {
        Self { ctx: Ctx::default(), db_bytes: 0, writes_since_last: 0, existing: Vec::new() }
    }
}
