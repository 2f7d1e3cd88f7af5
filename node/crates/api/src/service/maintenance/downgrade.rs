//! Maintenance.Downgrade: validates, enables or cancels a downgrade to the previous cluster version.

use std::sync::Arc;

use kuorum_proto::etcdserverpb::downgrade_request::DowngradeAction;
use kuorum_proto::etcdserverpb::{DowngradeRequest, DowngradeResponse};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::{EtcdVersion, VersionChange};
use kuorum_state::refusal::Refusal;

use crate::service::caller::Caller;
use crate::service::{Node, Result, authorization};

pub(crate) async fn downgrade(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: DowngradeRequest,
) -> Result<DowngradeResponse> {
    let action = DowngradeAction::try_from(request.action).map_err(|_| Refusal::UnknownMethod)?;
    let change = match action {
        DowngradeAction::Validate | DowngradeAction::Enable => {
            let target = EtcdVersion::parse(&request.version)?;
            authorization::confirm_root(&node, &caller).await?;
            node.members.versions().check_downgrade(target)?;
            (action == DowngradeAction::Enable).then_some(VersionChange::Downgrade(Some(target)))
        }
        DowngradeAction::Cancel => {
            authorization::confirm_root(&node, &caller).await?;
            // As in etcd, it is no error that there is nothing to cancel.
            node.members.versions().target.map(|_| VersionChange::Downgrade(None))
        }
    };
    if let Some(change) = change {
        node.consensus.propose(Admitter::version(change)).await?;
    }
    Ok(DowngradeResponse { header: Some(node.header()), version: node.members.versions().cluster.short() })
}
