//! Distinguishes a lasting read failure from a temporary one. Only a lasting one justifies a step that can't be undone.

use kuorum_store::storage::StorageError;

/// How long a disk must have failed a read before that counts as a bad sector. Shared storage fails over in less.
pub const READ_ERROR_MS_MIN: u64 = 20_000;

/// Why stored data can't be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The disk answers, and the data is wrong or missing.
    Corruption,
    /// The disk fails the read. The data may be intact.
    ReadError,
}

impl Fault {
    /// Classifies the error of a failed read from the store. Whatever is not a read error counts as corruption.
    pub fn of(error: &StorageError) -> Self {
        if error.is_unreadable() { Self::ReadError } else { Self::Corruption }
    }

    /// Returns whether the data counts as lost, after all reads of it have failed for `failing_ms`.
    pub fn is_lasting(self, failing_ms: u64) -> bool {
        match self {
            Self::Corruption => true,
            Self::ReadError => failing_ms >= READ_ERROR_MS_MIN,
        }
    }
}
