//! Decides whether an invalid record in the last segment is a torn write or corruption.
//!
//! A power cut tears only records that no sync covered, and these are the end of the WAL. So an invalid record that is
//! followed by a later record is corruption. Without one, it is a torn tail.
//!
//! A **later record** is a frame that meets three conditions:
//! - It is well-formed (length, padding, every inner length, see `record`).
//! - It starts after the invalid record, if that record's header still shows its end. The value of a torn put may hold
//!   the image of a WAL, and frames inside that value never count. If the header is malformed, every aligned offset is
//!   tried.
//! - It is newer than all records before the invalid one, or it continues the invalid one. Entries compare by (term,
//!   index), hard states by (term, commit, vote) and marks by index. A stale frame is not newer.
//!
//! A frame continues the invalid record if its crc follows from the crc that this record claims. It also does if its
//! crc follows from the data itself, because then only the bytes around the data are corrupt. So an unchanged hard
//! state and a bare crc record count too. The chained crc cannot decide alone: if both the data and the claimed crc are
//! corrupt, the seed of the next crc is unknown.
//!
//! One case looks like corruption and is not. The pages of one unsynced write may reach the disk in any order, leaving
//! a hole of zeros before intact records. Every append that follows a sync starts with a crc record, the **sync
//! marker**. It says that all records before it were durable. So a hole of zeroed sectors is a torn write if no marker
//! follows it, and corruption if one does. A marker counts when the next record continues its crc. The price: bit rot
//! in the last append, in a value that itself holds a sector of zeros, is taken for a torn write.
//!
//! A missing marker is evidence only if the writer sets markers. etcd's segments and those written without syncs have
//! none. In them, a hole that is followed by records is corruption.

use crc32c::crc32c_append;

use super::record::{self, FRAME_ALIGN, FrameLayout, RecordKind};
use super::{HardState, Index, Term};

/// Disks write whole sectors of this size. etcd's decoder looks for torn writes at the same size.
const SECTOR_BYTES: u64 = 512;
/// The most bytes before a record's data. They are the length field, the type, the crc and the length of the data,
/// with the longest varints in use.
const HEADER_BYTES_MAX: usize = 32;
/// The longest record whose data is searched for when its header is corrupt. etcd's largest request is 1.5 MiB by
/// default.
const SEARCHED_BYTES_MAX: usize = 2 << 20;

/// The newest values in the records before the invalid one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NewestSeen {
    pub(super) term: Term,
    pub(super) index: Index,
    pub(super) state: HardState,
    pub(super) mark_index: Index,
    /// True when the newest entries follow a sync marker in their own segment, so their writer sets markers.
    pub(super) has_sync_markers: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum TailKind {
    /// No sync covered the invalid record.
    Torn,
    /// The record at this offset, counted from the invalid one, was written later.
    Corrupt { later: usize },
}

/// Classifies the invalid record at the start of `rest`. `offset` is its position in the segment, and `chain` is the
/// crc before it. `rest` extends past the last byte in use.
pub(super) fn classify(rest: &[u8], offset: u64, chain: u32, newest: &NewestSeen) -> TailKind {
    let invalid = record::frame_layout(rest);
    let start = invalid.map_or(FRAME_ALIGN, |layout| layout.end.next_multiple_of(FRAME_ALIGN));
    let mut is_first = true;
    let mut later = None;
    for at in (start..rest.len()).step_by(FRAME_ALIGN) {
        let frame = &rest[at..];
        let Some(layout) = record::layout(frame) else { continue };
        // Only the next record can continue the invalid one.
        let is_next = std::mem::replace(&mut is_first, false);
        if is_next && has_intact_data(&rest[..at], invalid.as_ref(), chain, frame, &layout) {
            return TailKind::Corrupt { later: at };
        }
        let repeats_claim = is_next && invalid.is_some_and(|invalid| continues(invalid.crc, frame, &layout));
        if repeats_claim || is_newer(frame, &layout, newest) {
            later = Some(at);
            break;
        }
    }
    let Some(later) = later else { return TailKind::Torn };
    if newest.has_sync_markers && has_hole(&rest[..later], offset) && !has_marker(rest, start) {
        TailKind::Torn
    } else {
        TailKind::Corrupt { later }
    }
}

fn continues(seed: u32, frame: &[u8], layout: &FrameLayout) -> bool {
    frame.get(layout.data_start..layout.data_end).is_some_and(|data| crc32c_append(seed, data) == layout.crc)
}

/// Whether `frame` continues the data in `gap` as it is. Then only the header of that data is corrupt, and no sector is
/// lost.
fn has_intact_data(gap: &[u8], invalid: Option<&FrameLayout>, chain: u32, frame: &[u8], layout: &FrameLayout) -> bool {
    if let Some(invalid) = invalid {
        let data = gap.get(invalid.data_start..invalid.data_end);
        return data.is_some_and(|data| continues(crc32c_append(chain, data), frame, layout));
    }
    if gap.len() > SEARCHED_BYTES_MAX {
        return false;
    }
    // At most seven bytes of padding follow the data, and the data starts somewhere in the first bytes.
    let ends = gap.len() - (FRAME_ALIGN - 1)..=gap.len();
    ends.into_iter().any(|end| {
        (FRAME_ALIGN..HEADER_BYTES_MAX.min(end))
            .any(|begin| continues(crc32c_append(chain, &gap[begin..end]), frame, layout))
    })
}

fn is_newer(frame: &[u8], layout: &FrameLayout, newest: &NewestSeen) -> bool {
    let data = &frame[layout.data_start..layout.data_end.min(frame.len())];
    match layout.kind {
        RecordKind::Entry => {
            let header = record::entry_header(data, layout.data_end - layout.data_start);
            header.is_some_and(|header| (header.term, header.index) > (newest.term, newest.index))
        }
        RecordKind::State => record::decode_state(data).is_some_and(|state| {
            let seen = newest.state;
            (state.term, state.commit) > (seen.term, seen.commit)
                || (state.term, state.commit) == (seen.term, seen.commit) && state.vote != seen.vote
        }),
        RecordKind::Snapshot => record::decode_snapshot(data).is_some_and(|mark| mark.index > newest.mark_index),
        RecordKind::Metadata | RecordKind::Crc => false,
    }
}

/// Returns true when a whole sector of `gap` is zero. The first sector counts as whole with the part that `gap`
/// covers, since a frame begins there, and none begins with zeros.
fn has_hole(gap: &[u8], offset: u64) -> bool {
    let first = usize::try_from(SECTOR_BYTES - offset % SECTOR_BYTES).expect("a sector is small").min(gap.len());
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let sector = usize::try_from(SECTOR_BYTES).expect("a sector is small");
    (first >= FRAME_ALIGN && is_zero(&gap[..first])) || gap[first..].chunks_exact(sector).any(is_zero)
}

fn has_marker(rest: &[u8], start: usize) -> bool {
    (start..rest.len()).step_by(FRAME_ALIGN).any(|at| {
        let Some(marker) = record::layout(&rest[at..]).filter(|layout| layout.kind == RecordKind::Crc) else {
            return false;
        };
        let next = &rest[(at + marker.end).min(rest.len())..];
        let with_data = record::layout(next).filter(|layout| layout.data_start < layout.data_end);
        with_data.is_some_and(|layout| continues(marker.crc, next, &layout))
    })
}
