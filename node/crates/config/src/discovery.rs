//! Discovery settings: without `--initial-cluster`, the initial members come from DNS or from a discovery service.
//!
//! The rules and messages are etcd's. No lookup happens here; the server does that at its first start.

use std::time::Duration;

use super::error::{Result, refused};
use super::settings::Settings;
use super::{CertificateFiles, SecurityConfig};

/// Where the members of a new cluster are looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    Dns(DnsConfig),
    Registry(Box<RegistryConfig>),
}

/// SRV records that name the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsConfig {
    pub domain: String,
    /// The suffix of the SRV service name, after `etcd-server-` and `etcd-server-ssl-`. May be empty.
    pub service: String,
}

/// The discovery service: an etcd or Kuorum cluster at which members register under a common token.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryConfig {
    pub token: String,
    /// URLs. An endpoint given without a scheme gets `http://` or `https://`.
    pub endpoints: Vec<String>,
    pub security: SecurityConfig,
    /// Name and password.
    pub user: Option<(String, String)>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
}

/// Omits the password.
impl std::fmt::Debug for RegistryConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryConfig").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

/// Refuses what etcd refuses at every start, also with data.
pub(super) fn check_sources(settings: &Settings) -> Result<()> {
    let (domain, endpoints) = (settings.text("discovery-srv"), settings.list("discovery-endpoints"));
    // etcd can't tell the default in a file from a missing key.
    let is_given = if settings.from_file { Settings::is_changed } else { Settings::is_set };
    let has_list = is_given(settings, "initial-cluster") && !settings.text("initial-cluster").is_empty();
    let sources = [has_list, !domain.is_empty(), !endpoints.is_empty()];
    if sources.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(refused(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" \
             or \"discovery-srv\"",
        ));
    }
    let has_token = !settings.text("discovery-token").is_empty();
    if has_token == endpoints.is_empty() {
        return Err(refused("both --discovery-token and --discovery-endpoints must be set"));
    }
    if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err(refused("--discovery-endpoints must not contain empty endpoints"));
    }
    Ok(())
}

/// # Errors
/// If a member without data can't look for the others with these settings.
pub(super) fn discovery(settings: &mut Settings) -> Result<Option<Discovery>> {
    let (domain, service) = (settings.text("discovery-srv"), settings.text("discovery-srv-name"));
    let endpoints = settings.list("discovery-endpoints");
    match (domain, service) {
        ("", _) if !endpoints.is_empty() => registry(settings, &endpoints).map(Some),
        ("", "") => Ok(None),
        ("", _) if settings.from_file || settings.is_set("initial-cluster") => {
            let reason = "it needs --discovery-srv".to_owned();
            settings
                .warn("flag has no effect", vec![("flag-name", "discovery-srv-name".to_owned()), ("reason", reason)]);
            Ok(None)
        }
        ("", _) => Err(refused("--discovery-srv-name needs --discovery-srv, which names the domain")),
        _ => Ok(Some(Discovery::Dns(DnsConfig { domain: domain.to_owned(), service: service.to_owned() }))),
    }
}

fn registry(settings: &Settings, endpoints: &[String]) -> Result<Discovery> {
    let when_calling = match (settings.path("discovery-cert"), settings.path("discovery-key")) {
        (None, None) => None,
        (Some(certificate), Some(key)) => Some(CertificateFiles { certificate, key }),
        _ => return Err(refused("--discovery-cert and --discovery-key go together: set both, or neither")),
    };
    let authorities = settings.path("discovery-cacert");
    let believes_anyone = settings.bool("discovery-insecure-skip-tls-verify");
    let uses_tls = when_calling.is_some()
        || authorities.is_some()
        || believes_anyone
        || !settings.bool("discovery-insecure-transport");
    let scheme = if uses_tls { "https" } else { "http" };
    let url = |endpoint: &String| match endpoint.contains("://") {
        true => endpoint.trim().to_owned(),
        false => format!("{scheme}://{}", endpoint.trim()),
    };
    let duration = |name: &str| settings.positive(name).ok_or_else(|| refused(format!("--{name} must be >0")));
    Ok(Discovery::Registry(Box::new(RegistryConfig {
        token: settings.text("discovery-token").to_owned(),
        endpoints: endpoints.iter().map(url).collect(),
        security: SecurityConfig { when_calling, authorities, believes_anyone, ..SecurityConfig::default() },
        user: user(settings)?,
        dial_timeout: duration("discovery-dial-timeout")?,
        request_timeout: duration("discovery-request-timeout")?,
        keepalive_interval: duration("discovery-keepalive-time")?,
        keepalive_timeout: duration("discovery-keepalive-timeout")?,
    })))
}

/// The password comes from `--discovery-user=name:password` or from `--discovery-password`.
fn user(settings: &Settings) -> Result<Option<(String, String)>> {
    let (user, password) = (settings.text("discovery-user"), settings.text("discovery-password"));
    let pair = match (user, password) {
        ("", "") => return Ok(None),
        (user, "") => user.split_once(':'),
        (user, password) => Some((user, password)),
    };
    match pair {
        Some((name, password)) if !name.is_empty() => Ok(Some((name.to_owned(), password.to_owned()))),
        _ => Err(refused("--discovery-user and --discovery-password go together: set both, or neither")),
    }
}
