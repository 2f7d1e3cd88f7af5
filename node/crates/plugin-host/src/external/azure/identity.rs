//! Workload identity: the federated token of a pod is exchanged at Microsoft Entra ID for an access token to Azure
//! Storage.
//!
//! The exchange is OAuth's client credentials grant, with the federated token as the client assertion (RFC 7523).

use std::path::PathBuf;

use kuorum_base::clock;
use serde_json::Value;
use time::{Duration, OffsetDateTime};

use super::AzureConfig;
use crate::bindings::kuorum::policy::outbound_http::{HttpError, Response};
use crate::external::base_url::{BaseUrl, RequestTarget, percent_encode};
use crate::external::client::{HttpClient, HttpFailure, HttpRoute};
use crate::external::credentials::Credential;
use crate::external::expiring::{Expiring, ExpiringCache, ISSUER_TIMEOUT, read_token};
use crate::external::{EnvLookup, proxy};

/// The authority of Azure's public cloud.
const AUTHORITY: &str = "https://login.microsoftonline.com";
/// The scope of Azure Storage, in all clouds.
const SCOPE: &str = "https://storage.azure.com/.default";
const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// The longest lifetime that is believed. Tokens of managed identities last for a day.
const LIFETIME_SECONDS_MAX: u64 = 2 * 86_400;
const REFUSED_ADVICE: &str =
    "check the client id, the tenant id, and that the identity has a federated credential for this service account";

/// Caches the access token of an identity until it is due for a refresh.
pub(in crate::external) struct WorkloadIdentity {
    exchange: TokenExchange,
    client: HttpClient,
    cache: ExpiringCache<String>,
}

/// The request for an access token.
struct TokenExchange {
    base_url: BaseUrl,
    target: RequestTarget,
    client_id: String,
    token_file: PathBuf,
}

impl TokenExchange {
    fn new(azure: &AzureConfig, env: EnvLookup<'_>) -> Result<Self, String> {
        let required = |field: &str, variable: &str| {
            env(variable).ok_or_else(|| {
                format!(
                    "its credentials have no azure.{field}, and {variable} is not set; on AKS, label the pod \
                     azure.workload.identity/use=true and annotate its service account with the client id"
                )
            })
        };
        let client_id = azure.client_id.clone().map_or_else(|| required("client_id", "AZURE_CLIENT_ID"), Ok)?;
        let tenant = azure.tenant_id.clone().map_or_else(|| required("tenant_id", "AZURE_TENANT_ID"), Ok)?;
        let named = || required("token_file", "AZURE_FEDERATED_TOKEN_FILE").map(PathBuf::from);
        let token_file = azure.token_file.clone().map_or_else(named, Ok)?;
        if tenant.is_empty() || !tenant.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
            return Err(format!("the tenant id {tenant:?} is neither a GUID nor a domain name"));
        }
        let authority = azure.endpoint.clone().or_else(|| env("AZURE_AUTHORITY_HOST"));
        let authority = authority.as_deref().unwrap_or(AUTHORITY).trim_end_matches('/');
        // Azure's SDKs take a host without a scheme.
        let scheme = if authority.contains("://") { "" } else { "https://" };
        let (base_url, target) = BaseUrl::parse_request_url(&format!("{scheme}{authority}/{tenant}/oauth2/v2.0/token"))
            .map_err(|problem| format!("the authority host: {problem}"))?;
        if !base_url.is_confidential() && azure.endpoint.is_none() {
            return Err(format!("the authority {} needs https, unless azure.endpoint names it", base_url.authority()));
        }
        Ok(Self { base_url, target, client_id, token_file })
    }

    fn form(&self, assertion: &str) -> String {
        let mut form = "grant_type=client_credentials".to_owned();
        for (name, value) in [
            ("&client_id=", self.client_id.as_str()),
            ("&scope=", SCOPE),
            ("&client_assertion_type=", ASSERTION_TYPE),
            ("&client_assertion=", assertion),
        ] {
            form.push_str(name);
            percent_encode(value.as_bytes(), &mut form);
        }
        form
    }
}

impl WorkloadIdentity {
    /// Sends no request. The error is a sentence.
    pub(super) fn new(azure: &AzureConfig, entry: &Credential, env: EnvLookup<'_>) -> Result<Self, String> {
        let exchange = TokenExchange::new(azure, env)?;
        let proxy = proxy::choose(&exchange.base_url, entry.proxy.as_deref(), env)?;
        let ca_file = entry.ca_file.as_deref();
        let route = HttpRoute { proxy, ca_file, keeps_system_cas: true, timeout: ISSUER_TIMEOUT };
        let cache = ExpiringCache::new(format!("access token from {}", exchange.base_url.authority()));
        Ok(Self { client: HttpClient::new(&exchange.base_url, &route)?, exchange, cache })
    }

    /// Adds a valid access token to a request, and the date that Azure demands with it.
    pub(super) fn add_to(&self, headers: &mut Vec<(String, String)>) -> Result<(), HttpFailure> {
        let token = self.cache.get(clock::unix_ms, || self.fetch())?;
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case("x-ms-date"));
        headers.push(("x-ms-date".to_owned(), http_date(clock::unix_ms())));
        headers.push(("authorization".to_owned(), format!("Bearer {token}")));
        Ok(())
    }

    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
    }

    fn fetch(&self) -> Result<Expiring<String>, HttpFailure> {
        let assertion = read_token(&self.exchange.token_file).map_err(HttpFailure::denied)?;
        let kind = ("content-type".to_owned(), "application/x-www-form-urlencoded".to_owned());
        let (form, asked_ms) = (self.exchange.form(&assertion), clock::unix_ms());
        access_token(&self.client.send("POST", &self.exchange.target, &[kind], form.as_bytes())?, &assertion, asked_ms)
    }
}

/// Reads the authority's response. The error quotes no token.
fn access_token(response: &Response, assertion: &str, asked_ms: u64) -> Result<Expiring<String>, HttpFailure> {
    let (status, json) = (response.status, serde_json::from_slice::<Value>(&response.body).unwrap_or_default());
    let transient = |text: &str| HttpFailure::new(HttpError::Connect, text);
    if status == 200 {
        let is_token = |token: &&str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        let token = json["access_token"].as_str().filter(is_token);
        let token = token.ok_or_else(|| transient("its response has no access_token"))?;
        let seconds = json["expires_in"].as_u64().or_else(|| json["expires_in"].as_str()?.parse().ok());
        let seconds = seconds.ok_or_else(|| transient("its response has no expires_in"))?;
        return Ok(Expiring::new(token.to_owned(), asked_ms, asked_ms + seconds.min(LIFETIME_SECONDS_MAX) * 1_000));
    }
    let details = ["error", "error_description"].into_iter().filter_map(|name| json[name].as_str()?.lines().next());
    let details: String = details.map(|details| format!(": {details}")).collect();
    let details = details.replace(assertion, "*");
    // The ids of the request follow the description.
    let details = details.split(" Trace ID:").next().unwrap_or_default().trim_end_matches('.');
    let why = format!("it answers with status {status}{details}");
    match matches!(status, 408 | 429 | 500..) || json["error"] == "temporarily_unavailable" {
        true => Err(transient(&why)),
        false => Err(HttpFailure::denied(format!("{why}; {REFUSED_ADVICE}"))),
    }
}

/// Formats a time as `Sat, 19 Dec 2026 18:20:00 GMT`.
fn http_date(unix_ms: u64) -> String {
    let since_epoch = Duration::milliseconds(i64::try_from(unix_ms).unwrap_or(i64::MAX));
    let at = OffsetDateTime::UNIX_EPOCH.saturating_add(since_epoch);
    let (weekday, month, (hour, minute, second)) = (at.weekday().to_string(), at.month().to_string(), at.to_hms());
    format!("{weekday:.3}, {:02} {month:.3} {} {hour:02}:{minute:02}:{second:02} GMT", at.day(), at.year())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The URL that tokens would be fetched from. No client is made.
    fn url(table: &str, set: &[(&str, &str)]) -> Result<String, String> {
        let env = |name: &str| set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        let TokenExchange { base_url, target, .. } = TokenExchange::new(&toml::from_str(table).unwrap(), &env)?;
        Ok(format!("{}://{}{}", base_url.scheme(), base_url.authority(), target.path))
    }

    #[test]
    fn the_authority_is_that_of_the_public_cloud_unless_another_is_named() {
        let pod = [("AZURE_CLIENT_ID", "c"), ("AZURE_TENANT_ID", "t"), ("AZURE_FEDERATED_TOKEN_FILE", "f")];
        let at = |table: &str, host| url(table, &[pod[0], pod[1], pod[2], ("AZURE_AUTHORITY_HOST", host)]);
        assert_eq!(url("", &pod).unwrap(), "https://login.microsoftonline.com/t/oauth2/v2.0/token");
        for host in ["https://a/", "https://a", "a"] {
            assert_eq!(at("", host).unwrap(), "https://a/t/oauth2/v2.0/token");
        }
        assert_eq!(at("", "http://a").unwrap_err(), "the authority a needs https, unless azure.endpoint names it");
        assert_eq!(at("endpoint = 'http://b'\ntenant_id = 'u'", "a").unwrap(), "http://b/u/oauth2/v2.0/token");
        assert!(at("tenant_id = 'u/v'", "a").unwrap_err().contains("neither a GUID"));
        assert!(url("", &pod[..2]).unwrap_err().contains("AZURE_FEDERATED_TOKEN_FILE is not set; on AKS"));
    }

    #[test]
    fn a_response_gives_a_token_or_a_reason_without_secrets() {
        let check = |status: u16, body: &str| {
            let read = access_token(&Response { status, headers: Vec::new(), body: body.into() }, "s3cret", 0);
            read.map(|token| token.refresh_ms).map_err(|failure| (failure.error, failure.text))
        };
        assert_eq!(check(200, r#"{"access_token": "a", "expires_in": 3600}"#), Ok(3_300_000));
        assert_eq!(check(200, r#"{"access_token": "a", "expires_in": "60"}"#), Ok(30_000));
        for (status, body) in [(200, r#"{"access_token": "a"}"#), (200, "<html>"), (429, ""), (503, "")] {
            assert_eq!(check(status, body).unwrap_err().0, HttpError::Connect, "{status} {body}");
        }
        let refusal = r#"{"error": "invalid_client", "error_description": "AADSTS1: s3cret is bad. Trace ID: 1"}"#;
        let expected = format!("it answers with status 401: invalid_client: AADSTS1: * is bad; {REFUSED_ADVICE}");
        assert_eq!(check(401, refusal), Err((HttpError::Denied, expected)));
    }

    #[test]
    fn the_date_is_that_of_http() {
        assert_eq!(http_date(784_111_777_000), "Sun, 06 Nov 1994 08:49:37 GMT");
    }
}
