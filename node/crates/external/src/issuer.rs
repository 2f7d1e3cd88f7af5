//! Runs reqsign's credential providers over Kuorum's HTTP client.
//!
//! A provider reaches one server, and sees no file and only the variables that it is given. So it can't fall back to
//! another identity. Failures are described here, since reqsign drops their causes, or quotes whole responses.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::Mutex;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, HttpSend, ProvideCredential, StaticEnv};
use reqsign_crypto_rustcrypto::RustCryptoProvider;
use serde_json::{Map, Value};
use ureq::{Proxy, http};

use crate::aws::with_region_advice;
use crate::base_url::{BaseUrl, RequestTarget, percent_encode};
use crate::client::{HttpClient, HttpFailure, HttpRoute, header_pairs};
use crate::clock;
use crate::credentials::Credential;
use crate::error::ConfigError;
use crate::messages::{HttpError, Response};
use crate::{EnvLookup, proxy, xml_element};

/// The usual time for all requests of one fetch.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The error codes of STS and Entra ID after which another attempt may succeed. The AWS SDKs retry those of STS.
const TRANSIENT_CODES: [&str; 12] = [
    "Throttling",
    "ThrottlingException",
    "ThrottledException",
    "RequestThrottled",
    "RequestThrottledException",
    "RequestLimitExceeded",
    "TooManyRequestsException",
    "RequestTimeout",
    "RequestTimeoutException",
    "IDPCommunicationError",
    // STS also says this when it could not fetch the keys of the token's issuer.
    "InvalidIdentityToken",
    "temporarily_unavailable",
];
const SECRET_HEADERS: [&str; 4] =
    ["authorization", "x-amz-security-token", "x-aws-ec2-metadata-token", "x-identity-header"];

/// A server that issues temporary credentials.
#[derive(Clone)]
pub(crate) struct Issuer {
    client: Arc<HttpClient>,
    pub(crate) base_url: BaseUrl,
    /// Not for messages: on ECS its path is a secret.
    pub(crate) url: String,
    /// The time for all requests of one fetch.
    pub(crate) timeout: Duration,
    /// The environment that providers see.
    pub(crate) variables: HashMap<String, String>,
    /// Rewrites a JSON response that is valid, but that reqsign would refuse.
    pub(crate) normalize: fn(&mut Map<String, Value>),
    /// The statuses that are transient at this issuer, besides those that are so everywhere.
    pub(crate) transient_statuses: &'static [u16],
}

/// The HTTP client of one fetch.
struct Exchange {
    issuer: Issuer,
    deadline: Instant,
    secret: Option<String>,
    // A lock, since reqsign shares its client.
    failure: Mutex<Option<HttpFailure>>,
}

impl Issuer {
    /// Makes an issuer on the network, which may be behind a proxy. Sends no request.
    pub(crate) fn remote(url: &str, entry: &Credential, env: EnvLookup<'_>) -> Result<Self, ConfigError> {
        let proxy = proxy::choose(&server_of(url)?, entry.proxy.as_deref(), env)?;
        Self::new(url, entry, proxy)
    }

    /// Makes an issuer for an agent or metadata service of this machine. A proxy would reach its own, and get another
    /// identity.
    pub(crate) fn local(url: &str, entry: &Credential) -> Result<Self, ConfigError> {
        Self::new(url, entry, None)
    }

    fn new(url: &str, entry: &Credential, proxy: Option<Proxy>) -> Result<Self, ConfigError> {
        let base_url = server_of(url)?;
        let route = HttpRoute {
            proxy,
            ca_file: entry.ca_file.as_deref(),
            ca_setting: entry.ca_setting,
            keeps_system_cas: true,
            timeout: TIMEOUT,
        };
        let client = Arc::new(HttpClient::new(&base_url, &route)?);
        Ok(Self {
            client,
            base_url,
            url: url.to_owned(),
            timeout: TIMEOUT,
            variables: HashMap::new(),
            normalize: |_| {},
            transient_statuses: &[],
        })
    }

    /// Runs a provider, and blocks meanwhile. `secret` is one that the provider sends in a body. No error quotes it.
    pub(crate) fn fetch<P: ProvideCredential>(
        &self,
        provider: &P,
        secret: Option<&str>,
    ) -> Result<P::Credential, HttpFailure> {
        let exchange = Arc::new(Exchange {
            issuer: self.clone(),
            deadline: clock::now() + self.timeout,
            secret: secret.map(str::to_owned),
            failure: Mutex::new(None),
        });
        let env = StaticEnv { home_dir: None, envs: self.variables.clone() };
        let context = offline_context().with_env(env).with_http_send(Arc::clone(&exchange));
        let outcome = complete(provider.provide_credential(&context));

        if let Some(failure) = exchange.failure.lock().take() {
            return Err(failure);
        }
        match outcome {
            Ok(Some(credential)) => Ok(credential),
            Ok(None) => Err(HttpFailure::denied("a setting of the identity, such as its role or client id, is empty")),
            Err(error) if error.kind() == reqsign_core::ErrorKind::Unexpected => Err(transient(error.to_string())),
            Err(error) => Err(HttpFailure::denied(error)),
        }
    }
}

impl HttpSend for Exchange {
    async fn http_send(&self, request: http::Request<Bytes>) -> reqsign_core::Result<http::Response<Bytes>> {
        self.send(&request).map(http::Response::new).map_err(|failure| {
            *self.failure.lock() = Some(failure);
            reqsign_core::Error::unexpected("the request failed")
        })
    }
}

impl Exchange {
    /// Returns the body of a response with the status 200.
    fn send(&self, request: &http::Request<Bytes>) -> Result<Bytes, HttpFailure> {
        let uri = request.uri();
        let target = RequestTarget { path: uri.path().to_owned(), query: uri.query().unwrap_or_default().to_owned() };
        let mut headers = header_pairs(request.headers());
        headers.retain(|(name, _)| name != "host" && name != "content-length");

        let client = &self.issuer.client;
        let head = client.request(request.method().as_str(), &target, &headers)?;
        let time_left = self.deadline.saturating_duration_since(clock::now());
        let sent = client.send_once(head, request.body(), time_left);
        let response = sent.map_err(|failure| with_region_advice(failure, &self.issuer.base_url))?;

        if response.status != 200 {
            headers.retain(|(name, _)| SECRET_HEADERS.contains(&name.as_str()));
            let secrets: Vec<String> = headers.into_iter().map(|(_, value)| value).chain(self.secret.clone()).collect();
            return Err(refusal(&response, &secrets, self.issuer.transient_statuses));
        }
        let Ok(mut fields) = serde_json::from_slice(&response.body) else {
            return Ok(Bytes::copy_from_slice(response.body.trim_ascii()));
        };
        (self.issuer.normalize)(&mut fields);
        Ok(Value::Object(fields).to_string().into())
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

/// Describes an error response of AWS or Azure by its code and message.
fn refusal(response: &Response, secrets: &[String], transient_statuses: &[u16]) -> HttpFailure {
    let body = String::from_utf8_lossy(&response.body);
    let json: Value = serde_json::from_str(&body).unwrap_or_default();
    let field = |name: &str| json[name].as_str().or_else(|| xml_element(&body, name))?.lines().next();
    let code = ["Code", "code", "error"].into_iter().find_map(field);
    let message = ["Message", "message", "error_description"].into_iter().find_map(field);

    let mut details: String = [code, message].into_iter().flatten().map(|part| format!(": {part}")).collect();
    for secret in secrets {
        let mut encoded = String::new();
        percent_encode(secret.as_bytes(), &mut encoded);
        details = details.replace(secret, "*").replace(&encoded, "*");
    }
    // Entra ID appends the ids of the request.
    let details = details.split(" Trace ID:").next().unwrap_or_default().trim_end_matches('.');
    let text = format!("it answers with status {}{details}", response.status);

    let is_busy = matches!(response.status, 408 | 429 | 500..) || transient_statuses.contains(&response.status);
    if is_busy || code.is_some_and(|code| TRANSIENT_CODES.contains(&code)) {
        return transient(text);
    }
    HttpFailure::denied(text)
}

fn server_of(url: &str) -> Result<BaseUrl, ConfigError> {
    let (base_url, _) = BaseUrl::parse_request_url(url)
        .map_err(|error| ConfigError::Url(error).within("the endpoint for credentials"))?;
    Ok(base_url)
}

/// Returns a failure after which a plugin tries again.
pub(crate) fn transient(text: impl Into<String>) -> HttpFailure {
    HttpFailure::new(HttpError::Connect, text)
}

/// Returns a context in which reqsign can sign, but has no network, files or variables.
pub(crate) fn offline_context() -> Context {
    Context::new().with_crypto(RustCryptoProvider::new())
}

/// Runs a call of reqsign. It needs no executor, since all I/O in its contexts blocks.
pub(crate) fn complete<T>(call: impl Future<Output = reqsign_core::Result<T>>) -> reqsign_core::Result<T> {
    call.now_or_never().unwrap_or_else(|| Err(reqsign_core::Error::unexpected("reqsign waits for asynchronous I/O")))
}

pub(crate) fn timestamp(unix_ms: u64) -> Timestamp {
    Timestamp::default().saturating_add(Duration::from_millis(unix_ms))
}

pub(crate) fn unix_ms(time: Timestamp) -> u64 {
    u64::try_from(time.as_second()).unwrap_or(0) * 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_its_reason_and_no_secret() {
        let entra = r#"{"error": "invalid_client", "error_description": "AADSTS1: s3cret+ is bad. Trace ID: 1"}"#;
        let sts = "<Error><Code>Throttling</Code><Message>s3cret%2B</Message></Error>";
        for (status, body, error, details) in [
            (401, entra, HttpError::Denied, ": invalid_client: AADSTS1: * is bad"),
            (400, sts, HttpError::Connect, ": Throttling: *"),
            (400, "<Code>InvalidIdentityToken</Code>", HttpError::Connect, ": InvalidIdentityToken"),
            (400, "<Code>RequestLimitExceeded</Code>", HttpError::Connect, ": RequestLimitExceeded"),
            (404, "", HttpError::Denied, ""),
            (429, "", HttpError::Connect, ""),
            (503, "<html>s3cret+", HttpError::Connect, ""),
        ] {
            let response = Response { status, headers: Vec::new(), body: body.into() };
            let failure = refusal(&response, &["s3cret+".to_owned()], &[]);
            assert_eq!((failure.error, failure.text), (error, format!("it answers with status {status}{details}")));
        }
    }
}
