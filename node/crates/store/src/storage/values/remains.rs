//! Reads the values that remain in the value files of a store that need not open. Changes nothing.
//!
//! Each pointer has its value's checksum, so any file that claims the address may be tried.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kuorum_base::files;

use super::{CorruptValue, Pointer, SpareValues, VALUES_DIR, ValueFile, VersionName};
use crate::storage::error::{StorageError, corrupt_file, io_error};

pub(crate) struct ValueRemains {
    dir: PathBuf,
    files: Vec<ValueFile>,
    spares: SpareValues,
    /// The position in `files` and the offset of each value that was found without an index.
    found: BTreeMap<Pointer, (usize, u64)>,
    /// Whether the disk fails reads of a copy, whose index may name any value.
    has_unreadable_copy: bool,
}

pub(crate) enum ValueRead {
    Intact(Vec<u8>),
    Corrupt(CorruptValue),
    /// The disk has failed the read, which may succeed later.
    Unreadable(CorruptValue),
}

impl ValueRemains {
    pub(crate) fn read(store: &Path) -> Result<Self, StorageError> {
        let (dir, mut files) = (store.join(VALUES_DIR), Vec::new());
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            entries => Some(entries.map_err(io_error(&dir))?),
        };
        for entry in entries.into_iter().flatten() {
            let name = entry.map_err(io_error(&dir))?.file_name();
            files.extend(ValueFile::load(&dir, name.to_str().unwrap_or_default())?);
        }
        let mut has_unreadable_copy = false;
        for file in files.iter_mut().filter(|file| file.is_corrupt()) {
            match File::open(&file.path).and_then(|mut opened| io::copy(&mut opened, &mut io::sink())) {
                Err(error) if files::is_unreadable(&error) => has_unreadable_copy = true,
                Err(error) => return Err(io_error(&file.path)(error)),
                // A read error may have passed meanwhile.
                Ok(_) => file.load_again().into_iter().for_each(|again| *file = again),
            }
        }
        Ok(Self { dir, files, spares: SpareValues::of(store), found: BTreeMap::new(), has_unreadable_copy })
    }

    /// Whether a value can only be in a copy whose index is corrupt.
    pub(crate) fn needs_search(&self, pointer: Pointer) -> bool {
        self.files.iter().any(ValueFile::is_corrupt)
            && self.files.iter().all(|file| file.is_corrupt() || file.offset_of(pointer).is_none())
    }

    /// Looks for these values in the copies whose index is corrupt. A copy has its values in the order of their
    /// addresses.
    pub(crate) fn search(&mut self, mut pointers: Vec<Pointer>) {
        pointers.sort_unstable();
        for (position, file) in self.files.iter().enumerate().filter(|(_, file)| file.is_corrupt()) {
            let mut next = 0;
            for pointer in &pointers {
                let is_there = |offset: &u64| {
                    read_stored(file, *offset, *pointer).is_ok_and(|stored| decode(&stored, *pointer).is_some())
                };
                if let Some(offset) = [next].into_iter().chain(file.offset_of(*pointer)).find(is_there) {
                    self.found.insert(*pointer, (position, offset));
                    next = offset + u64::from(pointer.stored_bytes);
                }
            }
        }
    }

    pub(crate) fn value(&self, name: VersionName<'_>, pointer: Pointer) -> Result<ValueRead, StorageError> {
        let found = self.found.get(&pointer).map(|(position, offset)| (&self.files[*position], *offset));
        let claims = self.files.iter().filter_map(|file| Some((file, file.offset_of(pointer)?)));
        let missing = StorageError::MissingValue { path: self.dir.clone(), address: pointer.address };
        let missing = CorruptValue::new(name, pointer, &missing);
        let mut read =
            if self.has_unreadable_copy { ValueRead::Unreadable(missing) } else { ValueRead::Corrupt(missing) };
        for (file, offset) in found.into_iter().chain(claims) {
            let corrupt = |what| CorruptValue::new(name, pointer, &corrupt_file(&file.path, offset, what));
            read = match read_stored(file, offset, pointer) {
                Ok(stored) => match decode(&stored, pointer) {
                    Some(value) => return Ok(ValueRead::Intact(value)),
                    None => ValueRead::Corrupt(CorruptValue { stored: Some(stored), ..corrupt("checksum mismatch") }),
                },
                Err(error) if files::is_unreadable(&error) => ValueRead::Unreadable(corrupt("the disk can't read it")),
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    ValueRead::Corrupt(corrupt("the file is too short"))
                }
                Err(error) => return Err(io_error(&file.path)(error)),
            };
        }
        if let ValueRead::Corrupt(corrupt) | ValueRead::Unreadable(corrupt) = &read
            && let Some(spare) = self.spares.find(std::slice::from_ref(corrupt)).remove(0)
        {
            return Ok(ValueRead::Intact(spare.into()));
        }
        Ok(read)
    }
}

fn read_stored(file: &ValueFile, offset: u64, pointer: Pointer) -> io::Result<Bytes> {
    let mut stored = vec![0; pointer.stored_bytes as usize];
    File::open(&file.path)?.read_exact_at(&mut stored, offset).map(|()| stored.into())
}

fn decode(stored: &[u8], pointer: Pointer) -> Option<Vec<u8>> {
    let value = match pointer.stored_bytes == pointer.value_bytes {
        true => stored.to_vec(),
        false => lz4_flex::block::decompress(stored, pointer.value_bytes as usize).ok()?,
    };
    (value.len() == pointer.value_bytes as usize && crc32c::crc32c(&value) == pointer.crc).then_some(value)
}
