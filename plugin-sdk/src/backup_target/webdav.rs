//! Blobs as files in a WebDAV collection (RFC 4918). The grant needs GET, PUT, DELETE, PROPFIND, MKCOL and MOVE.
//!
//! Some servers keep what they got of an interrupted PUT. So a blob is streamed to `<name>~partial`, and is moved to its name
//! once the server reports the right size.

mod multistatus;

use self::multistatus::{Member, Multistatus};
use super::{BlobWriter, ListedBlob, is_blob_name};
use crate::Failure;
use crate::host::http_stream::{self, ObjectReader, RequestBody, RequestHead, StreamError, path_segment};
use crate::host::outbound_http::{self, Request, Response};

/// The suffix of a file that is being uploaded. A blob's name never has a `~`.
const PARTIAL: &str = "~partial";
const PROPERTIES: &str =
    r#"<?xml version="1.0" encoding="utf-8"?><propfind xmlns="DAV:"><prop><getcontentlength/></prop></propfind>"#;
/// Bytes of a listing that are parsed at a time.
const LISTING_CHUNK_BYTES: u32 = 64 << 10;

/// A collection on a granted server.
#[derive(Clone)]
pub struct Collection {
    grant: String,
    folder: Option<String>,
    reader: ObjectReader,
}

/// A file that is being uploaded to a [`Collection`].
pub struct Upload {
    collection: Collection,
    name: String,
    /// `None` once it has ended.
    body: Option<RequestBody>,
    bytes: u64,
    is_committed: bool,
}

impl Collection {
    /// The collection at a grant's URL, or a folder directly in it. Both are created with the first blob.
    pub fn new(grant: &str, folder: Option<String>) -> Self {
        Self { grant: grant.to_owned(), folder, reader: ObjectReader::default() }
    }

    /// Begins to upload a blob. Fails if it exists.
    pub fn create(&self, name: &str) -> Result<Upload, Failure> {
        self.create_if_missing(&format!("{}/", http_stream::granted_path(&self.grant)?))?;
        if self.folder.is_some() {
            self.create_if_missing(&self.path("")?)?;
        }
        if self.find(&self.path(name)?, "0")?.is_some() {
            return Err(Failure::Permanent(format!("{name} is there already")));
        }
        let (path, headers) =
            (self.path(&format!("{name}{PARTIAL}"))?, &[("content-type", "application/octet-stream")]);
        let body =
            http_stream::upload(RequestHead { grant: &self.grant, method: "PUT", path: &path, headers, length: None })?;
        Ok(Upload { collection: self.clone(), name: name.to_owned(), body: Some(body), bytes: 0, is_committed: false })
    }

    /// Lists the blobs whose names begin with `prefix`, and the remains of their uploads. Other files are left out.
    pub fn list(&self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        let mut blobs = Vec::new();
        for Member { name: key, bytes } in self.find(&self.path("")?, "1")?.unwrap_or_default() {
            let name = key.strip_suffix(PARTIAL).unwrap_or(&key).to_owned();
            if name.starts_with(prefix) && is_blob_name(&name) {
                let bytes =
                    bytes.ok_or_else(|| Failure::Permanent(format!("the server lists {key} without its size")))?;
                blobs.push(ListedBlob { is_committed: name == key, name, key, bytes });
            }
        }
        Ok(blobs)
    }

    /// Returns up to `max` bytes of a file starting at `offset`. The result is empty at its end.
    pub fn read(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let path = self.path(name)?;
        self.reader.read(&self.grant, &path, offset, max)
    }

    /// Deletes a file. One that does not exist is no error.
    pub fn delete(&self, name: &str) -> Result<(), Failure> {
        self.send("DELETE", &self.path(name)?, &[], &[200, 204, 404])
    }

    fn path(&self, name: &str) -> Result<String, Failure> {
        let folder = self.folder.as_deref().map(|folder| format!("{}/", path_segment(folder))).unwrap_or_default();
        Ok(format!("{}/{folder}{}", http_stream::granted_path(&self.grant)?, path_segment(name)))
    }

    fn create_if_missing(&self, path: &str) -> Result<(), Failure> {
        match self.find(path, "0")? {
            Some(_) => Ok(()),
            None => self.send("MKCOL", path, &[], &[200, 201]),
        }
    }

    fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], expected: &[u16]) -> Result<(), Failure> {
        let response = outbound_http::send(Request { grant: &self.grant, method, path, headers, body: &[] })?;
        if expected.contains(&response.status) { Ok(()) } else { Err(refusal(method, path, &response)) }
    }

    /// Describes a resource, and at depth 1 its members too. `None` if it does not exist.
    fn find(&self, path: &str, depth: &str) -> Result<Option<Vec<Member>>, Failure> {
        let headers = &[("depth", depth), ("content-type", "application/xml")];
        let request = Request { grant: &self.grant, method: "PROPFIND", path, headers, body: PROPERTIES.as_bytes() };
        let mut body = match http_stream::download(request) {
            Ok((_, body)) => body,
            Err(StreamError::Refused(response)) if response.status == 404 => return Ok(None),
            Err(StreamError::Refused(response)) => return Err(refusal("PROPFIND", path, &response)),
            Err(error) => return Err(error.into()),
        };
        let mut listing = Multistatus::default();
        loop {
            match body.read(LISTING_CHUNK_BYTES)? {
                chunk if chunk.is_empty() => break,
                chunk => listing.push(&chunk),
            }
        }
        let invalid =
            || Failure::Permanent(format!("PROPFIND {path} gives no complete listing: is this a WebDAV server?"));
        listing.finish().map(Some).ok_or_else(invalid)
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
        let Self { collection, name, bytes, .. } = &self;
        let (partial, path) = (collection.path(&format!("{name}{PARTIAL}"))?, collection.path(name)?);
        // Behind some gateways a chunked body arrives empty, and the server reports success.
        let stored = collection.find(&partial, "0")?.and_then(|members| members.first()?.bytes);
        if stored != Some(*bytes) {
            let stored = stored.unwrap_or(0);
            return Err(Failure::Permanent(format!(
                "the server has {stored} of {bytes} bytes of {name}: check that it takes chunked request bodies"
            )));
        }
        collection.send("MOVE", &partial, &[("destination", &path), ("overwrite", "F")], &[200, 201, 204])?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.body = None;
        if !self.is_committed {
            // If this fails, the remains are listed, and the host removes them later.
            self.collection.delete(&format!("{}{PARTIAL}", self.name)).ok();
        }
    }
}
