//! A gRPC proxy before each member, which holds a chosen call until the test lets it go on.
//!
//! So a fault hits a command in mid-run, however fast the machine is. A connection ends when the member's does.

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kuorum_proto::etcdserverpb::TxnRequest;
use kuorum_tests::member::Member;
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The flag and the length in front of a gRPC message.
const MESSAGE_HEADER_BYTES: usize = 5;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Call {
    /// A `RangeStream`.
    Scan,
    /// A txn with compares.
    Batch,
    /// A put or a delete outside of a txn.
    Write,
}

/// The point at which a call waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The member has not seen the request.
    Request,
    /// The member has answered, and the caller does not know.
    Response,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) call: Call,
    /// The number of such calls that pass first.
    pub(super) after: u64,
    pub(super) stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Open,
    Armed(Hold),
    /// All scans, batches and writes wait, at either stage.
    Closed,
}

pub(super) struct Gate {
    /// The addresses of the proxies, in the order of the members.
    pub(super) endpoints: Vec<String>,
    state: watch::Sender<State>,
    _proxies: JoinSet<()>,
}

impl Gate {
    pub(super) async fn before(members: &[Member]) -> Gate {
        let state = watch::Sender::new(State::Open);
        let mut endpoints = Vec::new();
        let mut proxies = JoinSet::new();
        for member in members {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            endpoints.push(listener.local_addr().unwrap().to_string());
            proxies.spawn(accept(listener, member.client_port, state.clone()));
        }
        Gate { endpoints, state, _proxies: proxies }
    }

    /// Lets the waiting calls go on, and closes again at `hold`.
    pub(super) fn close_at(&self, hold: Hold) {
        self.state.send_replace(State::Armed(hold));
    }

    pub(super) fn open(&self) {
        self.state.send_replace(State::Open);
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(*self.state.borrow(), State::Closed)
    }
}

async fn accept(listener: TcpListener, port: u16, state: watch::Sender<State>) {
    loop {
        if let Ok((caller, _)) = listener.accept().await {
            tokio::spawn(serve(caller, port, state.clone()));
        }
    }
}

async fn serve(caller: TcpStream, port: u16, state: watch::Sender<State>) -> Result<(), Failure> {
    let member = TcpStream::connect(("127.0.0.1", port)).await?;
    for connection in [&caller, &member] {
        connection.set_nodelay(true)?;
    }
    let (sender, member) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(member)).await?;
    let service = hyper::service::service_fn(move |request| forward(request, sender.clone(), state.clone()));
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::select! {
        biased;
        ended = member => Ok(ended?),
        ended = server.serve_connection(TokioIo::new(caller), service) => Ok(ended?),
    }
}

async fn forward(
    request: Request<Incoming>,
    mut member: SendRequest<Either<Incoming, Full<Bytes>>>,
    state: watch::Sender<State>,
) -> Result<Response<Incoming>, Failure> {
    let (head, body) = request.into_parts();
    let (call, body) = match head.uri.path() {
        "/etcdserverpb.KV/RangeStream" => (Some(Call::Scan), Either::Left(body)),
        "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/DeleteRange" => (Some(Call::Write), Either::Left(body)),
        "/etcdserverpb.KV/Txn" => {
            let message = body.collect().await?.to_bytes();
            let txn = TxnRequest::decode(message.get(MESSAGE_HEADER_BYTES..).unwrap_or_default())?;
            ((!txn.compare.is_empty()).then_some(Call::Batch), Either::Right(Full::new(message)))
        }
        _ => (None, Either::Left(body)),
    };
    pass(&state, call, Stage::Request).await;
    let Ok(response) = member.send_request(Request::from_parts(head, body)).await else {
        // The caller is to see its connection end, and no error of the proxy's own.
        return std::future::pending().await;
    };
    pass(&state, call, Stage::Response).await;
    Ok(response)
}

/// Counts a call, and waits while the gate is closed.
async fn pass(state: &watch::Sender<State>, call: Option<Call>, stage: Stage) {
    let Some(call) = call else { return };
    state.send_modify(|state| {
        if let State::Armed(hold) = *state
            && (hold.call, hold.stage) == (call, stage)
        {
            *state = hold.after.checked_sub(1).map_or(State::Closed, |after| State::Armed(Hold { after, ..hold }));
        }
    });
    state.subscribe().wait_for(|state| !matches!(state, State::Closed)).await.unwrap();
}
