//! The connection to a member.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Result, anyhow};
use kuorum_net::channel::{AuthChannel, Channel, Endpoint, TokenInterceptor};
use kuorum_proto::kuorum::v1::PluginListRequest;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use tokio::task::JoinSet;
use tonic::{Code, Response, Status};

use super::login;
use super::tls::{CONNECT_TIMEOUT, ClientTls, certificate_hint};

/// How often a silent member is pinged. If it does not respond within the command's timeout, the connection closes.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// How often a token is used while a stream is open. The client does not know `--auth-token-ttl`, which may be seconds.
const TOKEN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

type Client = PluginsClient<AuthChannel>;

/// The members to call, and how long to wait for them.
pub(crate) struct ClusterEndpoints {
    /// URLs.
    pub(crate) endpoints: Vec<String>,
    pub(crate) access: ClientTls,
    pub(crate) timeout: Duration,
}

pub(crate) struct MemberConnection {
    pub(crate) client: Client,
    /// For clients of other services.
    pub(crate) service: AuthChannel,
    pub(crate) channel: Channel,
    has_token: bool,
    pub(crate) endpoint: String,
    pub(crate) timeout: Duration,
}

impl MemberConnection {
    /// Connects to the first member that responds.
    pub(crate) async fn open(members: &ClusterEndpoints) -> Result<Self> {
        let mut last = anyhow!("no endpoint is named");
        for endpoint in &members.endpoints {
            match Self::to(members, endpoint).await {
                // With a single endpoint, the first request shows whether it responds.
                Ok(connection) if members.endpoints.len() == 1 => return Ok(connection),
                Ok(mut connection) => match connection.check_responds().await {
                    Ok(()) => return Ok(connection),
                    Err(error) => last = error,
                },
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    pub(crate) async fn to(members: &ClusterEndpoints, endpoint: &str) -> Result<Self> {
        let settings = |member: Endpoint| {
            let member = member.connect_timeout(CONNECT_TIMEOUT);
            member.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(members.timeout)
        };
        let channel = members.access.connect(endpoint, settings).await?;
        Self::over(channel, endpoint.to_owned(), members.timeout).await
    }

    /// Connects a member to itself. Authentication must be off.
    pub(crate) async fn over_socket(socket: UnixStream, timeout: Duration) -> Result<Self> {
        let channel = kuorum_net::channel::over_socket(socket).await?;
        Ok(Self::with_login(channel, TokenInterceptor::default(), "this member".to_owned(), timeout))
    }

    async fn over(channel: Channel, endpoint: String, timeout: Duration) -> Result<Self> {
        let login = login::from_environment(&channel).await?;
        Ok(Self::with_login(channel, login, endpoint, timeout))
    }

    fn with_login(channel: Channel, login: TokenInterceptor, endpoint: String, timeout: Duration) -> Self {
        let has_token = login.has_token();
        let service = AuthChannel::new(channel.clone(), login);
        let client = PluginsClient::new(service.clone()).max_decoding_message_size(usize::MAX);
        Self { client, service, channel, has_token, endpoint, timeout }
    }

    /// Logs in again, after a stream has ended with an [auth error](is_auth_error).
    pub(crate) async fn log_in_again(&mut self) -> Result<()> {
        *self = Self::over(self.channel.clone(), self.endpoint.clone(), self.timeout).await?;
        Ok(())
    }

    /// Keeps a simple token alive until the result is dropped. An open stream does not refresh its token, and ends with it.
    pub(crate) fn keep_token_alive(&self) -> JoinSet<()> {
        let (mut tasks, mut client) = (JoinSet::new(), self.client.clone());
        if self.has_token {
            tasks.spawn(async move {
                loop {
                    tokio::time::sleep(TOKEN_REFRESH_INTERVAL).await;
                    // The stream reports any error.
                    client.list(PluginListRequest { serializable: true }).await.ok();
                }
            });
        }
        tasks
    }

    /// Checks that the member responds. A stalled process accepts connections, but never responds.
    pub(crate) async fn check_responds(&mut self) -> Result<()> {
        let request = PluginListRequest { serializable: true };
        match tokio::time::timeout(self.timeout, self.client.list(request)).await {
            Ok(Err(status)) if is_transport_error(&status) => Err(self.error_of(&status)),
            // A refusal is a response too.
            Ok(_) => Ok(()),
            Err(_) => Err(self.timeout_error()),
        }
    }

    fn timeout_error(&self) -> anyhow::Error {
        anyhow!("{} did not answer within {} s", self.endpoint, self.timeout.as_secs())
    }

    /// Makes a call, and waits for its response up to the command's timeout.
    pub(crate) async fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Client) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        match tokio::time::timeout(self.timeout, call(&mut self.client)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.error_of(&status)),
            Err(_) => Err(self.timeout_error()),
        }
    }

    /// The error of a call, with the member's message if there is one.
    pub(crate) fn error_of(&self, status: &Status) -> anyhow::Error {
        if is_transport_error(status) {
            let (endpoint, hint) = (&self.endpoint, certificate_hint(&self.endpoint));
            anyhow!(
                "the connection to {endpoint} broke before all of the answer came; what was asked may have been done{hint}"
            )
        } else {
            status_error(status)
        }
    }
}

/// Whether a stream has ended because its token expired, or its user is missing, deleted or no longer root.
pub(crate) fn is_auth_error(status: &Status) -> bool {
    let codes = [Code::Unauthenticated, Code::FailedPrecondition, Code::PermissionDenied, Code::InvalidArgument];
    codes.contains(&status.code())
}

/// Whether the connection failed, and not the member. Only transport errors have a source.
pub(crate) fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

fn status_error(status: &Status) -> anyhow::Error {
    let message = status.message().strip_prefix("kuorum: ").unwrap_or(status.message());
    match status.code() {
        Code::Unimplemented if message.starts_with("unknown method ") || message.starts_with("unknown service ") => {
            anyhow!(
                "the member is of an older release, and lacks this call ({message}): upgrade it, or name another with --endpoints"
            )
        }
        _ if !message.is_empty() => anyhow!("{message}"),
        Code::Unimplemented => anyhow!("the member does not support plugins"),
        code => anyhow!("{code}"),
    }
}
