//! The tail segments in a target's listing, and which of them continue a backup. Nothing here does I/O.
//!
//! A tail segment is a small object with the newest Raft entries. It has no base. It names its branch, and the Raft
//! entries that it lies between:
//!
//! ```text
//! id       20261219T182000123Z-r4711-tail-9f3a01bc
//! format   kuorum-tail-1+h5f0c91d2a4e7b863+t9a41c07e+s12f0+p77c1d0b3
//! ```
//!
//! `s` is the index of the entry before the segment, and `p` the checksum of the last change up to that entry. The
//! format of an encrypted segment also has its SHA-256, as `d`. Segments may overlap each other and the backups. A
//! *hole* is a range of entries that no segment has. Older builds do not take a segment's id for a backup's, and leave
//! segments alone.

use std::fmt;

use kuorum_base::clock::date;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use crate::format::{self, Keys};
use crate::history::origin::BackupOrigin;
use crate::target::ListedObject;

/// The beginning of `meta.format` for a tail segment. Its bytes are those of an increment.
const FORMAT: &str = "kuorum-tail-1";

/// The parts of the id of a tail segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentId {
    /// The time at which its last entry was applied.
    pub(crate) taken_ms: u64,
    pub(crate) revision: Revision,
    /// A random number, since two members may upload the same entries.
    pub(crate) nonce: u32,
}

/// A position in the Raft log of one branch.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LogPoint {
    pub(crate) index: u64,
    /// The checksum of the last change up to there, where it is known.
    pub(crate) checksum: Option<u32>,
}

/// A complete tail segment. It has the entries after `after`, up to `end`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Segment {
    pub(crate) id: String,
    pub(crate) branch: u64,
    pub(crate) after: LogPoint,
    pub(crate) end: LogPoint,
    pub(crate) revision: i64,
    pub(crate) taken_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) keys: Keys,
}

/// The complete tail segments of a listing, of all branches. They are sorted by their start.
#[derive(Default)]
pub(crate) struct Segments(Vec<Segment>);

/// The tail segments that follow a backup.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Tail<'a> {
    /// The segments that continue the backup without a hole, in the order of replay.
    pub(crate) segments: Vec<&'a Segment>,
    /// The end of the last of those segments, or of the backup if there is none.
    pub(crate) end: LogPoint,
    /// The last segment after a hole. `None` if there is no hole.
    pub(crate) stranded: Option<&'a Segment>,
}

impl SegmentId {
    /// Parses the id of a tail segment. Returns `None` for any other id.
    pub(crate) fn parse(id: &str) -> Option<Self> {
        let fields: Vec<&str> = id.split('-').collect();
        let [taken, revision, "tail", nonce] = fields[..] else { return None };
        Some(Self {
            taken_ms: date::parse_compact(taken)?,
            revision: Revision(revision.strip_prefix('r')?.parse().ok()?),
            nonce: u32::from_str_radix(nonce, 16).ok()?,
        })
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-r{}-tail-{:08x}", date::compact(self.taken_ms), self.revision.0, self.nonce)
    }
}

impl LogPoint {
    /// Returns the point at which a listed backup or tail segment ends.
    pub(crate) fn at_end_of(object: &ListedObject) -> Self {
        let checksum = BackupOrigin::of(&object.meta).and_then(|origin| origin.last_checksum);
        Self { index: object.meta.raft_index, checksum }
    }

    /// Returns true if two points prove that their Raft logs differ: they have one index, and different checksums.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        let Some(own_checksum) = self.checksum else { return false };
        let Some(other_checksum) = other.checksum else { return false };
        self.index == other.index && own_checksum != other_checksum
    }
}

impl Segment {
    /// Describes a listed object as a tail segment. Returns `None` for any other object, and for an incomplete one.
    pub(crate) fn of(object: &ListedObject) -> Option<Self> {
        let name = SegmentId::parse(&object.meta.id)?;
        let format = object.meta.format.as_str();
        let has_segment_format = format.split('+').next() == Some(FORMAT);
        if !object.is_complete || !has_segment_format {
            return None;
        }

        let after = LogPoint {
            index: format::first_number(format, 's')?,
            checksum: format::values(format, 'p').find_map(|value| u32::from_str_radix(value, 16).ok()),
        };
        Some(Self {
            id: object.meta.id.clone(),
            branch: BackupOrigin::of(&object.meta)?.branch,
            after,
            end: LogPoint::at_end_of(object),
            revision: name.revision.0,
            taken_ms: name.taken_ms,
            bytes: object.bytes,
            keys: Keys::of(object),
        })
    }

    /// Returns the `meta.format` of a tail segment that lies between these points.
    pub(crate) fn format(branch: u64, after: LogPoint, end: LogPoint) -> String {
        let origin =
            BackupOrigin { branch, last_checksum: end.checksum, members: Vec::new(), bootstrap: None, parent: None };
        let previous = match after.checksum {
            Some(checksum) => format!("+p{checksum:x}"),
            None => String::new(),
        };
        format!("{FORMAT}{origin}+s{:x}{previous}", after.index)
    }

    /// Returns true if the backup has all entries of this segment, so that a restore of the backup does not need it.
    pub(crate) fn is_covered_by(&self, backup: &ExistingBackup) -> bool {
        self.branch == backup.branch && self.end.index <= backup.index
    }

    /// Describes this segment as an increment of `base`, so that it can be a link of a chain.
    pub(crate) fn as_increment_of(&self, base: &str) -> ExistingBackup {
        ExistingBackup {
            id: self.id.clone(),
            base: Some(base.to_owned()),
            revision: self.revision,
            index: self.end.index,
            branch: self.branch,
            taken_ms: self.taken_ms,
            bytes: self.bytes,
            is_verified: false,
        }
    }
}

impl Segments {
    /// Collects the complete tail segments of a listing.
    pub(crate) fn of(objects: &[ListedObject]) -> Self {
        let mut segments: Vec<Segment> = objects.iter().filter_map(Segment::of).collect();
        segments.sort_by_key(|segment| segment.after.index);
        Self(segments)
    }

    /// Returns the tail segments of one branch, sorted by their start.
    pub(crate) fn of_branch(&self, branch: u64) -> impl Iterator<Item = &Segment> {
        self.0.iter().filter(move |segment| segment.branch == branch)
    }

    /// Returns the tail segment of a branch that reaches furthest, or `None` if the branch has none.
    pub(crate) fn last(&self, branch: u64) -> Option<&Segment> {
        self.of_branch(branch).max_by_key(|segment| (segment.end.index, &segment.id))
    }

    /// Returns the tail segments that follow a backup of this branch, which ends at `start`.
    pub(crate) fn after(&self, branch: u64, start: LogPoint) -> Tail<'_> {
        let mut unseen = self.of_branch(branch).peekable();
        let mut candidates: Vec<&Segment> = Vec::new();
        let mut segments = Vec::new();
        let mut end = start;
        loop {
            // A candidate begins at `end` or before it, reaches beyond it, and does not come from another Raft log.
            while let Some(segment) = unseen.next_if(|segment| segment.after.index <= end.index) {
                candidates.push(segment);
            }
            candidates.retain(|segment| segment.end.index > end.index && !segment.after.contradicts(end));

            // A segment that begins right at `end` has proved that it continues the same log, so it comes first.
            let best = candidates.iter().max_by_key(|segment| (segment.after.index == end.index, segment.end.index));
            let Some(&next) = best else { break };
            segments.push(next);
            end = next.end;
        }

        let stranded = self.last(branch).filter(|last| last.end.index > end.index);
        Tail { segments, end, stranded }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::restore::tests::object;

    /// A tail segment of branch 1, taken at the minute of its last index. Each entry adds a revision.
    pub(crate) fn segment(after: u64, through: u64) -> ListedObject {
        let point = |index| LogPoint { index, checksum: None };
        segment_between(point(after), point(through))
    }

    fn segment_between(after: LogPoint, end: LogPoint) -> ListedObject {
        let nonce = u32::try_from(after.index).unwrap();
        let id = SegmentId { taken_ms: end.index * 60_000, revision: Revision(end.index.cast_signed()), nonce };
        let mut object = object(&id.to_string(), None);
        (object.meta.raft_index, object.meta.format) = (end.index, Segment::format(1, after, end));
        object
    }

    /// The ends of the tail segments that follow entry 10, and the end of the last one behind a hole.
    fn check(objects: &[ListedObject]) -> (Vec<u64>, Option<u64>) {
        let segments = Segments::of(objects);
        let tail = segments.after(1, LogPoint { index: 10, checksum: Some(1) });
        (
            tail.segments.iter().map(|segment| segment.end.index).collect(),
            tail.stranded.map(|segment| segment.end.index),
        )
    }

    #[test]
    fn a_tail_segment_round_trips_through_its_metadata() {
        let (after, end) = (LogPoint { index: 3, checksum: Some(0xf) }, LogPoint { index: 9, checksum: Some(7) });
        let mut object = segment_between(after, end);
        object.meta.format += ".age";
        let segment = Segment::of(&object).unwrap();
        assert_eq!((segment.after, segment.end, segment.branch, segment.revision), (after, end, 1, 9));
        assert_eq!(segment.id, "19700101T000900000Z-r9-tail-00000003");
        assert_eq!(kuorum_policy::backup_id::BackupId::parse(&segment.id), None);
        assert_eq!(Segment::of(&ListedObject { is_complete: false, ..object }), None);
    }

    #[test]
    fn tail_segments_may_overlap_and_end_at_a_hole() {
        let check = |spans: &[(u64, u64)]| check(&Vec::from_iter(spans.iter().map(|span| segment(span.0, span.1))));
        assert_eq!(check(&[(2, 8), (8, 10)]), (vec![], None));
        assert_eq!(check(&[(14, 20), (8, 14), (8, 12)]), (vec![14, 20], None));
        assert_eq!(check(&[(10, 12), (9, 15), (15, 16)]), (vec![12, 15, 16], None));
        assert_eq!(check(&[(10, 12), (13, 15), (15, 16)]), (vec![12], Some(16)));
    }

    #[test]
    fn a_tail_segment_of_another_log_continues_nothing() {
        let point = |index, checksum| LogPoint { index, checksum: Some(checksum) };
        let objects = [segment_between(point(10, 1), point(12, 2)), segment_between(point(12, 3), point(15, 4))];
        assert_eq!(check(&objects), (vec![12], Some(15)));
    }
}
