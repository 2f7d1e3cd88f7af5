//! Uploads a backup, with a single PUT or as a multipart upload.

use std::{mem, rc::Rc};

use kuorum_plugin_sdk::{Failure, backup_target::BlobWriter, host::log};
use kuorum_plugin_xml::{element, unescaped};

use crate::{
    answer::{Answer, unfit},
    bucket::{Bucket, Call, Headers, escaped},
    config::{Encryption, PART_MIB_MAX},
    confirm,
    lock::ChainLock,
    removal::{self, VERSION_HEADER},
};

const MIB: usize = 1 << 20;

/// Parts that one object can have.
const PARTS_MAX: usize = 10_000;

/// An object that is being written. It becomes visible once it is complete.
pub struct Upload {
    bucket: Rc<Bucket>,
    key: String,
    part_bytes: usize,
    /// Bytes that are not sent yet.
    rest: Vec<u8>,
    /// The id of the multipart upload. `None` while the data fits into one part.
    id: Option<String>,
    /// The ETag of each part.
    parts: Vec<String>,
    /// Bytes in all parts.
    sent: u64,
    lock: Option<ChainLock>,
}

impl Upload {
    pub(crate) fn new(bucket: Rc<Bucket>, key: String, lock: Option<ChainLock>) -> Self {
        let mut upload = Self::of_piece(bucket, key);
        upload.part_bytes = upload.bucket.0.part_mib as usize * MIB;
        upload.lock = lock;
        upload
    }

    /// A piece of the tail gets no lock, and is one PUT if the host can send that.
    pub(crate) fn of_piece(bucket: Rc<Bucket>, key: String) -> Self {
        let part_bytes = PART_MIB_MAX as usize * MIB;
        Self { bucket, key, part_bytes, rest: Vec::new(), id: None, parts: Vec::new(), sent: 0, lock: None }
    }

    /// The headers that give the object its encryption and its lock.
    fn properties(&self) -> Headers {
        let mut headers = self.bucket.0.encryption.as_ref().map(Encryption::headers).unwrap_or_default();
        headers.extend(self.lock.iter().flat_map(|lock| lock.retention.headers()));
        headers
    }

    fn begin_parts(&mut self) -> Result<String, Failure> {
        let headers = self.properties();
        let id = self.bucket.ask(&Call { headers, ..Call::new("POST", &self.key, "?uploads") }, |answer| {
            element(answer.accepted()?.text(), "UploadId").map(unescaped).ok_or_else(|| unfit("has no UploadId"))
        })?;
        Ok(self.id.insert(id).clone())
    }

    fn send_part(&mut self, body: &[u8]) -> Result<(), Failure> {
        let id = match &self.id {
            Some(id) => id.clone(),
            None => self.begin_parts()?,
        };
        let number = self.parts.len() + 1;
        if number > PARTS_MAX {
            return Err(Failure::Permanent(format!(
                "the backup has more than {PARTS_MAX} parts; make `part_mib` larger"
            )));
        }
        let query = format!("?partNumber={number}&uploadId={}", escaped(&id, false));
        let call = Call { headers: self.bucket.checksum(body), body, ..Call::new("PUT", &self.key, &query) };
        let tag = self.bucket.ask(&call, |answer| {
            answer.accepted()?.header("etag").map(str::to_string).ok_or_else(|| unfit("has no ETag"))
        })?;
        self.parts.push(tag);
        self.sent += body.len() as u64;
        Ok(())
    }

    /// Completes the multipart upload. Returns the response, or `None` if that was lost.
    fn join(&self, id: &str) -> Result<Option<Answer>, Failure> {
        let part = |(number, tag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        let parts: String = (1..).zip(&self.parts).map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into_bytes();
        let query = format!("?uploadId={}", escaped(id, false));
        let call = Call { body: &body, ..Call::new("POST", &self.key, &query) };
        match self.bucket.ask(&call, |answer| answer.document("CompleteMultipartUpload")) {
            // An attempt whose response was lost may have succeeded. The retry then finds no upload.
            Err(failure) if !self.is_stored() => Err(failure),
            outcome => Ok(outcome.ok()),
        }
    }

    /// Sends the rest, and makes the object visible. Returns the last response, or `None` if that was lost.
    fn complete(&mut self) -> Result<Option<Answer>, Failure> {
        let rest = mem::take(&mut self.rest);
        let Some(id) = self.id.clone() else {
            let headers = [self.properties(), self.bucket.checksum(&rest)].concat();
            let call = Call { headers, body: &rest, ..Call::new("PUT", &self.key, "") };
            return self.bucket.ask(&call, Answer::accepted).map(Some);
        };

        if !rest.is_empty() {
            self.send_part(&rest)?;
        }
        let joined = self.join(&id)?;
        self.id = None;
        Ok(joined)
    }

    /// Checks that the object has all of [`Self::properties`].
    fn confirm(&self, stored: Option<&Answer>) -> Result<(), Failure> {
        confirm::encryption(&self.bucket, &self.key, stored)?;
        self.lock.iter().try_for_each(|lock| confirm::lock(&self.bucket, &self.key, lock.retention))
    }

    /// Whether the server lists the object with all its bytes.
    fn is_stored(&self) -> bool {
        let name = &self.key[self.bucket.0.prefix.len()..];
        self.bucket.objects(name).is_ok_and(|listed| listed.blobs.contains(&(name.to_string(), self.sent)))
    }
}

impl BlobWriter for Upload {
    fn append(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        let part_bytes = self.part_bytes;
        // Most uploads are one small chunk. The others get room for a part at once, so that it is not copied as it grows.
        if !self.rest.is_empty() {
            self.rest.reserve_exact(part_bytes + MIB - self.rest.len());
        }
        self.rest.extend_from_slice(chunk);
        // Cloudflare R2 joins parts only if all but the last have one size.
        while self.rest.len() >= part_bytes {
            let mut rest = mem::take(&mut self.rest);
            self.send_part(&rest[..part_bytes])?;
            rest.drain(..part_bytes);
            self.rest = rest;
        }
        Ok(())
    }

    fn commit(mut self) -> Result<(), Failure> {
        // Lock the bases first: a stored backup must never lack them.
        self.lock.iter_mut().try_for_each(|lock| lock.finish(&self.bucket))?;
        let stored = self.complete()?;

        let confirmed = self.confirm(stored.as_ref());
        // After a transient failure nothing speaks against the object, so it stays, as after a lost response.
        if let Err(Failure::Permanent(_)) = confirmed {
            let version = stored.as_ref().and_then(|stored| stored.header(VERSION_HEADER));
            removal::discard(&self.bucket, &self.key, version);
        }
        confirmed
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(id) = self.id.take()
            && self.bucket.abort(&self.key, &id).is_err()
        {
            log::warn("a part of an upload is left; it goes with a later full backup", &[("object", &self.key)]);
        }
    }
}
