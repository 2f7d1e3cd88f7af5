//! HTTP requests to peer URLs.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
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

pub async fn within<T>(timeout: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(timeout, request).await;
    response.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", timeout.as_secs())))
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
    let is_secure = matches!(url.scheme(), Scheme::Https | Scheme::Unixs);
    let name = is_secure.then(|| credentials.server_name(url)).transpose()?;
    // The Host header does not matter on a Unix socket.
    let host = if url.port() == 0 { "localhost".to_owned() } else { format!("{}:{}", url.host(), url.port()) };
    request.headers_mut().insert(HOST, host.try_into()?);
    http1::send(
        connection,
        name.map(|name| (credentials, name)),
        request.map(http_body_util::Full::new),
        RESPONSE_BYTES_MAX,
    )
    .await
}

/// Connects, from the given source address if there is one.
async fn connect(url: &Url, from: Option<IpAddr>) -> Result<TcpStream> {
    let target = (url.host(), url.port());
    let Some(from) = from else { return Ok(TcpStream::connect(target).await?) };
    let mut addresses = tokio::net::lookup_host(target).await?.filter(|address| address.is_ipv4() == from.is_ipv4());
    let address = addresses.next().with_context(|| format!("{} has no address that {from} reaches", url.host()))?;
    let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(from, 0))?;
    Ok(socket.connect(address).await?)
}

/// The body of a response that is no success, as an error.
pub(crate) fn refusal(response: &Response<Bytes>) -> anyhow::Error {
    anyhow!("{:.300}", String::from_utf8_lossy(response.body()).trim())
}
