//! HTTP requests to registries, each on a connection of its own. All hosts but loopback require TLS.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kuorum_config::SecurityConfig;
use kuorum_net::tls::{self, TlsCredentials};
use kuorum_state::policy::plugins::COMPONENT_BYTES_MAX;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The timeout of one request and its response. It suffices for the largest component over a slow link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Firewalls in front of some registries refuse requests without a `User-Agent`.
const AGENT: &str = concat!("kuorum/", env!("CARGO_PKG_VERSION"));

pub(super) struct RegistryResponse {
    /// The URL of the request.
    pub(super) url: Uri,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// Whether a host, which may have a port, is localhost or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    let name = host.parse::<hyper::http::uri::Authority>().map(|host| bare(host.host()).to_owned());
    name.is_ok_and(|name| name == "localhost" || name.parse().is_ok_and(|address: IpAddr| address.is_loopback()))
}

/// The address without the brackets that IPv6 has in URLs.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Sends a request and reads the response. The error names the host.
pub(super) async fn send(request: Request<Full<Bytes>>) -> Result<RegistryResponse> {
    let host = request.uri().authority().context("a URL without a host")?.to_string();
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange(request)).await;
    response.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", REQUEST_TIMEOUT.as_secs()))).context(host)
}

async fn exchange(mut request: Request<Full<Bytes>>) -> Result<RegistryResponse> {
    let url = request.uri().clone();
    let (scheme, authority) = url.scheme_str().zip(url.authority()).context("a URL without a host")?;
    let is_secure = scheme == "https";
    if !is_secure && !is_loopback(authority.as_str()) {
        bail!("TLS is required for hosts other than loopback");
    }
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse::<Uri>()?;
    request.headers_mut().insert(HOST, HeaderValue::from_str(authority.as_str())?);
    request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
    let host = bare(authority.host()).to_owned();
    let port = authority.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
    let socket = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), port)));
    let socket = socket.await.context("it takes no connection")?.context("it takes no connection")?;
    if !is_secure {
        return exchange_on(socket, request, url).await;
    }
    let credentials = TlsCredentials::load(&SecurityConfig::default()).map_err(anyhow::Error::msg)?;
    let connector = TlsConnector::from(credentials.for_outgoing(&[b"http/1.1"]));
    exchange_on(connector.connect(ServerName::try_from(host)?, socket).await.map_err(tls::explain)?, request, url).await
}

async fn exchange_on(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
    url: Uri,
) -> Result<RegistryResponse> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // The task ends with the response, which reports its errors.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let bytes_max = usize::try_from(COMPONENT_BYTES_MAX).unwrap_or(usize::MAX);
    let body = Limited::new(body, bytes_max).collect().await.map_err(|error| anyhow!("the answer: {error}"))?;
    Ok(RegistryResponse { url, status: head.status, headers: head.headers, body: body.to_bytes() })
}
