//! One client connection: HTTP/2 is gRPC, HTTP/1.1 is pages.
//!
//! Bounds on what a client can make this process hold: nothing is kept of a connection but its socket until it has sent
//! a byte; the preface of HTTP/2, or a request line with headers, must be there within seconds, and costs no time while it is
//! not; HTTP/2 windows bound the bytes in flight. A connection that has asked for nothing yet gives way when all places are
//! taken ([`super::places`]). Pings are answered however often they come: etcd sends away clients that ping more often than
//! every five seconds, which the clients whose users complained about it don't deserve.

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

/// Bytes that a connection of HTTP/1.1 may have in memory, which bounds the head of a request.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long the head of an HTTP/1.1 request may take, and how long a connection may be idle between two requests: hyper has one time
/// for both. It is etcd's for the head. Those that have asked for nothing yet give way when all places are taken.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// The type of gRPC's requests, which may go on to name an encoding.
const GRPC: &[u8] = b"application/grpc";
/// Bytes of one call that may be on their way to this process: the largest message with the default limit, so that it
/// needs no second round trip.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Bytes of one connection that may be on their way to this process.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Bytes of one call that wait for the client to take them before more are asked for (grpc-go: defaultWriteQuota).
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Bytes of all headers of one request.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Calls of one connection that may be canceled by the client before this process has looked at them. hyper's own limit
/// of 20 sends away honest clients that give up a burst of calls; without one, a client could keep a core busy.
const CANCELED_UNSEEN_MAX: usize = 1024;

/// How often a shard logs a request from a foreign origin. A page can send them without end.
const FOREIGN_LOGGED_EVERY: Duration = Duration::from_secs(10);

thread_local! {
    /// When this shard last logged one.
    static FOREIGN_LOGGED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The pages of each kind of listener. Cheap to clone.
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
            // On a thread of its own from here on: members write without end, and must not wait for clients.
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
        // Only HTTP/1.1 can go on as something else. So gRPC's calls need no map of extensions.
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

/// Serves requests until either side closes the connection, or the node stops. Boxed, since the compiler can not tell otherwise that
/// it may be sent.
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
            // A client that goes away or talks nonsense is no fault of this process.
            debug!("a client connection ended in disorder", error = error.to_string());
        }
    })
}

/// Refuses a request because too many are under way.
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

/// HTTP/2 without TLS is taken for gRPC whatever it asks for, as etcd's port does. With TLS, programs that ask for pages speak
/// HTTP/2 as well. Everything else is taken for a page, and all that comes to a port for pages alone.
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
        // Sends the parts of a page without copying them together. hyper would not, since `Inflow` says no before its first write.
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
