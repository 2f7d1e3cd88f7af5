//! Converts between the types of the plugin interface and those of the crate `external`.

use kuorum_external::{Entry, FsError, HttpError, Request, Response};

use crate::bindings::kuorum::policy::{files, outbound_http};

impl From<outbound_http::Request> for Request {
    fn from(request: outbound_http::Request) -> Self {
        let outbound_http::Request { grant, method, path, headers, body } = request;
        Self { grant, method, path, headers, body }
    }
}

impl From<Response> for outbound_http::Response {
    fn from(Response { status, headers, body }: Response) -> Self {
        Self { status, headers, body }
    }
}

impl From<Entry> for files::Entry {
    fn from(Entry { path, bytes, modified_ms }: Entry) -> Self {
        Self { path, bytes, modified_ms }
    }
}

impl From<HttpError> for outbound_http::HttpError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Denied => Self::Denied,
            HttpError::Dns => Self::Dns,
            HttpError::Connect => Self::Connect,
            HttpError::Tls => Self::Tls,
            HttpError::Timeout => Self::Timeout,
            HttpError::TooLarge => Self::TooLarge,
            HttpError::Protocol => Self::Protocol,
        }
    }
}

impl From<FsError> for files::FsError {
    fn from(error: FsError) -> Self {
        match error {
            FsError::Denied => Self::Denied,
            FsError::NotFound => Self::NotFound,
            FsError::Exists => Self::Exists,
            FsError::NoSpace => Self::NoSpace,
            FsError::TooLarge => Self::TooLarge,
            FsError::Io => Self::Io,
        }
    }
}
