//! fjall's journals, which only earlier releases write. A start checks them, has fjall flush their records, and empties
//! them.
//!
//! fjall truncates a journal at the first unreadable batch, and silently loses the rest. That is right only for a torn
//! tail. So this module parses a journal as fjall does, and reports where it is corrupt.
//!
//! ```text
//! batch   1 u8   items u32   number u64   the items   2 + 1 u8   xxh3 of the items u64   "FJL" 3
//! record  2 u8   kind u8   compression u8   keyspace u64   lengths: key u16, value u32, stored value u32   key   value
//! clear   4 u8   keyspace u64
//! ```

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use lsm_tree::{InternalValue, ValueType};
use xxhash_rust::xxh3::xxh3_64;

use super::error::{StorageError, corrupt_file, io_error};
use super::trees::{self, KEYSPACE_DIRS, KEYSPACES_DIR};

const BATCH: u8 = 1;
const RECORD: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const BATCH_BYTES: usize = 1 + 4 + 8;
/// The header sizes of a record and of a clear, without their tag byte.
const RECORD_BYTES: usize = 1 + 1 + 8 + 2 + 4 + 4;
const CLEAR_BYTES: usize = 8;
const END_BYTES: usize = 1 + 8 + 4;
const MAGIC: [u8; 4] = *b"FJL\x03";

/// The highest plausible sequence number of a batch. At twice this, fjall panics.
const SEQNO_MAX: u64 = 1 << 62;

const BUFFER_BYTES: usize = 1 << 20;

/// The part of a journal after its last readable batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JournalTail {
    /// Only the zeros of preallocated space.
    Empty,
    /// Unreadable bytes, with no intact batch after them.
    Torn { offset: u64 },
    /// Unreadable bytes, and then an intact batch with this sequence number.
    Hole { offset: u64, next: u64 },
    /// A sequence number that does not increase, or is far too high. No crash causes that, and no checksum covers the
    /// number.
    OutOfOrder { offset: u64 },
}

/// Checks all journals, and truncates a torn tail. Returns whether they have any record.
///
/// # Errors
/// `CorruptFile`, with the file and the offset.
pub(super) fn check(store: &Path) -> Result<bool, StorageError> {
    let (journals, mut newest_batch) = (journals(store)?, None);
    for (at, path) in journals.iter().enumerate() {
        match read(path, &mut newest_batch).map_err(io_error(path))? {
            JournalTail::Empty => {}
            JournalTail::OutOfOrder { offset } => return Err(corrupt_file(path, offset, "a batch is out of order")),
            // An older journal was synced before the next one began, so no crash has torn it.
            JournalTail::Torn { offset } | JournalTail::Hole { offset, .. } if at + 1 < journals.len() => {
                return Err(corrupt_file(path, offset, "a batch can't be read"));
            }
            // fjall syncs the journal before a flush, so the journal was once intact up to the flushed batch.
            JournalTail::Hole { offset, next } if is_flushed(store, next)? => {
                return Err(corrupt_file(path, offset, "a batch can't be read, and later ones are in the tables"));
            }
            // A power cut tears a journal like this, and the WAL has the entries that follow. fjall truncates it too,
            // but misses a batch that has its trailer and lost part of a value.
            JournalTail::Torn { offset } | JournalTail::Hole { offset, .. } => truncate(path, offset)?,
        }
    }
    Ok(newest_batch.is_some())
}

/// Empties the journals, whose records must all be in tables. The newest file stays: without one, fjall would not
/// recover its sequence number.
pub(super) fn clear(store: &Path) -> Result<(), StorageError> {
    let mut journals = journals(store)?;
    let newest = journals.pop();
    for older in &journals {
        fs::remove_file(older).map_err(io_error(older))?;
        super::sync_dir(store)?;
    }
    newest.map_or(Ok(()), |newest| truncate(&newest, 0))
}

/// Passes each record before the first unreadable batch to `visit`, with the number of its keyspace. Changes nothing.
///
/// # Errors
/// `CorruptFile` if intact batches follow the unreadable one.
pub(super) fn read_records(store: &Path, visit: &mut dyn FnMut(u64, InternalValue)) -> Result<(), StorageError> {
    let (journals, mut items) = (journals(store)?, Vec::new());
    for (at, path) in journals.iter().enumerate() {
        let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path).map_err(io_error(path))?);
        while let Some(JournalBatch { seqno, .. }) = read_batch(&mut file, &mut items).map_err(io_error(path))? {
            let mut rest = &items[..];
            while let Some((item, after)) = item_bytes(rest).and_then(|bytes| rest.split_at_checked(bytes)) {
                decode_record(item, seqno).into_iter().for_each(|(keyspace, record)| visit(keyspace, record));
                rest = after;
            }
        }
        match read(path, &mut None).map_err(io_error(path))? {
            JournalTail::Empty => {}
            JournalTail::Torn { .. } if at + 1 == journals.len() => {}
            JournalTail::Torn { offset } | JournalTail::Hole { offset, .. } | JournalTail::OutOfOrder { offset } => {
                return Err(corrupt_file(path, offset, "a batch can't be read"));
            }
        }
    }
    Ok(())
}

/// Decodes an item of an intact batch. `None` unless it is a record.
fn decode_record(item: &[u8], seqno: u64) -> Option<(u64, InternalValue)> {
    let (mut header, payload) = item.strip_prefix(&[RECORD])?.split_at_checked(RECORD_BYTES)?;
    let (kind, is_compressed) = (ValueType::try_from(header.get_u8()).ok()?, header.get_u8() != 0);
    let (keyspace, key_bytes, value_bytes) = (header.get_u64_le(), header.get_u16_le(), header.get_u32_le());
    let (key, stored) = payload.split_at_checked(key_bytes.into()).filter(|(key, _)| !key.is_empty())?;
    let value = match is_compressed {
        true => lz4_flex::block::decompress(stored, value_bytes as usize).ok()?,
        false => stored.to_vec(),
    };
    Some((keyspace, InternalValue::from_components(key, value, seqno, kind)))
}

/// The journals, oldest first.
pub(super) fn journals(store: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(store).map_err(io_error(store))? {
        let path = entry.map_err(io_error(store))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.strip_suffix(".jnl"));
        journals.extend(name.and_then(|name| name.parse::<u64>().ok()).map(|number| (number, path.clone())));
    }
    journals.sort();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
}

fn truncate(journal: &Path, bytes: u64) -> Result<(), StorageError> {
    let file = File::options().write(true).open(journal).map_err(io_error(journal))?;
    file.set_len(bytes).and_then(|()| file.sync_all()).map_err(io_error(journal))
}

/// Whether a table of `sys`, which holds the applied index, has this batch or a later one.
fn is_flushed(store: &Path, batch: u64) -> Result<bool, StorageError> {
    let path = store.join(KEYSPACES_DIR).join(KEYSPACE_DIRS[3]);
    let flushed =
        trees::flushed_seqno(&path).map_err(|error| StorageError::Open { path, source: Box::new(error.into()) })?;
    Ok(flushed.is_some_and(|flushed| flushed >= batch))
}

/// Reads all batches of a journal. `newest` is the highest sequence number so far, including older journals.
fn read(path: &Path, newest: &mut Option<u64>) -> io::Result<JournalTail> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let (mut offset, mut last) = (0, 0);
    let mut items = Vec::new();
    while let Some(JournalBatch { seqno, bytes }) = read_batch(&mut file, &mut items)? {
        if (seqno <= last && offset > 0) || seqno > SEQNO_MAX {
            return Ok(JournalTail::OutOfOrder { offset });
        }
        (offset, last) = (offset + bytes, seqno);
        *newest = Some(seqno).max(*newest);
    }
    classify_tail(file.into_inner(), offset, newest.unwrap_or(0))
}

/// Classifies the bytes after the last readable batch.
fn classify_tail(mut file: File, offset: u64, newest: u64) -> io::Result<JournalTail> {
    let mut chunk = vec![0; BUFFER_BYTES];
    let mut at = offset;
    loop {
        // fjall preallocates the file. Seeking to data skips the unwritten part, which is most of it.
        at = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
            Ok(written) => written,
            Err(rustix::io::Errno::NXIO) => return Ok(JournalTail::Empty),
            Err(_) => at,
        };
        file.seek(SeekFrom::Start(at))?;
        let read = file.read(&mut chunk)?;
        if read == 0 {
            return Ok(JournalTail::Empty);
        }
        if chunk[..read].iter().any(|byte| *byte != 0) {
            break;
        }
        at += read as u64;
    }
    file.seek(SeekFrom::Start(offset))?;
    let mut rest = Vec::new();
    file.read_to_end(&mut rest)?;
    let torn = TornBatch::at_start_of(&rest);
    let (mut items, mut at) = (Vec::new(), 0);
    while let Some(further) = (at..rest.len()).position(|at| may_be_batch(&rest[at..])) {
        at += further;
        if let Some(JournalBatch { seqno, .. }) = read_batch(&mut &rest[at..], &mut items)?
            // A client may have put a value that looks like a batch.
            && seqno > newest
            && (at >= torn.bytes || seqno > torn.seqno)
        {
            return Ok(JournalTail::Hole { offset, next: seqno });
        }
        at += 1;
    }
    Ok(JournalTail::Torn { offset })
}

/// An incomplete batch.
struct TornBatch {
    seqno: u64,
    /// The length that its records declare.
    bytes: usize,
}

impl TornBatch {
    fn at_start_of(rest: &[u8]) -> Self {
        let Some(header) = rest.first_chunk::<BATCH_BYTES>().filter(|header| header[0] == BATCH) else {
            return Self { seqno: 0, bytes: 0 };
        };
        let seqno = u64::from_le_bytes(header[5..].try_into().expect("eight bytes are left"));
        let mut at = BATCH_BYTES;
        for _ in 0..u32_at(header, 1) {
            let Some(bytes) = rest.get(at..).and_then(item_bytes) else { break };
            at += bytes;
        }
        Self { seqno, bytes: at }
    }
}

/// The length of the item that these bytes begin with, from its header.
fn item_bytes(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [RECORD, header @ ..] if header.len() >= RECORD_BYTES => Some(1 + RECORD_BYTES + payload_bytes(header)),
        [CLEAR, ..] => Some(1 + CLEAR_BYTES),
        _ => None,
    }
}

/// The bytes of a record's key and value, which follow its header.
fn payload_bytes(header: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([header[10], header[11]])) + u32_at(header, 16) as usize
}

/// A cheap test whether a batch may begin here, by its first record's keyspace id. It leaves few offsets to parse.
fn may_be_batch(bytes: &[u8]) -> bool {
    let record = bytes.get(BATCH_BYTES..BATCH_BYTES + 11);
    bytes[0] == BATCH && matches!(record, Some([RECORD, _, _, 0..=3, 0, 0, 0, 0, 0, 0, 0]))
}

struct JournalBatch {
    seqno: u64,
    bytes: u64,
}

/// Reads one batch. `None` when it is not intact.
fn read_batch(from: &mut impl BufRead, items: &mut Vec<u8>) -> io::Result<Option<JournalBatch>> {
    match try_read_batch(from, items) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        read => read,
    }
}

fn try_read_batch(from: &mut impl BufRead, items: &mut Vec<u8>) -> io::Result<Option<JournalBatch>> {
    let start: [u8; BATCH_BYTES] = array(from)?;
    if start[0] != BATCH {
        return Ok(None);
    }
    let (count, seqno) = (u32_at(&start, 1), u64::from_le_bytes(start[5..].try_into().expect("eight bytes are left")));
    items.clear();
    for _ in 0..count {
        let [tag] = array(from)?;
        items.push(tag);
        let mut left = match tag {
            RECORD => {
                let header: [u8; RECORD_BYTES] = array(from)?;
                items.extend_from_slice(&header);
                payload_bytes(&header)
            }
            CLEAR => CLEAR_BYTES,
            _ => return Ok(None),
        };
        // Allocates only for bytes that exist, whatever a corrupt length says.
        while left > 0 {
            let buffered = from.fill_buf()?;
            let bytes = buffered.len().min(left);
            if bytes == 0 {
                return Ok(None);
            }
            items.extend_from_slice(&buffered[..bytes]);
            from.consume(bytes);
            left -= bytes;
        }
    }
    let end: [u8; END_BYTES] = array(from)?;
    let is_intact = end[0] == END && end[1..9] == xxh3_64(items).to_le_bytes() && end[9..] == MAGIC;
    Ok(is_intact.then_some(JournalBatch { seqno, bytes: (BATCH_BYTES + items.len() + END_BYTES) as u64 }))
}

fn array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("a slice of four bytes"))
}

#[cfg(test)]
mod tests {
    use fjall::{Database, KeyspaceCreateOptions, PersistMode};

    use super::*;
    use crate::mvcc::filter::CompactionFloor;
    use crate::storage::{Keyspace, Storage};

    fn open(store: &Path) -> Result<Storage, StorageError> {
        Storage::open_small(store, CompactionFloor::new().filters())
    }

    /// Commits each record to `sys` as an earlier release does, and flushes the first `flushed`. Returns the journal.
    fn write_as_before(store: &Path, records: &[(&str, &[u8])], flushed: usize) -> (PathBuf, Vec<u8>) {
        drop(open(store).unwrap());
        let database = Database::builder(store).journal_compression(fjall::CompressionType::None).open().unwrap();
        let sys = database.keyspace("sys", KeyspaceCreateOptions::default).unwrap();
        for (count, (key, value)) in (1..).zip(records) {
            sys.insert(*key, *value).unwrap();
            if count == flushed {
                sys.rotate_memtable_and_wait().unwrap();
            }
        }
        database.persist(PersistMode::SyncAll).unwrap();
        let journal = journals(store).unwrap().pop().unwrap();
        (journal.clone(), fs::read(journal).unwrap())
    }

    fn lengths(store: &Path) -> [Option<usize>; 2] {
        let storage = open(store).unwrap();
        [b"a", b"b"].map(|key| storage.get(Keyspace::Sys, key).unwrap().map(|value| value.len()))
    }

    #[test]
    fn releases_take_turns_and_the_journal_stays_empty_in_ours() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        for turn in 1..4 {
            let (journal, _) = write_as_before(&store, &[("a", &vec![1; turn]), ("b", &[2])], turn % 2);
            assert_eq!(lengths(&store), [Some(turn), Some(1)]);
            let storage = open(&store).unwrap();
            let mut batch = storage.batch();
            batch.remove(Keyspace::Sys, "b");
            batch.commit().unwrap();
            storage.rewrite().unwrap();
            drop(storage);
            assert_eq!((lengths(&store), fs::metadata(journal).unwrap().len()), ([Some(turn), None], 0));
        }
    }

    #[test]
    fn a_lost_page_is_a_torn_tail_unless_a_table_has_later_batches() {
        for flushed in [0, 3] {
            let dir = tempfile::tempdir().unwrap();
            let store = dir.path().join("store");
            let (journal, mut bytes) =
                write_as_before(&store, &[("a", &[1; 10]), ("b", &[7; 20_000]), ("c", &[1])], flushed);
            let lost = bytes.windows(64).position(|bytes| bytes == [7; 64]).unwrap() + 5_000;
            bytes[lost..lost + 4_096].fill(0);
            fs::write(journal, bytes).unwrap();
            match flushed {
                0 => assert_eq!(lengths(&store), [Some(10), None]),
                _ => assert!(open(&store).is_err_and(|error| error.is_corruption())),
            }
        }
    }

    #[test]
    fn a_value_that_looks_like_a_batch_is_no_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let (_, batch) = write_as_before(&dir.path().join("other"), &[("a", &[1; 100])], 0);
        let value = [&[7; 20_000][..], &batch, &[7; 20_000]].concat();
        let store = dir.path().join("store");
        let (journal, mut bytes) = write_as_before(&store, &[("a", &[1; 100]), ("b", &value)], 1);
        // The end of the last batch never reached the disk.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        bytes[used - END_BYTES..].fill(0);
        fs::write(journal, bytes).unwrap();
        assert_eq!(lengths(&store), [Some(100), None]);
    }

    #[test]
    fn a_corrupt_seqno_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let (journal, mut bytes) = write_as_before(&store, &[("a", &[1]), ("b", &[2])], 1);
        let at = bytes.len() / 2 + 5;
        for wrong in [0, 1_u64 << 63] {
            bytes[at..at + 8].copy_from_slice(&wrong.to_le_bytes());
            fs::write(&journal, &bytes).unwrap();
            assert!(open(&store).is_err_and(|error| error.is_corruption()), "{wrong}");
        }
    }
}
