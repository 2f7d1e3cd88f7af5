//! Appends values to the newest value file. They are synced before a table points to them.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kuorum_base::warn;

use super::{FILE_BYTES, Pointer, ValueFile, sync_dir, synced};
use crate::storage::error::{StorageError, io_error};

/// A value is stored compressed if that saves at least its size divided by this.
const SAVING_DIVISOR: usize = 8;
/// After this many values in a row that did not compress, only one in so many is tried.
const TRIED_ONE_IN: u32 = 16;
/// The most slices of one write (IOV_MAX).
const SLICES_MAX: usize = 1_024;

/// A file is synced through the descriptor that wrote it, since one that is opened later may miss an I/O error.
type OpenFile = (Arc<ValueFile>, Arc<File>);

pub(in crate::storage) struct Appender {
    dir: PathBuf,
    /// The address after the last value.
    end: u64,
    newest: Option<OpenFile>,
    /// The files that were written since the last flush began. The write buffer bounds their number.
    unsynced: Vec<OpenFile>,
    /// Whether a file was created since then.
    has_new_name: bool,
    /// The number of values since the last one that was compressed.
    uncompressed: u32,
    /// Whether the last append has failed.
    is_failing: bool,
}

/// The files that a flush must sync.
pub(in crate::storage) struct UnsyncedFiles {
    dir: PathBuf,
    end: u64,
    files: Vec<OpenFile>,
    has_new_name: bool,
}

impl Appender {
    pub(super) fn new(dir: PathBuf, end: u64) -> Self {
        Self { dir, end, newest: None, unsynced: Vec::new(), has_new_name: false, uncompressed: 0, is_failing: false }
    }

    /// Appends all values or none. Calls `add_file` with a new file before anything is in it.
    pub(in crate::storage) fn append<'a>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
        add_file: &mut dyn FnMut(Arc<ValueFile>),
    ) -> Result<Vec<Pointer>, StorageError> {
        let appended = self.try_append(values, add_file);
        if let (false, Err(error)) = (std::mem::replace(&mut self.is_failing, appended.is_err()), &appended) {
            warn!("large values go to tables while their file can't be written", error = error.to_string());
        }
        appended
    }

    fn try_append<'a>(
        &mut self,
        values: impl Iterator<Item = &'a [u8]>,
        add_file: &mut dyn FnMut(Arc<ValueFile>),
    ) -> Result<Vec<Pointer>, StorageError> {
        let (file, opened) = match self.newest.clone().filter(|(file, _)| file.bytes() < FILE_BYTES) {
            Some(newest) => newest,
            None => self.create(add_file)?,
        };
        let (mut pointers, mut stored, mut bytes) = (Vec::new(), Vec::new(), 0);
        for value in values {
            let encoded = self.encode(value);
            let [stored_bytes, value_bytes] = [encoded.len(), value.len()]
                .map(|bytes| u32::try_from(bytes).expect("a request is smaller than 4 GiB"));
            pointers.push(Pointer { address: self.end + bytes, stored_bytes, value_bytes, crc: crc32c::crc32c(value) });
            bytes += u64::from(stored_bytes);
            stored.push(encoded);
        }
        write_all_at(&opened, &stored, file.bytes()).map_err(io_error(&file.path))?;
        file.bytes.fetch_add(bytes, Ordering::Release);
        self.end += bytes;
        if !self.unsynced.last().is_some_and(|(_, last)| Arc::ptr_eq(last, &opened)) {
            self.unsynced.push((file, opened));
        }
        Ok(pointers)
    }

    fn encode<'a>(&mut self, value: &'a [u8]) -> Cow<'a, [u8]> {
        let is_tried = self.uncompressed < TRIED_ONE_IN || self.uncompressed.is_multiple_of(TRIED_ONE_IN);
        let compressed = is_tried.then(|| lz4_flex::block::compress(value));
        let compressed = compressed.filter(|compressed| compressed.len() <= value.len() - value.len() / SAVING_DIVISOR);
        self.uncompressed = if compressed.is_some() { 0 } else { self.uncompressed.wrapping_add(1) };
        compressed.map_or(Cow::Borrowed(value), Cow::Owned)
    }

    fn create(&mut self, add_file: &mut dyn FnMut(Arc<ValueFile>)) -> Result<OpenFile, StorageError> {
        // Skips an address, so that not even an empty file shares its name with the next one.
        self.end += 1;
        self.seal();
        let file = Arc::new(ValueFile::appended(&self.dir, self.end, 0));
        let opened = Arc::new(File::create_new(&file.path).map_err(io_error(&file.path))?);
        self.has_new_name = true;
        add_file(Arc::clone(&file));
        Ok(self.newest.insert((file, opened)).clone())
    }

    /// Later values go to a new file.
    pub(in crate::storage) fn seal(&mut self) {
        self.newest = None;
    }

    pub(in crate::storage) fn take_unsynced(&mut self) -> UnsyncedFiles {
        let (files, has_new_name) = (std::mem::take(&mut self.unsynced), std::mem::take(&mut self.has_new_name));
        UnsyncedFiles { dir: self.dir.clone(), end: self.end, files, has_new_name }
    }
}

impl UnsyncedFiles {
    pub(in crate::storage) fn sync(self) -> Result<(), StorageError> {
        for (file, opened) in &self.files {
            let metadata = opened.sync_data().and_then(|()| opened.metadata()).map_err(io_error(&file.path))?;
            // The WAL still has these values, and must not be truncated.
            if metadata.nlink() == 0 {
                return Err(io_error(&file.path)(io::Error::other("the file was deleted while it was written")));
            }
        }
        if self.has_new_name {
            sync_dir(&self.dir)?;
        }
        if self.files.is_empty() { Ok(()) } else { synced::write(&self.dir, self.end) }
    }
}

/// Writes the values one after the other, without copying them together first.
fn write_all_at(file: &File, values: &[Cow<'_, [u8]>], mut offset: u64) -> io::Result<()> {
    let mut slices: Vec<_> = values.iter().map(|value| IoSlice::new(value)).collect();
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
