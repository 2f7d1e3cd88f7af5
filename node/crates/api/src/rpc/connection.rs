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

use super::client::{Client, OpenCall};
use super::entrance::{Entered, Socket, enter};
use super::fault::Fault;
use super::gateway::Later;
use super::inflow::{Body, Inflow, Turns};
use super::listen::{Entrance, Role};
use super::places::Place;
use super::reply::{self, Open, Reply};
use super::shards::{Front, becomes_true};
use super::{gateway, grpc};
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
/// The flow control window of a connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The send buffer of a stream. When it is full, backpressure stops the response (grpc-go: defaultWriteQuota).
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Bytes of all headers of one request.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Streams that a client may reset before they are accepted. hyper's default of 20 disconnects legitimate clients that cancel a
/// burst of calls. Without a limit, a rapid reset attack could keep a core busy.
const CANCELED_UNSEEN_MAX: usize = 1024;

/// How often an I/O worker logs a request from a disallowed origin. A web page can send them endlessly.
const FOREIGN_LOGGED_EVERY: Duration = Duration::from_secs(10);

thread_local! {
    /// When this I/O worker last logged one.
    static FOREIGN_LOGGED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The HTTP routers for each kind of listener. Cheap to clone.
#[derive(Clone)]
pub(super) struct Pages {
    client: Router,
    metrics: Router,
    peer: Router,
}

impl Pages {
    pub(super) fn new(front: &Arc<Front>) -> Pages {
        let node = &front.node;
        Pages {
            client: http::client_pages(Arc::clone(node), &front.options.access, gateway::pages(front)),
            metrics: http::metrics_pages(Arc::clone(node)),
            peer: http::peer_pages(Arc::clone(node)),
        }
    }
}

/// Serves a connection until either side closes it.
pub(super) async fn serve(
    front: Arc<Front>,
    pages: Pages,
    (socket, entrance): (TcpStream, Entrance),
    client: Arc<Client>,
    place: Place,
) {
    let mut quiet = place.quiet();
    let entered = tokio::select! {
        entered = enter(socket, &entrance, &client) => entered,
        () = &mut quiet => return,
    };
    match entered {
        None => {}
        Some(Entered::Member(socket)) => {
            // A peer connection gets its own thread: peers send continuously, and must not wait for clients.
            drop(quiet);
            front.node.peers.accept(socket, place);
        }
        Some(Entered::Http(socket)) => {
            let gives_way = poll_fn(|context| {
                if client.is_at_work() {
                    quiet.no_more();
                }
                Pin::new(&mut quiet).poll(context)
            });
            tokio::select! {
                () = serve_http(&front, pages, socket, &client) => {}
                () = gives_way => {}
            }
        }
    }
}

async fn serve_http(front: &Arc<Front>, pages: Pages, socket: Socket, client: &Arc<Client>) {
    let is_secure = matches!(socket, Socket::Secure(_));
    let builder = builder(front, client.role);
    let pages = match client.role {
        Role::Client | Role::Grpc | Role::ClientPages => pages.client,
        Role::Metrics => pages.metrics,
        Role::Peer => pages.peer,
    };
    let later = Later::default();
    let service = service_fn(|request: Request<Incoming>| {
        client.asks();
        let mut request = request.map(|body| Body::new(body, client, front));
        // Only HTTP/1.1 can be upgraded to a WebSocket, so gRPC calls allocate no extension map.
        if request.version() != Version::HTTP_2 {
            request.extensions_mut().insert(later.clone());
        }
        let open = OpenCall::begin(&front.calls, client);
        let answer = match open {
            Some(_) => route(front, &pages, client, request, is_secure),
            None => Box::pin(ready(refuse(&request, client))),
        };
        async move { Ok::<_, Infallible>(answer.await.map(|reply| Open { reply, _call: open })) }
    });
    let turns = Turns::default();
    let socket = TokioIo::new(Inflow::new(socket, turns.clone(), Arc::clone(client)));
    match client.role {
        Role::Client | Role::ClientPages => {
            until_closed(front, builder.serve_connection_with_upgrades(socket, service), turns).await;
            tokio::select! {
                () = later.go_on() => {}
                () = becomes_true(front.stopping.clone()) => {}
            }
        }
        Role::Grpc | Role::Metrics | Role::Peer => {
            until_closed(front, builder.serve_connection(socket, service), turns).await;
        }
    }
}

/// Serves requests until either side closes the connection, or the node stops. Boxed, because the compiler cannot otherwise prove
/// that the future is `Send`.
fn until_closed<'a, C>(front: &'a Front, connection: C, turns: Turns) -> BoxFuture<'a, ()>
where
    C: GracefulConnection<Error: Display + Send> + Send + 'a,
{
    Box::pin(async move {
        let mut connection = pin!(connection);
        let poll = |connection: Pin<&mut C>, context: &mut Context<'_>| {
            turns.next();
            connection.poll(context)
        };
        let closed = tokio::select! {
            closed = poll_fn(|context| poll(connection.as_mut(), context)) => closed,
            () = becomes_true(front.stopping.clone()) => {
                connection.as_mut().graceful_shutdown();
                poll_fn(|context| poll(connection.as_mut(), context)).await
            }
        };
        if let Err(error) = closed {
            // A disconnect or protocol error of the client is no fault of this process.
            debug!("a client connection ended with an error", error = error.to_string());
        }
    })
}

/// Refuses a request because too many are in flight.
fn refuse(request: &Request<Body>, client: &Arc<Client>) -> Response<Reply> {
    if is_grpc(request) {
        return reply::refused(&Fault::from(Refusal::TooManyRequests).status());
    }
    http::busy().map(|page| Reply::Page(page, Arc::clone(client)))
}

fn refuse_origin(request: &Request<Body>, client: &Arc<Client>, foreign: ForeignOrigin) -> Response<Reply> {
    if FOREIGN_LOGGED.get().is_none_or(|logged| logged.elapsed() >= FOREIGN_LOGGED_EVERY) {
        FOREIGN_LOGGED.set(Some(Instant::now()));
        warn!("rejected a request from a web page", "remote-addr" = client.address, error = foreign.to_string());
    }
    if request.version() == Version::HTTP_2 && is_grpc(request) {
        return reply::refused(&Fault::ForeignOrigin(foreign).status());
    }
    http::forbidden(&foreign).map(|page| Reply::Page(page, Arc::clone(client)))
}

fn is_grpc(request: &Request<Body>) -> bool {
    request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC))
}

/// Plaintext HTTP/2 is always gRPC, as in etcd. With TLS, HTTP clients use HTTP/2 too, so the content type decides. All other
/// requests, and all on an HTTP-only listener, go to the HTTP endpoints.
fn route(
    front: &Arc<Front>,
    pages: &Router,
    client: &Arc<Client>,
    mut request: Request<Body>,
    is_secure: bool,
) -> grpc::Answer {
    if let Err(foreign) = front.options.access.check_origin(request.uri().path(), request.headers()) {
        return Box::pin(ready(refuse_origin(&request, client, foreign)));
    }
    let may_call = client.role != Role::ClientPages && request.version() == Version::HTTP_2;
    if may_call && (!is_secure || is_grpc(&request)) {
        return grpc::answer(Arc::clone(front), Arc::clone(client), request);
    }
    request.extensions_mut().insert(Arc::clone(client.caller()));
    request.extensions_mut().insert(Arc::clone(client));
    if is_secure {
        request.extensions_mut().insert(http::OverTls);
    }
    let (mut pages, client) = (pages.clone(), Arc::clone(client));
    Box::pin(async move {
        let Ok(response): Result<Response<axum::body::Body>, Infallible> = pages.call(request).await;
        response.map(|page| Reply::Page(page, client))
    })
}

fn builder(front: &Front, role: Role) -> Builder<TokioExecutor> {
    let options = &front.options;
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // Forced, because `Inflow` denies vectored writes until its first write. hyper would then copy response bodies.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(CANCELED_UNSEEN_MAX)
        .max_concurrent_streams(options.concurrent_streams_max)
        .keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout);
    match role {
        Role::Client => builder,
        Role::Grpc => builder.http2_only(),
        Role::ClientPages | Role::Metrics | Role::Peer => builder.http1_only(),
    }
}
