//! gRPC client connections to servers of etcd's API. The CLI uses them, and so does a member that calls a discovery
//! service.

use std::fmt;
use std::future::ready;
use std::io::{Error, ErrorKind};

use anyhow::Context as _;
use hyper_util::rt::TokioIo;
use kuorum_config::SecurityConfig;
use kuorum_proto::etcdserverpb::AuthenticateRequest;
use kuorum_proto::etcdserverpb::auth_client::AuthClient;
use rustls::pki_types::ServerName;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Uri;
pub use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tower::service_fn;

use crate::tls::{self, HandshakeFailure, TlsCredentials};

/// A failed attempt to connect to a server.
#[derive(Debug)]
pub struct ConnectError {
    url: String,
    pub kind: ConnectErrorKind,
    /// This is not the error's `source`, because tonic's error chain repeats the root cause.
    cause: anyhow::Error,
    /// The next step. Only the caller knows the flags that it names.
    pub advice: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectErrorKind {
    /// Nothing listens at the address.
    Refused,
    /// The server accepted the connection, and closed it during the handshake.
    Closed,
    /// The TLS handshake failed.
    Tls(HandshakeFailure),
    Other,
}

impl ConnectError {
    fn new(url: &str, error: tonic::transport::Error) -> Self {
        let cause = anyhow::Error::new(error);
        let kind = match cause.root_cause().downcast_ref::<Error>().map(Error::kind) {
            Some(ErrorKind::ConnectionRefused) => ConnectErrorKind::Refused,
            Some(ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof) => ConnectErrorKind::Closed,
            Some(ErrorKind::InvalidData) => ConnectErrorKind::Tls(HandshakeFailure::of(&cause)),
            _ => ConnectErrorKind::Other,
        };
        Self { url: url.to_owned(), kind, cause, advice: None }
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot connect to {}: {}", self.url, self.cause.root_cause())?;
        self.advice.as_ref().map_or(Ok(()), |advice| write!(f, "; {advice}"))
    }
}

impl std::error::Error for ConnectError {}

/// Connects to the server at a URL, with TLS if the URL begins with `https://`. The error is a [`ConnectError`], unless
/// the URL or a TLS file is invalid.
pub async fn connect(
    url: &str,
    tls_config: &SecurityConfig,
    configure: impl Fn(Endpoint) -> Endpoint,
) -> anyhow::Result<Channel> {
    let endpoint = configure(Endpoint::from_shared(url.to_owned()).with_context(|| format!("endpoint {url}"))?);
    let channel = match endpoint.uri().scheme_str() {
        Some("https") => {
            let credentials = TlsCredentials::load(tls_config)?;
            let connector = TlsConnector::from(credentials.for_outgoing(&[b"h2"]));
            endpoint.connect_with_connector(service_fn(move |uri| connect_tls(uri, connector.clone()))).await
        }
        _ => endpoint.connect().await,
    };
    channel.map_err(|error| ConnectError::new(url, error).into())
}

/// Returns true if [`connect`] failed because nothing listens at the address.
pub fn is_refused(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ConnectError>().is_some_and(|error| error.kind == ConnectErrorKind::Refused)
}

/// A channel over a connected, nonblocking socket. It does not reconnect.
pub async fn over_socket(socket: std::os::unix::net::UnixStream) -> anyhow::Result<Channel> {
    let mut socket = Some(TokioIo::new(UnixStream::from_std(socket)?));
    let connector = service_fn(move |_: Uri| ready(socket.take().ok_or(Error::from(ErrorKind::NotConnected))));
    Ok(Endpoint::from_static("http://localhost").connect_with_connector(connector).await?)
}

/// Connects to the host of a URL, and does the TLS handshake.
pub async fn connect_tls(uri: Uri, connector: TlsConnector) -> std::io::Result<TokioIo<TlsStream<TcpStream>>> {
    let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
    let socket = TcpStream::connect((host.as_str(), uri.port_u16().unwrap_or(443))).await?;
    socket.set_nodelay(true)?;
    let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
    connector.connect(name, socket).await.map(TokioIo::new).map_err(tls::explain)
}

/// A channel that adds an auth token to every call.
pub type AuthChannel = InterceptedService<Channel, TokenInterceptor>;

/// A failed login.
#[derive(Debug)]
pub struct LoginError {
    user: String,
    message: String,
    /// True if the server does not accept the name with the password.
    pub is_wrong_password: bool,
}

impl fmt::Display for LoginError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user {} can't log in: {}", self.user, self.message)
    }
}

impl std::error::Error for LoginError {}

/// An interceptor that adds the user's auth token, if there is one, to every call.
#[derive(Clone, Default)]
pub struct TokenInterceptor(Option<AsciiMetadataValue>);

impl TokenInterceptor {
    pub async fn authenticate(channel: &Channel, name: &str, password: &str) -> anyhow::Result<Self> {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        match AuthClient::new(channel.clone()).authenticate(request).await {
            Ok(response) => Ok(Self(Some(response.into_inner().token.parse().context("the token is not ASCII")?))),
            // Authentication is disabled.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(Self::default()),
            Err(status) => Err(anyhow::Error::new(LoginError {
                user: name.to_owned(),
                message: status.message().to_owned(),
                is_wrong_password: status.code() == Code::InvalidArgument,
            })),
        }
    }

    pub fn has_token(&self) -> bool {
        self.0.is_some()
    }
}

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}
