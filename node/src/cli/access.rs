//! The flags that say how a command reaches a member. The TLS flags are those of etcdctl, and mean the same.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kuorum_config::{CertificateFiles, SecurityConfig};
use kuorum_net::channel::{self, Channel, Endpoint, TokenInterceptor};

use super::{UsageError, login};

/// How long each endpoint may take to accept a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a silent member is pinged during a backup or a snapshot.
const PING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub(super) struct TlsFlags {
    /// Use TLS, and trust these CAs (default: KUORUM_CACERT, or the system's CAs).
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Use TLS with this client certificate (default: KUORUM_CERT).
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// The key of the client certificate (default: KUORUM_KEY).
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Use TLS, and do not verify the member's certificate.
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// With =false, use TLS even without another TLS flag. An https:// endpoint does the same.
    #[arg(long, default_value = "true")]
    insecure_transport: bool,
}

impl TlsFlags {
    /// Completes the flags from the environment.
    pub(super) fn resolve(&self) -> Result<ClientTls, UsageError> {
        let file = |flag: &Option<PathBuf>, variable: &str| {
            let path = flag.clone().or_else(|| std::env::var(variable).ok().map(PathBuf::from));
            path.filter(|path| !path.as_os_str().is_empty())
        };
        let when_calling = match (file(&self.cert, "KUORUM_CERT"), file(&self.key, "KUORUM_KEY")) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(CertificateFiles { certificate, key }),
            _ => return Err(UsageError("--cert and --key go together".to_owned())),
        };
        let (authorities, believes_anyone) = (file(&self.cacert, "KUORUM_CACERT"), self.insecure_skip_tls_verify);
        let uses_tls = !self.insecure_transport || believes_anyone || authorities.is_some() || when_calling.is_some();
        let tls = SecurityConfig { when_calling, authorities, believes_anyone, ..SecurityConfig::default() };
        Ok(ClientTls { tls, uses_tls })
    }
}

/// The flags of commands that call exactly one member.
#[derive(Args, Debug)]
#[command(next_help_heading = CONNECTION_HEADING)]
pub(super) struct MemberFlags {
    /// The member, as host:port (default: KUORUM_ENDPOINTS, or 127.0.0.1:2379).
    #[arg(long, value_name = "ADDRESS")]
    endpoints: Option<String>,
    #[command(flatten)]
    tls: TlsFlags,
}

pub(super) const CONNECTION_HEADING: &str = "Connection (with authentication on, set KUORUM_USER to NAME:PASSWORD)";

pub(super) struct MemberEndpoint {
    pub(super) url: String,
    pub(super) access: ClientTls,
}

impl MemberFlags {
    pub(super) fn resolve(&self) -> Result<MemberEndpoint, UsageError> {
        let (endpoint, access) = (endpoints(self.endpoints.as_deref()), self.tls.resolve()?);
        if endpoint.is_empty() || endpoint.contains(',') {
            return Err(UsageError("name one endpoint with --endpoints: each member has its own state".to_owned()));
        }
        Ok(MemberEndpoint { url: access.url(&endpoint), access })
    }
}

/// The value of `--endpoints`, or its default.
pub(super) fn endpoints(flag: Option<&str>) -> String {
    let named = flag.map(str::to_owned).or_else(|| std::env::var("KUORUM_ENDPOINTS").ok());
    named.unwrap_or_else(|| "127.0.0.1:2379".to_owned())
}

pub(super) struct ClientTls {
    tls: SecurityConfig,
    /// Whether endpoints without a scheme use TLS.
    uses_tls: bool,
}

impl ClientTls {
    /// The URL of an endpoint. Adds the scheme if it is missing.
    pub(super) fn url(&self, endpoint: &str) -> String {
        match (endpoint.contains("://"), self.uses_tls) {
            (true, _) => endpoint.to_owned(),
            (false, true) => format!("https://{endpoint}"),
            (false, false) => format!("http://{endpoint}"),
        }
    }

    /// Connects to the member at a URL. Fails also if a certificate can't be used.
    pub(super) async fn connect(&self, url: &str, settings: impl Fn(Endpoint) -> Endpoint) -> anyhow::Result<Channel> {
        channel::connect(url, &self.tls, settings).await
    }

    /// Connects for a long call, and logs in if the environment names a user.
    pub(super) async fn log_in(&self, url: &str) -> anyhow::Result<(Channel, TokenInterceptor)> {
        let settings =
            |member: Endpoint| member.connect_timeout(CONNECT_TIMEOUT).http2_keep_alive_interval(PING_INTERVAL);
        let channel = self.connect(url, settings).await?;
        let login = login::from_environment(&channel).await?;
        Ok((channel, login))
    }
}

/// A hint for the error of a broken connection. In TLS 1.3 a server refuses a certificate only after the handshake.
pub(super) fn certificate_hint(url: &str) -> &'static str {
    match url.starts_with("https://") {
        true => ". Or the member has refused the client certificate (--cert, --key): its log says why",
        false => "",
    }
}
