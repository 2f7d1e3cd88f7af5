//! Answers on the peer URLs and the metrics URLs of a member that waits.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kuorum_base::budget::Budget;
use kuorum_lifecycle::peers::STANDBY_CALL;
use kuorum_lifecycle::start::StartupResponder;
use kuorum_member::member_state::{self, SharedMemberState};
use kuorum_raft::transport::read_caller;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::client::ClientState;
use super::establish::{Established, establish};
use super::listen::BoundListeners;
use super::listener::{ListenEndpoint, ListenerRole};
use super::state_request;

/// The open connections of one listener, and how long each may last.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The answer to probes and scrapes.
const WAITING: &str = "the member waits, and has no leader: see its log, or `kuorum status`\n";

impl BoundListeners {
    /// Runs `work`. Meanwhile the peer URLs answer [`member_state::ROUTE`] with `state`. Each other HTTP request gets
    /// the status 503 and the answer of `startup_responder`. Raft connections are recorded there, and closed. The
    /// metrics URLs answer 503 too, so that a probe fails without its timeout.
    ///
    /// # Errors
    /// If the OS can't start a thread.
    pub fn while_unavailable<T>(
        &self,
        state: &SharedMemberState,
        startup_responder: &StartupResponder,
        work: impl FnOnce() -> T,
    ) -> io::Result<T> {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let serve = move || {
            let listeners = self.listeners.iter().filter(|(_, endpoint)| !endpoint.role.serves_clients());
            let serving = futures::future::join_all(listeners.map(|(listener, endpoint)| {
                stream::repeat(()).then(|()| listener.accept()).for_each_concurrent(
                    CONNECTIONS_MAX,
                    move |accepted| async move {
                        match accepted {
                            Ok((socket, address)) => {
                                let answer = answer(socket, address, endpoint, state, startup_responder);
                                drop(timeout(CONNECTION_TIMEOUT, answer).await);
                            }
                            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                        }
                    },
                )
            }));
            self.runtime.block_on(futures::future::select(serving, stopped));
        };
        std::thread::scope(|scope| {
            let _stop = stop;
            std::thread::Builder::new().name("accept".into()).spawn_scoped(scope, serve).map(|_| work())
        })
    }
}

async fn answer(
    socket: std::net::TcpStream,
    address: SocketAddr,
    endpoint: &ListenEndpoint,
    state: &SharedMemberState,
    startup_responder: &StartupResponder,
) -> Option<()> {
    let client = ClientState::new(address, endpoint.role, Budget::new(1));
    let socket = match establish(TcpStream::from_std(socket).ok()?, endpoint, &client).await? {
        Established::Http(socket, _) => socket,
        Established::StateRequest(_) => return None,
        Established::Peer(socket) => {
            startup_responder.record_call(address.ip());
            let hello = tokio::task::spawn_blocking(|| read_caller(socket)).await.ok()??;
            startup_responder.record_handshake(hello);
            return None;
        }
    };
    let respond = service_fn(|request: Request<Incoming>| {
        if endpoint.role == ListenerRole::Metrics {
            return std::future::ready(Ok(unavailable_response(WAITING.to_owned())));
        }
        if request.uri().path() == STANDBY_CALL {
            startup_responder.record_standby(address.ip());
        }
        let response = match request.uri().path() {
            member_state::ROUTE => state_request::response(&state.get()),
            _ => unavailable_response(startup_responder.answer()),
        };
        std::future::ready(Ok::<_, Infallible>(response))
    });
    http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), respond).await.ok()
}

fn unavailable_response(body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}
