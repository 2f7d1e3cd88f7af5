//! The bounds on the work and memory of a read.

use kuorum_base::clock::rest;

use crate::mvcc::ReadError;

/// A long read lets others go first after so many keys, or a value of so many bytes. Each look costs some nanoseconds.
const KEYS_BETWEEN_LOOKS: usize = 16;
const BYTES_BETWEEN_LOOKS: usize = 8 << 10;

/// The remaining bounds for the reads of one request. All its reads share them.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    /// How many keys a read may still look at, or rows where it scans them.
    pub keys: usize,
    /// How many bytes of keys and values it may still look at.
    pub bytes: usize,
    /// Allows scans of rows. Nobody knows in advance how many superseded rows a scan must skip.
    pub scans: bool,
    /// How many bytes its results may still take until they are sent.
    pub kept_bytes: usize,
}

impl Meter {
    pub const UNBOUNDED: Meter = Meter { keys: usize::MAX, bytes: usize::MAX, scans: true, kept_bytes: usize::MAX };

    /// Counts a key or row, with its bytes.
    ///
    /// # Errors
    /// Returns `Large` when the read has used up its bounds.
    pub(super) fn look(&mut self, bytes: usize) -> Result<(), ReadError> {
        if self.keys == 0 || self.bytes < bytes {
            return Err(ReadError::Large);
        }
        self.keys -= 1;
        self.bytes -= bytes;
        if self.keys.is_multiple_of(KEYS_BETWEEN_LOOKS) || bytes >= BYTES_BETWEEN_LOOKS {
            rest::if_due();
        }
        Ok(())
    }
}
