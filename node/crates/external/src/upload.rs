//! A request whose body a plugin writes across many calls.
//!
//! ureq pulls a body from a reader, so each upload has a thread. The plugin passes it one chunk at a time, and waits
//! while the previous one is being sent.
//!
//! Only `finish` lets the server see a complete request. Until then the last byte of a body of known length is held
//! back, and a chunked one has no terminator. Dropping the upload closes the connection and joins the thread.

use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, SendTimeoutError, Sender, bounded};
use ureq::{Agent, SendBody};

use crate::client::HttpFailure;
use crate::messages::{HttpError, Request, Response};
use crate::server::GrantedServer;

/// The largest chunk of one write.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The longest announced body, 1 TiB. After an early response the rest is skipped chunk by chunk, which takes seconds.
const LENGTH_MAX: u64 = 1 << 40;
/// An upload that the plugin leaves alone for this long is broken off.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// Added to the request timeout in waits for the thread, so that the thread's own, more exact error comes first.
const GRACE: Duration = Duration::from_secs(2);

/// Why an upload has ended without success.
#[derive(Debug)]
pub enum UploadError {
    Failed(HttpFailure),
    /// The response has a status of 300 or more.
    Refused(Response),
    WrongLength {
        announced: u64,
        written: u64,
    },
}

/// An upload in progress. Drop it after any error.
pub struct StreamedUpload {
    agent: Agent,
    /// Takes the chunks, and then an empty one that ends the body. `None` while the upload is being dropped.
    chunks: Option<Sender<Vec<u8>>>,
    outcome: Receiver<Result<Response, HttpFailure>>,
    thread: Option<JoinHandle<()>>,
    /// Whether the server has answered before it had the whole body.
    is_interrupted: Arc<AtomicBool>,
    wait: Duration,
    length: Option<u64>,
    written: u64,
    last_byte: Option<u8>,
}

/// The body as ureq reads it.
struct ChunkReader {
    chunks: Receiver<Vec<u8>>,
    chunk: Cursor<Vec<u8>>,
    has_ended: bool,
    /// The bytes that are still due, if the length is known.
    left: Option<u64>,
    is_interrupted: Arc<AtomicBool>,
}

impl StreamedUpload {
    /// Checks a request, whose own body is not used. The connection is made with the first chunk.
    pub fn open(server: &GrantedServer, head: &Request, length: Option<u64>) -> Result<Self, HttpFailure> {
        if length.is_some_and(|length| length > LENGTH_MAX) {
            return Err(HttpFailure::new(
                HttpError::TooLarge,
                "the announced length of the body is above the limit of 1 TiB",
            ));
        }
        let mut authorized = server.authorize(head, None)?;
        if authorized.is_signed() && length.is_none() {
            return Err(HttpFailure::denied(
                "with aws credentials a streamed body needs its length: give it, or upload parts",
            ));
        }
        authorized.headers.push(match length {
            Some(length) => ("content-length".to_owned(), length.to_string()),
            None => ("transfer-encoding".to_owned(), "chunked".to_owned()),
        });
        let client = authorized.client();
        let request = client.request(&head.method, &authorized.target, &authorized.headers)?;
        let is_interrupted = Arc::<AtomicBool>::default();
        let (agent, wait) = (client.upload_agent(Arc::clone(&is_interrupted)), client.timeout() + GRACE);
        let ((sender, chunks), (done, outcome)) = (bounded(0), bounded(1));
        let mut body = ChunkReader {
            chunks,
            chunk: Cursor::default(),
            has_ended: false,
            left: length,
            is_interrupted: Arc::clone(&is_interrupted),
        };
        let thread_agent = agent.clone();
        let thread = std::thread::Builder::new().name("upload".to_owned()).spawn(move || {
            let client = authorized.client();
            // The head alone would be a complete request if the length is 0.
            let response = match body.next_chunk() {
                Ok(()) => client.upload(&thread_agent, request.map(|()| SendBody::from_reader(&mut body))),
                Err(error) => Err(client.failure(error.into())),
            };
            let response = response.map_err(|failure| authorized.screen_failure(failure));
            // The upload may have been dropped.
            done.send(response.map(|response| authorized.screen(response))).ok();
        });
        let thread = thread
            .map_err(|error| HttpFailure::new(HttpError::Connect, format!("the upload thread can't start: {error}")))?;
        let (chunks, thread) = (Some(sender), Some(thread));
        Ok(Self { agent, chunks, outcome, thread, is_interrupted, wait, length, written: 0, last_byte: None })
    }

    pub fn write(&mut self, mut chunk: Vec<u8>) -> Result<(), UploadError> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(failed(HttpError::TooLarge, "one write to the body is above the limit of 1 MiB"));
        }
        self.written += chunk.len() as u64;
        match self.length {
            Some(announced) if self.written > announced => {
                return Err(UploadError::WrongLength { announced, written: self.written });
            }
            Some(announced) if self.written == announced => self.last_byte = chunk.pop().or(self.last_byte),
            Some(_) | None => {}
        }
        if chunk.is_empty() { Ok(()) } else { self.send_chunk(chunk) }
    }

    /// Ends the body, and waits for the response.
    pub fn finish(mut self) -> Result<Response, UploadError> {
        if let Some(announced) = self.length.filter(|announced| *announced != self.written) {
            return Err(UploadError::WrongLength { announced, written: self.written });
        }
        // A body of known length ends with its last byte.
        let end = Vec::from_iter(self.last_byte.take());
        self.send_chunk(end)?;
        self.response()
    }

    fn send_chunk(&self, chunk: Vec<u8>) -> Result<(), UploadError> {
        let chunks = self.chunks.as_ref().expect("only drop takes the sender");
        match chunks.send_timeout(chunk, self.wait) {
            Ok(()) => Ok(()),
            Err(SendTimeoutError::Timeout(_)) => {
                Err(failed(HttpError::Timeout, "the server reads the body too slowly"))
            }
            Err(SendTimeoutError::Disconnected(_)) => self.response().and_then(|early| Err(too_early(&early))),
        }
    }

    fn response(&self) -> Result<Response, UploadError> {
        let outcome =
            self.outcome.recv_timeout(self.wait).map_err(|_| failed(HttpError::Timeout, "no response in time"))?;
        match outcome.map_err(UploadError::Failed)? {
            response if response.status >= 300 => Err(UploadError::Refused(response)),
            response if self.is_interrupted.load(Ordering::Relaxed) => Err(too_early(&response)),
            response => Ok(response),
        }
    }
}

impl Drop for StreamedUpload {
    fn drop(&mut self) {
        self.agent.clone().shutdown();
        self.chunks = None;
        // Only a DNS lookup or a connect can still hold the thread up, and both have timeouts. A panic is logged
        // already.
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn failed(error: HttpError, text: &str) -> UploadError {
    UploadError::Failed(HttpFailure::new(error, text))
}

fn too_early(response: &Response) -> UploadError {
    failed(HttpError::Protocol, &format!("the server answered {} before it had the whole body", response.status))
}

impl ChunkReader {
    fn next_chunk(&mut self) -> io::Result<()> {
        let idle = |_| io::Error::new(io::ErrorKind::TimedOut, "the plugin has stopped writing the body");
        let chunk = self.chunks.recv_timeout(IDLE_MAX).map_err(idle)?;
        self.has_ended = chunk.is_empty();
        self.chunk = Cursor::new(chunk);
        Ok(())
    }
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = if self.is_interrupted.load(Ordering::Relaxed) {
            // ureq insists on the announced length. The transport discards these bytes.
            self.left.map_or(0, |left| out.len().min(usize::try_from(left).unwrap_or(usize::MAX)))
        } else {
            if self.chunk.position() == self.chunk.get_ref().len() as u64 && !self.has_ended {
                self.next_chunk()?;
            }
            self.chunk.read(out)?
        };
        self.left = self.left.map(|left| left - count as u64);
        Ok(count)
    }
}

#[cfg(test)]
mod tests;
