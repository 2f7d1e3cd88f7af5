//! Converts a JSON request body to framed gRPC messages.
//!
//! The size of each JSON object is bounded, and so is the total of all partial ones ([`crate::rpc::partial`]).

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _};
use kuorum_base::warn;
use prost_reflect::MessageDescriptor;

use crate::http::gateway::from_json;
use crate::rpc::call::Call;
use crate::rpc::error::RpcError;
use crate::rpc::partial::{PartialRequest, PartialRequests};
use crate::rpc::reply;
use crate::service::request_budget::RequestAccount;
use crate::service::thread_pool::{JobOwner, ThreadPool};

/// JSON may be this many times the message size limit. Base64 adds a third, and field names add more.
pub(super) const JSON_SIZE_FACTOR: usize = 2;
/// JSON up to this size is parsed on the I/O worker, which takes a tenth of a millisecond.
const INLINE_PARSE_BYTES_MAX: usize = 32 << 10;

/// The size and time limits for draining the unused rest of a request body.
const DRAIN_BYTES_MAX: usize = 64 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Splits a request body into JSON objects, one per message.
pub(super) struct JsonObjects {
    data: BodyDataStream,
    message: MessageDescriptor,
    bytes_max: usize,
    partials: PartialRequests,
    pool: ThreadPool,
    account: RequestAccount,
    /// Input that is buffered but not parsed yet.
    received: BytesMut,
    /// Set while an object is incomplete.
    partial: Option<PartialRequest>,
    /// Whether a stream's first request was read.
    is_past_first: bool,
}

impl JsonObjects {
    pub(super) fn new(body: Body, message: MessageDescriptor, call: &Call) -> Self {
        let node = &call.api.node;
        Self {
            data: body.into_data_stream(),
            message,
            bytes_max: call.api.options.message_bytes_max * JSON_SIZE_FACTOR,
            partials: call.api.partials.clone(),
            pool: node.pools.medium.clone(),
            account: call.account(),
            received: BytesMut::new(),
            partial: None,
            is_past_first: false,
        }
    }

    /// The single message of a request. As in etcd, anything after its JSON is ignored.
    pub(super) async fn single(mut self, has_end: bool) -> Result<Bytes, RpcError> {
        let text = self.next().await;
        if has_end {
            (self.received, self.partial) = (BytesMut::new(), None);
            let mut partial = self.partials.begin();
            partial.grow(text.as_ref().ok().and_then(Option::as_ref).map_or(0, Bytes::len));
            self.drain_body().await;
        }
        // An empty body means an empty object.
        self.framed(text?.unwrap_or_default()).await
    }

    /// Drains the request body. Some clients read the response only after sending everything, and hyper closes the
    /// connection if it responds before the body has ended.
    async fn drain_body(&mut self) {
        let mut left = DRAIN_BYTES_MAX;
        let drain = async {
            while let Some(Ok(data)) = self.data.next().await
                && left > data.len()
            {
                left -= data.len();
            }
        };
        // A slower client finds its connection closed.
        tokio::time::timeout(DRAIN_TIMEOUT, drain).await.ok();
    }

    /// Streams the messages of a request.
    ///
    /// # Errors
    /// If the first can't be read, since the response would be empty.
    pub(super) async fn messages(mut self) -> Result<BoxStream<'static, Result<Bytes, RpcError>>, RpcError> {
        let Some(first) = self.next_message().await? else { return Ok(stream::empty().boxed()) };
        self.is_past_first = true;
        let later = stream::try_unfold(self, |mut objects| async move {
            let message = objects.later_message().await?;
            Ok(message.map(|message| (message, objects)))
        });
        Ok(stream::iter([Ok(first)]).chain(later).fuse().boxed())
    }

    /// A message after a stream's first. As in etcd, malformed JSON ends only the input, so open watchers go on.
    async fn later_message(&mut self) -> Result<Option<Bytes>, RpcError> {
        match self.next_message().await {
            // The reason is not logged, since it may quote the request.
            Err(RpcError::MalformedJson(_)) => {
                warn!(
                    "a JSON stream has a malformed request; it and all later requests of the stream are ignored",
                    "remote-addr" = self.account.caller.peer.to_string(),
                    request = self.message.name()
                );
                Ok(None)
            }
            read => read,
        }
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>, RpcError> {
        let Some(text) = self.next().await? else { return Ok(None) };
        self.framed(text).await.map(Some)
    }

    /// The next JSON object, or the remaining input if that is no complete object. `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, RpcError> {
        let (mut end, mut scanned) = (ObjectScanner::default(), 0);
        loop {
            while scanned < self.received.len() {
                scanned += 1;
                if end.ends_with(self.received[scanned - 1]) {
                    let text = self.received.split_to(scanned).freeze();
                    let spaces = self.received.len() - self.received.trim_ascii_start().len();
                    self.received.advance(spaces);
                    if self.received.len() <= scanned + spaces {
                        // A short rest would keep the whole buffer alive while the stream is idle.
                        self.received = BytesMut::from(&self.received[..]);
                    }
                    self.partial = None;
                    return Ok(Some(text));
                }
            }
            if end.is_other && self.is_past_first {
                // A WebSocket's input has no end. Waiting for one would fail the stream with a timeout.
                return Err(RpcError::MalformedJson("a request must be a JSON object".to_owned()));
            }
            if end == ObjectScanner::default() {
                // Whitespace does not start an object.
                self.received = BytesMut::new();
                scanned = 0;
            }
            if !self.receive().await? {
                let rest = self.received.split().freeze();
                return Ok((!rest.trim_ascii().is_empty()).then_some(rest));
            }
        }
    }

    /// Receives more. False at the end of the request.
    async fn receive(&mut self) -> Result<bool, RpcError> {
        let bytes = self.received.len();
        let data = if bytes == 0 {
            self.data.next().await
        } else {
            let partial = self.partial.get_or_insert_with(|| self.partials.begin());
            partial.grow(bytes);
            partial.timeout(Some(bytes)).wait(self.data.next()).await?
        };
        let Some(data) = data else { return Ok(false) };
        let data = data.map_err(|_| RpcError::Canceled)?;
        let bytes = bytes + data.len();
        if bytes > self.bytes_max {
            return Err(RpcError::MessageTooLarge { bytes, bytes_max: self.bytes_max });
        }
        self.received.extend_from_slice(&data);
        Ok(true)
    }

    /// Converts a JSON object to a framed message. A large one is converted in a thread pool.
    async fn framed(&mut self, text: Bytes) -> Result<Bytes, RpcError> {
        let message = self.message.clone();
        let read = if text.len() <= INLINE_PARSE_BYTES_MAX {
            from_json::encode(&message, &text)
        } else {
            let _permit = self.account.hold(text.len())?;
            let owner = JobOwner::of_connection(&self.account.caller);
            self.pool.run(owner, move || from_json::encode(&message, &text)).await?
        };
        let message = read.map_err(RpcError::MalformedJson)?;
        Ok([&reply::header(message.len())[..], &message].concat().into())
    }
}

/// Scans for the end of a JSON object, without validating it.
#[derive(PartialEq, Default)]
struct ObjectScanner {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The input is not an object, so it extends to the end of the body.
    is_other: bool,
}

impl ObjectScanner {
    /// Whether the object ends with this byte.
    fn ends_with(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_other => {}
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.in_string => self.is_escaped = true,
            b'"' if self.depth > 0 => self.in_string = !self.in_string,
            _ if self.in_string => {}
            b'{' => self.depth += 1,
            b'}' if self.depth > 0 => {
                self.depth -= 1;
                return self.depth == 0;
            }
            _ => self.is_other = self.depth == 0 && !byte.is_ascii_whitespace(),
        }
        false
    }
}
