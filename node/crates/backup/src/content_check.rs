//! Checks the bytes of a backup as they pass, as far as that is possible without a secret key.

use std::io::{self, Read as _, Write};

use kuorum_base::clock::throttle;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_snapshot::sha256::Sha256;

use crate::encrypted;
use crate::marker::MarkerId;
use crate::stream::DownloadReader;
use crate::target::{ListedObject, Target};
use crate::writer::BackupError;

/// The size of the SHA-256 that ends a snapshot, an increment and a piece.
const HASH_BYTES: usize = 32;
/// The most that is held of a marker, or of the header of an encrypted backup.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The crate `age` parses a header anew for each line.
const HEADER_LINES_MAX: usize = 2_048;
/// After its header, an age file has a nonce, and chunks that each end with a tag.
const NONCE_BYTES: u64 = 16;
const TAG_BYTES: u64 = 16;
const CHUNK_BYTES: u64 = (64 << 10) + TAG_BYTES;
/// The bytes that are checked between two rests.
const READ_BYTES: usize = 256 << 10;

pub(crate) struct ContentCheck<'a> {
    object: &'a ListedObject,
    /// The hash that the writer knows, or that the target has stored, in hex. It may be cut short.
    recorded: Option<String>,
    hash: TrailingHash,
    head: Vec<u8>,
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

/// Reads an object, and says why it is corrupt. `sha256` is the hash that it should have, in hex.
///
/// Only two bad downloads prove that, since one may have been damaged on its way.
pub(crate) fn find_corruption(
    target: &mut dyn Target,
    object: &ListedObject,
    sha256: Option<&str>,
) -> Result<Option<String>, BackupError> {
    if check_download(target, object, sha256)?.is_none() {
        return Ok(None);
    }
    check_download(target, object, sha256)
}

fn check_download(
    target: &mut dyn Target,
    object: &ListedObject,
    sha256: Option<&str>,
) -> Result<Option<String>, BackupError> {
    let mut check = ContentCheck::new(object, sha256.map(str::to_owned));
    let copy = RunningCopy::begin(CopyKind::ReadBack, object.bytes);
    let mut download = DownloadReader::new(target.open(&object.meta.id)?);
    let mut chunk = vec![0; usize::try_from(object.bytes).map_or(READ_BYTES, |bytes| bytes.clamp(1, READ_BYTES))];
    loop {
        let length = download.read(&mut chunk)?;
        if length == 0 {
            return Ok(check.finish().err());
        }
        if let Err(reason) = check.add(&chunk[..length]) {
            return Ok(Some(reason));
        }
        copy.add(length as u64);
        throttle::pause_if_due();
    }
}

impl TrailingHash {
    fn add(&mut self, chunk: &[u8]) {
        self.last.extend_from_slice(chunk);
        let hashed = self.last.len().saturating_sub(HASH_BYTES);
        self.hash.update(&self.last[..hashed]);
        self.last.drain(..hashed);
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.hash.get()[..] == self.last[..] { Ok(()) } else { Err("it does not end with its SHA-256") }
    }

    /// The SHA-256 of all bytes.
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
    pub(crate) fn new(object: &'a ListedObject, recorded: Option<String>) -> Self {
        let in_format = encrypted::hash_in(&object.meta.format).filter(|_| object.is_encrypted());
        let recorded = recorded.or(in_format.map(str::to_owned));
        Self { object, recorded, hash: TrailingHash::default(), head: Vec::new(), bytes: 0 }
    }

    /// Takes the next bytes. Refuses more than the listed size, so that a faulty target can't fill the other one.
    pub(crate) fn add(&mut self, chunk: &[u8]) -> Result<(), String> {
        self.bytes += chunk.len() as u64;
        if self.bytes > self.object.bytes {
            return Err(self.wrong_size());
        }
        self.head.extend_from_slice(&chunk[..chunk.len().min(HEAD_BYTES_MAX - self.head.len())]);
        self.hash.add(chunk);
        Ok(())
    }

    /// Returns the SHA-256 of all bytes, or the reason why they are corrupt.
    pub(crate) fn finish(self) -> Result<[u8; 32], String> {
        if self.bytes != self.object.bytes {
            return Err(self.wrong_size());
        }
        if MarkerId::parse(&self.object.meta.id).is_some() {
            serde_json::from_slice::<serde_json::Value>(&self.head).map_err(|_| "it is no JSON")?;
        } else if !self.object.is_encrypted() {
            self.hash.check()?;
        } else if !self.is_age_file() {
            return Err("it is not a whole age file".to_owned());
        }

        let hash = self.hash.finish();
        if self.recorded.is_some_and(|recorded| !kuorum_base::hex(&hash).starts_with(&recorded)) {
            return Err("it does not have the SHA-256 that was recorded for it".to_owned());
        }
        Ok(hash)
    }

    fn is_age_file(&self) -> bool {
        let mut header_bytes = 0;
        let mut lines = self.head.split_inclusive(|byte| *byte == b'\n').take(HEADER_LINES_MAX);
        let has_mac = lines.any(|line| {
            header_bytes += line.len() as u64;
            line.starts_with(b"--- ")
        });
        let payload_bytes = self.bytes.saturating_sub(header_bytes + NONCE_BYTES);
        // No backup is empty, so each chunk has more than its tag.
        let has_whole_chunks = payload_bytes > 0 && !(1..=TAG_BYTES).contains(&(payload_bytes % CHUNK_BYTES));
        has_mac && has_whole_chunks && age::Decryptor::new_buffered(&self.head[..]).is_ok()
    }

    fn wrong_size(&self) -> String {
        format!("it does not have its listed size of {} bytes", self.object.bytes)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;
    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::restore::tests::{name, object};

    fn check(bytes: &[u8], format: &str, chunk_bytes: usize) -> Result<[u8; 32], String> {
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
            assert_eq!(check(cut, "a.age", 100), Err("it is not a whole age file".to_owned()));
        }
    }
}
