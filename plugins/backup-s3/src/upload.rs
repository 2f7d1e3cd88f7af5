//! Uploads a backup, with a single PUT or as a multipart upload.

use std::{mem, rc::Rc};

use kuorum_plugin_sdk::{Failure, backup_target::BlobWriter, host::log};

use crate::{
    answer::{Answer, unfit},
    bucket::{Bucket, Call, Headers, escaped},
    config::{Encryption, Lock, PART_MIB_MAX},
    moment::Moment,
    xml::{element, unescaped},
};

const MIB: usize = 1 << 20;

/// Parts that one object can have.
const PARTS_MAX: usize = 10_000;
/// Bytes of a date down to its second: 2026-12-19T18:20:00.
const SECOND_BYTES: usize = 19;

/// An object that is being written. It becomes visible once it is complete.
pub struct Upload {
    bucket: Rc<Bucket>,
    key: String,
    part_bytes: usize,
    /// Bytes that are not sent yet.
    rest: Vec<u8>,
    /// The id of the multipart upload. `None` while the data fits into one part.
    id: Option<String>,
    parts: Vec<Part>,
    /// Bytes in all parts.
    sent: u64,
    /// The end of the lock. `None` if the object gets none.
    until: Option<Moment>,
}

struct Part {
    tag: String,
    checksum: Headers,
}

impl Upload {
    pub(crate) fn new(bucket: Rc<Bucket>, key: String, begun: Moment) -> Self {
        let mut upload = Self::of_piece(bucket, key);
        upload.part_bytes = upload.bucket.0.part_mib as usize * MIB;
        upload.until = upload.bucket.0.lock.map(|lock| begun.plus_days(lock.days));
        upload
    }

    /// A piece of the tail gets no lock, and is one PUT if the host can send that.
    pub(crate) fn of_piece(bucket: Rc<Bucket>, key: String) -> Self {
        let part_bytes = PART_MIB_MAX as usize * MIB;
        Self { bucket, key, part_bytes, rest: Vec::new(), id: None, parts: Vec::new(), sent: 0, until: None }
    }

    /// The headers that give the object its encryption and its lock.
    fn properties(&self) -> Headers {
        let mut headers = self.bucket.0.encryption.as_ref().map(Encryption::headers).unwrap_or_default();
        if let Some((Lock { mode, .. }, until)) = self.bucket.0.lock.zip(self.until) {
            headers.push(("x-amz-object-lock-mode".into(), mode.as_str().into()));
            headers.push(("x-amz-object-lock-retain-until-date".into(), until.text()));
        }
        headers
    }

    fn begin_parts(&mut self) -> Result<String, Failure> {
        let mut headers = self.properties();
        if self.bucket.0.checksums {
            headers.push(("x-amz-checksum-algorithm".into(), "CRC32C".into()));
        }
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
        self.parts.push(Part { tag, checksum: call.headers });
        self.sent += body.len() as u64;
        Ok(())
    }

    /// Completes the multipart upload.
    fn join(&mut self, id: &str) -> Result<(), Failure> {
        let part = |(at, Part { tag, checksum }): (usize, &Part)| {
            let sum: String =
                checksum.iter().map(|(_, sum)| format!("<ChecksumCRC32C>{sum}</ChecksumCRC32C>")).collect();
            format!("<Part><PartNumber>{}</PartNumber><ETag>{tag}</ETag>{sum}</Part>", at + 1)
        };
        let parts: String = self.parts.iter().enumerate().map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>").into_bytes();
        let query = format!("?uploadId={}", escaped(id, false));
        let call = Call { body: &body, ..Call::new("POST", &self.key, &query) };
        match self.bucket.ask(&call, |answer| answer.document("CompleteMultipartUpload")) {
            // An attempt whose response was lost may have succeeded. The retry then finds no upload.
            Err(failure) if !self.is_stored() => Err(failure),
            _ => Ok(()),
        }
    }

    /// Whether the server lists the object with all its bytes.
    fn is_stored(&self) -> bool {
        let name = &self.key[self.bucket.0.prefix.len()..];
        self.bucket.objects(name).is_ok_and(|listed| listed.blobs.contains(&(name.to_string(), self.sent)))
    }

    /// Whether the object is locked at least until `until`. No server shortens a lock.
    fn is_locked(&self, key: &str, until: &str) -> Result<bool, Failure> {
        let found = self.bucket.head(key)?;
        let lasts = found.as_ref().and_then(|found| found.header("x-amz-object-lock-retain-until-date"));
        // Both begin with the same form of a date, down to the second.
        Ok(lasts
            .and_then(|lasts| lasts.get(..SECOND_BYTES))
            .is_some_and(|lasts| Some(lasts) >= until.get(..SECOND_BYTES)))
    }

    /// Extends the locks of this backup's base backups to last as long as its own.
    fn lock_bases(&self) -> Result<(), Failure> {
        let Some((Lock { mode, .. }, until)) = self.bucket.0.lock.zip(self.until) else { return Ok(()) };
        let (mode, until) = (mode.as_str(), until.text());
        let body = format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>");
        let all = self.bucket.objects("")?.blobs;
        let mut name = self.key.as_str();
        // Visit each backup at most once, even if the names form a cycle.
        for _ in 0..all.len() {
            let Some(base) = name.rsplit('@').next().filter(|base| !base.is_empty()) else { break };
            let begin = format!("{base}@");
            let Some((found, _)) = all.iter().find(|(name, _)| name.starts_with(&begin)) else { break };
            let (body, key) = (body.as_bytes(), self.bucket.key(found));
            let call = Call { headers: self.bucket.checksum(body), body, ..Call::new("PUT", &key, "?retention") };
            let locked = self.bucket.ask(&call, Answer::accepted);
            if locked.is_err() && !self.is_locked(&key, &until)? {
                locked?;
            }
            name = found;
        }
        Ok(())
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
        self.lock_bases()?;
        let rest = mem::take(&mut self.rest);
        if self.id.is_none() {
            let headers = [self.properties(), self.bucket.checksum(&rest)].concat();
            self.bucket.ask(&Call { headers, body: &rest, ..Call::new("PUT", &self.key, "") }, Answer::accepted)?;
        } else if !rest.is_empty() {
            self.send_part(&rest)?;
        }
        if let Some(id) = self.id.clone() {
            self.join(&id)?;
            self.id = None;
        }
        Ok(())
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
