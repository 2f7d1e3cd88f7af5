//! A response whose body a plugin reads across many calls. It holds a connection until it ends or is dropped, and no
//! thread.

use std::io::Read as _;

use ureq::BodyReader;

use crate::client::{HttpFailure, head_of};
use crate::clock;
use crate::messages::{HttpError, Request, Response};
use crate::redaction::{Redactor, announces_document};
use crate::server::{AuthorizedRequest, GrantedServer};

/// The largest chunk of one read.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The beginning of a body that shows whether it is a document.
const SAMPLE_BYTES_MAX: usize = 64 << 10;
/// The methods whose response may be streamed. After others S3 may send an error with the status 200, which only the
/// whole body shows.
const METHODS: [&str; 2] = ["GET", "PROPFIND"];

/// A download in progress.
pub struct StreamedDownload {
    request: AuthorizedRequest,
    body: BodyReader<'static>,
    /// Empty if the body may be a backup.
    redactor: Redactor,
    /// The bytes that were received and redacted, and that the plugin has not read yet.
    pending: Vec<u8>,
}

impl StreamedDownload {
    /// Sends a request. A response with a status of 300 or more comes with the first MiB of its body, and without a
    /// stream.
    pub fn open(server: &GrantedServer, request: &Request) -> Result<(Response, Option<Self>), HttpFailure> {
        let location = server.reported_location();
        let (response, stream) = Self::open_once(server, request)?;
        if stream.is_none() && server.reported_location() != location {
            return Self::open_once(server, request);
        }
        Ok((response, stream))
    }

    fn open_once(server: &GrantedServer, request: &Request) -> Result<(Response, Option<Self>), HttpFailure> {
        let Request { method, body, .. } = request;
        if !METHODS.contains(&method.as_str()) {
            return Err(HttpFailure::denied(format!("only the response to {} can be streamed", METHODS.join(" or "))));
        }
        let authorized = server.authorize(request, Some(body))?;
        let client = authorized.client();
        let head = client.request(method, &authorized.target, &authorized.headers)?;
        let response = client.begin_download(&head, authorized.body(request));
        let response = response.map_err(|failure| authorized.screen_failure(failure))?;
        let head = head_of(&response);
        let body = response.into_body().into_reader();
        let mut download = Self { request: authorized, body, redactor: Redactor::default(), pending: Vec::new() };
        if head.status < 300 {
            download.choose_redactor(&head)?;
            return Ok((download.request.screen(head), Some(download)));
        }
        let body = download.receive(CHUNK_BYTES_MAX)?;
        Ok((download.request.screen(Response { body, ..head }), None))
    }

    /// Has the body of a successful response redacted, unless it may be a backup.
    fn choose_redactor(&mut self, head: &Response) -> Result<(), HttpFailure> {
        let redactor = self.request.success_redactor();
        let mut sample = head.clone();
        if !redactor.is_empty() && announces_document(head) {
            sample.body = self.receive(SAMPLE_BYTES_MAX)?;
        }
        if !self.request.may_be_backup(&sample) {
            self.redactor = redactor;
        }
        self.pending = self.redactor.redact(sample.body);
        Ok(())
    }

    /// Returns the next `max` bytes, and fewer only at the end. A body that breaks off is an error.
    pub fn read(&mut self, max: u32) -> Result<Vec<u8>, HttpFailure> {
        let max = (max as usize).clamp(1, CHUNK_BYTES_MAX);
        if self.redactor.is_empty() && self.pending.is_empty() {
            return self.receive(max);
        }
        // A secret may begin in this chunk and end in the next.
        let wanted = max + self.redactor.match_bytes_max();
        while self.pending.len() < wanted {
            let received = self.receive(wanted)?;
            if received.is_empty() {
                break;
            }
            self.pending = self.redactor.redact([self.pending.as_slice(), &received].concat());
        }
        Ok(self.pending.drain(..max.min(self.pending.len())).collect())
    }

    /// Receives the next `max` bytes from the server, and fewer only at the end.
    fn receive(&mut self, max: usize) -> Result<Vec<u8>, HttpFailure> {
        let (client, began) = (self.request.client(), clock::now());
        let (mut chunk, mut filled) = (vec![0; max], 0);
        while filled < chunk.len() {
            if clock::now().saturating_duration_since(began) > client.timeout() {
                return Err(HttpFailure::new(HttpError::Timeout, "the server sends the body too slowly"));
            }
            let count = self.body.read(&mut chunk[filled..]);
            match count.map_err(|error| self.request.screen_failure(client.failure(error.into())))? {
                0 => break,
                count => filled += count,
            }
        }
        chunk.truncate(filled);
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::{request, serve, server};

    fn open(status: u16, length: usize, body: &str) -> (Response, Option<StreamedDownload>) {
        let dir = tempfile::tempdir().unwrap();
        let (port, _served) = serve(vec![format!("HTTP/1.1 {status} X\r\nContent-Length: {length}\r\n\r\n{body}")]);
        StreamedDownload::open(&server(&dir, port, 60), &request("GET", "/a", &[])).unwrap()
    }

    #[test]
    fn a_body_of_any_size_comes_in_chunks() {
        let mut download = open(200, 5_000_000, &"x".repeat(5_000_000)).1.unwrap();
        let sizes = [(); 6].map(|()| download.read(u32::MAX).unwrap().len());
        assert_eq!(sizes, [1 << 20, 1 << 20, 1 << 20, 1 << 20, 805_696, 0]);
    }

    #[test]
    fn a_truncated_body_is_an_error_and_a_refusal_is_redacted() {
        assert_eq!(open(200, 9, "abc").1.unwrap().read(100).unwrap_err().error, HttpError::Connect);
        let (refusal, stream) = open(403, 6, "s3cret");
        assert_eq!((&refusal.body[..], stream.is_some()), (&b"*"[..], false));
    }
}
