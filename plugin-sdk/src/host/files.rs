//! Files in directories that the operator grants by name, for backup targets. Paths are relative to the directory.

use std::time::{Duration, SystemTime};

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::files as raw;
pub use crate::bindings::host::kuorum::policy::files::{Entry, FsError};
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::files as raw;
use crate::{Failure, backup_target::BlobWriter, duration};

/// A file that is being written. It appears atomically under its name once [`Writer::commit`] returns `Ok`.
pub struct Writer(raw::Writer);

impl Writer {
    /// Appends to the end of the file.
    pub fn append(&mut self, chunk: &[u8]) -> Result<(), FsError> {
        self.0.append(chunk)
    }

    /// Makes the file durable and gives it its name.
    pub fn commit(self) -> Result<(), FsError> {
        self.0.commit()
    }
}

impl BlobWriter for Writer {
    fn append(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        Ok(self.0.append(chunk)?)
    }

    fn commit(self) -> Result<(), Failure> {
        Ok(self.0.commit()?)
    }
}

impl Entry {
    /// The time of the file's last change.
    pub fn modified(&self) -> SystemTime {
        duration::from_unix_ms(self.modified_ms)
    }
}

/// Creates a file. Fails if the file exists.
pub fn create(grant: &str, path: &str) -> Result<Writer, FsError> {
    raw::create(grant, path).map(Writer)
}

/// Reads up to `max` bytes of a file starting at `offset`. The result is empty past the end of the file.
pub fn read(grant: &str, path: &str, offset: u64, max: u32) -> Result<Vec<u8>, FsError> {
    raw::read(grant, path, offset, max)
}

/// Lists the files whose path begins with `under`, in order. If there are more than 100,000, only the last ones are listed.
pub fn list_entries(grant: &str, under: &str) -> Result<Vec<Entry>, FsError> {
    raw::list_entries(grant, under)
}

/// Deletes a file.
pub fn remove(grant: &str, path: &str) -> Result<(), FsError> {
    raw::remove(grant, path)
}

/// The retry delay after a disk error. It is long because an operator has to free space.
const RETRY_AFTER: Duration = Duration::from_mins(1);

impl FsError {
    /// Only errors that may clear by themselves become transient failures.
    pub(crate) fn to_failure(self) -> Failure {
        match self {
            Self::Denied => Failure::Permanent("a path that no grant covers".into()),
            Self::NotFound => Failure::Permanent("the file is not there".into()),
            Self::Exists => Failure::Permanent("the file is there already".into()),
            Self::TooLarge => Failure::Permanent("a read or a write is larger than the host hands over".into()),
            Self::NoSpace => Failure::transient("no space left for the file", RETRY_AFTER),
            Self::Io => Failure::transient("the disk fails", RETRY_AFTER),
        }
    }
}
