//! Reads a journal of the engine as the engine does, and says where it is damaged.
//!
//! The engine cuts a journal where it can't read on, and goes on without the rest. That is right for a torn end alone.
//!
//! Most rows of a journal are in tables already. The engine passes over them, but takes microseconds for each. So [`Unflushed`] collects the
//! others on the way, as a shorter journal.
//!
//! ```text
//! batch   1 u8   items u32   number u64   the items   2 + 1 u8   xxh3 of the items u64   "FJL" 3
//! row     2 u8   kind u8   compression u8   space u64   lengths: key u16, value u32, stored value u32   key   value
//! clear   4 u8   space u64
//! ```

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek as _, SeekFrom};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::KEYSPACE_DIRS;

const BATCH: u8 = 1;
const ROW: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const BATCH_BYTES: usize = 1 + 4 + 8;
/// Both without the byte that says what follows.
const ROW_BYTES: usize = 1 + 1 + 8 + 2 + 4 + 4;
const CLEAR_BYTES: usize = 8;
const END_BYTES: usize = 1 + 8 + 4;
const MAGIC: [u8; 4] = *b"FJL\x03";

/// No store has so many batches. At twice as many the engine panics.
const NUMBER_MAX: u64 = 1 << 62;

const BUFFER_BYTES: usize = 1 << 20;

/// The part of a journal behind its last readable batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rest {
    /// Nothing: zeros, where the engine has reserved room.
    Empty,
    /// Something unreadable, without an intact batch behind it.
    Torn { offset: u64 },
    /// Something unreadable, and then an intact batch with this number.
    Hole { offset: u64, next: u64 },
    /// A batch whose number is not above the one before, or far too high. No crash leaves that, and no checksum covers the number.
    OutOfOrder { offset: u64 },
}

/// For each space, the number of a batch up to which its rows are in tables.
pub(super) type Flushed = [Option<u64>; KEYSPACE_DIRS.len()];

/// A journal without the rows that are in tables. The engine would take all of it into memory too.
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

    /// The journal, unless it is the same as before.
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
            // The last flushed batch of each space stays. By it, damage before it is told from a torn end, and a later batch
            // with a damaged number is not taken for a flushed one.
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

/// Reads a journal from its first batch to its last. `newest` is the highest number of a batch so far, in older journals too.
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

/// Looks at what stands behind the last readable batch.
fn rest(mut file: File, offset: u64, newest: u64) -> io::Result<Rest> {
    let mut piece = vec![0; BUFFER_BYTES];
    let mut at = offset;
    loop {
        // The engine makes the file larger than it needs. Most of that was never written, and takes no time this way.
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

/// A batch that is not whole.
struct Torn {
    number: u64,
    /// How far its rows would reach.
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

/// The length of the item that these bytes begin with, as its head says.
fn item_bytes(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [ROW, head @ ..] if head.len() >= ROW_BYTES => Some(1 + ROW_BYTES + payload_bytes(head)),
        [CLEAR, ..] => Some(1 + CLEAR_BYTES),
        _ => None,
    }
}

/// The bytes of a row's key and value, behind its head.
fn payload_bytes(head: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([head[10], head[11]])) + u32_at(head, 16) as usize
}

/// Whether a batch of rows may begin here: told by its first row's space, so that few places have to be read.
fn may_be_batch(bytes: &[u8]) -> bool {
    let row = bytes.get(BATCH_BYTES..BATCH_BYTES + 11);
    bytes[0] == BATCH && matches!(row, Some([ROW, _, _, 0..=3, 0, 0, 0, 0, 0, 0, 0]))
}

struct Batch {
    number: u64,
    bytes: u64,
}

/// Reads one batch. `None` when what stands there is no intact one.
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
        // Memory is taken as bytes come, whatever a damaged length says.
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
