//! Makes the console's calls by gRPC, so that the member needs neither `--enable-console` nor the gateway.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::extract::Request;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::{self, StreamExt as _};
use hyper::Response;
use hyper::header::AUTHORIZATION;
use kuorum_api::http::console;
use kuorum_base::clock::Stopwatch;
use kuorum_base::method::{Method, StreamingType};
use kuorum_client::connection::{ClusterEndpoints, MemberConnection, has_stale_token, is_transport_error};
use kuorum_net::channel::{AuthChannel, TokenInterceptor};
use kuorum_proto::kuorum::v1::IdentityRequest;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_state::policy::plugins::COMPONENT_BYTES_MAX;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status, Streaming};

/// The largest request is a component in base64.
#[expect(clippy::cast_possible_truncation, reason = "a component has some megabytes")]
const REQUEST_BYTES_MAX: usize = 2 * COMPONENT_BYTES_MAX as usize;
/// How long a member is used without a check that it still serves, and how long that check may take.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Upstream {
    members: ClusterEndpoints,
    /// The connection in use. It is `None` after a failure: the next call tries all members.
    connection: RefCell<Option<CheckedConnection>>,
}

#[derive(Clone)]
struct CheckedConnection {
    connection: MemberConnection,
    since_check: Stopwatch,
}

impl Upstream {
    /// Connects, and checks that the member accepts the certificate and has the console's calls.
    pub(super) async fn open(members: ClusterEndpoints) -> Result<Self> {
        let mut connection = MemberConnection::open(&members).await?;
        let mut client = MonitorClient::new(connection.service.clone());
        connection.call(async |_| client.identity(IdentityRequest::default()).await).await?;
        Ok(Self {
            members,
            connection: RefCell::new(Some(CheckedConnection { connection, since_check: Stopwatch::start() })),
        })
    }

    pub(super) async fn call(&self, method: Method, request: Request) -> Result<Response<Body>, Status> {
        let token = request.headers().get(AUTHORIZATION).and_then(|token| token.as_bytes().try_into().ok());
        let json = axum::body::to_bytes(request.into_body(), REQUEST_BYTES_MAX).await;
        let json = json.map_err(|error| Status::invalid_argument(format!("the request can't be read: {error}")))?;
        let requests = console::requests_of(method, &json).map_err(Status::invalid_argument)?;
        let mut begun = self.begin(method, token.clone(), requests.clone()).await;
        if token.is_none() && begun.as_ref().is_err_and(has_stale_token) {
            // The call was refused, so it is safe to repeat with a new login.
            self.connection.take();
            begun = self.begin(method, token, requests).await;
        }
        let (first, rest) = begun.map_err(|status| self.explain(status))?;
        if matches!(method.kind(), StreamingType::Unary | StreamingType::ClientStream) {
            return Ok(console::success(json_of(method, &first.unwrap_or_default())?));
        }
        let line = move |message: Result<Bytes, Status>| match message.and_then(|message| json_of(method, &message)) {
            Ok(json) => [b"{\"result\":", &json[..], b"}\n"].concat(),
            Err(status) if is_transport_error(&status) => {
                console::refusal_line(Code::Unavailable.into(), "the connection to the member broke").into()
            }
            Err(status) => console::refusal_line(status.code().into(), status.message()).into(),
        };
        let lines = stream::iter(first.map(Ok)).chain(rest).map(line);
        Ok(console::success(Body::from_stream(lines.map(Ok::<_, Infallible>))))
    }

    /// Starts a call, and waits for its first response. A user who has logged in on the page replaces KUORUM_USER.
    async fn begin(
        &self,
        method: Method,
        token: Option<AsciiMetadataValue>,
        requests: Vec<Bytes>,
    ) -> Result<(Option<Bytes>, Streaming<Bytes>), Status> {
        let MemberConnection { channel, mut service, .. } = self.connect().await?;
        let mut request = tonic::Request::new(stream::iter(requests));
        if method == Method::Watch {
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        }
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
            service = AuthChannel::new(channel, TokenInterceptor::default());
        }
        let mut client = Grpc::new(service).max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = format!("/{}/{}", method.service(), method.name()).try_into().expect("a method's name is a path");
        let mut responses = client.streaming(request, path, RawCodec).await?.into_inner();
        Ok((responses.message().await?, responses))
    }

    /// Returns a connection to a member. Replaces a member that no longer serves, unless no other can be used.
    async fn connect(&self) -> Result<MemberConnection, Status> {
        let known = self.connection.borrow().clone();
        let connection = match known {
            Some(known) if known.since_check.elapsed() < CHECK_INTERVAL || self.members.endpoints.len() == 1 => {
                return Ok(known.connection);
            }
            Some(CheckedConnection { connection: known, .. }) => {
                match tokio::time::timeout(CHECK_INTERVAL, known.serves()).await {
                    Ok(Ok(true)) => known,
                    _ => MemberConnection::open(&self.members).await.unwrap_or(known),
                }
            }
            None => MemberConnection::open(&self.members)
                .await
                .map_err(|error| Status::unavailable(format!("{error:#}")))?,
        };
        self.connection
            .replace(Some(CheckedConnection { connection: connection.clone(), since_check: Stopwatch::start() }));
        Ok(connection)
    }

    fn explain(&self, status: Status) -> Status {
        if is_transport_error(&status) {
            self.connection.take();
            return Status::unavailable("the connection from `kuorum console` to the member broke");
        }
        status
    }
}

fn json_of(method: Method, message: &[u8]) -> Result<Vec<u8>, Status> {
    let newer = || {
        Status::internal(
            "the member's answer has unknown fields: run `kuorum console` with the same build as the member",
        )
    };
    console::json_of(method, message).ok_or_else(newer)
}

/// Passes encoded messages through.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
