//! The LeaseKeepAlive stream. One client may keep a hundred thousand leases alive on one stream.
//!
//! ```text
//!  client -> queue, in order -> a round: all unanswered renewals, behind one read barrier on the leader
//!         <- responses, from the front of the queue <- their TTLs
//! ```
//!
//! While a round is in flight, the next renewals are read and form the next round. An expired lease is retried until
//! its keys are deleted. Only its own response is sent out of order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, OptionFuture};
use hyper::Response;
use kuorum_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use kuorum_state::refusal::Refusal;

use super::Messages;
use super::streams::{ResponseSteps, Step, decoded, refuse, respond};
use crate::rpc::arrival::Received;
use crate::rpc::call::{AbortFuture, Call};
use crate::rpc::error::RpcError;
use crate::rpc::recorder::CallRecorder;
use crate::rpc::reply::{BodyChunk, ReplyBody, StreamAccount, put_framed};
use crate::service::Node;
use crate::service::caller::Caller;
use crate::service::lease::{TTL_EXPIRED, keep_alive};

/// Renewals of one stream that wait for the leader, or for the client to read their responses. At this limit reading
/// stops, and HTTP/2 flow control makes the client wait.
const QUEUED_MAX: usize = 32_768;
/// Responses per chunk, about 20 KiB.
const BATCH_MAX: usize = 512;
/// Pause before expired leases are retried, since their revocation takes some time.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(super) async fn serve(call: Call, messages: Messages) -> Response<ReplyBody> {
    let recorder = CallRecorder::start(&call);
    if let Err(error) = call.check().await {
        return refuse(recorder, &error);
    }
    let steps = KeepAliveSteps {
        node: Arc::clone(&call.api.node),
        caller: Arc::clone(&call.caller),
        account: StreamAccount::of(&call.client),
        messages,
        end: None,
        waiting: VecDeque::new(),
        unanswered: 0,
        round: None,
        is_retrying: false,
        abort: call.aborted(),
    };
    respond(steps, recorder)
}

struct QueuedRenewal {
    id: i64,
    /// In seconds. [`TTL_EXPIRED`] while the renewal is unanswered.
    ttl: i64,
    /// The store's revision before the lease was renewed: no client may see a renewal at a later revision than a
    /// revocation.
    revision: i64,
}

type RoundFuture = BoxFuture<'static, Result<RoundResult, Refusal>>;

struct RoundResult {
    /// The store's revision before the round.
    revision: i64,
    /// The number of leases in the round.
    batch_len: usize,
    /// The TTLs of the leading leases, in order. The others are retried.
    ttls: Vec<i64>,
}

struct KeepAliveSteps {
    node: Arc<Node>,
    caller: Arc<Caller>,
    account: StreamAccount,
    messages: Messages,
    /// How the client's half of the stream ended. Reported after all earlier renewals are answered.
    end: Option<Result<(), RpcError>>,
    waiting: VecDeque<QueuedRenewal>,
    /// The number of unanswered renewals in `waiting`.
    unanswered: usize,
    /// The round in flight. It covers the renewals that were unanswered when it began.
    round: Option<RoundFuture>,
    /// The last round left only expired leases, and no renewal has arrived since.
    is_retrying: bool,
    abort: AbortFuture,
}

impl ResponseSteps for KeepAliveSteps {
    async fn step(&mut self, recorder: &CallRecorder) -> Step {
        loop {
            if let Some(responses) = self.encode_ready(recorder) {
                return Ok(Some(self.account.track(BodyChunk::Whole(responses))));
            }
            if self.waiting.is_empty()
                && let Some(end) = self.end.take()
            {
                return end.map(|()| None);
            }
            if self.round.is_none() && self.unanswered > 0 {
                self.round = Some(self.next_round());
            }
            let may_read = self.end.is_none() && self.waiting.len() < QUEUED_MAX;
            tokio::select! {
                error = &mut self.abort => return Err(error),
                message = self.messages.next(), if may_read => self.read(message, recorder),
                Some(result) = OptionFuture::from(self.round.as_mut()) => {
                    self.round = None;
                    self.record(&result?);
                }
            }
        }
    }
}

impl KeepAliveSteps {
    /// Queues a message, and all that are buffered behind it.
    fn read(&mut self, first: Result<Option<Received>, RpcError>, recorder: &CallRecorder) {
        let mut message = first.map(|received| received.map(|received| received.bytes));
        while let Ok(Some(bytes)) = message {
            match decoded::<LeaseKeepAliveRequest>(bytes, recorder) {
                Ok(LeaseKeepAliveRequest { id }) => {
                    self.waiting.push_back(QueuedRenewal { id, ttl: TTL_EXPIRED, revision: 0 });
                    self.unanswered += 1;
                    self.is_retrying = false;
                }
                Err(error) => return self.end = Some(Err(error)),
            }
            message = match self.messages.next_buffered() {
                Ok(None) => return,
                received => received,
            };
        }
        self.end = Some(message.map(drop));
    }

    fn next_round(&self) -> RoundFuture {
        let unanswered = self.waiting.iter().filter(|renewal| renewal.ttl == TTL_EXPIRED);
        let ids: Vec<i64> = unanswered.map(|renewal| renewal.id).collect();
        let (node, caller) = (Arc::clone(&self.node), Arc::clone(&self.caller));
        let pause = self.is_retrying.then_some(RETRY_PAUSE);
        Box::pin(async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            let (revision, batch_len) = (node.store.get().revision().0, ids.len());
            Ok(RoundResult { revision, batch_len, ttls: keep_alive(&node, &caller, ids).await? })
        })
    }

    fn record(&mut self, RoundResult { revision, batch_len, ttls }: &RoundResult) {
        // Renewals that were read since are queued behind those of this round.
        let unanswered = self.waiting.iter_mut().filter(|renewal| renewal.ttl == TTL_EXPIRED);
        for (renewal, ttl) in unanswered.zip(ttls) {
            (renewal.revision, renewal.ttl) = (*revision, *ttl);
        }
        let expired = ttls.iter().filter(|ttl| **ttl == TTL_EXPIRED).count();
        if expired > 0 {
            // Expired leases move to the back, since the others may have little time left.
            self.waiting.make_contiguous().sort_by_key(|renewal| renewal.ttl == TTL_EXPIRED);
        }
        self.is_retrying = self.unanswered == *batch_len && expired > 0;
        self.unanswered -= ttls.len() - expired;
    }

    /// Encodes the answered renewals at the front of the queue.
    fn encode_ready(&mut self, recorder: &CallRecorder) -> Option<Bytes> {
        let mut responses = BytesMut::new();
        for _ in 0..BATCH_MAX {
            let Some(renewal) = self.waiting.pop_front_if(|renewal| renewal.ttl != TTL_EXPIRED) else { break };
            let header = Some(self.node.header_fields.header(renewal.revision));
            let response = LeaseKeepAliveResponse { header, id: renewal.id, ttl: renewal.ttl };
            recorder.sent(1, put_framed(&response, &mut responses));
        }
        (!responses.is_empty()).then(|| responses.freeze())
    }
}
