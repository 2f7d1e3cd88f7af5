//! Calls whose messages are the test's own bytes.

use bytes::{Buf, BufMut, Bytes};
use tokio_stream::Stream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

/// Calls a method, such as `/etcdserverpb.KV/Put`, with one message. Returns the answer's message.
pub async fn call(channel: &Channel, method: &'static str, message: impl Into<Bytes>) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let request = Request::new(message.into());
    Ok(client.unary(request, PathAndQuery::from_static(method), RawCodec).await?.into_inner())
}

/// Begins a call and reads only the head of its answer. The rest waits until the stream is read or dropped.
pub async fn ask(
    channel: &Channel,
    method: &'static str,
    message: impl Into<Bytes>,
) -> Result<Streaming<Bytes>, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let request = Request::new(message.into());
    Ok(client.server_streaming(request, PathAndQuery::from_static(method), RawCodec).await?.into_inner())
}

/// Calls a method of any kind with one message, for whoever the token stands for. Returns the first message of the answer; none
/// where the answer has no message.
pub async fn call_as(
    channel: &Channel,
    method: &'static str,
    message: impl Into<Bytes>,
    token: Option<&str>,
) -> Result<Bytes, Status> {
    let header = token.map(|token| ("token", token));
    let mut answer = open(channel, method, tokio_stream::once(message.into()), header).await?;
    Ok(answer.message().await?.unwrap_or_default())
}

/// Begins a call of any kind, perhaps with one more header, and reads the head of its answer.
pub async fn open(
    channel: &Channel,
    method: &'static str,
    messages: impl Stream<Item = Bytes> + Send + 'static,
    header: Option<(&'static str, &str)>,
) -> Result<Streaming<Bytes>, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut request = Request::new(messages);
    if let Some((name, value)) = header {
        let value = value.parse().map_err(|_| Status::invalid_argument(format!("the {name} is no header")))?;
        request.metadata_mut().insert(name, value);
    }
    // On the wire all kinds of call are alike.
    Ok(client.streaming(request, PathAndQuery::from_static(method), RawCodec).await?.into_inner())
}

/// A codec that leaves the bytes as they are.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
