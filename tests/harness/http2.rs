//! A light HTTP/2 client that builds and reads frames by hand. The benchmark uses it to measure the servers and not
//! the client. The soak uses it to misbehave.
//!
//! After the first request of a kind, a header block is only a few indexed bytes, as with long-lived gRPC clients.
//! Response headers are not decoded, so a call that ends without a message counts as refused. This module handles
//! only bytes, and the caller owns the socket.

use std::collections::{HashMap, VecDeque};

use bytes::{Buf as _, Bytes, BytesMut};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The bytes before each gRPC message. They are a flag and a length.
const MESSAGE_HEADER_BYTES: usize = 5;
/// The largest frame that either side sends, by HTTP/2's default.
const FRAME_BYTES_MAX: usize = 16_384;
/// Memory reserved for a message that comes in several frames.
const MESSAGE_RESERVE_BYTES: usize = 8 << 20;
/// The receive window of one call. It is so large that no call waits for it.
const STREAM_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The received bytes after which the window of a connection or a call grows again by as many.
const WINDOW_UPDATE_BYTES: u32 = 16 << 20;
/// HTTP/2's window of a connection before any update.
const WINDOW_BYTES_DEFAULT: u32 = 65_535;
/// The first index of HPACK's dynamic table.
const DYNAMIC_INDEX_FIRST: usize = 62;
/// Indices of HPACK's static table.
const STATIC_AUTHORITY: u8 = 1;
const STATIC_POST: u8 = 3;
const STATIC_PATH: u8 = 4;
const STATIC_HTTP: u8 = 6;
const STATIC_CONTENT_TYPE: u8 = 31;
/// HPACK's prefixes for a field that enters the dynamic table, and for one that does not.
const INDEXED_LITERAL: u8 = 0x40;
const PLAIN_LITERAL: u8 = 0;
const GO_HEADERS: [(&str, &str); 3] =
    [("user-agent", "grpc-go/1.79.1"), ("grpc-accept-encoding", "gzip"), ("client-api-version", "3.7")];

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const SETTING_STREAM_WINDOW: u16 = 4;

/// A message or an end from the server.
#[derive(Debug, PartialEq, Eq)]
pub enum Said<'a> {
    /// One whole message of a call.
    Message { stream: u32, message: &'a [u8] },
    /// The call is over, after this many messages.
    End { stream: u32, messages: u32 },
}

/// A connection without its socket.
pub struct Wire {
    /// Bytes to be written.
    pub out: Vec<u8>,
    /// Bytes that were read.
    pub input: BytesMut,
    authority: String,
    /// The server's dynamic table, oldest entry first. It has paths, and names for the headers that all requests
    /// share.
    table: Vec<&'static str>,
    next_stream: u32,
    /// How many bytes of DATA the server takes now.
    send_window: i64,
    /// The same for each new call.
    first_stream_window: i64,
    waiting: VecDeque<Unsent>,
    received_bytes: u32,
    calls: HashMap<u32, Partial>,
    /// Whether requests have the headers of etcd's Go client, among them a deadline.
    pub is_like_go: bool,
}

/// The part of a message that waits for a window.
struct Unsent {
    stream: u32,
    bytes: Bytes,
    ends_call: bool,
}

/// The received part of a call's current message.
#[derive(Default)]
struct Partial {
    bytes: Vec<u8>,
    messages: u32,
    /// The bytes since the last update of the call's window.
    received_bytes: u32,
    /// The server's updates of the call's window, less the bytes sent.
    send_credit: i64,
}

fn message_bytes(header: &[u8; MESSAGE_HEADER_BYTES]) -> usize {
    u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize
}

impl Wire {
    pub fn new(authority: &str) -> Wire {
        let mut wire = Wire {
            out: PREFACE.to_vec(),
            input: BytesMut::with_capacity(1 << 18),
            authority: authority.to_owned(),
            table: Vec::new(),
            next_stream: 1,
            send_window: i64::from(WINDOW_BYTES_DEFAULT),
            first_stream_window: i64::from(WINDOW_BYTES_DEFAULT),
            waiting: VecDeque::new(),
            received_bytes: 0,
            calls: HashMap::new(),
            is_like_go: false,
        };
        let mut window = SETTING_STREAM_WINDOW.to_be_bytes().to_vec();
        window.extend_from_slice(&STREAM_WINDOW_BYTES.to_be_bytes());
        wire.frame(SETTINGS, 0, 0, &window);
        wire.frame(WINDOW_UPDATE, 0, 0, &(STREAM_WINDOW_BYTES - WINDOW_BYTES_DEFAULT).to_be_bytes());
        wire
    }

    /// Starts a call with one message. Closes it at once if `unary` is set, and otherwise leaves it open.
    pub fn call(&mut self, path: &'static str, message: &[u8], unary: bool) -> u32 {
        let stream = self.open(path, unary);
        self.send(stream, message, unary);
        stream
    }

    /// Starts a call, and sends only the header of a message with this length.
    pub fn begin_message(&mut self, path: &'static str, length: u32) {
        let stream = self.open(path, true);
        let header = [&[0][..], &length.to_be_bytes()].concat();
        self.waiting.push_back(Unsent { stream, bytes: header.into(), ends_call: false });
        self.send_waiting();
    }

    fn open(&mut self, path: &'static str, unary: bool) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut block = self.header_block(path);
        if self.is_like_go {
            for (name, value) in GO_HEADERS {
                self.field(&mut block, name, |block| put_literal(block, INDEXED_LITERAL, name, value));
            }
            if unary {
                put_literal(&mut block, PLAIN_LITERAL, "grpc-timeout", "59999123u");
            }
        }
        self.frame(HEADERS, END_HEADERS, stream, &block);
        self.calls.insert(stream, Partial::default());
        stream
    }

    /// Sends one message on an open call.
    pub fn send(&mut self, stream: u32, message: &[u8], last: bool) {
        let length = u32::try_from(message.len()).expect("a benchmark's message is small");
        let mut framed = Vec::with_capacity(MESSAGE_HEADER_BYTES + message.len());
        framed.push(0);
        framed.extend_from_slice(&length.to_be_bytes());
        framed.extend_from_slice(message);
        self.waiting.push_back(Unsent { stream, bytes: framed.into(), ends_call: last });
        self.send_waiting();
    }

    /// Reads the received frames. Calls `said` with each message and end.
    ///
    /// # Errors
    /// Returns a sentence when the server ended the connection or a call.
    pub fn hear(&mut self, mut said: impl FnMut(Said<'_>)) -> Result<(), String> {
        while let Some(header) = self.input.first_chunk::<FRAME_HEADER_BYTES>() {
            let length = usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
            let kind = header[3];
            let flags = header[4];
            let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & (u32::MAX >> 1);
            if self.input.len() < FRAME_HEADER_BYTES + length {
                break;
            }
            self.input.advance(FRAME_HEADER_BYTES);
            let payload = self.input.split_to(length);
            match kind {
                DATA => self.data(stream, flags, &payload, &mut said)?,
                HEADERS if flags & END_STREAM != 0 => self.end(stream, &mut said),
                // grpc-go sends this frame after its answer if it has not yet noticed the end of the request.
                RST_STREAM if !self.calls.contains_key(&stream) => {}
                RST_STREAM => return Err(format!("stream {stream} was reset: {}", payload.escape_ascii())),
                GOAWAY => return Err(format!("the server went away: {}", payload.escape_ascii())),
                SETTINGS if flags & ACK == 0 => {
                    self.settings(&payload)?;
                    self.frame(SETTINGS, ACK, 0, &[]);
                    self.send_waiting();
                }
                PING if flags & ACK == 0 => self.frame(PING, ACK, 0, &payload),
                WINDOW_UPDATE if stream == 0 => {
                    self.send_window += i64::from(number(&payload)?);
                    self.send_waiting();
                }
                WINDOW_UPDATE => {
                    if let Some(call) = self.calls.get_mut(&stream) {
                        call.send_credit += i64::from(number(&payload)?);
                    }
                    self.send_waiting();
                }
                _ => {}
            }
        }
        if self.received_bytes >= WINDOW_UPDATE_BYTES {
            let received = std::mem::take(&mut self.received_bytes);
            self.frame(WINDOW_UPDATE, 0, 0, &received.to_be_bytes());
        }
        Ok(())
    }

    fn data(&mut self, stream: u32, flags: u8, data: &[u8], said: &mut impl FnMut(Said<'_>)) -> Result<(), String> {
        if flags & PADDED != 0 {
            return Err(format!("stream {stream}: padding, which neither server sends"));
        }
        let bytes = u32::try_from(data.len()).expect("a frame is below 16 MiB");
        self.received_bytes += bytes;
        let Some(call) = self.calls.get_mut(&stream) else { return Ok(()) };
        call.received_bytes += bytes;
        if call.received_bytes >= WINDOW_UPDATE_BYTES {
            put_frame(&mut self.out, WINDOW_UPDATE, 0, stream, &std::mem::take(&mut call.received_bytes).to_be_bytes());
        }
        // Most messages come in a frame of their own and need no copy.
        let is_joined = !call.bytes.is_empty();
        if is_joined {
            call.bytes.extend_from_slice(data);
        }
        let all = if is_joined { &call.bytes[..] } else { data };
        let mut left = all;
        while let Some((header, rest)) = left.split_first_chunk::<MESSAGE_HEADER_BYTES>() {
            let Some((message, rest)) = rest.split_at_checked(message_bytes(header)) else { break };
            call.messages += 1;
            said(Said::Message { stream, message });
            left = rest;
        }
        let used = all.len() - left.len();
        match is_joined {
            true => drop(call.bytes.drain(..used)),
            false => call.bytes.extend_from_slice(&data[used..]),
        }
        if let Some(header) = call.bytes.first_chunk::<MESSAGE_HEADER_BYTES>() {
            // The rest of a long message comes frame by frame.
            let whole = (MESSAGE_HEADER_BYTES + message_bytes(header)).min(MESSAGE_RESERVE_BYTES);
            call.bytes.reserve(whole.saturating_sub(call.bytes.len()));
        }
        if flags & END_STREAM != 0 {
            self.end(stream, said);
        }
        Ok(())
    }

    fn end(&mut self, stream: u32, said: &mut impl FnMut(Said<'_>)) {
        if let Some(call) = self.calls.remove(&stream) {
            said(Said::End { stream, messages: call.messages });
        }
    }

    fn settings(&mut self, settings: &[u8]) -> Result<(), String> {
        for setting in settings.chunks(6) {
            let (id, value) = setting.split_at_checked(2).ok_or("half a setting")?;
            if id == SETTING_STREAM_WINDOW.to_be_bytes() {
                self.first_stream_window = i64::from(number(value)?);
            }
        }
        Ok(())
    }

    /// Sends waiting bytes in order, as far as the windows of the connection and of their calls allow.
    fn send_waiting(&mut self) {
        while let Some(unsent) = self.waiting.front_mut() {
            let Some(call) = self.calls.get_mut(&unsent.stream) else {
                // The server has ended the call already.
                self.waiting.pop_front();
                continue;
            };
            let window = self.send_window.min(self.first_stream_window + call.send_credit);
            let Ok(room @ 1..) = usize::try_from(window) else { break };
            let piece = unsent.bytes.split_to(unsent.bytes.len().min(room).min(FRAME_BYTES_MAX));
            let is_done = unsent.bytes.is_empty();
            let flags = if is_done && unsent.ends_call { END_STREAM } else { 0 };
            put_frame(&mut self.out, DATA, flags, unsent.stream, &piece);
            let bytes = i64::try_from(piece.len()).expect("a frame is below 16 MiB");
            self.send_window -= bytes;
            call.send_credit -= bytes;
            if is_done {
                self.waiting.pop_front();
            }
        }
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        put_frame(&mut self.out, kind, flags, stream, payload);
    }

    /// The headers of a request, in HPACK. A field enters the table when it is first sent, and takes one byte from
    /// then on.
    fn header_block(&mut self, path: &'static str) -> Vec<u8> {
        let mut block = vec![0x80 | STATIC_POST, 0x80 | STATIC_HTTP];
        let authority = self.authority.clone();
        self.field(&mut block, path, |block| put_named(block, STATIC_PATH, path));
        self.field(&mut block, "authority", |block| put_named(block, STATIC_AUTHORITY, &authority));
        self.field(&mut block, "type", |block| put_named(block, STATIC_CONTENT_TYPE, "application/grpc"));
        self.field(&mut block, "te", |block| put_literal(block, INDEXED_LITERAL, "te", "trailers"));
        block
    }

    fn field(&mut self, block: &mut Vec<u8>, known_as: &'static str, whole: impl FnOnce(&mut Vec<u8>)) {
        match self.table.iter().rposition(|known| *known == known_as) {
            Some(position) => block.push(indexed(self.table.len() - 1 - position)),
            None => {
                whole(block);
                self.table.push(known_as);
            }
        }
    }
}

/// The index of an entry in the dynamic table. `age` is 0 for the newest.
fn indexed(age: usize) -> u8 {
    0x80 | u8::try_from(DYNAMIC_INDEX_FIRST + age).expect("the table holds a few paths")
}

fn put_named(block: &mut Vec<u8>, name: u8, value: &str) {
    block.push(0x40 | name);
    put_text(block, value);
}

fn put_literal(block: &mut Vec<u8>, kind: u8, name: &str, value: &str) {
    block.push(kind);
    put_text(block, name);
    put_text(block, value);
}

fn put_text(block: &mut Vec<u8>, text: &str) {
    assert!(text.len() < 127, "a header of {} bytes needs a longer length", text.len());
    block.push(u8::try_from(text.len()).expect("below 127"));
    block.extend_from_slice(text.as_bytes());
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("a frame is below 16 MiB").to_be_bytes();
    out.extend_from_slice(&length[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

fn number(bytes: &[u8]) -> Result<u32, String> {
    let bytes = bytes.try_into().map_err(|_| format!("a number of {} bytes", bytes.len()))?;
    Ok(u32::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_frame(&mut out, kind, flags, stream, payload);
        out
    }

    /// The messages and ends that are heard when `bytes` arrive in pieces of `step`.
    fn heard(bytes: &[u8], step: usize) -> Result<Vec<String>, String> {
        let mut wire = Wire::new("host:1");
        assert_eq!(wire.call("/a", b"x", true), 1);
        let mut heard = Vec::new();
        for piece in bytes.chunks(step) {
            wire.input.extend_from_slice(piece);
            wire.hear(|said| heard.push(format!("{said:?}")))?;
        }
        Ok(heard)
    }

    #[test]
    fn an_answer_is_the_same_however_it_is_cut() {
        let answer = [
            frame(HEADERS, END_HEADERS, 1, &[0x88]),
            frame(DATA, 0, 1, b"\0\0\0\0\x02o"),
            frame(DATA, 0, 1, b"k\0\0\0\0\0"),
            frame(HEADERS, END_HEADERS | END_STREAM, 1, &[0x80]),
        ]
        .concat();
        for step in 1..=answer.len() {
            let heard = heard(&answer, step).unwrap();
            assert_eq!(
                heard,
                [
                    "Message { stream: 1, message: [111, 107] }",
                    "Message { stream: 1, message: [] }",
                    "End { stream: 1, messages: 2 }",
                ]
            );
        }
    }

    #[test]
    fn a_refusal_has_no_message_and_a_lost_connection_is_an_error() {
        let refusal = frame(HEADERS, END_HEADERS | END_STREAM, 1, &[0x88]);
        assert_eq!(heard(&refusal, 64).unwrap(), ["End { stream: 1, messages: 0 }"]);
        assert!(heard(&frame(GOAWAY, 0, 0, b"00000000"), 64).unwrap_err().contains("went away"));
        assert!(heard(&frame(RST_STREAM, 0, 1, b"0000"), 64).unwrap_err().contains("reset"));
        let answered = [refusal, frame(RST_STREAM, 0, 1, b"0000")].concat();
        assert_eq!(heard(&answered, 64).unwrap(), ["End { stream: 1, messages: 0 }"]);
    }

    #[test]
    fn the_window_of_a_long_call_is_renewed() {
        let mut wire = Wire::new("host:1");
        let stream = wire.call("/a", b"x", false);
        wire.out.clear();
        for _ in 0..WINDOW_UPDATE_BYTES as usize / FRAME_BYTES_MAX {
            wire.input.extend_from_slice(&frame(DATA, 0, stream, &[1; FRAME_BYTES_MAX]));
            wire.hear(|_| ()).unwrap();
        }
        assert!(wire.out.starts_with(&frame(WINDOW_UPDATE, 0, stream, &WINDOW_UPDATE_BYTES.to_be_bytes())));
    }

    #[test]
    fn data_waits_for_both_windows() {
        let mut wire = Wire::new("host:1");
        let stream = wire.call("/a", &[7; WINDOW_BYTES_DEFAULT as usize - MESSAGE_HEADER_BYTES], false);
        wire.out.clear();
        wire.send(stream, &[7; 1_000], true);
        for window in [0, stream] {
            assert!(wire.out.is_empty());
            wire.input.extend_from_slice(&frame(WINDOW_UPDATE, 0, window, &2_000u32.to_be_bytes()));
            wire.hear(|_| ()).unwrap();
        }
        assert_eq!(wire.out.len(), FRAME_HEADER_BYTES + MESSAGE_HEADER_BYTES + 1_000);
    }
}
