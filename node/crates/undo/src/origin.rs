//! Whether backups or a snapshot are of the cluster that they are compared with.

use anyhow::Result;
use kuorum_proto::etcdserverpb::MemberListRequest;
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_range::KeyRange;

use super::archive::Origin;
use super::cluster::{self, Cluster, Fields, ReadAt};
use super::source::{self, Source};

/// The most keys of a range that are compared to tell two histories apart.
const SAMPLE_KEYS_MAX: usize = 64;

/// A sign that backups or a snapshot are not of the live cluster.
pub(super) struct OtherCluster {
    pub(super) warning: String,
    /// False for a snapshot, which names only its members. They may have been replaced since.
    pub(super) is_certain: bool,
}

/// Looks for signs of another cluster, first among `keys`. Without one, it warns if the source is read at its end only
/// by default, and the cluster has gone on.
pub(super) fn check(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<Option<OtherCluster>> {
    let other = other_cluster(source, cluster, keys)?;
    if other.is_none() && source.origin().is_some() && !source.is_point_named() {
        let end = source.revision();
        let current = cluster.revision()?;
        if current > end {
            source.warnings.add(format!(
                "no moment is named, so the source is read at its end, revision {end}. The cluster has gone on to \
                 revision {current}. If you undo a mistake, the source lacks the writes just before it: find its \
                 moment with `kuorum keys log`, and name that without --from"
            ));
        }
    }
    Ok(other)
}

pub(super) fn other_cluster(
    source: &Source<'_>,
    cluster: &Cluster,
    keys: KeyRange<'_>,
) -> Result<Option<OtherCluster>> {
    let doubt = |warning: &str| Some(OtherCluster { warning: warning.to_owned(), is_certain: false });
    Ok(match source.origin() {
        None => None,
        Some(Origin::Cluster(id)) if *id == cluster.id() => other_history(source, cluster, keys)?,
        Some(Origin::Cluster(id)) => Some(OtherCluster {
            warning: format!("the backups are of cluster {id:x}, and this is cluster {:x}", cluster.id()),
            is_certain: true,
        }),
        Some(Origin::Members(ids)) => {
            let list = async |service| ClusterClient::new(service).member_list(MemberListRequest::default()).await;
            match cluster.call(list)?.members.iter().any(|member| ids.contains(&member.id)) {
                true => other_history(source, cluster, keys)?,
                false => doubt("the snapshot seems to be of another cluster, since they have no member in common"),
            }
        }
        Some(Origin::Unknown) => doubt("the source does not say which cluster it is of"),
    })
}

/// A cluster that is founded or restored with the same flags has the same ids, and uses the revisions for other writes.
fn other_history(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<Option<OtherCluster>> {
    let revision = source.scanned_revision();
    let current = cluster.revision()?;
    let sign = if revision > current {
        format!("it has revision {revision}, and the cluster is only at revision {current}")
    } else if differs(source, cluster, keys)? || differs(source, cluster, KeyRange::From(&[0]))? {
        format!("the cluster had other keys at revision {revision}")
    } else {
        return Ok(None);
    };
    let warning = format!(
        "the source is of another history with the same ids, as before a restore or a new founding, since {sign}"
    );
    Ok(Some(OtherCluster { warning, is_certain: true }))
}

/// Whether the first keys of a range show that the cluster was in another state at the source's revision.
fn differs(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<bool> {
    let revision = source.scanned_revision();
    let sample = |at| cluster.scan(keys, at, Fields::All).take(SAMPLE_KEYS_MAX).collect::<Result<Vec<_>>>();
    let compared = match sample(ReadAt::Revision(revision)) {
        Ok(live) => {
            let past = source.scan(keys, Fields::All).take(SAMPLE_KEYS_MAX).collect::<Result<Vec<_>>>()?;
            Ok(past.len() != live.len() || !past.iter().zip(&live).all(|(past, live)| fits(Some(past), live, revision)))
        }
        Err(error) if source::is_too_old(&error) => sample(ReadAt::Now).and_then(|live| {
            for kv in &live {
                let past = source.scan(KeyRange::One(&kv.key), Fields::All).next().transpose()?;
                if kv.create_revision <= revision && !fits(past.as_ref(), kv, revision) {
                    return Ok(true);
                }
            }
            Ok(false)
        }),
        Err(error) => Err(error),
    };
    match compared {
        Err(error) if cluster::is_denied(&error) => Ok(false),
        compared => compared,
    }
}

/// Whether a live key that was created by `revision` can have been `past` then.
fn fits(past: Option<&KeyValue>, live: &KeyValue, revision: i64) -> bool {
    past.is_some_and(|past| {
        let is_same_write = past.mod_revision == live.mod_revision && past.value == live.value;
        past.key == live.key
            && past.create_revision == live.create_revision
            && (is_same_write || live.mod_revision > revision)
    })
}
