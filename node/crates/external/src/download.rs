//! A response whose body a plugin reads across many calls. It holds a connection until it ends or is dropped, and no
//! thread.

use std::io::Read as _;

use ureq::BodyReader;

use crate::client::{HttpFailure, head_of};
use crate::clock;
use crate::messages::{HttpError, Request, Response};
use crate::server::{AuthorizedRequest, GrantedServer};

/// The largest chunk of one read.
const CHUNK_BYTES_MAX: u32 = 1 << 20;
/// The methods whose response may be streamed. After others S3 may echo secrets with the status 200, and only a whole
/// body can be redacted.
const METHODS: [&str; 2] = ["GET", "PROPFIND"];

/// A download in progress.
pub struct StreamedDownload {
    request: AuthorizedRequest,
    body: BodyReader<'static>,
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
        let request = server.authorize(request, Some(body))?;
        let client = request.client();
        let head = client.request(method, &request.target, &request.headers)?;
        let response = client.begin_download(&head, body)?;
        let head = head_of(&response);
        let mut download = Self { request, body: response.into_body().into_reader() };
        if head.status < 300 {
            return Ok((download.request.screen(head), Some(download)));
        }
        let body = download.read(CHUNK_BYTES_MAX)?;
        Ok((download.request.screen(Response { body, ..head }), None))
    }

    /// Returns the next `max` bytes, and fewer only at the end. A body that breaks off is an error.
    pub fn read(&mut self, max: u32) -> Result<Vec<u8>, HttpFailure> {
        let (client, began) = (self.request.client(), clock::now());
        let (mut chunk, mut filled) = (vec![0; max.clamp(1, CHUNK_BYTES_MAX) as usize], 0);
        while filled < chunk.len() {
            if clock::now().saturating_duration_since(began) > client.timeout() {
                return Err(HttpFailure::new(HttpError::Timeout, "the server sends the body too slowly"));
            }
            match self.body.read(&mut chunk[filled..]).map_err(|error| client.failure(error.into()))? {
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
