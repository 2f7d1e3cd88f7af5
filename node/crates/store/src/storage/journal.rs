//! Parses a journal as fjall does, and reports where it is corrupt.
//!
//! fjall truncates a journal at the first unreadable batch, and silently loses the rest. That is right only for a torn tail.
//!
//! Most records of a journal are in tables already. fjall skips them on recovery, but takes microseconds for each. So the same
//! pass collects the others in [`TrimmedJournal`], as a shorter journal.
//!
//! ```text
//! batch   1 u8   items u32   number u64   the items   2 + 1 u8   xxh3 of the items u64   "FJL" 3
//! record  2 u8   kind u8   compression u8   keyspace u64   lengths: key u16, value u32, stored value u32   key   value
//! clear   4 u8   keyspace u64
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek as _, SeekFrom};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::fjall_engine::KEYSPACE_DIRS;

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
pub(super) enum JournalTail {
    /// Only the zeros of preallocated space.
    Empty,
    /// Unreadable bytes, with no intact batch after them.
    Torn { offset: u64 },
    /// Unreadable bytes, and then an intact batch with this sequence number.
    Hole { offset: u64, next: u64 },
    /// A sequence number that does not increase, or is far too high. No crash causes that, and no checksum covers the number.
    OutOfOrder { offset: u64 },
}

/// For each keyspace, the sequence number up to which its records are in tables.
pub(super) type FlushedSeqnos = [Option<u64>; KEYSPACE_DIRS.len()];

/// A journal without the records that are in tables. It is held in memory, as it would be by fjall.
#[derive(Default)]
pub(super) struct TrimmedJournal {
    flushed: FlushedSeqnos,
    bytes: Vec<u8>,
    is_trimmed: bool,
}

impl TrimmedJournal {
    pub(super) fn new(flushed: FlushedSeqnos) -> Self {
        Self { flushed, ..Self::default() }
    }

    /// The shorter journal. `None` if no record was left out.
    pub(super) fn trimmed(&self) -> Option<&[u8]> {
        self.is_trimmed.then_some(&self.bytes)
    }

    /// Adds the items of an intact batch.
    fn add(&mut self, seqno: u64, mut items: &[u8]) {
        let (start, mut count) = (self.bytes.len(), 0_u32);
        self.bytes.resize(start + BATCH_BYTES, BATCH);
        while let Some(bytes) = item_bytes(items) {
            let (item, rest) = items.split_at(bytes);
            items = rest;
            // The last flushed batch of each keyspace stays. It tells corruption before it from a torn tail, and it keeps a later
            // batch with a corrupt sequence number from passing as flushed.
            if let [RECORD, _, _, keyspace @ 0..=3, 0, 0, 0, 0, 0, 0, 0, ..] = item
                && self.flushed[usize::from(*keyspace)].is_some_and(|flushed| seqno < flushed)
            {
                self.is_trimmed = true;
            } else {
                self.bytes.extend_from_slice(item);
                count += 1;
            }
        }
        if count == 0 {
            return self.bytes.truncate(start);
        }
        let (header, kept) = self.bytes[start..].split_at_mut(BATCH_BYTES);
        header[1..5].copy_from_slice(&count.to_le_bytes());
        header[5..].copy_from_slice(&seqno.to_le_bytes());
        let checksum = xxh3_64(kept);
        self.bytes.push(END);
        self.bytes.extend_from_slice(&checksum.to_le_bytes());
        self.bytes.extend_from_slice(&MAGIC);
    }
}

/// Reads all batches of a journal. `newest` is the highest sequence number so far, including older journals.
pub(super) fn read(path: &Path, newest: &mut u64, unflushed: &mut TrimmedJournal) -> io::Result<JournalTail> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let (mut offset, mut last) = (0, 0);
    let mut items = Vec::new();
    while let Some(JournalBatch { seqno, bytes }) = read_batch(&mut file, &mut items)? {
        if (seqno <= last && offset > 0) || seqno > SEQNO_MAX {
            return Ok(JournalTail::OutOfOrder { offset });
        }
        (offset, last) = (offset + bytes, seqno);
        unflushed.add(seqno, &items);
        *newest = seqno.max(*newest);
    }
    classify_tail(file.into_inner(), offset, *newest)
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
