//! Backups that are encrypted on their way to a target, and decrypted on the way back.
//!
//! A member needs public keys alone, and can't read what it wrote for long: it keeps the keys of the current chain in memory,
//! for the proof, and they are gone when the chain or the process ends.

use kuorum_config::age::{Content, FileKey, Recipient, Sealer};
use sha2::{Digest as _, Sha256};

use super::target::{Download, Stored, TargetError, Upload};

/// Stands at the end of the format of an encrypted backup.
pub(super) const SUFFIX: &str = ".age";

/// A backup that is encrypted while it is written.
pub(super) struct Sealed<'a> {
    upload: Box<dyn Upload + 'a>,
    sealer: Sealer,
    /// The hash of the bytes that the target was handed.
    hash: Sha256,
}

impl<'a> Sealed<'a> {
    /// Returns the key of the file too.
    pub(super) fn begin(
        upload: Box<dyn Upload + 'a>,
        recipients: &[Recipient],
    ) -> Result<(Sealed<'a>, FileKey), TargetError> {
        let (sealer, key, first) = Sealer::new(recipients);
        let mut sealed = Sealed { upload, sealer, hash: Sha256::new() };
        sealed.put(&first)?;
        Ok((sealed, key))
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), TargetError> {
        self.hash.update(bytes);
        if bytes.is_empty() { Ok(()) } else { self.upload.write(bytes) }
    }
}

impl Upload for Sealed<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        let sealed = self.sealer.seal(chunk);
        self.put(&sealed)
    }

    fn finish(self: Box<Self>, _: [u8; 32]) -> Result<Stored, TargetError> {
        let Sealed { mut upload, sealer, mut hash } = *self;
        let last = sealer.finish();
        hash.update(&last);
        if let Err(error) = upload.write(&last) {
            upload.abort();
            return Err(error);
        }
        upload.finish(hash.finalize().into())
    }

    fn abort(self: Box<Self>) {
        self.upload.abort();
    }
}

/// The content of a file, from its beginning to its end.
pub(super) struct Opened {
    pub(super) content: Content,
    pub(super) at: u64,
}

impl Download for Opened {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        let mut chunk = vec![0; max];
        let read = self.content.read_at(&mut chunk, self.at);
        let length = read.map_err(|error| TargetError::Permanent(error.to_string()))?;
        self.at += length as u64;
        chunk.truncate(length);
        Ok(chunk)
    }
}
