//! The SHA-256 at the end of a snapshot.

use std::io::{self, Write};

use crate::sha256::StreamHash;

pub(super) const HASH_BYTES: usize = 32;
/// The size of a sector. Pages are whole sectors, so a file ends with a hash if 32 bytes remain after its last
/// sector (etcd's rule).
pub(super) const SECTOR_BYTES: u64 = 512;

/// Passes bytes on and hashes them.
pub struct HashingWriter<W> {
    out: W,
    hash: StreamHash,
}

impl<W: Write> HashingWriter<W> {
    pub fn new(out: W) -> Self {
        Self { out, hash: StreamHash::default() }
    }

    /// Returns the inner writer, and the hash to append.
    pub fn finish(mut self) -> (W, [u8; HASH_BYTES]) {
        (self.out, self.hash.get())
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
