//! Moves the bytes of one object from the source to the destination, and reads them back.

use std::collections::BTreeSet;

use kuorum_base::progress::Progress;

use super::place::Side;
use crate::content_check::ContentCheck;
use crate::target::{Download, ListedObject, ObjectMeta, find};

/// Bytes per call. The plugin interface allows no more.
const CHUNK_BYTES: usize = 1 << 20;
/// Smaller objects show no progress, which would fill the log of a continuous copy.
const PROGRESS_BYTES_MIN: u64 = 16 << 20;

/// Gets the name of each call to a target before it is made. Returns false to end the copy.
pub type OnCall<'a> = &'a dyn Fn(&'static str) -> bool;

pub(super) const READING: &str = "reading from the source";
pub(super) const READING_BACK: &str = "reading from the destination";
const WRITING: &str = "writing to the destination";

/// The reason why an object was not read or not copied.
pub(super) enum TransferError {
    Corrupt(String),
    Unreadable(String),
    /// The destination has not taken the object.
    Refused(String),
    Stopped,
}

pub(super) struct Transfer<'a> {
    pub(super) on_call: OnCall<'a>,
    /// The objects that the source has handed out, and of which the destination had no trace.
    pub(super) new: BTreeSet<String>,
}

impl Transfer<'_> {
    /// Reads and checks an object. Returns its SHA-256.
    pub(super) fn read(
        &self,
        side: &mut Side<'_>,
        object: &ListedObject,
        call: &'static str,
    ) -> Result<[u8; 32], TransferError> {
        self.announce(call)?;
        let check = ContentCheck::new(object, side.recorded_hash(&object.meta.id));
        let mut download = side.target().open(&object.meta.id).map_err(unreadable)?;
        self.pass(&mut *download, check, call, &mut |_| Ok(()))
    }

    /// Writes an object that the destination does not have whole. Returns its SHA-256. A corrupt one is not finished.
    pub(super) fn write(
        &mut self,
        source: &mut Side<'_>,
        destination: &mut Side<'_>,
        object: &ListedObject,
    ) -> Result<[u8; 32], TransferError> {
        let id = &object.meta.id;
        let is_new = find(&destination.objects, id).is_none();
        if !is_new {
            // A damaged copy may be the best that is left, so it makes way only for a sound one.
            self.read(source, object, READING)?;
            self.announce(WRITING)?;
            destination.target().remove(id).map_err(refused)?;
        }
        self.announce(READING)?;
        let check = ContentCheck::new(object, source.recorded_hash(id));
        let mut download = source.target().open(id).map_err(unreadable)?;
        self.new.extend(is_new.then(|| id.clone()));
        self.announce(WRITING)?;
        let meta = ObjectMeta { size_hint_bytes: object.bytes, ..object.meta.clone() };
        let mut upload = destination.target().begin(&meta).map_err(refused)?;
        let mut progress = (object.bytes >= PROGRESS_BYTES_MIN).then(|| Progress::new("copying", object.bytes));
        let passed = self.pass(&mut *download, check, READING, &mut |chunk| {
            self.announce(WRITING)?;
            progress.iter_mut().for_each(|progress| progress.add(chunk.len() as u64));
            upload.write(chunk).map_err(refused)
        });
        match passed.and_then(|hash| self.announce(WRITING).map(|()| hash)) {
            Ok(hash) => upload.finish(hash).map(|_| hash).map_err(refused),
            Err(error) => {
                upload.abort();
                Err(error)
            }
        }
    }

    pub(super) fn announce(&self, call: &'static str) -> Result<(), TransferError> {
        if (self.on_call)(call) { Ok(()) } else { Err(TransferError::Stopped) }
    }

    fn pass(
        &self,
        download: &mut dyn Download,
        mut check: ContentCheck<'_>,
        call: &'static str,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), TransferError>,
    ) -> Result<[u8; 32], TransferError> {
        loop {
            self.announce(call)?;
            let chunk = download.read(CHUNK_BYTES).map_err(unreadable)?;
            if chunk.is_empty() {
                return check.finish().map_err(|corruption| TransferError::Corrupt(corruption.to_string()));
            }
            check.add(&chunk).map_err(|corruption| TransferError::Corrupt(corruption.to_string()))?;
            sink(&chunk)?;
        }
    }
}

fn unreadable(error: impl ToString) -> TransferError {
    TransferError::Unreadable(error.to_string())
}

fn refused(error: impl ToString) -> TransferError {
    TransferError::Refused(error.to_string())
}
