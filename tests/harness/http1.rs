//! A plain HTTP/1.1 request and its answer, read as it comes.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::hang::{CHECK_INTERVAL, HangDeadline};

/// A server that says nothing for this long is stuck. The time that it waits for a CPU does not count.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// An answer whose body may still be coming.
pub struct Answer {
    pub status: u16,
    /// The code of the WebSocket's Close frame, once that has come with one.
    pub close_code: Option<u16>,
    /// Lower-case names, and values.
    pub headers: Vec<(String, String)>,
    stream: BufReader<Connection>,
    /// Bytes of the current chunk, or of the body, that were not read. `None` before a chunk.
    left: Option<usize>,
    is_chunked: bool,
}

impl Answer {
    /// Sends a request and reads the head of its answer. `headers` are whole lines, each with its line end.
    pub fn ask(port: u16, method: &str, path: &str, headers: &str, body: &[u8]) -> Answer {
        let headers = format!("Content-Length: {}\r\n{headers}", body.len());
        Answer::ask_without_length(port, method, path, &headers, body)
    }

    /// Like [`Answer::ask`], but `headers` tell the length of the body, which may stay incomplete.
    pub fn ask_without_length(port: u16, method: &str, path: &str, headers: &str, body: &[u8]) -> Answer {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the port takes connections");
        stream.set_read_timeout(Some(CHECK_INTERVAL)).expect("a time is set");
        let head = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        // A server may refuse a large body before it has read all of it.
        stream.write_all(&[head.as_bytes(), body].concat()).ok();
        Answer::read_head(BufReader::new(Connection(stream)))
    }

    /// Opens a WebSocket.
    pub fn websocket(port: u16, path: &str) -> Answer {
        let headers = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
            Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        Answer::ask(port, "GET", path, headers, b"")
    }

    /// Waits until more of the answer has begun to arrive.
    pub fn wait_for_bytes(&mut self) {
        self.stream.fill_buf().expect("the answer comes in time");
    }

    fn read_head(mut stream: BufReader<Connection>) -> Answer {
        let mut line = String::new();
        let mut next = || {
            line.clear();
            stream.read_line(&mut line).expect("a head comes in time");
            line.trim_end().to_owned()
        };
        let status = next();
        let status = status.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line has a code");
        let lines = std::iter::from_fn(|| Some(next()).filter(|line| !line.is_empty()));
        let headers: Vec<(String, String)> = lines
            .filter_map(|line| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned())))
            .collect();
        let value = |name: &str| headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
        let is_chunked = value("transfer-encoding") == Some("chunked");
        let left = value("content-length").and_then(|length| length.parse().ok());
        Answer { status, close_code: None, headers, stream, left, is_chunked }
    }

    /// The next piece of the body. Empty at its end.
    fn piece(&mut self) -> Vec<u8> {
        if self.is_chunked && self.left.is_none() {
            let mut line = String::new();
            self.stream.read_line(&mut line).expect("a chunk comes in time");
            self.left = Some(usize::from_str_radix(line.trim_end(), 16).expect("a chunk begins with its length"));
        }
        let mut piece = vec![0; self.left.take().unwrap_or(0)];
        self.stream.read_exact(&mut piece).expect("a piece is as long as it says");
        if self.is_chunked {
            let mut end = [0; 2];
            self.stream.read_exact(&mut end).expect("a chunk has an end");
        }
        piece
    }

    /// The next lines of the body, or fewer at its end.
    pub fn lines(&mut self, count: usize) -> Vec<String> {
        let mut text = Vec::new();
        while text.iter().filter(|byte| **byte == b'\n').count() < count {
            let piece = self.piece();
            if piece.is_empty() {
                break;
            }
            text.extend_from_slice(&piece);
        }
        String::from_utf8(text).expect("a body is text").lines().map(str::to_owned).collect()
    }

    /// Sends a text over the websocket that this answer has opened. The mask is zero, which leaves the text as it is.
    pub fn send(&mut self, text: &str) {
        let length = match u16::try_from(text.len()).map(u16::to_be_bytes) {
            Ok([0, short @ ..126]) => vec![0x80 | short],
            Ok([high, low]) => vec![0x80 | 126, high, low],
            Err(_) => [&[0x80 | 127][..], &(text.len() as u64).to_be_bytes()].concat(),
        };
        let frame = [&[0x81], &length[..], &[0; 4], text.as_bytes()].concat();
        self.stream.get_mut().0.write_all(&frame).expect("the socket is open");
    }

    /// The next text from the websocket. `None` when the server closes it.
    pub fn receive(&mut self) -> Option<String> {
        Some(String::from_utf8(self.receive_frames()?.concat()).expect("a message is text"))
    }

    /// The payloads of the frames of the next message.
    pub fn receive_frames(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut frames = Vec::new();
        loop {
            let mut head = [0; 2];
            self.stream.read_exact(&mut head).ok()?;
            let length = match head[1] {
                126 => u64::from(u16::from_be_bytes(self.bytes())),
                127 => u64::from_be_bytes(self.bytes()),
                length => length.into(),
            };
            let mut payload = vec![0; usize::try_from(length).expect("a message fits into memory")];
            self.stream.read_exact(&mut payload).expect("a frame is as long as it says");
            if head[0] & 0xf == 8 {
                self.close_code = payload.first_chunk().copied().map(u16::from_be_bytes);
                return None;
            }
            frames.push(payload);
            if head[0] & 0x80 != 0 {
                return Some(frames);
            }
        }
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).expect("a frame has a whole head");
        bytes
    }

    /// The whole body, as it was sent.
    pub fn body(mut self) -> Vec<u8> {
        std::iter::repeat_with(|| self.piece()).take_while(|piece| !piece.is_empty()).flatten().collect()
    }

    /// The whole body.
    pub fn text(mut self) -> String {
        self.lines(usize::MAX).join("\n")
    }
}

/// A socket whose reads wait until a [`HangDeadline`] passes. Its own read timeout is only the interval of the checks.
struct Connection(TcpStream);

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // A deadline samples all processes, which a quick answer does not need.
        let mut deadline = None;
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    if deadline.get_or_insert_with(|| HangDeadline::after(SILENCE_MAX)).has_passed() {
                        return Err(error);
                    }
                }
                outcome => return outcome,
            }
        }
    }
}
