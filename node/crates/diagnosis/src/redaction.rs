//! Removes from the members' reports what only root may see, before the diagnosis quotes them in its problems.
//!
//! Hidden are keys, the names of users, the backup target with its credentials, the secrets in URLs, and every text
//! that may quote one of these, a value or a plugin's configuration. The figures stay, and so do addresses, the names
//! of members and plugins, and the paths of a member's data and certificates. The diagnosis finds the same problems.
//!
//! The serving member does this to all reports, so it also covers those of older members. The patterns below list all
//! fields, so that a new field does not compile until somebody has decided whether it stays.

use kuorum_base::error_text::NO_PLAN;
use kuorum_base::url_secrets;
use kuorum_plugin_host::public_failure;
use kuorum_policy::jobs::backup_plan::is_schedule_failure;
use kuorum_proto::kuorum::v1::{
    BackupReport, BackupTarget, CallerName, ClusterEvent, LaggingWatcher, MemberReport, MemberStatus, PluginStanding,
};
use serde_json::Value;

use crate::assessment::Observation;
use crate::sentences::PluginChangeText;
use crate::state_json::state_of;

/// Replaces a text, and so keeps the problem that the text stands for.
const HIDDEN: &str = "only root sees the details";
/// The kinds of events whose texts are known. A later build may have others.
const EVENT_KINDS: [&str; 8] = ["election", "restart", "alarm", "repair", "compaction", "member", "policy", "problem"];

/// Prepares an observation for a caller who has the monitoring role, and is not root.
pub fn redact(observation: &mut Observation) {
    let Observation {
        members,
        quota_warning,
        now_ms: _,
        cluster_id: _,
        member_id: _,
        leader: _,
        committed: _,
        alarms: _,
        policies: _,
        switched_off: _,
        history: _,
        endpoint: _,
    } = observation;

    if let Some(reason) = quota_warning {
        HIDDEN.clone_into(reason);
    }
    let mut targets = TargetAliases::default();
    for member in members {
        redact_member(member, &mut targets);
    }
}

fn redact_member(member: &mut MemberStatus, targets: &mut TargetAliases) {
    let public_state = public_state_json(member).unwrap_or_default();
    let MemberStatus {
        client_urls,
        report,
        peer_urls,
        state_json,
        id: _,
        name: _,
        is_learner: _,
        is_reachable: _,
        version: _,
        commit: _,
        level: _,
        level_max: _,
        lag: _,
        is_leader: _,
        has_reports: _,
        seen_ms: _,
        last_load: _,
        runs_etcd: _,
        is_standby: _,
        standby_lag_ms: _,
        leader_priority: _,
        hour_load: _,
    } = member;

    *state_json = public_state;
    client_urls.iter_mut().chain(peer_urls).for_each(hide_url_secrets);
    if let Some(report) = report {
        redact_report(report, targets);
    }
}

/// Returns the state that the member gives to callers without a login. `None` if this build can't read the state.
fn public_state_json(member: &MemberStatus) -> Option<String> {
    let mut state = state_of(member)?.without_findings();
    state.hide_backup_target();

    let mut json = serde_json::to_value(state).ok()?;
    hide_url_secrets_in(&mut json);
    Some(json.to_string())
}

fn redact_report(report: &mut MemberReport, targets: &mut TargetAliases) {
    let MemberReport {
        standings,
        backups,
        corruption,
        slowest_watcher,
        rebuild_flags,
        events,
        state_json,
        log_fingerprint,
        blocked_peers,
        replaced_policies,
        reload_failures,
        leader: _,
        term: _,
        committed: _,
        applied: _,
        revision: _,
        keys: _,
        db_bytes: _,
        in_use_bytes: _,
        quota_bytes: _,
        disk_free_bytes: _,
        is_disk_full: _,
        is_defragmenting: _,
        uptime_ms: _,
        fsync_p99_us: _,
        certificates: _,
        load: _,
        serves_reads: _,
        refusing_plugins: _,
        wal_wait_ms: _,
        flush_wait_ms: _,
        is_wal_blocked: _,
        disk_lacking_bytes: _,
        history_bytes: _,
        compacted_revision: _,
        auto_compaction: _,
        watch_lag_ms: _,
        is_stopping: _,
        is_leaving: _,
        connected: _,
        unconnected: _,
        applied_revision: _,
        is_preparing_guard: _,
        skips_fsync: _,
        has_backup_tail: _,
        copies: _,
        history_held_for: _,
        applied_when_asked: _,
        compaction_override: _,
        connections: _,
        cores: _,
        memory_limit_bytes: _,
        peer_latencies: _,
        refused_handshakes: _,
        is_clock_distrusted: _,
    } = report;

    // These two belong to the peer RPC.
    state_json.clear();
    log_fingerprint.clear();

    hide(corruption);
    reload_failures.iter_mut().for_each(hide);
    rebuild_flags.iter_mut().for_each(hide_url_secrets);
    for peer in blocked_peers {
        hide_url_secrets(&mut peer.error);
    }
    for policy in replaced_policies {
        // It is a digest of the plugin's configuration.
        policy.identity.clear();
    }

    events.retain(|event| EVENT_KINDS.contains(&event.kind.as_str()));
    events.iter_mut().for_each(redact_event);
    standings.iter_mut().for_each(redact_plugin);
    if let Some(watcher) = slowest_watcher {
        redact_watcher(watcher);
    }
    if let Some(backups) = backups {
        redact_backups(backups, targets);
    }
}

fn redact_event(event: &mut ClusterEvent) {
    if let Some(change) = PluginChangeText::parse(&event.text) {
        event.text = PluginChangeText { caller: "", ..change }.to_string();
    }
    hide_url_secrets(&mut event.text);
}

/// Keeps the plugin's health. All of its texts come from its source, its configuration or what it has read.
fn redact_plugin(plugin: &mut PluginStanding) {
    for failure in &mut plugin.call_failures {
        failure.text = public_failure(&plugin.name, &failure.text);
    }
    plugin.warnings.iter_mut().for_each(hide);

    let PluginStanding { name, revision, health, failures, kinds, call_failures, warnings, .. } =
        std::mem::take(plugin);
    *plugin = PluginStanding {
        name,
        revision,
        health,
        failures,
        kinds,
        call_failures,
        warnings,
        ..PluginStanding::default()
    };
}

/// Keeps the client's address, which says what to restart.
fn redact_watcher(watcher: &mut LaggingWatcher) {
    let LaggingWatcher { caller, key, port: _, member: _, is_range: _, revisions: _, lag_ms: _, is_stalled: _ } =
        watcher;

    key.clear();
    *caller = caller.take().map(|CallerName { address, .. }| CallerName { address, ..CallerName::default() });
}

fn redact_backups(report: &mut BackupReport, targets: &mut TargetAliases) {
    let BackupReport {
        trouble,
        loss,
        earlier_history,
        tail_trouble,
        target,
        delete_refusal,
        download_failure,
        credentials,
        unmarked_target,
        last: _,
        last_verified: _,
        gaps: _,
        held: _,
        lacks_recipients: _,
        recipients: _,
        unsaved_age_ms: _,
        unsaved_age_limit_ms: _,
        corrupt: _,
        shared_as: _,
        keys_trouble: _,
        saved_index: _,
        later_writes: _,
        read_ms: _,
        is_unreadable: _,
        catalog: _,
        is_in_data_dir: _,
        mass_deletion: _,
        listing_age_ms: _,
        loss_age_ms: _,
        target_warnings,
    } = report;

    if is_schedule_failure(trouble) {
        *trouble = format!("the plugin {NO_PLAN}");
    } else {
        hide(trouble);
    }
    // A target's errors may have its URL, and the answers of its server.
    for text in [loss, tail_trouble, delete_refusal, download_failure, unmarked_target] {
        hide(text);
    }
    target_warnings.iter_mut().for_each(hide);
    credentials.clear();

    let earlier_target = earlier_history.as_mut().and_then(|earlier| earlier.target.as_mut());
    for BackupTarget { directory, overridden, plugin: _, is_encrypted: _, flag: _ } in
        target.iter_mut().chain(earlier_target)
    {
        targets.replace(directory);
        targets.replace(overridden);
    }
}

/// The places of backups seen so far. Equal places get equal aliases, since the diagnosis compares them.
#[derive(Default)]
struct TargetAliases(Vec<String>);

impl TargetAliases {
    fn replace(&mut self, place: &mut String) {
        if place.is_empty() {
            return;
        }
        if !self.0.contains(place) {
            self.0.push(place.clone());
        }
        let earlier_count = self.0.iter().take_while(|known| *known != place).count();
        *place = format!("<hidden target {}>", earlier_count + 1);
    }
}

/// Replaces a text, unless it is empty and so says that all is well.
fn hide(text: &mut String) {
    if !text.is_empty() {
        HIDDEN.clone_into(text);
    }
}

fn hide_url_secrets(text: &mut String) {
    *text = url_secrets::redacted(text).into_owned();
}

fn hide_url_secrets_in(json: &mut Value) {
    match json {
        Value::String(text) => hide_url_secrets(text),
        Value::Array(items) => items.iter_mut().for_each(hide_url_secrets_in),
        Value::Object(fields) => fields.values_mut().for_each(hide_url_secrets_in),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::{
        BackupEnd, BackupReach, BackupSource, Coverage, MemberState, Phase, SetAsideCopy,
    };
    use kuorum_proto::kuorum::v1::{
        BlockedPeer, ClusterStatusResponse, EarlierHistory, PluginBackupFailure, PluginCallFailure, PluginHealth,
        PluginMode, PluginNotice, PolicyStatus, RaisedNotices,
    };
    use kuorum_state::cluster::{ClusterId, MemberId};

    use super::*;
    use crate::assess;

    const SECRET: &str = "CANARY";
    const URL: &str = "https://me:CANARY@host:2380";

    fn secret() -> String {
        SECRET.to_owned()
    }

    fn plugin() -> PluginStanding {
        let text = format!("Error: {SECRET}, at check (guard.js:8:1)");
        let notice = PluginNotice { name: secret(), text: secret(), ..Default::default() };
        PluginStanding {
            name: "guard".to_owned(),
            health: PluginHealth::Ok.into(),
            description: secret(),
            kv_read_asked: vec![SECRET.into()],
            backup_failures: vec![PluginBackupFailure { cause: secret(), ..Default::default() }],
            backup_loss: secret(),
            call_failures: vec![PluginCallFailure { text, is_ongoing: true, ..Default::default() }],
            warnings: vec![secret()],
            notices: vec![RaisedNotices { notices: vec![notice], ..Default::default() }],
            ..Default::default()
        }
    }

    /// The first member has a target of its own, and a schedule that fails.
    fn backups(id: u64) -> BackupReport {
        let directory = format!("/{SECRET}/{}", id.min(2));
        let target = Some(BackupTarget { directory, overridden: secret(), ..Default::default() });
        BackupReport {
            trouble: if id == 1 { format!("{SECRET} {NO_PLAN}") } else { secret() },
            loss: secret(),
            tail_trouble: secret(),
            delete_refusal: secret(),
            download_failure: secret(),
            unmarked_target: secret(),
            target_warnings: vec![secret()],
            credentials: secret(),
            earlier_history: Some(EarlierHistory { target: target.clone(), is_proven: true, ..Default::default() }),
            target,
            ..Default::default()
        }
    }

    fn state() -> MemberState {
        let source = BackupSource::Directory(secret());
        let end = BackupEnd { revision: 1, index: 1, history: u64::MAX, source, is_encrypted: false };
        let coverage = Coverage::Unproved(secret());
        MemberState {
            phase: Phase::Running,
            peer_urls: vec![URL.to_owned()],
            backups: Some(BackupReach::Until(end)),
            set_aside: vec![SetAsideCopy { path: "/a".to_owned(), reason: secret(), revision: None, coverage }],
            ..MemberState::default()
        }
    }

    fn member(id: u64) -> MemberStatus {
        let event = |kind: &str, text| ClusterEvent { kind: kind.to_owned(), text, ..Default::default() };
        let caller = Some(CallerName { user: secret(), certificate: secret(), address: "10.0.0.1".to_owned() });
        let report = MemberReport {
            leader: 1,
            serves_reads: true,
            corruption: secret(),
            reload_failures: vec![secret()],
            rebuild_flags: vec![format!("--initial-advertise-peer-urls={URL}")],
            blocked_peers: vec![BlockedPeer { id: 2, error: format!("{URL}: refused") }],
            slowest_watcher: Some(LaggingWatcher { caller, key: SECRET.into(), lag_ms: 9_000, ..Default::default() }),
            standings: vec![plugin()],
            backups: Some(backups(id)),
            events: vec![
                event("policy", format!("the plugin guard: activate revision 2, by {SECRET}")),
                event("member", format!("the member 1 is now a voter at {URL}")),
                event("of-a-later-build", secret()),
            ],
            ..Default::default()
        };
        MemberStatus {
            id,
            name: format!("n{id}"),
            is_reachable: true,
            client_urls: vec![URL.to_owned()],
            peer_urls: vec![URL.to_owned()],
            state_json: state().to_json(),
            report: Some(report),
            ..Default::default()
        }
    }

    /// The status of a cluster that has the secret wherever one may be.
    fn check(prepare: fn(&mut Observation)) -> ClusterStatusResponse {
        let guard = PolicyStatus { name: "guard".to_owned(), mode: PluginMode::Enforce.into(), ..Default::default() };
        let mut observation = Observation {
            now_ms: 0,
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            leader: Some(MemberId(1)),
            committed: 0,
            members: [1, 2, 3].map(member).into(),
            alarms: Vec::new(),
            quota_warning: Some(secret()),
            policies: vec![guard],
            switched_off: Vec::new(),
            history: None,
            endpoint: String::new(),
        };
        prepare(&mut observation);
        assess(observation)
    }

    #[test]
    fn no_secret_is_left_in_the_status() {
        assert!(format!("{:?}", check(|_| {}).problems).contains(SECRET));

        let status = format!("{:#?}", check(redact));
        assert_eq!(status.lines().find(|line| line.contains(SECRET)), None);
        for kept in ["guard.js:8", "10.0.0.1", "A caller activated revision 2", "does not follow the backup schedule"] {
            assert!(status.contains(kept), "{kept} is missing in {status}");
        }
    }

    #[test]
    fn the_same_problems_are_found() {
        let findings = |status: ClusterStatusResponse| {
            Vec::from_iter(status.problems.into_iter().map(|problem| (problem.severity, problem.code, problem.member)))
        };
        assert_eq!(findings(check(redact)), findings(check(|_| {})));
        assert_eq!(crate::history_id(&check(redact)), Some(u64::MAX));
    }

    #[test]
    fn a_state_that_this_build_cannot_read_is_dropped() {
        let status = check(|observation| {
            observation.members[0].state_json = format!(r#"{{"phase": "{SECRET}"}}"#);
            redact(observation);
        });
        assert_eq!(status.members[0].state_json, "");
    }
}
