//! The RPCs `Preflight` and `TryUpload`: what a revision would do if it were enforced.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_external::TEST_ID_PREFIX;
use kuorum_plugin_host::{PluginFailure, PluginScope, PolicyKind, PreparedPlugin, TriedTarget};
use kuorum_policy::jobs::preflight::Preflight;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginLoad, PluginLoadRequest, PluginRevision, PluginTrialPlan, PluginTrialRequest, PluginTrialResponse,
};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plugins::PluginChangeError;
use tokio::time::timeout;

use super::{checked_load, find_plugin};
use crate::service::caller::Caller;
use crate::service::thread_pool::JobOwner;
use crate::service::{Node, Result, authorization, backup, plugin_health};

/// After this time a schedule is tried with the last listing of the target.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a backup target has for its test backup. The command line waits a minute for a preflight check.
const TARGET_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginTrialRequest,
) -> Result<PluginTrialResponse> {
    let PluginTrialRequest { name, revision } = request;
    authorization::confirm_root(&node, &caller).await?;
    let Plugin { current, candidate, previous, .. } = find_plugin(&node, &name)?;
    let found = [&current, &candidate, &previous].into_iter().flatten().find(|found| found.number == revision);
    let found = found.ok_or(PluginChangeError::NoRevision { name, revision })?;
    let mut response = match node.loaded_plugins.prepared(&found.identity) {
        Some(prepared) => try_prepared(&node, &caller, prepared).await?,
        None => {
            let warnings = vec![
                "the preflight check was skipped, because the member that answered has not prepared the plugin"
                    .to_owned(),
            ];
            PluginTrialResponse { warnings, ..PluginTrialResponse::default() }
        }
    };
    if let Some(scope) = node.loaded_plugins.scope(&found.identity) {
        check_kinds(&node, current.as_ref(), &kinds_of(&scope), &mut response);
    }
    Ok(response)
}

/// Tries a revision that the cluster does not have.
pub(super) async fn run_unloaded(
    node: &Arc<Node>,
    caller: &Caller,
    content: PluginLoadRequest,
    component: Option<Bytes>,
) -> Result<PluginTrialResponse> {
    let (load, component) = checked_load(node, caller, content, component).await?;
    let PluginLoad { name, sha256, config, kv_read, limits, signature, source, outside } = load;
    let revision = PluginRevision { sha256, config, kv_read, limits, signature, source, outside, ..Default::default() };
    let current = node.plugins.get(&name).and_then(|plugin| plugin.current);
    let prepared = node.loaded_plugins.unloaded().prepare(name, revision, component).await?;
    let kinds = prepared.kinds().to_vec();
    let mut response = try_prepared(node, caller, prepared).await?;
    check_kinds(node, current.as_ref(), &kinds, &mut response);
    Ok(response)
}

async fn try_prepared(node: &Arc<Node>, caller: &Caller, prepared: PreparedPlugin) -> Result<PluginTrialResponse> {
    let unposted = prepared.receivers().next().and(node.members.level().require(Feature::Notices).err());
    if prepared.kinds().contains(&PolicyKind::BackupSchedule) {
        backup::refresh(node, LIST_TIMEOUT).await;
    }
    let preflight =
        Preflight::of(node.job_context(), node, prepared.clone(), node.backups.handle.status().backups).await;
    let leases = node.leases.clone();
    let mut response = node.pools.long.run(JobOwner::of(node, caller), move || preflight.run(&leases)).await?;
    response.warnings.extend(unposted.map(|refusal| refusal.to_string()));
    if prepared.kinds().contains(&PolicyKind::BackupTarget) {
        try_target(node, caller, prepared, &mut response).await?;
    }
    if response.existing_keys.as_ref().is_some_and(|keys| keys.matched > 0) {
        // As for any read, the permission must hold until its end.
        authorization::confirm_root(node, caller).await?;
    }
    Ok(response)
}

/// A target that fails is refused only if it would replace another.
async fn try_target(
    node: &Arc<Node>,
    caller: &Caller,
    target: PreparedPlugin,
    response: &mut PluginTrialResponse,
) -> Result<()> {
    let tried = node
        .pools
        .long
        .run(JobOwner::of(node, caller), move || target.try_target(rand::random()).map_err(|error| error.to_string()));
    let late = || {
        let seconds = TARGET_TIMEOUT.as_secs();
        Ok(Err(format!(
            "it has not stored a test backup within {seconds} s; one named {TEST_ID_PREFIX}-* may stay there"
        )))
    };
    match timeout(TARGET_TIMEOUT, tried).await.unwrap_or_else(|_| late())? {
        Ok(TriedTarget { location, backups, undeleted }) => {
            let mut text = "take over the backups: it has stored, listed and read a test backup".to_owned();
            if backups > 0 {
                text += &format!("; the retention in force would apply to the backups that it has, {backups} in all");
            }
            let kind = PolicyKind::BackupTarget.as_str().to_owned();
            response.plans.push(PluginTrialPlan { kind, text, ..PluginTrialPlan::default() });
            let stays = |failure: PluginFailure| format!("its test backup {location} stays: {}", failure.reason());
            response.warnings.extend(undeleted.map(stays));
        }
        Err(problem) if has_target(node).await => response.objections.push(problem),
        Err(problem) => response.warnings.push(problem),
    }
    Ok(())
}

async fn has_target(node: &Arc<Node>) -> bool {
    !node.backups.target.directory.is_empty()
        || node.loaded_plugins.table().decider(PolicyKind::BackupTarget).is_some()
        || plugin_health::ask_members(node).await.iter().any(|health| health.succeeded_ms > 0)
}

fn kinds_of(scope: &PluginScope) -> Vec<PolicyKind> {
    PolicyKind::ALL.into_iter().filter(|kind| scope.declares(*kind)).collect()
}

fn check_kinds(node: &Node, current: Option<&PluginRevision>, new: &[PolicyKind], response: &mut PluginTrialResponse) {
    let old = current.and_then(|current| node.loaded_plugins.scope(&current.identity)).map(|scope| kinds_of(&scope));
    if let Some(old) = old.filter(|old| old != new) {
        let [old, new] = [&old, new].map(|kinds| Vec::from_iter(kinds.iter().map(|kind| kind.as_str())).join(" and "));
        response
            .objections
            .push(format!("its kind changes from {old} to {new}; a different policy needs a name of its own"));
        response.may_load = false;
    }
}
