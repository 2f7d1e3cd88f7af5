//! Encodes and decodes one WAL record in etcd's framing, without generated protobuf code.
//!
//! ```text
//! frame   length u64 LE (low 56 bits: record bytes; top byte 0x80 | padding when there is padding) | record |
//!         zero padding to 8 bytes
//! record  protobuf { 1: type, 2: crc32c, 3: data }, the crc rolling over the data of every record since the WAL began
//! data    by type: metadata, entry, hard state, (crc: none), snapshot mark; all small protobufs
//! ```
//!
//! The crc covers only the data, so the decoder is strict about all else. It requires fields in ascending order, the
//! shortest varints, exact lengths and no unknown field, which is what etcd writes. So a flipped bit outside the data
//! makes the record malformed, and cannot give it another meaning. Nothing here does I/O. The size of the input bounds
//! every allocation.

use bytes::Bytes;
use crc32c::crc32c_append;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::{EntryKind, HardState, Index, LogEntry, Metadata, SnapshotMark, Term};

/// Alignment of frames, in bytes. It keeps a sector boundary from tearing a length.
pub(super) const FRAME_ALIGN: usize = 8;
const LENGTH_BYTES: usize = 8;
/// The length field uses 56 bits for the length.
const LENGTH_MASK: u64 = (1 << 56) - 1;
/// The longest varint of a u64, by the protobuf encoding.
const VARINT_BYTES_MAX: usize = 10;

/// etcd's record types (wal.go).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    Metadata = 1,
    Entry = 2,
    State = 3,
    Crc = 4,
    Snapshot = 5,
}

impl RecordKind {
    fn from_number(number: u64) -> Option<Self> {
        let kinds = [Self::Metadata, Self::Entry, Self::State, Self::Crc, Self::Snapshot];
        kinds.into_iter().find(|kind| *kind as u64 == number)
    }
}

/// Encodes records into one reusable buffer and rolls the crc.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    pub(super) buffer: Vec<u8>,
    /// The crc after the last record. The next record continues it.
    pub(super) chain: u32,
}

impl Encoder {
    pub(super) fn start(&mut self, chain: u32) {
        self.buffer.clear();
        self.chain = chain;
    }

    pub(super) fn crc(&mut self) {
        self.frame(RecordKind::Crc, None);
    }

    pub(super) fn metadata(&mut self, metadata: &Metadata) {
        let mut header = FieldBuffer::of_numbers(&[metadata.node_id, metadata.cluster_id]);
        // Field 3 is Kuorum's own, and etcd's tools ignore it.
        if metadata.data_dir != 0 {
            header.field(3, metadata.data_dir);
        }
        self.frame(RecordKind::Metadata, Some((header.bytes(), &[])));
    }

    pub(super) fn entry(&mut self, entry: &LogEntry) {
        let mut header = FieldBuffer::of_numbers(&[entry.kind as u64, entry.term.get(), entry.index.get()]);
        if !entry.data.is_empty() {
            header.length(4, entry.data.len());
        }
        self.frame(RecordKind::Entry, Some((header.bytes(), &entry.data)));
    }

    pub(super) fn state(&mut self, state: &HardState) {
        let header = FieldBuffer::of_numbers(&[state.term.get(), state.vote, state.commit.get()]);
        self.frame(RecordKind::State, Some((header.bytes(), &[])));
    }

    pub(super) fn snapshot(&mut self, mark: &SnapshotMark) {
        let mut header = FieldBuffer::of_numbers(&[mark.index.get(), mark.term.get()]);
        let mut members = Vec::new();
        for (field, ids) in [(1_u8, &mark.voters), (2, &mark.learners)] {
            for id in ids {
                let mut id_field = FieldBuffer::of_numbers(&[]);
                id_field.field(field, *id);
                members.extend_from_slice(id_field.bytes());
            }
        }
        if mark.index > Index::new(0) || !members.is_empty() {
            // etcd refuses a mark above 0 without a conf state.
            header.length(3, members.len());
        }
        self.frame(RecordKind::Snapshot, Some((header.bytes(), &members)));
    }

    /// Writes one frame. `data` comes in two parts so that a payload is copied only once, straight into the buffer.
    pub(super) fn frame(&mut self, kind: RecordKind, data: Option<(&[u8], &[u8])>) {
        let (first, second) = data.unwrap_or_default();
        self.chain = crc32c_append(crc32c_append(self.chain, first), second);
        let mut header = FieldBuffer::of_numbers(&[kind as u64, u64::from(self.chain)]);
        if data.is_some() {
            header.length(3, first.len() + second.len());
        }
        let length = header.len + first.len() + second.len();
        let padding = length.wrapping_neg() % FRAME_ALIGN;
        let mut field = length as u64;
        if padding > 0 {
            field |= (0x80 | padding as u64) << 56;
        }
        self.buffer.reserve(LENGTH_BYTES + length + padding);
        self.buffer.extend_from_slice(&field.to_le_bytes());
        self.buffer.extend_from_slice(header.bytes());
        self.buffer.extend_from_slice(first);
        self.buffer.extend_from_slice(second);
        self.buffer.resize(self.buffer.len() + padding, 0);
    }
}

/// The few fixed fields before a payload, built on the stack.
struct FieldBuffer {
    bytes: [u8; 4 * (1 + VARINT_BYTES_MAX)],
    len: usize,
}

impl FieldBuffer {
    /// Starts with these values as the fields 1, 2 and so on.
    fn of_numbers(values: &[u64]) -> Self {
        let mut buffer = Self { bytes: [0; 4 * (1 + VARINT_BYTES_MAX)], len: 0 };
        (1..).zip(values).for_each(|(number, value)| buffer.field(number, *value));
        buffer
    }

    /// Begins a length-delimited field. Its content follows the buffer.
    fn length(&mut self, number: u8, bytes: usize) {
        self.push(number << 3 | 2);
        self.varint(bytes as u64);
    }

    fn push(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn varint(&mut self, value: u64) {
        encode_varint(value, &mut &mut self.bytes[self.len..]);
        self.len += encoded_len_varint(value);
    }

    fn field(&mut self, number: u8, value: u64) {
        self.push(number << 3);
        self.varint(value);
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The layout of a well-formed frame. Offsets count from its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameLayout {
    pub(super) kind: RecordKind,
    pub(super) crc: u32,
    pub(super) data_start: usize,
    pub(super) data_end: usize,
    /// The start of the next frame.
    pub(super) end: usize,
}

/// Splits a frame's length field into record bytes and padding bytes. `None` for a value that etcd never writes.
pub(super) fn frame_length(field: u64) -> Option<(usize, usize)> {
    let length = usize::try_from(field & LENGTH_MASK).ok()?;
    let padding = length.wrapping_neg() % FRAME_ALIGN;
    let top = if padding > 0 { 0x80 | padding as u64 } else { 0 };
    (length > 0 && field >> 56 == top).then_some((length, padding))
}

/// The size of the whole frame with this length field. Includes the length field and the padding.
pub(super) fn frame_bytes(field: u64) -> Option<usize> {
    frame_length(field).map(|(length, padding)| LENGTH_BYTES + length + padding)
}

/// Checks the structure of the frame at the start of `bytes`, but not its crc. `bytes` may end within an entry's
/// payload.
pub(super) fn layout(bytes: &[u8]) -> Option<FrameLayout> {
    let layout = frame_layout(bytes)?;
    let held = &bytes[layout.data_start.min(bytes.len())..layout.data_end.min(bytes.len())];
    let is_well_formed = match layout.kind {
        RecordKind::Entry => entry_header(held, layout.data_end - layout.data_start).is_some(),
        RecordKind::Metadata => decode_metadata(held).is_some(),
        RecordKind::State => decode_state(held).is_some(),
        RecordKind::Snapshot => decode_snapshot(held).is_some(),
        RecordKind::Crc => true,
    };
    is_well_formed.then_some(layout)
}

/// Checks the structure of a frame without its data. The length of the frame and the lengths in the record must agree.
pub(super) fn frame_layout(bytes: &[u8]) -> Option<FrameLayout> {
    let (length, padding) = frame_length(length_field(bytes)?)?;
    let record_end = LENGTH_BYTES.checked_add(length)?;
    let record = &bytes[..record_end.min(bytes.len())];
    let mut fields = FieldReader { bytes: record, at: LENGTH_BYTES };
    fields.tag(1, 0)?;
    let kind = RecordKind::from_number(fields.varint()?)?;
    fields.tag(2, 0)?;
    let crc = u32::try_from(fields.varint()?).ok()?;
    let mut data_bytes = 0;
    if kind != RecordKind::Crc {
        fields.tag(3, 2)?;
        data_bytes = usize::try_from(fields.varint()?).ok()?;
    }
    let end = record_end.checked_add(padding)?;
    let layout = FrameLayout { kind, crc, data_start: fields.at, data_end: record_end, end };
    (fields.at.checked_add(data_bytes)? == record_end).then_some(layout)
}

pub(super) fn length_field(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk::<LENGTH_BYTES>().map(|field| u64::from_le_bytes(*field))
}

/// The fields before an entry's payload.
pub(super) struct EntryHeader {
    pub(super) kind: EntryKind,
    pub(super) term: Term,
    pub(super) index: Index,
    payload_start: usize,
}

/// Reads the header of an entry of `length` bytes. `data` may end within the payload.
pub(super) fn entry_header(data: &[u8], length: usize) -> Option<EntryHeader> {
    let mut fields = FieldReader { bytes: data, at: 0 };
    let mut header =
        EntryHeader { kind: EntryKind::Normal, term: Term::new(0), index: Index::new(0), payload_start: length };
    let mut last = 0;
    while fields.at < length {
        let tag = fields.varint()?;
        if tag >> 3 <= last {
            return None;
        }
        last = tag >> 3;
        match (tag >> 3, tag & 7) {
            (1, 0) => header.kind = EntryKind::from_number(fields.varint()?)?,
            (2, 0) => header.term = Term::new(fields.varint()?),
            (3, 0) => header.index = Index::new(fields.varint()?),
            (4, 2) => {
                let payload = usize::try_from(fields.varint()?).ok()?;
                header.payload_start = fields.at;
                return (fields.at.checked_add(payload)? == length).then_some(header);
            }
            (_, _) => return None,
        }
    }
    (fields.at == length).then_some(header)
}

pub(super) fn decode_entry(data: &[u8]) -> Option<LogEntry> {
    let header = entry_header(data, data.len())?;
    let payload = Bytes::copy_from_slice(&data[header.payload_start..]);
    Some(LogEntry { term: header.term, index: header.index, kind: header.kind, data: payload })
}

pub(super) fn decode_metadata(data: &[u8]) -> Option<Metadata> {
    let [node_id, cluster_id, data_dir] = FieldReader { bytes: data, at: 0 }.numbers()?;
    Some(Metadata { node_id, cluster_id, data_dir })
}

pub(super) fn decode_state(data: &[u8]) -> Option<HardState> {
    let [term, vote, commit] = FieldReader { bytes: data, at: 0 }.numbers()?;
    Some(HardState { term: Term::new(term), vote, commit: Index::new(commit) })
}

/// Reads a mark. `None` for a joint configuration, which neither etcd nor Kuorum makes.
pub(super) fn decode_snapshot(data: &[u8]) -> Option<SnapshotMark> {
    let mut mark = SnapshotMark::default();
    let mut fields = FieldReader { bytes: data, at: 0 };
    let mut last = 0;
    while fields.at < data.len() {
        let tag = fields.varint()?;
        if tag >> 3 <= last {
            return None;
        }
        last = tag >> 3;
        match (tag >> 3, tag & 7) {
            (1, 0) => mark.index = Index::new(fields.varint()?),
            (2, 0) => mark.term = Term::new(fields.varint()?),
            (3, 2) => decode_members(fields.slice()?, &mut mark)?,
            (_, _) => return None,
        }
    }
    (!data.is_empty()).then_some(mark)
}

fn decode_members(members: &[u8], mark: &mut SnapshotMark) -> Option<()> {
    let mut fields = FieldReader { bytes: members, at: 0 };
    while fields.at < members.len() {
        let tag = fields.varint()?;
        match (tag >> 3, tag & 7) {
            (1, 0) => mark.voters.push(fields.varint()?),
            (2, 0) => mark.learners.push(fields.varint()?),
            (field @ (1 | 2), 2) => {
                let packed = fields.slice()?;
                let mut ids = FieldReader { bytes: packed, at: 0 };
                while ids.at < packed.len() {
                    let id = ids.varint()?;
                    if field == 1 { mark.voters.push(id) } else { mark.learners.push(id) }
                }
            }
            // `auto_leave` is false outside a joint configuration, and etcd writes it all the same.
            (5, 0) if fields.varint()? == 0 => {}
            (_, _) => return None,
        }
    }
    Some(())
}

/// Reads protobuf fields and checks every bound.
struct FieldReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> FieldReader<'a> {
    /// Reads a varint. `None` unless it has its shortest form.
    fn varint(&mut self) -> Option<u64> {
        let mut rest = self.bytes.get(self.at..)?;
        let value = decode_varint(&mut rest).ok()?;
        self.at += encoded_len_varint(value);
        (self.at == self.bytes.len() - rest.len()).then_some(value)
    }

    fn tag(&mut self, field: u64, wire_type: u64) -> Option<()> {
        (self.varint()? == field << 3 | wire_type).then_some(())
    }

    fn slice(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.varint()?).ok()?;
        let end = self.at.checked_add(length)?;
        let slice = self.bytes.get(self.at..end)?;
        self.at = end;
        Some(slice)
    }

    /// Reads a message that has only the number fields 1 to `N`, in order. A missing field is 0, but at least one
    /// must be there.
    fn numbers<const N: usize>(mut self) -> Option<[u64; N]> {
        let mut numbers = [0; N];
        let mut last = 0;
        while self.at < self.bytes.len() {
            let tag = self.varint()?;
            let field = usize::try_from(tag >> 3).ok()?;
            if tag & 7 != 0 || field <= last || field > N {
                return None;
            }
            last = field;
            numbers[field - 1] = self.varint()?;
        }
        (last > 0).then_some(numbers)
    }
}
