//! Value files: large values are written once, and stay out of the trees' merges.
//!
//! Values are appended to one endless address space, compressed if that pays. The record in `kv` ends in a [`Pointer`]
//! instead of the value. An address never changes: garbage collection copies live values into a file that maps their
//! addresses to new offsets. So it never writes to a tree, and has nothing to replay after a crash.
//!
//! The record of an obsolete version may outlive its value. Nobody may follow its pointer.
//!
//! ```text
//! pointer  address u64, stored length u32, length u32, CRC-32C of the value u32
//!          (equal lengths: not compressed, else LZ4)
//! ```

mod appender;
mod choice;
mod collection;
mod copying;
mod corruption;
mod encoding;
mod file;
mod liveness;
mod overlap;
mod packed;
mod remains;
mod spares;
mod synced;

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes};
use kuorum_base::clock;
use kuorum_base::files::removal;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;
use rustix::fs::{Advice, fadvise};

pub(super) use self::appender::{Appender, UnsyncedFiles};
pub(crate) use self::choice::SupersededBytes;
pub use self::choice::Tolerance;
pub use self::collection::CollectionStats;
pub use self::corruption::{CorruptValue, ValueSource, differs_in_checksum};
pub(crate) use self::corruption::{KnownCorruption, VersionName};
pub(crate) use self::encoding::looks_random;
use self::file::LoadedFiles;
pub(super) use self::file::ValueFile;
pub(crate) use self::file::ValueFiles;
pub(crate) use self::packed::MovedAddresses;
#[cfg(feature = "fuzz")]
pub use self::packed::fuzz;
pub(crate) use self::remains::{ValueRead, ValueRemains};
pub(crate) use self::spares::{SPARE_BYTES_MAX, SpareValue, SpareValues};
use super::error::{StorageError, corrupt_file, io_error, retry_read};
use super::limits::StorageLimits;
use super::sync_dir;

/// The directory below the store's.
pub(super) const VALUES_DIR: &str = "values";
/// The smallest large value. A block of a table holds at most two of them, so reading them one by one costs little
/// more.
pub const LARGE_BYTES: usize = 2 << 10;
/// The smallest medium value. For a smaller one, a pointer and a read of its own cost more than its merges.
pub const MEDIUM_BYTES: usize = 768;
/// The flag in the first byte of a record that ends in a pointer.
const HAS_POINTER: u8 = 0x80;
/// The marker files of [`Layout::Converting`] and [`Layout::Converted`].
const CONVERTING: &str = "converting";
const CONVERTED: &str = "converted";

pub(crate) const NOT_LOADED: StorageError =
    StorageError::CorruptRecord { what: "a received version points to a value that has not arrived" };

/// Where a store has its large values. It only moves forward. Earlier releases can read only the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Layout {
    /// All are in the trees.
    Inline,
    /// New ones go to value files.
    Apart,
    /// Older ones are being moved, and the trees still have their copies.
    Converting,
    Converted,
}

/// The smallest new values that go to value files. Values that are stored already stay where they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueThreshold {
    /// [`LARGE_BYTES`].
    Large,
    /// [`MEDIUM_BYTES`], for values that look random. Others compress far better in a block with their neighbours.
    Medium,
}

/// The place of a value. Pointers sort by address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Pointer {
    address: u64,
    stored_bytes: u32,
    pub(crate) value_bytes: u32,
    pub(crate) crc: u32,
}

/// The addresses of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ValueSpan {
    pub(crate) address: u64,
    pub(crate) bytes: u32,
}

pub(super) struct ValueDir {
    path: PathBuf,
    /// The size at which a file is sealed.
    file_bytes: u64,
    // A lock for a value that changes three times at most.
    layout: RwLock<Layout>,
    /// The bytes of the [`ValueThreshold`].
    pub(super) threshold_bytes: AtomicUsize,
    /// The bytes of the files that a conversion may have copied from the trees. After a restart, that is all of them.
    pub(super) copied_bytes: AtomicU64,
    /// Open files, by their paths.
    open: Cache<Arc<Path>, Arc<File>>,
    /// The number of the last copy that garbage collection has made.
    generation: AtomicU64,
    /// Replaced files, until no view has them. A view ends on any thread, which must not wait for the deletion.
    // A lock, since garbage collection adds files and the merge thread deletes them.
    retired: Mutex<Vec<Arc<ValueFile>>>,
    pub(super) corruption: KnownCorruption,
    /// Whether the start has found files with the same addresses.
    pub(super) has_overlaps: bool,
    /// Whether the last scan has found a file for each live value. False before the first scan.
    pub(super) has_all_values: AtomicBool,
    saw_corruption: Arc<AtomicBool>,
}

/// Reads the values of one view. It outlives the view, and keeps their files.
pub(crate) struct ValueReader(Option<(Arc<ValueDir>, ValueFiles)>);

pub fn is_large(value: &[u8]) -> bool {
    value.len() >= LARGE_BYTES
}

pub(crate) fn has_pointer(record: &[u8]) -> bool {
    record.first().is_some_and(|flags| flags & HAS_POINTER != 0)
}

impl ValueSpan {
    pub(crate) fn end(self) -> u64 {
        self.address + u64::from(self.bytes)
    }
}

impl Pointer {
    pub(crate) const BYTES: usize = 20;

    /// The pointer of a record of `kv`, if it has one.
    pub(crate) fn of(record: &[u8]) -> Option<Self> {
        record.last_chunk().filter(|_| has_pointer(record)).map(Self::decode)
    }

    pub(crate) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let mut rest = &bytes[..];
        Self { address: rest.get_u64(), stored_bytes: rest.get_u32(), value_bytes: rest.get_u32(), crc: rest.get_u32() }
    }

    fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let mut rest = &mut bytes[..];
        rest.put_u64(self.address);
        [self.stored_bytes, self.value_bytes, self.crc].into_iter().for_each(|number| rest.put_u32(number));
        bytes
    }

    pub(crate) fn span(self) -> ValueSpan {
        ValueSpan { address: self.address, bytes: self.stored_bytes }
    }

    /// Whether this value comes right after another, in its file or at the start of the next.
    pub(crate) fn follows(self, other: Self) -> bool {
        matches!(self.address.checked_sub(other.address + u64::from(other.stored_bytes)), Some(0 | 1))
    }

    pub(crate) fn to_record(self, head: &[u8]) -> Vec<u8> {
        let mut record = [head, &self.encode()].concat();
        record[0] |= HAS_POINTER;
        record
    }

    /// The part of a record before its pointer, as it would be before the value.
    pub(crate) fn head_of(record: &[u8]) -> Vec<u8> {
        assert!(has_pointer(record), "the record has its value inline");
        let mut head = record[..record.len() - Self::BYTES].to_vec();
        head[0] &= !HAS_POINTER;
        head
    }
}

#[derive(Clone, Copy)]
pub(super) struct ValueDirOptions {
    pub(super) limits: StorageLimits,
    /// Value files that may be open at a time.
    pub(super) files_max: usize,
}

impl ValueDir {
    /// Opens the value files of a store, which may have none. Deletes the values that a crash has left behind. `seqno`
    /// is the highest sequence number in `kv`.
    pub(super) fn open(
        store: &Path,
        seqno: u64,
        ValueDirOptions { limits, files_max }: ValueDirOptions,
        saw_corruption: Arc<AtomicBool>,
    ) -> Result<(Arc<Self>, ValueFiles, Appender), StorageError> {
        let path = store.join(VALUES_DIR);
        let exists = |name: &str| fs::exists(path.join(name)).map_err(io_error(&path));
        let layout = match (exists(CONVERTED)?, exists(CONVERTING)?, exists(".")?) {
            (true, ..) => Layout::Converted,
            (_, true, _) => Layout::Converting,
            (.., true) => Layout::Apart,
            (false, false, false) => Layout::Inline,
        };
        let mut loaded = LoadedFiles::default();
        if layout != Layout::Inline {
            // The last process may have ended before it synced a name. Files are deleted on the strength of such names.
            sync_dir(&path).and_then(|()| sync_dir(store))?;
            loaded = ValueFiles::load(&path, seqno)?;
        }
        let LoadedFiles { files, generation, end, has_overlaps } = loaded;
        let dir = Arc::new(Self {
            path,
            file_bytes: limits.value_file_bytes,
            layout: RwLock::new(layout),
            threshold_bytes: AtomicUsize::new(LARGE_BYTES),
            copied_bytes: AtomicU64::new(if layout == Layout::Converting { files.bytes() } else { 0 }),
            open: Cache::new(files_max),
            // The time keeps the name of a lost copy from being used again. Somebody may put that file back.
            generation: AtomicU64::new(generation.max(clock::unix_ms())),
            retired: Mutex::default(),
            corruption: KnownCorruption::new(limits.corrupt_values_max, SpareValues::of(store)),
            has_overlaps,
            has_all_values: AtomicBool::new(false),
            saw_corruption,
        });
        Ok((Arc::clone(&dir), files, Appender::new(dir, end)))
    }

    pub(super) fn layout(&self) -> Layout {
        *self.layout.read()
    }

    /// Durable on return.
    pub(super) fn set_layout(&self, layout: Layout) -> Result<(), StorageError> {
        assert!(layout > self.layout(), "the layout {:?} is set to {layout:?}", self.layout());
        if self.layout() == Layout::Inline {
            fs::create_dir_all(&self.path).map_err(io_error(&self.path))?;
            synced::write(&self.path, 0, 0)?;
            self.path.parent().map_or(Ok(()), sync_dir)?;
        }
        let marker = match layout {
            Layout::Converting => Some(CONVERTING),
            Layout::Converted => Some(CONVERTED),
            Layout::Inline | Layout::Apart => None,
        };
        if let Some(marker) = marker {
            File::create(self.path.join(marker)).and_then(|file| file.sync_all()).map_err(io_error(&self.path))?;
            sync_dir(&self.path)?;
        }
        if layout == Layout::Converted {
            // The other marker counts for nothing now.
            fs::remove_file(self.path.join(CONVERTING)).ok();
        }
        *self.layout.write() = layout;
        Ok(())
    }

    /// Deletes the replaced files that no view has.
    pub(super) fn delete_retired(&self) {
        let unused: Vec<_> = self.retired.lock().extract_if(.., |file| Arc::strong_count(file) == 1).collect();
        for file in unused {
            self.open.remove(&file.path);
            let opened = File::options().write(true).open(&file.path);
            // After a failure, the next start deletes the file or finds it to be garbage.
            if let (Ok(opened), Ok(())) = (opened, fs::remove_file(&file.path)) {
                removal::free_in_background(Arc::new(opened));
            }
        }
    }

    /// Fills `out` from an offset of a file.
    fn read_at(&self, file: &ValueFile, out: &mut [u8], offset: u64) -> Result<(), StorageError> {
        retry_read(&file.path, offset, || self.opened(file)?.read_exact_at(out, offset))
    }

    fn opened(&self, file: &ValueFile) -> io::Result<Arc<File>> {
        self.open.get_or_insert_with(&file.path, || File::open(&file.path).map(Arc::new))
    }

    /// Whether the next start would find this file as it is known here.
    fn is_intact(&self, file: &ValueFile) -> bool {
        let Ok(named) = fs::metadata(&file.path) else { return false };
        let opened = self.open.peek(&file.path).and_then(|opened| opened.metadata().ok());
        if opened.is_some_and(|opened| opened.ino() != named.ino()) {
            // Another program has replaced the file.
            self.open.remove(&file.path);
        }
        file.is_index_intact()
    }

    /// Returns `prefix`, followed by the verified value.
    fn read(&self, files: &ValueFiles, pointer: Pointer, prefix: &[u8]) -> Result<Vec<u8>, StorageError> {
        let (file, offset) = files.locate(pointer).ok_or_else(|| self.missing(pointer))?;
        self.read_value(file, offset, pointer, prefix)
    }

    fn read_value(
        &self,
        file: &ValueFile,
        offset: u64,
        pointer: Pointer,
        prefix: &[u8],
    ) -> Result<Vec<u8>, StorageError> {
        let mut out = vec![0; prefix.len() + pointer.value_bytes as usize];
        let (head, value) = out.split_at_mut(prefix.len());
        head.copy_from_slice(prefix);
        let is_whole = if pointer.stored_bytes == pointer.value_bytes {
            self.read_at(file, value, offset)?;
            true
        } else {
            let mut compressed = vec![0; pointer.stored_bytes as usize];
            self.read_at(file, &mut compressed, offset)?;
            lz4_flex::block::decompress_into(&compressed, value).is_ok_and(|bytes| bytes == value.len())
        };
        let is_intact = is_whole && crc32c::crc32c(value) == pointer.crc;
        if is_intact { Ok(out) } else { Err(corrupt_file(&file.path, offset, "checksum mismatch")) }
    }

    /// The bytes in the file, unverified.
    fn read_stored(&self, files: &ValueFiles, pointer: Pointer) -> Option<Bytes> {
        let ((file, offset), mut stored) = (files.locate(pointer)?, vec![0; pointer.stored_bytes as usize]);
        self.open.peek(&file.path)?.read_exact_at(&mut stored, offset).ok().map(|()| stored.into())
    }

    /// Creates the directory again if another program has deleted it. Its open files can then be written anew.
    fn restore_dir(&self) -> io::Result<()> {
        match fs::create_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| self.path.parent().map_or(Ok(()), |store| File::open(store)?.sync_all())),
        }
    }

    fn missing(&self, pointer: Pointer) -> StorageError {
        StorageError::MissingValue { path: self.path.clone(), address: pointer.address }
    }
}

impl ValueReader {
    /// The reader for records that have no pointers.
    pub(crate) fn without_files() -> Self {
        Self(None)
    }

    pub(super) fn new(dir: &Arc<ValueDir>, files: &ValueFiles) -> Self {
        Self(Some((Arc::clone(dir), files.clone())))
    }

    /// A record of `kv` with its value in place of its pointer. Other records stay as they are.
    ///
    /// # Errors
    /// `CorruptValue` if neither a file nor the [`ValueSource`] has the value. An obsolete version may fail so too.
    pub(crate) fn inline(&self, name: VersionName<'_>, record: Bytes) -> Result<Bytes, StorageError> {
        let Some(pointer) = Pointer::of(&record) else { return Ok(record) };
        self.read_or_fetch(name, pointer, &Pointer::head_of(&record))
    }

    /// Fails like [`ValueReader::inline`].
    pub(crate) fn value(&self, name: VersionName<'_>, pointer: Pointer) -> Result<Bytes, StorageError> {
        self.read_or_fetch(name, pointer, &[])
    }

    /// Like [`ValueReader::value`], without the source.
    pub(crate) fn own_value(&self, name: VersionName<'_>, pointer: Pointer) -> Result<Bytes, StorageError> {
        self.read_or_note(name, pointer, &[])
    }

    /// Verifies one value, and returns its size on disk. Corruption is not noted.
    pub(crate) fn check(&self, pointer: Pointer) -> Result<usize, StorageError> {
        let (dir, files) = self.parts()?;
        dir.read(files, pointer, &[]).map(|_| pointer.stored_bytes as usize)
    }

    /// Has the OS begin to read a value. A failure is left to the read.
    pub(crate) fn prefetch(&self, pointer: Pointer) {
        let Some(((dir, _), (file, offset))) =
            self.0.as_ref().and_then(|parts| Some((parts, parts.1.locate(pointer)?)))
        else {
            return;
        };
        if let Ok(opened) = dir.opened(file) {
            fadvise(&opened, offset, NonZeroU64::new(pointer.stored_bytes.into()), Advice::WillNeed).ok();
        }
    }

    pub(crate) fn is_known_corrupt(&self, pointer: Pointer) -> bool {
        self.0.as_ref().is_some_and(|(dir, _)| dir.corruption.has(pointer))
    }

    pub(crate) fn has_files(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, files)| !files.is_empty())
    }

    /// Whether it keeps files that a garbage collection has replaced.
    pub(crate) fn keeps_replaced_files(&self) -> bool {
        let Some((dir, files)) = &self.0 else { return false };
        dir.retired.lock().iter().any(|retired| files.0.iter().any(|file| Arc::ptr_eq(file, retired)))
    }

    /// Verifies the names and the indexes of the files. The next garbage collection replaces those that fail.
    pub(crate) fn are_files_intact(&self) -> bool {
        let Some((dir, files)) = &self.0 else { return true };
        for file in files.0.iter().filter(|file| !dir.is_intact(file)) {
            file.set_corrupt();
        }
        !files.0.iter().any(|file| file.is_corrupt())
    }

    /// Whether another program has deleted a file that is still open, or is not known to be corrupt.
    pub(crate) fn has_deleted_files(&self) -> bool {
        let Some((dir, files)) = &self.0 else { return false };
        let mut deleted = files.0.iter().filter(|file| matches!(file.path.try_exists(), Ok(false)));
        deleted.any(|file| !file.is_corrupt() || dir.open.peek(&file.path).is_some())
    }

    /// Whether a file was cut that no earlier call has found.
    pub(crate) fn take_cut_files(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, files)| files.0.iter().filter(|file| file.take_cut()).count() > 0)
    }

    /// Later reads open corrupt files by their names.
    pub(crate) fn close_corrupt_files(&self) {
        let Some((dir, files)) = &self.0 else { return };
        files.0.iter().filter(|file| file.is_corrupt()).for_each(|file| drop(dir.open.remove(&file.path)));
    }

    fn read_or_fetch(&self, name: VersionName<'_>, pointer: Pointer, prefix: &[u8]) -> Result<Bytes, StorageError> {
        self.read_or_note(name, pointer, prefix).or_else(|error| {
            let StorageError::CorruptValue(corrupt) = &error else { return Err(error) };
            let value = self.parts()?.0.corruption.fetch(corrupt).ok_or(error)?;
            Ok([prefix, &value].concat().into())
        })
    }

    fn read_or_note(&self, name: VersionName<'_>, pointer: Pointer, prefix: &[u8]) -> Result<Bytes, StorageError> {
        let (dir, files) = self.parts()?;
        dir.read(files, pointer, prefix).map(Bytes::from).map_err(|cause| {
            if !cause.is_corruption() {
                return cause;
            }
            let corrupt =
                CorruptValue { stored: dir.read_stored(files, pointer), ..CorruptValue::new(name, pointer, &cause) };
            dir.saw_corruption.fetch_or(dir.corruption.note(&corrupt), Ordering::Relaxed);
            StorageError::CorruptValue(corrupt.into())
        })
    }

    fn parts(&self) -> Result<&(Arc<ValueDir>, ValueFiles), StorageError> {
        self.0.as_ref().ok_or(StorageError::CorruptRecord { what: "a version has a pointer" })
    }
}
