//! Checks the bytes of a backup as they pass, as far as that is possible without a secret key.

use std::fmt;
use std::io::{self, Read as _, Write};

use kuorum_base::clock::throttle;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_snapshot::sha256::Sha256;

use crate::marker::MarkerId;
use crate::stream::DownloadReader;
use crate::target::{ListedObject, Target};
use crate::writer::BackupError;

/// The size of the SHA-256 that ends a snapshot, an increment and a tail segment.
const HASH_BYTES: usize = 32;
/// The most that is held of a marker, or of the header of an encrypted backup.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The most lines of an age header that are accepted. The crate `age` parses the whole header again for each line.
const HEADER_LINES_MAX: usize = 2_048;
/// After its header, an age file has a nonce, and chunks that each end with a tag.
const NONCE_BYTES: u64 = 16;
const TAG_BYTES: u64 = 16;
const CHUNK_BYTES: u64 = (64 << 10) + TAG_BYTES;
/// The bytes that are checked between two pauses of a throttled thread.
const READ_BYTES: usize = 256 << 10;

/// The way in which the bytes of an object are wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Corruption {
    WrongSize {
        listed_bytes: u64,
    },
    /// A marker does not parse.
    InvalidJson,
    /// An unencrypted backup does not end with the SHA-256 of its content.
    WrongTrailingHash,
    /// An encrypted backup has no valid header, or ends inside a chunk's tag.
    InvalidAgeFile,
    /// The SHA-256 of the whole object differs from the one that was recorded when it was written.
    WrongRecordedHash,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongSize { listed_bytes } => {
                write!(f, "the file does not have its listed size of {listed_bytes} bytes")
            }
            Self::InvalidJson => f.write_str("the file is not valid JSON"),
            Self::WrongTrailingHash => f.write_str("checksum mismatch: the file does not end with its SHA-256"),
            Self::InvalidAgeFile => f.write_str("the encrypted file is truncated, or is not a valid age file"),
            Self::WrongRecordedHash => {
                f.write_str("checksum mismatch: the file does not have the SHA-256 that was recorded for it")
            }
        }
    }
}

/// Checks one object, whose bytes arrive in chunks.
pub(crate) struct ContentCheck<'a> {
    object: &'a ListedObject,
    /// The SHA-256 that the writer knows, or that the target has stored, in hex. It may be only a prefix.
    recorded: Option<String>,
    hash: TrailingHash,
    /// The first bytes of the object, at most [`HEAD_BYTES_MAX`].
    head: Vec<u8>,
    /// The number of bytes so far.
    bytes: u64,
}

/// Hashes bytes that may end with the SHA-256 of all before.
#[derive(Default)]
pub(crate) struct TrailingHash {
    /// The hash of all but `last`.
    hash: Sha256,
    /// The last [`HASH_BYTES`].
    last: Vec<u8>,
}

/// Downloads an object, and returns how it is corrupt, or `None` if it is intact. `sha256` is the hash that it should
/// have, in hex. An error means that the download failed, which says nothing about the object.
pub(crate) fn find_corruption(
    target: &mut dyn Target,
    object: &ListedObject,
    sha256: Option<&str>,
) -> Result<Option<Corruption>, BackupError> {
    if check_download(target, object, sha256)?.is_none() {
        return Ok(None);
    }

    // One download may have been corrupted in transit. Only a second bad one proves that the object is corrupt.
    check_download(target, object, sha256)
}

/// Downloads an object once. Returns how the downloaded bytes are corrupt, or `None` if they are intact.
fn check_download(
    target: &mut dyn Target,
    object: &ListedObject,
    sha256: Option<&str>,
) -> Result<Option<Corruption>, BackupError> {
    let mut check = ContentCheck::new(object, sha256.map(str::to_owned));
    let progress = RunningCopy::begin(CopyKind::ReadBack, object.bytes);
    let mut download = DownloadReader::new(target.open(&object.meta.id)?);

    let object_bytes = usize::try_from(object.bytes).unwrap_or(usize::MAX);
    let mut chunk = vec![0; object_bytes.clamp(1, READ_BYTES)];
    loop {
        let length = download.read(&mut chunk)?;
        if length == 0 {
            return Ok(check.finish().err());
        }
        if let Err(corruption) = check.add(&chunk[..length]) {
            return Ok(Some(corruption));
        }

        progress.add(length as u64);
        throttle::pause_if_due();
    }
}

impl TrailingHash {
    /// Hashes the next bytes, but always holds back the last [`HASH_BYTES`], which may be the stored SHA-256.
    fn add(&mut self, chunk: &[u8]) {
        self.last.extend_from_slice(chunk);
        let hashed = self.last.len().saturating_sub(HASH_BYTES);
        self.hash.update(&self.last[..hashed]);
        self.last.drain(..hashed);
    }

    /// Checks that the last bytes are the SHA-256 of all bytes before them.
    pub(crate) fn check(&self) -> Result<(), Corruption> {
        if self.hash.get()[..] == self.last[..] { Ok(()) } else { Err(Corruption::WrongTrailingHash) }
    }

    /// Returns the SHA-256 of all bytes, including the last ones.
    fn finish(mut self) -> [u8; 32] {
        self.hash.update(&self.last);
        self.hash.get()
    }
}

impl Write for TrailingHash {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        self.add(chunk);
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> ContentCheck<'a> {
    /// Begins the check of an object. `recorded` is the SHA-256 that it should have, in hex. Without it, an encrypted
    /// object is compared with the hash in its format, if there is one.
    pub(crate) fn new(object: &'a ListedObject, mut recorded: Option<String>) -> Self {
        if recorded.is_none() && object.is_encrypted() {
            recorded = crate::format::hash_in(&object.meta.format).map(str::to_owned);
        }
        Self { object, recorded, hash: TrailingHash::default(), head: Vec::new(), bytes: 0 }
    }

    /// Adds the next bytes. Refuses more than the listed size, so that a faulty source can't fill the destination of a
    /// copy.
    pub(crate) fn add(&mut self, chunk: &[u8]) -> Result<(), Corruption> {
        self.bytes += chunk.len() as u64;
        if self.bytes > self.object.bytes {
            return Err(self.wrong_size());
        }

        let head_bytes = chunk.len().min(HEAD_BYTES_MAX - self.head.len());
        self.head.extend_from_slice(&chunk[..head_bytes]);
        self.hash.add(chunk);
        Ok(())
    }

    /// Ends the check after the last byte. Returns the SHA-256 of all bytes, or the way in which they are corrupt.
    pub(crate) fn finish(self) -> Result<[u8; 32], Corruption> {
        if self.bytes != self.object.bytes {
            return Err(self.wrong_size());
        }

        let is_marker = MarkerId::parse(&self.object.meta.id).is_some();
        if is_marker {
            serde_json::from_slice::<serde_json::Value>(&self.head).map_err(|_| Corruption::InvalidJson)?;
        } else if self.object.is_encrypted() {
            // The SHA-256 at the end is encrypted too, so only the structure can be checked.
            if !self.is_age_file() {
                return Err(Corruption::InvalidAgeFile);
            }
        } else {
            self.hash.check()?;
        }

        let hash = self.hash.finish();
        if let Some(recorded) = &self.recorded
            && !kuorum_base::hex(&hash).starts_with(recorded)
        {
            return Err(Corruption::WrongRecordedHash);
        }
        Ok(hash)
    }

    /// Returns true if the object has a valid age header, and a size that whole age chunks can have.
    fn is_age_file(&self) -> bool {
        let Some(header_bytes) = self.age_header_bytes() else { return false };
        let payload_bytes = self.bytes.saturating_sub(header_bytes + NONCE_BYTES);

        // No backup is empty, so each chunk has more than its tag.
        let partial_chunk_bytes = payload_bytes % CHUNK_BYTES;
        if payload_bytes == 0 || (1..=TAG_BYTES).contains(&partial_chunk_bytes) {
            return false;
        }
        age::Decryptor::new_buffered(&self.head[..]).is_ok()
    }

    /// Returns the size of the age header, which ends with the line of its MAC. Returns `None` without such a line.
    fn age_header_bytes(&self) -> Option<u64> {
        let mut bytes = 0;
        for line in self.head.split_inclusive(|byte| *byte == b'\n').take(HEADER_LINES_MAX) {
            bytes += line.len() as u64;
            if line.starts_with(b"--- ") {
                return Some(bytes);
            }
        }
        None
    }

    fn wrong_size(&self) -> Corruption {
        Corruption::WrongSize { listed_bytes: self.object.bytes }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;
    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::restore::tests::{name, object};

    fn check(bytes: &[u8], format: &str, chunk_bytes: usize) -> Result<[u8; 32], Corruption> {
        let mut object = object(&name(1, 1, BackupKind::Full), None);
        (object.bytes, object.meta.format) = (bytes.len() as u64, format.to_owned());
        let mut check = ContentCheck::new(&object, None);
        bytes.chunks(chunk_bytes).try_for_each(|chunk| check.add(chunk))?;
        check.finish()
    }

    #[test]
    fn each_changed_or_missing_byte_of_a_plain_backup_is_found() {
        let bytes = [&[7; 50][..], &Sha256::digest([7; 50])].concat();
        for chunk_bytes in [1, 31, 32, 33, 100] {
            assert_eq!(check(&bytes, "a", chunk_bytes), Ok(Sha256::digest(&bytes).into()));
        }
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(check(&flipped, "a", 9).is_err() && check(&bytes[..at], "a", 9).is_err(), "byte {at}");
        }
    }

    #[test]
    fn an_encrypted_backup_needs_a_header_and_whole_chunks() {
        let bytes = include_bytes!("../testdata/encrypted-backups/20261226T010418482Z-r3-increment/backup");
        assert!(check(bytes, "a.age", 100).is_ok());
        let header_bytes = bytes.windows(4).position(|start| start == b"--- ").unwrap() + 48;
        for cut in [&bytes[1..], &bytes[..header_bytes - 1], &bytes[..header_bytes + 16], &bytes[..header_bytes + 32]] {
            assert_eq!(check(cut, "a.age", 100), Err(Corruption::InvalidAgeFile));
        }
    }
}
