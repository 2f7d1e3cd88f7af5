//! Segment files: their names, their layout, and a scanner that reads their records.
//!
//! A segment's name has its sequence number and the index of the first entry that it may hold (`%016x-%016x.wal`, as in
//! etcd). The file is preallocated. Its header is a crc, a metadata and a hard state record, and the appended records
//! follow.
//!
//! ```text
//! 0000000000000000-0000000000000000.wal   crc(0) metadata mark(0) | crc entry entry state | crc entry ...
//! 0000000000000001-00000000000004d2.wal   crc    metadata state   | crc entry ... 0 0 0 0 (preallocated)
//! ```
//!
//! Invariants: one crc chain runs through all records of all segments. Only zeros follow the last record. A segment
//! gets its name after its header is synced. An append that follows a sync begins with a crc record, so that recovery
//! can determine which records were durable (see `torn_write`).
//!
//! The scanner buffers a window of the file, never all of it. It checks framing and crc, and `recovery` checks the
//! content.

use std::sync::Arc;

use crc32c::crc32c_append;

use self::ScanResult::{End, Invalid, Record};
use super::Index;
use super::disk::DiskFile;
use super::error::LogError;
use super::record::{self, FrameLayout, RecordKind};
use super::segment_file::RESTORED_NAME;
use super::synced_end::END_NAME;

/// The name of a segment until its header is synced. The next segment overwrites one that a crash left behind.
pub const TMP_NAME: &str = "0.tmp";
/// Bytes read from a segment at once. This is large for a record and small for a segment. A longer record widens the
/// window while it is read.
const WINDOW_BYTES: usize = 1 << 20;
pub(super) const BROKEN_CHAIN: &str = "the crc record does not continue the records before it";

/// Whether a file of this name in the WAL directory belongs to the WAL. Such files must be moved or removed together.
pub fn is_wal_file(name: &str) -> bool {
    SegmentName::parse(name).is_some() || [TMP_NAME, END_NAME, RESTORED_NAME].contains(&name)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) sequence: u64,
    pub(super) first_index: Index,
}

impl SegmentName {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (sequence, first_index) = name.strip_suffix(".wal")?.split_once('-')?;
        let number = |text: &str| {
            let is_well_formed = text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            is_well_formed.then(|| u64::from_str_radix(text, 16).ok()).flatten()
        };
        Some(Self { sequence: number(sequence)?, first_index: Index::new(number(first_index)?) })
    }
}

impl std::fmt::Display for SegmentName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.sequence, self.first_index.get())
    }
}

pub(super) enum ScanResult {
    /// A well-formed record whose crc continues the chain.
    Record(FrameLayout),
    /// The end of the file, or zeros in place of a length.
    End,
    Invalid(&'static str),
}

pub(super) struct SegmentScanner {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) name: String,
    pub(super) size: u64,
    /// Offset of the next record.
    pub(super) offset: u64,
    /// The crc that the next record continues. `None` before the first record of the oldest segment.
    pub(super) chain: Option<u32>,
    window: Vec<u8>,
    window_offset: u64,
}

impl SegmentScanner {
    pub(super) fn new(file: Arc<dyn DiskFile>, name: String, chain: Option<u32>) -> Result<Self, LogError> {
        let size = file.size().map_err(|source| LogError::io("size", &name, 0, source))?;
        Ok(Self { file, name, size, offset: 0, chain, window: Vec::new(), window_offset: 0 })
    }

    /// Checks the next record without advancing.
    pub(super) fn peek(&mut self) -> Result<ScanResult, LogError> {
        let left = self.size - self.offset;
        let Some(field) = record::length_field(self.fill(8)?) else {
            let rest = self.fill(usize::try_from(left).unwrap_or(0))?;
            let is_zero = rest.iter().all(|byte| *byte == 0);
            return Ok(if is_zero { End } else { Invalid("less than a length field is left of the file") });
        };
        if field == 0 {
            return Ok(End);
        }
        let Some(bytes) = record::frame_bytes(field) else { return Ok(Invalid("not a length field")) };
        if bytes as u64 > left {
            return Ok(Invalid("the record is longer than the file"));
        }
        let Some(layout) = record::layout(self.fill(bytes)?) else { return Ok(Invalid("malformed record")) };
        let Some(chain) = self.chain else {
            // The chain of the oldest segment starts at any crc, because the segments before it may be gone.
            let is_crc = layout.kind == RecordKind::Crc;
            return Ok(if is_crc { Record(layout) } else { Invalid("does not start with a crc record") });
        };
        let crc = crc32c_append(chain, self.data(&layout));
        Ok(match layout.kind {
            _ if crc == layout.crc => Record(layout),
            RecordKind::Crc => Invalid(BROKEN_CHAIN),
            RecordKind::Metadata | RecordKind::Entry | RecordKind::State | RecordKind::Snapshot => {
                Invalid("checksum mismatch")
            }
        })
    }

    /// The offset after the next frame, if its length field is right.
    pub(super) fn frame_end(&mut self) -> Result<Option<u64>, LogError> {
        let bytes = record::length_field(self.fill(8)?).and_then(record::frame_bytes);
        Ok(bytes.map(|bytes| self.offset + bytes as u64))
    }

    /// The data of the record that `peek` found.
    pub(super) fn data(&self, layout: &FrameLayout) -> &[u8] {
        let start = self.window_start();
        &self.window[start + layout.data_start..start + layout.data_end]
    }

    pub(super) fn advance(&mut self, layout: &FrameLayout) {
        self.offset += layout.end as u64;
        self.chain = Some(layout.crc);
    }

    /// Returns the offset after the last nonzero byte, or the scanner's own offset if only zeros follow.
    pub(super) fn last_used(&mut self) -> Result<u64, LogError> {
        let mut at = self.offset;
        let mut used = self.offset;
        let left = usize::try_from(self.size.saturating_sub(at)).unwrap_or(usize::MAX);
        let zeros = vec![0; left.min(WINDOW_BYTES)];
        let mut chunk = zeros.clone();
        while at < self.size {
            let count = read(&*self.file, &self.name, &mut chunk, at)?;
            if count == 0 {
                break;
            }
            // Most of a new segment is zeros, and comparing slices is far quicker than testing each byte.
            if chunk[..count] != zeros[..count]
                && let Some(last) = chunk[..count].iter().rposition(|byte| *byte != 0)
            {
                used = at + last as u64 + 1;
            }
            at += count as u64;
        }
        Ok(used)
    }

    fn window_start(&self) -> usize {
        usize::try_from(self.offset - self.window_offset).expect("the window covers the offset")
    }

    /// Returns the next `wanted` bytes, or fewer at the end of the file.
    fn fill(&mut self, wanted: usize) -> Result<&[u8], LogError> {
        let is_covered = self.offset >= self.window_offset
            && self.offset + wanted as u64 <= self.window_offset + self.window.len() as u64;
        if !is_covered {
            let left = usize::try_from(self.size - self.offset).unwrap_or(usize::MAX);
            let bytes = wanted.max(WINDOW_BYTES).min(left);
            self.window.clear();
            self.window.shrink_to(WINDOW_BYTES);
            self.window.resize(bytes, 0);
            let count = read(&*self.file, &self.name, &mut self.window, self.offset)?;
            self.window.truncate(count);
            self.window_offset = self.offset;
        }
        let start = self.window_start();
        let end = self.window.len().min(start.saturating_add(wanted));
        Ok(&self.window[start..end])
    }
}

pub(super) fn read(file: &dyn DiskFile, name: &str, buffer: &mut [u8], offset: u64) -> Result<usize, LogError> {
    file.read_at(buffer, offset).map_err(|source| LogError::io("read", name, offset, source))
}
