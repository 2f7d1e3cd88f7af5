//! The RPC `Trial`: what a revision would do if it were enforced.

use std::sync::Arc;
use std::time::Duration;

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::jobs::trial::Trial;
use kuorum_proto::kuorum::v1::{Plugin, PluginRevision, PluginTrialRequest, PluginTrialResponse};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plugins::PluginChangeError;

use super::find_plugin;
use crate::service::caller::Caller;
use crate::service::thread_pool::JobOwner;
use crate::service::{Node, Result, authorization, backup};

/// After this time a schedule is tried with the last listing of the target.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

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
        Some(prepared) => {
            let unposted = prepared.receivers().next().and(node.members.level().require(Feature::Notices).err());
            if prepared.kinds().contains(&PolicyKind::BackupSchedule) {
                backup::refresh(&node, LIST_TIMEOUT).await;
            }
            let trial = Trial::of(node.job_context(), &node, prepared, node.backups.handle.status().backups).await;
            let mut response = node.pools.long.run(JobOwner::of(&node, &caller), move || trial.run()).await?;
            response.warnings.extend(unposted.map(|refusal| refusal.to_string()));
            response
        }
        None => {
            let warnings =
                vec!["it could not be tried, since the member that was asked has not prepared it".to_owned()];
            PluginTrialResponse { warnings, ..PluginTrialResponse::default() }
        }
    };
    response.objections.extend(current.as_ref().and_then(|current| change_of_kind(&node, current, found)));
    Ok(response)
}

fn change_of_kind(node: &Node, current: &PluginRevision, new: &PluginRevision) -> Option<String> {
    let kinds = |revision: &PluginRevision| {
        let scope = node.loaded_plugins.scope(&revision.identity)?;
        Some(
            Vec::from_iter(PolicyKind::ALL.into_iter().filter(|kind| scope.declares(*kind)).map(PolicyKind::as_str))
                .join(" and "),
        )
    };
    let (old, new) = (kinds(current)?, kinds(new)?);
    (old != new).then(|| format!("its kind changes from {old} to {new}; a different policy needs a name of its own"))
}
