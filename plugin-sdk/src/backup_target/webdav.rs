//! Blobs as files in a WebDAV collection (RFC 4918). The grant needs GET, PUT, DELETE, PROPFIND, MKCOL and MOVE.
//!
//! A blob gets its name only when the server has all of it.

use kuorum_plugin_support::webdav::{Client, File, Headers, Transport};

use super::{BlobWriter, ListedBlob, is_blob_name};
use crate::Failure;
use crate::host::http_stream::{self, ObjectReader, RequestBody, RequestHead, StreamError, path_segment};
use crate::host::outbound_http::{self, Request, Response};

/// Bytes of a listing that are parsed at a time.
const LISTING_CHUNK_BYTES: u32 = 64 << 10;

/// A collection on a granted server.
#[derive(Clone)]
pub struct Collection {
    client: Client<Location>,
    reader: ObjectReader,
}

/// A file that is being uploaded to a [`Collection`].
pub struct Upload {
    client: Client<Location>,
    name: String,
    /// `None` once it has ended.
    body: Option<RequestBody>,
    bytes: u64,
    is_committed: bool,
}

impl Collection {
    /// The collection at a grant's URL, or a folder directly in it. Both are created with the first blob.
    pub fn new(grant: &str, folder: Option<String>) -> Self {
        let transport = Location { grant: grant.to_owned(), folder };
        Self { client: Client { transport }, reader: ObjectReader::default() }
    }

    /// Begins to upload a blob. Fails if it exists.
    pub fn create(&self, name: &str) -> Result<Upload, Failure> {
        let Location { grant, folder } = &self.client.transport;
        self.client.create_collection_if_missing(&format!("{}/", http_stream::granted_path(grant)?))?;
        if folder.is_some() {
            self.client.create_collection_if_missing(&self.client.transport.path("")?)?;
        }
        let path = self.client.begin_upload(name)?;
        let headers = &[("content-type", "application/octet-stream")];
        let body = http_stream::upload(RequestHead { grant, method: "PUT", path: &path, headers, length: None })?;
        Ok(Upload {
            client: self.client.clone(),
            name: name.to_owned(),
            body: Some(body),
            bytes: 0,
            is_committed: false,
        })
    }

    /// Lists the blobs whose names begin with `prefix`, and the remains of their uploads. Other files are left out.
    pub fn list(&self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        let mut blobs = Vec::new();
        for File { blob_name, name, bytes } in
            self.client.list(|name| name.starts_with(prefix) && is_blob_name(name))?
        {
            blobs.push(ListedBlob { is_committed: blob_name == name, name: blob_name, key: name, bytes });
        }
        Ok(blobs)
    }

    /// Returns up to `max` bytes of a file starting at `offset`. The result is empty at its end.
    pub fn read(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let path = self.client.transport.path(name)?;
        self.reader.read(&self.client.transport.grant, &path, offset, max)
    }

    /// Deletes a file. One that does not exist is no error.
    pub fn delete(&self, name: &str) -> Result<(), Failure> {
        self.client.delete(name)
    }
}

#[derive(Clone)]
struct Location {
    grant: String,
    folder: Option<String>,
}

impl Transport for Location {
    type Error = Failure;

    fn permanent(text: String) -> Failure {
        Failure::Permanent(text)
    }

    fn path(&self, name: &str) -> Result<String, Failure> {
        let folder = self.folder.as_deref().map(|folder| format!("{}/", path_segment(folder))).unwrap_or_default();
        Ok(format!("{}/{folder}{}", http_stream::granted_path(&self.grant)?, path_segment(name)))
    }

    fn send(&self, method: &str, path: &str, headers: Headers, expected: &[u16]) -> Result<(), Failure> {
        let response = outbound_http::send(Request { grant: &self.grant, method, path, headers, body: &[] })?;
        if expected.contains(&response.status) { Ok(()) } else { Err(refusal(method, path, &response)) }
    }

    fn propfind(&self, path: &str, headers: Headers, body: &str, mut read: impl FnMut(&[u8])) -> Result<bool, Failure> {
        let request = Request { grant: &self.grant, method: "PROPFIND", path, headers, body: body.as_bytes() };
        let mut body = match http_stream::download(request) {
            Ok((_, body)) => body,
            Err(StreamError::Refused(response)) if response.status == 404 => return Ok(false),
            Err(StreamError::Refused(response)) => return Err(refusal("PROPFIND", path, &response)),
            Err(error) => return Err(error.into()),
        };
        loop {
            let chunk = body.read(LISTING_CHUNK_BYTES)?;
            if chunk.is_empty() {
                return Ok(true);
            }
            read(&chunk);
        }
    }
}

/// The failure for an unexpected status, with the request in it.
fn refusal(method: &str, path: &str, response: &Response) -> Failure {
    let mut failure = response.to_failure();
    let (Failure::Transient((text, _)) | Failure::Permanent(text) | Failure::Internal(text)) = &mut failure;
    *text = format!("{text} ({method} {path})");
    failure
}

impl BlobWriter for Upload {
    fn append(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        self.bytes += chunk.len() as u64;
        self.body.as_mut().map_or(Ok(()), |body| body.append(chunk))
    }

    fn commit(mut self) -> Result<(), Failure> {
        self.body.take().map_or(Ok(()), RequestBody::commit)?;
        self.client.commit_upload(&self.name, self.bytes)?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.body = None;
        if !self.is_committed {
            // If this fails, the remains are listed, and the host removes them later.
            self.client.abort_upload(&self.name).ok();
        }
    }
}
