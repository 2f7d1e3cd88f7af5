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
    /// Whether a command without `--revision` means this revision.
    is_newest: bool,
    /// The revision that a rollback would bring back.
    previous: Option<u64>,
    saved_mode: PluginMode,
    /// Why the restore switched it off.
    pub off_reason: Option<&'static str>,
    /// Whether it stays on, but posts nothing to its receivers.
    pub(super) are_notices_paused: bool,
    /// Whether it was the enforced backup target.
    pub was_target: bool,
    sha256: Bytes,
    component_bytes: u64,
    has_http_grants: bool,
}

impl RevisionReport {
    fn of(plugin: &Plugin, revision: &PluginRevision) -> Self {
        let is_candidate = plugin.candidate.as_ref().is_some_and(|candidate| candidate.number == revision.number);
        let outside = revision.outside.as_ref();
        Self {
            name: plugin.name.clone(),
            number: revision.number,
            is_candidate,
            is_newest: is_candidate || plugin.candidate.is_none(),
            previous: plugin.previous.as_ref().filter(|_| !is_candidate).map(|previous| previous.number),
            saved_mode: revision.mode(),
            off_reason: None,
            are_notices_paused: false,
            was_target: false,
            sha256: revision.sha256.clone(),
            component_bytes: revision.component_bytes,
            has_http_grants: outside.is_some_and(|outside| !outside.http.is_empty()),
        }
    }

    /// Decides whether an active revision must be switched off. Reads its component from the new store.
    ///
    /// A compaction plugin stays on. It deletes only history of the restored copy, and the built-in schedule that would
    /// replace it may keep less. Notices pause, since this may be a rehearsal. Only a target has other outside effects.
    pub(super) fn decide(&mut self, store: &Store, state: PolicyState) -> Result<bool, StorageError> {
        if self.saved_mode == PluginMode::Off {
            return Ok(false);
        }
        let component = component(store, &self.sha256, self.component_bytes)?.unwrap_or_default();
        let scope = PluginScope::of(&component);
        self.off_reason = match &scope {
            Ok(scope) if scope.declares(PolicyKind::BackupTarget) => Some("it writes and deletes backups"),
            Ok(scope) if scope.declares(PolicyKind::BackupSchedule) => Some("it may delete backups"),
            Ok(_) if state != PolicyState::Current => Some("it may be out of date"),
            Ok(_) => None,
            Err(_) => Some("this build can't read its component"),
        };
        let is_target = scope.as_ref().is_ok_and(|scope| scope.declares(PolicyKind::BackupTarget));
        self.was_target = is_target && self.saved_mode == PluginMode::Enforce;
        let has_notices =
            scope.is_ok_and(|scope| scope.declares(PolicyKind::Compaction) || scope.declares(PolicyKind::Quota));
        self.are_notices_paused = self.off_reason.is_none() && has_notices && self.has_http_grants;
        Ok(self.off_reason.is_some())
    }

    fn mode(&self) -> PluginMode {
        if self.off_reason.is_some() { PluginMode::Off } else { self.saved_mode }
    }

    /// The command that turns the revision on, in the mode that it had. `None` unless it is off.
    pub fn command(&self) -> Option<String> {
        let revision = (!self.is_newest).then_some(self.number);
        let action = match self.saved_mode == PluginMode::Shadow {
            true => PluginAction::Shadow(revision),
            false => PluginAction::Activate(revision),
        };
        (self.mode() == PluginMode::Off).then(|| Command::Plugin { action, name: &self.name }.to_string())
    }

    fn label(&self) -> String {
        format!("{}, {}revision {}", self.name, if self.is_candidate { "candidate " } else { "" }, self.number)
    }

    fn line(&self) -> String {
        let mode = match (self.off_reason, self.saved_mode) {
            (Some(reason), _) => format!("switched off, because {reason}"),
            (None, PluginMode::Off) => "off, as it was".to_owned(),
            (None, PluginMode::Shadow) => "in shadow mode".to_owned(),
            (None, PluginMode::Enforce) => "in force".to_owned(),
        };
        let command = self.command().map(|command| format!(" To turn it on: {command}")).unwrap_or_default();
        let mut line = format!("Restored plugin {}: {mode}.{command}", self.label());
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
    pub(super) fn of(policy: &SavedPolicy, state: PolicyState) -> Self {
        let mut revisions = Vec::new();
        for plugin in policy.plugins() {
            let slots = [&plugin.current, &plugin.candidate].into_iter().flatten();
            revisions.extend(slots.map(|revision| RevisionReport::of(plugin, revision)));
        }
        Self { state, revisions, quota_bytes: policy.quota_bytes() }
    }

    /// The report of a file whose policy is absent or skipped.
    pub fn none(state: PolicyState) -> Self {
        Self { state, revisions: Vec::new(), quota_bytes: None }
    }

    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty() && self.quota_bytes.is_none()
    }

    /// The command that sets a stale quota again.
    fn quota_command(&self) -> Option<String> {
        let bytes = self.quota_bytes.filter(|_| self.state != PolicyState::Current)?;
        Some(Command::QuotaSet { bytes }.to_string())
    }

    /// Lines that say what a restore brought back.
    pub fn lines(&self) -> Vec<String> {
        let heading = match self.state {
            PolicyState::Absent => Some(
                "No plugins and no quota are restored: etcd or an older Kuorum wrote the snapshot or full backup, and \
                 it has none. Load and set them again if you use them."
                    .to_owned(),
            ),
            PolicyState::Skipped => Some("No plugins and no quota are restored, as asked.".to_owned()),
            _ if self.is_empty() => Some("The cluster had no plugins, and no quota of `kuorum quota set`.".to_owned()),
            PolicyState::Stale { saved_at } => Some(format!(
                "The plugins and the quota date from revision {saved_at}, and etcd has run on the data since. None is \
                 in force."
            )),
            PolicyState::Current => None,
        };
        let quota = self.quota_bytes.map(|bytes| match self.quota_command() {
            Some(command) => format!("The quota was {}. To set it again: {command}", size::exact(bytes)),
            None => format!("Restored the quota of {}.", size::exact(bytes)),
        });
        heading.into_iter().chain(self.revisions.iter().map(RevisionReport::line)).chain(quota).collect()
    }

    /// One line that says what a file holds. `None` if it has no plugin and no quota.
    pub fn summary(&self) -> Option<String> {
        let plugin = |revision: &RevisionReport| format!("{} ({})", revision.label(), mode_name(revision.saved_mode));
        let quota = self.quota_bytes.map(|bytes| format!("a quota of {}", size::exact(bytes)));
        let parts: Vec<String> = self.revisions.iter().map(plugin).chain(quota).collect();
        let stale = if self.state == PolicyState::Current { "" } else { ", from before etcd ran on the data" };
        (!self.is_empty()).then(|| format!("Policy{stale}: {}.", parts.join("; ")))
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
