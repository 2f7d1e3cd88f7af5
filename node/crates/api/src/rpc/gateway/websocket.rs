//! The JSON gateway over WebSocket, for browsers. Each inbound message is one JSON request, and each response line is
//! sent as one message.
//!
//! The connection's own task serves the WebSocket after the upgrade. So it keeps its connection slot, and ends at
//! shutdown.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::{BoxFuture, OptionFuture};
use futures::{SinkExt as _, StreamExt as _};
use hyper::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HeaderMap, HeaderValue, ORIGIN, REFERER, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kuorum_base::debug;
use parking_lot::Mutex;
use sha1::{Digest as _, Sha1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::incoming::{CountedSocket, READ_BYTES};
use super::outgoing::{Framing, LineFrames};
use super::request::JSON_SIZE_FACTOR;
use crate::rpc::client::ClientState;
use crate::rpc::context::ApiContext;
use crate::rpc::error::RpcError;
use crate::rpc::limit_log;

/// The GUID that a server appends to `Sec-WebSocket-Key` (RFC 6455).
const ACCEPT_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Precedes the token in `Sec-WebSocket-Protocol`, the only header that browsers let a script set.
const BEARER: &str = "Bearer";

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A control frame has 125 bytes, of which the code takes two (RFC 6455, 5.5).
const CLOSE_REASON_BYTES_MAX: usize = 123;

/// The limit of the library's write buffer. It holds only the pongs for a client that does not read.
const WRITE_BUFFER_BYTES_MAX: usize = 512 << 10;

/// The header of a client's control frame: two bytes and the mask.
const CONTROL_HEAD_BYTES: usize = 6;

/// The future that serves a connection after its HTTP upgrade. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::rpc) struct UpgradeTask(
    // A lock, since hyper requires the request handler that sets it to be `Send`.
    Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
);

impl UpgradeTask {
    /// Serves the upgraded connection, if a request asked for an upgrade.
    pub(in crate::rpc) async fn run(self) {
        let task = self.0.lock().take();
        if let Some(task) = task {
            task.await;
        }
    }
}

type WebSocket = WebSocketStream<CountedSocket>;

pub(super) fn is_upgrade(headers: &HeaderMap) -> bool {
    let names = |header, word: &str| {
        let values = headers.get_all(header).iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|value| value.trim().eq_ignore_ascii_case(word))
    };
    names(CONNECTION, "upgrade") && names(UPGRADE, "websocket") && headers.contains_key(SEC_WEBSOCKET_KEY)
}

/// Accepts a WebSocket upgrade. The call begins once hyper has released the connection.
pub(super) fn accept(api: &Arc<ApiContext>, mut request: Request) -> Response<Body> {
    let upgrade = hyper::upgrade::on(&mut request);
    let client = super::client_of(&request);
    let headers = request.headers();
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    let accepted = STANDARD.encode(Sha1::new().chain_update(key).chain_update(ACCEPT_SUFFIX).finalize());
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, accepted.try_into().expect("base64 is a header"));
    let protocol = bearer(headers);
    if protocol.is_some() {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    let call = WebSocketCall {
        api: Arc::clone(api),
        client: Arc::clone(client),
        path: request.uri().clone(),
        headers: [ORIGIN, REFERER]
            .into_iter()
            .filter_map(|name| Some((name.clone(), headers.get(name)?.clone())))
            .chain(cookie(headers).or(protocol).map(|token| (AUTHORIZATION, token)))
            .collect(),
    };
    // Only HTTP/1.1 gets here: h2 rejects the `upgrade` header.
    let task: &UpgradeTask = request.extensions().get().expect("every HTTP/1.1 request has this extension");
    *task.0.lock() = Some(Box::pin(call.serve(upgrade)));
    response
}

/// The token among the protocols that a client asks for: `Bearer, TOKEN`.
fn bearer(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let token = protocols.strip_prefix(BEARER)?.trim_start().strip_prefix(',')?;
    HeaderValue::from_str(&format!("{BEARER} {}", token.trim())).ok()
}

/// The token in the cookie `token`. It takes precedence over all others, as in etcd.
fn cookie(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let token = cookies.flat_map(|value| value.split(';')).find_map(|cookie| cookie.trim().strip_prefix("token="))?;
    HeaderValue::from_str(&format!("{BEARER} {}", token.trim_matches('"'))).ok()
}

/// Sends a Close frame, or the reply to one. A client that does not read it in time just loses the connection.
async fn close(mut socket: WebSocket, frame: Option<CloseFrame>) -> Result<(), Error> {
    tokio::time::timeout(CLOSE_TIMEOUT, socket.close(frame)).await.unwrap_or(Ok(()))
}

fn close_frame(reason: &str) -> CloseFrame {
    let reason = &reason[..reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX)];
    CloseFrame { code: CloseCode::Error, reason: reason.into() }
}

fn report(client: &ClientState, refusal: &RpcError) {
    if let Some(limit) = refusal.limit() {
        limit_log::report(limit, "a WebSocket message", client.address);
    }
}

async fn refuse(socket: WebSocket, client: &ClientState, refusal: &RpcError) -> Result<(), Error> {
    report(client, refusal);
    close(socket, Some(close_frame(&refusal.to_string()))).await
}

struct WebSocketCall {
    api: Arc<ApiContext>,
    client: Arc<ClientState>,
    path: Uri,
    headers: HeaderMap,
}

impl WebSocketCall {
    async fn serve(self, upgrade: OnUpgrade) {
        let Ok(upgraded) = upgrade.await else { return };
        let bytes_max = self.api.options.message_bytes_max * JSON_SIZE_FACTOR;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .max_message_size(Some(bytes_max))
            .max_frame_size(Some(bytes_max))
            .max_write_buffer_size(WRITE_BUFFER_BYTES_MAX);
        let incoming = CountedSocket::new(TokioIo::new(upgraded), &self.api.node, self.client.caller(), bytes_max);
        let socket = WebSocketStream::from_raw_socket(incoming, Role::Server, Some(config)).await;
        if let Err(error) = self.exchange(socket).await {
            // A client that disconnects is no fault of this process.
            debug!("a WebSocket ended with an error", error = error.to_string());
        }
    }

    async fn exchange(self, mut socket: WebSocket) -> Result<(), Error> {
        let framing = if self.path.path().ends_with("/watch") { Framing::WholeLines } else { Framing::Streamed };
        let (texts, body) = mpsc::channel::<Result<Bytes, Infallible>>(1);
        let mut request = Request::new(Body::from_stream(ReceiverStream::new(body)));
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (Method::POST, self.path, self.headers);
        request.extensions_mut().insert(Arc::clone(&self.client));
        request.extensions_mut().insert(super::EndlessBody);
        let response = async move { super::respond(self.api, request).await.into_body().into_data_stream() };
        tokio::pin!(response);
        let partial = socket.get_ref().message();
        let (mut lines, mut waiting) = (None, None);
        loop {
            tokio::select! {
                data = &mut response, if lines.is_none() => {
                    lines = Some(LineFrames::new(data, framing));
                }
                Some(frame) = OptionFuture::from(lines.as_mut().map(LineFrames::next)) => {
                    let frame = match frame {
                        Ok(Some(frame)) => frame,
                        Ok(None) => return close(socket, None).await,
                        Err(error) => return close(socket, Some(close_frame(&error.to_string()))).await,
                    };
                    let sent = async {
                        // The frame bypasses the library, so no pong may be half written.
                        socket.flush().await?;
                        frame.write(socket.get_mut(), &self.client).await
                    };
                    tokio::select! {
                        sent = sent => sent?,
                        // A partial inbound message can time out while this send is blocked. No Close frame can follow.
                        refusal = partial.refused() => {
                            report(&self.client, &refusal);
                            return Ok(());
                        }
                    }
                }
                // Backpressure: nothing more is read until the call has taken the pending message.
                permit = texts.reserve(), if waiting.is_some() => {
                    let text = waiting.take().map(Ok);
                    // A call that has all its input has closed the channel.
                    permit.ok().zip(text).into_iter().for_each(|(permit, text)| permit.send(text));
                }
                message = socket.next(), if waiting.is_none() => {
                    if let Some(refusal) = partial.take_refusal() {
                        return refuse(socket, &self.client, &refusal).await;
                    }
                    match message.transpose()? {
                        None => return Ok(()),
                        Some(Message::Close(_)) => return close(socket, None).await,
                        Some(Message::Text(text)) => waiting = Some(Bytes::from(text)),
                        Some(Message::Binary(text)) => waiting = Some(text),
                        Some(Message::Ping(payload) | Message::Pong(payload)) => {
                            partial.subtract(CONTROL_HEAD_BYTES + payload.len());
                        }
                        Some(Message::Frame(_)) => {}
                    }
                    if let Some(text) = &waiting
                        && let Err(refusal) = partial.complete(text.len())
                    {
                        return refuse(socket, &self.client, &refusal).await;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_may_stand_in_a_cookie() {
        let token = |cookies: &'static str| {
            let headers = HeaderMap::from_iter([(COOKIE, HeaderValue::from_static(cookies))]);
            cookie(&headers).map(|token| token.to_str().unwrap().to_owned())
        };
        assert_eq!(token("a=b; token=abc.1; c=d").as_deref(), Some("Bearer abc.1"));
        assert_eq!(token("a=b; mytoken=abc.1"), None);
    }
}
