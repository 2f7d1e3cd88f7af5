//! The file of a recording. `proto/proto/kuorum/v1/recording.proto` describes it.
//!
//! A file that ends in the middle of a frame is truncated, and is read up to there. One with a wrong checksum is
//! corrupt, and is refused.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use crc32c::crc32c;
use kuorum_plugin_host::MemoryKv;
use kuorum_proto::kuorum::v1::PluginRecords;
use kuorum_proto::kuorum::v1::plugin_record::What;
use prost::Message as _;

pub(super) const MAGIC: &str = "kuorum recording ";
const VERSION: &str = "1\n";
/// The frame header: the length, the CRC of the message, and the CRC of those two.
const HEADER_BYTES: usize = 12;

#[derive(Default)]
pub(super) struct RecordingCounts {
    pub(super) requests: u64,
    pub(super) inputs: u64,
    pub(super) keys: u64,
    pub(super) left_out: u64,
}

impl RecordingCounts {
    fn add(&mut self, records: &PluginRecords) {
        self.left_out += records.left_out;
        for record in &records.records {
            match record.what {
                Some(What::Request(_)) => self.requests += 1,
                Some(What::Question(_)) => self.inputs += 1,
                Some(What::Key(_)) => self.keys += 1,
                None => {}
            }
        }
    }
}

/// Whether a recording can take more records.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RecordingSpace {
    Left,
    Exhausted,
}

pub(super) struct RecordingWriter {
    path: PathBuf,
    file: File,
    pub(super) bytes: u64,
    bytes_max: u64,
    pub(super) counts: RecordingCounts,
}

impl RecordingWriter {
    /// Creates the file. Fails if it exists.
    pub(super) fn create(path: &Path, bytes_max: u64) -> Result<Self> {
        // It holds requests with their values, so other users must not read it.
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let file = file.with_context(|| path.display().to_string())?;
        let mut writer = Self { path: path.to_owned(), file, bytes: 0, bytes_max, counts: RecordingCounts::default() };
        writer.write([MAGIC, VERSION].concat().as_bytes())?;
        Ok(writer)
    }

    /// Adds records, unless they would exceed the size limit.
    pub(super) fn add(&mut self, records: &PluginRecords) -> Result<RecordingSpace> {
        let frame = frame(records);
        if self.bytes + frame.len() as u64 > self.bytes_max {
            return Ok(RecordingSpace::Exhausted);
        }
        self.write(&frame)?;
        self.counts.add(records);
        Ok(RecordingSpace::Left)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).with_context(|| self.path.display().to_string())?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }
}

fn frame(records: &PluginRecords) -> Vec<u8> {
    let length = records.encoded_len();
    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.resize(HEADER_BYTES, 0);
    records.encode_raw(&mut frame);
    let crc = crc32c(&frame[HEADER_BYTES..]);
    let length = u32::try_from(length).expect("a member sends no message of 4 GiB");
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
    let crc = crc32c(&frame[..8]);
    frame[8..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    frame
}

pub(super) struct RecordingReader {
    path: PathBuf,
    file: BufReader<File>,
    /// The offset of the next frame.
    offset: u64,
    /// Whether the file ended in the middle of a frame.
    pub(super) is_truncated: bool,
}

impl RecordingReader {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let shown = path.display();
        let mut file = BufReader::new(File::open(path).with_context(|| shown.to_string())?);
        let mut prefix = Vec::new();
        let bytes = (MAGIC.len() + VERSION.len()) as u64;
        file.by_ref().take(bytes).read_to_end(&mut prefix).with_context(|| shown.to_string())?;
        match prefix.strip_prefix(MAGIC.as_bytes()) {
            None => bail!("{shown} is not a recording: make one with `kuorum plugin record`"),
            Some(version) if version != VERSION.as_bytes() => {
                bail!(
                    "{shown} is a recording of another release, which this release can't read: record again with this \
                     binary"
                )
            }
            Some(_) => Ok(Self { path: path.to_owned(), file, offset: bytes, is_truncated: false }),
        }
    }

    /// Returns the next records. `None` at the end, or where the file is truncated.
    pub(super) fn next(&mut self) -> Result<Option<PluginRecords>> {
        let header = self.read(HEADER_BYTES)?;
        let Some(numbers) = header.as_chunks::<4>().0.get(..3).filter(|_| header.len() == HEADER_BYTES) else {
            self.is_truncated = !header.is_empty();
            return Ok(None);
        };
        let [length, crc, header_crc] = [0, 1, 2].map(|index| u32::from_le_bytes(numbers[index]));
        if crc32c(&header[..8]) != header_crc {
            return self.corrupt();
        }
        let length = usize::try_from(length).expect("four bytes fit");
        let message = self.read(length)?;
        if message.len() < length {
            self.is_truncated = true;
            return Ok(None);
        }
        match PluginRecords::decode(&message[..]) {
            Ok(records) if crc32c(&message) == crc => {
                self.offset += (HEADER_BYTES + length) as u64;
                Ok(Some(records))
            }
            Ok(_) | Err(_) => self.corrupt(),
        }
    }

    /// Reads up to this many bytes.
    fn read(&mut self, bytes: usize) -> Result<Vec<u8>> {
        let mut read = Vec::new();
        let file = self.file.by_ref().take(bytes as u64).read_to_end(&mut read);
        file.with_context(|| self.path.display().to_string())?;
        Ok(read)
    }

    fn corrupt<T>(&self) -> Result<T> {
        let (path, offset) = (self.path.display(), self.offset);
        bail!("{path} is corrupt at byte {offset}: checksum mismatch; copy the file again, or make a new recording")
    }
}

/// The summary of a recording whose checksums are verified.
pub(super) struct RecordingSummary {
    pub(super) counts: RecordingCounts,
    /// The keys that plugins can read.
    pub(super) keys: MemoryKv,
    pub(super) is_truncated: bool,
}

/// Reads a recording to the end, and checks it.
pub(super) fn scan(path: &Path) -> Result<RecordingSummary> {
    let mut reader = RecordingReader::open(path)?;
    let mut counts = RecordingCounts::default();
    let mut keys = Vec::new();
    while let Some(records) = reader.next()? {
        counts.add(&records);
        keys.extend(records.records.into_iter().filter_map(|record| match record.what {
            Some(What::Key(key)) => Some(key),
            Some(What::Request(_) | What::Question(_)) | None => None,
        }));
    }
    let keys = MemoryKv::of(keys.iter().map(|kv| (&kv.key[..], &kv.value[..], kv.mod_revision)));
    Ok(RecordingSummary { counts, keys, is_truncated: reader.is_truncated })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use kuorum_plugin_host::KvReader as _;
    use kuorum_proto::kuorum::v1::{PluginRecord, PluginRecordedKey, PluginRecordedRequest};

    use super::*;

    fn records(what: What) -> PluginRecords {
        PluginRecords { records: vec![PluginRecord { what: Some(what) }], left_out: 1 }
    }

    /// Makes a recording of two requests and a key, and returns it.
    fn written(path: &Path) -> Vec<u8> {
        let mut writer = RecordingWriter::create(path, 1 << 20).unwrap();
        let key = PluginRecordedKey { key: "k".into(), value: "v".into(), mod_revision: 3 };
        assert_eq!(writer.add(&records(What::Key(key))).unwrap(), RecordingSpace::Left);
        for peer in ["a", "b"] {
            let request = PluginRecordedRequest { peer: peer.to_owned(), ..PluginRecordedRequest::default() };
            assert_eq!(writer.add(&records(What::Request(request))).unwrap(), RecordingSpace::Left);
        }
        let bytes = std::fs::read(path).unwrap();
        assert_eq!(writer.bytes, bytes.len() as u64);
        bytes
    }

    #[test]
    fn a_recording_is_read_up_to_a_cut_anywhere() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("whole");
        let whole = written(&path);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let scan = scan(&path).unwrap();
        assert_eq!((scan.counts.requests, scan.counts.left_out, scan.is_truncated), (2, 3, false));
        assert_eq!(scan.keys.get(b"k", 9).unwrap().unwrap().mod_revision, 3);
        let begin = MAGIC.len() + VERSION.len();
        let mut requests = 0;
        for length in begin..whole.len() {
            std::fs::write(&path, &whole[..length]).unwrap();
            let cut = super::scan(&path).unwrap();
            assert!(cut.counts.requests >= requests && cut.counts.requests < 2, "{length}");
            requests = cut.counts.requests;
        }
        assert_eq!(requests, 1);
    }

    #[test]
    fn a_corrupt_or_foreign_file_is_refused_in_a_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("corrupt");
        let whole = written(&path);
        let refused = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let refusal = format!("{:#}", scan(&path).err().expect("it is refused"));
            assert!(!refusal.contains('\n'), "{refusal}");
            refusal
        };
        for offset in 0..whole.len() {
            let mut corrupt = whole.clone();
            corrupt[offset] ^= 1;
            let refusal = refused(&corrupt);
            let expected = match offset {
                _ if offset < MAGIC.len() => "is not a recording",
                _ if offset < MAGIC.len() + VERSION.len() => "of another release",
                _ => "is corrupt at byte ",
            };
            assert!(refusal.contains(expected), "{offset}: {refusal}");
        }
        assert!(refused(b"").contains("is not a recording"));
        assert!(refused(b"{}").contains("is not a recording"));
        assert!(RecordingWriter::create(&path, 1).is_err(), "a file that is there is left alone");
    }

    #[test]
    fn a_file_grows_no_larger_than_it_may() {
        let directory = tempfile::tempdir().unwrap();
        let mut writer = RecordingWriter::create(&directory.path().join("r"), 100).unwrap();
        let request = || records(What::Request(PluginRecordedRequest::default()));
        while writer.add(&request()).unwrap() == RecordingSpace::Left {}
        assert!(writer.counts.requests > 0 && writer.bytes <= 100, "{}", writer.bytes);
    }
}
