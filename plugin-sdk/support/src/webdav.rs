//! A client for the files of one WebDAV collection (RFC 4918). The SDK provides its [`Transport`], and streams the contents.
//!
//! Some servers keep what they got of an interrupted PUT. So a blob is streamed to `<name>~partial`, and is moved to its name
//! once the server reports the right size.

mod multistatus;

use self::multistatus::{Member, Multistatus};

/// The suffix of a file that is being uploaded. A blob's name never has a `~`.
const PARTIAL: &str = "~partial";
const PROPERTIES: &str =
    r#"<?xml version="1.0" encoding="utf-8"?><propfind xmlns="DAV:"><prop><getcontentlength/></prop></propfind>"#;

pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// The host calls that reach a collection.
pub trait Transport {
    type Error;

    /// Makes an error that no retry mends.
    fn permanent(text: String) -> Self::Error;

    /// The URL path of a file in the collection. An empty name gives that of the collection.
    fn path(&self, name: &str) -> Result<String, Self::Error>;

    /// Sends a request without a body. Fails unless its status is expected.
    fn send(&self, method: &str, path: &str, headers: Headers, expected: &[u16]) -> Result<(), Self::Error>;

    /// Sends a PROPFIND, and passes each chunk of the response to `read`. Returns whether the resource exists.
    fn propfind(&self, path: &str, headers: Headers, body: &str, read: impl FnMut(&[u8])) -> Result<bool, Self::Error>;
}

/// A blob, or the remains of its upload.
pub struct File {
    pub blob_name: String,
    pub name: String,
    pub bytes: u64,
}

#[derive(Clone)]
pub struct Client<T> {
    pub transport: T,
}

impl<T: Transport> Client<T> {
    pub fn create_collection_if_missing(&self, path: &str) -> Result<(), T::Error> {
        match self.find(path, "0")? {
            Some(_) => Ok(()),
            None => self.transport.send("MKCOL", path, &[], &[200, 201]),
        }
    }

    /// Returns the path for the PUT of a new blob. Fails if the blob exists.
    pub fn begin_upload(&self, name: &str) -> Result<String, T::Error> {
        if self.find(&self.transport.path(name)?, "0")?.is_some() {
            return Err(T::permanent(format!("{name} is there already")));
        }
        self.transport.path(&partial_name(name))
    }

    /// Gives an uploaded blob its name, if the server has all its bytes.
    pub fn commit_upload(&self, name: &str, bytes: u64) -> Result<(), T::Error> {
        let partial = self.transport.path(&partial_name(name))?;
        // Behind some gateways a chunked body arrives empty, and the server reports success.
        let stored = self.find(&partial, "0")?.and_then(|members| members.first()?.bytes);
        if stored != Some(bytes) {
            let stored = stored.unwrap_or(0);
            return Err(T::permanent(format!(
                "the server has {stored} of {bytes} bytes of {name}: check that it takes chunked request bodies"
            )));
        }
        let path = self.transport.path(name)?;
        self.transport.send("MOVE", &partial, &[("destination", &path), ("overwrite", "F")], &[200, 201, 204])
    }

    pub fn abort_upload(&self, name: &str) -> Result<(), T::Error> {
        self.delete(&partial_name(name))
    }

    /// Lists the files of the blobs whose names are wanted.
    pub fn list(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<File>, T::Error> {
        let mut files = Vec::new();
        for Member { name, bytes } in self.find(&self.transport.path("")?, "1")?.unwrap_or_default() {
            let blob_name = name.strip_suffix(PARTIAL).unwrap_or(&name).to_owned();
            if is_wanted(&blob_name) {
                let bytes = bytes.ok_or_else(|| T::permanent(format!("the server lists {name} without its size")))?;
                files.push(File { blob_name, name, bytes });
            }
        }
        Ok(files)
    }

    /// Deletes a file. One that does not exist is no error.
    pub fn delete(&self, name: &str) -> Result<(), T::Error> {
        self.transport.send("DELETE", &self.transport.path(name)?, &[], &[200, 204, 404])
    }

    /// Describes a resource, and at depth 1 its members too. `None` if it does not exist.
    fn find(&self, path: &str, depth: &str) -> Result<Option<Vec<Member>>, T::Error> {
        let headers = &[("depth", depth), ("content-type", "application/xml")];
        let mut listing = Multistatus::default();
        let exists = self.transport.propfind(path, headers, PROPERTIES, |chunk| listing.push(chunk))?;
        if !exists {
            return Ok(None);
        }
        let invalid = || T::permanent(format!("PROPFIND {path} gives no complete listing: is this a WebDAV server?"));
        listing.finish().map(Some).ok_or_else(invalid)
    }
}

fn partial_name(name: &str) -> String {
    format!("{name}{PARTIAL}")
}
