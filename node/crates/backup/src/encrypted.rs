//! Adapts [`kuorum_snapshot::encryption`] to a target's uploads and downloads.

use std::io::{self, Read};

use kuorum_config::age::Recipient;
use kuorum_snapshot::encryption::{Encryptor, FileKey, Plaintext};
use kuorum_snapshot::sha256::Sha256;

use crate::target::{TargetError, Upload, UploadReceipt};

/// An upload that encrypts what is written to it.
pub(crate) struct EncryptedUpload<'a> {
    upload: Box<dyn Upload + 'a>,
    encryptor: Encryptor,
    /// The hash of the ciphertext, which is what the target stores.
    hash: Sha256,
}

impl<'a> EncryptedUpload<'a> {
    /// Wraps an upload, so that its content is encrypted to these age recipients. Also returns the new file key.
    pub(crate) fn new(upload: Box<dyn Upload + 'a>, recipients: &[Recipient]) -> (Self, FileKey) {
        let (encryptor, key) = Encryptor::new(recipients);
        (EncryptedUpload { upload, encryptor, hash: Sha256::default() }, key)
    }
}

impl Upload for EncryptedUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        // The encryptor holds bytes back until it has a whole chunk.
        let ciphertext = self.encryptor.update(chunk);
        if ciphertext.is_empty() {
            return Ok(());
        }

        self.hash.update(&ciphertext);
        self.upload.write(&ciphertext)
    }

    /// Writes the last encrypted chunk, and completes the upload with the SHA-256 of the ciphertext.
    fn finish(self: Box<Self>, _plaintext_hash: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let EncryptedUpload { mut upload, encryptor, mut hash } = *self;
        let last_chunk = encryptor.finish();
        hash.update(&last_chunk);

        if let Err(error) = upload.write(&last_chunk) {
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

    use crate::{BackupPlace, BackupReader, FlagStyle, RestorePoint, RestoreRequest};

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
        assert!(faults.len() == 2 && faults.iter().all(|fault| fault.text.contains("with --identity")), "{faults:?}");
        assert!(faults.iter().all(|fault| fault.kind == FaultKind::KeyMissing), "{faults:?}");
    }

    #[test]
    fn a_restore_does_not_blame_the_key_for_a_corrupt_header() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/encrypted-backups");
        let backups = tempfile::tempdir().unwrap();
        let increment = "20261226T010418482Z-r3-increment";
        for id in ["20261226T010416171Z-r2-full", increment] {
            std::fs::create_dir(backups.path().join(id)).unwrap();
            for file in ["backup", "meta.json"] {
                std::fs::copy(released.join(id).join(file), backups.path().join(id).join(file)).unwrap();
            }
        }

        // These bytes are a part of the wrapped file key.
        let file = backups.path().join(increment).join("backup");
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[100..104].copy_from_slice(b"XXXX");
        std::fs::write(&file, bytes).unwrap();

        let key_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key_file, SECRET_KEY).unwrap();
        let keys = DecryptionKeys::read(Some(key_file.path())).unwrap();
        let mut reader = BackupReader::new(BackupPlace::Directory(backups.path()), keys);
        let request = RestoreRequest { point: RestorePoint::Newest, cluster: None, flag_style: FlagStyle::Restore };
        let refusal = reader.find(request).unwrap_err();
        assert_eq!(refusal.kind, FaultKind::Corrupt, "{}", refusal.text);
        assert!(refusal.text.contains("checksum mismatch"), "{}", refusal.text);
        assert!(refusal.text.ends_with("add --restore-revision 2"), "{}", refusal.text);
    }
}
