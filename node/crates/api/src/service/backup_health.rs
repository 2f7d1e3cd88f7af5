//! Adds failed and lost backups to the status of the backup plugins. Any member may take the backups, so all are asked.

use std::sync::Arc;
use std::time::Duration;

use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{BackupHealthRequest, BackupHealthResponse, PluginBackupFailure, PluginStanding};
use kuorum_state::cluster::Feature;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::peer_rpc::{PeerMethod, call_member};
use super::{Node, Result};

/// A member that does not answer within this time is left out.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn add_failures(node: &Arc<Node>, mut standings: Vec<PluginStanding>) -> Vec<PluginStanding> {
    let table = node.loaded_plugins.table();
    let deciders = [PolicyKind::BackupTarget, PolicyKind::BackupSchedule].map(|kind| table.decider(kind));
    let decides = |standing: &PluginStanding| {
        deciders.iter().flatten().any(|plugin| plugin.name == standing.name && plugin.revision == standing.revision)
    };
    if standings.iter().any(decides) {
        let answers = ask_members(node).await;
        for standing in standings.iter_mut().filter(|standing| decides(standing)) {
            standing.backup_failures = failures(&answers, &standing.name);
            standing.backup_loss = answers.iter().map(|health| health.loss.clone()).max().unwrap_or_default();
        }
    }
    standings
}

async fn ask_members(node: &Arc<Node>) -> Vec<BackupHealthResponse> {
    let asks_others = node.members.level().require(Feature::BackupHealth).is_ok();
    let mut calls = JoinSet::new();
    for member in
        node.members.list().into_iter().filter(|member| asks_others || member.id == node.header_fields.member_id)
    {
        let node = Arc::clone(node);
        calls.spawn(async move {
            let health = call_member(&node, member.id, PeerMethod::BackupHealth, &BackupHealthRequest {}, health_local);
            let mut health = timeout(HEALTH_TIMEOUT, health).await.ok()?.ok()?;
            if let Some(failure) = &mut health.failure {
                (failure.member_id, failure.member_name) = (member.id.0, member.name);
            }
            Some(health)
        });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

/// The failures that no member has followed with a backup, the earliest first.
fn failures(answers: &[BackupHealthResponse], plugin: &str) -> Vec<PluginBackupFailure> {
    let succeeded_ms = answers.iter().map(|health| health.succeeded_ms).max().unwrap_or(0);
    let mut failures: Vec<_> = answers.iter().filter_map(|health| health.failure.clone()).collect();
    failures.retain(|failure| failure.plugin == plugin && failure.last_ms >= succeeded_ms);
    failures.sort_by_key(|failure| failure.since_ms);
    failures
}

pub(super) async fn health_local(node: &Node, _: &BackupHealthRequest) -> Result<BackupHealthResponse> {
    Ok(node.backups.health())
}
