//! Appends values to the newest value file. They are synced before a table points to them.

use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kuorum_base::clock::throttle;
use kuorum_base::files::unsynced::WriteBehind;
use kuorum_base::warn;

use super::encoding::{Encoded, encode_all};
use super::file::{CHUNK_BYTES, RESTORED_NAME};
use super::{Layout, Pointer, ValueDir, ValueFile, sync_dir, synced};
use crate::storage::error::{StorageError, io_error};

/// The most slices of one write (IOV_MAX).
const SLICES_MAX: usize = 1_024;

/// A file is synced through the descriptor that wrote it, since one that is opened later may miss an I/O error.
type OpenFile = (Arc<ValueFile>, Arc<File>);

pub(in crate::storage) struct Appender {
    dir: Arc<ValueDir>,
    /// The address after the last value.
    end: u64,
    newest: Option<OpenFile>,
    /// The files that were written since the last flush began. The write buffer bounds their number.
    unsynced: Vec<OpenFile>,
    /// Whether a file was created since then.
    has_new_name: bool,
    /// Whether the last append has failed.
    is_failing: bool,
    /// The write-back of the newest file, while the store is being loaded.
    write_behind: WriteBehind,
}

/// The files that a flush must sync.
pub(in crate::storage) struct UnsyncedFiles {
    dir: Arc<ValueDir>,
    end: u64,
    files: Vec<OpenFile>,
    has_new_name: bool,
}

impl Appender {
    pub(super) fn new(dir: Arc<ValueDir>, end: u64) -> Self {
        let (unsynced, write_behind) = (Vec::new(), WriteBehind::default());
        Self { dir, end, newest: None, unsynced, has_new_name: false, is_failing: false, write_behind }
    }

    /// Appends all values or none. Calls `add_file` with a new file before anything is in it.
    pub(in crate::storage) fn append<'a>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
        add_file: &mut dyn FnMut(Arc<ValueFile>),
    ) -> Result<Vec<Pointer>, StorageError> {
        let appended = self.try_append(&encode_all(&Vec::from_iter(values)), add_file);
        if let (false, Err(error)) = (std::mem::replace(&mut self.is_failing, appended.is_err()), &appended) {
            warn!("large values go to tables while their file can't be written", error = error.to_string());
        }
        appended
    }

    /// Like [`Appender::append`], for a store that is being loaded. No flush syncs its files.
    pub(super) fn load(
        &mut self,
        values: &[Encoded<'_>],
        add_file: &mut dyn FnMut(Arc<ValueFile>),
    ) -> Result<Vec<Pointer>, StorageError> {
        let pointers = self.try_append(values, add_file)?;
        let (file, opened) = self.newest.as_ref().expect("values were appended");
        let bytes = values.iter().map(|value| value.stored.len() as u64).sum();
        // Only the verification of a backup loads a store beside a member that serves.
        match throttle::is_enabled() {
            true => self.write_behind.add(bytes, opened).map_err(io_error(&file.path))?,
            false => self.write_behind.start(bytes, opened),
        }
        if self.unsynced.len() > 1 {
            // That closes the sealed file. A large store has more of them than there are descriptors.
            self.take_unsynced().sync()?;
        }
        Ok(pointers)
    }

    fn try_append(
        &mut self,
        values: &[Encoded<'_>],
        add_file: &mut dyn FnMut(Arc<ValueFile>),
    ) -> Result<Vec<Pointer>, StorageError> {
        let (file, opened) =
            match self.newest.clone().filter(|(file, _)| file.bytes() < self.dir.file_bytes && !file.is_corrupt()) {
                Some(newest) => newest,
                None => self.create(add_file)?,
            };
        let (mut pointers, mut bytes) = (Vec::new(), 0);
        for &Encoded { ref stored, value_bytes, crc } in values {
            let stored_bytes = u32::try_from(stored.len()).expect("no value grows");
            pointers.push(Pointer { address: self.end + bytes, stored_bytes, value_bytes, crc });
            bytes += u64::from(stored_bytes);
        }
        assert_eq!(file.addresses().end, self.end, "{} does not end at the last address", file.path.display());
        write_all_at(&opened, values, file.bytes()).map_err(io_error(&file.path))?;
        file.bytes.fetch_add(bytes, Ordering::Release);
        self.end += bytes;
        if !self.unsynced.last().is_some_and(|(_, last)| Arc::ptr_eq(last, &opened)) {
            self.unsynced.push((file, opened));
        }
        Ok(pointers)
    }

    fn create(&mut self, add_file: &mut dyn FnMut(Arc<ValueFile>)) -> Result<OpenFile, StorageError> {
        // Skips an address, so that not even an empty file shares its name with the next one.
        self.end += 1;
        self.seal();
        let file = Arc::new(ValueFile::appended(&self.dir.path, self.end, 0));
        let opened = Arc::new(File::create_new(&file.path).map_err(io_error(&file.path))?);
        // Reads go on if another program deletes the file.
        self.dir.open.insert(Arc::clone(&file.path), Arc::clone(&opened));
        (self.has_new_name, self.write_behind) = (true, WriteBehind::default());
        add_file(Arc::clone(&file));
        Ok(self.newest.insert((file, opened)).clone())
    }

    /// Later values go to a new file.
    pub(in crate::storage) fn seal(&mut self) {
        self.newest = None;
    }

    pub(in crate::storage) fn take_unsynced(&mut self) -> UnsyncedFiles {
        let (files, has_new_name) = (std::mem::take(&mut self.unsynced), std::mem::take(&mut self.has_new_name));
        UnsyncedFiles { dir: Arc::clone(&self.dir), end: self.end, files, has_new_name }
    }
}

impl UnsyncedFiles {
    /// Makes the values durable. Only `NoSpace` may be retried: after a failed sync, the next one would succeed without
    /// the data.
    pub(in crate::storage) fn sync(&self) -> Result<(), StorageError> {
        for (file, opened) in &self.files {
            let metadata = opened.sync_data().and_then(|()| opened.metadata()).map_err(io_error(&file.path))?;
            if metadata.nlink() == 0 {
                self.restore(file, opened)?;
            }
        }
        if self.has_new_name { sync_dir(&self.dir.path) } else { Ok(()) }
    }

    /// Writes a file again that another program has deleted. The WAL is about to lose its copy of these values.
    fn restore(&self, file: &ValueFile, opened: &File) -> Result<(), StorageError> {
        warn!("a value file was deleted while it was written, and is restored", path = file.path.to_path_buf());
        // Later values go to a new file.
        file.set_corrupt();
        let (temporary, bytes) = (self.dir.path.join(RESTORED_NAME), file.bytes());
        let copy = || {
            self.dir.restore_dir()?;
            let (out, mut chunk) = (File::create(&temporary)?, vec![0; CHUNK_BYTES]);
            for offset in (0..bytes).step_by(CHUNK_BYTES) {
                chunk.truncate(usize::try_from(bytes - offset).unwrap_or(usize::MAX));
                opened.read_exact_at(&mut chunk, offset).and_then(|()| out.write_all_at(&chunk, offset))?;
            }
            out.sync_data().and_then(|()| fs::rename(&temporary, &file.path))
        };
        copy().map_err(|error| {
            // The next start removes it if this fails.
            fs::remove_file(&temporary).ok();
            io_error(&temporary)(error).or_no_space(&self.dir.path, bytes)
        })?;
        sync_dir(&self.dir.path)
    }

    /// Notes that no table up to this sequence number points to a later value. A failure only leaves garbage after a
    /// crash.
    pub(in crate::storage) fn write_end(&self, seqno: u64) {
        if self.dir.layout() != Layout::Inline
            && let Ok(written) = synced::write(&self.dir.path, self.end, seqno)
            && !self.files.is_empty()
        {
            written.sync_data().ok();
        }
    }
}

/// Writes the values one after the other, without copying them together first.
fn write_all_at(file: &File, values: &[Encoded<'_>], mut offset: u64) -> io::Result<()> {
    let mut slices: Vec<_> = values.iter().map(|value| IoSlice::new(&value.stored)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let written =
            rustix::io::retry_on_intr(|| rustix::io::pwritev(file, &rest[..rest.len().min(SLICES_MAX)], offset))?;
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
        offset += written as u64;
    }
    Ok(())
}
