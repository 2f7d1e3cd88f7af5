//! The flags that say how a command reaches a member. The TLS flags are those of etcdctl, and mean the same.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use kuorum_config::{CertificateFiles, SecurityConfig};
use kuorum_net::channel::AuthChannel;
use tonic::{Code, Response, Status};

use super::UsageError;
use super::usage::redact;
use crate::client::block_on;
use crate::client::connection::{ClusterEndpoints, MemberConnection};
use crate::client::tls::ClientTls;
use crate::client::units::seconds;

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

#[derive(Args, Debug)]
#[command(next_help_heading = CONNECTION_HEADING)]
pub(super) struct ClusterFlags {
    /// Members as host:port, comma-separated. The first that responds is used (default: KUORUM_ENDPOINTS, or 127.0.0.1:2379).
    #[arg(long, value_name = "LIST")]
    endpoints: Option<String>,
    /// The time to wait for a response: seconds, or a duration such as 2m.
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = seconds)]
    timeout: Duration,
    #[command(flatten)]
    tls: TlsFlags,
}

impl ClusterFlags {
    pub(super) fn resolve(&self) -> Result<ClusterEndpoints, UsageError> {
        let access = self.tls.resolve()?;
        let url = |text: &str| {
            let bare = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
            let (host, port) = bare.rsplit_once(':').unwrap_or_default();
            match !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0) {
                true => Ok(access.url(text)),
                false => Err(UsageError(format!("endpoint '{}' is not host:port", redact(bare)))),
            }
        };
        let endpoints = endpoints(self.endpoints.as_deref()).split(',').map(url).collect::<Result<_, _>>()?;
        Ok(ClusterEndpoints { endpoints, access, timeout: self.timeout })
    }

    /// Runs a command over a connection to the first member that responds.
    pub(super) fn run<T>(&self, command: impl AsyncFnOnce(&mut MemberConnection) -> Result<T>) -> Result<T> {
        let members = self.resolve()?;
        block_on(async { command(&mut MemberConnection::open(&members).await?).await })
    }

    /// Calls the first member that responds and has the service. During an upgrade, some lack it. `feature` names it in the error.
    pub(super) fn call_upgraded<T>(
        &self,
        feature: &str,
        call: impl AsyncFn(AuthChannel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let mut members = self.resolve()?;
        block_on(async {
            loop {
                let mut connection = MemberConnection::open(&members).await?;
                let service = connection.service.clone();
                let answer = connection.call(async |_| match call(service).await {
                    Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
                    answer => answer.map(|response| response.map(Some)),
                });
                if let Some(answer) = answer.await.map_err(with_advice)? {
                    return Ok(answer);
                }
                let old = connection.endpoint;
                members.endpoints.retain(|endpoint| *endpoint != old);
                if members.endpoints.is_empty() {
                    bail!("{old} runs a build without {feature}: upgrade it, or name an upgraded member");
                }
            }
        })
    }
}

/// Adds what to do to those of etcd's errors that do not say it.
fn with_advice(error: anyhow::Error) -> anyhow::Error {
    let advice = match error.to_string().trim_start_matches("etcdserver: ") {
        "user name is empty" => "authentication is on, so set KUORUM_USER to NAME:PASSWORD",
        "permission denied" => "set KUORUM_USER to a user who has the right, such as root",
        "rpc not supported for learner" => "name a voter with --endpoints",
        _ => return error,
    };
    anyhow!("{error}: {advice}")
}
