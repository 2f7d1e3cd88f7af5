//! The TLS settings of a command.

use std::time::Duration;

use anyhow::anyhow;
use kuorum_base::url_secrets::has_user;
use kuorum_config::SecurityConfig;
use kuorum_net::channel::{ConnectError, ConnectErrorKind};

/// How long each endpoint may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The advice after a failed TLS handshake.
pub(crate) const CHECK_TLS_FLAGS: &str = "check the member's certificate, and --cacert, --cert and --key";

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

/// Adds the next step to an error of [`kuorum_net::channel::connect`], if TLS may be its cause.
pub(crate) fn with_tls_advice(error: anyhow::Error, url: &str) -> anyhow::Error {
    let Some(address) = url.strip_prefix("https://") else { return error };
    match error.downcast_ref::<ConnectError>().map(|error| error.kind) {
        Some(ConnectErrorKind::Tls) => anyhow!("{error}; {CHECK_TLS_FLAGS}"),
        Some(ConnectErrorKind::Closed) => anyhow!("{error}; if the member does not use TLS, call http://{address}"),
        Some(ConnectErrorKind::Refused | ConnectErrorKind::Other) | None => error,
    }
}
