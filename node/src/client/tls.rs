//! Opens channels to members, with or without TLS.

use std::time::Duration;

use kuorum_config::SecurityConfig;
use kuorum_net::channel::{self, Channel, Endpoint, TokenInterceptor};

use super::login;

/// How long each endpoint may take to accept a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a silent member is pinged during a backup or a snapshot.
const PING_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct ClientTls {
    pub(crate) tls: SecurityConfig,
    /// Whether endpoints without a scheme use TLS.
    pub(crate) uses_tls: bool,
}

impl ClientTls {
    /// The URL of an endpoint. Adds the scheme if it is missing.
    pub(crate) fn url(&self, endpoint: &str) -> String {
        match (endpoint.contains("://"), self.uses_tls) {
            (true, _) => endpoint.to_owned(),
            (false, true) => format!("https://{endpoint}"),
            (false, false) => format!("http://{endpoint}"),
        }
    }

    /// Connects to the member at a URL. Fails also if a certificate can't be used.
    pub(crate) async fn connect(&self, url: &str, settings: impl Fn(Endpoint) -> Endpoint) -> anyhow::Result<Channel> {
        channel::connect(url, &self.tls, settings).await
    }

    /// Connects for a long call, and logs in if the environment names a user.
    pub(crate) async fn log_in(&self, url: &str) -> anyhow::Result<(Channel, TokenInterceptor)> {
        let settings =
            |member: Endpoint| member.connect_timeout(CONNECT_TIMEOUT).http2_keep_alive_interval(PING_INTERVAL);
        let channel = self.connect(url, settings).await?;
        let login = login::from_environment(&channel).await?;
        Ok((channel, login))
    }
}

/// A hint for the error of a broken connection. In TLS 1.3 a server refuses a certificate only after the handshake.
pub(crate) fn certificate_hint(url: &str) -> &'static str {
    match url.starts_with("https://") {
        true => ". Or the member has refused the client certificate (--cert, --key): its log says why",
        false => "",
    }
}
