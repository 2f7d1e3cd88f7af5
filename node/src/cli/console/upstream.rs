//! Makes the console's calls by gRPC, so that the member needs neither `--enable-console` nor the gateway.
//!
//! The overview must work during an outage, when no member may accept a login or any call. It then gets a *survey*,
//! which is the answer that `kuorum status` would print.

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
use kuorum_diagnosis::commits_writes;
use kuorum_net::channel::{AuthChannel, TokenInterceptor};
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, IdentityRequest};
use kuorum_state::policy::plugins::COMPONENT_BYTES_MAX;
use prost::Message as _;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status, Streaming};

use super::on_demand::OnDemand;
use crate::cli::status::best_status;

/// The largest request is a component in base64.
#[expect(clippy::cast_possible_truncation, reason = "a component has some megabytes")]
const REQUEST_BYTES_MAX: usize = 2 * COMPONENT_BYTES_MAX as usize;
/// How long a member may take to say that it still serves.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call waits for a connection, or for the member's status. The page gives up after eight seconds.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// The age above which a survey is no longer shown.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Upstream {
    members: ClusterEndpoints,
    /// The connection in use, or why no member can be used.
    connection: OnDemand<Result<MemberConnection, Status>>,
    survey: OnDemand<Survey>,
}

/// A run of `kuorum status`.
#[derive(Clone)]
struct Survey {
    /// `None` if the command would fail.
    status: Option<ClusterStatusResponse>,
    since_end: Stopwatch,
}

impl Upstream {
    /// Connects. Fails only if no member takes the console's calls, and `kuorum status` would fail too.
    pub(super) async fn open(members: ClusterEndpoints) -> Result<Self> {
        let upstream = Self { members, connection: OnDemand::default(), survey: OnDemand::default() };
        upstream.connect_or_survey().await?;
        Ok(upstream)
    }

    /// Makes the first connection. If that fails or takes long, a survey does instead.
    async fn connect_or_survey(&self) -> Result<()> {
        let mut connecting = std::pin::pin!(checked_connection(&self.members));
        let attempt = timeout(MEMBER_TIMEOUT, &mut connecting).await;
        if !matches!(attempt, Ok(Ok(_)))
            && let Ok(status) = best_status(&self.members).await
        {
            self.connection.set(Err(no_answer()));
            self.survey.set(Survey { status: Some(status), since_end: Stopwatch::start() });
            return Ok(());
        }

        let connection = match attempt {
            Ok(outcome) => outcome?,
            Err(_) => connecting.await?,
        };
        self.connection.set(Ok(connection));
        Ok(())
    }

    /// Renews the connection and the survey while calls use them. Calls make no progress unless this is polled.
    pub(super) async fn keep_renewing(&self) -> Infallible {
        let survey = async || {
            let status = best_status(&self.members).await.ok();
            self.survey.set(Survey { status, since_end: Stopwatch::start() });
        };
        tokio::select! {
            never = self.connection.renew_with(async || self.renew_connection().await) => never,
            never = self.survey.renew_with(survey) => never,
        }
    }

    pub(super) async fn call(&self, method: Method, request: Request) -> Result<Response<Body>, Status> {
        let token = request.headers().get(AUTHORIZATION).and_then(|token| token.as_bytes().try_into().ok());
        let json = axum::body::to_bytes(request.into_body(), REQUEST_BYTES_MAX).await;
        let json = json.map_err(|error| Status::invalid_argument(format!("the request can't be read: {error}")))?;
        let requests = console::requests_of(method, &json).map_err(Status::invalid_argument)?;
        if method == Method::MonitorStatus {
            return Ok(console::success(json_of(method, &self.status(token, requests).await?)?));
        }

        let (first, rest) = self.begin_logged_in(method, token, requests).await?;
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

    /// Returns the encoded status. The member's answer has the load, so the survey replaces it only if the member gives
    /// none, or is cut off from a quorum that the survey finds.
    async fn status(&self, token: Option<AsciiMetadataValue>, requests: Vec<Bytes>) -> Result<Bytes, Status> {
        let answer = timeout(MEMBER_TIMEOUT, self.begin_logged_in(Method::MonitorStatus, token, requests)).await;
        let answer = answer.unwrap_or_else(|_| Err(no_answer()));
        self.survey.discard_if(|survey| survey.since_end.elapsed() > SURVEY_AGE_MAX);

        match answer {
            Ok((own, _)) => {
                let own = own.unwrap_or_default();
                if ClusterStatusResponse::decode(&own[..]).is_ok_and(|status| commits_writes(&status)) {
                    return Ok(own);
                }
                let better = self.survey.latest().and_then(|survey| survey.status).filter(commits_writes);
                Ok(better.map_or(own, |status| status.encode_to_vec().into()))
            }
            Err(refusal) if refusal.code() == Code::PermissionDenied => Err(refusal),
            Err(failure) => {
                let surveyed = self.survey.get().await.status.ok_or(failure)?;
                Ok(surveyed.encode_to_vec().into())
            }
        }
    }

    /// Like [`Self::begin`], but logs in again if the command's token has expired.
    async fn begin_logged_in(
        &self,
        method: Method,
        token: Option<AsciiMetadataValue>,
        requests: Vec<Bytes>,
    ) -> Result<(Option<Bytes>, Streaming<Bytes>), Status> {
        let mut begun = self.begin(method, token.clone(), requests.clone()).await;
        if token.is_none() && begun.as_ref().is_err_and(has_stale_token) {
            // The call was refused, so it is safe to repeat with a new login.
            self.connection.discard_if(Result::is_ok);
            begun = self.begin(method, token, requests).await;
        }
        begun.map_err(|status| self.explain(status))
    }

    /// Starts a call, and waits for its first response. A user who has logged in on the page replaces KUORUM_USER.
    async fn begin(
        &self,
        method: Method,
        token: Option<AsciiMetadataValue>,
        requests: Vec<Bytes>,
    ) -> Result<(Option<Bytes>, Streaming<Bytes>), Status> {
        let connection = timeout(MEMBER_TIMEOUT, self.connection.get()).await.map_err(|_| no_answer())?;
        let MemberConnection { channel, mut service, .. } = connection?;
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

    /// Connects if there is no connection. Replaces a member that no longer serves, unless no other can be used.
    async fn renew_connection(&self) {
        let known = self.connection.peek().and_then(Result::ok);
        if let Some(known) = &known {
            let has_choice = self.members.endpoints.len() > 1;
            if !has_choice || matches!(timeout(CHECK_TIMEOUT, known.serves()).await, Ok(Ok(true))) {
                return;
            }
        }

        match MemberConnection::open(&self.members).await {
            Ok(connection) => self.connection.set(Ok(connection)),
            // Without a quorum there is no new login, but the token of the known connection still works.
            Err(_) if known.is_some() => {}
            Err(error) => self.connection.set(Err(Status::unavailable(format!("{error:#}")))),
        }
    }

    fn explain(&self, status: Status) -> Status {
        if is_transport_error(&status) {
            self.connection.discard_if(Result::is_ok);
            return Status::unavailable("the connection from `kuorum console` to the member broke");
        }
        status
    }
}

/// Connects, and checks that the member accepts the certificate and has the console's calls.
async fn checked_connection(members: &ClusterEndpoints) -> Result<MemberConnection> {
    let mut connection = MemberConnection::open(members).await?;
    let mut client = MonitorClient::new(connection.service.clone());
    connection.call(async |_| client.identity(IdentityRequest::default()).await).await?;
    Ok(connection)
}

fn no_answer() -> Status {
    Status::unavailable("no member has answered `kuorum console` yet")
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
