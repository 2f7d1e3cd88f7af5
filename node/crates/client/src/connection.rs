//! The connection to a member. Every command gets one here, and has its failures worded here.

use std::fmt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use kuorum_base::error_text::{CallFailure, LoginFailure, TerseError, UnimplementedCause, without_kuorum_prefix};
use kuorum_config::SecurityConfig;
use kuorum_net::channel::{AuthChannel, Channel, Endpoint, TokenInterceptor};
use kuorum_net::tls::TlsCredentials;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{IdentityRequest, IdentityResponse, PluginListRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::{Code, Request, Response, Status};

use super::login::Login;
use super::output;
use super::probe::{self, Answer};
use super::race::{Candidate, race};
use super::tls::{CONNECT_TIMEOUT, ClientTls, with_connect_advice};

/// How often a silent member is pinged. If it does not respond within the command's timeout, the connection closes.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// How often a token is used while a stream is open. The client does not know `--auth-token-ttl`, which may be seconds.
const TOKEN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call that needs a quorum runs before the member is asked whether it has one, and how often it is asked
/// then.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the first call of a connection is awaited. A TLS mistake shows within a round trip, and a busy member must
/// not hold up the command's own call.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(1);

type Client = PluginsClient<AuthChannel>;

/// The members to call, and how long to wait for them.
pub struct ClusterEndpoints {
    /// The client URLs, each with its scheme.
    pub endpoints: Vec<String>,
    pub access: ClientTls,
    pub login: Login,
    pub timeout: Duration,
}

impl ClusterEndpoints {
    /// Returns those of a member's client URLs that may be called. If `--endpoints` uses TLS, only TLS URLs are
    /// returned, so that no password or token is sent in plain text.
    pub fn usable(&self, urls: &[String]) -> Vec<String> {
        let needs_tls = self.endpoints.iter().any(|url| url.starts_with("https://"));
        urls.iter()
            .filter(|url| url.starts_with("https://") || (!needs_tls && url.starts_with("http://")))
            .cloned()
            .collect()
    }
}

/// The error of a login at this endpoint, which has no quorum.
#[derive(Debug)]
pub struct NoLogin(String);

impl fmt::Display for NoLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is up, but has no leader with a working quorum, and a login with a password needs one", self.0)
    }
}

impl std::error::Error for NoLogin {}

/// The message of a status with the code `NotFound`. The command knows what it asked for, so it adds the next step.
#[derive(Debug)]
pub struct NotFound(String);

impl fmt::Display for NotFound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotFound {}

/// A member, and whether it serves.
impl Candidate for (MemberConnection, bool) {
    fn is_good(&self) -> bool {
        self.1
    }
}

#[derive(Clone)]
pub struct MemberConnection {
    pub client: Client,
    /// The channel with the token, for clients of other services.
    pub service: AuthChannel,
    pub channel: Channel,
    pub token: TokenInterceptor,
    pub endpoint: String,
    pub timeout: Duration,
    login: Login,
    /// The TLS settings of the connection, or `None` without TLS.
    tls: Option<Arc<SecurityConfig>>,
}

impl MemberConnection {
    /// Connects to the first member that serves, or else to the first that responds, and logs in.
    pub async fn open(members: &ClusterEndpoints) -> Result<Self> {
        if let [endpoint] = &members.endpoints[..] {
            return Self::to(members, endpoint).await;
        }
        let attempt = async |endpoint: &str| {
            let connection = Self::connect(members, endpoint).await?;
            match connection.in_time(connection.ask_if_serving()).await? {
                Ok(serves) => Ok((connection, serves)),
                Err(_) => Err(explain_closed(members, endpoint).await),
            }
        };
        let mut endpoints = members.endpoints.clone();
        loop {
            let finish = race(&endpoints, &attempt).await;
            let failures: String = finish.failures.iter().map(|failure| format!("; {failure:#}")).collect();
            let (mut connection, serves) = finish.first()?;
            endpoints.retain(|endpoint| *endpoint != connection.endpoint);
            match connection.log_in().await {
                // A disk that hangs shows only at a write, which a login is.
                Err(error) if error.is::<NoLogin>() && serves && !endpoints.is_empty() => {}
                login => return login.map(|()| connection).map_err(|error| anyhow!("{error:#}{failures}")),
            }
        }
    }

    /// Connects to one member, and logs in.
    pub async fn to(members: &ClusterEndpoints, endpoint: &str) -> Result<Self> {
        let mut connection = Self::connect(members, endpoint).await?;

        // Most TLS mistakes show only at the first call: a TLS port closes a plain connection, and a TLS 1.3 server
        // refuses a certificate after the handshake. So the first call is one that changes nothing.
        let mut monitor = MonitorClient::new(connection.channel.clone());
        let response = tokio::time::timeout(FIRST_CALL_TIMEOUT, monitor.identity(IdentityRequest::default())).await;
        if let Ok(Err(status)) = response
            && is_transport_error(&status)
        {
            return Err(explain_closed(members, endpoint).await);
        }

        connection.log_in().await?;
        Ok(connection)
    }

    /// Connects without a login.
    pub async fn connect(members: &ClusterEndpoints, endpoint: &str) -> Result<Self> {
        let settings = |member: Endpoint| {
            let member = member.connect_timeout(CONNECT_TIMEOUT);
            member.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(members.timeout)
        };
        let channel = kuorum_net::channel::connect(endpoint, &members.access.tls, settings).await;
        let channel = channel.map_err(|error| with_connect_advice(error, endpoint, &members.endpoints))?;
        let tls = endpoint.starts_with("https://").then(|| Arc::new(members.access.tls.clone()));
        let connection = Self::with_token(channel, TokenInterceptor::default(), endpoint.to_owned(), members.timeout);
        Ok(Self { login: members.login.clone(), tls, ..connection })
    }

    /// Connects a member to itself. Authentication must be off.
    pub async fn over_socket(socket: UnixStream, timeout: Duration) -> Result<Self> {
        let channel = kuorum_net::channel::over_socket(socket).await?;
        Ok(Self::with_token(channel, TokenInterceptor::default(), "this member".to_owned(), timeout))
    }

    fn with_token(channel: Channel, token: TokenInterceptor, endpoint: String, timeout: Duration) -> Self {
        let service = AuthChannel::new(channel.clone(), token.clone());
        let client = PluginsClient::new(service.clone()).max_decoding_message_size(usize::MAX);
        Self { client, service, channel, token, endpoint, timeout, login: Login::Anonymous, tls: None }
    }

    /// Logs in, if the command has a user. Fails with [`NoLogin`] without a quorum.
    pub async fn log_in(&mut self) -> Result<()> {
        let token = tokio::select! {
            token = self.in_time(self.login.authenticate(&self.channel)) => match token? {
                Err(error) if LoginFailure::classify(&error.to_string()) == LoginFailure::TimedOut => {
                    return Err(NoLogin(self.endpoint.clone()).into());
                }
                token => token?,
            },
            identity = self.until_stalled() => {
                if identity.auth_enabled {
                    return Err(NoLogin(self.endpoint.clone()).into());
                }
                TokenInterceptor::default()
            }
        };
        let connection = Self::with_token(self.channel.clone(), token, self.endpoint.clone(), self.timeout);
        *self = Self { login: self.login.clone(), tls: self.tls.clone(), ..connection };
        Ok(())
    }

    /// Keeps a simple token alive until the result is dropped. An open stream does not refresh its token, and ends with
    /// it.
    pub fn keep_token_alive(&self) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let mut client = self.client.clone();
        if self.token.has_token() {
            tasks.spawn(async move {
                loop {
                    sleep(TOKEN_REFRESH_INTERVAL).await;
                    // The stream reports any error.
                    client.list(PluginListRequest { serializable: true }).await.ok();
                }
            });
        }
        tasks
    }

    /// Returns true if the member serves linearizable reads. Fails if the member does not respond: a paused process
    /// still accepts connections.
    pub async fn serves(&self) -> Result<bool> {
        let serves = self.in_time(self.ask_if_serving()).await?;
        serves.map_err(|_| anyhow!("the connection to {} broke", self.endpoint))
    }

    /// Asks the member whether it serves linearizable reads. Fails only if the connection breaks.
    async fn ask_if_serving(&self) -> Result<bool, Status> {
        let mut request = Request::new(IdentityRequest { checks_reads: true });
        // An older build does not try the read, but obeys this.
        request.metadata_mut().insert("hasleader", tonic::metadata::AsciiMetadataValue::from_static("true"));
        match MonitorClient::new(self.channel.clone()).identity(request).await {
            Ok(identity) => Ok(!identity.get_ref().is_stalled && !identity.get_ref().refuses_calls),
            Err(status) if is_transport_error(&status) => Err(status),
            Err(status) => Ok(!matches!(status.code(), Code::Unavailable | Code::Unimplemented)),
        }
    }

    /// Resolves once the member has said twice in a row that it serves no linearizable read.
    async fn until_stalled(&self) -> IdentityResponse {
        let mut client = MonitorClient::new(self.channel.clone());
        let mut was_stalled = false;
        sleep(STALL_CHECK_INTERVAL).await;
        loop {
            let pause = sleep(STALL_CHECK_INTERVAL);
            let identity = client
                .identity(IdentityRequest { checks_reads: true })
                .await
                .map(Response::into_inner)
                .unwrap_or_default();
            if was_stalled && identity.is_stalled {
                return identity;
            }
            was_stalled = identity.is_stalled;
            pause.await;
        }
    }

    /// Waits for a call. Fails after the command's timeout.
    pub async fn in_time<T>(&self, call: impl Future<Output = T>) -> Result<T> {
        let late = |_| anyhow!("{} did not answer within {} s", self.endpoint, self.timeout.as_secs());
        tokio::time::timeout(self.timeout, call).await.map_err(late)
    }

    /// Makes a call, and waits for its response up to the command's timeout.
    pub async fn call<T>(&mut self, call: impl AsyncFnOnce(&mut Client) -> Result<Response<T>, Status>) -> Result<T> {
        let response = self.in_time(call(&mut self.client.clone())).await?;
        response.map(Response::into_inner).map_err(|status| self.error_of(&status))
    }

    /// Makes a call that older builds do not have. Returns `None` if the member does not know the call.
    pub async fn call_if_known<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut Client) -> Result<Response<T>, Status>,
    ) -> Result<Option<T>> {
        match self.in_time(call(&mut self.client.clone())).await? {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(self.error_of(&status)),
        }
    }

    /// Makes a linearizable read. Without a quorum, warns and makes a serializable read instead. The second argument
    /// of `read` is true for a serializable read.
    pub async fn read<T>(&self, read: impl AsyncFn(&mut Client, bool) -> Result<Response<T>, Status>) -> Result<T> {
        let mut connection = self.clone();
        tokio::select! {
            response = connection.call(async |client| read(client, false).await) => return response,
            _ = self.until_stalled() => self.warn_of_stale(),
        }
        connection.call(async |client| read(client, true).await).await
    }

    fn warn_of_stale(&self) {
        output::warn(&[format!(
            "{} has no working quorum, so its data may be out of date; see kuorum status",
            self.endpoint
        )]);
    }

    /// Warns that the data may be out of date, if the member reports that it has no working quorum.
    pub async fn warn_if_stale(&self) -> Result<()> {
        let identity = self
            .in_time(MonitorClient::new(self.channel.clone()).identity(IdentityRequest { checks_reads: true }))
            .await?;
        if identity.is_ok_and(|identity| identity.get_ref().is_stalled) {
            self.warn_of_stale();
        }
        Ok(())
    }

    /// Returns the error of a failed call: the member's message if there is one, and the next step.
    pub fn error_of(&self, status: &Status) -> anyhow::Error {
        if is_transport_error(status) {
            return anyhow!(
                "the connection to {} broke before the response arrived; the request may have been done, so check \
                 before you repeat it",
                self.endpoint
            );
        }

        let message = without_kuorum_prefix(status.message());
        match status.code() {
            Code::Unimplemented if UnimplementedCause::classify(message) == UnimplementedCause::UnknownMethod => {
                anyhow!(
                    "the member runs an older release without this call ({message}): upgrade it, or name another \
                     member with --endpoints"
                )
            }
            Code::NotFound if !message.is_empty() => NotFound(message.to_owned()).into(),
            _ if !message.is_empty() => anyhow!("{message}{}", advice(message, || self.certificate_user())),
            Code::Unimplemented => anyhow!("the member does not support plugins"),
            code => anyhow!("{code}"),
        }
    }

    /// Returns the common name of the client certificate, which the member takes as the user. Returns `None` after a
    /// login with a password, or without a certificate.
    fn certificate_user(&self) -> Option<String> {
        if self.token.has_token() {
            return None;
        }
        TlsCredentials::load(self.tls.as_ref()?).ok()?.client_common_name()
    }
}

/// Returns the error for a connection that broke before its first response. Probes the member to learn whether TLS is
/// the cause.
async fn explain_closed(members: &ClusterEndpoints, endpoint: &str) -> anyhow::Error {
    if let Answer::TlsFailed(reason) = probe::ask_one(members, endpoint).await {
        return anyhow!(reason);
    }
    anyhow!(
        "cannot connect to {endpoint}: the server closed the connection; check that this is the client URL of a \
         running member, and --cacert, --cert and --key if it uses TLS"
    )
}

/// Returns true if a stream has ended because its token expired, or its user is missing, deleted or no longer root.
pub fn is_auth_error(status: &Status) -> bool {
    let codes = [Code::Unauthenticated, Code::FailedPrecondition, Code::PermissionDenied, Code::InvalidArgument];
    codes.contains(&status.code())
}

/// Returns true if a call was refused for its token, so that it is safe to repeat after a new login.
pub fn has_stale_token(status: &Status) -> bool {
    status.code() == Code::Unauthenticated || CallFailure::classify(status.message()) == CallFailure::OldAuthRevision
}

/// Returns true if the connection failed, and not the member. Only transport errors have a source.
pub fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Returns the text to append to one of etcd's errors that names no next step. It is empty for other errors.
fn advice(message: &str, certificate_user: impl FnOnce() -> Option<String>) -> String {
    const LOG_IN: &str = "set KUORUM_USER to NAME:PASSWORD, or pass --user";
    const CHANGE_USER: &str = "set KUORUM_USER to a user who has the permission, such as root, or pass --user";

    match TerseError::classify(message) {
        TerseError::EmptyUserName => format!(": authentication is on, so {LOG_IN}"),
        TerseError::UserNotFound => match certificate_user() {
            Some(name) => format!(": the client certificate's name {name:?} is not a user; {LOG_IN}"),
            None => format!(": {LOG_IN}"),
        },
        TerseError::PermissionDenied => match certificate_user() {
            Some(name) => format!(": the client certificate's name is {name:?}; {CHANGE_USER}"),
            None => format!(": {CHANGE_USER}"),
        },
        TerseError::NotForLearner => ": name a voter with --endpoints".to_owned(),
        TerseError::NoLeader | TerseError::TimedOut => ": this command needs a quorum; see kuorum status".to_owned(),
        TerseError::Other => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::block_on;

    #[test]
    fn an_auth_error_names_the_client_certificate() {
        for message in ["etcdserver: user name not found", "etcdserver: permission denied"] {
            let text = advice(message, || Some("client".to_owned()));
            assert!(text.contains("\"client\"") && text.contains("KUORUM_USER") && text.contains("--user"), "{text}");
            assert!(!advice(message, || None).contains("certificate"));
        }
    }

    #[test]
    fn a_server_that_closes_at_once_is_reported_before_any_request() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                std::io::Read::read(&mut socket.unwrap(), &mut [0; 16]).ok();
            }
        });

        for endpoints in [vec![url.clone()], vec![url.clone(), url.clone()]] {
            let access = ClientTls { tls: SecurityConfig::default(), uses_tls: false };
            let timeout = Duration::from_secs(60);
            let members = ClusterEndpoints { endpoints, access, login: Login::Anonymous, timeout };
            let error = block_on(MemberConnection::open(&members)).err().unwrap().to_string();
            assert!(error.starts_with(&format!("cannot connect to {url}: ")) && error.contains("--cacert"), "{error}");
        }
    }
}
