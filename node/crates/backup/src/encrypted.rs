//! Adapts [`kuorum_snapshot::encryption`] to a target's uploads and downloads.

use std::collections::BTreeSet;
use std::io::{self, Read};

use kuorum_config::age::Recipient;
use kuorum_snapshot::encryption::{Encryptor, FileKey, Plaintext};
use kuorum_snapshot::sha256::Sha256;

use crate::history::origin;
use crate::target::{ListedObject, TargetError, Upload, UploadReceipt};

/// Ends the format of an encrypted backup.
pub(crate) const SUFFIX: &str = ".age";
/// The hexadecimal digits of a SHA-256 that a format has.
const HASH_DIGITS: usize = 32;

/// The recipients that an object is encrypted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Keys {
    Plain,
    /// Their digest. Older builds record none.
    Encrypted(Option<u32>),
}

impl Keys {
    pub(crate) fn of_recipients(recipients: &[Recipient]) -> Self {
        let sorted: BTreeSet<&str> = recipients.iter().map(Recipient::as_str).collect();
        let digest = |digest, recipient: &&str| crc32c::crc32c_append(digest, recipient.as_bytes());
        if sorted.is_empty() { Self::Plain } else { Self::Encrypted(Some(sorted.iter().fold(0, digest))) }
    }

    pub(crate) fn of(object: &ListedObject) -> Self {
        let digest = || origin::values(&object.meta.format, 'k').find_map(|value| u32::from_str_radix(value, 16).ok());
        if object.is_encrypted() { Self::Encrypted(digest()) } else { Self::Plain }
    }

    pub(crate) fn digest(self) -> Option<u32> {
        if let Self::Encrypted(digest) = self { digest } else { None }
    }

    /// The end of a format.
    pub(crate) fn suffix(self) -> String {
        self.digest().map(|digest| format!("+k{digest:x}{SUFFIX}")).unwrap_or_default()
    }

    /// Whether an object may have been written with these keys.
    pub(crate) fn may_equal(self, of_object: Self) -> bool {
        self == of_object || (self != Self::Plain && of_object == Self::Encrypted(None))
    }

    /// Whether each of these keys may be enough to read an object.
    pub(crate) fn may_open(self, of_object: Self) -> bool {
        of_object == Self::Plain || self.may_equal(of_object)
    }
}

/// The part of a format that has the SHA-256 of a ciphertext. A file name has room for half of that.
pub(crate) fn hash_part(sha256_hex: &str) -> String {
    format!("+d{sha256_hex:.HASH_DIGITS$}")
}

/// The digits that [`hash_part`] has put into a format.
pub(crate) fn hash_in(format: &str) -> Option<&str> {
    origin::values(format, 'd').find(|digits| digits.len() == HASH_DIGITS)
}

/// An upload that encrypts what is written to it.
pub(crate) struct EncryptedUpload<'a> {
    upload: Box<dyn Upload + 'a>,
    encryptor: Encryptor,
    /// The hash of the ciphertext, which is what the target stores.
    hash: Sha256,
}

impl<'a> EncryptedUpload<'a> {
    /// Returns the file key too.
    pub(crate) fn new(upload: Box<dyn Upload + 'a>, recipients: &[Recipient]) -> (Self, FileKey) {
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
pub(crate) struct PlaintextReader {
    pub(crate) plaintext: Plaintext,
    pub(crate) offset: u64,
}

impl Read for PlaintextReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.plaintext.read_at(out, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use kuorum_snapshot::encryption::DecryptionKeys;
    use kuorum_snapshot::fault::FaultKind;

    /// A throw-away key pair from age-keygen.
    const PUBLIC_KEY: &str = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5";
    const SECRET_KEY: &str = "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW";

    /// The fixture is a full backup and an increment, written by a release with its own implementation of age. Never
    /// regenerate it.
    #[test]
    fn released_backups_open_with_a_key_file_from_any_editor() {
        let backups = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/encrypted-backups");
        let key_file = tempfile::NamedTempFile::new().unwrap();
        for key in [SECRET_KEY, &SECRET_KEY.to_lowercase()] {
            std::fs::write(&key_file, format!("\u{feff}# public key: {PUBLIC_KEY}\r\n\r\n {key} \r\n")).unwrap();
            let (inventory, faults) =
                crate::check(&backups, DecryptionKeys::read(Some(key_file.path())).unwrap()).unwrap();
            assert_eq!((inventory.items.len(), faults), (2, Vec::new()));
        }
        let (_, faults) = crate::check(&backups, DecryptionKeys::default()).unwrap();
        assert!(faults.len() == 2 && faults.iter().all(|fault| fault.text.contains("by --identity")), "{faults:?}");
        assert!(faults.iter().all(|fault| fault.kind == FaultKind::KeyMissing), "{faults:?}");
    }
}
