//! Syncs a large file in small steps while it is written.
//!
//! Otherwise the OS caches hundreds of megabytes and writes them back at once, which stalls fsyncs of all other files.

use std::fs::File;
use std::io::{self, Write as _};
use std::num::NonZeroU64;

use rustix::fs::{Advice, fadvise};

/// The most bytes between two syncs. A disk writes them in about a millisecond.
const BYTES_MAX: usize = 256 << 10;

/// The steps in which [`WriteBehind`] starts the write-back, and those in which it waits for it.
const STARTED_BYTES: u64 = 512 << 10;
const SYNCED_BYTES: u64 = 4 << 20;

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

/// Like [`UnsyncedBytes`], for a copy that is written from its start and must be fast. The disk writes while the caller
/// prepares the next bytes, so a sync finds little left.
#[derive(Default)]
pub struct WriteBehind {
    written: u64,
    started: u64,
    synced: u64,
}

impl WriteBehind {
    /// Counts bytes that the caller has appended.
    pub fn add(&mut self, bytes: u64, file: &File) -> io::Result<()> {
        self.start(bytes, file);
        if self.written - self.synced >= SYNCED_BYTES {
            (self.started, self.synced) = (self.written, self.written);
            file.sync_data()?;
        }
        Ok(())
    }

    /// Like [`WriteBehind::add`], but never waits. For a disk on which no client waits for a WAL.
    pub fn start(&mut self, bytes: u64, file: &File) {
        self.written += bytes;
        if self.written - self.started >= STARTED_BYTES {
            // Linux starts to write dirty pages on this advice, and keeps them. Elsewhere a sync does all the work.
            fadvise(file, self.started, NonZeroU64::new(self.written - self.started), Advice::DontNeed).ok();
            self.started = self.written;
        }
    }
}
