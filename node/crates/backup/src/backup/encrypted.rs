//! Adapts [`crate::encryption`] to a target's uploads and downloads.

use std::collections::BTreeSet;
use std::io::{self, Read};

use kuorum_config::age::Recipient;

use super::history::origin;
use super::target::{ListedObject, TargetError, Upload, UploadReceipt};
use crate::encryption::{Encryptor, FileKey, Plaintext};
use crate::sha256::Sha256;

/// Ends the format of an encrypted backup.
pub(super) const SUFFIX: &str = ".age";
/// The hexadecimal digits of a SHA-256 that a format has.
const HASH_DIGITS: usize = 32;

/// The recipients that an object is encrypted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    Plain,
    /// Their digest. Older builds record none.
    Encrypted(Option<u32>),
}

impl Keys {
    pub(super) fn of_recipients(recipients: &[Recipient]) -> Self {
        let sorted: BTreeSet<&str> = recipients.iter().map(Recipient::as_str).collect();
        let digest = |digest, recipient: &&str| crc32c::crc32c_append(digest, recipient.as_bytes());
        if sorted.is_empty() { Self::Plain } else { Self::Encrypted(Some(sorted.iter().fold(0, digest))) }
    }

    pub(super) fn of(object: &ListedObject) -> Self {
        let digest = || origin::values(&object.meta.format, 'k').find_map(|value| u32::from_str_radix(value, 16).ok());
        if object.is_encrypted() { Self::Encrypted(digest()) } else { Self::Plain }
    }

    pub(super) fn digest(self) -> Option<u32> {
        if let Self::Encrypted(digest) = self { digest } else { None }
    }

    /// The end of a format.
    pub(super) fn suffix(self) -> String {
        self.digest().map(|digest| format!("+k{digest:x}{SUFFIX}")).unwrap_or_default()
    }

    /// Whether an object may have been written with these keys.
    pub(super) fn may_equal(self, of_object: Self) -> bool {
        self == of_object || (self != Self::Plain && of_object == Self::Encrypted(None))
    }

    /// Whether each of these keys may be enough to read an object.
    pub(super) fn may_open(self, of_object: Self) -> bool {
        of_object == Self::Plain || self.may_equal(of_object)
    }
}

/// The part of a format that has the SHA-256 of a ciphertext. A file name has room for half of that.
pub(super) fn hash_part(sha256_hex: &str) -> String {
    format!("+d{sha256_hex:.HASH_DIGITS$}")
}

/// The digits that [`hash_part`] has put into a format.
pub(super) fn hash_in(format: &str) -> Option<&str> {
    origin::values(format, 'd').find(|digits| digits.len() == HASH_DIGITS)
}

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
        (EncryptedUpload { upload, encryptor, hash: Sha256::default() }, key)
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
        upload.finish(hash.get())
    }

    fn abort(self: Box<Self>) {
        self.upload.abort();
    }
}

/// Reads the plaintext of a local file sequentially.
pub(super) struct PlaintextReader {
    pub(super) plaintext: Plaintext,
    pub(super) offset: u64,
}

impl Read for PlaintextReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.plaintext.read_at(out, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}
