//! Spools: scratch files of records, for data that does not fit into memory.
//!
//! ```text
//! record   length u32, CRC-32C u32, protobuf message
//! end      length u32::MAX, 0 u32
//! ```
//!
//! A file is never synced. The checksums and the end marker show if one that was kept has not survived a power cut.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _};
use std::marker::PhantomData;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use bytes::Bytes;
use kuorum_base::files;
use kuorum_proto::mvccpb::KeyValue;
use prost::Message;

const BUFFER_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = 8;
/// The length in the header that ends a file.
const END: u32 = u32::MAX;

/// Writes a new spool.
pub(super) struct SpoolWriter<M = KeyValue> {
    path: PathBuf,
    file: BufWriter<File>,
    offset: u64,
    encoded: Vec<u8>,
    record: PhantomData<fn(M)>,
}

/// A finished spool, which several readers can read at once.
pub(super) struct Spool<M = KeyValue> {
    path: PathBuf,
    file: File,
    bytes: u64,
    record: PhantomData<fn() -> M>,
}

/// A record, and its offset for [`SpoolReader::read_at`].
pub(super) struct Placed<M = KeyValue> {
    pub(super) record: M,
    pub(super) offset: u64,
}

impl<M: Message + Default> SpoolWriter<M> {
    /// Creates a file in a scratch directory, or replaces it.
    pub(super) fn create(path: PathBuf) -> Result<Self> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        let file = file.map_err(|error| file_error(&path, &error))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self { path, file, offset: 0, encoded: Vec::new(), record: PhantomData })
    }

    /// Returns the offset that the next record gets.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Appends a record, after a header with its length and checksum.
    pub(super) fn push(&mut self, record: &M) -> Result<()> {
        self.encoded.clear();
        record.encode(&mut self.encoded)?;
        let header = header(u32::try_from(self.encoded.len())?, crc32c::crc32c(&self.encoded));

        let written = self.file.write_all(&header).and_then(|()| self.file.write_all(&self.encoded));
        self.offset += (HEADER_BYTES + self.encoded.len()) as u64;
        written.map_err(|error| file_error(&self.path, &error))
    }

    /// Writes the end marker, and opens the file for reading.
    pub(super) fn finish(mut self) -> Result<Spool<M>> {
        let written = self.file.write_all(&header(END, 0)).and_then(|()| self.file.flush());
        written.map_err(|error| file_error(&self.path, &error))?;
        Spool::open(self.path)
    }
}

impl<M: Message + Default> Spool<M> {
    /// Opens a finished spool. Its records are checked only when they are read.
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        let file = File::open(&path).map_err(|error| file_error(&path, &error))?;
        let metadata = file.metadata().map_err(|error| file_error(&path, &error))?;
        Ok(Self { path, file, bytes: metadata.len(), record: PhantomData })
    }

    /// Opens the same file a second time.
    pub(super) fn reopen(&self) -> Result<Self> {
        Self::open(self.path.clone())
    }

    /// Returns true if the file has only its end marker.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == HEADER_BYTES as u64
    }

    /// Returns the size of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the records from the beginning.
    pub(super) fn iter(&self) -> impl Iterator<Item = Result<M>> + Send + '_ {
        self.placed().map(|placed| Ok(placed?.record))
    }

    /// Reads the records from the beginning, each with its offset.
    pub(super) fn placed(&self) -> impl Iterator<Item = Result<Placed<M>>> + Send + '_ {
        let mut reader = self.reader();
        let records = std::iter::from_fn(move || {
            let offset = reader.offset();
            match self.read_record(&mut reader.file) {
                Ok(Some(record)) => Some(Ok(Placed { record, offset })),
                Ok(None) => None,
                Err(error) => Some(Err(file_error(&self.path, &error))),
            }
        });
        records.fuse()
    }

    /// Returns a reader for records at known offsets.
    pub(super) fn reader(&self) -> SpoolReader<'_, M> {
        let file = ReadAt { file: &self.file, offset: 0 };
        SpoolReader { spool: self, file: BufReader::with_capacity(BUFFER_BYTES, file) }
    }

    /// Reads the next record. Returns `None` at the end marker. Fails with `InvalidData` or `UnexpectedEof` if the file
    /// is corrupt or truncated.
    fn read_record(&self, reader: &mut impl Read) -> io::Result<Option<M>> {
        let mut header_words = [[0; 4]; 2];
        reader.read_exact(header_words.as_flattened_mut())?;
        let [length, checksum] = header_words.map(u32::from_le_bytes);
        if length == END && checksum == 0 {
            return Ok(None);
        }
        // No record is empty, but the zeros that a power cut leaves have a valid checksum.
        if length == 0 || u64::from(length) > self.bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut encoded = vec![0; length as usize];
        reader.read_exact(&mut encoded)?;
        if crc32c::crc32c(&encoded) != checksum {
            return Err(io::ErrorKind::InvalidData.into());
        }

        match M::decode(Bytes::from(encoded)) {
            Ok(record) => Ok(Some(record)),
            Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        }
    }
}

/// Reads records by their offsets. Ascending offsets share a buffer.
pub(super) struct SpoolReader<'a, M = KeyValue> {
    spool: &'a Spool<M>,
    file: BufReader<ReadAt<'a>>,
}

impl<M: Message + Default> SpoolReader<'_, M> {
    /// Reads the record that starts at `offset`. Fails if there is no valid record.
    pub(super) fn read_at(&mut self, offset: u64) -> Result<M> {
        self.seek(offset);

        let path = &self.spool.path;
        match self.spool.read_record(&mut self.file) {
            Ok(Some(record)) => Ok(record),
            Ok(None) => Err(file_error(path, &io::ErrorKind::InvalidData.into())),
            Err(error) => Err(file_error(path, &error)),
        }
    }

    /// Moves to `offset`. The buffer is kept if it already has that offset.
    fn seek(&mut self, offset: u64) {
        let buffered_bytes = self.file.buffer().len();
        if let Some(distance) = offset.checked_sub(self.offset())
            && let Ok(distance) = usize::try_from(distance)
            && distance <= buffered_bytes
        {
            self.file.consume(distance);
            return;
        }

        self.file.consume(buffered_bytes);
        self.file.get_mut().offset = offset;
    }

    /// Returns the offset of the next byte that this reader returns.
    fn offset(&self) -> u64 {
        self.file.get_ref().offset - self.file.buffer().len() as u64
    }
}

/// Reads a file without moving its cursor, so that readers can share it.
struct ReadAt<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for ReadAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, self.offset)?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

/// Encodes the header of a record: the length, and then the checksum, both little-endian.
fn header(length: u32, checksum: u32) -> [u8; HEADER_BYTES] {
    (u64::from(checksum) << 32 | u64::from(length)).to_le_bytes()
}

/// Returns the error for the user after a spool could not be read or written.
fn file_error(path: &Path, error: &io::Error) -> anyhow::Error {
    let path = path.display();
    if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) {
        return anyhow!("the scratch file {path} is corrupt: read the keys from the backups, with --from");
    }
    if files::is_no_space(error) {
        return anyhow!("{path}: {error}; name a directory with more disk space in --work-dir");
    }
    anyhow!("the scratch file {path} can't be used: {error}; name another directory in --work-dir")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_corruption_of_a_file_goes_unnoticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("spool");
        let records = ["a", "b", "c"].map(|key| KeyValue { key: key.into(), value: "v".into(), ..KeyValue::default() });
        let mut writer = SpoolWriter::create(path.clone()).unwrap();
        records.iter().for_each(|record| writer.push(record).unwrap());
        let spool = writer.finish().unwrap();
        let offsets: Vec<u64> = spool.placed().map(|placed| placed.unwrap().offset).collect();
        let mut reader = spool.reader();
        for index in [0, 2, 1, 2, 0] {
            assert_eq!(reader.read_at(offsets[index]).unwrap(), records[index]);
        }
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            let mut zeroed = whole.clone();
            flipped[at] ^= 1;
            zeroed[at..].fill(0);
            for corrupt in [flipped, zeroed, whole[..at].to_vec()].into_iter().filter(|corrupt| *corrupt != whole) {
                std::fs::write(&path, corrupt).unwrap();
                let read: Result<Vec<KeyValue>> = Spool::open(path.clone()).unwrap().iter().collect();
                assert!(read.unwrap_err().to_string().contains("is corrupt"), "{at}");
            }
        }
    }
}
