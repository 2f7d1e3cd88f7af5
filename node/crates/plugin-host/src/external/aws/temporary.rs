//! Temporary access keys, from STS for a web identity token (IRSA) or from a container endpoint (ECS, EKS Pod
//! Identity).
//!
//! Token files are reread for each key, since the kubelet rotates them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::clock;

use super::{AwsConfig, NO_IMDS, element, required};
use crate::bindings::kuorum::policy::outbound_http::{HttpError, Response};
use crate::external::base_url::{BaseUrl, RequestTarget, percent_encode};
use crate::external::client::{HttpClient, HttpFailure, HttpRoute};
use crate::external::credentials::Credential;
use crate::external::expiring::{Expiring, ExpiringCache, ISSUER_TIMEOUT, REFRESH_BEFORE_MS, read_token};
use crate::external::sigv4::AccessKey;
use crate::external::{EnvLookup, proxy};

/// The address of the ECS agent, the base of a relative URI.
const ECS: Ipv4Addr = Ipv4Addr::new(169, 254, 170, 2);
/// Besides loopback, the AWS SDKs allow plain HTTP only to these container endpoints: ECS and EKS Pod Identity.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(ECS),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

/// The endpoint that issues keys, with its protocol and token.
pub(super) struct KeyIssuer {
    base_url: BaseUrl,
    target: RequestTarget,
    protocol: IssuerProtocol,
    token: IssuerToken,
}

enum IssuerProtocol {
    /// The form fields of `AssumeRoleWithWebIdentity`, without the token.
    Sts(String),
    Container,
}

enum IssuerToken {
    None,
    Text(String),
    File(PathBuf),
}

/// Caches an issuer's key until it is due for a refresh.
pub(super) struct TemporaryKeys {
    issuer: KeyIssuer,
    client: HttpClient,
    cache: ExpiringCache<AccessKey>,
}

impl KeyIssuer {
    pub(super) fn sts(aws: &AwsConfig, region: &str, env: EnvLookup<'_>) -> Result<Self, String> {
        let role = aws.role_arn.clone().map_or_else(|| required("AWS_ROLE_ARN", env), Ok)?;
        let named = || required("AWS_WEB_IDENTITY_TOKEN_FILE", env).map(PathBuf::from);
        let token = IssuerToken::File(aws.token_file.clone().map_or_else(named, Ok)?);
        let session = env("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "kuorum".to_owned());
        let mut form = "Action=AssumeRoleWithWebIdentity&Version=2011-06-15".to_owned();
        for (name, value) in [("&RoleArn=", role), ("&RoleSessionName=", session)] {
            form.push_str(name);
            percent_encode(value.as_bytes(), &mut form);
        }
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        let url = (aws.endpoint.clone())
            .or_else(|| env("AWS_ENDPOINT_URL_STS"))
            .or_else(|| env("AWS_ENDPOINT_URL"))
            .unwrap_or_else(|| format!("https://sts.{region}.{domain}"));
        let issuer = Self::at(&url, IssuerProtocol::Sts(form), token)?;
        match issuer.base_url.is_confidential() || aws.endpoint.is_some() {
            true => Ok(issuer),
            false => Err(format!("{} needs https, unless aws.endpoint names it", issuer.name())),
        }
    }

    pub(super) fn container(aws: &AwsConfig, env: EnvLookup<'_>) -> Result<Self, String> {
        let relative = env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let url = (aws.endpoint.clone())
            .or_else(|| relative.map(|path| format!("http://{ECS}/{}", path.trim_start_matches('/'))))
            .or_else(|| env("AWS_CONTAINER_CREDENTIALS_FULL_URI"))
            .ok_or("neither AWS_CONTAINER_CREDENTIALS_FULL_URI nor AWS_CONTAINER_CREDENTIALS_RELATIVE_URI is set")?;
        let file = aws.token_file.clone().or_else(|| env("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(Into::into));
        let text = || env("AWS_CONTAINER_AUTHORIZATION_TOKEN").map_or(IssuerToken::None, IssuerToken::Text);
        let issuer = Self::at(&url, IssuerProtocol::Container, file.map_or_else(text, IssuerToken::File))?;
        let is_agent = issuer.base_url.host().parse().is_ok_and(|address| AGENTS.contains(&address));
        if issuer.base_url.is_confidential() || is_agent {
            return Ok(issuer);
        }
        Err(format!("{} must have https, or be on loopback or the agent of ECS or EKS; {NO_IMDS}", issuer.name()))
    }

    fn at(url: &str, protocol: IssuerProtocol, token: IssuerToken) -> Result<Self, String> {
        let (base_url, target) =
            BaseUrl::parse_request_url(url).map_err(|problem| format!("the endpoint for keys: {problem}"))?;
        Ok(Self { base_url, target, protocol, token })
    }

    /// The issuer's name in messages. The path is left out, since on ECS it is a secret.
    fn name(&self) -> String {
        match self.protocol {
            IssuerProtocol::Sts(_) => format!("STS at {}", self.base_url.authority()),
            IssuerProtocol::Container => format!("the container endpoint {}", self.base_url.authority()),
        }
    }
}

impl IssuerToken {
    fn read(&self) -> Result<Option<String>, String> {
        match self {
            Self::None => Ok(None),
            Self::Text(text) => Ok(Some(text.clone())),
            Self::File(path) => read_token(path).map(Some),
        }
    }
}

impl TemporaryKeys {
    pub(super) fn new(issuer: KeyIssuer, entry: &Credential, env: EnvLookup<'_>) -> Result<Self, String> {
        let proxy = match issuer.protocol {
            IssuerProtocol::Sts(_) => proxy::choose(&issuer.base_url, entry.proxy.as_deref(), env)?,
            // The agent is local to this machine, so a proxy could not reach it.
            IssuerProtocol::Container => None,
        };
        let ca_file = entry.ca_file.as_deref();
        let route = HttpRoute { proxy, ca_file, keeps_system_cas: true, timeout: ISSUER_TIMEOUT };
        let cache = ExpiringCache::new(format!("access key from {}", issuer.name()));
        Ok(Self { client: HttpClient::new(&issuer.base_url, &route)?, issuer, cache })
    }

    /// Returns a valid key.
    pub(super) fn key(&self) -> Result<Arc<AccessKey>, HttpFailure> {
        self.cache.get(clock::unix_ms, || self.fetch())
    }

    /// Makes the next request fetch a new key.
    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
    }

    fn fetch(&self) -> Result<Expiring<AccessKey>, HttpFailure> {
        let KeyIssuer { target, protocol, token, .. } = &self.issuer;
        let token = token.read().map_err(HttpFailure::denied)?;
        let Response { status, body, .. } = match protocol {
            IssuerProtocol::Sts(fields) => {
                let mut form = format!("{fields}&WebIdentityToken=");
                percent_encode(token.as_deref().unwrap_or_default().as_bytes(), &mut form);
                let kind = ("content-type".to_owned(), "application/x-www-form-urlencoded".to_owned());
                self.client.send("POST", target, &[kind], form.as_bytes())
            }
            IssuerProtocol::Container => {
                let login = token.clone().map(|token| ("authorization".to_owned(), token));
                self.client.send("GET", target, login.as_slice(), &[])
            }
        }?;
        let text = String::from_utf8_lossy(&body);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let field = |name: &str| json[name].as_str().or_else(|| element(&text, name)).filter(|value| !value.is_empty());
        let transient = |text: String| HttpFailure { error: HttpError::Connect, text, lacks_credentials: true };
        if status == 200 {
            return issued_key(&field, clock::unix_ms()).map_err(transient);
        }
        let (code, message) = (field("Code").or_else(|| field("code")), field("Message").or_else(|| field("message")));
        let details: String = [code, message].into_iter().flatten().map(|details| format!(": {details}")).collect();
        let details = token.map_or(details.clone(), |token| details.replace(&token, "*"));
        let why = format!("it answers with status {status}{details}");
        let is_transient =
            matches!(status, 408 | 429 | 500..) || matches!(code, Some("Throttling" | "IDPCommunicationError"));
        Err(if is_transient { transient(why) } else { HttpFailure::denied(why) })
    }
}

/// Reads the fields of a response. The error quotes none of them.
fn issued_key<'a>(field: &dyn Fn(&str) -> Option<&'a str>, now_ms: u64) -> Result<Expiring<AccessKey>, String> {
    let needed = |name: &str| field(name).map(str::to_owned).ok_or_else(|| format!("its response has no {name}"));
    let session_token = field("SessionToken").or_else(|| field("Token")).map(str::to_owned);
    let key = AccessKey { id: needed("AccessKeyId")?, secret: needed("SecretAccessKey")?, session_token };
    let expires_ms = match field("Expiration") {
        Some(text) => {
            clock::date::parse(text, now_ms).map_err(|_| "the Expiration in its response is no RFC 3339 time")?
        }
        // A container endpoint may return a static key. It is refreshed anyway.
        None if key.session_token.is_none() => now_ms + 2 * REFRESH_BEFORE_MS,
        None => return Err("its response has no Expiration".to_owned()),
    };
    if expires_ms <= now_ms {
        return Err(format!("its key expired at {}; check this machine's clock", clock::date::text(expires_ms)));
    }
    Ok(Expiring::new(key, now_ms, expires_ms))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// The URL that keys would be fetched from. No client is made.
    fn url(table: &str, set: &[(&str, &str)]) -> Result<String, String> {
        let aws: AwsConfig = toml::from_str(table).unwrap();
        let env = |name: &str| set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        let KeyIssuer { base_url, target, .. } = match &aws.region {
            Some(region) => KeyIssuer::sts(&aws, region, &env)?,
            None => KeyIssuer::container(&aws, &env)?,
        };
        Ok(format!("{}://{}{}?{}", base_url.scheme(), base_url.authority(), target.path, target.query))
    }

    #[test]
    fn sts_is_that_of_the_region_unless_another_is_named() {
        let pod = [("AWS_ROLE_ARN", "arn"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "token")];
        assert_eq!(url("region = 'eu-west-1'", &pod).unwrap(), "https://sts.eu-west-1.amazonaws.com/?");
        assert_eq!(url("region = 'cn-north-1'", &pod).unwrap(), "https://sts.cn-north-1.amazonaws.com.cn/?");
        let plain = [pod[0], pod[1], ("AWS_ENDPOINT_URL", "https://a"), ("AWS_ENDPOINT_URL_STS", "http://b")];
        assert_eq!(url("region = 'r'", &plain[..3]).unwrap(), "https://a/?");
        assert_eq!(url("region = 'r'", &plain).unwrap_err(), "STS at b needs https, unless aws.endpoint names it");
        assert_eq!(url("region = 'r'\nendpoint = 'http://c/sts/'", &plain).unwrap(), "http://c/sts/?");
        assert!(url("region = 'r'", &pod[..1]).unwrap_err().contains("AWS_WEB_IDENTITY_TOKEN_FILE, which is not set"));
    }

    #[test]
    fn a_container_endpoint_without_tls_is_on_loopback_or_a_known_agent() {
        let relative = [("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/credentials/id")];
        assert_eq!(url("", &relative).unwrap(), "http://169.254.170.2/v2/credentials/id?");
        let full = |uri| url("", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri)]);
        for uri in ["http://169.254.170.23/v1?", "http://[fd00:ec2::23]/v1?", "http://[::1]:8/?a=b", "https://a/b?"] {
            assert_eq!(full(uri).as_deref(), Ok(uri));
        }
        for uri in ["http://169.254.169.254/latest", "http://a/b"] {
            assert!(full(uri).unwrap_err().ends_with(NO_IMDS), "{uri}");
        }
        assert!(url("", &[]).unwrap_err().starts_with("neither AWS_CONTAINER_"));
    }

    #[test]
    fn a_key_is_cached_and_a_busy_issuer_is_a_transient_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let key = |id: &str| {
                format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"s","Expiration":"2200-01-01T00:00:00Z"}}"#)
            };
            for (status, body) in [(200, key("one")), (503, String::new()), (200, key("two"))] {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
                write!(stream, "HTTP/1.1 {status} A\r\nConnection: close\r\n\r\n{body}").unwrap();
            }
        });
        let entry: Credential = toml::from_str(&format!("server = '{url}'\naws.endpoint = '{url}'")).unwrap();
        let issuer = KeyIssuer::container(entry.aws.as_ref().unwrap(), &|_| None).unwrap();
        let keys = TemporaryKeys::new(issuer, &entry, &|_| None).unwrap();
        let id = || keys.key().map(|key| key.id.clone()).map_err(|failure| failure.error);
        assert_eq!(id().as_deref(), Ok("one"));
        assert_eq!(id().as_deref(), Ok("one"));
        keys.invalidate();
        assert_eq!(id(), Err(HttpError::Connect));
        assert_eq!(id().as_deref(), Ok("two"));
    }

    #[test]
    fn a_key_is_refreshed_five_minutes_before_it_expires_or_after_half_of_a_short_life() {
        let refresh_ms = |expiration: &'static str| {
            let field = |name: &str| Some(if name == "Expiration" { expiration } else { "text" });
            issued_key(&field, 60_000).map(|issued| issued.refresh_ms)
        };
        assert_eq!(refresh_ms("1970-01-01T01:00:00Z"), Ok(3_300_000));
        assert_eq!(refresh_ms("1970-01-01T00:03:00.000+00:00"), Ok(120_000));
        assert!(refresh_ms("1970-01-01T00:00:59Z").unwrap_err().contains("check this machine's clock"));
    }
}
