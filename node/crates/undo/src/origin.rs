//! Checks that backups or a snapshot come from the live cluster that they are compared with.
//!
//! Equal IDs are not enough. A cluster that is bootstrapped or restored with the same flags has the same IDs, but
//! *another history*: it uses the same revisions for other writes.

use anyhow::Result;
use kuorum_proto::etcdserverpb::MemberListRequest;
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_range::KeyRange;

use super::archive::Origin;
use super::cluster::{self, Cluster, Fields, ReadAt};
use super::source::{self, Source};

/// The most keys of a range that are compared to distinguish two histories.
const SAMPLE_KEYS_MAX: usize = 64;

/// A sign that backups or a snapshot are not of the live cluster.
pub(super) struct OtherCluster {
    pub(super) warning: String,
    /// False for a snapshot, which names only its members. They may have been replaced since.
    pub(super) is_certain: bool,
}

/// Returns a sign that the source comes from another cluster, as [`other_cluster`] does.
///
/// If there is no such sign, it also adds a warning if the user named no point in time, and the backups or the snapshot
/// end before the cluster's current revision.
pub(super) fn check(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<Option<OtherCluster>> {
    if let Some(other) = other_cluster(source, cluster, keys)? {
        return Ok(Some(other));
    }

    let is_archive = source.origin().is_some();
    if is_archive && !source.is_point_named() {
        let end = source.revision();
        let current = cluster.revision()?;
        if current > end {
            source.warnings.add(format!(
                "no --time or --revision is given, so --from is read at its end, revision {end}. The cluster has gone \
                 on to revision {current}, and those newer writes are not in --from. To undo a recent mistake, find \
                 its revision with `kuorum keys log`, and use that revision without --from"
            ));
        }
    }
    Ok(None)
}

/// Returns a sign that the source comes from another cluster or another history. It compares the IDs, and then a sample
/// of keys, first among `keys`. Returns `None` if it finds no sign, and always for the live history.
pub(super) fn other_cluster(
    source: &Source<'_>,
    cluster: &Cluster,
    keys: KeyRange<'_>,
) -> Result<Option<OtherCluster>> {
    let Some(origin) = source.origin() else { return Ok(None) };

    match origin {
        Origin::Cluster(id) => {
            if *id != cluster.id() {
                let warning = format!("the backups are of cluster {id:x}, and this is cluster {:x}", cluster.id());
                return Ok(Some(OtherCluster { warning, is_certain: true }));
            }
        }
        Origin::Members(ids) => {
            let response = cluster
                .call(async |service| ClusterClient::new(service).member_list(MemberListRequest::default()).await)?;
            let has_common_member = response.members.iter().any(|member| ids.contains(&member.id));
            if !has_common_member {
                let warning = "the snapshot seems to be of another cluster, since it has no member in common with this \
                               cluster";
                return Ok(Some(OtherCluster { warning: warning.to_owned(), is_certain: false }));
            }
        }
        Origin::Unknown => {
            let warning = "the source in --from does not say which cluster it comes from";
            return Ok(Some(OtherCluster { warning: warning.to_owned(), is_certain: false }));
        }
    }

    other_history(source, cluster, keys)
}

/// Returns a sign that a source with this cluster's IDs has another history: it is ahead of the cluster, or has other
/// keys at the same revision. Returns `None` if it finds no sign.
fn other_history(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<Option<OtherCluster>> {
    let revision = source.scanned_revision();
    let current = cluster.revision()?;
    let all_keys = KeyRange::From(&[0]);

    let evidence = if revision > current {
        format!("The source has revision {revision}, and the cluster is only at revision {current}")
    } else if sample_differs(source, cluster, keys)? || sample_differs(source, cluster, all_keys)? {
        format!("The cluster had other keys at revision {revision}")
    } else {
        return Ok(None);
    };

    let warning = format!(
        "the source in --from has this cluster's IDs but another history, as if the cluster was restored or \
         bootstrapped again. {evidence}"
    );
    Ok(Some(OtherCluster { warning, is_certain: true }))
}

/// Returns true if the first keys of a range show that the cluster was in another state at the source's revision.
/// Returns false if the user may not read the range.
fn sample_differs(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<bool> {
    let revision = source.scanned_revision();
    let differs = match sample(cluster.scan(keys, ReadAt::Revision(revision), Fields::All)) {
        Ok(cluster_sample) => differs_from_past_sample(source, keys, &cluster_sample),
        // The cluster has compacted that revision, so only its current keys can be compared.
        Err(error) if source::is_too_old(&error) => differs_from_current_keys(source, cluster, keys),
        Err(error) => Err(error),
    };

    match differs {
        Err(error) if cluster::is_denied(&error) => Ok(false),
        differs => differs,
    }
}

/// Returns true if the source's first keys of a range are not `cluster_sample`, which the cluster had at that revision.
fn differs_from_past_sample(source: &Source<'_>, keys: KeyRange<'_>, cluster_sample: &[KeyValue]) -> Result<bool> {
    let revision = source.scanned_revision();
    let source_sample = sample(source.scan(keys, Fields::All))?;
    if source_sample.len() != cluster_sample.len() {
        return Ok(true);
    }

    let mut pairs = source_sample.iter().zip(cluster_sample);
    Ok(pairs.any(|(past, live)| !is_same_history(Some(past), live, revision)))
}

/// Returns true if one of the cluster's first keys of a range existed at the source's revision, but the source does not
/// have a matching version of it.
fn differs_from_current_keys(source: &Source<'_>, cluster: &Cluster, keys: KeyRange<'_>) -> Result<bool> {
    let revision = source.scanned_revision();
    for live in sample(cluster.scan(keys, ReadAt::Now, Fields::All))? {
        let past = source.scan(KeyRange::One(&live.key), Fields::All).next().transpose()?;
        let existed_then = live.create_revision <= revision;
        if existed_then && !is_same_history(past.as_ref(), &live, revision) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Collects the first keys of a scan.
fn sample(scan: impl Iterator<Item = Result<KeyValue>>) -> Result<Vec<KeyValue>> {
    scan.take(SAMPLE_KEYS_MAX).collect()
}

/// Returns true if `past` can be the version that `live` had at `revision`. The live key must have existed then, so a
/// `past` of `None` does not match.
fn is_same_history(past: Option<&KeyValue>, live: &KeyValue, revision: i64) -> bool {
    let Some(past) = past else { return false };

    let is_same_key = past.key == live.key && past.create_revision == live.create_revision;
    let is_same_write = past.mod_revision == live.mod_revision && past.value == live.value;
    let is_written_since = live.mod_revision > revision;
    is_same_key && (is_same_write || is_written_since)
}
