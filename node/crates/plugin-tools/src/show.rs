//! `list`, `inspect`: show the state of plugins.

use anyhow::{Context as _, Result};
use kuorum_base::clock::date;
use kuorum_base::hex;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat, member_label, mode_text};
use kuorum_policy_file::effects::InForce;
use kuorum_policy_file::plan::ClusterState;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginBackupFailure, PluginCallFailure, PluginChange, PluginHealth, PluginInspectRequest,
    PluginInspectResponse, PluginLimits, PluginListRequest, PluginMember, PluginMode, PluginRevision, PluginStanding,
    QuotaAlarm, StoredPluginState,
};
use kuorum_state::policy::plugins::revisions_of;
use serde_json::json;

use super::{grants, tail, view};
use crate::quota_decision::{decision_json, decision_text};

/// Digits of a hash in a table.
const HASH_SHOWN_DIGITS: usize = 12;
/// The plans, the verdicts and the log lines of each member that `inspect` shows.
const HISTORY_LINES_MAX: u32 = 3;

pub(super) async fn list(connection: &mut MemberConnection, output: OutputFormat) -> Result<()> {
    let response =
        connection.read(async |client, serializable| client.list(PluginListRequest { serializable }).await).await?;
    match output {
        OutputFormat::Json => output::json(&json!({
            "policy_epoch": response.policy_epoch,
            "plugins": response.plugins.iter().map(
                |plugin| view::plugin(plugin, &response.standings)
            ).collect::<Vec<_>>(),
            "decision": response.decision.as_ref().map(decision_json),
        })),
        OutputFormat::Table => {
            let rows = response.plugins.iter().map(|plugin| row(plugin, &response.standings));
            output::headed_table(&["NAME", "CURRENT", "CANDIDATE", "PREVIOUS", "HEALTH", "LAST CHANGE"], rows);
            output::line(&format!("policy epoch {}", response.policy_epoch));
            for (name, revision) in response
                .plugins
                .iter()
                .flat_map(revisions_of)
                .filter(|(_, revision)| revision.mode() != PluginMode::Off)
            {
                if let Some(failure) = output::status_of(&response.standings, name, revision.number)
                    .and_then(|status| status.call_failures.first())
                {
                    output::line(&format!(
                        "last failure of {name}, revision {}: {}",
                        revision.number,
                        call_failure_text(failure)
                    ));
                }
            }
            if let Some(decision) = response.decision.filter(|decision| decision.alarm() != QuotaAlarm::None) {
                output::line(&decision_text(&decision));
            }
            show_overruled(&ClusterState {
                plugins: response.plugins,
                standings: response.standings,
                ..ClusterState::default()
            });
        }
    }
    Ok(())
}

/// Names the enforced plugins that do not decide.
fn show_overruled(state: &ClusterState) {
    let in_force = InForce::of(state);
    for name in in_force.0.keys() {
        for (kind, decider) in in_force.overruling(name) {
            output::line(&format!("{name} has no effect as a {} plugin, since {decider} decides", kind.as_str()));
        }
    }
}

/// Returns a row of the table. The health is that of the current revision, or else of the candidate, on the member that
/// responded. It also says how many members could not prepare that revision.
fn row(plugin: &Plugin, statuses: &[PluginStanding]) -> Vec<String> {
    let with_mode = |revision: &Option<PluginRevision>| {
        let shown = revision.as_ref().map(|revision| format!("{} {}", revision.number, mode_text(revision.mode())));
        shown.unwrap_or_else(|| "-".to_owned())
    };
    let previous = plugin.previous.as_ref().map_or_else(|| "-".to_owned(), |revision| revision.number.to_string());
    let shown = plugin.current.as_ref().or(plugin.candidate.as_ref());
    let status = shown.and_then(|revision| output::status_of(statuses, &plugin.name, revision.number));
    let mut health = status.map_or_else(|| "-".to_owned(), health_text);
    let failed = shown.map_or(0, |revision| revision.acks.iter().filter(|ack| !ack.failure.is_empty()).count());
    if failed > 0 {
        health.push_str(&format!(", failed on {failed}"));
    }
    let changed = plugin.changes.last().map_or_else(
        || "-".to_owned(),
        |last| format!("{} by {}, {}", last.change, view::author(last), date::text(last.at_ms)),
    );
    vec![plugin.name.clone(), with_mode(&plugin.current), with_mode(&plugin.candidate), previous, health, changed]
}

/// Returns a revision's health, with the earliest failure of its backups.
fn health_text(status: &PluginStanding) -> String {
    let here = view::health_text(status);
    let loss = (!status.backup_loss.is_empty()).then(|| "backups lost (see `kuorum backup list`)".to_owned());
    let problems = status.backup_failures.first().map(backup_failure_text).into_iter().chain(loss);
    match problems.reduce(|failure, loss| format!("{failure}, {loss}")) {
        None => here.to_owned(),
        Some(failure) if status.health() == PluginHealth::Ok => failure,
        Some(failure) => format!("{here}, {failure}"),
    }
}

fn call_failure_text(failure: &PluginCallFailure) -> String {
    let PluginCallFailure { kind, text, last_ms, count, member_id, member_name, .. } = failure;
    let state = if failure.is_ongoing { format!("{count} in a row") } else { "over".to_owned() };
    format!("{text} ({kind} on {}, {}, {state})", member_label(*member_id, member_name, false), date::text(*last_ms))
}

fn backup_failure_text(failure: &PluginBackupFailure) -> String {
    let PluginBackupFailure { plugin, member_id, member_name, cause, since_ms, .. } = failure;
    let cause = cause.strip_prefix(&format!("{plugin}: ")).unwrap_or(cause);
    format!(
        "backups failing since {} on {}: {cause}",
        date::text(*since_ms),
        member_label(*member_id, member_name, false)
    )
}

pub(super) async fn inspect(connection: &mut MemberConnection, output: OutputFormat, name: &str) -> Result<()> {
    let request = |serializable| PluginInspectRequest {
        name: name.to_owned(),
        serializable,
        history_ms: u64::MAX,
        history_lines_max: HISTORY_LINES_MAX,
    };
    let response = connection.read(async |client, serializable| client.inspect(request(serializable)).await).await?;
    let PluginInspectResponse { policy_epoch, plugin, members, standings: statuses, member_id, decision, history } =
        response;
    let history = tail::history_of(history);
    let plugin = plugin.context("the member's response has no plugin")?;
    if output == OutputFormat::Json {
        let member = |member: &PluginMember| {
            json!({
                "id": format!("{:x}", member.id),
                "name": member.name,
                "is_learner": member.is_learner
            })
        };
        output::json(&json!({
            "policy_epoch": policy_epoch,
            "plugin": view::plugin(&plugin, &statuses),
            "members": members.iter().map(member).collect::<Vec<_>>(),
            "asked_member": format!("{member_id:x}"),
            "history": history.lines.iter().map(tail::as_json).collect::<Vec<_>>(),
            "history_gaps": history.gaps,
            "decision": decision.as_ref().map(decision_json),
        }));
        return Ok(());
    }
    output::line(&format!("{} (policy epoch {policy_epoch})", plugin.name));
    let slots = [("current", &plugin.current), ("candidate", &plugin.candidate), ("previous", &plugin.previous)];
    for (label, revision) in slots {
        if let Some(revision) = revision {
            let status = output::status_of(&statuses, &plugin.name, revision.number);
            describe(label, revision, &members, status);
        }
    }
    for state in plugin.states.iter().filter(|state| !state.json.is_empty()) {
        let StoredPluginState { kind, json, revision, at_ms, .. } = state;
        output::line(&format!("{kind} state, from revision {revision} at {}: {json}", date::text(*at_ms)));
    }
    if let Some(off) = &plugin.switched_off {
        output::line(&format!("a restore has switched revision {} off, because {}", off.revision, off.reason));
    }
    if plugin.are_notices_paused {
        output::line("notices are paused after a restore: to resume them, activate the plugin again");
    }
    if let Some(decision) = decision {
        output::line(&decision_text(&decision));
    }
    if !history.lines.is_empty() {
        output::line("recent decisions and log lines, newest first; `tail --since` has more");
        history.lines.iter().rev().for_each(|line| output::line(&format!("  {}", tail::as_text(line))));
    }
    history.gaps.iter().for_each(|gap| output::line(&format!("note: {gap}")));
    if !plugin.changes.is_empty() {
        output::line("changes, newest first");
        output::table(plugin.changes.iter().rev().map(change_row).collect());
    }
    Ok(())
}

/// Returns whether a change without a revision number applies to all revisions. Loads and accepted losses do not.
///
/// The stored history has only the name of a change, such as "refused load", and no typed field for its kind.
fn applies_to_revisions(change: &PluginChange) -> bool {
    !change.change.ends_with("load") && !change.change.ends_with("loss")
}

fn change_row(change: &PluginChange) -> Vec<String> {
    let revision = match change.revision {
        0 if !applies_to_revisions(change) => String::new(),
        0 => "all revisions".to_owned(),
        revision => format!("revision {revision}"),
    };
    let by = match change.user.as_str() {
        "" => change.remote.clone(),
        user => format!("{user}, {}", change.remote),
    };
    vec![format!("  {}", date::text(change.at_ms)), format!("{} {revision}", change.change), by]
}

fn describe(label: &str, revision: &PluginRevision, members: &[PluginMember], status: Option<&PluginStanding>) {
    let short = |hash: &[u8]| hex(hash).chars().take(HASH_SHOWN_DIGITS).collect::<String>();
    let mut rows = vec![(format!("{label} revision {}", revision.number), mode_text(revision.mode()).to_owned())];
    let mut row = |label: &str, text: String| rows.push((format!("  {label}"), text));
    if let Some(status) = status.filter(|status| !status.kinds.is_empty()) {
        row("version", status.version.clone());
        row("description", status.description.clone());
        row("kinds", status.kinds.join(" "));
    }
    row("component", format!("{} ({} bytes)", short(&revision.sha256), revision.component_bytes));
    if !revision.source.is_empty() {
        row("source", revision.source.clone());
    }
    row("identity", short(&revision.identity));
    row("signature", if revision.signature.is_empty() { "none".to_owned() } else { short(&revision.signature) });
    row("configuration", revision.config.lines().map(str::trim).collect());
    row("may read", output::prefixes_text(&revision.kv_read));
    if let Some(status) = status.filter(|status| !status.kv_read_asked.is_empty()) {
        row("asks to read", output::prefixes_text(&status.kv_read_asked));
    }
    if let Some(granted) = &revision.outside {
        row("may reach", grants::text(granted));
    }
    row("limits", limits_text(revision, status));
    if let Some(status) = status {
        let failures = match status.failures {
            0 => String::new(),
            failures => format!(", {failures} failures in a row"),
        };
        row("health here", format!("{}{failures}", health_text(status)));
        status.backup_failures.iter().skip(1).for_each(|failure| row("", backup_failure_text(failure)));
        status.call_failures.iter().for_each(|failure| row("last failure", call_failure_text(failure)));
        status.warnings.iter().for_each(|warning| row("warning", warning.clone()));
        for notice in status.notices.iter().flat_map(|raised| &raised.notices) {
            row("notice", format!("{} ({}): {}", notice.name, notice.severity, notice.text));
        }
    }
    for member in members {
        let ack = revision.acks.iter().find(|ack| ack.member_id == member.id);
        let state = match ack {
            None => "has not answered".to_owned(),
            Some(ack) if !ack.failure.is_empty() => format!("failed: {}", ack.failure),
            Some(ack) if !ack.unusable.is_empty() => format!("ready, but: {}", ack.unusable),
            Some(_) => "ready".to_owned(),
        };
        row(&member_label(member.id, &member.name, member.is_learner), state);
    }
    output::table(rows.into_iter().map(|(label, text)| vec![label, text]).collect());
}

/// Returns the effective limits. If the member does not know them, those that the operator set.
fn limits_text(revision: &PluginRevision, status: Option<&PluginStanding>) -> String {
    let effective = status.and_then(|status| status.limits);
    let limits = effective.or(revision.limits).unwrap_or_default();
    let limit = |value: u64| if value == 0 { "default".to_owned() } else { value.to_string() };
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits;
    format!("fuel {}, memory {} bytes, deadline {} ms", limit(fuel), limit(memory_bytes), limit(deadline_ms))
}
