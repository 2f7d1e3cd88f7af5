//! Converts a gRPC response to JSON, at the client's pace.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures::stream::{self, StreamExt as _};
use hyper::body::Body as _;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use kuorum_base::budget::{Budget, Reservation};
use prost_reflect::MessageDescriptor;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::error_body;
use crate::http::gateway;
use crate::http::gateway::to_json::{JsonWriter, MalformedMessage};
use crate::rpc::reply::{BodyChunk, HEADER_BYTES, ReplyBody};
use crate::service::encoded::counted;

/// A response up to this size is sent with a Content-Length. A larger one is streamed.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// An incomplete value below this size does not count against the budget.
const COUNTED_BYTES_MIN: usize = 4 << 10;

const METADATA_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// The messages of one response.
pub(super) struct JsonResponse {
    reply: ReplyBody,
    message: MessageDescriptor,
    budget: Budget,
    /// Whether each message is a separate line.
    in_lines: bool,
    /// Bytes of the next message's header.
    header: Vec<u8>,
    /// Converts the current, incomplete message.
    writer: Option<JsonWriter>,
    /// The reservation for the incomplete value.
    reservation: Option<Reservation>,
    /// Held until the client has read the response.
    _permit: OwnedSemaphorePermit,
}

impl JsonResponse {
    pub(super) fn new(
        reply: ReplyBody,
        message: MessageDescriptor,
        budget: Budget,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        let header = Vec::new();
        Self { reply, message, budget, in_lines: false, header, writer: None, reservation: None, _permit: permit }
    }

    /// Responds with a single message.
    pub(super) async fn unary(mut self) -> Result<Response<Body>, Status> {
        let mut begun = Vec::new();
        while begun.len() < BUFFERED_BYTES_MAX {
            match self.next().await? {
                Some(slice) => begun.extend_from_slice(&slice),
                None => return Ok(succeeded(begun)),
            }
        }
        let rest = stream::unfold(self, |mut this| async move {
            // Once the body has begun, HTTP/1.1 can signal an error only by closing the connection.
            let next = this.next().await.map_err(|status| io::Error::other(status.message().to_owned()));
            Some((next.transpose()?, this))
        });
        Ok(succeeded(Body::from_stream(stream::iter([Ok(begun.into())]).chain(rest))))
    }

    /// Responds with one line per message. Waits for the first, since an error before it sets the HTTP status.
    pub(super) async fn lines(mut self) -> Response<Body> {
        self.in_lines = true;
        let first = match self.next().await {
            Ok(Some(first)) => first,
            Ok(None) => return Response::new(Body::empty()),
            Err(status) => return refused(&status),
        };
        let rest = stream::unfold(Some(self), |this| async move {
            let mut this = this?;
            match this.next().await {
                Ok(next) => Some((next?, Some(this))),
                Err(status) => Some((error_body(&status).line().into(), None)),
            }
        });
        let slices = stream::iter([first]).chain(rest).flat_map(|slice| stream::iter(split_after_newlines(slice)));
        succeeded(Body::from_stream(slices.map(Ok::<_, io::Error>)))
    }

    /// The next chunk of JSON. `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut out = Vec::new();
        while out.is_empty() {
            let frame = match poll_fn(|cx| Pin::new(&mut self.reply).poll_frame(cx)).await {
                None => return Ok(None),
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Err(Status::internal(error.to_string())),
            };
            match frame.into_data() {
                Ok(chunk) => {
                    let written = self.write(chunk, &mut out);
                    written.map_err(|MalformedMessage| Status::internal("a response cannot be converted to JSON"))?;
                }
                Err(trailers) => {
                    let status = trailers.trailers_ref().and_then(Status::from_header_map);
                    return status.filter(|status| status.code() != Code::Ok).map_or(Ok(None), Err);
                }
            }
        }
        Ok(Some(counted(out.into(), &self.budget)))
    }

    fn write(&mut self, mut chunk: BodyChunk, out: &mut Vec<u8>) -> Result<(), MalformedMessage> {
        while chunk.has_remaining() {
            let slice = chunk.chunk();
            let taken = match &mut self.writer {
                Some(writer) => {
                    let taken = slice.len().min(writer.missing_bytes());
                    writer.push(&slice[..taken], out)?;
                    taken
                }
                None => {
                    let taken = slice.len().min(HEADER_BYTES - self.header.len());
                    self.header.extend_from_slice(&slice[..taken]);
                    self.begin_message(out)?;
                    taken
                }
            };
            chunk.advance(taken);
            if self.writer.as_ref().is_some_and(JsonWriter::is_done) {
                self.writer = None;
                out.extend_from_slice(if self.in_lines { b"}\n" } else { b"" });
            }
        }
        let held_bytes = self.writer.as_ref().map_or(0, JsonWriter::buffered_bytes);
        self.reservation = (held_bytes >= COUNTED_BYTES_MIN).then(|| self.budget.reserve(held_bytes));
        Ok(())
    }

    /// Starts a message once its header is complete.
    fn begin_message(&mut self, out: &mut Vec<u8>) -> Result<(), MalformedMessage> {
        let Some([_, length @ ..]) = self.header.first_chunk::<HEADER_BYTES>() else { return Ok(()) };
        let length = u32::from_be_bytes(*length) as usize;
        self.header.clear();
        out.extend_from_slice(if self.in_lines { b"{\"result\":" } else { b"" });
        let mut writer = JsonWriter::new(self.message.clone(), length, out);
        // An empty message ends here.
        writer.push(&[], out)?;
        self.writer = Some(writer);
        Ok(())
    }
}

fn succeeded(body: impl Into<Body>) -> Response<Body> {
    let mut response = gateway::json_response(StatusCode::OK, body);
    response.headers_mut().insert(METADATA_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Refuses a stream before its first message.
pub(super) fn refused(status: &Status) -> Response<Body> {
    let body = error_body(status);
    gateway::json_response(body.status(), body.line())
}

/// Splits text after each newline. Some clients parse each HTTP chunk as one message.
fn split_after_newlines(mut text: Bytes) -> Vec<Bytes> {
    let mut slices = Vec::new();
    while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
        slices.push(text.split_to(end + 1));
    }
    slices.extend((!text.is_empty()).then_some(text));
    slices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_has_one_line_at_most() {
        assert_eq!(split_after_newlines("{1}\n{2}\n{".into()), ["{1}\n", "{2}\n", "{"]);
        assert_eq!(split_after_newlines("{1}\n".into()), ["{1}\n"]);
    }
}
