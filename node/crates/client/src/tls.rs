//! The TLS settings of a command.

use std::time::Duration;

use kuorum_base::url_secrets::has_user;
use kuorum_config::SecurityConfig;
use kuorum_net::channel::{ConnectError, ConnectErrorKind};
use kuorum_net::tls::HandshakeFailure;

/// How long each endpoint may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub struct ClientTls {
    pub tls: SecurityConfig,
    /// True if endpoints without a scheme use TLS.
    pub uses_tls: bool,
}

impl ClientTls {
    /// Returns the URL of an endpoint. Adds the scheme if it is missing. Drops a user and a password: they are never
    /// sent, and reports repeat the URL.
    pub fn url(&self, endpoint: &str) -> String {
        let default_scheme = if self.uses_tls { "https" } else { "http" };
        let (scheme, location) = endpoint.split_once("://").unwrap_or((default_scheme, endpoint));
        match location.rsplit_once('@') {
            Some((_, address)) if !scheme.starts_with("unix") && has_user(location) => format!("{scheme}://{address}"),
            Some(_) | None => format!("{scheme}://{location}"),
        }
    }
}

/// Adds the next step to an error of [`kuorum_net::channel::connect`]. `endpoints` are the URLs that the user has
/// named. Any other `url` comes from the member list, so `--endpoints` can't correct it.
pub(crate) fn with_connect_advice(error: anyhow::Error, url: &str, endpoints: &[String]) -> anyhow::Error {
    let mut error = match error.downcast::<ConnectError>() {
        Ok(error) => error,
        Err(other) => return other,
    };
    let is_named = endpoints.iter().any(|endpoint| endpoint == url);
    error.advice = match (error.kind, url.strip_prefix("https://")) {
        (ConnectErrorKind::Tls(failure), Some(_)) => Some(handshake_advice(failure).to_owned()),
        (ConnectErrorKind::Closed, Some(address)) => {
            Some(format!("if the member does not use TLS, call http://{address}"))
        }
        _ if !is_named => None,
        (ConnectErrorKind::Refused, _) => Some("start the member, or check --endpoints".to_owned()),
        _ => Some("check --endpoints, and that this machine can reach the member".to_owned()),
    };
    anyhow::Error::new(error)
}

/// Returns the next step after a failed TLS handshake.
pub(crate) fn handshake_advice(failure: HandshakeFailure) -> &'static str {
    match failure {
        HandshakeFailure::ServerUntrusted => "set --cacert to the CA that signed the member's certificate",
        HandshakeFailure::ClientCertificateMissing => "pass a client certificate with --cert and --key",
        HandshakeFailure::ClientCertificateExpired => {
            "renew the certificate in --cert, or check the member's clock if that certificate and its CA are valid"
        }
        HandshakeFailure::ClientUntrusted => {
            "check that a CA in the member's --trusted-ca-file signed the certificate in --cert"
        }
        HandshakeFailure::Other => "check the member's certificate, and --cacert, --cert and --key",
    }
}
