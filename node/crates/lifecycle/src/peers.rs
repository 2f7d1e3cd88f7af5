//! The HTTP requests of a member to the peer URLs of the others, and their routes. They need no Raft connection, and no
//! data.

pub mod http;
pub(crate) mod joining;
pub(crate) mod members;
pub(crate) mod poll;

use std::time::Duration;

use axum::http::HeaderName;
use kuorum_member::history::History;
use kuorum_state::cluster::MemberId;
use serde::{Deserialize, Serialize};

/// The header with the cluster id, in hexadecimal.
pub const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Returns the hash of a member's KV data.
pub const HASH_KV: &str = "/members/hashkv";
/// A member with unusable data calls this to be removed and added under a new id.
pub const REPLACE: &str = "/members/replace";
/// Returns two lists of ids: the removed members, and those of them that --force-new-cluster has dropped on this one.
pub const REMOVED: &str = "/members/removed";
/// A standby calls this on its absent voters, also after a failover, so that they do not bootstrap a new
/// cluster if they have lost their data.
pub const STANDBY_CALL: &str = "/kuorum/standby-call";
/// After a failover, the new cluster posts a [`ForcedNotice`] here. The former voters may be unable to dial it.
pub const FORCED: &str = "/kuorum/forced";

/// How long one member may take to answer (etcd: 10 s for a member that joins).
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a start waits for members that may be starting too (etcd: --bootstrap-timeout, 1 s).
pub(crate) const QUICK_TIMEOUT: Duration = Duration::from_secs(1);

/// The request to [`REPLACE`]. The response is the new id as a number.
#[derive(Serialize, Deserialize)]
pub struct ReplaceRequest {
    /// The member's name. A request may omit it.
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// Whether this may be a retry.
    #[serde(rename = "again")]
    pub is_again: bool,
    /// Whether the member promotes itself, and may be new to the cluster. Older builds ignore this, and add a voter.
    #[serde(default, rename = "learner")]
    pub as_learner: bool,
    /// Whether the learner runs with `--standby`. Older builds ignore this.
    #[serde(default, rename = "standby")]
    pub is_standby: bool,
}

/// The request to [`FORCED`].
#[derive(Serialize, Deserialize)]
pub struct ForcedNotice {
    /// The sender.
    pub member: MemberId,
    pub history: History,
    /// Its cluster has reached at least this revision.
    pub revision: i64,
}
