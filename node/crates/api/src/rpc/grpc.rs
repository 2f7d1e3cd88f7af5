//! gRPC: from an HTTP/2 request to a handler and back.
//!
//! Finds the method, decodes the request, enforces the deadline, records metrics, and turns the handler's result into a
//! response or a status. The handlers are in [`crate::service`].

mod intake;
mod keep_alive;
mod streams;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method as HttpMethod, Request, Response, StatusCode};
use kuorum_base::budget::BudgetUse;
use kuorum_base::method::{Method, StreamingType};
use kuorum_base::warn;
use kuorum_proto::etcdserverpb::TxnRequest;
use kuorum_state::refusal::Refusal;
use prost::{Message, Name};
use tokio::time::Instant;
use tonic::Code;

use super::arrival::Received;
use super::call::Call;
use super::client::ClientState;
use super::context::{ApiContext, becomes_true};
use super::error::RpcError;
use super::frame::{MessageDecoder, RequestBody, RequestStream};
use super::recorder::{CallRecorder, refuse_unopened};
use super::reply::{self, ReplyBody, ResponseFuture};
use super::request_body::CountedBody;
use crate::service::caller::Caller;
use crate::service::election::ElectionObserver;
use crate::service::encoded::EncodedResponse;
use crate::service::plugin::upload::{ComponentUpload, Destination};
use crate::service::plugin::{ComponentExport, LoadProgress, PluginTail};
use crate::service::snapshot::SnapshotStream;
use crate::service::thread_pool::JobOwner;
use crate::service::{
    Node, auth, backup, cluster, election, health, keys, kv, lease, lock, maintenance, monitor, plugin, quota, upgrade,
};

type Messages = MessageDecoder<RequestStream>;

/// Serves one gRPC request.
pub(super) fn serve(api: &Arc<ApiContext>, client: &Arc<ClientState>, request: Request<CountedBody>) -> ResponseFuture {
    let (head, mut body) = request.into_parts();
    if let Err((code, error)) = check_protocol(&head.method, head.headers.get(CONTENT_TYPE).map(|v| v.as_bytes())) {
        return immediate(reply::not_grpc(code, &error.status()));
    }
    let method = match Method::from_path(head.uri.path()) {
        Ok(method) => method,
        Err(unknown) => return immediate(reply::refused(&RpcError::NoMethod(unknown).status())),
    };
    match Call::new(Arc::clone(api), Arc::clone(client), method, &head.headers) {
        Ok(call) => {
            // Only the single message of a call can be held back. A stream's small messages would soon use up its window.
            if matches!(method.kind(), StreamingType::ClientStream | StreamingType::BidiStream) {
                body.give_credit();
            }
            begin(call, RequestBody::Grpc(body))
        }
        Err(error) => immediate(reply::refused(&refuse_unopened(api, client, method, &head.headers, &error))),
    }
}

/// Starts a call, from gRPC or from the gateway.
pub(super) fn begin(call: Call, body: RequestBody) -> ResponseFuture {
    let stream = RequestStream { body, sender: call.sender() };
    let messages = MessageDecoder::new(stream, call.encoding.clone(), call.api.options.message_bytes_max);
    dispatch(call, messages)
}

fn check_protocol(method: &HttpMethod, content_type: Option<&[u8]>) -> Result<(), (StatusCode, RpcError)> {
    let content_type = content_type.unwrap_or_default();
    if !content_type.starts_with(b"application/grpc") {
        let content_type = String::from_utf8_lossy(content_type).into_owned();
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, RpcError::NotGrpc { content_type }));
    }
    if method != HttpMethod::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, RpcError::NotPost { method: method.to_string() }));
    }
    Ok(())
}

fn immediate(response: Response<ReplyBody>) -> ResponseFuture {
    Box::pin(std::future::ready(response))
}

fn dispatch(call: Call, messages: Messages) -> ResponseFuture {
    match call.method {
        Method::Range => unary(call, messages, kv::range),
        Method::Put => unary(call, messages, kv::put),
        Method::Txn => unary_decoded(call, messages, decode_txn, kv::txn),
        Method::DeleteRange => unary(call, messages, kv::delete_range),
        Method::Compact => unary(call, messages, kv::compact),
        Method::RangeStream => Box::pin(streams::range(call, messages)),
        Method::Watch => Box::pin(streams::watch(call, messages)),
        Method::LeaseGrant => unary(call, messages, lease::grant),
        Method::LeaseRevoke => unary(call, messages, lease::revoke),
        Method::LeaseKeepAlive => Box::pin(keep_alive::serve(call, messages)),
        Method::LeaseTimeToLive => unary(call, messages, lease::time_to_live),
        Method::LeaseLeases => unary(call, messages, lease::leases),
        Method::MemberList => unary(call, messages, cluster::member_list),
        Method::Alarm => unary(call, messages, maintenance::alarm),
        Method::Status => unary(call, messages, maintenance::status),
        Method::Defragment => unary(call, messages, maintenance::defragment),
        Method::Hash => unary(call, messages, maintenance::hash),
        Method::HashKv => unary(call, messages, maintenance::hash_kv),
        Method::MoveLeader => unary(call, messages, maintenance::move_leader),
        Method::Snapshot => Box::pin(streams::server_stream(call, messages, SnapshotStream::open)),
        Method::AuthStatus => unary(call, messages, auth::status),
        Method::HealthCheck => unary(call, messages, health::check),
        Method::HealthList => unary(call, messages, health::list),
        Method::HealthWatch => Box::pin(streams::server_stream(call, messages, health::watch)),
        Method::MemberAdd => unary(call, messages, cluster::member_add),
        Method::MemberRemove => unary(call, messages, cluster::member_remove),
        Method::MemberUpdate => unary(call, messages, cluster::member_update),
        Method::MemberPromote => unary(call, messages, cluster::member_promote),
        Method::PluginUpload => Box::pin(streams::upload(call, messages, Destination::Cluster, ComponentUpload::end)),
        Method::PluginTryUpload => {
            Box::pin(streams::upload(call, messages, Destination::Preflight, ComponentUpload::try_out))
        }
        Method::PluginReleaseHistory => unary(call, messages, plugin::release_history),
        Method::PluginLoad => Box::pin(streams::root_server_stream(call, messages, LoadProgress::begin)),
        Method::PluginList => unary(call, messages, plugin::list),
        Method::PluginInspect => unary(call, messages, plugin::inspect),
        Method::PluginSetMode => unary(call, messages, plugin::set_mode),
        Method::PluginRollback => unary(call, messages, plugin::rollback),
        Method::PluginRemove => unary(call, messages, plugin::remove),
        Method::BackupTake => unary(call, messages, backup::take),
        Method::BackupList => unary(call, messages, backup::list),
        Method::PluginTail => Box::pin(streams::root_server_stream(call, messages, PluginTail::begin)),
        Method::PluginExport => Box::pin(streams::root_server_stream(call, messages, ComponentExport::begin)),
        Method::PluginRecord => Box::pin(streams::root_server_stream(call, messages, plugin::record)),
        Method::QuotaSet => unary(call, messages, quota::set),
        Method::QuotaShow => unary(call, messages, quota::show),
        Method::UpgradeStatus => unary(call, messages, upgrade::status),
        Method::UpgradeFinalize => unary(call, messages, upgrade::finalize),
        Method::PluginTrial => unary(call, messages, plugin::preflight::run),
        Method::PluginDescribe => unary(call, messages, plugin::describe),
        Method::KeysChildren => unary(call, messages, keys::children),
        Method::KeysSearch => unary(call, messages, keys::search),
        Method::KeysHistory => unary(call, messages, keys::history),
        Method::KeysMoment => unary(call, messages, keys::point_in_time),
        Method::KeysLog => unary(call, messages, keys::log),
        Method::KeysDiff => unary(call, messages, keys::diff),
        Method::MonitorStatus => unary(call, messages, monitor::status),
        Method::MonitorTop => unary(call, messages, monitor::top),
        Method::MonitorRefusals => unary(call, messages, monitor::refusals),
        Method::MonitorIdentity => unary(call, messages, monitor::identity),
        Method::Downgrade => unary(call, messages, maintenance::downgrade),
        Method::AuthEnable => unary(call, messages, auth::enable),
        Method::AuthDisable => unary(call, messages, auth::disable),
        Method::Authenticate => unary(call, messages, auth::authenticate),
        Method::UserAdd => unary(call, messages, auth::user_add),
        Method::UserGet => unary(call, messages, auth::user_get),
        Method::UserList => unary(call, messages, auth::user_list),
        Method::UserDelete => unary(call, messages, auth::user_delete),
        Method::UserChangePassword => unary(call, messages, auth::user_change_password),
        Method::UserGrantRole => unary(call, messages, auth::user_grant_role),
        Method::UserRevokeRole => unary(call, messages, auth::user_revoke_role),
        Method::RoleAdd => unary(call, messages, auth::role_add),
        Method::RoleGet => unary(call, messages, auth::role_get),
        Method::RoleList => unary(call, messages, auth::role_list),
        Method::RoleDelete => unary(call, messages, auth::role_delete),
        Method::RoleGrantPermission => unary(call, messages, auth::role_grant_permission),
        Method::RoleRevokePermission => unary(call, messages, auth::role_revoke_permission),
        Method::Campaign => unary_until_stop(call, messages, election::campaign),
        Method::Proclaim => unary(call, messages, election::proclaim),
        Method::Leader => unary(call, messages, election::leader),
        Method::Observe => Box::pin(streams::server_stream(call, messages, ElectionObserver::begin)),
        Method::Resign => unary(call, messages, election::resign),
        Method::Lock => unary_until_stop(call, messages, lock::lock),
        Method::Unlock => unary(call, messages, lock::unlock),
    }
}

/// The grace period at shutdown for a call that waits for a lock or an election.
const WAITER_STOP_GRACE: Duration = Duration::from_millis(300);

fn unary<Q, A, F, W>(call: Call, messages: Messages, handler: F) -> ResponseFuture
where
    Q: Message + Name + Default + 'static,
    A: reply::UnaryResponse + Send + 'static,
    F: FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send + 'static,
    W: Future<Output = Result<A, Refusal>> + Send,
{
    let decode = |_: &Node, bytes| kuorum_proto::decode(bytes).map_err(|_| RpcError::UndecodableRequest);
    unary_decoded(call, messages, decode, handler)
}

/// A unary call that may wait indefinitely. It is canceled at shutdown, which deletes its key from the wait queue.
fn unary_until_stop<Q, A, F, W>(call: Call, messages: Messages, handler: F) -> ResponseFuture
where
    Q: Message + Name + Default + 'static,
    A: reply::UnaryResponse + Send + 'static,
    F: FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send + 'static,
    W: Future<Output = Result<A, Refusal>> + Send,
{
    let stopping = call.api.stopping.clone();
    let lasting = call.while_lasting();
    unary(call, messages, |node, caller, request| async move {
        tokio::select! {
            response = handler(node, caller, request) => response,
            never = lasting => match never {},
            () = async {
                becomes_true(stopping).await;
                // Long enough to finish creating the key, which can be deleted only then.
                tokio::time::sleep(WAITER_STOP_GRACE).await;
            } => Err(Refusal::Stopped),
        }
    })
}

/// Serves a unary call.
fn unary_decoded<Q, A, F, W>(
    call: Call,
    messages: Messages,
    decode: fn(&Node, Bytes) -> Result<Q, RpcError>,
    handler: F,
) -> ResponseFuture
where
    Q: Name + Send + 'static,
    A: reply::UnaryResponse + Send + 'static,
    F: FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send + 'static,
    W: Future<Output = Result<A, Refusal>> + Send,
{
    Box::pin(async move {
        let begun = Instant::now();
        let mut recorder = CallRecorder::start(&call);
        let exchanged = within(call.deadline, pin!(exchange(&call, messages, decode, handler, &mut recorder))).await;
        let (response, code) = match exchanged {
            Ok(response) => {
                recorder.succeed();
                (response, Code::Ok)
            }
            Err(error) => {
                let status = recorder.fail(&error);
                let mut response = reply::refused(&status);
                if matches!(error, RpcError::StoppedBeforeRequest) {
                    response.extensions_mut().insert(reply::Unprocessed);
                }
                (response, status.code())
            }
        };
        let took = begun.elapsed();
        if took > call.api.options.slow_unary {
            let method = format!("/{}/{}", call.method.service(), call.method.name());
            warn!("request stats", "response type" = method, took = took, code = code.to_string());
        }
        response
    })
}

async fn exchange<Q, A, F, W>(
    call: &Call,
    mut messages: Messages,
    decode: fn(&Node, Bytes) -> Result<Q, RpcError>,
    handler: F,
    recorder: &mut CallRecorder,
) -> Result<Response<ReplyBody>, RpcError>
where
    Q: Name,
    A: reply::UnaryResponse + Send + 'static,
    F: FnOnce(Arc<Node>, Arc<Caller>, Q) -> W,
    W: Future<Output = Result<A, Refusal>>,
{
    let node = &call.api.node;
    let Received { bytes: message, claim } = messages.next().await?.ok_or(RpcError::NoMessage)?;
    let _permit =
        intake::admit::<Q>(call, &message, claim).await.inspect_err(|_| recorder.received_undecoded(&message))?;
    recorder.received(&message);
    let request = decode(node, message)?;
    call.check().await?;
    call.authorize().await?;
    let response = handler(Arc::clone(node), Arc::clone(&call.caller), request).await?;
    let response = encoded(call, response).await?;
    recorder.answered(&response.first);
    let (response, bytes) = reply::unary(response, &call.client);
    recorder.sent(1, bytes);
    Ok(response)
}

/// Encodes a response: on the I/O worker if it is small, else in a thread pool.
async fn encoded<A: reply::UnaryResponse + Send + 'static>(
    call: &Call,
    response: A,
) -> Result<EncodedResponse, Refusal> {
    let node = &call.api.node;
    let is_full = !A::HAS_CAPACITY && node.budget.is_full(BudgetUse::SmallResponse);
    let response = match response.is_long() {
        true => {
            let budget = node.budget.clone();
            node.pools.medium.run(JobOwner::of(node, &call.caller), move || response.encoded(&budget)).await?
        }
        false => response.encoded(&node.budget),
    };
    // A timeout, because the request may have taken effect. Another error would suggest that it has not.
    if is_full && response.is_counted { Err(Refusal::Timeout) } else { Ok(response) }
}

/// Cancels the work at the deadline. Large work should be pinned first, since this future holds it three times over.
async fn within<T>(deadline: Option<Instant>, work: impl Future<Output = Result<T, RpcError>>) -> Result<T, RpcError> {
    match deadline {
        None => work.await,
        Some(deadline) => tokio::time::timeout_at(deadline, work).await.unwrap_or(Err(RpcError::DeadlineExceeded)),
    }
}

fn decode_txn(node: &Node, bytes: Bytes) -> Result<TxnRequest, RpcError> {
    node.admitter.decode_txn(bytes).map_err(|refusal| match refusal {
        Refusal::Internal(_) => RpcError::UndecodableRequest,
        other => other.into(),
    })
}
