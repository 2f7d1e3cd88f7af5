//! Files of records, for what does not fit into memory.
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
const END: u32 = u32::MAX;

pub(super) struct SpoolWriter<M = KeyValue> {
    path: PathBuf,
    file: BufWriter<File>,
    offset: u64,
    encoded: Vec<u8>,
    record: PhantomData<fn(M)>,
}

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
        let file = BufWriter::with_capacity(BUFFER_BYTES, file.map_err(|error| failure(&path, &error))?);
        Ok(Self { path, file, offset: 0, encoded: Vec::new(), record: PhantomData })
    }

    /// The offset that the next record gets.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn push(&mut self, record: &M) -> Result<()> {
        self.encoded.clear();
        record.encode(&mut self.encoded)?;
        let header = header(u32::try_from(self.encoded.len())?, crc32c::crc32c(&self.encoded));
        let written = self.file.write_all(&header).and_then(|()| self.file.write_all(&self.encoded));
        self.offset += (HEADER_BYTES + self.encoded.len()) as u64;
        written.map_err(|error| failure(&self.path, &error))
    }

    pub(super) fn finish(mut self) -> Result<Spool<M>> {
        let written = self.file.write_all(&header(END, 0)).and_then(|()| self.file.flush());
        written.map_err(|error| failure(&self.path, &error))?;
        Spool::open(self.path)
    }
}

impl<M: Message + Default> Spool<M> {
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|error| failure(&path, &error))?;
        Ok(Self { path, file, bytes, record: PhantomData })
    }

    pub(super) fn reopen(&self) -> Result<Self> {
        Self::open(self.path.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == HEADER_BYTES as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Result<M>> + Send + '_ {
        self.placed().map(|placed| placed.map(|placed| placed.record))
    }

    pub(super) fn placed(&self) -> impl Iterator<Item = Result<Placed<M>>> + Send + '_ {
        let mut reader = self.reader();
        std::iter::from_fn(move || {
            let offset = reader.offset();
            self.read(&mut reader.file).transpose().map(|record| record.map(|record| Placed { record, offset }))
        })
        .fuse()
    }

    pub(super) fn reader(&self) -> SpoolReader<'_, M> {
        SpoolReader {
            spool: self,
            file: BufReader::with_capacity(BUFFER_BYTES, ReadAt { file: &self.file, offset: 0 }),
        }
    }

    fn read(&self, reader: &mut impl Read) -> Result<Option<M>> {
        let mut read = || {
            let mut words = [[0; 4]; 2];
            reader.read_exact(words.as_flattened_mut())?;
            let [length, checksum] = words.map(u32::from_le_bytes);
            if length == END && checksum == 0 {
                return Ok(None);
            }
            // No record is empty, but the zeros that a power cut leaves have a valid checksum.
            if length == 0 || u64::from(length) > self.bytes {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut encoded = vec![0; length as usize];
            reader.read_exact(&mut encoded)?;
            let record = (crc32c::crc32c(&encoded) == checksum).then(|| M::decode(Bytes::from(encoded)).ok());
            record.flatten().map(Some).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))
        };
        read().map_err(|error| failure(&self.path, &error))
    }
}

/// Reads records by their offsets. Ascending offsets share a buffer.
pub(super) struct SpoolReader<'a, M = KeyValue> {
    spool: &'a Spool<M>,
    file: BufReader<ReadAt<'a>>,
}

impl<M: Message + Default> SpoolReader<'_, M> {
    pub(super) fn read_at(&mut self, offset: u64) -> Result<M> {
        let buffered = self.file.buffer().len();
        match offset.checked_sub(self.offset()).and_then(|ahead| usize::try_from(ahead).ok()) {
            Some(ahead) if ahead <= buffered => self.file.consume(ahead),
            Some(_) | None => {
                self.file.consume(buffered);
                self.file.get_mut().offset = offset;
            }
        }
        let record = self.spool.read(&mut self.file)?;
        record.ok_or_else(|| failure(&self.spool.path, &io::ErrorKind::InvalidData.into()))
    }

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

fn header(length: u32, checksum: u32) -> [u8; HEADER_BYTES] {
    (u64::from(checksum) << 32 | u64::from(length)).to_le_bytes()
}

fn failure(path: &Path, error: &io::Error) -> anyhow::Error {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            anyhow!("the scratch file {path} is corrupt: read the keys from the backups, with --from")
        }
        _ if files::is_no_space(error) => anyhow!("{path}: {error}; name a directory with more space by --work-dir"),
        _ => anyhow!("{path}: {error}"),
    }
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
