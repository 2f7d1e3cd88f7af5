//! Serves the JSON gateway. Its calls take the same path as gRPC calls, with the same checks, budgets and metrics.
//!
//! ```text
//!  JSON -> [`request`]: framed messages -> grpc::begin -> framed messages, status -> [`response`]: JSON
//! ```
//!
//! The JSON mapping itself is in [`crate::http::gateway`].

mod asked;
mod given;
mod incoming;
mod socket;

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

use self::given::Given;
pub(super) use self::socket::Later;
use kuorum_base::method::{Kind, Method};
use kuorum_state::refusal::Refusal;

use super::call::Call;
use super::client::Client;
use super::fault::Fault;
use super::frame::Asked;
use super::shards::Front;
use super::{Options, grpc};
use crate::http::gateway::{self, Problem};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The prefix of HTTP headers that become gRPC metadata.
const FOR_CALL: &str = "grpc-metadata-";

/// The routes of the gateway. Empty when it is disabled.
pub(super) fn pages(front: &Arc<Front>) -> Router {
    if !front.options.has_gateway {
        return Router::new();
    }
    let paths = ["/v3/", "/v3/{*path}", "/v3beta/", "/v3beta/{*path}"];
    let pages = paths.into_iter().fold(Router::new(), |pages, path| pages.route(path, any(enter)));
    pages.with_state(Arc::clone(front))
}

/// Permits for as many calls as one gRPC connection may have. etcd's gateway is one such connection, which all its clients share.
pub(super) fn places(options: &Options) -> Arc<Semaphore> {
    let places = usize::try_from(options.concurrent_streams_max).unwrap_or(usize::MAX);
    Arc::new(Semaphore::new(places.min(Semaphore::MAX_PERMITS)))
}

async fn enter(State(front): State<Arc<Front>>, request: Request) -> Response<Body> {
    if is_named_by_certificate(&front, &request) {
        return gateway::refuse_certificate();
    }
    if socket::is_wanted(request.headers()) {
        return socket::accept(&front, request);
    }
    answer(front, request).await
}

fn is_named_by_certificate(front: &Front, request: &Request) -> bool {
    let users = &front.node.users;
    let has_name = || client_of(request).caller().certificate.as_ref().is_some_and(|name| !name.is_empty());
    users.names_by_certificate && users.auth.is_enabled() && has_name()
}

/// Marks a request whose body ends only with its connection.
#[derive(Clone)]
struct Endless;

fn client_of(request: &Request) -> &Arc<Client> {
    request.extensions().get().expect("a connection names its client with each request")
}

async fn answer(front: Arc<Front>, request: Request) -> Response<Body> {
    let answered = match gateway::method_at(request.uri().path()) {
        None => Err(Status::not_found("Not Found")),
        Some(_) if request.method() != HttpMethod::POST => Err(Status::unimplemented("Method Not Allowed")),
        Some(method) => call(front, method, request).await,
    };
    answered.unwrap_or_else(|status| problem(&status).response())
}

fn problem(status: &Status) -> Problem<'_> {
    Problem { code: status.code().into(), message: status.message() }
}

async fn call(front: Arc<Front>, method: Method, request: Request) -> Result<Response<Body>, Status> {
    let client = Arc::clone(client_of(&request));
    let has_end = request.extensions().get::<Endless>().is_none();
    let (head, body) = request.into_parts();
    let mut call = Call::new(front, client, method, &call_headers(&head.headers)).map_err(|fault| match fault {
        Fault::MalformedTimeout(text) => Status::invalid_argument(format!("invalid grpc-timeout: {text}")),
        fault => fault.status(),
    })?;
    if let Some(caller) = call.caller.without_nameless_certificate() {
        call.caller = caller;
    }
    let places = Arc::clone(&call.front.gateway_places);
    let (takes, gives) = gateway::messages_of(method);
    let budget = call.front.node.budget.clone();
    let texts = asked::Texts::new(body, takes, &call);
    let messages = match method.kind() {
        Kind::Unary | Kind::ServerStream => {
            let message = texts.only(has_end).await?;
            stream::iter([message]).boxed()
        }
        Kind::ClientStream | Kind::BothStream => texts.messages(),
    };
    let place = places.acquire_owned().await.map_err(|_| Fault::from(Refusal::Stopped).status())?;
    let (head, reply) = grpc::begin(call, Asked::Json(messages)).await.into_parts();
    // A trailers-only response has its status in the headers.
    let refused = Status::from_header_map(&head.headers).filter(|status| status.code() != tonic::Code::Ok);
    let given = Given::new(reply, gives, budget, place);
    match (method.kind(), refused) {
        (Kind::Unary | Kind::ClientStream, None) => given.whole().await,
        (Kind::Unary | Kind::ClientStream, Some(status)) => Err(status),
        (Kind::ServerStream | Kind::BothStream, None) => Ok(given.lines().await),
        (Kind::ServerStream | Kind::BothStream, Some(status)) => Ok(given::refused(&status)),
    }
}

/// Derives the gRPC metadata from the HTTP headers.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let mut of_call = HeaderMap::new();
    for (name, value) in headers {
        if name == TIMEOUT || name == AUTHORIZATION {
            of_call.insert(name.clone(), value.clone());
        }
        let meant = name.as_str().strip_prefix(FOR_CALL).filter(|name| !name.starts_with("grpc-"));
        if let Some(name) = meant.and_then(|name| HeaderName::try_from(name).ok()) {
            of_call.insert(name, value.clone());
        }
    }
    of_call
}
