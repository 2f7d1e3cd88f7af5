//! Serves one client connection: gRPC over HTTP/2, and the HTTP endpoints.
//!
//! A client can make this process hold only bounded memory. Until the first byte, a connection is only its socket. The HTTP/2
//! preface or the request head has a timeout, and waiting for it costs no CPU. HTTP/2 flow control bounds the bytes in flight.
//! A connection without a request is evicted when all slots are taken ([`super::connection_slots`]).
//!
//! Pings are not rate-limited. etcd disconnects clients that ping more often than every five seconds, which hits legitimate ones.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::{poll_fn, ready};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use axum::Router;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulConnection;
use kuorum_base::{debug, warn};
use kuorum_state::refusal::Refusal;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tower::Service as _;

use super::client::{ClientState, OpenCall};
use super::error::RpcError;
use super::establish::{Established, HttpSocket, establish};
use super::gateway::UpgradeTask;
use super::inbound::{CountedBody, InboundSocket, PollCounter};
use super::io_workers::{AcceptedSocket, ApiContext, becomes_true};
use super::listen::ListenerRole;
use super::reply::{self, OpenReply, ReplyBody};
use super::{console, gateway, grpc};
use crate::http::{self, ForeignOrigin};

/// The buffer size of an HTTP/1.1 connection, which bounds the request head.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The timeout for an HTTP/1.1 request head and for idle time between requests, since hyper has one setting for both. The value
/// is etcd's for the head. Connections without any request are evicted earlier when all slots are taken.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// The content type of gRPC requests, which may have an encoding as a suffix.
const GRPC: &[u8] = b"application/grpc";
/// The flow control window of a stream. It fits the largest message at the default limit, which saves a round trip.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The send buffer of a stream. When it is full, backpressure stops the response (grpc-go: defaultWriteQuota).
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Bytes of all headers of one request.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Streams that a client may reset before they are accepted. hyper's default of 20 disconnects legitimate clients that cancel a
/// burst of calls. Without a limit, a rapid reset attack could keep a core busy.
const PENDING_RESETS_MAX: usize = 1024;

/// How often an I/O worker logs a request from a disallowed origin. A web page can send them endlessly.
const ORIGIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    /// When this I/O worker last logged one.
    static ORIGIN_LOGGED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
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
    let mut idle = slot.idle();
    let established = tokio::select! {
        established = establish(socket, &endpoint, &client) => established,
        () = &mut idle => return,
    };
    match established {
        None => {}
        Some(Established::Peer(socket)) => {
            // A peer connection gets its own thread: peers send continuously, and must not wait for clients.
            drop(idle);
            api.node.peers.accept(socket, slot);
        }
        Some(Established::Http(socket)) => {
            let evicted = poll_fn(|cx| {
                if client.is_active() {
                    idle.disarm();
                }
                Pin::new(&mut idle).poll(cx)
            });
            tokio::select! {
                () = serve_http(&api, routes, socket, &client) => {}
                () = evicted => {}
            }
        }
    }
}

async fn serve_http(api: &Arc<ApiContext>, routes: Routers, socket: HttpSocket, client: &Arc<ClientState>) {
    let is_secure = matches!(socket, HttpSocket::Secure(_));
    let builder = builder(api, client.role);
    let routes = match client.role {
        ListenerRole::Client | ListenerRole::Grpc | ListenerRole::ClientHttp => routes.client,
        ListenerRole::Metrics => routes.metrics,
        ListenerRole::Peer => routes.peer,
    };
    let upgraded = UpgradeTask::default();
    let service = service_fn(|request: Request<Incoming>| {
        client.record_request();
        let mut request = request.map(|body| CountedBody::new(body, client, api));
        // Only HTTP/1.1 can be upgraded to a WebSocket, so gRPC calls allocate no extension map.
        if request.version() != Version::HTTP_2 {
            request.extensions_mut().insert(upgraded.clone());
        }
        let open = OpenCall::begin(&api.calls, client);
        let response = match open {
            Some(_) => route(api, &routes, client, request, is_secure),
            None => Box::pin(ready(refuse(&request, client))),
        };
        async move { Ok::<_, Infallible>(response.await.map(|reply| OpenReply { reply, _call: open })) }
    });
    let polls = PollCounter::default();
    let socket = TokioIo::new(InboundSocket::new(socket, polls.clone(), Arc::clone(client)));
    match client.role {
        ListenerRole::Client | ListenerRole::ClientHttp => {
            until_closed(api, builder.serve_connection_with_upgrades(socket, service), polls).await;
            tokio::select! {
                () = upgraded.run() => {}
                () = becomes_true(api.stopping.clone()) => {}
            }
        }
        ListenerRole::Grpc | ListenerRole::Metrics | ListenerRole::Peer => {
            until_closed(api, builder.serve_connection(socket, service), polls).await;
        }
    }
}

/// Serves requests until either side closes the connection, or the node stops. Boxed, because the compiler cannot otherwise prove
/// that the future is `Send`.
fn until_closed<'a, C>(api: &'a ApiContext, connection: C, polls: PollCounter) -> BoxFuture<'a, ()>
where
    C: GracefulConnection<Error: Display + Send> + Send + 'a,
{
    Box::pin(async move {
        let mut connection = pin!(connection);
        let poll = |connection: Pin<&mut C>, cx: &mut Context<'_>| {
            polls.next();
            connection.poll(cx)
        };
        let closed = tokio::select! {
            closed = poll_fn(|cx| poll(connection.as_mut(), cx)) => closed,
            () = becomes_true(api.stopping.clone()) => {
                connection.as_mut().graceful_shutdown();
                poll_fn(|cx| poll(connection.as_mut(), cx)).await
            }
        };
        if let Err(error) = closed {
            // A disconnect or protocol error of the client is no fault of this process.
            debug!("a client connection ended with an error", error = error.to_string());
        }
    })
}

/// Refuses a request because too many are in flight.
fn refuse(request: &Request<CountedBody>, client: &Arc<ClientState>) -> Response<ReplyBody> {
    if is_grpc(request) {
        return reply::refused(&RpcError::from(Refusal::TooManyRequests).status());
    }
    http::busy().map(|body| ReplyBody::Http(body, Arc::clone(client)))
}

fn refuse_origin(
    request: &Request<CountedBody>,
    client: &Arc<ClientState>,
    foreign: ForeignOrigin,
) -> Response<ReplyBody> {
    if ORIGIN_LOGGED_AT.get().is_none_or(|logged| logged.elapsed() >= ORIGIN_LOG_INTERVAL) {
        ORIGIN_LOGGED_AT.set(Some(Instant::now()));
        warn!("rejected a request from a web page", "remote-addr" = client.address, error = foreign.to_string());
    }
    if request.version() == Version::HTTP_2 && is_grpc(request) {
        return reply::refused(&RpcError::ForeignOrigin(foreign).status());
    }
    http::forbidden(&foreign).map(|body| ReplyBody::Http(body, Arc::clone(client)))
}

fn is_grpc(request: &Request<CountedBody>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC))
}

/// Plaintext HTTP/2 is always gRPC, as in etcd. With TLS, HTTP clients use HTTP/2 too, so the content type decides. All other
/// requests, and all on an HTTP-only listener, go to the HTTP endpoints.
fn route(
    api: &Arc<ApiContext>,
    routes: &Router,
    client: &Arc<ClientState>,
    mut request: Request<CountedBody>,
    is_secure: bool,
) -> grpc::ResponseFuture {
    if let Err(foreign) = api.options.access.check_origin(request.uri().path(), request.headers()) {
        return Box::pin(ready(refuse_origin(&request, client, foreign)));
    }
    let may_call = client.role != ListenerRole::ClientHttp && request.version() == Version::HTTP_2;
    if may_call && (!is_secure || is_grpc(&request)) {
        return grpc::serve(Arc::clone(api), Arc::clone(client), request);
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

fn builder(api: &ApiContext, role: ListenerRole) -> Builder<TokioExecutor> {
    let options = &api.options;
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // Forced, because `InboundSocket` denies vectored writes until its first write. hyper would then copy response bodies.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_concurrent_streams(options.concurrent_streams_max)
        .keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout);
    match role {
        ListenerRole::Client => builder,
        ListenerRole::Grpc => builder.http2_only(),
        ListenerRole::ClientHttp | ListenerRole::Metrics | ListenerRole::Peer => builder.http1_only(),
    }
}
