//! Adapts [`crate::encryption`] to a target's uploads and downloads.

use kuorum_config::age::Recipient;
use sha2::{Digest as _, Sha256};

use super::target::{Download, TargetError, Upload, UploadReceipt};
use crate::encryption::{Encryptor, FileKey, Plaintext};

/// Ends the format of an encrypted backup.
pub(super) const SUFFIX: &str = ".age";

/// An upload that encrypts what is written to it.
pub(super) struct EncryptedUpload<'a> {
    upload: Box<dyn Upload + 'a>,
    encryptor: Encryptor,
    /// The hash of the ciphertext, which is what the target stores.
    hash: Sha256,
}

impl<'a> EncryptedUpload<'a> {
    /// Returns the file key too.
    pub(super) fn new(upload: Box<dyn Upload + 'a>, recipients: &[Recipient]) -> (Self, FileKey) {
        let (encryptor, key) = Encryptor::new(recipients);
        (EncryptedUpload { upload, encryptor, hash: Sha256::new() }, key)
    }
}

impl Upload for EncryptedUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        let ciphertext = self.encryptor.update(chunk);
        self.hash.update(&ciphertext);
        if ciphertext.is_empty() { Ok(()) } else { self.upload.write(&ciphertext) }
    }

    fn finish(self: Box<Self>, _: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let EncryptedUpload { mut upload, encryptor, mut hash } = *self;
        let last = encryptor.finish();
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

/// Reads the plaintext of a local file sequentially.
pub(super) struct PlaintextDownload {
    pub(super) plaintext: Plaintext,
    pub(super) offset: u64,
}

impl Download for PlaintextDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        let mut chunk = vec![0; max];
        let read = self.plaintext.read_at(&mut chunk, self.offset);
        let length = read.map_err(|error| TargetError::Permanent(error.to_string()))?;
        self.offset += length as u64;
        chunk.truncate(length);
        Ok(chunk)
    }
}
