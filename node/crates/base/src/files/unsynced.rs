//! Has the disk write a long file while it grows.
//!
//! The system would keep hundreds of megabytes in memory and write them at once. Syncs of all other files wait for that.

use std::fs::File;
use std::io::{self, Write as _};

/// The disk takes a millisecond or so for so much.
const BYTES_MAX: usize = 256 << 10;

/// The number of bytes of a file that may be in memory alone.
#[derive(Default)]
pub struct Unsynced(usize);

impl Unsynced {
    /// Writes to the end of the file.
    pub fn write(&mut self, bytes: &[u8], mut file: &File) -> io::Result<()> {
        file.write_all(bytes)?;
        self.add(bytes.len(), file)
    }

    /// Notes that bytes were written. Syncs the file if there are too many now.
    pub fn add(&mut self, bytes: usize, file: &File) -> io::Result<()> {
        self.0 += bytes;
        if self.0 >= BYTES_MAX {
            file.sync_data()?;
            self.0 = 0;
        }
        Ok(())
    }
}
