//! A segment of the open WAL. It notices that another program has cut it, and can be written again after a deletion.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{RwLock, RwLockReadGuard};

use super::segment::{ScanResult, SegmentName, SegmentScanner, read};
use super::{Disk, DiskFile, LogError};

/// The name of a deleted segment until its copy is synced.
pub(super) const RESTORED_NAME: &str = "restored.tmp";
const COPIED_BYTES: usize = 1 << 20;

pub(super) struct SegmentFile {
    pub(super) name: SegmentName,
    // A lock, since a copy replaces a deleted file, and no write may go to the old one meanwhile.
    file: RwLock<Arc<dyn DiskFile>>,
    /// See [`DiskFile::id`].
    id: AtomicU64,
    /// The offset after the last record.
    end: AtomicU64,
    /// The size that the file is known to have, with its preallocated space.
    known_bytes: AtomicU64,
    /// The offset from which records were found to be lost.
    lost_at: OnceLock<u64>,
}

impl SegmentFile {
    pub(super) fn new(name: SegmentName, file: Arc<dyn DiskFile>, end: u64) -> Arc<Self> {
        // The next read or write of such a file reports the error.
        let known_bytes = file.size().unwrap_or(0).into();
        let id = file.id().into();
        Arc::new(Self { name, file: RwLock::new(file), id, end: end.into(), known_bytes, lost_at: OnceLock::new() })
    }

    /// The file, for one call of the writer.
    pub(super) fn locked(&self) -> RwLockReadGuard<'_, Arc<dyn DiskFile>> {
        self.file.read()
    }

    /// The file, for a reader. It stays readable after a release.
    pub(super) fn shared(&self) -> Arc<dyn DiskFile> {
        Arc::clone(&self.file.read())
    }

    pub(super) fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Writes records after the last one. A failed call may have written any part of them.
    pub(super) fn append(&self, records: &[u8]) -> io::Result<()> {
        let file = self.locked();
        file.write_at(records, self.end())?;
        self.end.fetch_add(records.len() as u64, Ordering::Release);
        Ok(())
    }

    /// Frees everything after the last record.
    pub(super) fn truncate_to_end(&self) -> io::Result<()> {
        self.known_bytes.store(self.end(), Ordering::Release);
        self.locked().truncate(self.end())
    }

    /// Checks the size of the file, and reads its records if it has shrunk. A later append may have hidden a cut behind
    /// zeros.
    pub(super) fn check_length(&self) -> Result<(), LogError> {
        let (name, end) = (self.name.to_string(), self.end());
        let mut scanner = SegmentScanner::new(self.shared(), name.clone(), None)?;
        if self.lost_at.get().is_none() && scanner.size < self.known_bytes.load(Ordering::Acquire).max(end) {
            while scanner.offset < end {
                let ScanResult::Record(layout) = scanner.peek()? else {
                    self.lost_at.get_or_init(|| scanner.offset);
                    break;
                };
                scanner.advance(&layout);
            }
            self.known_bytes.fetch_min(scanner.size, Ordering::Release);
        }
        let Some(&offset) = self.lost_at.get() else { return Ok(()) };
        let evidence = "it was intact when it was written".to_owned();
        Err(LogError::Corrupt { file: name, offset, damage: "another program has truncated it", evidence })
    }

    /// Writes the file again under its name, durably. Appends wait for that.
    pub(super) fn restore(&self, disk: &dyn Disk) -> Result<(), LogError> {
        let (name, mut file) = (self.name.to_string(), self.file.write());
        let failed = |source| LogError::io("restore after its deletion", &name, 0, source);
        let copy = disk.create(RESTORED_NAME).map_err(failed)?;
        let copied = self.copy(&**file, &*copy).and_then(|()| disk.rename(RESTORED_NAME, &name).map_err(failed));
        if copied.is_err() {
            // Frees the space. If that fails too, the next attempt overwrites the file.
            disk.remove(RESTORED_NAME).ok();
            return copied;
        }
        self.id.store(copy.id(), Ordering::Relaxed);
        *file = copy;
        disk.sync_dir().map_err(failed)
    }

    fn copy(&self, from: &dyn DiskFile, to: &dyn DiskFile) -> Result<(), LogError> {
        let (name, end) = (self.name.to_string(), self.end());
        let failed = |source| LogError::io("restore after its deletion", &name, 0, source);
        to.preallocate(self.known_bytes.load(Ordering::Acquire).max(end)).map_err(failed)?;
        let mut chunk = vec![0; COPIED_BYTES];
        for offset in (0..end).step_by(COPIED_BYTES) {
            chunk.truncate(usize::try_from(end - offset).unwrap_or(usize::MAX));
            let count = read(from, &name, &mut chunk, offset)?;
            if count < chunk.len() {
                self.lost_at.get_or_init(|| offset + count as u64);
            }
            to.write_at(&chunk[..count], offset).map_err(failed)?;
        }
        to.sync().map(drop).map_err(failed)
    }
}
