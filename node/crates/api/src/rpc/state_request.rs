//! The one request that a client URL answers at any time and without a login: that for the member's state.
//!
//! It is recognized before anything is read from the connection, so that [`super::pending_connections`] can leave all
//! others untouched. With TLS it has an ALPN protocol of its own, and the handshake checks the client certificate as
//! usual. Without TLS it is a GET in HTTP/1.0. No browser sends either, so no web page can read the answer.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::time::Duration;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use kuorum_member::member_state::{self, MemberState};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::peek::{TLS_HANDSHAKE, begins_with, peek_until};

/// How long the first bytes may take, and how long the request and its answer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The ClientHello of `kuorum status` has less than half of this.
const HELLO_BYTES_MAX: usize = 4 << 10;
/// The least that hyper allows for a request head.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// Peeks whether a new connection brings this request, with or without TLS.
pub(super) async fn is_next(socket: &TcpStream) -> bool {
    let mut first = [0];
    match socket.peek(&mut first).await {
        Ok(_) if first == [TLS_HANDSHAKE] => {
            matches!(timeout(EXCHANGE_TIMEOUT, offers_protocol(socket)).await, Ok(Ok(true)))
        }
        Ok(_) => is_next_in_plaintext(socket).await,
        Err(_) => false,
    }
}

pub(super) async fn is_next_in_plaintext(socket: &TcpStream) -> bool {
    let line = format!("GET {} HTTP/1.0\r\n", member_state::ROUTE);
    matches!(timeout(EXCHANGE_TIMEOUT, begins_with(socket, line.as_bytes())).await, Ok(Ok(true)))
}

async fn offers_protocol(socket: &TcpStream) -> io::Result<bool> {
    let decide = |mut bytes: &[u8]| {
        let mut acceptor = Acceptor::default();
        acceptor.read_tls(&mut bytes).ok()?;
        let Ok(accepted) = acceptor.accept() else { return Some(false) };
        Some(
            accepted?
                .client_hello()
                .alpn()
                .is_some_and(|mut all| all.any(|protocol| protocol == member_state::PROTOCOL)),
        )
    };
    peek_until(socket, HELLO_BYTES_MAX, decide).await
}

/// Answers, and closes the connection. The status is 200 if the member serves clients, and 503 if they still wait.
pub(super) async fn answer(socket: impl AsyncRead + AsyncWrite + Unpin, status: StatusCode, state: MemberState) {
    let state = state.without_findings();
    let respond = service_fn(|_| {
        let mut response = response(&state);
        *response.status_mut() = status;
        ready(Ok::<_, Infallible>(response))
    });
    let mut builder = http1::Builder::new();
    let connection =
        builder.keep_alive(false).max_buf_size(HEAD_BYTES_MAX).serve_connection(TokioIo::new(socket), respond);
    // A failure is the caller's to report.
    drop(timeout(EXCHANGE_TIMEOUT, connection).await);
}

pub(super) fn response(state: &MemberState) -> Response<String> {
    let mut response = Response::new(state.to_json());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
