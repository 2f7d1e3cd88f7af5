//! HTTP requests to registries, each on a connection of its own. All hosts but loopback require TLS.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use kuorum_config::SecurityConfig;
use kuorum_net::http1;
use kuorum_net::tls::TlsCredentials;
use kuorum_state::policy::plugins::COMPONENT_BYTES_MAX;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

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

/// Returns whether a host, which may have a port, is localhost or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    let name = host.parse::<hyper::http::uri::Authority>().map(|host| bare(host.host()).to_owned());
    name.is_ok_and(|name| name == "localhost" || name.parse().is_ok_and(|address: IpAddr| address.is_loopback()))
}

/// Returns the address without the brackets that IPv6 has in URLs.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Sends a request and reads the response. The error names the host.
pub(super) async fn send(request: Request<Full<Bytes>>) -> Result<RegistryResponse> {
    let host = request.uri().authority().context("the URL has no host")?.to_string();
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange(request)).await;
    response.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", REQUEST_TIMEOUT.as_secs()))).context(host)
}

async fn exchange(mut request: Request<Full<Bytes>>) -> Result<RegistryResponse> {
    let url = request.uri().clone();
    let (scheme, authority) = url.scheme_str().zip(url.authority()).context("the URL has no host")?;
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
    let socket = socket.await.context("can't connect")?.context("can't connect")?;
    let load = || TlsCredentials::load(&SecurityConfig::default());
    let credentials = is_secure.then(load).transpose()?;
    let tls = credentials.as_ref().zip(is_secure.then(|| ServerName::try_from(host)).transpose()?);
    let bytes_max = usize::try_from(COMPONENT_BYTES_MAX).unwrap_or(usize::MAX);
    let (head, body) = http1::send(socket, tls, request, bytes_max).await?.into_parts();
    Ok(RegistryResponse { url, status: head.status, headers: head.headers, body })
}
