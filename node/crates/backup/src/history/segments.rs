//! The pieces in a target's listing, and which of them continue a backup. Nothing here does I/O.
//!
//! A piece has no base. It names its branch, and the Raft entries that it lies between:
//!
//! ```text
//! id       20261219T182000123Z-r4711-tail-9f3a01bc
//! format   kuorum-tail-1+h5f0c91d2a4e7b863+t9a41c07e+s12f0+p77c1d0b3
//! ```
//!
//! `s` is the index of the entry before the piece, and `p` the checksum of the last change up to that entry. Pieces may
//! overlap each other and the backups. Older builds do not take such an id for a backup's, and leave pieces alone.
//! The format of an encrypted piece also has its SHA-256, as `d`.

use std::fmt;

use kuorum_base::clock::date;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use crate::format::{self, Keys};
use crate::history::origin::BackupOrigin;
use crate::target::ListedObject;

/// The beginning of `meta.format` for a piece. Its bytes are those of an increment.
const FORMAT: &str = "kuorum-tail-1";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentId {
    /// The time at which its last entry was applied.
    pub(crate) taken_ms: u64,
    pub(crate) revision: Revision,
    /// Random, since two members may upload the same entries.
    pub(crate) nonce: u32,
}

/// A position in the Raft log of one branch.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LogPoint {
    pub(crate) index: u64,
    /// The checksum of the last change up to there, where it is known.
    pub(crate) checksum: Option<u32>,
}

/// A complete piece. It has the entries after `after`, up to `end`.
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

/// The complete pieces of a listing, of all branches. They are sorted by their start.
#[derive(Default)]
pub(crate) struct Segments(Vec<Segment>);

/// The pieces that follow a backup.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Tail<'a> {
    /// Those that continue it without a hole, in the order of replay.
    pub(crate) segments: Vec<&'a Segment>,
    /// The end of the last one, or else of the backup.
    pub(crate) end: LogPoint,
    /// The last piece behind a hole.
    pub(crate) stranded: Option<&'a Segment>,
}

impl SegmentId {
    pub(crate) fn parse(id: &str) -> Option<Self> {
        let [taken, revision, "tail", nonce] = id.split('-').collect::<Vec<_>>()[..] else { return None };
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
    /// The end of a listed backup or piece.
    pub(crate) fn at_end_of(object: &ListedObject) -> Self {
        Self { index: object.meta.raft_index, checksum: BackupOrigin::of(&object.meta).and_then(|origin| origin.tail) }
    }

    /// Whether two Raft logs differ up to this entry.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        self.index == other.index && self.checksum.zip(other.checksum).is_some_and(|(one, other)| one != other)
    }
}

impl Segment {
    /// `None` for any other object, and for a piece that is not complete.
    pub(crate) fn of(object: &ListedObject) -> Option<Self> {
        let name = SegmentId::parse(&object.meta.id).filter(|_| object.is_complete)?;
        let format = Some(object.meta.format.as_str()).filter(|format| format.split('+').next() == Some(FORMAT))?;
        let after = LogPoint {
            index: u64::from_str_radix(format::values(format, 's').next()?, 16).ok()?,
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

    /// The format of a piece that lies between these points.
    pub(crate) fn format(branch: u64, after: LogPoint, end: LogPoint) -> String {
        let origin = BackupOrigin { branch, tail: end.checksum, members: Vec::new(), bootstrap: None, parent: None };
        let previous = after.checksum.map(|checksum| format!("+p{checksum:x}")).unwrap_or_default();
        format!("{FORMAT}{origin}+s{:x}{previous}", after.index)
    }

    /// Whether a restore that has reached this backup has no use for the piece.
    pub(crate) fn is_covered_by(&self, backup: &ExistingBackup) -> bool {
        self.branch == backup.branch && self.end.index <= backup.index
    }

    /// The piece as a link of a chain.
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
    pub(crate) fn of(objects: &[ListedObject]) -> Self {
        let mut segments: Vec<Segment> = objects.iter().filter_map(Segment::of).collect();
        segments.sort_by_key(|segment| segment.after.index);
        Self(segments)
    }

    pub(crate) fn of_branch(&self, branch: u64) -> impl Iterator<Item = &Segment> {
        self.0.iter().filter(move |segment| segment.branch == branch)
    }

    /// The piece of a branch that reaches furthest.
    pub(crate) fn last(&self, branch: u64) -> Option<&Segment> {
        self.of_branch(branch).max_by_key(|segment| (segment.end.index, &segment.id))
    }

    /// The pieces that follow a backup of this branch, which ends at `start`.
    pub(crate) fn after(&self, branch: u64, start: LogPoint) -> Tail<'_> {
        let mut unseen = self.of_branch(branch).peekable();
        let (mut segments, mut end, mut candidates) = (Vec::new(), start, Vec::<&Segment>::new());
        loop {
            candidates.extend(std::iter::from_fn(|| unseen.next_if(|segment| segment.after.index <= end.index)));
            candidates.retain(|segment| segment.end.index > end.index && !segment.after.contradicts(end));
            // A piece that begins right here has proved that it continues the same log.
            let rank = |segment: &&&Segment| (segment.after.index == end.index, segment.end.index);
            let Some(next) = candidates.iter().max_by_key(rank) else { break };
            segments.push(*next);
            end = next.end;
        }
        Tail { segments, end, stranded: self.last(branch).filter(|last| last.end.index > end.index) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::restore::tests::object;

    /// A piece of branch 1, taken at the minute of its last index. Each entry adds a revision.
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

    /// The ends of the pieces that follow entry 10, and the end of the last one behind a hole.
    fn check(objects: &[ListedObject]) -> (Vec<u64>, Option<u64>) {
        let segments = Segments::of(objects);
        let tail = segments.after(1, LogPoint { index: 10, checksum: Some(1) });
        (
            tail.segments.iter().map(|segment| segment.end.index).collect(),
            tail.stranded.map(|segment| segment.end.index),
        )
    }

    #[test]
    fn a_piece_round_trips_through_its_metadata() {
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
    fn pieces_may_overlap_and_end_at_a_hole() {
        let check = |spans: &[(u64, u64)]| check(&Vec::from_iter(spans.iter().map(|span| segment(span.0, span.1))));
        assert_eq!(check(&[(2, 8), (8, 10)]), (vec![], None));
        assert_eq!(check(&[(14, 20), (8, 14), (8, 12)]), (vec![14, 20], None));
        assert_eq!(check(&[(10, 12), (9, 15), (15, 16)]), (vec![12, 15, 16], None));
        assert_eq!(check(&[(10, 12), (13, 15), (15, 16)]), (vec![12], Some(16)));
    }

    #[test]
    fn a_piece_of_another_log_continues_nothing() {
        let point = |index, checksum| LogPoint { index, checksum: Some(checksum) };
        let objects = [segment_between(point(10, 1), point(12, 2)), segment_between(point(12, 3), point(15, 4))];
        assert_eq!(check(&objects), (vec![12], Some(15)));
    }
}
