//! The start of a connection: TLS detection, the TLS handshake, and telling peers from HTTP clients.
//!
//! A connection to an `https://` URL must begin with TLS, and one to `http://` must not. If one port serves both, the
//! first byte decides. A failed handshake is logged in one line, with the presented certificate.
//!
//! Limits on unauthenticated clients: no cryptography runs before the whole ClientHello has arrived, and a handshake
//! times out after ten seconds. An I/O worker computes for one handshake at a time, and runs its other tasks in
//! between. A connection without a request is evicted when all slots are taken ([`super::connection_slots`]).

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Version;
use kuorum_base::debug;
use kuorum_member::member_state;
use kuorum_net::tls::{TlsCredentials, address};
use kuorum_raft::transport::{self, MAGIC};
use rustls::server::Acceptor;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::client::ClientState;
use super::inbound::PREFACE;
use super::listener::{ListenEndpoint, ListenerRole};
use super::peek::{TLS_HANDSHAKE, begins_with};
use super::rejections::{HandshakeDetails, log_rejection};
use super::state_request;

/// How long a client may stay silent before its first byte (grpc-go: connectionTimeout).
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of a TLS handshake. On a TLS-only listener it also limits the wait for the first byte (etcd:
/// tlsHandshakeTimeout).
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum HttpSocket {
    Plain(TcpStream),
    Secure(Box<TlsStream<TcpStream>>),
}

/// An established connection: from a peer, or from an HTTP client.
pub(super) enum Established {
    Peer(transport::PeerSocket),
    Http(HttpSocket, Version),
    /// On a client URL, a [`state_request`].
    StateRequest(HttpSocket),
}

/// Establishes a connection. `None` if it was closed or rejected.
pub(super) async fn establish(
    socket: TcpStream,
    endpoint: &ListenEndpoint,
    client: &ClientState,
) -> Option<Established> {
    let timeout = if endpoint.allows_plain { FIRST_BYTE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
    let mut first = [0];
    if tokio::time::timeout(timeout, socket.peek(&mut first)).await.ok()?.ok()? == 0 {
        return None;
    }
    let error = match (first == [TLS_HANDSHAKE], &endpoint.credentials) {
        (true, Some(credentials)) => return establish_tls(socket, credentials, client).await,
        (false, _) if endpoint.allows_plain => return establish_plain(socket, client.role).await,
        (true, None) => "client uses TLS, but this URL begins with http://: call http://, or serve https://",
        (false, _) => "client uses no TLS, but this URL begins with https://: call https://",
    };
    log_rejection(client, &HandshakeDetails::default(), error);
    None
}

/// Distinguishes peers from HTTP clients by the preface. `None` if it does not arrive in time.
async fn establish_plain(socket: TcpStream, role: ListenerRole) -> Option<Established> {
    let prefix = match role {
        ListenerRole::Peer => &MAGIC,
        ListenerRole::Client | ListenerRole::Grpc | ListenerRole::ClientHttp => PREFACE,
        ListenerRole::Metrics => return Some(Established::Http(HttpSocket::Plain(socket), Version::HTTP_11)),
    };
    let begins = tokio::time::timeout(PREFACE_TIMEOUT, begins_with(&socket, prefix)).await.ok()?.ok()?;
    if begins && role == ListenerRole::Peer {
        return Some(Established::Peer(blocking(socket)?.into()));
    }
    if !begins && role.serves_clients() && state_request::is_next_in_plaintext(&socket).await {
        return Some(Established::StateRequest(HttpSocket::Plain(socket)));
    }
    Some(Established::Http(HttpSocket::Plain(socket), version(role, begins)))
}

fn version(role: ListenerRole, has_preface: bool) -> Version {
    match role {
        ListenerRole::Grpc => Version::HTTP_2,
        ListenerRole::Client | ListenerRole::ClientHttp if has_preface => Version::HTTP_2,
        ListenerRole::Client | ListenerRole::ClientHttp | ListenerRole::Metrics | ListenerRole::Peer => {
            Version::HTTP_11
        }
    }
}

/// Converts the socket to blocking mode, for a dedicated thread. `None` if the connection is closed.
fn blocking(socket: TcpStream) -> Option<std::net::TcpStream> {
    socket.into_std().ok().filter(|socket| socket.set_nonblocking(false).is_ok())
}

async fn establish_tls(socket: TcpStream, credentials: &TlsCredentials, client: &ClientState) -> Option<Established> {
    let mut details = HandshakeDetails::default();
    let handshake = async {
        let stream = handshake(socket, credentials, client.role, &mut details).await?;
        if let Some(certificate) = details.presented.certificate() {
            let (presented, from) = (certificate.names().clone(), client.address.ip());
            // A unix socket has no remote address to check.
            if client.role == ListenerRole::Peer && credentials.checks_address() && !from.is_unspecified() {
                // Blocks on DNS.
                let checked = tokio::task::spawn_blocking(move || address::check(&presented, from)).await?;
                checked.map_err(io::Error::other)?;
            }
            client.identify(certificate.subject.common_name.clone());
        }
        Ok::<_, io::Error>(stream)
    };
    let outcome = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
    match outcome {
        Ok(Ok(stream)) if stream.get_ref().1.alpn_protocol() == Some(transport::PROTOCOL) => {
            let (socket, tls) = stream.into_inner();
            Some(Established::Peer(transport::PeerSocket::accepted(blocking(socket)?, tls)))
        }
        Ok(Ok(stream)) if stream.get_ref().1.alpn_protocol() == Some(member_state::PROTOCOL) => {
            Some(Established::StateRequest(HttpSocket::Secure(Box::new(stream))))
        }
        Ok(Ok(mut stream)) => {
            // Not every HTTP/2 client uses ALPN, so it decides only if the first record is too short to distinguish PRI
            // from POST.
            let is_announced = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            let first = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.fill_buf()).await.ok()?.ok()?;
            let has_preface = first.iter().zip(PREFACE).all(|(a, b)| a == b) && (first.len() > 1 || is_announced);
            Some(Established::Http(HttpSocket::Secure(Box::new(stream)), version(client.role, has_preface)))
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            // Only at debug level, since every TCP health probe causes this.
            debug!("a connection ended during the TLS handshake", "remote-addr" = client.address.to_string());
            None
        }
        Ok(Err(error)) => {
            log_rejection(client, &details, &details.presented.reason(error));
            None
        }
        Err(_) => {
            log_rejection(client, &details, "the handshake took longer than ten seconds");
            None
        }
    }
}

async fn handshake(
    socket: TcpStream,
    credentials: &TlsCredentials,
    role: ListenerRole,
    details: &mut HandshakeDetails,
) -> io::Result<TlsStream<TcpStream>> {
    let protocols: &[&[u8]] = match role {
        ListenerRole::Client => &[member_state::PROTOCOL, b"h2", b"http/1.1"],
        ListenerRole::Grpc => &[member_state::PROTOCOL, b"h2"],
        ListenerRole::ClientHttp => &[member_state::PROTOCOL, b"http/1.1"],
        ListenerRole::Metrics => &[b"http/1.1"],
        ListenerRole::Peer => &[transport::PROTOCOL, b"http/1.1"],
    };
    let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    details.server_name = hello.client_hello().server_name().unwrap_or_default().to_owned();
    let (config, presented) =
        credentials.for_incoming(protocols).ok_or_else(|| io::Error::other("there is no certificate"))?;
    details.presented = presented;
    one_poll_at_a_time(hello.into_stream(config)).await
}

thread_local! {
    /// The permit to compute for a handshake. Each I/O worker has one.
    static HANDSHAKE_PERMIT: Arc<Semaphore> = Arc::new(Semaphore::new(1));
}

/// Runs a future whose polls are CPU-heavy. After one such poll, the I/O worker's other tasks run before the next.
async fn one_poll_at_a_time<T>(work: impl Future<Output = T>) -> T {
    let permits = HANDSHAKE_PERMIT.with(Arc::clone);
    let mut work = pin!(work);
    loop {
        let permit = permits.acquire().await.expect("the semaphore is never closed");
        let polled = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await;
        drop(permit);
        if let Poll::Ready(done) = polled {
            return done;
        }
        // The inner future has registered the waker.
        let mut is_woken = false;
        poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

impl AsyncRead for HttpSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_read(cx, buffer),
            Self::Secure(socket) => Pin::new(socket).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for HttpSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Self::Secure(socket) => Pin::new(socket).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, slices),
            Self::Secure(socket) => Pin::new(socket).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(socket) => socket.is_write_vectored(),
            Self::Secure(socket) => socket.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Self::Secure(socket) => Pin::new(socket).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Secure(socket) => Pin::new(socket).poll_shutdown(cx),
        }
    }
}
