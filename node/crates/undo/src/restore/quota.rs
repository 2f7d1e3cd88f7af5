//! Checks whether a restore fits into the quota. Deleted values keep their space until a compaction, so restoring them
//! needs the same space a second time.

use anyhow::Result;
use kuorum_client::units::size_text;
use kuorum_proto::etcdserverpb::StatusRequest;
use kuorum_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::cluster::{self, Cluster};
use crate::plan::PlanCounts;

/// The size of a write's records, beyond its key and value. One of the two has the key again.
const WRITE_OVERHEAD_BYTES: u64 = 128;

/// Whether the writes of a plan fit into the free part of the quota.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fit {
    Fits,
    /// The writes may not fit. The text explains that to the user.
    Exceeds(String),
    /// The member refused to report its quota. The text explains that to the user.
    Unknown(String),
}

/// Asks a member for its store size and quota, and checks whether the writes of a plan fit. Deletes alone always fit.
pub(super) fn check(cluster: &Cluster, counts: &PlanCounts) -> Result<Fit> {
    if counts.create + counts.overwrite == 0 {
        return Ok(Fit::Fits);
    }

    match cluster.call(async |service| MaintenanceClient::new(service).status(StatusRequest {}).await) {
        Ok(status) => Ok(decide(counts, status.db_size.unsigned_abs(), status.db_size_quota)),
        Err(error) if cluster::refusal(&error).is_some() => {
            Ok(Fit::Unknown(format!("the quota can't be read, so the restore may not fit into it: {error:#}")))
        }
        Err(error) => Err(error),
    }
}

/// Decides whether the writes fit into the free part of the quota. A quota below 1 stands for no quota. The estimate is
/// an upper bound, since the values may compress.
fn decide(counts: &PlanCounts, store_bytes: u64, quota_bytes: i64) -> Fit {
    let needed_bytes = counts.bytes + counts.writes() * WRITE_OVERHEAD_BYTES;
    let free_bytes = quota_bytes.unsigned_abs().saturating_sub(store_bytes);
    if quota_bytes <= 0 || needed_bytes < free_bytes {
        return Fit::Fits;
    }

    Fit::Exceeds(format!(
        "the restore needs up to {}, but only {} of the quota is free. A full quota (NOSPACE) stops the writes of all \
         clients. Raise the quota with `kuorum quota set`. A compaction frees space too, but removes the history that \
         other restores and --reverse need. To write anyway, add --over-quota",
        size_text(needed_bytes),
        size_text(free_bytes)
    ))
}
