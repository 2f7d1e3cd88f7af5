//! The Watch service: passes requests to the hub, whose responses are already encoded.

use kuorum_proto::etcdserverpb::WatchRequest;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::WatchRequests;

use super::caller::Caller;
use super::{Node, authorization, errors};

/// Handles one request of a watch stream. An empty request is ignored, as in etcd. Returns the refusal if the caller
/// may not read the keys.
pub(crate) fn handle(node: &Node, caller: &Caller, requests: &WatchRequests, request: WatchRequest) -> Option<Refusal> {
    match request.request_union {
        Some(RequestUnion::CreateRequest(create)) => {
            // etcd checks the revision before the permission.
            let refusal = (create.start_revision >= 0)
                .then(|| authorization::refuse_read(node, caller, &create.key, &create.range_end))
                .flatten();
            match &refusal {
                None => requests.create(create),
                Some(refusal) => {
                    let (code, text) = errors::describe(refusal);
                    requests.refuse(format!("rpc error: code = {code:?} desc = {text}"));
                }
            }
            return refusal;
        }
        Some(RequestUnion::CancelRequest(cancel)) => requests.cancel(cancel.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => requests.request_progress(),
        None => {}
    }
    None
}
