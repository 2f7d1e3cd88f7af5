//! Whether backups or a snapshot are of the cluster that they are compared with.

use anyhow::Result;
use kuorum_proto::etcdserverpb::MemberListRequest;
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;

use super::archive::Origin;
use super::cluster::Cluster;
use super::source::Source;

/// A sign that backups or a snapshot are not of the live cluster.
pub(super) struct OtherCluster {
    pub(super) warning: String,
    /// False for a snapshot, which names only its members. They may have been replaced since.
    pub(super) is_certain: bool,
}

pub(super) fn other_cluster(source: &Source<'_>, cluster: &Cluster) -> Result<Option<OtherCluster>> {
    let doubt = |warning: &str| Some(OtherCluster { warning: warning.to_owned(), is_certain: false });
    Ok(match source.origin() {
        None => None,
        Some(Origin::Cluster(id)) => (*id != cluster.id()).then(|| OtherCluster {
            warning: format!("the backups are of cluster {id:x}, and this is cluster {:x}", cluster.id()),
            is_certain: true,
        }),
        Some(Origin::Members(ids)) => {
            let list = async |service| ClusterClient::new(service).member_list(MemberListRequest::default()).await;
            match cluster.call(list)?.members.iter().any(|member| ids.contains(&member.id)) {
                true => None,
                false => doubt("the snapshot seems to be of another cluster, since they have no member in common"),
            }
        }
        Some(Origin::Unknown) => doubt("the source does not say which cluster it is of"),
    })
}
