//! Moves the bytes of one object from the source to the destination, and reads them back.

use std::collections::BTreeSet;
use std::fmt;

use kuorum_base::progress::Progress;

use super::place::Side;
use crate::content_check::{ContentCheck, Corruption};
use crate::target::{Download, ListedObject, ObjectMeta, TargetError, find};

/// Bytes per call. The plugin interface allows no more.
const CHUNK_BYTES: usize = 1 << 20;
/// Smaller objects show no progress, which would fill the log of a continuous copy.
const PROGRESS_BYTES_MIN: u64 = 16 << 20;

/// A callback that gets the name of each call to a target before it is made. It returns false to end the copy.
pub type OnCall<'a> = &'a dyn Fn(&'static str) -> bool;

// The names of the calls. The user sees them if a call hangs.
pub(super) const READING: &str = "reading from the source";
pub(super) const READING_BACK: &str = "reading from the destination";
pub(super) const DELETING: &str = "deleting at the destination";
const WRITING: &str = "writing to the destination";

/// The reason why an object was not read or not copied.
#[derive(Debug)]
pub(super) enum TransferError {
    /// The bytes that were read failed their check, for this reason.
    Corrupt(Corruption),
    /// The download failed.
    Unreadable(TargetError),
    /// The destination did not store the object.
    Refused(TargetError),
    /// The [`OnCall`] callback has ended the copy.
    Stopped,
}

/// The reads and writes of one run.
pub(super) struct Transfer<'a> {
    pub(super) on_call: OnCall<'a>,
    /// The ids of the objects that this run has opened in the source, and that the destination did not list at all.
    pub(super) new: BTreeSet<String>,
}

impl Transfer<'_> {
    /// Downloads and checks an object, and returns its SHA-256. `call` is the name of the calls to `side`.
    pub(super) fn read(
        &self,
        side: &mut Side<'_>,
        object: &ListedObject,
        call: &'static str,
    ) -> Result<[u8; 32], TransferError> {
        self.announce(call)?;
        let check = ContentCheck::new(object, side.recorded_hash(&object.meta.id));
        let mut download = side.target().open(&object.meta.id).map_err(TransferError::Unreadable)?;
        self.check_and_forward(&mut *download, check, call, &mut |_| Ok(()))
    }

    /// Copies an object of which the destination has no complete copy, and returns its SHA-256. If the original is
    /// corrupt, the upload is aborted.
    pub(super) fn write(
        &mut self,
        source: &mut Side<'_>,
        destination: &mut Side<'_>,
        object: &ListedObject,
    ) -> Result<[u8; 32], TransferError> {
        let id = &object.meta.id;
        let old_copy = find(&destination.objects, id);
        let is_new = old_copy.is_none();
        if let Some(old_copy) = old_copy {
            // A corrupt or incomplete copy may be the best that is left, so only an intact original replaces it.
            self.read(source, object, READING)?;
            self.announce(WRITING)?;
            assert!(!old_copy.is_complete, "the complete copy of {id} would be deleted, to be copied again");
            destination.target().remove(id).map_err(TransferError::Refused)?;
        }

        self.announce(READING)?;
        let check = ContentCheck::new(object, source.recorded_hash(id));
        let mut download = source.target().open(id).map_err(TransferError::Unreadable)?;
        if is_new {
            self.new.insert(id.clone());
        }

        self.announce(WRITING)?;
        let meta = ObjectMeta { size_hint_bytes: object.bytes, ..object.meta.clone() };
        let mut upload = destination.target().begin(&meta).map_err(TransferError::Refused)?;

        let shows_progress = object.bytes >= PROGRESS_BYTES_MIN;
        let mut progress = if shows_progress { Some(Progress::new("copying", object.bytes)) } else { None };
        let written = self.check_and_forward(&mut *download, check, READING, &mut |chunk| {
            self.announce(WRITING)?;
            if let Some(progress) = &mut progress {
                progress.add(chunk.len() as u64);
            }
            upload.write(chunk).map_err(TransferError::Refused)
        });
        let hash = match written {
            Ok(hash) => hash,
            Err(error) => {
                upload.abort();
                return Err(error);
            }
        };

        if let Err(stopped) = self.announce(WRITING) {
            upload.abort();
            return Err(stopped);
        }
        upload.finish(hash).map_err(TransferError::Refused)?;
        Ok(hash)
    }

    /// Passes the name of the next call to the [`OnCall`] callback. Fails if the copy is to stop.
    pub(super) fn announce(&self, call: &'static str) -> Result<(), TransferError> {
        if (self.on_call)(call) { Ok(()) } else { Err(TransferError::Stopped) }
    }

    /// Reads a download to its end, and gives each chunk to `check` and then to `sink`. Returns the SHA-256.
    fn check_and_forward(
        &self,
        download: &mut dyn Download,
        mut check: ContentCheck<'_>,
        call: &'static str,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), TransferError>,
    ) -> Result<[u8; 32], TransferError> {
        loop {
            self.announce(call)?;
            let chunk = download.read(CHUNK_BYTES).map_err(TransferError::Unreadable)?;
            if chunk.is_empty() {
                return check.finish().map_err(TransferError::Corrupt);
            }

            check.add(&chunk).map_err(TransferError::Corrupt)?;
            sink(&chunk)?;
        }
    }
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Corrupt(corruption) => write!(f, "{corruption}"),
            Self::Unreadable(error) | Self::Refused(error) => write!(f, "{error}"),
            Self::Stopped => f.write_str("the copy was interrupted"),
        }
    }
}
