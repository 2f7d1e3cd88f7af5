//! Decides in which mode each plugin comes back, and words that for the operator.

use bytes::Bytes;
use kuorum_base::command::{Command, PluginAction};
use kuorum_base::size;
use kuorum_plugin_host::{PluginScope, PolicyKind};
use kuorum_proto::kuorum::v1::{Plugin, PluginMode, PluginRevision};
use kuorum_state::apply::plugin::component;
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PolicyState {
    /// The policy is as old as the data.
    Current,
    /// etcd has written to the data since the policy was saved.
    Stale { saved_at: Revision },
    /// The file is etcd's, or an older build's.
    Absent,
    /// The operator asked for the data alone.
    Skipped,
}

/// The plugins and the quota of a snapshot or a restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyReport {
    pub state: PolicyState,
    /// The current revisions and the candidates, by name.
    pub revisions: Vec<RevisionReport>,
    /// The quota that an operator had set. A stale one is not set again.
    pub quota_bytes: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevisionReport {
    pub name: String,
    pub number: u64,
    is_candidate: bool,
    /// True if a command without `--revision` means this revision.
    is_newest: bool,
    /// The revision that a rollback would bring back.
    previous: Option<u64>,
    saved_mode: PluginMode,
    /// Why the restore switched it off.
    pub off_reason: Option<&'static str>,
    /// True if the revision stays on, but posts nothing to its receivers.
    pub(super) are_notices_paused: bool,
    /// True if the revision was the enforced backup target.
    pub was_target: bool,
    sha256: Bytes,
    component_bytes: u64,
    has_http_grants: bool,
}

impl RevisionReport {
    /// Describes a plugin's current or candidate revision as it was saved.
    fn of(plugin: &Plugin, revision: &PluginRevision) -> Self {
        let is_candidate = plugin.candidate.as_ref().is_some_and(|candidate| candidate.number == revision.number);
        let previous = if is_candidate { None } else { plugin.previous.as_ref().map(|previous| previous.number) };
        let outside = revision.outside.as_ref();

        Self {
            name: plugin.name.clone(),
            number: revision.number,
            is_candidate,
            is_newest: is_candidate || plugin.candidate.is_none(),
            previous,
            saved_mode: revision.mode(),
            off_reason: None,
            are_notices_paused: false,
            was_target: false,
            sha256: revision.sha256.clone(),
            component_bytes: revision.component_bytes,
            has_http_grants: outside.is_some_and(|outside| !outside.http.is_empty()),
        }
    }

    /// Decides whether an active revision is switched off or has its notices paused, and records that in `self`. Reads
    /// its component from the new store.
    ///
    /// Compaction plugins and backup schedules stay on. They delete only history and backups of the new cluster, and
    /// the flags that would replace them may keep less. This may be a rehearsal, so notices pause, and a backup target
    /// is switched off. No other plugin has an effect outside of the cluster.
    pub(super) fn decide_mode(&mut self, store: &Store, state: PolicyState) -> Result<(), StorageError> {
        if self.saved_mode == PluginMode::Off {
            return Ok(());
        }

        let component = component(store, &self.sha256, self.component_bytes)?.unwrap_or_default();
        let Ok(scope) = PluginScope::of(&component) else {
            self.off_reason = Some("this build can't read its component");
            return Ok(());
        };

        if scope.declares(PolicyKind::BackupTarget) {
            self.off_reason = Some("it writes and deletes backups");
            self.was_target = self.saved_mode == PluginMode::Enforce;
        } else if state != PolicyState::Current {
            self.off_reason = Some("it may be out of date");
        } else {
            let periodic_kinds = [PolicyKind::Compaction, PolicyKind::Quota, PolicyKind::BackupSchedule];
            let has_notices = periodic_kinds.into_iter().any(|kind| scope.declares(kind));
            self.are_notices_paused = has_notices && self.has_http_grants;
        }
        Ok(())
    }

    /// Returns the mode that the revision has after the restore.
    fn mode(&self) -> PluginMode {
        if self.off_reason.is_some() { PluginMode::Off } else { self.saved_mode }
    }

    /// Returns the command that turns the revision on, in the mode that it had. `None` unless it is off.
    pub fn command(&self) -> Option<String> {
        if self.mode() != PluginMode::Off {
            return None;
        }

        let revision = if self.is_newest { None } else { Some(self.number) };
        let action = match self.saved_mode {
            PluginMode::Shadow => PluginAction::Shadow(revision),
            PluginMode::Enforce | PluginMode::Off => PluginAction::Activate(revision),
        };
        Some(Command::Plugin { action, name: &self.name }.to_string())
    }

    fn label(&self) -> String {
        format!("{}, {}revision {}", self.name, if self.is_candidate { "candidate " } else { "" }, self.number)
    }

    /// Returns a line for the operator: the revision's mode after the restore, and how to get the old mode back.
    fn line(&self) -> String {
        let mode = match (self.off_reason, self.saved_mode) {
            (Some(reason), _) => format!("switched off, because {reason}"),
            (None, PluginMode::Off) => "off, as it was before".to_owned(),
            (None, PluginMode::Shadow) => "in shadow mode".to_owned(),
            (None, PluginMode::Enforce) => "in force".to_owned(),
        };

        let mut line = format!("Restored plugin {}: {mode}.", self.label());
        if let Some(command) = self.command() {
            line += &format!(" To turn it on: {command}");
        }
        if self.are_notices_paused && self.saved_mode == PluginMode::Enforce {
            let resume = Command::Plugin { action: PluginAction::Activate(Some(self.number)), name: &self.name };
            line += &format!(" Its notices are paused. To post them again: {resume}");
        }
        line
    }

    fn to_json(&self) -> Value {
        json!({
            "name": self.name,
            "revision": self.number,
            "candidate": self.is_candidate,
            "previousRevision": self.previous,
            "mode": mode_name(self.mode()),
            "savedMode": mode_name(self.saved_mode),
            "reason": self.off_reason,
            "noticesPaused": self.are_notices_paused,
            "command": self.command(),
        })
    }
}

fn mode_name(mode: PluginMode) -> String {
    mode.as_str_name().trim_start_matches("PLUGIN_MODE_").to_lowercase()
}

impl PolicyReport {
    /// Describes a policy as it was saved.
    pub(super) fn of(policy: &SavedPolicy, state: PolicyState) -> Self {
        let mut revisions = Vec::new();
        for plugin in policy.plugins() {
            if let Some(current) = &plugin.current {
                revisions.push(RevisionReport::of(plugin, current));
            }
            if let Some(candidate) = &plugin.candidate {
                revisions.push(RevisionReport::of(plugin, candidate));
            }
        }
        Self { state, revisions, quota_bytes: policy.quota_bytes() }
    }

    /// Returns the report of a file whose policy is absent or skipped.
    pub fn none(state: PolicyState) -> Self {
        Self { state, revisions: Vec::new(), quota_bytes: None }
    }

    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty() && self.quota_bytes.is_none()
    }

    /// Returns the command that sets a stale quota again. `None` if there was no quota, or if it is restored.
    fn quota_command(&self) -> Option<String> {
        if self.state == PolicyState::Current {
            return None;
        }
        Some(Command::QuotaSet { bytes: self.quota_bytes? }.to_string())
    }

    /// Returns the lines that say which plugins and which quota a restore brought back.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(heading) = self.heading() {
            lines.push(heading);
        }
        lines.extend(self.revisions.iter().map(RevisionReport::line));

        if let Some(bytes) = self.quota_bytes {
            let quota = size::exact(bytes);
            lines.push(match self.quota_command() {
                Some(command) => format!("The quota was {quota}. To set it again: {command}"),
                None => format!("Restored the quota of {quota}."),
            });
        }
        lines
    }

    /// Returns the line that says why no plugin and no quota is in effect. `None` if a current policy was restored.
    fn heading(&self) -> Option<String> {
        match self.state {
            PolicyState::Absent => Some(
                "No plugins and no quota are restored: etcd or an older Kuorum wrote the snapshot or full backup, and \
             saved neither. If you use plugins or a quota, set them up again."
                    .to_owned(),
            ),
            PolicyState::Skipped => Some("No plugins and no quota are restored, as asked.".to_owned()),
            _ if self.is_empty() => {
                Some("The cluster had no plugins, and no quota set with `kuorum quota set`.".to_owned())
            }
            PolicyState::Stale { saved_at } => Some(format!(
                "The plugins and the quota date from revision {saved_at}, and etcd has run on the data since. They may \
             be out of date, so they are switched off."
            )),
            PolicyState::Current => None,
        }
    }

    /// Returns one line that lists the plugins and the quota of a file. `None` if it has neither.
    pub fn summary(&self) -> Option<String> {
        if self.is_empty() {
            return None;
        }

        let mut parts = Vec::new();
        for revision in &self.revisions {
            parts.push(format!("{} ({})", revision.label(), mode_name(revision.saved_mode)));
        }
        if let Some(bytes) = self.quota_bytes {
            parts.push(format!("a quota of {}", size::exact(bytes)));
        }

        let stale = if self.state == PolicyState::Current { "" } else { ", from before etcd ran on the data" };
        Some(format!("Policy{stale}: {}.", parts.join("; ")))
    }

    pub fn to_json(&self) -> Value {
        let state = match self.state {
            PolicyState::Current => "current",
            PolicyState::Stale { .. } => "stale",
            PolicyState::Absent => "absent",
            PolicyState::Skipped => "skipped",
        };
        json!({
            "state": state,
            "plugins": self.revisions.iter().map(RevisionReport::to_json).collect::<Vec<_>>(),
            "quotaBytes": self.quota_bytes,
            "quotaCommand": self.quota_command(),
        })
    }
}
