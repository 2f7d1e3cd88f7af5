//! Rewrites a client's input between the socket and h2.
//!
//! Each small stream message arrives as its own DATA frame. h2 counts the frames that calls have not consumed, and
//! closes the connection at about eight thousand. But a client that renews ten thousand leases, or that the server kept
//! waiting, is no attacker. So adjacent DATA frames of one stream are coalesced here, and reading yields regularly so
//! that calls can consume them. Header blocks go through [`HeaderBlock`].
//!
//! h2 sends one SETTINGS frame, and takes a second acknowledgement for a protocol error. So those of the further frames
//! of [`super::flow_control`] get a type that h2 ignores.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::HeaderBlock;
use super::client::ClientState;

/// Bytes that are read before yielding to this connection's calls and to other connections. At most six thousand frames
/// fit into them, which is below h2's limit.
const POLL_BYTES_MAX: usize = 64 << 10;
/// The same limit in frames. [`POLL_BYTES_MAX`] alone could start hundreds of calls, which takes milliseconds.
const POLL_FRAMES_MAX: usize = 64;
/// The first bytes of every HTTP/2 connection.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The frame header: length, type, flags and stream id.
const HEAD_BYTES: usize = 9;
const TYPE_OFFSET: usize = 3;
/// The frame type that carries messages.
const DATA: u8 = 0;
/// The frame types that carry a header block.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const SETTINGS: u8 = 4;
const ACK: u8 = 1;
/// A frame type that is reserved for experiments. Unknown types are ignored (RFC 9113, 4.1).
const IGNORED: u8 = 0xff;
/// SETTINGS frames that one connection may send. Each visits all its streams, and ordinary clients send a dozen.
const SETTINGS_MAX: usize = 500;
/// The default maximum frame size, which this server does not raise (RFC 9113, 4.2).
const PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// A socket that coalesces small inbound DATA frames.
pub(super) struct InboundSocket<S> {
    socket: S,
    client: Arc<ClientState>,
    frames: FrameParser,
    rewrites: Rewrites,
    /// Read since the last yield.
    read_bytes: usize,
    read_frames: usize,
    /// SETTINGS frames so far.
    settings: usize,
}

impl<S> InboundSocket<S> {
    pub(super) fn new(socket: S, client: Arc<ClientState>) -> Self {
        Self {
            socket,
            client,
            frames: FrameParser::Preface { seen: 0 },
            rewrites: Rewrites::new(),
            read_bytes: 0,
            read_frames: 0,
            settings: 0,
        }
    }

    /// Must be called before each poll of an HTTP/2 connection. h2 reads again after each accepted stream, so reads
    /// alone do not mark a new poll.
    pub(super) fn begin_poll(&mut self) {
        (self.read_bytes, self.read_frames) = (0, 0);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for InboundSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_bytes >= POLL_BYTES_MAX || self.read_frames >= POLL_FRAMES_MAX {
            if matches!(self.frames, FrameParser::NotHttp2) {
                // HTTP/1.1 reads once per poll, and a WebSocket does not count polls.
                (self.read_bytes, self.read_frames) = (0, 0);
            }
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.client.is_flooding() {
            self.client.warn_of_flood();
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        let start = buffer.filled().len();
        let Poll::Ready(outcome) = Pin::new(&mut self.socket).poll_read(cx, buffer) else {
            (self.read_bytes, self.read_frames) = (0, 0);
            return Poll::Pending;
        };
        let read = &mut buffer.filled_mut()[start..];
        self.read_bytes += read.len();
        let inbound = &mut *self;
        let Coalesced { len, frames, data_bytes, settings } = inbound.frames.coalesce(read, &mut inbound.rewrites);
        self.settings += settings;
        if self.settings > SETTINGS_MAX {
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        self.client.count_received(data_bytes);
        self.read_frames += frames;
        buffer.set_filled(start + len);
        Poll::Ready(outcome)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for InboundSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The parser state in the client's byte stream.
#[derive(Clone, Copy)]
enum FrameParser {
    /// In the preface, after `seen` bytes.
    Preface { seen: usize },
    /// In a frame header, after `seen` bytes.
    Head { bytes: [u8; HEAD_BYTES], seen: usize },
    /// In a payload.
    Payload { left: usize, kind: u8 },
    /// The connection is not HTTP/2.
    NotHttp2,
}

/// The state of the changes within frames.
struct Rewrites {
    headers: HeaderBlock,
    /// Whether h2 has got the acknowledgement of its SETTINGS.
    is_acknowledged: bool,
}

impl Rewrites {
    fn new() -> Self {
        Self { headers: HeaderBlock::Untouched, is_acknowledged: false }
    }

    /// Whether a frame is hidden from h2, given its header as far as it has arrived. That must be decided before the
    /// type is passed on. If the flags come only with the next read, an empty SETTINGS frame is an acknowledgement.
    fn hides(&self, head: &[u8]) -> bool {
        let is_acknowledgement =
            head.starts_with(&[0, 0, 0, SETTINGS]) && head.get(4).is_none_or(|flags| flags & ACK != 0);
        is_acknowledgement && self.is_acknowledged
    }
}

struct Coalesced {
    /// Bytes that remain after coalescing.
    len: usize,
    /// Frames that begin in those bytes.
    frames: usize,
    /// Payload bytes of DATA frames.
    data_bytes: usize,
    settings: usize,
}

const NEXT_FRAME: FrameParser = FrameParser::Head { bytes: [0; HEAD_BYTES], seen: 0 };

impl FrameParser {
    /// Coalesces complete, adjacent DATA frames of one stream in place. Passes all other bytes to `rewrites`.
    fn coalesce(&mut self, bytes: &mut [u8], rewrites: &mut Rewrites) -> Coalesced {
        let (mut from, mut to, mut frames, mut data_bytes, mut settings) = (0, 0, 0, 0, 0);
        // The offset of the previous frame's header, if the next frame may be appended to it.
        let mut last: Option<usize> = None;
        while from < bytes.len() {
            let whole = match self {
                Self::Head { seen: 0, .. } => data_frame(&bytes[from..]),
                _ => None,
            };
            let passed = match whole {
                Some(payload_bytes) => {
                    data_bytes += payload_bytes;
                    let joined = last.and_then(|last| join_heads(bytes, last, from, payload_bytes));
                    match joined {
                        Some(()) => from += HEAD_BYTES,
                        None => (last, frames) = (Some(to), frames + 1),
                    }
                    payload_bytes + if joined.is_some() { 0 } else { HEAD_BYTES }
                }
                None => {
                    last = None;
                    frames += usize::from(matches!(self, Self::Head { seen: 0, .. }));
                    let is_data = matches!(self, Self::Payload { kind: DATA, .. });
                    let is_head = matches!(self, Self::Head { .. });
                    let passed = self.advance(&mut bytes[from..], rewrites);
                    settings += usize::from(is_head && matches!(self, Self::Payload { kind: SETTINGS, .. }));
                    data_bytes += if is_data { passed } else { 0 };
                    passed
                }
            };
            if from != to {
                bytes.copy_within(from..from + passed, to);
            }
            (from, to) = (from + passed, to + passed);
        }
        Coalesced { len: to, frames, data_bytes, settings }
    }

    /// Advances over bytes that are not coalesced, and returns their number.
    fn advance(&mut self, bytes: &mut [u8], rewrites: &mut Rewrites) -> usize {
        match self {
            Self::NotHttp2 => bytes.len(),
            Self::Preface { seen } => {
                let passed = bytes.len().min(PREFACE.len() - *seen);
                let is_http2 = bytes[..passed] == PREFACE[*seen..*seen + passed];
                *seen += passed;
                match (is_http2, *seen == PREFACE.len()) {
                    (false, _) => *self = Self::NotHttp2,
                    (true, true) => *self = NEXT_FRAME,
                    (true, false) => {}
                }
                passed
            }
            Self::Head { bytes: head, seen } => {
                let passed = bytes.len().min(HEAD_BYTES - *seen);
                head[*seen..*seen + passed].copy_from_slice(&bytes[..passed]);
                if *seen <= TYPE_OFFSET && rewrites.hides(&head[..*seen + passed]) {
                    head[TYPE_OFFSET] = IGNORED;
                    bytes[TYPE_OFFSET - *seen] = IGNORED;
                }
                *seen += passed;
                if *seen == HEAD_BYTES {
                    if head[3] == HEADERS {
                        rewrites.headers = HeaderBlock::begin(head[4]);
                    }
                    rewrites.is_acknowledged |= head[3] == SETTINGS && head[4] & ACK != 0;
                    *self = Self::Payload { left: payload_bytes(head), kind: head[3] };
                }
                passed
            }
            Self::Payload { left, kind } => {
                let passed = bytes.len().min(*left);
                if matches!(*kind, HEADERS | CONTINUATION) {
                    rewrites.headers.rewrite(&mut bytes[..passed]);
                }
                *left -= passed;
                if *left == 0 {
                    *self = NEXT_FRAME;
                }
                passed
            }
        }
    }
}

fn payload_bytes([a, b, c, ..]: &[u8; HEAD_BYTES]) -> usize {
    usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c)
}

/// The payload length, if `bytes` begin with a complete, non-empty DATA frame without flags.
fn data_frame(bytes: &[u8]) -> Option<usize> {
    let head = bytes.first_chunk::<HEAD_BYTES>()?;
    let payload_bytes = payload_bytes(head);
    let is_plain = head[3..5] == [DATA, 0] && payload_bytes > 0;
    (is_plain && bytes.len() >= HEAD_BYTES + payload_bytes).then_some(payload_bytes)
}

/// Adds the payload length of the frame at `next` to the header at `last`, if both belong to one stream and the sum
/// fits.
fn join_heads(bytes: &mut [u8], last: usize, next: usize, more_bytes: usize) -> Option<()> {
    let stream = 5..HEAD_BYTES;
    let is_same = bytes[last..][stream.clone()] == bytes[next..][stream];
    let head = bytes[last..].first_chunk_mut::<HEAD_BYTES>()?;
    let sum = payload_bytes(head) + more_bytes;
    if !is_same || sum > PAYLOAD_BYTES_MAX {
        return None;
    }
    let [.., a, b, c] = sum.to_be_bytes();
    head[..3].copy_from_slice(&[a, b, c]);
    Some(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [.., a, b, c] = payload.len().to_be_bytes();
        [&[a, b, c, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// The number of frames, and what each stream was sent in DATA frames.
    fn read_frames(mut bytes: &[u8]) -> (usize, BTreeMap<u8, Vec<u8>>) {
        let (mut frames, mut streams) = (0, BTreeMap::<u8, Vec<u8>>::new());
        while let Some(head) = bytes.first_chunk::<HEAD_BYTES>() {
            let payload = &bytes[HEAD_BYTES..HEAD_BYTES + payload_bytes(head)];
            assert!(payload.len() <= PAYLOAD_BYTES_MAX);
            if head[3] == DATA {
                streams.entry(head[8]).or_default().extend(payload);
            }
            bytes = &bytes[HEAD_BYTES + payload.len()..];
            frames += 1;
        }
        assert!(bytes.is_empty());
        (frames, streams)
    }

    /// Rewrites `sent`, read in chunks of `step` bytes.
    fn joined(sent: &[u8], step: usize) -> Vec<u8> {
        let (mut frames, mut rewrites) = (FrameParser::Preface { seen: 0 }, Rewrites::new());
        let mut left = Vec::new();
        for chunk in sent.chunks(step) {
            let mut chunk = chunk.to_vec();
            let Coalesced { len, .. } = frames.coalesce(&mut chunk, &mut rewrites);
            assert!(len > 0, "a read of nothing would be the end");
            left.extend_from_slice(&chunk[..len]);
        }
        left
    }

    #[test]
    fn frames_of_one_stream_are_joined_and_nothing_is_lost() {
        let mut frames = vec![frame(4, 0, 0, &[]), frame(1, 4, 3, b"headers")];
        frames.extend((0..1_000_u16).map(|number| frame(DATA, 0, 3, &number.to_be_bytes())));
        frames.extend([frame(DATA, 0, 5, b"other"), frame(DATA, 0, 3, b"again"), frame(6, 0, 0, &[7; 8])]);
        frames.extend((0..3).map(|_| frame(DATA, 0, 3, &[1; 9_000])));
        frames.extend([frame(DATA, 8, 3, b"\x01padded\0"), frame(DATA, 0, 3, b""), frame(DATA, 1, 3, b"end")]);
        let sent = frames.concat();
        let (count, streams) = read_frames(&sent);
        assert_eq!(count, frames.len());
        let with_preface = [PREFACE, &sent].concat();
        for step in [1, 2, 7, 10, 11, 100, 4_096, with_preface.len()] {
            let left = joined(&with_preface, step);
            let (joined_count, joined_streams) = read_frames(left.strip_prefix(PREFACE).unwrap());
            assert!(joined_streams == streams, "in reads of {step}");
            assert!(joined_count <= count);
        }
        let (whole, _) = read_frames(&joined(&with_preface, with_preface.len())[PREFACE.len()..]);
        assert_eq!(whole, count - 999);
    }

    #[test]
    fn only_the_first_acknowledgement_of_settings_reaches_h2() {
        let (own, acknowledgement) = (frame(SETTINGS, 0, 0, &[]), frame(SETTINGS, ACK, 0, &[]));
        let (hidden, later) = (frame(IGNORED, ACK, 0, &[]), frame(SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0]));
        let sent = [PREFACE, &own, &acknowledgement, &acknowledgement, &later, &acknowledgement].concat();
        for step in 1..=sent.len() {
            assert_eq!(joined(&sent, step), [PREFACE, &own, &acknowledgement, &hidden, &later, &hidden].concat());
        }
        let sent = [PREFACE, &own, &acknowledgement, &own].concat();
        assert_eq!(joined(&sent, sent.len()), sent);
    }

    #[test]
    fn other_protocols_are_left_alone() {
        let data = frame(DATA, 0, 3, b"x");
        let page = [b"GET / HTTP/1.1\r\n\r\n", &data[..], &data].concat();
        for step in [1, 5, page.len()] {
            assert_eq!(joined(&page, step), page);
        }
    }

    #[tokio::test]
    async fn a_client_is_disconnected_only_if_its_input_is_not_consumed() {
        let sent = [PREFACE, &frame(DATA, 0, 3, &[7; 16_000]).repeat(200)].concat();
        for is_consumed in [true, false] {
            let client = ClientState::for_test();
            let mut inbound = InboundSocket::new(&sent[..], Arc::clone(&client));
            let (mut buffer, mut read) = (vec![0; 64 << 10], 0);
            let outcome = loop {
                inbound.begin_poll();
                match inbound.read(&mut buffer).await {
                    Ok(0) => break Ok(()),
                    Ok(bytes) => read += bytes,
                    Err(error) => break Err(error.kind()),
                }
                if is_consumed {
                    client.count_inbound(-client.unconsumed_bytes());
                }
            };
            assert_eq!(
                outcome,
                if is_consumed { Ok(()) } else { Err(io::ErrorKind::QuotaExceeded) },
                "after {read} bytes"
            );
        }
    }

    #[test]
    fn reading_yields_while_a_client_sends() {
        assert_eq!(yields_for(&vec![b'x'; 3 * POLL_BYTES_MAX], 8 << 10), 2);
        // Calls without a body.
        let calls: Vec<u8> = (0..3 * POLL_FRAMES_MAX - 1).flat_map(|_| frame(1, 5, 3, &[0; 90])).collect();
        assert_eq!(yields_for(&[PREFACE, &calls].concat(), 99), 2);
    }

    fn yields_for(sent: &[u8], step: usize) -> usize {
        let client = ClientState::for_test();
        let mut inbound = InboundSocket::new(sent, client);
        let mut buffer = vec![0; step];
        let (mut read, mut polls) = (0, 0);
        while read < sent.len() {
            let mut try_read = || futures::FutureExt::now_or_never(inbound.read(&mut buffer));
            let Some(outcome) = try_read() else {
                assert!(!sent.starts_with(PREFACE) || try_read().is_none(), "it reads on in the same turn");
                inbound.begin_poll();
                polls += 1;
                continue;
            };
            read += outcome.unwrap();
        }
        polls
    }
}
