//! Read-ahead for a plugin that downloads an object range by range.
//!
//! A plugin waits for each response, so a download would cost a round trip for each chunk. When an instance asks for
//! the range that follows its last one, the host fetches the next ranges in parallel. The plugin gets a prefetched
//! response only for the very same request, and needs to know nothing of this. Any other request drops what was
//! prefetched.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

use crate::client::{HttpFailure, header};
use crate::messages::{Request, Response};
use crate::server::GrantedServer;

/// Prefetched ranges in flight per download. With 1 MiB each and a round trip of 30 ms, that allows 280 MB a second.
pub(crate) const CHUNKS_MAX: usize = 8;
/// Threads that prefetch from one server, for all instances. Those of a dropped download count until they end.
const THREADS_MAX: usize = 4 * CHUNKS_MAX;

type HttpOutcome = Result<Response, HttpFailure>;

/// An instance's current download, if any.
#[derive(Default)]
pub struct ReadAhead(Option<RangeDownload>);

struct RangeDownload {
    /// The last request, without its `Range` header.
    request: Request,
    /// The last range that the plugin asked for.
    last: ByteRange,
    /// How many chunks to prefetch. It grows with each chunk, so that reading the head of an object wastes little.
    window: usize,
    pending: VecDeque<(ByteRange, JoinHandle<HttpOutcome>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct ByteRange {
    start: u64,
    /// Exclusive.
    end: u64,
}

impl ReadAhead {
    /// Sends a request, or returns its prefetched response.
    pub fn send(&mut self, server: &Arc<GrantedServer>, request: &Request) -> HttpOutcome {
        let before = self.0.take();
        let Some((bare, range)) = split(request) else { return server.send(request) };
        let is_same_object = |download: &RangeDownload| {
            let Request { grant, path, headers, .. } = &download.request;
            (grant, path, headers) == (&bare.grant, &bare.path, &bare.headers)
        };
        let mut download = match before.filter(is_same_object) {
            Some(retried) if retried.last == range => retried,
            Some(next) if next.last.end == range.start => {
                RangeDownload { last: range, window: (2 * next.window).clamp(2, CHUNKS_MAX), ..next }
            }
            _ => RangeDownload { request: bare, last: range, window: 0, pending: VecDeque::new() },
        };
        // A network failure resets the window, since the link may be too slow for parallel requests.
        let response = download.take(range).unwrap_or_else(|| server.send(request))?;
        if let Some(object_bytes) = object_bytes(&response) {
            download.prefetch(server, object_bytes);
        }
        self.0 = Some(download);
        Ok(response)
    }
}

impl RangeDownload {
    /// Waits for a prefetched range. `None` if it is not in flight.
    fn take(&mut self, range: ByteRange) -> Option<HttpOutcome> {
        let (next, _) = self.pending.front()?;
        if *next == range {
            return self.pending.pop_front()?.1.join().ok();
        }
        if next.start != range.end {
            self.pending.clear();
        }
        None
    }

    fn prefetch(&mut self, server: &Arc<GrantedServer>, object_bytes: u64) {
        let chunk_bytes = self.last.end - self.last.start;
        // Each thread holds a reference to the server.
        while self.pending.len() < self.window && Arc::strong_count(server) <= THREADS_MAX {
            let start = self.pending.back().map_or(self.last.end, |(range, _)| range.end);
            let Some(end) = start.checked_add(chunk_bytes).filter(|_| start < object_bytes) else { return };
            let (server, mut request) = (Arc::clone(server), self.request.clone());
            request.headers.push(("range".to_owned(), format!("bytes={start}-{}", end - 1)));
            let thread = std::thread::Builder::new().name("read-ahead".to_owned());
            // Without a thread the chunk is fetched when the plugin asks for it.
            let Ok(thread) = thread.spawn(move || server.send(&request)) else { return };
            self.pending.push_back((ByteRange { start, end }, thread));
        }
    }
}

/// Splits a GET of one range into the range and the rest. `None` for all other requests.
fn split(request: &Request) -> Option<(Request, ByteRange)> {
    let range = header(&request.headers, "range").filter(|_| request.method == "GET" && request.body.is_empty())?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    let range = ByteRange { start: first.parse().ok()?, end: last.parse::<u64>().ok()?.checked_add(1)? };
    let mut bare = request.clone();
    bare.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("range"));
    (range.start < range.end).then_some((bare, range))
}

/// Returns the size of the whole object, if the response is a part of it.
fn object_bytes(response: &Response) -> Option<u64> {
    let (_, whole) = header(&response.headers, "content-range").filter(|_| response.status == 206)?.split_once('/')?;
    whole.parse().ok()
}
