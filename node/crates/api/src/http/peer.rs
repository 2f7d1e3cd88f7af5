//! Endpoints on peer URLs that members call on each other: KV hashes, as in etcd, the member's state, and member
//! replacement.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use axum::middleware;
use axum::routing::{any, post};
use kuorum_lifecycle::peers::{FORCED, ForcedNotice, HASH_KV, REMOVED, REPLACE, ReplaceRequest};
use kuorum_lifecycle::replacement::{self, RequestKind};
use kuorum_lifecycle::running::replace::{self, ReplaceError};
use kuorum_member::member_state;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::ReadError;
use kuorum_store::mvcc::query::BadRevision;
use serde::{Deserialize, Serialize};

use super::{CLUSTER_ID, JSON, error, only_get, plain_text, typed};
use crate::service::cluster::checked_urls;
use crate::service::{Node, errors, upgrade};

/// The size limit of a request body, which holds peer URLs, a revision or member ids.
const REQUEST_BYTES_MAX: usize = 64 << 10;

pub(super) fn routes() -> Router<Arc<Node>> {
    let reads = Router::new().route(HASH_KV, any(hash_kv)).route(REMOVED, any(removed));
    let reads = reads.route(member_state::ROUTE, any(state)).layer(middleware::from_fn(only_get));
    reads.route(REPLACE, post(replace)).route(FORCED, post(forced))
}

/// Answers a caller of any cluster, since it may ask to distinguish histories.
async fn state(State(node): State<Arc<Node>>) -> Response<Body> {
    typed(JSON, crate::service::monitor::own_state::confirmed(&node).await.to_json())
}

#[derive(Deserialize)]
struct PeerHashRequest {
    #[serde(default)]
    revision: i64,
}

/// etcd's response, which omits zero fields.
#[derive(Serialize)]
struct PeerHashResponse {
    header: HashHeader,
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

#[derive(Serialize)]
struct HashHeader {
    revision: i64,
}

fn is_zero<N: Default + PartialEq>(number: &N) -> bool {
    *number == N::default()
}

async fn hash_kv(State(node): State<Arc<Node>>, request: Request) -> Response<Body> {
    let (head, body) = request.into_parts();
    if head.headers.contains_key(CLUSTER_ID) && !has_cluster_id(&node, &head.headers) {
        return cluster_id_mismatch();
    }
    let Ok(bytes) = to_bytes(body, REQUEST_BYTES_MAX).await else {
        return error(StatusCode::BAD_REQUEST, "error reading body");
    };
    let Ok(PeerHashRequest { revision }) = serde_json::from_slice(&bytes) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    let hash = match node.hash_for_members(revision).await {
        Ok(hash) => hash,
        Err(refusal) => return error(StatusCode::SERVICE_UNAVAILABLE, &errors::text(&refusal)),
    };
    match hash {
        Ok(hash) => {
            let hashes = PeerHashResponse {
                header: HashHeader { revision: hash.revision.0 },
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                hash_revision: hash.hash_revision,
            };
            let mut response = typed(JSON, serde_json::to_string(&hashes).expect("numbers are always JSON"));
            response.headers_mut().insert(CLUSTER_ID, cluster_id(&node));
            response
        }
        Err(ReadError::Refused(refusal)) => error(StatusCode::BAD_REQUEST, revision_error_text(&refusal)),
        Err(ReadError::Storage(failure)) if failure.is_corruption() => {
            error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string())
        }
        Err(other) => error(StatusCode::SERVICE_UNAVAILABLE, &other.to_string()),
    }
}

/// etcd's error texts.
fn revision_error_text(refusal: &BadRevision) -> &'static str {
    match refusal {
        BadRevision::Compacted { .. } => "mvcc: required revision has been compacted",
        BadRevision::Future { .. } => "mvcc: required revision is a future revision",
    }
}

async fn removed(State(node): State<Arc<Node>>, headers: HeaderMap) -> Response<Body> {
    if !has_cluster_id(&node, &headers) {
        return cluster_id_mismatch();
    }
    typed(
        JSON,
        serde_json::to_string(&[&node.members.removed(), &node.own.forced_out]).expect("numbers are always JSON"),
    )
}

/// Takes the notice of a forced member. If that excludes this one, the connection ends without an answer.
async fn forced(State(node): State<Arc<Node>>, headers: HeaderMap, body: Body) -> Response<Body> {
    if !has_cluster_id(&node, &headers) {
        return cluster_id_mismatch();
    }
    let bytes = to_bytes(body, REQUEST_BYTES_MAX).await.unwrap_or_default();
    let Ok(notice) = serde_json::from_slice::<ForcedNotice>(&bytes) else {
        return error(StatusCode::BAD_REQUEST, "the request names no forced member");
    };
    // An I/O worker never writes to the disk. The sender repeats its notice, so the result does not matter.
    tokio::task::spawn_blocking(move || node.own.membership.take_notice(&notice)).await.ok();
    plain_text(String::new())
}

/// Replaces a member of this cluster. Requests from browsers never get here ([`super::origin`]).
async fn replace(State(node): State<Arc<Node>>, headers: HeaderMap, body: Body) -> Response<Body> {
    if !has_cluster_id(&node, &headers) {
        return cluster_id_mismatch();
    }
    let bytes = to_bytes(body, REQUEST_BYTES_MAX).await.unwrap_or_default();
    let Ok(ReplaceRequest { name, peer_urls, is_again, as_learner, is_standby }) = serde_json::from_slice(&bytes)
    else {
        return error(StatusCode::BAD_REQUEST, "the request names no peer URLs");
    };
    // Spawned, so that it completes if the requester disconnects. Stopping halfway would leave one member fewer.
    let replaced = tokio::spawn(async move {
        let mut peer_urls = checked_urls(&peer_urls).map_err(ReplaceError::Unchanged)?;
        peer_urls.sort();
        let kind = match (as_learner, is_again) {
            (true, _) => RequestKind::Join,
            (false, true) => RequestKind::RebuildAgain,
            (false, false) => RequestKind::Rebuild,
        };
        let is_listed = node.members.list().iter().any(|member| member.peer_urls == peer_urls);
        if is_standby && !is_listed && node.consensus.status().is_leader {
            upgrade::finish_bootstrap(&node).await.map_err(ReplaceError::Unchanged)?;
        }
        let request = replacement::Request { name: &name, peer_urls: &peer_urls, kind };
        match is_standby {
            true => replace::add_standby(&node.own.lifecycle, request).await,
            false => replace::replace(&node.own.lifecycle, request, node.settings.membership.learners_max).await,
        }
    });
    match replaced.await.unwrap_or(Err(ReplaceError::MaybeRemoved(Refusal::Stopped))) {
        Ok(id) => plain_text(id.0.to_string()),
        Err(ReplaceError::Unchanged(Refusal::MemberNotFound)) => {
            error(StatusCode::NOT_FOUND, "no member is at these peer URLs")
        }
        Err(ReplaceError::Unchanged(refusal)) => error(StatusCode::CONFLICT, &errors::text(&refusal)),
        Err(ReplaceError::MaybeRemoved(refusal)) => error(StatusCode::SERVICE_UNAVAILABLE, &errors::text(&refusal)),
    }
}

pub(super) fn cluster_id(node: &Node) -> HeaderValue {
    HeaderValue::from_str(&node.header_fields.cluster_id.to_string()).expect("hexadecimal digits are a header")
}

fn has_cluster_id(node: &Node, headers: &HeaderMap) -> bool {
    headers.get(CLUSTER_ID) == Some(&cluster_id(node))
}

fn cluster_id_mismatch() -> Response<Body> {
    error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replace_request_may_omit_the_name() {
        let earlier = r#"{"peerURLs":["http://a:1"],"again":true}"#;
        let ReplaceRequest { name, peer_urls, is_again, .. } = serde_json::from_str(earlier).unwrap();
        assert_eq!((name.as_str(), peer_urls, is_again), ("", vec!["http://a:1".to_owned()], true));
    }
}
