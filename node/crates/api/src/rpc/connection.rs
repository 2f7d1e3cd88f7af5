//! Serves one client connection: gRPC over HTTP/2, and the HTTP endpoints.
//!
//! A client can make this process hold only bounded memory. Until the first byte, a connection is only its socket. The
//! HTTP/2 preface or the request head has a timeout, and waiting for it costs no CPU. HTTP/2 flow control bounds the
//! bytes in flight. An idle connection is evicted when all slots are taken ([`crate::service::connection_slots`]).
//!
//! Pings are not rate-limited. etcd disconnects clients that ping more often than every five seconds, which hits
//! legitimate ones.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use kuorum_base::method::Method;
use kuorum_base::{debug, warn};
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tower::Service as _;

use super::client::{ClientState, OpenCall};
use super::context::{ApiContext, becomes_true};
use super::error::RpcError;
use super::establish::{Established, HttpSocket, establish};
use super::gateway::UpgradeTask;
use super::inbound::InboundSocket;
use super::listener::{ListenEndpoint, ListenerRole};
use super::reply::{self, OpenReply, ReplyBody, ResponseFuture};
use super::request_body::{CountedBody, IncomingBody};
use super::{console, gateway, grpc, http2, limit_log, recorder, state_request};
use crate::http::{self, ForeignOrigin};
use crate::service::connection_slots::ConnectionSlot;
use crate::service::monitor::own_state;

/// The buffer size of an HTTP/1.1 connection, which bounds the request head.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The timeout for an HTTP/1.1 request head and for idle time between requests, since hyper has one setting for both.
/// The value is etcd's for the head. Idle connections are evicted earlier when all slots are taken.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// The content type of gRPC requests, which may have an encoding as a suffix.
const GRPC: &[u8] = b"application/grpc";

/// How often an I/O worker logs a request from a disallowed origin. A web page can send them endlessly.
const ORIGIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    /// When this I/O worker last logged one.
    static ORIGIN_LOGGED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// An accepted socket, queued for an I/O worker.
pub(super) struct AcceptedSocket {
    pub(super) socket: std::net::TcpStream,
    pub(super) address: SocketAddr,
    pub(super) endpoint: ListenEndpoint,
    pub(super) slot: ConnectionSlot,
}

/// The HTTP routers for each kind of listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct Routers {
    client: Router,
    metrics: Router,
    peer: Router,
}

impl Routers {
    pub(super) fn new(api: &Arc<ApiContext>) -> Self {
        let node = &api.node;
        Self {
            client: http::client_routes(Arc::clone(node), &api.options.access, gateway::routes(api))
                .merge(console::routes(api)),
            metrics: http::metrics_routes(Arc::clone(node)),
            peer: http::peer_routes(Arc::clone(node)),
        }
    }
}

/// Serves a connection until either side closes it.
pub(super) async fn serve(api: Arc<ApiContext>, routes: Routers, client: Arc<ClientState>, accepted: AcceptedSocket) {
    let AcceptedSocket { socket, endpoint, slot, .. } = accepted;
    let Ok(socket) = TcpStream::from_std(socket) else { return };
    let established = tokio::select! {
        established = establish(socket, &endpoint, &client) => established,
        () = slot.evicted() => return,
        () = becomes_true(api.stopping.clone()) => return,
    };
    match established {
        None => {}
        Some(Established::Peer(socket)) => {
            // A peer connection gets its own thread: peers send continuously, and must not wait for clients.
            slot.keep();
            api.node.peers.transport.accept(socket, slot);
        }
        Some(Established::StateRequest(socket)) => {
            let answer =
                async { state_request::answer(socket, StatusCode::OK, own_state::confirmed(&api.node).await).await };
            tokio::select! {
                () = Box::pin(answer) => {}
                () = slot.evicted() => {}
            }
        }
        Some(Established::Http(socket, version)) => serve_http(&api, routes, (socket, version), &client, &slot).await,
    }
}

async fn serve_http(
    api: &Arc<ApiContext>,
    routes: Routers,
    (socket, version): (HttpSocket, Version),
    client: &Arc<ClientState>,
    slot: &ConnectionSlot,
) {
    let is_secure = matches!(socket, HttpSocket::Secure(_));
    let routes = match client.role {
        ListenerRole::Client | ListenerRole::Grpc | ListenerRole::ClientHttp => routes.client,
        ListenerRole::Metrics => routes.metrics,
        ListenerRole::Peer => routes.peer,
    };
    let begin = |request: Request<CountedBody>| {
        let open = OpenCall::begin(&api.calls, client, &slot.occupancy);
        let response = match open {
            Some(_) => route(api, &routes, client, request, is_secure),
            None => Box::pin(ready(refuse(api, &request, client))),
        };
        (response, open)
    };
    let closed = if version == Version::HTTP_2 {
        let counted = |body| CountedBody::new(IncomingBody::Http2(body), client, api);
        Box::pin(http2::serve(api, socket, client, slot, |request| begin(request.map(counted)))).await
    } else {
        Box::pin(serve_http1(api, socket, client, slot, begin)).await
    };
    if let Err(error) = closed {
        // A disconnect or protocol error of the client is no fault of this process.
        debug!("a client connection ended with an error", error = error.to_string());
    }
}

/// Serves requests, and then the WebSocket if there is one, until either side closes the connection or the node stops.
async fn serve_http1(
    api: &Arc<ApiContext>,
    socket: HttpSocket,
    client: &Arc<ClientState>,
    slot: &ConnectionSlot,
    begin: impl Fn(Request<CountedBody>) -> (ResponseFuture, Option<OpenCall>),
) -> io::Result<()> {
    let upgraded = UpgradeTask::default();
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(upgraded.clone());
        let (response, open) = begin(request.map(|body| CountedBody::new(IncomingBody::Http1(body), client, api)));
        async move { Ok::<_, Infallible>(response.await.map(|reply| OpenReply { reply, _call: open })) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX).writev(true);
    let socket = TokioIo::new(InboundSocket::new(socket, Arc::clone(client)));
    let closed = {
        let mut connection = pin!(builder.serve_connection(socket, service).with_upgrades());
        tokio::select! {
            biased;
            closed = &mut connection => closed,
            () = slot.evicted() => return Ok(()),
            () = becomes_true(api.stopping.clone()) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    // A WebSocket is one open call.
    slot.keep();
    tokio::select! {
        () = upgraded.run() => {}
        () = becomes_true(api.stopping.clone()) => {}
    }
    closed.map_err(io::Error::other)
}

/// Refuses a request because too many are in flight.
fn refuse(api: &Arc<ApiContext>, request: &Request<CountedBody>, client: &Arc<ClientState>) -> Response<ReplyBody> {
    let error = RpcError::from(Refusal::TooManyRequests(Limit::Calls));
    record_refusal(api, request, client, &error);
    if is_grpc(request) {
        return reply::refused(&error.status());
    }
    http::busy().map(|body| ReplyBody::Http(body, Arc::clone(client)))
}

/// Records a request that is refused before it is routed.
fn record_refusal(api: &Arc<ApiContext>, request: &Request<CountedBody>, client: &ClientState, error: &RpcError) {
    let path = request.uri().path();
    if let Some(method) = Method::from_path(path).ok().or_else(|| http::gateway::method_at(path)) {
        recorder::refuse_unopened(api, client, method, request.headers(), error);
    } else if let Some(limit) = error.limit() {
        limit_log::report(limit, "an HTTP endpoint", client.address);
    }
}

fn refuse_origin(
    api: &Arc<ApiContext>,
    request: &Request<CountedBody>,
    client: &Arc<ClientState>,
    foreign: ForeignOrigin,
) -> Response<ReplyBody> {
    if ORIGIN_LOGGED_AT.get().is_none_or(|logged| logged.elapsed() >= ORIGIN_LOG_INTERVAL) {
        ORIGIN_LOGGED_AT.set(Some(Instant::now()));
        warn!("rejected a request from a web page", "remote-addr" = client.address, error = foreign.to_string());
    }
    let page = http::forbidden(&foreign);
    let error = RpcError::ForeignOrigin(foreign);
    record_refusal(api, request, client, &error);
    if request.version() == Version::HTTP_2 && is_grpc(request) {
        return reply::refused(&error.status());
    }
    page.map(|body| ReplyBody::Http(body, Arc::clone(client)))
}

fn is_grpc(request: &Request<CountedBody>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC))
}

/// Plaintext HTTP/2 is always gRPC, as in etcd. With TLS, HTTP clients use HTTP/2 too, so the content type decides. All
/// other requests, and all on an HTTP-only listener, go to the HTTP endpoints.
fn route(
    api: &Arc<ApiContext>,
    routes: &Router,
    client: &Arc<ClientState>,
    mut request: Request<CountedBody>,
    is_secure: bool,
) -> ResponseFuture {
    if let Err(foreign) = api.options.access.check_origin(request.uri().path(), request.headers()) {
        return Box::pin(ready(refuse_origin(api, &request, client, foreign)));
    }
    let may_call = client.role != ListenerRole::ClientHttp && request.version() == Version::HTTP_2;
    if may_call && (!is_secure || is_grpc(&request)) {
        return grpc::serve(api, client, request);
    }
    // Only the gateway takes large requests. Dropping the credit gives it to the client.
    if let Some(credit) = request.body_mut().take_credit()
        && http::gateway::method_at(request.uri().path()).is_some()
    {
        request.extensions_mut().insert(Arc::new(credit));
    }
    request.extensions_mut().insert(Arc::clone(client.caller()));
    request.extensions_mut().insert(Arc::clone(client));
    if is_secure {
        request.extensions_mut().insert(http::OverTls);
    }
    let (mut routes, client) = (routes.clone(), Arc::clone(client));
    Box::pin(async move {
        let Ok(response): Result<Response<axum::body::Body>, Infallible> = routes.call(request).await;
        response.map(|body| ReplyBody::Http(body, client))
    })
}
