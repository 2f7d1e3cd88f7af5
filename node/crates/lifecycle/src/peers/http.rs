//! HTTP requests to peer URLs.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use axum::http::header::HOST;
use axum::http::{Request, Response};
use bytes::Bytes;
use kuorum_config::{Config, Scheme, Url};
use kuorum_net::http1;
use kuorum_net::tls::TlsCredentials;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::runtime::{Builder, Runtime};

/// The largest response body. It fits a list of thousands of members.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Creates a single-threaded runtime for requests that are made from a blocking thread.
pub fn new_runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Runs requests with the peer credentials of the flags, and blocks until they end.
pub(crate) fn run<T>(config: &Config, requests: impl AsyncFnOnce(&TlsCredentials) -> T) -> Result<T> {
    let credentials = TlsCredentials::load(&config.tls.peers)?;
    let runtime = new_runtime()?;
    let output = runtime.block_on(requests(&credentials));
    // Do not wait for pending DNS lookups.
    runtime.shutdown_background();
    Ok(output)
}

/// Awaits a request. Fails if it has not ended after `timeout`.
pub async fn within<T>(timeout: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(timeout, request).await {
        Ok(response) => response,
        Err(_) => Err(anyhow!("no answer within {} s", timeout.as_secs())),
    }
}

/// Sends an HTTP request to a member's peer URL.
pub async fn send_request(
    url: &Url,
    credentials: &TlsCredentials,
    mut request: Request<Bytes>,
) -> Result<Response<Bytes>> {
    let connection = match url.scheme() {
        Scheme::Http | Scheme::Https => connect(url, credentials.local_address()).await?,
        // TCP and Unix sockets use the same system calls to read and write.
        Scheme::Unix | Scheme::Unixs => {
            let socket = UnixStream::connect(url.host()).await?.into_std()?;
            TcpStream::from_std(OwnedFd::from(socket).into())?
        }
    };

    let tls = match url.scheme() {
        Scheme::Https | Scheme::Unixs => Some((credentials, credentials.server_name(url)?)),
        Scheme::Http | Scheme::Unix => None,
    };

    // The Host header does not matter on a Unix socket.
    let host = if url.port() == 0 { "localhost".to_owned() } else { format!("{}:{}", url.host(), url.port()) };
    request.headers_mut().insert(HOST, host.try_into()?);
    http1::send(connection, tls, request.map(http_body_util::Full::new), RESPONSE_BYTES_MAX).await
}

/// Opens a TCP connection to a URL, from the address `source` if there is one.
async fn connect(url: &Url, source: Option<IpAddr>) -> Result<TcpStream> {
    let target = (url.host(), url.port());
    let Some(source) = source else { return Ok(TcpStream::connect(target).await?) };

    let mut addresses = tokio::net::lookup_host(target).await?;
    let Some(address) = addresses.find(|address| address.is_ipv4() == source.is_ipv4()) else {
        let family = if source.is_ipv4() { "IPv4" } else { "IPv6" };
        bail!("{} has no {family} address, so it can't be reached from the local address {source}", url.host());
    };

    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket.connect(address).await?)
}

/// Turns a response that is not a success into an error with the first 300 characters of its body.
pub(crate) fn refusal(response: &Response<Bytes>) -> anyhow::Error {
    anyhow!("{:.300}", String::from_utf8_lossy(response.body()).trim())
}
