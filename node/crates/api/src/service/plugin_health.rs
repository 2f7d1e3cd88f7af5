//! Adds what the other members know to the status of plugins: failed calls, notices, and failed and lost backups.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kuorum_base::clock::{date, now_ms, unix_ms};
use kuorum_plugin_host::{PREPARATION, PolicyKind};
use kuorum_proto::kuorum::v1::{
    BackupHealthRequest, BackupHealthResponse, PluginBackupFailure, PluginHistory, PluginStanding,
};
use kuorum_state::cluster::Feature;
use kuorum_state::cluster::MemberId;
use tokio::time::timeout;

use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::{Node, Result};

/// A member that does not answer within this time is left out.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::BackupHealth, |node, request| Box::pin(health_local(node, request)));
}

pub(super) async fn add_failures(node: &Arc<Node>, mut statuses: Vec<PluginStanding>) -> Vec<PluginStanding> {
    let table = node.loaded_plugins.table();
    let deciders = [PolicyKind::BackupTarget, PolicyKind::BackupSchedule].map(|kind| table.decider(kind));
    let decides = |status: &PluginStanding| {
        deciders.iter().flatten().any(|plugin| plugin.name == status.name && plugin.revision == status.revision)
    };
    if PolicyKind::ALL.into_iter().all(|kind| table.of(kind).is_empty()) {
        return statuses;
    }
    let answers = ask_members(node).await;
    for status in &mut statuses {
        if decides(status) {
            status.backup_failures = failures(&answers, &status.name);
            status.backup_loss = answers.iter().map(|health| health.loss.clone()).max().unwrap_or_default();
        }
        merge(status, &answers);
    }
    statuses
}

/// A sentence on why the enforced quota plugin fails. Empty if it does not.
pub(super) async fn quota_failure(node: &Arc<Node>) -> String {
    let Some(decider) = node.loaded_plugins.table().decider(PolicyKind::Quota).cloned() else { return String::new() };
    let mut status =
        PluginStanding { name: decider.name.clone(), revision: decider.revision, ..PluginStanding::default() };
    merge(&mut status, &ask_members(node).await);
    let kinds = [PolicyKind::Quota.as_str(), PREPARATION];
    let failure =
        status.call_failures.iter().find(|failure| failure.is_ongoing && kinds.contains(&failure.kind.as_str()));
    failure
        .map(|failure| format!("{} fails, so its last decision stays: {}", decider.name, failure.text))
        .unwrap_or_default()
}

/// The answers include that of this member.
fn merge(status: &mut PluginStanding, answers: &[BackupHealthResponse]) {
    let all = answers.iter().flat_map(|health| &health.standings);
    let same = Vec::from_iter(all.filter(|other| other.name == status.name && other.revision == status.revision));
    status.call_failures = same.iter().flat_map(|other| other.call_failures.clone()).collect();
    status.call_failures.sort_by_key(|failure| Reverse((failure.is_ongoing, failure.last_ms)));
    status.notices = same.iter().flat_map(|other| other.notices.clone()).collect();
    status
        .notices
        .sort_by_key(|raised| (raised.kind.clone(), Reverse((raised.newest_backup_ms, raised.notices.len()))));
    status.notices.dedup_by(|one, other| one.kind == other.kind);
    for warning in same.iter().flat_map(|other| &other.warnings) {
        if !status.warnings.contains(warning) {
            status.warnings.push(warning.clone());
        }
    }
}

/// The answers are in the order of the members.
pub(super) async fn ask_members(node: &Arc<Node>) -> Vec<BackupHealthResponse> {
    let mut calls = Vec::new();
    for member in node.members.list() {
        calls.push(async move {
            let mut health = ask_member(node, member.id, &BackupHealthRequest::default()).await?;
            for failure in health.standings.iter_mut().flat_map(|status| &mut status.call_failures) {
                (failure.member_id, failure.member_name) = (member.id.0, member.name.clone());
            }
            if let Some(failure) = &mut health.failure {
                (failure.member_id, failure.member_name) = (member.id.0, member.name);
            }
            Some(health)
        });
    }
    join_all(calls).await.into_iter().flatten().collect()
}

/// `None` if the member does not answer, or the feature level is too low to ask it.
pub(super) async fn ask_member(
    node: &Arc<Node>,
    member: MemberId,
    request: &BackupHealthRequest,
) -> Option<BackupHealthResponse> {
    if member != node.header_fields.member_id {
        node.members.level().require(Feature::BackupHealth).ok()?;
    }
    timeout(HEALTH_TIMEOUT, call_member(node, member, PeerMethod::BackupHealth, request, health_local)).await.ok()?.ok()
}

/// The failures that no member has followed with a backup, the earliest first.
fn failures(answers: &[BackupHealthResponse], plugin: &str) -> Vec<PluginBackupFailure> {
    let succeeded_ms = answers.iter().map(|health| health.succeeded_ms).max().unwrap_or(0);
    let mut failures: Vec<_> = answers.iter().filter_map(|health| health.failure.clone()).collect();
    failures.retain(|failure| failure.plugin == plugin && failure.last_ms >= succeeded_ms);
    failures.sort_by_key(|failure| failure.since_ms);
    failures
}

async fn health_local(node: &Node, request: &BackupHealthRequest) -> Result<BackupHealthResponse> {
    let mut statuses = node.loaded_plugins.statuses(&node.plugins.list());
    statuses
        .retain(|status| !status.call_failures.is_empty() || !status.warnings.is_empty() || !status.notices.is_empty());
    let work = Some(node.backups.handle.work(node.header_fields.member_id.0));
    let history = (request.history_ms > 0).then(|| own_history(node, request));
    Ok(BackupHealthResponse { standings: statuses, work, history, ..node.backups.handle.health() })
}

fn own_history(node: &Node, request: &BackupHealthRequest) -> PluginHistory {
    let since_ms = unix_ms().saturating_sub(request.history_ms);
    let lines_max = Some(request.history_lines_max as usize).filter(|lines| *lines > 0);
    let mut history =
        node.loaded_plugins.broadcaster().history().since(&request.history_of, since_ms.cast_signed(), lines_max);
    let started_ms = unix_ms().saturating_sub(now_ms(node.started));
    let first_change = node.plugins.get(&request.history_of).and_then(|plugin| Some(plugin.changes.first()?.at_ms));
    if since_ms.max(first_change.unwrap_or(0)) < started_ms {
        history.gaps.push(format!("has no lines from before its start at {}", date::text(started_ms)));
    }
    history
}
