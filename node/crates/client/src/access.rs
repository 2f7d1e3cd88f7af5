//! The flags that say how a command reaches a member. The TLS flags are those of etcdctl, and mean the same.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use kuorum_base::environment::variable;
use kuorum_config::{CertificateFiles, SecurityConfig};
use kuorum_net::channel::AuthChannel;
use tonic::{Code, Response, Status};

use crate::connection::{ClusterEndpoints, MemberConnection};
use crate::login::LoginFlags;
use crate::tls::ClientTls;
use crate::units::seconds;
use crate::usage::{UsageError, redact};
use crate::{block_on, help, output, path_variable};

/// The endpoint of `kuorum` and of etcdctl, unless a flag or a variable names another.
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

#[derive(Args, Debug)]
pub struct TlsFlags {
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

/// The flags of a command line that has none of them.
impl Default for TlsFlags {
    fn default() -> Self {
        Self { cacert: None, cert: None, key: None, insecure_skip_tls_verify: false, insecure_transport: true }
    }
}

impl TlsFlags {
    /// Completes the flags from the environment.
    pub fn resolve(&self) -> Result<ClientTls, UsageError> {
        let file = |flag: &Option<PathBuf>, variable: &str| {
            let path = flag.clone().or_else(|| path_variable(variable));
            path.filter(|path| !path.as_os_str().is_empty())
        };
        let when_calling = match (file(&self.cert, "KUORUM_CERT"), file(&self.key, "KUORUM_KEY")) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(CertificateFiles { certificate, key }),
            _ => return Err(UsageError("--cert and --key go together: set both, or neither".to_owned())),
        };
        let authorities = file(&self.cacert, "KUORUM_CACERT");
        let believes_anyone = self.insecure_skip_tls_verify;
        let uses_tls = !self.insecure_transport || believes_anyone || authorities.is_some() || when_calling.is_some();
        let tls = SecurityConfig { when_calling, authorities, believes_anyone, ..SecurityConfig::default() };
        Ok(ClientTls { tls, uses_tls })
    }
}

/// Returns the value of `--endpoints`, or its default.
pub fn endpoints(flag: Option<&str>) -> String {
    let named = flag.map(str::to_owned).or_else(|| variable("KUORUM_ENDPOINTS"));
    if named.is_none() && variable("ETCDCTL_ENDPOINTS").is_some_and(|value| !value.ends_with("127.0.0.1:2379")) {
        let ignored = "kuorum ignores ETCDCTL_ENDPOINTS, and connects to 127.0.0.1:2379; set KUORUM_ENDPOINTS";
        output::warn(&[ignored.to_owned()]);
    }
    named.unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned())
}

/// Checks that an endpoint is `host:port`, an HTTP or HTTPS URL without a path, or the URL of a Unix socket.
fn check_endpoint(endpoint: &str) -> Result<(), UsageError> {
    if endpoint.starts_with("unix://") {
        return Ok(());
    }

    let after_scheme = endpoint.strip_prefix("http://").or_else(|| endpoint.strip_prefix("https://"));
    let location = after_scheme.unwrap_or(endpoint);
    let address = location.strip_suffix('/').unwrap_or(location);
    let (host, is_port_valid) = match address.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().is_ok_and(|port| port != 0)),
        // A scheme has a default port.
        None => (address, after_scheme.is_some()),
    };
    if host.is_empty() || host.contains('/') || !is_port_valid {
        return Err(UsageError(format!("endpoint '{}' is not host:port", redact(location))));
    }
    Ok(())
}

#[derive(Args, Debug)]
#[command(next_help_heading = help::CONNECTION)]
pub struct ClusterFlags {
    /// Members as host:port, comma-separated. The first that can serve is used (default: KUORUM_ENDPOINTS, or
    /// 127.0.0.1:2379).
    #[arg(long, value_name = "LIST")]
    endpoints: Option<String>,
    /// The time to wait for a response: seconds, or a duration such as 2m.
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = seconds)]
    timeout: Duration,
    #[command(flatten)]
    login: LoginFlags,
    #[command(flatten)]
    tls: TlsFlags,
}

impl ClusterFlags {
    /// Declares a file that the command reads. If that is standard input, the password is not read from there.
    pub fn note_input_file(&mut self, file: Option<&Path>) {
        let names = ["/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].map(Path::new);
        self.login.is_input_taken |= file.is_some_and(|file| names.contains(&file));
    }

    /// Completes the flags from the environment, and asks for the password if it is missing.
    pub fn resolve(&self) -> Result<ClusterEndpoints, UsageError> {
        let access = self.tls.resolve()?;
        let mut urls = Vec::new();
        for endpoint in endpoints(self.endpoints.as_deref()).split(',') {
            check_endpoint(endpoint)?;
            urls.push(access.url(endpoint));
        }
        Ok(ClusterEndpoints { endpoints: urls, access, login: self.login.resolve()?, timeout: self.timeout })
    }

    /// Runs a command over a connection to the first member that serves.
    pub fn run<T>(&self, command: impl AsyncFnOnce(&mut MemberConnection) -> Result<T>) -> Result<T> {
        let members = self.resolve()?;
        block_on(async { command(&mut MemberConnection::open(&members).await?).await })
    }

    /// Calls the first member that serves and has the service. During an upgrade, some members do not have it.
    /// `feature` names the service in the error.
    pub fn call_upgraded<T>(
        &self,
        feature: &str,
        call: impl AsyncFn(AuthChannel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        block_on(self.open_upgraded(feature, call)).map(|(_, answer)| answer)
    }

    /// Calls the first member that serves and has the service. Returns the connection and the response.
    pub async fn open_upgraded<T>(
        &self,
        feature: &str,
        call: impl AsyncFn(AuthChannel) -> Result<Response<T>, Status>,
    ) -> Result<(MemberConnection, T)> {
        let mut members = self.resolve()?;
        loop {
            let mut connection = MemberConnection::open(&members).await?;
            let service = connection.service.clone();
            let answer = connection.call(async |_| match call(service).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
                answer => answer.map(|response| response.map(Some)),
            });
            if let Some(answer) = answer.await? {
                return Ok((connection, answer));
            }
            let old = connection.endpoint;
            members.endpoints.retain(|endpoint| *endpoint != old);
            if members.endpoints.is_empty() {
                bail!("{old} runs a build without {feature}: upgrade it, or name an upgraded member");
            }
        }
    }
}
