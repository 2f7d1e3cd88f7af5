//! Reads and stores the state of periodic plugins.
//!
//! ```text
//!   stored state --> call --> new state, with the plan's compaction or backup --> Raft --> the plan is executed
//! ```
//!
//! Apply takes a state only if it follows the stored one. So of two concurrent calls one counts, and the other is
//! repeated. A plan whose state is not stored is dropped.

use std::time::Duration;

use kuorum_base::clock::unix_ms;
use kuorum_plugin_host::{ClusterMember, PluginFailure, PluginState, PolicyKind, PreparedPlugin, TestInstance};
use kuorum_proto::kuorum::v1::{PluginSetState, StoredPluginState};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{Feature, Members};
use kuorum_state::policy::plugins::{PluginRegistry, revisions_of};
use kuorum_state::refusal::Refusal;

use super::JobContext;
use crate::loaded_plugins::ActivePlugin;

/// How long a state may take to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a state is not known to be stored.
pub(super) enum CommitError {
    /// Another call or a change of the plugin came first.
    Conflict,
    Failed(PluginFailure),
}

/// Returns the record that follows `stored`, with a state that this revision has returned.
pub(super) fn next_record(stored: StoredPluginState, revision: u64, state: PluginState) -> StoredPluginState {
    // A compaction that another revision has asked for may be the reason why that was replaced.
    let compact_to = if stored.revision == revision { stored.compact_to } else { 0 };
    StoredPluginState { json: state.0, version: stored.version + 1, revision, at_ms: unix_ms(), compact_to, ..stored }
}

/// Stores a record, and blocks until this member has applied it. A failure goes into the plugin's history.
pub(super) fn commit(
    consensus: &RaftHandle,
    members: &Members,
    (active, kind): (&ActivePlugin, PolicyKind),
    record: StoredPluginState,
) -> Result<(), CommitError> {
    assert!(active.is_enforced(), "the plugin {} is in shadow, and must not store a state", active.name);
    let command = Admitter::plugin_state(PluginSetState { name: active.name.clone(), state: Some(record) });
    let cause = match members.level().require(Feature::PluginState) {
        Err(too_low) => too_low.to_string(),
        Ok(()) => match consensus.propose_and_wait(command, COMMIT_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(Refusal::Plugin(_)) => return Err(CommitError::Conflict),
            Err(Refusal::Timeout) => "no quorum committed the state in time; the plugin is not at fault".to_owned(),
            Err(refusal) => refusal.to_string(),
        },
    };
    let text = format!("the plugin's state can't be stored: {cause}");
    if let Some(prepared) = active.prepared() {
        prepared.history().record_failure(kind.as_str(), text.clone());
    }
    Err(CommitError::Failed(PluginFailure::Transient { text, retry_ms: 0 }))
}

/// Starts an instance whose calls have no effect. It has a copy of the stored state.
pub(super) fn preflight_instance<'a>(
    context: &JobContext,
    plugin: &'a PreparedPlugin,
    kind: PolicyKind,
) -> Result<TestInstance<'a>, PluginFailure> {
    let mut instance = plugin.preflight_instance()?;
    instance
        .set_state(PluginState(context.registry.stored_state(plugin.name(), plugin.revision(), kind.as_str()).json));
    if kind == PolicyKind::BackupSchedule {
        instance.set_members(membership(&context.members, &context.registry, plugin.name()));
    }
    Ok(instance)
}

/// Returns the members that a schedule sees. Each reports its build when it acknowledges a revision of that schedule.
pub(super) fn membership(members: &Members, registry: &PluginRegistry, schedule: &str) -> Vec<ClusterMember> {
    let plugin = registry.get(schedule).unwrap_or_default();
    let mut all = Vec::new();
    for member in members.list() {
        let mut acks = revisions_of(&plugin).flat_map(|(_, revision)| &revision.acks);
        let ack = acks.find(|ack| ack.member_id == member.id.0 && !ack.build.is_empty());
        let build = ack.map(|ack| ack.build.clone()).unwrap_or_default();
        all.push(ClusterMember { id: member.id.0, name: member.name, learner: member.is_learner, build });
    }
    all
}

/// A call's input in a recording.
#[derive(serde::Serialize)]
pub(super) struct WithState<I> {
    #[serde(flatten)]
    input: I,
    #[serde(skip_serializing_if = "serde_json::Value::is_null")]
    state: serde_json::Value,
}

impl<I> WithState<I> {
    pub(super) fn new(input: I, state: &PluginState) -> Self {
        Self { input, state: state.to_value() }
    }
}
