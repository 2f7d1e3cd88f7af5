//! Streaming calls. Each is a state machine that is polled for its next message only when flow control allows it. So a
//! client that does not read causes no buffering here.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::stream::{self, StreamExt as _};
use hyper::Response;
use kuorum_policy::loaded_plugins::recorder::Recording;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{RangeRequest, WatchRequest};
use kuorum_proto::kuorum::v1::PluginUploadRequest;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::{ResponseRun, WatchRequests, WatchResponses};
use prost::{Message, Name};
use tokio::time::Instant;
use tonic::Code;

use super::intake::{self, RequestPermit};
use super::{Messages, within};
use crate::rpc::arrival::Received;
use crate::rpc::call::{AbortFuture, Call};
use crate::rpc::client::ClientState;
use crate::rpc::error::RpcError;
use crate::rpc::event_batch::{self, EventBatch};
use crate::rpc::recorder::CallRecorder;
use crate::rpc::reply::{self, BodyChunk, ReplyBody, StreamAccount};
use crate::service::caller::Caller;
use crate::service::election::ElectionObserver;
use crate::service::health::HealthWatch;
use crate::service::plugin::upload::{ComponentUpload, Destination};
use crate::service::plugin::{ComponentExport, LoadProgress, PluginTail};
use crate::service::range_stream::RangeStream;
use crate::service::snapshot::SnapshotStream;
use crate::service::stream_rights::StreamRights;
use crate::service::watch::OnEndedLogin;
use crate::service::{self, Node, errors};

/// The result of one step of a stream: one or more messages, already counted, or the end of the call.
pub(super) type Step = Result<Option<BodyChunk>, RpcError>;

/// A response stream that is advanced step by step.
pub(super) trait ResponseSteps: Send + 'static {
    fn step(&mut self, recorder: &CallRecorder) -> impl Future<Output = Step> + Send;
}

fn one(message: &impl Message, recorder: &CallRecorder) -> BodyChunk {
    encoded(message.encode_to_vec().into(), recorder)
}

fn encoded(message: Bytes, recorder: &CallRecorder) -> BodyChunk {
    recorder.sent(1, message.len());
    BodyChunk::framed(message)
}

/// Responds with the stream's messages. An error becomes the status in the trailers.
pub(super) fn respond<S: ResponseSteps>(steps: S, recorder: CallRecorder) -> Response<ReplyBody> {
    let messages = stream::unfold(Some((steps, recorder)), |state: Option<(S, CallRecorder)>| async move {
        let (mut steps, mut recorder) = state?;
        match steps.step(&recorder).await {
            Ok(Some(messages)) => Some((Ok(messages), Some((steps, recorder)))),
            Ok(None) => {
                recorder.succeed();
                None
            }
            Err(error) => Some((Err(recorder.fail(&error)), None)),
        }
    });
    reply::stream(messages.boxed())
}

/// Refuses a stream before its first message.
pub(super) fn refuse(mut recorder: CallRecorder, error: &RpcError) -> Response<ReplyBody> {
    reply::refused(&recorder.fail(error))
}

/// The next message of a stream, decoded; `None` when the client has sent its last.
async fn next<Q: Message + Name + Default>(
    messages: &mut Messages,
    recorder: &CallRecorder,
) -> Result<Option<Q>, RpcError> {
    let Some(message) = messages.next().await? else { return Ok(None) };
    // Copied, since a long-lived watch would otherwise keep the connection's buffers alive.
    decoded(Bytes::copy_from_slice(&message.bytes), recorder).map(Some)
}

/// Counts and decodes a stream message.
pub(super) fn decoded<Q: Message + Name + Default>(message: Bytes, recorder: &CallRecorder) -> Result<Q, RpcError> {
    recorder.received_on_stream(&message);
    kuorum_proto::decode(message).map_err(|_| RpcError::UndecodableMessage)
}

/// The first request of a stream. Its permit must be held until the stream is open.
async fn first<Q: Message + Name + Default>(
    call: &Call,
    messages: &mut Messages,
    recorder: &CallRecorder,
) -> Result<(Q, RequestPermit), RpcError> {
    let Received { bytes: message, claim } = messages.next().await?.ok_or(RpcError::NoMessage)?;
    let permit =
        intake::admit::<Q>(call, &message, claim).await.inspect_err(|_| recorder.received_undecoded(&message))?;
    // Copied, as in `next`.
    Ok((decoded(Bytes::copy_from_slice(&message), recorder)?, permit))
}

pub(super) async fn range(call: Call, mut messages: Messages) -> Response<ReplyBody> {
    let recorder = CallRecorder::start(&call);
    let opened = within(call.deadline, async {
        call.check().await?;
        let (request, _permit) = first::<RangeRequest>(&call, &mut messages, &recorder).await?;
        Ok(RangeStream::open(Arc::clone(&call.api.node), Arc::clone(&call.caller), request).await?)
    });
    match opened.await {
        Ok(range) => respond(RangeSteps { range, client: call.client, deadline: call.deadline }, recorder),
        Err(error) => refuse(recorder, &error),
    }
}

struct RangeSteps {
    range: RangeStream,
    client: Arc<ClientState>,
    deadline: Option<Instant>,
}

impl ResponseSteps for RangeSteps {
    async fn step(&mut self, recorder: &CallRecorder) -> Step {
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(RpcError::DeadlineExceeded);
        }
        Ok(self.range.next().await?.map(|message| encoded(reply::tracked(message, &self.client), recorder)))
    }
}

/// The handler of a server-streaming call.
pub(super) trait ResponseSource: Send + 'static {
    fn message(&mut self, recorder: &CallRecorder) -> impl Future<Output = Result<Option<BodyChunk>, Refusal>> + Send;
}

impl ResponseSource for SnapshotStream {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(self.next().await?.map(|message| encoded(message, recorder)))
    }
}

impl ResponseSource for HealthWatch {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(Some(one(&self.next().await, recorder)))
    }
}

impl ResponseSource for ElectionObserver {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(Some(one(&self.next().await?, recorder)))
    }
}

impl ResponseSource for LoadProgress {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(self.next().await?.map(|progress| one(&progress, recorder)))
    }
}

impl ResponseSource for ComponentExport {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(self.next().await?.map(|chunk| one(&chunk, recorder)))
    }
}

impl ResponseSource for PluginTail {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(self.next().await.map(|line| one(&line, recorder)))
    }
}

impl ResponseSource for Recording {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        Ok(Some(one(&self.next().await, recorder)))
    }
}

/// A stream of Kuorum's own services. It ends when its caller is no longer root.
struct RootOnly<S> {
    source: S,
    rights: StreamRights,
}

impl<S: ResponseSource> ResponseSource for RootOnly<S> {
    async fn message(&mut self, recorder: &CallRecorder) -> Result<Option<BodyChunk>, Refusal> {
        tokio::select! {
            refusal = self.rights.revoked() => Err(refusal),
            message = self.source.message(recorder) => self.rights.check().and(message),
        }
    }
}

/// Like [`server_stream`], but only as long as the caller is root.
pub(super) async fn root_server_stream<Q, S, W>(
    call: Call,
    messages: Messages,
    open: impl FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send,
) -> Response<ReplyBody>
where
    Q: Message + Name + Default,
    S: ResponseSource,
    W: Future<Output = Result<S, Refusal>> + Send,
{
    let open = |node: Arc<Node>, caller: Arc<Caller>, request: Q| async move {
        let rights = StreamRights::begin(Arc::clone(&node), Arc::clone(&caller))?;
        Ok(RootOnly { source: open(node, caller, request).await?, rights })
    };
    server_stream(call, messages, open).await
}

/// Serves a server-streaming call. `open` turns the request into the source of the responses.
pub(super) async fn server_stream<Q, S, W>(
    call: Call,
    mut messages: Messages,
    open: impl FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send,
) -> Response<ReplyBody>
where
    Q: Message + Name + Default,
    S: ResponseSource,
    W: Future<Output = Result<S, Refusal>> + Send,
{
    let recorder = CallRecorder::start(&call);
    let opened = within(call.deadline, async {
        call.check().await?;
        let (request, _permit) = first(&call, &mut messages, &recorder).await?;
        call.authorize().await?;
        Ok(open(Arc::clone(&call.api.node), Arc::clone(&call.caller), request).await?)
    });
    match opened.await {
        Ok(source) => {
            let steps = SourceSteps { source, abort: call.aborted(), account: StreamAccount::of(&call.client) };
            respond(steps, recorder)
        }
        Err(error) => refuse(recorder, &error),
    }
}

struct SourceSteps<S> {
    source: S,
    abort: AbortFuture,
    account: StreamAccount,
}

impl<S: ResponseSource> ResponseSteps for SourceSteps<S> {
    async fn step(&mut self, recorder: &CallRecorder) -> Step {
        tokio::select! {
            error = &mut self.abort => Err(error),
            message = self.source.message(recorder) => Ok(message?.map(|message| self.account.track(message))),
        }
    }
}

pub(super) async fn watch(call: Call, messages: Messages) -> Response<ReplyBody> {
    let recorder = CallRecorder::start(&call);
    if let Err(error) = call.check().await {
        return refuse(recorder, &error);
    }
    let node = Arc::clone(&call.api.node);
    let caller = match service::authorization::authenticate_stream(&node, &call.caller).await {
        Ok(caller) => caller,
        Err(refusal) => return refuse(recorder, &refusal.into()),
    };
    let Some((requests, responses)) = node.watch.try_open() else {
        return refuse(recorder, &Refusal::TooManyRequests(Limit::WatchStreams).into());
    };
    requests.set_owner(service::activity::name(&node, &call.caller), caller.peer.port());
    // No client of the gateway resumes its watchers.
    let on_ended_login = if messages.is_json() {
        OnEndedLogin::RefuseWatcher
    } else {
        OnEndedLogin::of_stream(&node, &caller, call.library)
    };
    let abort = call.aborted();
    let client = call.client;
    let input = WatchInput::Open;
    respond(WatchSteps { node, caller, client, requests, responses, messages, input, on_ended_login, abort }, recorder)
}

struct WatchSteps {
    node: Arc<Node>,
    caller: Arc<Caller>,
    client: Arc<ClientState>,
    requests: WatchRequests,
    responses: WatchResponses,
    messages: Messages,
    input: WatchInput,
    on_ended_login: OnEndedLogin,
    abort: AbortFuture,
}

/// The state of the client's half of a watch stream.
#[derive(PartialEq, Eq)]
enum WatchInput {
    Open,
    /// The client has closed it, but still reads responses.
    HalfClosed,
    /// It is no longer read. The stream ends with this refusal, after its queued responses.
    Refused(Refusal),
}

impl WatchSteps {
    async fn request(
        requests: &WatchRequests,
        messages: &mut Messages,
        recorder: &CallRecorder,
    ) -> Result<Option<WatchRequest>, RpcError> {
        requests.wait_ready().await;
        // A client that sends endlessly must not starve the I/O worker's other tasks.
        tokio::task::coop::consume_budget().await;
        next(messages, recorder).await
    }

    fn handle(&mut self, request: WatchRequest, recorder: &CallRecorder) {
        let is_create = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        let audited = recorder.audited().filter(|_| is_create).map(|audited| (audited, request.encode_to_vec()));
        let refusal = service::watch::handle(&self.node, &self.caller, &self.requests, request, self.on_ended_login);
        if let Some((audited, request)) = audited {
            audited.record_watch(&request, refusal.as_ref().map_or(Code::Ok, |refusal| errors::describe(refusal).0));
        }
        if let Some(refusal @ Refusal::StreamLoginEnded(_)) = refusal {
            self.input = WatchInput::Refused(refusal);
        }
    }

    /// Batches responses with the queued ones.
    fn batch(&mut self, first: ResponseRun, recorder: &CallRecorder) -> BodyChunk {
        let (mut batch, mut count, mut next) = (EventBatch::new(), 0, Some(first));
        while let Some(run) = next {
            for ([head, watch_id], events) in run.parts() {
                batch.add([&reply::header(head.len() + watch_id.len() + events.remaining()), head, watch_id], events);
                count += 1;
            }
            next = batch.room().and_then(|room| self.responses.next_run_now(room));
        }
        recorder.sent(count, batch.remaining() - count * reply::HEADER_BYTES);
        batch.queue_for(&self.client);
        BodyChunk::Events(batch)
    }
}

impl ResponseSteps for WatchSteps {
    async fn step(&mut self, recorder: &CallRecorder) -> Step {
        loop {
            let is_open = self.input == WatchInput::Open;
            tokio::select! {
                error = &mut self.abort => return Err(error),
                request = Self::request(&self.requests, &mut self.messages, recorder), if is_open => {
                    match request? {
                        Some(request) => self.handle(request, recorder),
                        None => {
                            self.input = WatchInput::HalfClosed;
                            // A gRPC stream stays open, as in etcd: jetcd takes its end for that of a live watch.
                            if self.messages.is_json() {
                                self.requests.half_close();
                            }
                        }
                    }
                }
                response = self.responses.next_run(event_batch::OWN_BYTES_MAX) => {
                    return match (response, &self.input) {
                        (Some(first), _) => Ok(Some(self.batch(first, recorder))),
                        (None, WatchInput::Refused(refusal)) => Err(refusal.clone().into()),
                        (None, _) if self.responses.has_ended() => Ok(None),
                        (None, _) => Err(Refusal::Stopped.into()),
                    };
                }
            }
        }
    }
}

/// Serves a client-streaming plugin upload. `end` makes the response.
pub(super) async fn upload<R: reply::UnaryResponse, F: Future<Output = Result<R, Refusal>>>(
    call: Call,
    mut messages: Messages,
    destination: Destination,
    end: impl FnOnce(ComponentUpload) -> F,
) -> Response<ReplyBody> {
    let mut recorder = CallRecorder::start(&call);
    let received = async {
        call.check().await?;
        call.authorize().await?;
        let uploaded = async { Ok(end(receive(&call, &mut messages, &recorder, destination).await?).await?) };
        tokio::select! {
            error = call.aborted() => Err(error),
            uploaded = uploaded => uploaded,
        }
    };
    match received.await {
        Ok(response) => {
            let (response, bytes) = reply::unary(response.encoded(&call.api.node.budget), &call.client);
            recorder.sent(1, bytes);
            recorder.succeed();
            response
        }
        Err(error) => refuse(recorder, &error),
    }
}

/// The limit on one pause of an upload and on the sum of all pauses, since upload slots are few. The sum may grow by
/// one second for each [`SLOW_LINK_BYTES_PER_SECOND`] received.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(60);
const SLOW_LINK_BYTES_PER_SECOND: u64 = 16 << 10;

async fn receive(
    call: &Call,
    messages: &mut Messages,
    recorder: &CallRecorder,
    destination: Destination,
) -> Result<ComponentUpload, RpcError> {
    let node = Arc::clone(&call.api.node);
    let mut rights = StreamRights::begin(Arc::clone(&node), Arc::clone(&call.caller))?;
    let (begin, permit) = tokio::select! {
        begin = first(call, messages, recorder) => begin?,
        refusal = rights.revoked() => return Err(refusal.into()),
    };
    rights.check()?;
    let mut upload = ComponentUpload::begin(node, Arc::clone(&call.caller), begin, destination).await?;
    drop(permit);
    let mut waited = Duration::ZERO;
    while !upload.is_redundant() {
        let begun = Instant::now();
        let timeout = upload_timeout(upload.received_bytes(), waited);
        let received = tokio::select! {
            received = tokio::time::timeout(timeout, next::<PluginUploadRequest>(messages, recorder)) => received,
            refusal = upload.evicted() => return Err(refusal.into()),
            refusal = rights.revoked() => return Err(refusal.into()),
        };
        // Each chunk counts as a use of the token, so that it does not expire during a slow upload.
        call.authorize().await?;
        rights.check()?;
        let Some(request) = received.map_err(|_| Refusal::Timeout)?? else { break };
        waited += begun.elapsed();
        upload.take(request).await?;
    }
    Ok(upload)
}

/// The timeout for the next chunk of an upload, given the bytes received and the time waited so far.
fn upload_timeout(received_bytes: u64, waited: Duration) -> Duration {
    let earned = Duration::from_secs(received_bytes / SLOW_LINK_BYTES_PER_SECOND);
    (UPLOAD_PAUSE_MAX + earned).saturating_sub(waited).min(UPLOAD_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trickling_upload_times_out_and_a_slow_one_does_not() {
        let left = |bytes, seconds| upload_timeout(bytes, Duration::from_secs(seconds)).as_secs();
        assert_eq!([left(0, 0), left(5, 50), left(6, 60), left(6, 70)], [60, 10, 0, 0]);
        assert_eq!([left(1 << 20, 60), left(1 << 20, 100), left(16 << 20, 1_000)], [60, 24, 60]);
    }
}
