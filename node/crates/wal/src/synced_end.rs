//! Records how far the WAL was synced, so that recovery notices a lost end.
//!
//! A WAL that has lost its newest segment, or its last records, is a valid shorter WAL. So a small file beside the
//! segments names the newest one and its synced length. It is overwritten after each sync, and is itself synced only
//! once for each segment. So it may lag, which is harmless: it is never ahead of the durable records.
//!
//! ```text
//! node, cluster, data directory | sequence, first index, file id | term | last write, end | CRC-32C u32     u64,
//! little-endian
//! ```
//!
//! etcd and earlier releases ignore the file. It counts for nothing if it names another WAL, or if the WAL has reached
//! a later term.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use kuorum_base::warn;

use super::segment::SegmentName;
use super::{Disk, DiskFile, Index, LogError, Metadata, Term};

/// etcd warns of each unknown file in the WAL directory, unless its name ends like this.
pub(super) const END_NAME: &str = "end.tmp";
const NUMBERS: usize = 9;
const FILE_BYTES: usize = NUMBERS * 8 + 4;
/// A disk that loses power may destroy the synced bytes in the sector that it is writing.
const SECTOR_BYTES: u64 = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SyncedEnd {
    pub(super) metadata: Metadata,
    pub(super) segment: SegmentName,
    /// See [`DiskFile::id`].
    pub(super) file_id: u64,
    /// The term of the hard state.
    pub(super) term: Term,
    /// The offset of the last append.
    pub(super) last_write: u64,
    pub(super) end: u64,
}

/// The end of a WAL, as recovery has found it.
pub(super) struct FoundEnd {
    pub(super) metadata: Metadata,
    pub(super) segment: SegmentName,
    pub(super) file_id: u64,
    pub(super) term: Term,
    /// The offset after the last valid record.
    pub(super) end: u64,
    /// The offset after the torn record that follows it, if there is one.
    pub(super) torn_end: Option<u64>,
    pub(super) file_bytes: u64,
}

/// Why a WAL that is accepted may lack acknowledged records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The last synced write looks torn.
    TornAfterSync,
    /// The segment is a copy, and ends earlier than the original. A copy of a running member does.
    EarlierCopy,
    /// Nothing says how far the WAL was synced, and its last segment ends like one that has a successor.
    Closed,
}

/// The writer of the file. The WAL goes on without it, since a member must work on a full disk.
pub(super) enum EndFile {
    Closed,
    Open(Arc<dyn DiskFile>),
    /// The next segment tries again.
    Unwritable,
}

/// Compares the end of a WAL with the recorded one.
///
/// # Errors
/// Synced records are missing, and no torn write or copy explains that.
pub(super) fn judge(synced: Option<&SyncedEnd>, found: &FoundEnd) -> Result<Option<Doubt>, LogError> {
    let is_current = |synced: &&SyncedEnd| synced.metadata == found.metadata && synced.term >= found.term;
    let synced = synced.filter(is_current);
    if let Some(synced) = synced.filter(|synced| synced.segment.sequence > found.segment.sequence) {
        return Err(synced.missing());
    }
    let Some(synced) = synced.filter(|synced| synced.segment == found.segment) else {
        return Ok((found.file_bytes <= found.end).then_some(Doubt::Closed));
    };
    if found.end >= synced.end {
        return Ok(None);
    }
    let lost = |corruption| {
        let evidence = format!("{END_NAME} says that it was synced up to offset {}", synced.end);
        Err(LogError::Corrupt { file: found.segment.to_string(), offset: found.end, damage: corruption, evidence })
    };
    if found.file_bytes < synced.end {
        let is_torn = found.end >= synced.last_write && found.torn_end.is_some();
        return if is_torn { Ok(Some(Doubt::TornAfterSync)) } else { lost("the file is truncated") };
    }
    let torn_from = synced.last_write.min(synced.end.saturating_sub(SECTOR_BYTES));
    if found.end >= torn_from || found.torn_end.is_some_and(|torn_end| torn_end > torn_from) {
        return Ok(Some(Doubt::TornAfterSync));
    }
    if found.file_id == synced.file_id { lost("its last records are erased") } else { Ok(Some(Doubt::EarlierCopy)) }
}

impl Doubt {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::TornAfterSync => {
                "the last write to the WAL is torn although it was synced, and may have been acknowledged"
            }
            Self::EarlierCopy => {
                "this copy of the WAL lacks the last acknowledged writes, as a copy of a running member does"
            }
            Self::Closed => {
                "the last WAL segment is closed or truncated; if anything followed it, acknowledged writes are missing"
            }
        }
    }
}

impl SyncedEnd {
    /// `None` if the file is missing, unreadable or torn.
    pub(super) fn read(disk: &dyn Disk) -> Option<Self> {
        let mut bytes = [0; FILE_BYTES];
        disk.open(END_NAME).and_then(|file| file.read_at(&mut bytes, 0)).ok()?;
        let (numbers, _) = bytes.as_chunks::<8>();
        let [node_id, cluster_id, data_dir, sequence, first_index, file_id, term, last_write, end] =
            <[[u8; 8]; NUMBERS]>::try_from(numbers).ok()?.map(u64::from_le_bytes);
        let read = Self {
            metadata: Metadata { node_id, cluster_id, data_dir },
            segment: SegmentName { sequence, first_index: Index::new(first_index) },
            file_id,
            term: Term::new(term),
            last_write,
            end,
        };
        (read.encode() == bytes).then_some(read)
    }

    /// The error for a WAL that lacks this segment.
    pub(super) fn missing(&self) -> LogError {
        LogError::Gap { reason: format!("the newest segment {} is missing, with acknowledged records", self.segment) }
    }

    fn encode(&self) -> [u8; FILE_BYTES] {
        let Self { metadata, segment, file_id, term, last_write, end } = self;
        let numbers: [u64; NUMBERS] = [
            metadata.node_id,
            metadata.cluster_id,
            metadata.data_dir,
            segment.sequence,
            segment.first_index.get(),
            *file_id,
            term.get(),
            *last_write,
            *end,
        ];
        let mut bytes = [0; FILE_BYTES];
        let (content, crc) = bytes.split_at_mut(NUMBERS * 8);
        content.copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
        bytes
    }
}

impl EndFile {
    /// Records a new end. Only the call that opens the file syncs it. After a failure the file lags.
    pub(super) fn update(&mut self, disk: &dyn Disk, end: &SyncedEnd) {
        match self {
            Self::Closed => *self = Self::write(disk, end),
            Self::Open(file) => drop(file.overwrite_lazily(&end.encode())),
            Self::Unwritable => {}
        }
    }

    /// Records an end durably.
    fn write(disk: &dyn Disk, end: &SyncedEnd) -> Self {
        let written = open_or_create(disk).and_then(|file| {
            file.write_at(&end.encode(), 0)?;
            file.sync().map(|_| file)
        });
        match written {
            Ok(file) => Self::Open(file),
            Err(error) => {
                warn!("the end of the WAL can't be recorded, so a start may miss its loss", error = error.to_string());
                Self::Unwritable
            }
        }
    }
}

fn open_or_create(disk: &dyn Disk) -> io::Result<Arc<dyn DiskFile>> {
    match disk.open(END_NAME) {
        Ok(file) => return Ok(file),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        // It may belong to another user.
        Err(_) => disk.remove(END_NAME)?,
    }
    let file = disk.create(END_NAME)?;
    disk.sync_dir().map(|()| file)
}
