//! Serves the JSON gateway. Its calls take the same path as gRPC calls, with the same checks, budgets and metrics.
//!
//! ```text
//!  JSON -> [`request`]: framed messages -> grpc::begin -> framed messages, status -> [`response`]: JSON
//! ```
//!
//! The JSON mapping itself is in [`crate::http::gateway`].

mod incoming;
mod outgoing;
mod request;
mod response;
mod websocket;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::routing::any;
use futures::stream::{self, StreamExt as _};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName};
use hyper::{Method as HttpMethod, Response};
use tokio::sync::Semaphore;
use tonic::Status;

use self::response::JsonResponse;
pub(super) use self::websocket::UpgradeTask;
use kuorum_base::method::{Method, StreamingType};
use kuorum_state::refusal::Refusal;

use super::call::Call;
use super::client::ClientState;
use super::context::{ApiContext, RpcOptions};
use super::error::RpcError;
use super::flow_control::WithheldCredit;
use super::frame::RequestBody;
use super::grpc;
use super::recorder::{CallRecorder, refuse_unopened};
use crate::http::gateway::{self, ErrorBody};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The prefix of HTTP headers that become gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The routes of the gateway. Empty when it is disabled.
pub(super) fn routes(api: &Arc<ApiContext>) -> Router {
    if !api.options.has_gateway {
        return Router::new();
    }
    let paths = ["/v3/", "/v3/{*path}", "/v3beta/", "/v3beta/{*path}"];
    let routes = paths.into_iter().fold(Router::new(), |routes, path| routes.route(path, any(handle)));
    routes.with_state(Arc::clone(api))
}

/// Permits for as many calls as one gRPC connection may have. etcd's gateway is one such connection, which all its
/// clients share.
pub(super) fn permits(options: &RpcOptions) -> Arc<Semaphore> {
    let permits = usize::try_from(options.concurrent_streams_max).unwrap_or(usize::MAX);
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

async fn handle(State(api): State<Arc<ApiContext>>, request: Request) -> Response<Body> {
    if is_named_by_certificate(&api, &request) {
        return gateway::refuse_certificate();
    }
    if websocket::is_upgrade(request.headers()) {
        return websocket::accept(&api, request);
    }
    respond(api, request).await
}

fn is_named_by_certificate(api: &ApiContext, request: &Request) -> bool {
    let users = &api.node.users;
    let has_name = || client_of(request).caller().certificate.as_ref().is_some_and(|name| !name.is_empty());
    users.cert_auth && users.auth.is_enabled() && has_name()
}

/// Marks a request whose body ends only with its connection.
#[derive(Clone)]
struct EndlessBody;

fn client_of(request: &Request) -> &Arc<ClientState> {
    request.extensions().get().expect("a connection names its client with each request")
}

async fn respond(api: Arc<ApiContext>, request: Request) -> Response<Body> {
    let result = match gateway::method_at(request.uri().path()) {
        None => Err(Status::not_found("Not Found")),
        Some(_) if request.method() != HttpMethod::POST => Err(Status::unimplemented("Method Not Allowed")),
        Some(method) => call(api, method, request).await,
    };
    result.unwrap_or_else(|status| error_body(&status).response())
}

fn error_body(status: &Status) -> ErrorBody<'_> {
    ErrorBody { code: status.code().into(), message: status.message() }
}

pub(super) async fn call(api: Arc<ApiContext>, method: Method, request: Request) -> Result<Response<Body>, Status> {
    let client = Arc::clone(client_of(&request));
    let has_end = request.extensions().get::<EndlessBody>().is_none();
    let (mut head, body) = request.into_parts();
    let credit = head.extensions.remove::<Arc<WithheldCredit>>().and_then(Arc::into_inner);
    let headers = call_headers(&head.headers);
    let mut call = Call::new(Arc::clone(&api), Arc::clone(&client), method, &headers).map_err(|error| {
        let error = match error {
            RpcError::MalformedTimeout(text) => RpcError::MalformedJson(format!("invalid grpc-timeout: {text}")),
            error => error,
        };
        refuse_unopened(&api, &client, method, &headers, &error)
    })?;
    if let Some(caller) = call.caller.without_nameless_certificate() {
        call.caller = caller;
    }
    let permits = Arc::clone(&call.api.gateway_permits);
    let (input, output) = gateway::messages_of(method);
    let budget = call.api.node.budget.clone();
    let objects = request::JsonObjects::new(body, &head, input, &call);
    let messages = match method.kind() {
        StreamingType::Unary | StreamingType::ServerStream => {
            let message =
                objects.single(credit, has_end).await.map_err(|error| CallRecorder::start(&call).fail(&error))?;
            stream::iter([Ok(message)]).boxed()
        }
        StreamingType::ClientStream | StreamingType::BidiStream => tokio::select! {
            messages = objects.messages(credit) => messages.map_err(|error| CallRecorder::start(&call).fail(&error))?,
            // The call itself fails with the error, so that the metrics and the audit log have it.
            error = call.aborted() => stream::iter([Err(error)]).boxed(),
        },
    };
    let permit = permits.acquire_owned().await.map_err(|_| RpcError::from(Refusal::Stopped).status())?;
    let (head, reply) = grpc::begin(call, RequestBody::Json(messages)).await.into_parts();
    // A trailers-only response has its status in the headers.
    let refused = Status::from_header_map(&head.headers).filter(|status| status.code() != tonic::Code::Ok);
    let transcoder = JsonResponse::new(reply, output, budget, permit);
    match (method.kind(), refused) {
        (StreamingType::Unary | StreamingType::ClientStream, None) => transcoder.unary().await,
        (StreamingType::Unary | StreamingType::ClientStream, Some(status)) => Err(status),
        (StreamingType::ServerStream | StreamingType::BidiStream, None) => Ok(transcoder.lines().await),
        (StreamingType::ServerStream | StreamingType::BidiStream, Some(status)) => Ok(response::refused(&status)),
    }
}

/// Derives the gRPC metadata from the HTTP headers.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let mut grpc_headers = HeaderMap::new();
    for (name, value) in headers {
        if name == TIMEOUT || name == AUTHORIZATION {
            grpc_headers.insert(name.clone(), value.clone());
        }
        let metadata = name.as_str().strip_prefix(METADATA_PREFIX).filter(|name| !name.starts_with("grpc-"));
        if let Some(name) = metadata.and_then(|name| HeaderName::try_from(name).ok()) {
            grpc_headers.insert(name, value.clone());
        }
    }
    grpc_headers
}
