//! The two kinds of value files, and the set of those in use.
//!
//! ```text
//! 00000000000067108864   appended values. The name is the first address, and the file has nothing else.
//! copy-17                the live values of neighbouring files, and then:
//!                        extents (address u64, offset u32, length u32), first and end address u64, extents u32,
//!                        CRC-32C u32
//! ```
//!
//! Numbers are big-endian. The checksum covers the extents and the numbers after them. A copy replaces all older files
//! that begin within its addresses, if it has their live values (see [`super::overlap`]).
//!
//! A copy with a corrupt index replaces nothing. Its plausible extents are used all the same, since each value has a
//! checksum.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::{Buf as _, BufMut as _};
use kuorum_base::files::is_unreadable;
use kuorum_base::warn;
use parking_lot::Mutex;

use super::liveness::Liveness;
use super::overlap::{self, Candidate};
use super::{Pointer, synced};
use crate::storage::error::{StorageError, io_error};

/// No store writes this many bytes in its life. A higher address in a corrupt index is wrong.
const ADDRESS_MAX: u64 = 1 << 60;
const ADDRESS_DIGITS: usize = 20;
const COPY_PREFIX: &str = "copy-";
/// The name of a copy until it is synced.
pub(super) const TEMPORARY_NAME: &str = "copy.new";
/// The same for a file that is written again after its deletion.
pub(super) const RESTORED_NAME: &str = "restored.new";
/// The bytes of a copy that are written and synced at a time. WAL syncs may wait for that.
pub(super) const CHUNK_BYTES: usize = 2 << 20;
const EXTENT_BYTES: usize = 16;
const TRAILER_BYTES: usize = 24;

pub(in crate::storage) struct ValueFile {
    pub(super) path: Arc<Path>,
    /// The first address.
    pub(super) start: u64,
    /// The size. It grows until the file is sealed.
    pub(super) bytes: AtomicU64,
    /// `None` for appended values.
    pub(super) copy: Option<CopyIndex>,
    // A lock, since views share the file. Only the thread that compacts or collects takes it.
    pub(super) liveness: Mutex<Liveness>,
    /// The bytes that a defragmentation would free, as far as they are known.
    pub(super) garbage_bytes: AtomicU64,
    /// Whether it has lost its name or its index.
    is_corrupt: AtomicBool,
    /// Whether it was found to be shorter than it was written.
    was_cut: AtomicBool,
}

pub(super) struct CopyIndex {
    pub(super) generation: u64,
    /// The address after those of the replaced files.
    pub(super) end: u64,
    pub(super) extents: Box<[Extent]>,
}

/// Values with consecutive addresses, at consecutive offsets of a file.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) address: u64,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

/// Files with disjoint addresses, in their order. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ValueFiles(pub(super) Arc<[Arc<ValueFile>]>);

/// The files that a start finds in the directory.
#[derive(Default)]
pub(super) struct LoadedFiles {
    pub(super) files: ValueFiles,
    /// The highest generation of a copy.
    pub(super) generation: u64,
    /// The address after all that were ever used.
    pub(super) end: u64,
    /// Whether files with the same addresses are there. `files` may then be the wrong ones.
    pub(super) has_overlaps: bool,
}

impl ValueFile {
    pub(super) fn appended(dir: &Path, start: u64, bytes: u64) -> Self {
        Self::new(dir.join(format!("{start:0ADDRESS_DIGITS$}")).into(), start, bytes, None)
    }

    pub(super) fn copied(dir: &Path, start: u64, bytes: u64, copy: CopyIndex) -> Self {
        Self::new(dir.join(format!("{COPY_PREFIX}{}", copy.generation)).into(), start, bytes, Some(copy))
    }

    fn new(path: Arc<Path>, start: u64, bytes: u64, copy: Option<CopyIndex>) -> Self {
        Self {
            path,
            start,
            bytes: bytes.into(),
            copy,
            liveness: Mutex::default(),
            garbage_bytes: 0.into(),
            is_corrupt: false.into(),
            was_cut: false.into(),
        }
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    pub(super) fn set_corrupt(&self) {
        if !self.is_corrupt.swap(true, Ordering::Relaxed) {
            warn!(
                "a value file is missing, or its index is corrupt; it will be replaced",
                path = self.path.to_path_buf()
            );
        }
    }

    /// Whether another program has cut the file. Returns true once.
    pub(super) fn take_cut(&self) -> bool {
        let written = self.bytes();
        fs::metadata(&self.path).is_ok_and(|found| found.len() < written) && !self.was_cut.swap(true, Ordering::Relaxed)
    }

    /// Whether it is a copy of whose index nothing could be used.
    pub(super) fn is_unread_copy(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.extents.is_empty())
    }

    pub(super) fn load_again(&self) -> Option<Self> {
        Self::load(self.path.parent()?, self.path.file_name()?.to_str()?).ok()?
    }

    /// Reads the index of a copy again.
    pub(super) fn is_index_intact(&self) -> bool {
        let read = |path: &Path| File::open(path).and_then(|file| StoredIndex::read(&file));
        self.copy.is_none() || read(&self.path).map_or_else(|error| !is_corruption(&error), |index| index.is_intact)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    pub(super) fn addresses(&self) -> Range<u64> {
        self.start..self.copy.as_ref().map_or(self.start + self.bytes(), |copy| copy.end)
    }

    /// The bytes of values, live or not.
    pub(super) fn value_bytes(&self) -> u64 {
        let index_bytes = self.copy.as_ref().map_or(0, |copy| copy.extents.len() * EXTENT_BYTES + TRAILER_BYTES);
        self.bytes().saturating_sub(index_bytes as u64)
    }

    /// 0 for appended values.
    pub(super) fn generation(&self) -> u64 {
        self.copy.as_ref().map_or(0, |copy| copy.generation)
    }

    /// The offset of a value, if this file has all of it.
    pub(super) fn offset_of(&self, pointer: Pointer) -> Option<u64> {
        let (address, offset, bytes) = match &self.copy {
            None => (self.start, 0, self.bytes()),
            Some(CopyIndex { extents, .. }) => {
                let extent =
                    extents[extents.partition_point(|extent| extent.address <= pointer.address).checked_sub(1)?];
                (extent.address, extent.offset.into(), extent.bytes.into())
            }
        };
        let within = pointer.address.checked_sub(address)?;
        (within.checked_add(pointer.stored_bytes.into())? <= bytes).then(|| offset + within)
    }

    /// Cuts off the appended values from this address on. Deletes a file that has no others.
    pub(super) fn cut(self, end: u64) -> Result<Option<Self>, StorageError> {
        if self.copy.is_some() || self.addresses().end <= end {
            return Ok(Some(self));
        }
        if self.start >= end {
            return fs::remove_file(&self.path).map(|()| None).map_err(io_error(&self.path));
        }
        self.bytes.store(end - self.start, Ordering::Release);
        let opened = File::options().write(true).open(&self.path);
        opened
            .and_then(|file| file.set_len(self.bytes()).and_then(|()| file.sync_data()))
            .map_err(io_error(&self.path))?;
        Ok(Some(self))
    }

    /// Loads the file of this name. `None` if no value file has such a name.
    pub(super) fn load(dir: &Path, name: &str) -> Result<Option<Self>, StorageError> {
        let path = dir.join(name);
        if let Some(start) = name.parse().ok().filter(|_| name.len() == ADDRESS_DIGITS) {
            return Ok(Some(Self::appended(dir, start, fs::metadata(&path).map_err(io_error(&path))?.len())));
        }
        let Some(generation) = name.strip_prefix(COPY_PREFIX).and_then(|number| number.parse().ok()) else {
            return Ok(None);
        };
        let bytes = fs::metadata(&path).map_err(io_error(&path))?.len();
        let index = match File::open(&path).and_then(|file| StoredIndex::read(&file)) {
            Err(error) if is_corruption(&error) => StoredIndex::default(),
            read => read.map_err(io_error(&path))?,
        };
        let StoredIndex { start, end, extents, is_intact } = index;
        let file = Self::copied(dir, start, bytes, CopyIndex { generation, end, extents: extents.into() });
        if !is_intact {
            file.set_corrupt();
        }
        Ok(Some(file))
    }

    /// Keeps those extents of a corrupt index that lie in the file, and in the same gap between other files as most of
    /// them.
    fn with_plausible_extents(mut self, others: &[Arc<ValueFile>]) -> Self {
        let (value_bytes, copy) = (self.value_bytes(), self.copy.as_mut().expect("only a copy has an index"));
        let mut extents = std::mem::take(&mut copy.extents).into_vec();
        extents.sort_by_key(|extent| extent.address);
        let middle = extents.get(extents.len() / 2).map_or(0, |extent| extent.address);
        let below = others.iter().filter(|other| other.start <= middle).map(|other| other.addresses().end).max();
        let above = others.iter().map(|other| other.start).filter(|start| *start > middle).min();
        let (low, high) = (below.unwrap_or(0), above.unwrap_or(ADDRESS_MAX));
        extents
            .retain(|extent| low <= extent.address && extent.end() <= high && u64::from(extent.offset) < value_bytes);
        self.start = extents.first().map_or(0, |extent| extent.address);
        copy.end = extents.iter().map(Extent::end).max().unwrap_or(0);
        copy.extents = extents.into();
        self
    }
}

impl Extent {
    pub(super) fn end(&self) -> u64 {
        self.address.saturating_add(self.bytes.into())
    }
}

/// The end of a copy, as it was read.
#[derive(Default)]
struct StoredIndex {
    start: u64,
    end: u64,
    extents: Vec<Extent>,
    is_intact: bool,
}

impl StoredIndex {
    fn read(file: &File) -> io::Result<Self> {
        let bytes = file.metadata()?.len();
        let read_end = |count: usize| {
            let offset = bytes.checked_sub(count as u64).ok_or(ErrorKind::InvalidData)?;
            let mut end = vec![0; count];
            file.read_exact_at(&mut end, offset).map(|()| end)
        };
        let extent =
            |mut rest: &[u8]| Extent { address: rest.get_u64(), offset: rest.get_u32(), bytes: rest.get_u32() };
        let tail = read_end(EXTENT_BYTES + TRAILER_BYTES)?;
        let (last, mut rest) = (extent(&tail), &tail[EXTENT_BYTES..]);
        let (start, end, count, crc) = (rest.get_u64(), rest.get_u64(), rest.get_u32() as usize, rest.get_u32());
        let read = |count: usize| {
            let index = read_end(count * EXTENT_BYTES + TRAILER_BYTES)?;
            let is_intact = crc32c::crc32c(&index[..index.len() - size_of_val(&crc)]) == crc;
            io::Result::Ok(Self {
                start,
                end,
                extents: index.chunks(EXTENT_BYTES).take(count).map(extent).collect(),
                is_intact,
            })
        };
        // The values end where the extents begin. That gives their number too, should the stored one be wrong.
        let index_bytes = bytes.saturating_sub(u64::from(last.offset) + u64::from(last.bytes) + TRAILER_BYTES as u64);
        let counted = usize::try_from(index_bytes).map_or(count, |bytes| bytes / EXTENT_BYTES);
        let begins_right =
            |index: &Self| index.is_intact || index.extents.first().is_some_and(|first| first.offset == 0);
        match read(count) {
            Ok(index) if begins_right(&index) || counted == count => Ok(index),
            Err(error) if !is_corruption(&error) => Err(error),
            Ok(_) | Err(_) => read(counted).map(|index| Self { is_intact: false, ..index }),
        }
    }
}

/// Whether a read failed for a fault of the file, and not for one of this process, such as a lack of descriptors.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound | ErrorKind::UnexpectedEof)
        || is_unreadable(error)
}

impl CopyIndex {
    /// The end of a copy whose first address is `start`.
    pub(super) fn encode(&self, start: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.extents.len() * EXTENT_BYTES + TRAILER_BYTES);
        for Extent { address, offset, bytes } in &self.extents {
            out.put_u64(*address);
            out.put_u32(*offset);
            out.put_u32(*bytes);
        }
        out.put_u64(start);
        out.put_u64(self.end);
        out.put_u32(u32::try_from(self.extents.len()).expect("a copy is smaller than 4 GiB"));
        out.put_u32(crc32c::crc32c(&out));
        out
    }
}

impl ValueFiles {
    /// Loads a directory. Deletes the values that no table up to `seqno` points to. Of overlapping files it takes the
    /// newest copy.
    pub(super) fn load(dir: &Path, seqno: u64) -> Result<LoadedFiles, StorageError> {
        let synced = synced::read(dir);
        let current = synced.filter(|synced| synced.seqno.is_some_and(|synced| synced >= seqno));
        for path in [TEMPORARY_NAME, RESTORED_NAME].map(|name| dir.join(name)).iter().filter(|path| path.exists()) {
            fs::remove_file(path).map_err(io_error(path))?;
        }
        let mut found = Vec::new();
        for file in Self::list(dir)? {
            found.extend(file.cut(current.map_or(u64::MAX, |synced| synced.end))?);
        }
        let generation = found.iter().map(ValueFile::generation).max().unwrap_or(0);
        let corrupt = found.extract_if(.., |file| file.is_corrupt()).collect();
        let has_overlaps = found.iter().any(|file| overlap::is_contested(file, &found));
        let intact_end = found.iter().map(|file| file.addresses().end).max();
        let choice = overlap::choose(found.into_iter().map(|file| Candidate { file, held: Vec::new() }).collect());
        let files = Self::assemble(choice.kept.into_iter().map(|kept| kept.file).collect(), corrupt);
        // The addresses of a lost file are not used again.
        let ends = [files.0.last().map(|file| file.addresses().end), intact_end, synced.map(|synced| synced.end)];
        Ok(LoadedFiles { files, generation, end: ends.into_iter().flatten().max().unwrap_or(0), has_overlaps })
    }

    /// All value files in a directory. Changes nothing.
    pub(super) fn list(dir: &Path) -> Result<Vec<ValueFile>, StorageError> {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir).map_err(io_error(dir))? {
            let name = entry.map_err(io_error(dir))?.file_name();
            found.extend(ValueFile::load(dir, name.to_str().unwrap_or_default())?);
        }
        Ok(found)
    }

    /// Orders the files that [`overlap::choose`] has kept, and fits the copies with a corrupt index between them.
    pub(super) fn assemble(mut kept: Vec<ValueFile>, corrupt: Vec<ValueFile>) -> Self {
        kept.sort_by_key(|file| file.start);
        for pair in kept.windows(2).filter(|pair| pair[0].copy.is_none()) {
            // A failed write has left bytes that have no addresses.
            pair[0].bytes.fetch_min(pair[1].start - pair[0].start, Ordering::Release);
        }
        let mut files: Vec<_> = kept.into_iter().map(Arc::new).collect();
        for file in corrupt {
            files.push(Arc::new(file.with_plausible_extents(&files)));
        }
        Self::new(files)
    }

    fn new(mut files: Vec<Arc<ValueFile>>) -> Self {
        files.sort_by_key(|file| (file.start, file.addresses().end));
        for pair in files.windows(2) {
            let (one, next) = (&pair[0], &pair[1]);
            assert!(one.addresses().end <= next.start, "{} overlaps {}", one.path.display(), next.path.display());
        }
        Self(files.into())
    }

    /// The same files, with `new` instead of `old`.
    pub(in crate::storage) fn replaced(&self, old: &[Arc<ValueFile>], new: Option<Arc<ValueFile>>) -> Self {
        let kept = self.0.iter().filter(|file| !old.iter().any(|old| Arc::ptr_eq(old, file)));
        let kept: Vec<_> = kept.cloned().collect();
        assert_eq!(kept.len() + old.len(), self.0.len(), "a replaced value file is not in use");
        Self::new(kept.into_iter().chain(new).collect())
    }

    pub(in crate::storage) fn has_unread_copy(&self) -> bool {
        self.0.iter().any(|file| file.is_unread_copy())
    }

    pub(in crate::storage) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::storage) fn bytes(&self) -> u64 {
        self.0.iter().map(|file| file.bytes()).sum()
    }

    pub(in crate::storage) fn garbage_bytes(&self) -> u64 {
        self.0.iter().map(|file| file.garbage_bytes.load(Ordering::Relaxed)).sum()
    }

    pub(in crate::storage) fn has(&self, pointer: Pointer) -> bool {
        self.locate(pointer).is_some()
    }

    /// The address after the last file.
    pub(crate) fn end(&self) -> u64 {
        self.0.last().map_or(0, |file| file.addresses().end)
    }

    /// The first address of the first file that an earlier list lacks.
    pub(in crate::storage) fn first_address_beyond(&self, earlier: &Self) -> Option<u64> {
        let is_new = |file: &&Arc<ValueFile>| !earlier.0.iter().any(|known| Arc::ptr_eq(known, file));
        self.0.iter().find(is_new).map(|file| file.start)
    }

    /// The file of a value, and its offset there.
    pub(super) fn locate(&self, pointer: Pointer) -> Option<(&ValueFile, u64)> {
        let file = self.covering(pointer.address)?;
        Some((file, file.offset_of(pointer)?))
    }

    /// The only file that can have an address.
    pub(super) fn covering(&self, address: u64) -> Option<&ValueFile> {
        Some(&self.0[self.0.partition_point(|file| file.start <= address).checked_sub(1)?])
    }
}
