//! Spare copies of the values that a replay of the WAL would need, on a member without peers.
//!
//! A write may depend on an older value, as a compare does. If that value were corrupt at the replay, an acknowledged
//! write would be lost. A spare copy then stands in for a peer's. It is needed only until the store's next flush.
//!
//! ```text
//! record   Raft index u64, revision i64, sub-revision u32, length u32, value, CRC-32C of all that u32     big-endian
//! ```
//!
//! A copy is used only if it matches the checksum in the value's pointer. Earlier releases ignore the file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _, Bytes};
use kuorum_base::files::sync_parent;
use kuorum_base::position::Index;
use parking_lot::Mutex;

use super::CorruptValue;

/// The file, in the store's directory. It outlasts the loss of the directory of the value files.
const FILE_NAME: &str = "spare-values";
/// The size of the file at which the store is flushed instead.
pub(crate) const SPARE_BYTES_MAX: usize = 16 << 20;
const HEADER_BYTES: usize = 24;
const CRC_BYTES: usize = 4;

/// The value of one version.
#[derive(Clone, Debug)]
pub(crate) struct SpareValue {
    pub(crate) revision: i64,
    pub(crate) sub: u32,
    pub(crate) value: Bytes,
}

pub(crate) struct SpareValues {
    path: PathBuf,
    /// `None` until the file was read.
    // A lock, since apply adds copies, and a compaction removes the file.
    end: Mutex<Option<FileEnd>>,
}

/// The end of the intact records.
#[derive(Clone, Copy, Default)]
struct FileEnd {
    bytes: usize,
    /// The last entry that needs one of them.
    index: Index,
}

impl SpareValues {
    pub(crate) fn of(store: &Path) -> Self {
        Self { path: store.join(FILE_NAME), end: Mutex::new(None) }
    }

    /// Durably adds the values that the entries up to `index` need. Returns false if the file has no room for them.
    pub(crate) fn add(&self, values: &[SpareValue], index: Index) -> io::Result<bool> {
        let mut known_end = self.end.lock();
        let end = self.read_end(&mut known_end)?;
        let mut records = Vec::new();
        for spare in values {
            encode(index, spare, &mut records);
        }
        if end.bytes + records.len() > SPARE_BYTES_MAX {
            return Ok(false);
        }

        // After a failure, the file is read again.
        *known_end = None;
        let file = File::options().write(true).create(end.bytes == 0).truncate(false).open(&self.path)?;
        file.write_all_at(&records, end.bytes as u64)?;
        file.sync_data()?;
        if end.bytes == 0 {
            sync_parent(&self.path)?;
        }
        *known_end = Some(FileEnd { bytes: end.bytes + records.len(), index: index.max(end.index) });
        Ok(true)
    }

    /// Removes the file if the store is durable up to all entries that need it.
    pub(crate) fn release(&self, durable: Index) -> io::Result<()> {
        let mut known_end = self.end.lock();
        let end = self.read_end(&mut known_end)?;
        if end.bytes > 0 && end.index <= durable {
            *known_end = None;
            fs::remove_file(&self.path)?;
        }
        Ok(())
    }

    /// The verified copy of each value, if there is one.
    pub(crate) fn find(&self, corrupt: &[CorruptValue]) -> Vec<Option<Bytes>> {
        // An unreadable file has no copies, and the caller reports the corrupt values.
        let records = self.read().unwrap_or_default();
        let copy_of = |corrupt: &CorruptValue| {
            let mut spares = records.iter().map(|(_, spare)| spare);
            let is_version = |spare: &SpareValue| (spare.revision, spare.sub) == (corrupt.revision, corrupt.sub);
            spares.find(|spare| is_version(spare) && corrupt.matches(&spare.value))
        };
        corrupt.iter().map(|corrupt| copy_of(corrupt).map(|spare| Bytes::copy_from_slice(&spare.value))).collect()
    }

    fn read_end(&self, known_end: &mut Option<FileEnd>) -> io::Result<FileEnd> {
        if let Some(end) = *known_end {
            return Ok(end);
        }
        let mut end = FileEnd::default();
        for (index, spare) in self.read()? {
            end.bytes += HEADER_BYTES + spare.value.len() + CRC_BYTES;
            end.index = end.index.max(index);
        }
        if end.bytes > 0 {
            // The process that wrote them may have ended before it synced the name.
            sync_parent(&self.path)?;
        }
        Ok(*known_end.insert(end))
    }

    /// The records up to the first one that is torn or corrupt.
    fn read(&self) -> io::Result<Vec<(Index, SpareValue)>> {
        let mut rest = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Bytes::new(),
            content => content?.into(),
        };
        Ok(std::iter::from_fn(|| decode(&mut rest)).collect())
    }
}

fn encode(index: Index, spare: &SpareValue, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_u64(index.get());
    out.put_i64(spare.revision);
    out.put_u32(spare.sub);
    out.put_u32(u32::try_from(spare.value.len()).expect("a request is smaller than 4 GiB"));
    out.put_slice(&spare.value);
    out.put_u32(crc32c::crc32c(&out[start..]));
}

/// Takes the first record off `rest`.
fn decode(rest: &mut Bytes) -> Option<(Index, SpareValue)> {
    let mut header = rest.get(..HEADER_BYTES)?;
    let (index, revision, sub) = (Index::new(header.get_u64()), header.get_i64(), header.get_u32());
    let value_end = HEADER_BYTES + header.get_u32() as usize;
    let crc = rest.get(value_end..value_end + CRC_BYTES)?.get_u32();
    if crc != crc32c::crc32c(&rest[..value_end]) {
        return None;
    }
    let value = rest.split_to(value_end + CRC_BYTES).slice(HEADER_BYTES..value_end);
    Some((index, SpareValue { revision, sub, value }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_process_writes_over_a_torn_record_and_keeps_the_file_until_its_last_entry_is_durable() {
        let dir = tempfile::tempdir().unwrap();
        let add = |index: u64, bytes: usize| {
            let spare = SpareValue { revision: 1, sub: 0, value: vec![1; bytes].into() };
            SpareValues::of(dir.path()).add(&[spare], Index::new(index)).unwrap()
        };
        let indexes =
            || Vec::from_iter(SpareValues::of(dir.path()).read().unwrap().iter().map(|(index, _)| index.get()));
        assert!(add(9, 100) && add(10, 100) && !add(11, SPARE_BYTES_MAX));
        File::options().write(true).open(dir.path().join(FILE_NAME)).unwrap().set_len(200).unwrap();
        assert!(add(7, 10));
        SpareValues::of(dir.path()).release(Index::new(8)).unwrap();
        assert_eq!(indexes(), [9, 7]);
        SpareValues::of(dir.path()).release(Index::new(9)).unwrap();
        assert!(!dir.path().join(FILE_NAME).exists());
    }
}
