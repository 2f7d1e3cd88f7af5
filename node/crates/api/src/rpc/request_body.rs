//! The body of a request, over either version of HTTP.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;

use super::client::ClientState;
use super::context::{ApiContext, becomes_true};
use super::flow_control::WithheldCredit;

/// How long a request body is drained after its response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum IncomingBody {
    Http1(Incoming),
    Http2(h2::RecvStream),
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(axum::Error::new),
            Self::Http2(body) => body.poll_data(cx).map_err(axum::Error::new).map_ok(|data| {
                // This fails only for a stream that is reset, which the next poll reports.
                body.flow_control().release_capacity(data.len()).ok();
                Frame::data(data)
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(_) => SizeHint::default(),
        }
    }
}

/// A request body that reports consumed bytes to its [`ClientState`].
pub(crate) struct CountedBody {
    /// `None` after the end of the body.
    body: Option<IncomingBody>,
    client: Arc<ClientState>,
    api: Arc<ApiContext>,
    /// Set until the credit that is withheld from an HTTP/2 stream is taken.
    narrow_stream: Option<u32>,
}

impl CountedBody {
    pub(super) fn new(body: IncomingBody, client: &Arc<ClientState>, api: &Arc<ApiContext>) -> Self {
        let narrow_stream = match &body {
            IncomingBody::Http1(_) => None,
            IncomingBody::Http2(stream) => Some(stream.stream_id().as_u32()),
        };
        Self { body: Some(body), client: Arc::clone(client), api: Arc::clone(api), narrow_stream }
    }

    /// Takes the credit without which an HTTP/2 client can send only the beginning of the body.
    pub(super) fn take_credit(&mut self) -> Option<WithheldCredit> {
        let stream = self.narrow_stream.take()?;
        (!self.is_end_stream()).then(|| WithheldCredit { flow: Arc::clone(&self.client.flow), stream })
    }

    /// Lets the client send the whole body.
    pub(super) fn give_credit(&mut self) {
        drop(self.take_credit());
    }

    pub(super) fn client(&self) -> &Arc<ClientState> {
        &self.client
    }
}

impl Drop for CountedBody {
    /// Drains the body for a short time. Some clients end their request only after the response, and h2 closes a
    /// connection once it has reset a thousand such streams. Drained bytes count as consumed.
    fn drop(&mut self) {
        let Some(mut body) = self.body.take().filter(|body| !body.is_end_stream()) else { return };
        let (Some(permit), Ok(runtime)) = (self.client.try_drain(), Handle::try_current()) else { return };
        let (client, stopping) = (Arc::clone(&self.client), self.api.stopping.clone());
        let mut narrow_stream = self.narrow_stream;
        runtime.spawn(async move {
            let _permit = permit;
            let rest = async {
                while let Some(Ok(frame)) = body.frame().await {
                    // Most clients have only the end of the stream left to send, which needs no credit.
                    if let Some(stream) = narrow_stream.take_if(|_| !body.is_end_stream()) {
                        drop(WithheldCredit { flow: Arc::clone(&client.flow), stream });
                    }
                    client.count_inbound(-bytes_of(&frame));
                }
            };
            tokio::select! {
                () = rest => {}
                () = tokio::time::sleep(DRAIN_TIMEOUT) => {}
                () = becomes_true(stopping) => {}
            }
        });
    }
}

fn bytes_of(frame: &Frame<Bytes>) -> isize {
    frame.data_ref().map_or(0, Bytes::len).cast_signed()
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => self.client.count_inbound(-bytes_of(frame)),
            Some(Err(_)) | None => self.body = None,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(IncomingBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), IncomingBody::size_hint)
    }
}
