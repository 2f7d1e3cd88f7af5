//! The arguments and results of a plugin's I/O. They mirror `outbound-http` and `files` in `plugin-sdk/wit`.

/// An HTTP request with its whole body.
#[derive(Clone, Debug)]
pub struct Request {
    /// The name of the server in the manifest.
    pub grant: String,
    pub method: String,
    /// The whole path and the query.
    pub path: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// The names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// The reason why a request has no response. The plugin learns no more than this.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HttpError {
    Denied,
    Dns,
    Connect,
    Tls,
    Timeout,
    TooLarge,
    Protocol,
}

/// The reason why a file operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FsError {
    Denied,
    NotFound,
    Exists,
    NoSpace,
    TooLarge,
    Io,
}

/// A file in a listing.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The path below the granted directory.
    pub path: String,
    pub bytes: u64,
    pub modified_ms: u64,
}
