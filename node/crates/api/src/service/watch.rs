//! The Watch service: passes requests to the hub, whose responses are already encoded.

use kuorum_proto::etcdserverpb::WatchRequest;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_state::auth::AuthError;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::WatchRequests;

use super::caller::Caller;
use super::{Node, authorization, errors};

/// What happens when a stream asks for a new watcher after its login has ended.
///
/// A stream keeps the token that it was opened with. etcd's Go client puts all its watchers on one stream, and logs in
/// again only for a new one. So after a refusal, it could never watch again. jetcd has a stream for each watcher, and
/// logs in again only after a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnEndedLogin {
    /// As in etcd.
    RefuseWatcher,
    /// The client then resumes its watchers on a new stream.
    EndStream,
}

/// The gRPC libraries whose etcd clients differ in how they treat the end of a watch stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientLibrary {
    /// It logs in before each stream.
    Go,
    /// etcd3 resumes its watchers with the token that has ended, and so loses all of them.
    Node,
    Other,
}

impl OnEndedLogin {
    /// Decides for a gRPC stream that has just been opened. A client that comes back with the same token is refused the
    /// second time, so it can't loop.
    pub(crate) fn of_stream(node: &Node, caller: &Caller, library: ClientLibrary) -> Self {
        let can_recover = match library {
            // Users or roles may have changed between its login and its stream.
            ClientLibrary::Go => {
                authorization::has_current_login(node, caller) || authorization::has_fresh_jwt(node, caller)
            }
            ClientLibrary::Node => false,
            ClientLibrary::Other => authorization::has_current_login(node, caller),
        };
        if can_recover { Self::EndStream } else { Self::RefuseWatcher }
    }
}

/// Handles one request of a watch stream. An empty request is ignored, as in etcd. Returns the refusal if the caller
/// may not read the keys. After `StreamLoginEnded`, the stream ends.
pub(crate) fn handle(
    node: &Node,
    caller: &Caller,
    requests: &WatchRequests,
    request: WatchRequest,
    on_ended_login: OnEndedLogin,
) -> Option<Refusal> {
    let create = match request.request_union? {
        RequestUnion::CreateRequest(create) => create,
        RequestUnion::CancelRequest(cancel) => {
            requests.cancel(cancel.watch_id);
            return None;
        }
        RequestUnion::ProgressRequest(_) => {
            requests.request_progress();
            return None;
        }
    };
    // etcd checks the revision before the permission.
    let refusal = if create.start_revision < 0 {
        None
    } else {
        authorization::refuse_read(node, caller, &create.key, &create.range_end)
    };
    match refusal {
        None => {
            requests.create(create);
            None
        }
        Some(Refusal::Auth(reason @ (AuthError::BadToken | AuthError::OldRevision | AuthError::NoName)))
            if on_ended_login == OnEndedLogin::EndStream =>
        {
            requests.end();
            Some(Refusal::StreamLoginEnded(reason))
        }
        Some(refusal) => {
            let (code, text) = errors::describe(&refusal);
            requests.refuse(format!("rpc error: code = {code:?} desc = {text}"));
            Some(refusal)
        }
    }
}
