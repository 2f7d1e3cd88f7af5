//! The TLS settings of a command.

use std::time::Duration;

use kuorum_base::url_secrets::has_user;
use kuorum_config::SecurityConfig;

/// How long each endpoint may take to accept a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub struct ClientTls {
    pub tls: SecurityConfig,
    /// Whether endpoints without a scheme use TLS.
    pub uses_tls: bool,
}

impl ClientTls {
    /// The URL of an endpoint. Adds the scheme if it is missing. Drops a user and a password: they are never sent, and
    /// reports repeat the URL.
    pub fn url(&self, endpoint: &str) -> String {
        let default_scheme = if self.uses_tls { "https" } else { "http" };
        let (scheme, location) = endpoint.split_once("://").unwrap_or((default_scheme, endpoint));
        match location.rsplit_once('@') {
            Some((_, address)) if !scheme.starts_with("unix") && has_user(location) => format!("{scheme}://{address}"),
            Some(_) | None => format!("{scheme}://{location}"),
        }
    }
}

/// A hint for the error of a broken connection. In TLS 1.3 a server refuses a certificate only after the handshake.
pub(crate) fn certificate_hint(url: &str) -> &'static str {
    if url.starts_with("https://") {
        return ". Or the member has refused the client certificate (--cert, --key): its log says why";
    }
    if url.starts_with("http://") {
        return ". Or the member serves only TLS: pass --cacert, --cert and --key";
    }
    ""
}
