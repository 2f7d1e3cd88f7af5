//! An HTTP client for one server. It follows no redirect, and each request has a timeout. Only a streamed body is
//! unbounded.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_base::info;
use kuorum_config::SecurityConfig;
use kuorum_net::tls::{self, TlsCredentials};
use rustls::ClientConfig;
use ureq::config::ConfigBuilder;
use ureq::typestate::HttpCrateScope;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::Connector;
use ureq::{Agent, AsSendBody, Body, Proxy, ProxyProtocol, SendBody, http};

use crate::base_url::{BaseUrl, RequestTarget};
use crate::clock;
use crate::early_response::EarlyResponse;
use crate::error::ConfigError;
use crate::https;
use crate::messages::{HttpError, Response};
use crate::proxy::AbsoluteForm;
use crate::read_ahead::CHUNKS_MAX;
use crate::stall::StallLimits;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response. Backups are read in chunks of 1 MiB, and a listing of 1,000 objects is about half of
/// that.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
const RESPONSE_HEADER_BYTES_MAX: usize = 32 << 10;

pub(crate) struct HttpClient {
    agent: Agent,
    settings: AgentSettings,
    /// Scheme, host and port that are connected to. For plain HTTP through a proxy they are the proxy's.
    origin: String,
    /// Headers that each request has.
    headers: Vec<(String, String)>,
    /// The suffix of each error message. It names the proxy, if there is one.
    via: String,
    ca_setting: &'static str,
    stalls: StallLimits,
}

#[derive(Clone, Copy)]
struct Attempt {
    /// The silence after which the request counts as lost. `None` in the last attempt.
    silence: Option<Duration>,
    is_repetition: bool,
}

/// The settings that all agents for a server share.
struct AgentSettings {
    tls: Option<Arc<ClientConfig>>,
    /// The proxy for HTTPS, which is asked to CONNECT.
    tunnel: Option<Proxy>,
    /// The server's scheme, host and port, if a proxy forwards plain HTTP to it.
    forwarded_origin: Option<String>,
    timeout: Duration,
}

/// The proxy, CAs and timeout for a server.
pub(crate) struct HttpRoute<'a> {
    pub(crate) proxy: Option<Proxy>,
    /// CAs in PEM. They replace the OS's trust store.
    pub(crate) ca_file: Option<&'a Path>,
    /// The setting that names that file, unless it is the credentials file's.
    pub(crate) ca_setting: Option<&'static str>,
    /// Whether the OS's trust store is used in addition to the file.
    pub(crate) keeps_system_cas: bool,
    pub(crate) timeout: Duration,
}

/// Why a request got no response.
#[derive(Debug)]
pub struct HttpFailure {
    /// The error kind, which is all that the plugin learns.
    pub error: HttpError,
    /// A sentence for the operator.
    pub text: String,
    /// Whether the request failed because no valid credentials were available. `error` does not show that.
    pub is_credentials_error: bool,
}

impl HttpFailure {
    pub(crate) fn new(error: HttpError, text: impl Into<String>) -> Self {
        Self { error, text: text.into(), is_credentials_error: false }
    }

    /// Puts the name of the request before the text, if the request is at fault.
    pub fn within(self, request: &str) -> Self {
        if self.is_credentials_error { self } else { Self { text: format!("{request}: {}", self.text), ..self } }
    }

    pub fn denied(reason: impl fmt::Display) -> Self {
        Self::new(HttpError::Denied, reason.to_string())
    }

    pub(crate) fn no_credentials(reason: impl fmt::Display) -> Self {
        Self { is_credentials_error: true, ..Self::denied(reason) }
    }
}

impl fmt::Display for HttpFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for HttpFailure {}

impl HttpClient {
    /// Builds the client without connecting.
    pub(crate) fn new(base_url: &BaseUrl, route: &HttpRoute<'_>) -> Result<Self, ConfigError> {
        let is_https = base_url.scheme() == "https";
        let is_proxy_https = route.proxy.as_ref().is_some_and(|proxy| proxy.protocol() == ProxyProtocol::Https);
        let mut settings = AgentSettings {
            tls: (is_https || is_proxy_https).then(|| tls_config(route)).transpose()?,
            tunnel: route.proxy.clone().filter(|_| is_https),
            forwarded_origin: None,
            timeout: route.timeout,
        };
        let mut origin = format!("{}://{}", base_url.scheme(), base_url.authority());
        let via = route.proxy.as_ref().map(|proxy| format!(", through the proxy {}:{}", proxy.host(), proxy.port()));
        let mut headers = Vec::new();
        if let Some(proxy) = route.proxy.as_ref().filter(|_| !is_https) {
            headers.push(("host".to_owned(), base_url.authority()));
            if let Some(user) = proxy.username() {
                let login = STANDARD.encode(format!("{user}:{}", proxy.password().unwrap_or_default()));
                headers.push(("proxy-authorization".to_owned(), format!("Basic {login}")));
            }
            let scheme = if is_proxy_https { "https" } else { "http" };
            let proxy_origin = format!("{scheme}://{}:{}", proxy.host(), proxy.port());
            settings.forwarded_origin = Some(std::mem::replace(&mut origin, proxy_origin));
        }
        let agent = settings.agent(https::connector(settings.tls.clone()));
        let ca_setting = route.ca_setting.unwrap_or("ca_file in the credentials file");
        Ok(Self {
            agent,
            settings,
            origin,
            headers,
            via: via.unwrap_or_default(),
            ca_setting,
            stalls: StallLimits::default(),
        })
    }

    /// Returns the headers that the client adds by itself. One of them may be `Proxy-Authorization`.
    pub(crate) fn headers(&self) -> &[(String, String)] {
        &self.headers
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// Sends a request and waits for the whole response, whatever its status.
    pub(crate) fn send(
        &self,
        method: &str,
        target: &RequestTarget,
        headers: &[(String, String)],
        body: &[u8],
    ) -> Result<Response, HttpFailure> {
        let head = self.request(method, target, headers)?;
        let began = clock::now();
        let (response, attempt) = self.repeat_if_lost(&head, body.len(), |attempt| {
            let config = attempt.limit(self.agent.configure_request(head.clone()));
            let response = self.run(config.timeout_per_read(attempt.silence).build(), body)?;
            Ok((read_whole(response)?, attempt))
        })?;

        // A write may conflict with its own first attempt. Then its outcome is unknown, and the server is only slow.
        if attempt.is_repetition && !head.method().is_safe() && matches!(response.status, 409 | 412 | 423) {
            self.stalls.record(&head, body.len(), clock::now().saturating_duration_since(began));
            return Err(HttpFailure::new(
                HttpError::Timeout,
                "the request got no response, and its retry met a conflict; the first attempt may have succeeded",
            ));
        }
        Ok(response)
    }

    /// Sends a request once, with its own timeout, and waits for the whole response.
    pub(crate) fn send_once(
        &self,
        head: http::Request<()>,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Response, HttpFailure> {
        let head = self.agent.configure_request(head).timeout_global(Some(timeout)).build();
        self.run(head, body).and_then(read_whole).map_err(|error| self.failure(error))
    }

    /// Makes the attempts that [`StallLimits`] allows.
    fn repeat_if_lost<T>(
        &self,
        head: &http::Request<()>,
        body_bytes: usize,
        send: impl Fn(Attempt) -> Result<T, ureq::Error>,
    ) -> Result<T, HttpFailure> {
        let mut silences = self.stalls.of(head, body_bytes, self.timeout()).into_iter();
        let mut attempt = Attempt { silence: silences.next(), is_repetition: false };
        loop {
            let began = clock::now();
            let outcome = send(attempt);
            let elapsed = clock::now().saturating_duration_since(began);
            let failure = match outcome {
                Ok(response) => {
                    self.stalls.record(head, body_bytes, elapsed);
                    return Ok(response);
                }
                Err(error) => self.failure(error),
            };

            let has_time = attempt.silence.is_some() && elapsed < self.timeout();
            if failure.error != HttpError::Timeout || !has_time {
                return Err(failure);
            }
            info!("repeating a request that got no response", server = self.origin, error = failure.text);
            attempt = Attempt { silence: silences.next(), is_repetition: true };
        }
    }

    fn run(&self, head: http::Request<()>, body: &[u8]) -> Result<http::Response<Body>, ureq::Error> {
        if body.is_empty() && !["PUT", "POST", "PATCH"].contains(&head.method().as_str()) {
            return self.agent.run(head);
        }
        self.agent.run(head.map(|()| body))
    }

    /// Builds a request without its body.
    pub(crate) fn request(
        &self,
        method: &str,
        target: &RequestTarget,
        headers: &[(String, String)],
    ) -> Result<http::Request<()>, HttpFailure> {
        let RequestTarget { path, query } = target;
        let mark = if query.is_empty() { "" } else { "?" };
        let mut built = http::Request::builder().method(method).uri(format!("{}{path}{mark}{query}", self.origin));
        for (name, value) in self.headers.iter().chain(headers) {
            built = built.header(name, value);
        }
        built.body(()).map_err(HttpFailure::denied)
    }

    /// Sends a request, and returns before the response's body is read. The timeout applies to each read of that body.
    pub(crate) fn begin_download(
        &self,
        head: &http::Request<()>,
        body: &[u8],
    ) -> Result<http::Response<Body>, HttpFailure> {
        self.repeat_if_lost(head, body.len(), |attempt| {
            let config = self.stepwise(&self.agent, head.clone()).timeout_send_body(Some(self.timeout()));
            self.run(attempt.limit(config).build(), body)
        })
    }

    /// Makes an agent for one upload. Its connection is new, since a streamed body can't be sent again if an idle one
    /// turns out to be closed.
    pub(crate) fn upload_agent(&self, is_interrupted: Arc<AtomicBool>) -> Agent {
        let early = EarlyResponse { is_tunnelled: self.settings.tunnel.is_some(), is_interrupted };
        self.settings.agent(https::connector(self.settings.tls.clone()).chain(early))
    }

    /// Sends a request with a body of any size. The timeout applies to each write of that body.
    pub(crate) fn upload(&self, agent: &Agent, request: http::Request<SendBody<'_>>) -> Result<Response, HttpFailure> {
        let request = self.stepwise(agent, request).timeout_recv_body(Some(self.timeout())).build();
        agent.run(request).and_then(read_whole).map_err(|error| self.failure(error))
    }

    /// Replaces the timeout of a whole request by one for each step.
    fn stepwise<S: AsSendBody>(&self, agent: &Agent, request: http::Request<S>) -> ConfigBuilder<HttpCrateScope<S>> {
        let timeout = Some(self.timeout());
        agent
            .configure_request(request)
            .timeout_global(None)
            .timeout_resolve(timeout)
            .timeout_send_request(timeout)
            .timeout_recv_response(timeout)
            .timeout_per_write(timeout)
            .timeout_per_read(timeout)
    }

    pub(crate) fn failure(&self, error: ureq::Error) -> HttpFailure {
        let is_unknown_ca = matches!(&error, ureq::Error::Io(io) if tls::is_unknown_ca(io));
        let mut failure = HttpFailure::new(kind_of(&error), format!("{}{}", error_text(error), self.via));
        if is_unknown_ca {
            failure.text += &format!("; name a private CA by {}", self.ca_setting);
        }
        failure
    }
}

impl Attempt {
    fn limit(self, mut config: ConfigBuilder<HttpCrateScope<()>>) -> ConfigBuilder<HttpCrateScope<()>> {
        if self.silence.is_some() {
            config = config
                .timeout_connect(self.silence)
                .timeout_per_write(self.silence)
                .timeout_recv_response(self.silence);
        }
        // The idle connections may be as dead as the one that has failed.
        if self.is_repetition {
            config = config.max_idle_age(Duration::ZERO);
        }
        config
    }
}

impl AgentSettings {
    fn agent(&self, connector: impl Connector) -> Agent {
        let config = Agent::config_builder()
            .proxy(self.tunnel.clone())
            .max_redirects(0)
            .max_redirects_will_error(false)
            .http_status_as_error(false)
            .allow_non_standard_methods(true)
            .user_agent("kuorum")
            .max_response_header_size(RESPONSE_HEADER_BYTES_MAX)
            .max_idle_connections(CHUNKS_MAX + 1)
            .max_idle_connections_per_host(CHUNKS_MAX + 1)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(self.timeout))
            .build();
        match self.forwarded_origin.clone() {
            Some(origin) => {
                Agent::with_parts(config, connector.chain(AbsoluteForm(origin)), DefaultResolver::default())
            }
            None => Agent::with_parts(config, connector, DefaultResolver::default()),
        }
    }
}

fn read_whole(mut response: http::Response<Body>) -> Result<Response, ureq::Error> {
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
    Ok(Response { body, ..head_of(&response) })
}

/// Returns the status and headers of a response, with an empty body.
pub(crate) fn head_of(response: &http::Response<Body>) -> Response {
    Response { status: response.status().as_u16(), headers: header_pairs(response.headers()), body: Vec::new() }
}

/// Returns the headers whose values are text.
pub(crate) fn header_pairs(headers: &http::HeaderMap) -> Vec<(String, String)> {
    let text = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
    };
    headers.iter().filter_map(text).collect()
}

/// Returns the value of a header, by its name in any case.
pub(crate) fn header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

fn tls_config(route: &HttpRoute<'_>) -> Result<Arc<ClientConfig>, ConfigError> {
    let authorities = route.ca_file.map(|file| kuorum_base::files::misplaced::concealed(file).to_owned());
    let security = SecurityConfig { authorities, ..SecurityConfig::default() };
    let credentials = TlsCredentials::load(&security).map_err(|error| ConfigError::CaFile(error.into()))?;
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
