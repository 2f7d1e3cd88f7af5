//! The two kinds of value files, and the set of those in use.
//!
//! ```text
//! 00000000000067108864   appended values. The name is the first address, and the file has nothing else.
//! copy-17                the live values of neighbouring files, and then:
//!                        extents (address u64, offset u32, length u32), first and end address u64, extents u32, CRC-32C u32
//! ```
//!
//! Numbers are big-endian. The checksum covers the extents and the numbers after them. A copy replaces all older files that begin
//! within its addresses.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf as _, BufMut as _};

use super::{Pointer, synced};
use crate::storage::error::{StorageError, io_error};

const ADDRESS_DIGITS: usize = 20;
const COPY_PREFIX: &str = "copy-";
/// The name of a copy until it is synced.
pub(super) const TEMPORARY_NAME: &str = "copy.new";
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

impl ValueFile {
    pub(super) fn appended(dir: &Path, start: u64, bytes: u64) -> Self {
        Self { path: dir.join(format!("{start:0ADDRESS_DIGITS$}")).into(), start, bytes: bytes.into(), copy: None }
    }

    pub(super) fn copied(dir: &Path, start: u64, bytes: u64, copy: CopyIndex) -> Self {
        let path = dir.join(format!("{COPY_PREFIX}{}", copy.generation)).into();
        Self { path, start, bytes: bytes.into(), copy: Some(copy) }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    pub(super) fn addresses(&self) -> Range<u64> {
        self.start..self.copy.as_ref().map_or(self.start + self.bytes(), |copy| copy.end)
    }

    /// The bytes of values, live or not.
    pub(super) fn value_bytes(&self) -> u64 {
        self.bytes() - self.copy.as_ref().map_or(0, |copy| (copy.extents.len() * EXTENT_BYTES + TRAILER_BYTES) as u64)
    }

    /// 0 for appended values.
    fn generation(&self) -> u64 {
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
    fn cut(self, end: u64) -> Result<Option<Self>, StorageError> {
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
    fn load(dir: &Path, name: &str) -> Result<Option<Self>, StorageError> {
        let path = dir.join(name);
        if let Some(start) = name.parse().ok().filter(|_| name.len() == ADDRESS_DIGITS) {
            return Ok(Some(Self::appended(dir, start, fs::metadata(&path).map_err(io_error(&path))?.len())));
        }
        let Some(generation) = name.strip_prefix(COPY_PREFIX).and_then(|number| number.parse().ok()) else {
            return Ok(None);
        };
        match Self::load_copy(dir, &path, generation) {
            Ok(file) => Ok(Some(file)),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => {
                let offset = fs::metadata(&path).map_or(0, |metadata| metadata.len());
                Err(StorageError::CorruptFile { path, offset, what: "the index at the end of the file is invalid" })
            }
            Err(error) => Err(io_error(&path)(error)),
        }
    }

    fn load_copy(dir: &Path, path: &Path, generation: u64) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let read_end = |count: usize| {
            let offset = bytes.checked_sub(count as u64).ok_or(ErrorKind::InvalidData)?;
            let mut end = vec![0; count];
            file.read_exact_at(&mut end, offset).map(|()| end)
        };
        let trailer = read_end(TRAILER_BYTES)?;
        let mut rest = &trailer[..];
        let (start, end, count, crc) = (rest.get_u64(), rest.get_u64(), rest.get_u32() as usize, rest.get_u32());
        let index = read_end(count * EXTENT_BYTES + TRAILER_BYTES)?;
        if crc32c::crc32c(&index[..index.len() - size_of_val(&crc)]) != crc {
            return Err(ErrorKind::InvalidData.into());
        }
        let extent =
            |mut rest: &[u8]| Extent { address: rest.get_u64(), offset: rest.get_u32(), bytes: rest.get_u32() };
        let extents = index.chunks(EXTENT_BYTES).take(count).map(extent).collect();
        Ok(Self::copied(dir, start, bytes, CopyIndex { generation, end, extents }))
    }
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
    /// Loads a directory. Deletes the files that a copy has replaced, and the values that no flush has synced. Returns the highest
    /// generation and address too.
    pub(super) fn load(dir: &Path) -> Result<(Self, u64, u64), StorageError> {
        let (mut found, synced) = (Vec::new(), synced::read(dir));
        let cut = |file: ValueFile| file.cut(synced.unwrap_or(u64::MAX));
        for entry in fs::read_dir(dir).map_err(io_error(dir))? {
            match entry.map_err(io_error(dir))?.file_name().to_str().unwrap_or_default() {
                TEMPORARY_NAME => fs::remove_file(dir.join(TEMPORARY_NAME)).map_err(io_error(dir))?,
                name => found.extend(ValueFile::load(dir, name)?.map_or(Ok(None), cut)?),
            }
        }
        let generation = found.iter().map(ValueFile::generation).max().unwrap_or(0);
        // The addresses of a lost file are not used again.
        let end = found.iter().map(|file| file.addresses().end).chain(synced).max().unwrap_or(0);
        // A copy comes before the files that it has replaced.
        found.sort_by_key(|file| (file.start, std::cmp::Reverse(file.generation())));
        let mut files: Vec<Arc<ValueFile>> = Vec::new();
        for file in found {
            match files.last().filter(|last| last.addresses().contains(&file.start)) {
                Some(last) if last.generation() > file.generation() => {
                    fs::remove_file(&file.path).map_err(io_error(&file.path))?;
                    continue;
                }
                // A failed write has left bytes that have no addresses.
                Some(last) if last.copy.is_none() => last.bytes.store(file.start - last.start, Ordering::Release),
                Some(_) => {
                    let (path, what) = (file.path.to_path_buf(), "its addresses are those of another value file");
                    return Err(StorageError::CorruptFile { path, offset: 0, what });
                }
                None => {}
            }
            files.push(Arc::new(file));
        }
        Ok((Self(files.into()), generation, end))
    }

    /// The same files, with `new` instead of `old`.
    pub(in crate::storage) fn replaced(&self, old: &[Arc<ValueFile>], new: Option<Arc<ValueFile>>) -> Self {
        let kept = self.0.iter().filter(|file| !old.iter().any(|old| Arc::ptr_eq(old, file)));
        let mut files: Vec<_> = kept.cloned().chain(new).collect();
        files.sort_by_key(|file| file.start);
        Self(files.into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::storage) fn bytes(&self) -> u64 {
        self.0.iter().map(|file| file.bytes()).sum()
    }

    /// The file of a value, and its offset there.
    pub(super) fn locate(&self, pointer: Pointer) -> Option<(&ValueFile, u64)> {
        let file = &self.0[self.0.partition_point(|file| file.start <= pointer.address).checked_sub(1)?];
        Some((file, file.offset_of(pointer)?))
    }

    /// Verifies what the next start would read.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        for file in self.0.iter().filter(|file| file.copy.is_some()) {
            let name = file.path.file_name().and_then(|name| name.to_str()).expect("this module has named the file");
            ValueFile::load(file.path.parent().expect("the file is in a directory"), name)?;
        }
        Ok(())
    }
}
