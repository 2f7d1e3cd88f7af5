//! HTTP bodies of any size, for backup targets. Grants and credentials are those of [`outbound_http`](super::outbound_http).
//!
//! A stream outlives the call that opened it, so one request can carry a whole backup. An instance may have four at a time.

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::http_stream as raw;
pub use crate::bindings::host::kuorum::policy::http_stream::{RequestHead, StreamError};
use crate::host::outbound_http::{HttpError, Request, Response};
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::http_stream as raw;
use crate::{Failure, backup_target::BlobWriter};

/// The most bytes that the host moves at a time.
const CHUNK_BYTES: u32 = 1 << 20;
/// The most bytes that are skipped if a server ignores `Range`. One call of a plugin may move 64 MiB.
const SKIPPED_BYTES_MAX: u64 = 32 << 20;

/// The body of a request that is being sent. The server sees a complete request only after [`RequestBody::finish`].
pub struct RequestBody(raw::RequestBody);

/// The body of a response that is being received.
pub struct ResponseBody(raw::ResponseBody);

/// Begins a request. Without a `length` its body is chunked. [`Meta::size_hint_bytes`](crate::backup_target::Meta) is no exact
/// length.
pub fn upload(head: RequestHead) -> Result<RequestBody, StreamError> {
    raw::upload(head).map(RequestBody)
}

/// Sends a GET or a PROPFIND. Returns the status and headers of the response, and its body as a stream.
pub fn download(request: Request) -> Result<(Response, ResponseBody), StreamError> {
    raw::download(request).map(|(response, body)| (response, ResponseBody(body)))
}

/// The path of a grant's URL, percent-encoded and without a final slash. Fails if there is no such grant.
pub fn granted_path(grant: &str) -> Result<String, Failure> {
    let missing = || Failure::Permanent(format!("the server {grant:?} is not granted: add --http {grant}=URL"));
    raw::granted_path(grant).ok_or_else(missing)
}

/// Percent-encodes a name for use as one segment of a path. Blob names need it.
pub fn path_segment(name: &str) -> String {
    let encoded = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(encoded).collect()
}

impl RequestBody {
    /// Appends to the body. Waits while the server is behind.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StreamError> {
        bytes.chunks(CHUNK_BYTES as usize).try_for_each(|chunk| self.0.write(chunk))
    }

    /// Ends the body, and waits for the response. A status of 300 or more is [`StreamError::Refused`].
    pub fn finish(self) -> Result<Response, StreamError> {
        self.0.finish()
    }
}

/// The writer for a server that shows an object only once its request is complete.
impl BlobWriter for RequestBody {
    fn append(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        Ok(self.write(chunk)?)
    }

    fn commit(self) -> Result<(), Failure> {
        Ok(self.finish().map(drop)?)
    }
}

impl ResponseBody {
    /// Returns the next `max` bytes, and 1 MiB at most. The result is empty at the end. A truncated body is an error.
    pub fn read(&mut self, max: u32) -> Result<Vec<u8>, HttpError> {
        if max == 0 { Ok(Vec::new()) } else { self.0.read(max) }
    }
}

/// Reads objects of any size at offsets, as [`Blobs::get`](crate::backup_target::Blobs::get) does.
///
/// Consecutive reads share one GET. After a jump or an error the next one has a `Range`. If the server ignores that, up to
/// 32 MiB are skipped, and beyond that the read fails. A clone starts without a request.
#[derive(Default)]
pub struct ObjectReader(Option<OpenObject>);

struct OpenObject {
    /// The grant and the path.
    place: (String, String),
    offset: u64,
    body: ResponseBody,
}

impl Clone for ObjectReader {
    fn clone(&self) -> Self {
        Self(None)
    }
}

impl ObjectReader {
    /// Returns up to `max` bytes starting at `offset`. The result is empty at the end of the object.
    pub fn read(&mut self, grant: &str, path: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let place = (grant.to_owned(), path.to_owned());
        let mut body = match self.0.take().filter(|open| open.place == place && open.offset == offset) {
            Some(open) => open.body,
            None => match open_at(grant, path, offset)? {
                Some(body) => body,
                None => return Ok(Vec::new()),
            },
        };
        let chunk = body.read(max)?;
        self.0 = Some(OpenObject { place, offset: offset + chunk.len() as u64, body });
        Ok(chunk)
    }
}

/// Requests an object from an offset on. `None` if it ends before that.
fn open_at(grant: &str, path: &str, offset: u64) -> Result<Option<ResponseBody>, Failure> {
    let range = format!("bytes={offset}-");
    let headers: &[(&str, &str)] = if offset == 0 { &[] } else { &[("range", &range)] };
    let (response, mut body) = match download(Request { grant, method: "GET", path, headers, body: &[] }) {
        Err(StreamError::Refused(response)) if response.status == 416 && offset > 0 => return Ok(None),
        opened => opened?,
    };
    match (response.status, response.header("content-range")) {
        (206, Some(sent)) if is_rest(sent, offset) => Ok(Some(body)),
        (206, _) | (200, Some(_)) => {
            Err(Failure::Permanent(format!("the server sends another range of {path} than {range}")))
        }
        (200, None) if offset > SKIPPED_BYTES_MAX => Err(Failure::Permanent(format!(
            "the server ignores Range, so reading {path} can't resume at byte {offset}"
        ))),
        (200, None) => {
            let mut left = offset;
            while left > 0 {
                match body.read(u32::try_from(left).unwrap_or(CHUNK_BYTES))?.len() {
                    0 => return Ok(None),
                    count => left -= count as u64,
                }
            }
            Ok(Some(body))
        }
        _ => Err(response.to_failure()),
    }
}

/// Whether a `Content-Range` reaches from the offset to the end of the object.
fn is_rest(content_range: &str, offset: u64) -> bool {
    let rest = content_range.strip_prefix(&format!("bytes {offset}-")).and_then(|rest| rest.split_once('/'));
    rest.is_some_and(|(last, size)| last.parse::<u64>().is_ok_and(|last| size.parse() == Ok(last.saturating_add(1))))
}

impl StreamError {
    pub(crate) fn to_failure(&self) -> Failure {
        match self {
            Self::Failed(error) => error.to_failure(),
            Self::Refused(response) => response.to_failure(),
            Self::WrongLength => Failure::Permanent("a body has another length than was announced".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::outbound_http::answer;

    /// Reads at an offset from a server that always gives this response.
    fn check(offset: u64, status: u16, range: Option<&'static str>, body: &'static str) -> Option<String> {
        answer(move |_| {
            let headers = Vec::from_iter(range.map(|range| ("content-range".to_owned(), range.to_owned())));
            Ok(Response { status, headers, body: body.into() })
        });
        ObjectReader::default().read("a", "/a", offset, 9).ok().map(|bytes| String::from_utf8(bytes).unwrap())
    }

    #[test]
    fn a_read_gives_the_bytes_at_its_offset_or_fails() {
        assert_eq!(check(2, 206, Some("bytes 2-3/4"), "cd").as_deref(), Some("cd"));
        assert_eq!(check(2, 200, None, "abcd").as_deref(), Some("cd"));
        assert_eq!(check(5, 200, None, "abcd").as_deref(), Some(""));
        assert_eq!(check(4, 416, None, "no").as_deref(), Some(""));
        assert_eq!(check(2, 206, Some("bytes 0-3/4"), "abcd"), None);
        assert_eq!(check(2, 206, Some("bytes 2-2/4"), "c"), None);
        assert_eq!(check(SKIPPED_BYTES_MAX + 1, 200, None, "abcd"), None);
        assert_eq!(check(0, 404, None, "no"), None);
    }
}
