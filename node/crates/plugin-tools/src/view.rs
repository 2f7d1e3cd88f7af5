//! A plugin's state as JSON and in words.

use kuorum_base::hex;
use kuorum_client::output::{keys, mode_text, status_of};
use kuorum_plugin_host::PluginState;
use kuorum_policy_file::preflight::notice_json;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginAck, PluginBackupFailure, PluginCallFailure, PluginChange, PluginHealth, PluginLimits, PluginOutside,
    PluginRevision, PluginStanding, StoredPluginState,
};
use serde_json::{Value, json};

use super::grants;

pub(super) fn health_text(status: &PluginStanding) -> &'static str {
    match status.health() {
        PluginHealth::Preparing => "preparing",
        PluginHealth::Failed => "failed",
        PluginHealth::Ok if status.call_failures.iter().any(|failure| failure.is_ongoing) => "failing",
        PluginHealth::Ok => "ok",
        PluginHealth::Quarantined => "quarantined",
        PluginHealth::Tried => "tried",
    }
}

/// Returns a plugin as JSON. `here` is a revision's status on the member that responded, if it is known.
pub(super) fn plugin(plugin: &Plugin, statuses: &[PluginStanding]) -> Value {
    let slot = |slot: &Option<PluginRevision>| {
        let Some(stored) = slot else { return Value::Null };
        let mut shown = revision(stored);
        if let Some(known) = status_of(statuses, &plugin.name, stored.number) {
            shown["here"] = status(known);
        }
        shown
    };
    let backup_failures =
        statuses.iter().filter(|status| status.name == plugin.name).flat_map(|status| &status.backup_failures);
    json!({
        "name": plugin.name,
        "current": slot(&plugin.current),
        "candidate": slot(&plugin.candidate),
        "previous": slot(&plugin.previous),
        "states": plugin.states.iter().map(state).collect::<Vec<_>>(),
        "are_notices_paused": plugin.are_notices_paused,
        "is_off_since_restore": plugin.switched_off.is_some(),
        "changes": plugin.changes.iter().map(change).collect::<Vec<_>>(),
        "backup_failures": backup_failures.map(backup_failure).collect::<Vec<_>>(),
    })
}

fn state(StoredPluginState { kind, json, version, revision, at_ms, .. }: &StoredPluginState) -> Value {
    let state = PluginState(json.clone()).to_value();
    json!({ "kind": kind, "state": state, "changes": version, "revision": revision, "at_ms": at_ms })
}

fn backup_failure(failure: &PluginBackupFailure) -> Value {
    let PluginBackupFailure { member_id, member_name, cause, since_ms, last_ms, .. } = failure;
    json!({
        "id": format!("{member_id:x}"),
        "name": member_name,
        "cause": cause,
        "since_ms": since_ms,
        "last_ms": last_ms
    })
}

fn call_failure(failure: &PluginCallFailure) -> Value {
    let PluginCallFailure { kind, text, since_ms, last_ms, count, is_ongoing, member_id, member_name } = failure;
    json!({
        "id": format!("{member_id:x}"), "name": member_name, "kind": kind, "text": text,
        "since_ms": since_ms, "last_ms": last_ms, "count": count, "is_ongoing": is_ongoing,
    })
}

fn limits(limits: Option<PluginLimits>) -> Value {
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    json!({ "fuel": fuel, "memory_bytes": memory_bytes, "deadline_ms": deadline_ms })
}

fn change(change: &PluginChange) -> Value {
    let PluginChange { change, revision, user, remote, at_ms } = change;
    json!({ "change": change, "revision": revision, "user": user, "remote": remote, "at_ms": at_ms })
}

/// Returns the author of a change: the user, or the address of an anonymous caller.
pub(super) fn author(change: &PluginChange) -> &str {
    match change.user.as_str() {
        "" => change.remote.rsplit_once(':').map_or(change.remote.as_str(), |(address, _)| address),
        user => user,
    }
}

fn status(status: &PluginStanding) -> Value {
    json!({
        "health": health_text(status),
        "failures": status.failures,
        "call_failures": status.call_failures.iter().map(call_failure).collect::<Vec<_>>(),
        "warnings": status.warnings,
        "notices": status.notices.iter().flat_map(|raised| &raised.notices).map(notice_json).collect::<Vec<_>>(),
        "backup_loss": status.backup_loss,
        "kinds": status.kinds,
        "version": status.version,
        "description": status.description,
        "kv_read_asked": keys(&status.kv_read_asked),
        "limits": limits(status.limits),
    })
}

fn revision(revision: &PluginRevision) -> Value {
    let ack = |ack: &PluginAck| {
        json!({
            "id": format!("{:x}", ack.member_id),
            "ready": ack.failure.is_empty(),
            "failure": ack.failure,
            "unusable": ack.unusable,
        })
    };
    json!({
        "revision": revision.number,
        "mode": mode_text(revision.mode()),
        "sha256": hex(&revision.sha256),
        "component_bytes": revision.component_bytes,
        "source": revision.source,
        "config": serde_json::from_str(&revision.config).unwrap_or_else(|_| Value::String(revision.config.clone())),
        "kv_read": keys(&revision.kv_read),
        "outside": grants::json(revision.outside.as_ref().unwrap_or(&PluginOutside::default())),
        "limits": limits(revision.limits),
        "identity": hex(&revision.identity),
        "signature": hex(&revision.signature),
        "acks": revision.acks.iter().map(ack).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_its_author() {
        let mut change = PluginChange { remote: "[::1]:4711".to_owned(), ..PluginChange::default() };
        assert_eq!(author(&change), "[::1]");
        change.user = "ann".to_owned();
        assert_eq!(author(&change), "ann");
    }
}
