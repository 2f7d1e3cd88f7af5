//! Converts a JSON request body to framed gRPC messages.
//!
//! The size of each JSON object is bounded. A large one is received only once it has its memory
//! ([`crate::rpc::arrival`]).

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::Version;
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use kuorum_base::warn;
use prost_reflect::MessageDescriptor;

use crate::http::gateway::from_json;
use crate::rpc::arrival::{Arrival, Extent, Received, Transport};
use crate::rpc::call::Call;
use crate::rpc::client::ClientState;
use crate::rpc::error::RpcError;
use crate::rpc::flow_control::WithheldCredit;
use crate::rpc::reply;
use crate::rpc::sender::Sender;
use crate::service::request_budget::COUNTED_BYTES_MIN;
use crate::service::thread_pool::JobOwner;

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
    /// The length of the body, if it is known. No object in it can be longer.
    length: Option<usize>,
    sender: Sender,
    /// Set if the body is a stream of HTTP/2.
    multiplexed: Option<Arc<ClientState>>,
    credit: Option<WithheldCredit>,
    /// Input that is buffered but not parsed yet.
    received: BytesMut,
    /// Set while an object is incomplete.
    arrival: Option<Arrival>,
    /// Whether a stream's first request was read.
    is_past_first: bool,
}

impl JsonObjects {
    pub(super) fn new(body: Body, head: &Parts, message: MessageDescriptor, call: &Call) -> Self {
        Self {
            length: head.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok()),
            data: body.into_data_stream(),
            message,
            bytes_max: call.api.options.message_bytes_max * JSON_SIZE_FACTOR,
            sender: call.sender(),
            multiplexed: (head.version == Version::HTTP_2).then(|| Arc::clone(&call.client)),
            credit: None,
            received: BytesMut::new(),
            arrival: None,
            is_past_first: false,
        }
    }

    /// The single message of a request. As in etcd, anything after its JSON is ignored.
    pub(super) async fn single(mut self, credit: Option<WithheldCredit>, has_end: bool) -> Result<Received, RpcError> {
        self.credit = credit;
        let text = self.next().await;
        self.received = BytesMut::new();
        self.arrival = None;
        self.credit = None;
        if has_end {
            self.drain_body().await;
        }
        // An empty body means an empty object.
        self.framed(text?.unwrap_or(Received { bytes: Bytes::new(), claim: None })).await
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
    pub(super) async fn messages(
        mut self,
        credit: Option<WithheldCredit>,
    ) -> Result<BoxStream<'static, Result<Received, RpcError>>, RpcError> {
        // A stream's small messages would soon use up its window.
        drop(credit);
        let Some(first) = self.next_message().await? else { return Ok(stream::empty().boxed()) };
        self.is_past_first = true;
        let later = stream::try_unfold(self, |mut objects| async move {
            let message = objects.later_message().await?;
            Ok(message.map(|message| (message, objects)))
        });
        Ok(stream::iter([Ok(first)]).chain(later).fuse().boxed())
    }

    /// A message after a stream's first. As in etcd, malformed JSON ends only the input, so open watchers go on.
    async fn later_message(&mut self) -> Result<Option<Received>, RpcError> {
        match self.next_message().await {
            // The reason is not logged, since it may quote the request.
            Err(RpcError::MalformedJson(_)) => {
                warn!(
                    "a JSON stream has a malformed request; it and all later requests of the stream are ignored",
                    "remote-addr" = self.sender.caller.peer.to_string(),
                    request = self.message.name()
                );
                Ok(None)
            }
            read => read,
        }
    }

    async fn next_message(&mut self) -> Result<Option<Received>, RpcError> {
        let Some(text) = self.next().await? else { return Ok(None) };
        self.framed(text).await.map(Some)
    }

    /// The next JSON object, or the remaining input if that is no complete object. `None` at the end.
    async fn next(&mut self) -> Result<Option<Received>, RpcError> {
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
                    return self.admit(text).await.map(Some);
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
                return if rest.trim_ascii().is_empty() { Ok(None) } else { self.admit(rest).await.map(Some) };
            }
        }
    }

    /// Receives more. False at the end of the request.
    async fn receive(&mut self) -> Result<bool, RpcError> {
        let bytes = self.received.len();
        let data = if bytes == 0 {
            self.data.next().await
        } else {
            // Without a length, an object that turns out to be large claims the most that it may have.
            let guessed = if bytes < COUNTED_BYTES_MIN { bytes } else { self.bytes_max };
            let expected = self.length.unwrap_or(guessed).min(self.bytes_max);
            let arrival = self.take_arrival();
            self.arrival.insert(arrival).receive(Extent { received: bytes, expected }, self.data.next()).await?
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

    fn take_arrival(&mut self) -> Arrival {
        self.arrival.take().unwrap_or_else(|| {
            let transport = self.multiplexed.clone().map_or(Transport::Exclusive, Transport::Http2);
            Arrival::new(self.sender.account(), transport, self.credit.take())
        })
    }

    /// Waits until a whole object has its memory.
    async fn admit(&mut self, text: Bytes) -> Result<Received, RpcError> {
        if self.arrival.is_none() && text.len() < COUNTED_BYTES_MIN {
            return Ok(Received { bytes: text, claim: None });
        }
        let mut arrival = self.take_arrival();
        arrival.admit(Extent { received: text.len(), expected: text.len() }).await?;
        Ok(Received { bytes: text, claim: arrival.into_claim() })
    }

    /// Converts a JSON object to a framed message, which keeps its claim. A large one is converted in a thread pool.
    async fn framed(&mut self, Received { bytes: text, claim }: Received) -> Result<Received, RpcError> {
        let message = self.message.clone();
        let read = if text.len() <= INLINE_PARSE_BYTES_MAX {
            from_json::encode(&message, &text)
        } else {
            let owner = JobOwner::of_connection(&self.sender.caller);
            self.sender.api.node.pools.medium.run(owner, move || from_json::encode(&message, &text)).await?
        };
        let message = read.map_err(RpcError::MalformedJson)?;
        Ok(Received { bytes: [&reply::header(message.len())[..], &message].concat().into(), claim })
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
