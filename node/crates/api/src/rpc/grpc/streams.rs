//! Streaming calls. Each is a state machine that is polled for its next message only when flow control allows it. So a client
//! that does not read causes no buffering here.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use hyper::Response;
use kuorum_base::metrics;
use kuorum_maintenance::roster::recorder::Recording;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{RangeRequest, WatchRequest};
use kuorum_proto::kuorum::v1::{PluginUploadRequest, PluginUploadResponse};
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::{self, WatchRequests, WatchResponses};
use prost::{Message, Name};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Body, close, within};
use crate::rpc::call::{Call, Tally};
use crate::rpc::client::Client;
use crate::rpc::fault::Fault;
use crate::rpc::reply::{self, Account, Chunk, Messages, Reply, UnaryAnswer as _};
use crate::service::caller::Caller;
use crate::service::election::Observing;
use crate::service::health::HealthWatch;
use crate::service::plugin::{Following, Loading, Upload};
use crate::service::range_stream::RangeStream;
use crate::service::snapshot::SnapshotStream;
use crate::service::stream_rights::StreamRights;
use crate::service::{self, Node};

/// Bytes of watch responses that are batched into one frame. The default HTTP/2 frame size is 16 KiB.
const FRAME_BYTES: usize = 15 << 10;

/// Resolves when a stream must be aborted.
pub(super) type CutShort = Pin<Box<dyn Future<Output = Fault> + Send>>;

/// The result of one step of a stream: one or more messages, already counted, or the end of the call.
pub(super) type Step = Result<Option<Chunk>, Fault>;

/// A response stream that is advanced step by step.
pub(super) trait Steps: Send + 'static {
    fn step(&mut self, tally: &Tally) -> impl Future<Output = Step> + Send;
}

fn one(message: &impl Message, tally: &Tally) -> Chunk {
    encoded(message.encode_to_vec().into(), tally)
}

fn encoded(message: Bytes, tally: &Tally) -> Chunk {
    tally.sent(1, message.len());
    Chunk::framed(message)
}

/// Responds with the stream's messages. An error becomes the status in the trailers.
pub(super) fn respond<S: Steps>(steps: S, tally: Tally) -> Response<Reply> {
    let messages = stream::unfold(Some((steps, tally)), |state: Option<(S, Tally)>| async move {
        let (mut steps, mut tally) = state?;
        match steps.step(&tally).await {
            Ok(Some(messages)) => Some((Ok(messages), Some((steps, tally)))),
            Ok(None) => {
                tally.end(Code::Ok);
                None
            }
            Err(fault) => Some((Err(close(&mut tally, &fault)), None)),
        }
    });
    reply::stream(messages.boxed())
}

/// Refuses a stream before its first message.
pub(super) fn refuse(mut tally: Tally, fault: &Fault) -> Response<Reply> {
    let status: Status = close(&mut tally, fault);
    reply::refused(&status)
}

pub(super) fn cut_short(call: &Call) -> CutShort {
    Box::pin(Call::cut_short(Arc::clone(&call.front), call.requires_leader(), call.deadline))
}

/// The next message of a stream, decoded; `None` when the client has sent its last.
async fn next<Q: Message + Name + Default>(messages: &mut Body, tally: &Tally) -> Result<Option<Q>, Fault> {
    let Some(message) = messages.next().await? else { return Ok(None) };
    // Copied, since a long-lived watch would otherwise keep the connection's buffers alive.
    decoded(Bytes::copy_from_slice(&message), tally).map(Some)
}

/// Counts and decodes a stream message.
pub(super) fn decoded<Q: Message + Name + Default>(message: Bytes, tally: &Tally) -> Result<Q, Fault> {
    metrics::get().client.received_bytes.increment(message.len() as u64);
    tally.received();
    if let Some(noted) = tally.noted() {
        noted.asked(&message);
    }
    kuorum_proto::decode(message).map_err(|_| Fault::UndecodableMessage)
}

/// The single request of a server-streaming call.
async fn first<Q: Message + Name + Default>(messages: &mut Body, tally: &Tally) -> Result<Q, Fault> {
    next(messages, tally).await?.ok_or(Fault::NoMessage)
}

pub(super) async fn range(call: Call, mut messages: Body) -> Response<Reply> {
    let tally = Tally::start(&call);
    let opened = within(call.deadline, async {
        call.check().await?;
        let request: RangeRequest = first(&mut messages, &tally).await?;
        Ok(RangeStream::open(Arc::clone(&call.front.node), Arc::clone(&call.caller), request).await?)
    });
    match opened.await {
        Ok(range) => respond(RangeSteps { range, client: call.client, deadline: call.deadline }, tally),
        Err(fault) => refuse(tally, &fault),
    }
}

struct RangeSteps {
    range: RangeStream,
    client: Arc<Client>,
    deadline: Option<Instant>,
}

impl Steps for RangeSteps {
    async fn step(&mut self, tally: &Tally) -> Step {
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(Fault::DeadlineExceeded);
        }
        Ok(self.range.next().await?.map(|message| encoded(reply::awaited(message, &self.client), tally)))
    }
}

/// The handler of a server-streaming call.
pub(super) trait Source: Send + 'static {
    fn message(&mut self, tally: &Tally) -> impl Future<Output = Result<Option<Chunk>, Refusal>> + Send;
}

impl Source for SnapshotStream {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(self.next().await?.map(|message| encoded(message, tally)))
    }
}

impl Source for HealthWatch {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(Some(one(&self.next().await, tally)))
    }
}

impl Source for Observing {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(Some(one(&self.next().await?, tally)))
    }
}

impl Source for Loading {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(self.next().await?.map(|progress| one(&progress, tally)))
    }
}

impl Source for Following {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(self.next().await.map(|line| one(&line, tally)))
    }
}

impl Source for Recording {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        Ok(Some(one(&self.next().await, tally)))
    }
}

/// A stream of Kuorum's own services. It ends when its caller is no longer root.
struct ForRoot<S> {
    source: S,
    rights: StreamRights,
}

impl<S: Source> Source for ForRoot<S> {
    async fn message(&mut self, tally: &Tally) -> Result<Option<Chunk>, Refusal> {
        tokio::select! {
            refusal = self.rights.lost() => Err(refusal),
            message = self.source.message(tally) => self.rights.check().and(message),
        }
    }
}

/// Like [`answers`], but only as long as the caller is root.
pub(super) async fn answers_for_root<Q, S, W>(
    call: Call,
    messages: Body,
    open: impl FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send,
) -> Response<Reply>
where
    Q: Message + Name + Default,
    S: Source,
    W: Future<Output = Result<S, Refusal>> + Send,
{
    let open = |node: Arc<Node>, caller: Arc<Caller>, request: Q| async move {
        let rights = StreamRights::begin(Arc::clone(&node), Arc::clone(&caller))?;
        Ok(ForRoot { source: open(node, caller, request).await?, rights })
    };
    answers(call, messages, open).await
}

/// Serves a server-streaming call. `open` turns the request into the source of the responses.
pub(super) async fn answers<Q, S, W>(
    call: Call,
    mut messages: Body,
    open: impl FnOnce(Arc<Node>, Arc<Caller>, Q) -> W + Send,
) -> Response<Reply>
where
    Q: Message + Name + Default,
    S: Source,
    W: Future<Output = Result<S, Refusal>> + Send,
{
    let tally = Tally::start(&call);
    let opened = within(call.deadline, async {
        call.check().await?;
        let request = first(&mut messages, &tally).await?;
        call.guard().await?;
        Ok(open(Arc::clone(&call.front.node), Arc::clone(&call.caller), request).await?)
    });
    match opened.await {
        Ok(source) => respond(SourceSteps { source, cut_short: cut_short(&call), account: Account::of(&call) }, tally),
        Err(fault) => refuse(tally, &fault),
    }
}

struct SourceSteps<S> {
    source: S,
    cut_short: CutShort,
    account: Account,
}

impl<S: Source> Steps for SourceSteps<S> {
    async fn step(&mut self, tally: &Tally) -> Step {
        tokio::select! {
            fault = &mut self.cut_short => Err(fault),
            message = self.source.message(tally) => Ok(message?.map(|message| self.account.own(message))),
        }
    }
}

pub(super) async fn watch(call: Call, messages: Body) -> Response<Reply> {
    let tally = Tally::start(&call);
    if let Err(fault) = call.check().await {
        return refuse(tally, &fault);
    }
    let node = Arc::clone(&call.front.node);
    let caller = match service::users::settled(&node, &call.caller).await {
        Ok(caller) => caller,
        Err(refusal) => return refuse(tally, &refusal.into()),
    };
    let (requests, responses) = node.watch.open();
    let cut_short = cut_short(&call);
    let account = Account::of(&call);
    respond(WatchSteps { node, caller, account, requests, responses, messages, half_closed: false, cut_short }, tally)
}

struct WatchSteps {
    node: Arc<Node>,
    caller: Arc<Caller>,
    account: Account,
    requests: WatchRequests,
    responses: WatchResponses,
    messages: Body,
    /// The client has closed its half of the stream, but still reads responses.
    half_closed: bool,
    cut_short: CutShort,
}

impl WatchSteps {
    async fn request(
        requests: &WatchRequests,
        messages: &mut Body,
        tally: &Tally,
    ) -> Result<Option<WatchRequest>, Fault> {
        requests.wait_ready().await;
        // A client that sends endlessly must not starve the I/O worker's other tasks.
        tokio::task::coop::consume_budget().await;
        next(messages, tally).await
    }

    fn handle(&self, request: WatchRequest, tally: &Tally) {
        let begins = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        let noted = tally.noted().filter(|_| begins).map(|noted| (noted, request.encode_to_vec()));
        let refusal = service::watch::handle(&self.node, &self.caller, &self.requests, request);
        if let Some((noted, request)) = noted {
            noted.watches(&request, refusal.map_or(Code::Ok, |refusal| Fault::from(refusal).status().code()));
        }
    }

    /// Batches a response with the queued ones that fit into one HTTP/2 frame.
    fn with_others(&mut self, first: &watch::Response, tally: &Tally) -> Chunk {
        let mut messages = Messages::default();
        messages.add(first.head(), first.rest());
        while messages.bytes() < FRAME_BYTES
            && let Some(response) = self.responses.next_now()
        {
            messages.add(response.head(), response.rest());
        }
        tally.sent(messages.count(), messages.bytes());
        self.account.messages(messages)
    }
}

impl Steps for WatchSteps {
    async fn step(&mut self, tally: &Tally) -> Step {
        loop {
            tokio::select! {
                fault = &mut self.cut_short => return Err(fault),
                request = Self::request(&self.requests, &mut self.messages, tally), if !self.half_closed => {
                    match request? {
                        Some(request) => self.handle(request, tally),
                        None => {
                            self.half_closed = true;
                            self.requests.end();
                        }
                    }
                }
                response = self.responses.next() => {
                    return match response {
                        Some(first) => Ok(Some(self.with_others(&first, tally))),
                        None if self.responses.has_ended() => Ok(None),
                        None => Err(Refusal::Stopped.into()),
                    };
                }
            }
        }
    }
}

/// Serves the client-streaming plugin upload.
pub(super) async fn upload(call: Call, mut messages: Body) -> Response<Reply> {
    let mut tally = Tally::start(&call);
    let received = async {
        call.check().await?;
        call.guard().await?;
        tokio::select! {
            fault = cut_short(&call) => Err(fault),
            uploaded = receive(&call, &mut messages, &tally) => uploaded,
        }
    };
    match received.await {
        Ok(answer) => {
            let (response, bytes) = reply::unary(answer.encoded(&call.front.node.budget), &call.client);
            tally.sent(1, bytes);
            tally.end(Code::Ok);
            response
        }
        Err(fault) => refuse(tally, &fault),
    }
}

/// The limit on one pause of an upload and on the sum of all pauses, since upload slots are few. The sum may grow by one second
/// for each [`SLOW_LINE_BYTES_PER_SECOND`] received.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(60);
const SLOW_LINE_BYTES_PER_SECOND: u64 = 16 << 10;

async fn receive(call: &Call, messages: &mut Body, tally: &Tally) -> Result<PluginUploadResponse, Fault> {
    let node = Arc::clone(&call.front.node);
    let mut rights = StreamRights::begin(Arc::clone(&node), Arc::clone(&call.caller))?;
    let begin = tokio::select! {
        begin = first(messages, tally) => begin?,
        refusal = rights.lost() => return Err(refusal.into()),
    };
    rights.check()?;
    let mut upload = Upload::begin(node, &call.caller, begin).await?;
    let mut waited = Duration::ZERO;
    while !upload.is_over() {
        let begun = Instant::now();
        let patience = upload_patience(upload.received_bytes(), waited);
        let came = tokio::select! {
            came = tokio::time::timeout(patience, next::<PluginUploadRequest>(messages, tally)) => came,
            lost = upload.lost() => return Err(lost.into()),
            refusal = rights.lost() => return Err(refusal.into()),
        };
        // Each chunk counts as a use of the token, so that it does not expire during a slow upload.
        call.guard().await?;
        rights.check()?;
        let Some(request) = came.map_err(|_| Refusal::Timeout)?? else { break };
        waited += begun.elapsed();
        upload.take(request).await?;
    }
    Ok(upload.end().await?)
}

/// The timeout for the next chunk of an upload, given the bytes received and the time waited so far.
fn upload_patience(received_bytes: u64, waited: Duration) -> Duration {
    let earned = Duration::from_secs(received_bytes / SLOW_LINE_BYTES_PER_SECOND);
    (UPLOAD_PAUSE_MAX + earned).saturating_sub(waited).min(UPLOAD_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_that_trickles_is_given_up_and_a_slow_one_is_not() {
        let left = |bytes, seconds| upload_patience(bytes, Duration::from_secs(seconds)).as_secs();
        assert_eq!([left(0, 0), left(5, 50), left(6, 60), left(6, 70)], [60, 10, 0, 0]);
        assert_eq!([left(1 << 20, 60), left(1 << 20, 100), left(16 << 20, 1_000)], [60, 24, 60]);
    }
}
