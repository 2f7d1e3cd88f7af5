//! `backup-rules`: plans backups by a schedule and a retention, for the input of the running call.

use kuorum_plugin_support::calendar::{self, backup_rules::BackupRules, chains::Backup};

use super::diagnostics::Warning;
use crate::backups::Input;
use crate::bindings::kuorum::policy::backup_rules::{Due, Host, Outcome};
use crate::instance::HostState;

/// The work for each backup, in copied bytes. It bounds the plans of one call.
const BACKUP_BYTES: usize = 64;

/// A copy of a call's input. A wasmtime store can't borrow it.
pub(crate) struct ScheduleInput {
    now_ms: u64,
    writes_since_last: u64,
    existing: Vec<OwnedBackup>,
}

struct OwnedBackup {
    id: String,
    base: Option<String>,
    revision: i64,
    taken_ms: u64,
    verified: bool,
}

impl ScheduleInput {
    pub(crate) fn of(input: &Input<'_>) -> Self {
        let existing =
            input.existing.iter().map(|&crate::backups::Backup { id, base, revision, taken_ms, verified, .. }| {
                OwnedBackup { id: id.to_owned(), base: base.map(str::to_owned), revision, taken_ms, verified }
            });
        Self { now_ms: input.ctx.now_ms, writes_since_last: input.writes_since_last, existing: existing.collect() }
    }
}

impl Host for HostState {
    fn plan(&mut self, full: String, incremental: String, keep: String) -> wasmtime::Result<Result<Outcome, String>> {
        let count = self.call.schedule_input.as_ref().map_or(0, |input| input.existing.len());
        self.count_host_call(full.len() + incremental.len() + keep.len() + count * BACKUP_BYTES)?;
        let Some(input) = &self.call.schedule_input else {
            return Ok(Err("backups are planned only within the call of a backup schedule".to_owned()));
        };
        let existing = Vec::from_iter(input.existing.iter().map(
            |&OwnedBackup { ref id, ref base, revision, taken_ms, verified }| Backup {
                id,
                base: base.as_deref(),
                revision,
                taken_ms,
                verified,
            },
        ));
        let rules = BackupRules::parse(&full, &incremental, &keep);
        if let Some(text) = rules.as_ref().ok().and_then(BackupRules::warning) {
            self.plugin.warnings.add(Warning { line: 0, text: text.to_owned() });
        }
        Ok(rules.map(|rules| rules.plan(input.now_ms, input.writes_since_last, &existing).into()))
    }
}

impl From<calendar::Outcome> for Outcome {
    fn from(calendar::Outcome { due, delete, next_call_in_ms, reason }: calendar::Outcome) -> Self {
        let due = match due {
            calendar::Due::Full => Due::Full,
            calendar::Due::Incremental => Due::Incremental,
            calendar::Due::None => Due::None,
        };
        Self { due, delete, next_call_in_ms, reason }
    }
}
