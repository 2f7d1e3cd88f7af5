//! An HTTP client for one server. It follows no redirect, and each request has a timeout and a bound on its response.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_config::SecurityConfig;
use kuorum_net::tls::{self, TlsCredentials};
use rustls::ClientConfig;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::Connector as _;
use ureq::{Agent, AsSendBody, Proxy, ProxyProtocol, http};

use super::base_url::{BaseUrl, RequestTarget};
use super::https;
use super::proxy::AbsoluteForm;
use super::read_ahead::PIECES_MAX;
use crate::bindings::kuorum::policy::outbound_http::{HttpError, Response};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response. Backups are read in pieces of 1 MiB, and a listing of 1,000 objects is about half of that.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
const RESPONSE_HEADER_BYTES_MAX: usize = 32 << 10;

pub(super) struct HttpClient {
    agent: Agent,
    /// Scheme, host and port that are connected to. For plain HTTP through a proxy they are the proxy's.
    origin: String,
    /// Headers that each request has.
    headers: Vec<(String, String)>,
    /// The suffix of each error message. It names the proxy, if there is one.
    via: String,
}

/// The proxy, CAs and timeout for a server.
pub(super) struct HttpRoute<'a> {
    pub(super) proxy: Option<Proxy>,
    /// CAs in PEM. They replace the OS's trust store.
    pub(super) ca_file: Option<&'a Path>,
    /// Whether the OS's trust store is used in addition to the file.
    pub(super) keeps_system_cas: bool,
    pub(super) timeout: Duration,
}

/// Why a request got no response.
#[derive(Debug)]
pub(crate) struct HttpFailure {
    /// The error kind, which is all that the plugin learns.
    pub(crate) error: HttpError,
    /// A sentence for the operator.
    pub(crate) text: String,
    /// Whether the request was never sent, for lack of credentials. The plugin can't tell that from `error`.
    pub(crate) lacks_credentials: bool,
}

impl HttpFailure {
    pub(crate) fn denied(text: impl Into<String>) -> Self {
        Self { error: HttpError::Denied, text: text.into(), lacks_credentials: false }
    }
}

impl HttpClient {
    /// Builds the client without connecting. The error is a sentence.
    pub(super) fn new(base_url: &BaseUrl, route: &HttpRoute<'_>) -> Result<Self, String> {
        let is_https = base_url.scheme() == "https";
        let is_proxy_https = route.proxy.as_ref().is_some_and(|proxy| proxy.protocol() == ProxyProtocol::Https);
        let connector = https::connector((is_https || is_proxy_https).then(|| tls_config(route)).transpose()?);
        let config = Agent::config_builder()
            .proxy(route.proxy.clone().filter(|_| is_https))
            .max_redirects(0)
            .max_redirects_will_error(false)
            .http_status_as_error(false)
            .user_agent("kuorum")
            .max_response_header_size(RESPONSE_HEADER_BYTES_MAX)
            .max_idle_connections(PIECES_MAX + 1)
            .max_idle_connections_per_host(PIECES_MAX + 1)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(route.timeout))
            .build();
        let origin = format!("{}://{}", base_url.scheme(), base_url.authority());
        let via = route.proxy.as_ref().map(|proxy| format!(", through the proxy {}:{}", proxy.host(), proxy.port()));
        let via = via.unwrap_or_default();
        let Some(proxy) = route.proxy.as_ref().filter(|_| !is_https) else {
            let agent = Agent::with_parts(config, connector, DefaultResolver::default());
            return Ok(Self { agent, origin, headers: Vec::new(), via });
        };
        let mut headers = vec![("host".to_owned(), base_url.authority())];
        if let Some(user) = proxy.username() {
            let login = STANDARD.encode(format!("{user}:{}", proxy.password().unwrap_or_default()));
            headers.push(("proxy-authorization".to_owned(), format!("Basic {login}")));
        }
        let connector = connector.chain(AbsoluteForm(origin));
        let scheme = if is_proxy_https { "https" } else { "http" };
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());
        Ok(Self { agent, origin: format!("{scheme}://{}:{}", proxy.host(), proxy.port()), headers, via })
    }

    /// The headers that the client adds by itself. One of them may be `Proxy-Authorization`.
    pub(super) fn headers(&self) -> &[(String, String)] {
        &self.headers
    }

    /// Sends a request and waits for the whole response, whatever its status.
    pub(super) fn send(
        &self,
        method: &str,
        target: &RequestTarget,
        headers: &[(String, String)],
        body: &[u8],
    ) -> Result<Response, HttpFailure> {
        let RequestTarget { path, query } = target;
        let mark = if query.is_empty() { "" } else { "?" };
        let mut built = http::Request::builder().method(method).uri(format!("{}{path}{mark}{query}", self.origin));
        for (name, value) in self.headers.iter().chain(headers) {
            built = built.header(name, value);
        }
        match body.is_empty() && !["PUT", "POST", "PATCH"].contains(&method) {
            true => self.run(built.body(())),
            false => self.run(built.body(body)),
        }
    }

    fn run(&self, request: http::Result<http::Request<impl AsSendBody>>) -> Result<Response, HttpFailure> {
        let request = request.map_err(|error| HttpFailure::denied(error.to_string()))?;
        let failure = |error: ureq::Error| HttpFailure {
            error: kind_of(&error),
            text: format!("{}{}", error_text(error), self.via),
            lacks_credentials: false,
        };
        let mut response = self.agent.run(request).map_err(failure)?;
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(failure)?;
        let text = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
            Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
        };
        let headers = response.headers().iter().filter_map(text).collect();
        Ok(Response { status: response.status().as_u16(), headers, body })
    }
}

/// The value of a header, by its name in any case.
pub(super) fn header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

fn tls_config(route: &HttpRoute<'_>) -> Result<Arc<ClientConfig>, String> {
    let security = SecurityConfig { authorities: route.ca_file.map(Path::to_owned), ..SecurityConfig::default() };
    let credentials = TlsCredentials::load(&security).map_err(|problem| format!("the CA file {problem}"))?;
    Ok(match route.keeps_system_cas {
        true => credentials.for_outgoing_with_system_cas(),
        false => credentials.for_outgoing(&[]),
    })
}

fn error_text(error: ureq::Error) -> String {
    match error {
        ureq::Error::Io(io) => ureq::Error::Io(tls::explain(io)).to_string(),
        other => other.to_string(),
    }
}

fn kind_of(error: &ureq::Error) -> HttpError {
    use std::io::ErrorKind;
    match error {
        ureq::Error::HostNotFound => HttpError::Dns,
        ureq::Error::Timeout(_) => HttpError::Timeout,
        ureq::Error::Tls(_) | ureq::Error::Rustls(_) | ureq::Error::Pem(_) => HttpError::Tls,
        ureq::Error::BodyExceedsLimit(_) => HttpError::TooLarge,
        ureq::Error::Io(io) if io.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => HttpError::Tls,
        ureq::Error::Io(io) if matches!(io.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => HttpError::Timeout,
        ureq::Error::Io(_) | ureq::Error::ConnectionFailed | ureq::Error::ConnectProxyFailed(_) => HttpError::Connect,
        _ => HttpError::Protocol,
    }
}
