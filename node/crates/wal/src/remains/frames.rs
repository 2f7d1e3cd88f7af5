//! Finds the records of one segment that pass their checksum, also behind a corrupt one.
//!
//! Each crc continues the one before it. After a corrupt record there are two candidates: the crc that it claims, and
//! the one of its data. The next record shows which is right. If that is the second, only the frame was corrupt, and
//! the data counts.

use crc32c::crc32c_append;

use crate::EntryKind;
use crate::record::{self, EntryHeader, FRAME_ALIGN, FrameLayout, RecordKind};

/// The most bytes before a record's data.
const HEADER_BYTES_MAX: usize = 32;
/// The longest frame whose data is searched for when its header is corrupt.
const SEARCHED_BYTES_MAX: usize = 16 << 20;
const ZEROS: [u8; 4_096] = [0; 4_096];

pub(super) enum Finding<'a> {
    Record { offset: usize, kind: RecordKind, data: &'a [u8] },
    Skipped { offset: usize, bytes: usize, may_be_entry: bool },
}

pub(super) struct Frames<'a> {
    bytes: &'a [u8],
    offset: usize,
    /// The offset after the last byte that is not zero.
    used: usize,
    /// The values that the crc may have at `offset`.
    chains: [u32; 2],
}

/// The header of an entry. The crc does not cover a record's kind, and a hard state reads as a ConfChange without data.
pub(super) fn entry_header(data: &[u8]) -> Option<EntryHeader> {
    let header = record::entry_header(data, data.len())?;
    let may_be_state = header.kind != EntryKind::Normal && record::decode_state(data).is_some();
    (!may_be_state && header.term.get() > 0 && header.index.get() > 0).then_some(header)
}

impl<'a> Frames<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        // Comparing slices is far quicker than testing each byte.
        let chunks = bytes.chunks(ZEROS.len()).rposition(|chunk| chunk != &ZEROS[..chunk.len()]).map_or(0, |at| at + 1);
        let written = &bytes[..bytes.len().min(chunks * ZEROS.len())];
        let used = written.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        Self { bytes, offset: 0, used, chains: [0; 2] }
    }

    /// The offset after the last finding.
    pub(super) fn end(&self) -> usize {
        self.offset
    }

    /// The well-formed frame at an offset, with its data.
    fn frame(&self, offset: usize) -> Option<(FrameLayout, &'a [u8])> {
        let rest = self.bytes.get(offset..)?;
        let layout = record::layout(rest)?;
        Some((layout, rest.get(layout.data_start..layout.data_end)?))
    }

    /// Moves on to the next well-formed frame.
    fn skip(&mut self) -> Finding<'a> {
        let offset = self.offset;
        let corrupt = record::frame_layout(&self.bytes[offset..]);
        let start = offset.saturating_add(corrupt.map_or(FRAME_ALIGN, |layout| layout.end)).min(self.bytes.len());
        let next = (start..self.used).step_by(FRAME_ALIGN).find_map(|at| Some((at, self.frame(at)?)));
        self.offset = next.map_or(self.used.max(start), |(at, _)| at);
        let gap = &self.bytes[offset..self.offset];
        if let Some((data, chain)) = next.and_then(|(_, (layout, data))| self.intact_data(gap, data, layout.crc)) {
            self.chains = [chain; 2];
            if entry_header(data).is_some() {
                return Finding::Record { offset, kind: RecordKind::Entry, data };
            }
            return Finding::Skipped { offset, bytes: gap.len(), may_be_entry: false };
        }
        self.chains[1] = corrupt.map_or(self.chains[1], |layout| layout.crc);
        let may_be_entry = corrupt.is_none_or(|layout| layout.kind == RecordKind::Entry || layout.end < gap.len());
        Finding::Skipped { offset, bytes: gap.len(), may_be_entry }
    }

    /// The data in a corrupt frame and its crc, if the next record continues that.
    fn intact_data(&self, gap: &'a [u8], next_data: &[u8], next_crc: u32) -> Option<(&'a [u8], u32)> {
        let ends = (gap.len().saturating_sub(FRAME_ALIGN - 1)..=gap.len()).filter(|end| *end <= SEARCHED_BYTES_MAX);
        let candidates = ends.flat_map(|end| (FRAME_ALIGN..HEADER_BYTES_MAX.min(end)).map(move |at| &gap[at..end]));
        let plausible = |data: &&[u8]| entry_header(data).is_some() || record::decode_state(data).is_some();
        let mut chained = candidates.filter(plausible).map(|data| (data, crc32c_append(self.chains[1], data)));
        chained.find(|(_, chain)| crc32c_append(*chain, next_data) == next_crc)
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Finding<'a>;

    fn next(&mut self) -> Option<Finding<'a>> {
        let offset = self.offset;
        if offset >= self.used {
            return None;
        }
        let Some((layout, data)) = self.frame(offset) else { return Some(self.skip()) };
        if layout.kind == RecordKind::Crc {
            self.chains = [self.chains[1], layout.crc];
        } else if self.chains.iter().any(|chain| crc32c_append(*chain, data) == layout.crc) {
            self.chains = [layout.crc; 2];
        } else {
            return Some(self.skip());
        }
        self.offset += layout.end;
        Some(Finding::Record { offset, kind: layout.kind, data })
    }
}
