//! Parses a journal as fjall does, and reports where it is corrupt.
//!
//! fjall truncates a journal at the first unreadable batch, and silently loses the rest. That is right only for a torn tail.
//!
//! Most records of a journal are in tables already. fjall skips them on recovery, but takes microseconds for each. So the same
//! pass collects the others in [`Unflushed`], as a shorter journal.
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
const ROW: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const BATCH_BYTES: usize = 1 + 4 + 8;
/// The header sizes of a record and of a clear, without their tag byte.
const ROW_BYTES: usize = 1 + 1 + 8 + 2 + 4 + 4;
const CLEAR_BYTES: usize = 8;
const END_BYTES: usize = 1 + 8 + 4;
const MAGIC: [u8; 4] = *b"FJL\x03";

/// The highest plausible sequence number of a batch. At twice this, fjall panics.
const NUMBER_MAX: u64 = 1 << 62;

const BUFFER_BYTES: usize = 1 << 20;

/// The part of a journal after its last readable batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rest {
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
pub(super) type Flushed = [Option<u64>; KEYSPACE_DIRS.len()];

/// A journal without the records that are in tables. It is held in memory, as it would be by fjall.
#[derive(Default)]
pub(super) struct Unflushed {
    flushed: Flushed,
    bytes: Vec<u8>,
    is_shorter: bool,
}

impl Unflushed {
    pub(super) fn new(flushed: Flushed) -> Unflushed {
        Unflushed { flushed, ..Unflushed::default() }
    }

    /// The shorter journal. `None` if no record was left out.
    pub(super) fn shorter(&self) -> Option<&[u8]> {
        self.is_shorter.then_some(&self.bytes)
    }

    /// Adds the items of an intact batch.
    fn add(&mut self, number: u64, mut items: &[u8]) {
        let (start, mut count) = (self.bytes.len(), 0_u32);
        self.bytes.resize(start + BATCH_BYTES, BATCH);
        while let Some(bytes) = item_bytes(items) {
            let (item, rest) = items.split_at(bytes);
            items = rest;
            // The last flushed batch of each keyspace stays. It tells corruption before it from a torn tail, and it keeps a later
            // batch with a corrupt sequence number from passing as flushed.
            if let [ROW, _, _, space @ 0..=3, 0, 0, 0, 0, 0, 0, 0, ..] = item
                && self.flushed[usize::from(*space)].is_some_and(|flushed| number < flushed)
            {
                self.is_shorter = true;
            } else {
                self.bytes.extend_from_slice(item);
                count += 1;
            }
        }
        if count == 0 {
            return self.bytes.truncate(start);
        }
        let (head, kept) = self.bytes[start..].split_at_mut(BATCH_BYTES);
        head[1..5].copy_from_slice(&count.to_le_bytes());
        head[5..].copy_from_slice(&number.to_le_bytes());
        let checksum = xxh3_64(kept);
        self.bytes.push(END);
        self.bytes.extend_from_slice(&checksum.to_le_bytes());
        self.bytes.extend_from_slice(&MAGIC);
    }
}

/// Reads all batches of a journal. `newest` is the highest sequence number so far, including older journals.
pub(super) fn read(path: &Path, newest: &mut u64, unflushed: &mut Unflushed) -> io::Result<Rest> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    let (mut offset, mut last) = (0, 0);
    let mut items = Vec::new();
    while let Some(Batch { number, bytes }) = batch(&mut file, &mut items)? {
        if (number <= last && offset > 0) || number > NUMBER_MAX {
            return Ok(Rest::OutOfOrder { offset });
        }
        (offset, last) = (offset + bytes, number);
        unflushed.add(number, &items);
        *newest = number.max(*newest);
    }
    rest(file.into_inner(), offset, *newest)
}

/// Classifies the bytes after the last readable batch.
fn rest(mut file: File, offset: u64, newest: u64) -> io::Result<Rest> {
    let mut piece = vec![0; BUFFER_BYTES];
    let mut at = offset;
    loop {
        // fjall preallocates the file. Seeking to data skips the unwritten part, which is most of it.
        at = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
            Ok(written) => written,
            Err(rustix::io::Errno::NXIO) => return Ok(Rest::Empty),
            Err(_) => at,
        };
        file.seek(SeekFrom::Start(at))?;
        let read = file.read(&mut piece)?;
        if read == 0 {
            return Ok(Rest::Empty);
        }
        if piece[..read].iter().any(|byte| *byte != 0) {
            break;
        }
        at += read as u64;
    }
    file.seek(SeekFrom::Start(offset))?;
    let mut rest = Vec::new();
    file.read_to_end(&mut rest)?;
    let torn = Torn::at_start_of(&rest);
    let (mut items, mut at) = (Vec::new(), 0);
    while let Some(further) = (at..rest.len()).position(|at| may_be_batch(&rest[at..])) {
        at += further;
        if let Some(Batch { number, .. }) = batch(&mut &rest[at..], &mut items)?
            // A client may have put a value that looks like a batch.
            && number > newest
            && (at >= torn.bytes || number > torn.number)
        {
            return Ok(Rest::Hole { offset, next: number });
        }
        at += 1;
    }
    Ok(Rest::Torn { offset })
}

/// An incomplete batch.
struct Torn {
    number: u64,
    /// The length that its records declare.
    bytes: usize,
}

impl Torn {
    fn at_start_of(rest: &[u8]) -> Torn {
        let Some(head) = rest.first_chunk::<BATCH_BYTES>().filter(|head| head[0] == BATCH) else {
            return Torn { number: 0, bytes: 0 };
        };
        let number = u64::from_le_bytes(head[5..].try_into().expect("eight bytes are left"));
        let mut at = BATCH_BYTES;
        for _ in 0..u32_at(head, 1) {
            let Some(bytes) = rest.get(at..).and_then(item_bytes) else { break };
            at += bytes;
        }
        Torn { number, bytes: at }
    }
}

/// The length of the item that these bytes begin with, from its header.
fn item_bytes(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [ROW, head @ ..] if head.len() >= ROW_BYTES => Some(1 + ROW_BYTES + payload_bytes(head)),
        [CLEAR, ..] => Some(1 + CLEAR_BYTES),
        _ => None,
    }
}

/// The bytes of a record's key and value, which follow its header.
fn payload_bytes(head: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([head[10], head[11]])) + u32_at(head, 16) as usize
}

/// A cheap test whether a batch may begin here, by its first record's keyspace id. It leaves few offsets to parse.
fn may_be_batch(bytes: &[u8]) -> bool {
    let row = bytes.get(BATCH_BYTES..BATCH_BYTES + 11);
    bytes[0] == BATCH && matches!(row, Some([ROW, _, _, 0..=3, 0, 0, 0, 0, 0, 0, 0]))
}

struct Batch {
    number: u64,
    bytes: u64,
}

/// Reads one batch. `None` when it is not intact.
fn batch(from: &mut impl BufRead, items: &mut Vec<u8>) -> io::Result<Option<Batch>> {
    match try_batch(from, items) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        read => read,
    }
}

fn try_batch(from: &mut impl BufRead, items: &mut Vec<u8>) -> io::Result<Option<Batch>> {
    let start: [u8; BATCH_BYTES] = array(from)?;
    if start[0] != BATCH {
        return Ok(None);
    }
    let (count, number) = (u32_at(&start, 1), u64::from_le_bytes(start[5..].try_into().expect("eight bytes are left")));
    items.clear();
    for _ in 0..count {
        let [tag] = array(from)?;
        items.push(tag);
        let mut left = match tag {
            ROW => {
                let head: [u8; ROW_BYTES] = array(from)?;
                items.extend_from_slice(&head);
                payload_bytes(&head)
            }
            CLEAR => CLEAR_BYTES,
            _ => return Ok(None),
        };
        // Allocates only for bytes that exist, whatever a corrupt length says.
        while left > 0 {
            let there = from.fill_buf()?;
            let bytes = there.len().min(left);
            if bytes == 0 {
                return Ok(None);
            }
            items.extend_from_slice(&there[..bytes]);
            from.consume(bytes);
            left -= bytes;
        }
    }
    let end: [u8; END_BYTES] = array(from)?;
    let is_intact = end[0] == END && end[1..9] == xxh3_64(items).to_le_bytes() && end[9..] == MAGIC;
    Ok(is_intact.then_some(Batch { number, bytes: (BATCH_BYTES + items.len() + END_BYTES) as u64 }))
}

fn array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("a slice of four bytes"))
}
