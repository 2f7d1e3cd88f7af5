//! Syncs a large file in small steps while it is written.
//!
//! Otherwise the OS caches hundreds of megabytes and writes them back at once, which stalls fsyncs of all other files.

use std::fs::File;
use std::io::{self, Write as _};

/// The most bytes between two syncs. A disk writes them in about a millisecond.
const BYTES_MAX: usize = 256 << 10;

/// Counts the bytes written to a file since its last sync.
#[derive(Default)]
pub struct UnsyncedBytes(usize);

impl UnsyncedBytes {
    /// Appends to the file, and syncs it if due.
    pub fn write(&mut self, bytes: &[u8], mut file: &File) -> io::Result<()> {
        file.write_all(bytes)?;
        self.add(bytes.len(), file)
    }

    /// Counts bytes that the caller has written, and syncs the file if due.
    pub fn add(&mut self, bytes: usize, file: &File) -> io::Result<()> {
        self.0 += bytes;
        if self.0 >= BYTES_MAX {
            file.sync_data()?;
            self.0 = 0;
        }
        Ok(())
    }
}
