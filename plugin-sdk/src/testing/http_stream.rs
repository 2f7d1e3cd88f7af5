//! A fake of streamed bodies. They go to the server of [`outbound_http::answer`], which gets an upload as one request when it is
//! finished. It never sees one that is dropped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use kuorum_plugin_support::headers;

use super::outbound_http;
use crate::host::http_stream::{RequestHead, StreamError};
use crate::host::outbound_http::{HttpError, Request, Response};

const CHUNK_BYTES_MAX: usize = 1 << 20;

thread_local! {
    static PATHS: RefCell<BTreeMap<String, String>> = RefCell::default();
    static BREAK: RefCell<Option<(u64, StreamError)>> = const { RefCell::new(None) };
}

/// Sets the path of a grant's URL. It is empty by default.
pub fn set_granted_path(grant: &str, path: &str) {
    PATHS.with_borrow_mut(|paths| paths.insert(grant.to_owned(), path.to_owned()));
}

/// Fails the next upload that grows beyond `bytes`, as a broken connection or an early refusal does.
pub fn fail_upload_after(bytes: u64, error: StreamError) {
    BREAK.set(Some((bytes, error)));
}

pub(super) fn reset() {
    PATHS.take();
    BREAK.take();
}

pub(crate) struct RequestBody {
    grant: String,
    method: String,
    path: String,
    headers: Vec<(String, String)>,
    length: Option<u64>,
    /// `None` once the stream has ended.
    body: RefCell<Option<Vec<u8>>>,
}

pub(crate) struct ResponseBody {
    body: Vec<u8>,
    offset: Cell<usize>,
}

pub(crate) fn granted_path(grant: &str) -> Option<String> {
    Some(PATHS.with_borrow(|paths| paths.get(grant).cloned()).unwrap_or_default())
}

pub(crate) fn upload(head: RequestHead) -> Result<RequestBody, StreamError> {
    let RequestHead { grant, method, path, headers, length } = head;
    if headers::refused(headers).is_some() {
        return Err(StreamError::Failed(HttpError::Denied));
    }
    let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let body = RefCell::new(Some(Vec::new()));
    Ok(RequestBody { grant: grant.into(), method: method.into(), path: path.into(), headers, length, body })
}

pub(crate) fn download(request: Request) -> Result<(Response, ResponseBody), StreamError> {
    if !["GET", "PROPFIND"].contains(&request.method) {
        return Err(StreamError::Failed(HttpError::Denied));
    }
    let mut response = send(request)?;
    let body = std::mem::take(&mut response.body);
    Ok((response, ResponseBody { body, offset: Cell::new(0) }))
}

fn send(request: Request) -> Result<Response, StreamError> {
    let response = outbound_http::send(request).map_err(StreamError::Failed)?;
    if response.status < 300 { Ok(response) } else { Err(StreamError::Refused(response)) }
}

impl RequestBody {
    pub(crate) fn write(&self, chunk: &[u8]) -> Result<(), StreamError> {
        let mut body = self.body.take().ok_or(StreamError::Failed(HttpError::Denied))?;
        body.extend_from_slice(chunk);
        let written = body.len() as u64;
        if let Some((_, error)) = BREAK.with_borrow_mut(|planned| planned.take_if(|(bytes, _)| written > *bytes)) {
            return Err(error);
        }
        if self.length.is_some_and(|length| written > length) {
            return Err(StreamError::WrongLength);
        }
        self.body.replace(Some(body));
        Ok(())
    }

    pub(crate) fn finish(&self) -> Result<Response, StreamError> {
        let body = self.body.take().ok_or(StreamError::Failed(HttpError::Denied))?;
        if self.length.is_some_and(|length| length != body.len() as u64) {
            return Err(StreamError::WrongLength);
        }
        let headers: Vec<_> = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        send(Request { grant: &self.grant, method: &self.method, path: &self.path, headers: &headers, body: &body })
    }
}

impl ResponseBody {
    pub(crate) fn read(&self, max: u32) -> Result<Vec<u8>, HttpError> {
        let rest = &self.body[self.offset.get()..];
        let count = rest.len().min(max as usize).min(CHUNK_BYTES_MAX);
        self.offset.set(self.offset.get() + count);
        Ok(rest[..count].to_vec())
    }
}
