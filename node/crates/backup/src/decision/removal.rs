//! Decides which objects a member removes from its target.
//!
//! Nothing is removed until its replacement has been read back. An expired backup waits for a later full backup. A tail
//! segment waits for each increment that has its entries.
//!
//! A member can read back an encrypted backup only by its SHA-256, which a marker or a directory has. Where nobody has
//! that, the tail segments stay until the increment expires. The tail segments of a corrupt or lost increment stay too:
//! they still restore the points in time between two chains.
//!
//! The schedule says which backups have expired, and the [catalog](crate::catalog) says which of those it may delete. A
//! point in time is *promised* while it lies within the schedule's retention.

use std::collections::BTreeSet;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_policy::backup_id::BackupId;
use kuorum_state::policy::backup::{ExistingBackup, chain_from, deletable, tip};

use super::tail_turn::SEGMENTS_MAX;
use crate::catalog::Restorable;
use crate::history::listing::newest_chain;
use crate::history::segments::{Segment, SegmentId, Segments};
use crate::marker::{Marker, MarkerId, MarkerKind};
use crate::target::{ListedObject, UNFINISHED_MS_MIN, find};

/// The most read-backs that a member remembers. An increment needs one only until its tail segments are removed.
pub(crate) const READ_BACKS_MAX: usize = 128;
/// The most increments that a member reads back for another writer. It must remember them all, or it would read them
/// without end. Earlier ones were read while they were the last.
const INHERITED_MAX: usize = READ_BACKS_MAX / 4;

/// The knowledge that a member has of a backup's bytes in the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Evidence {
    /// The backup was read back, and is intact.
    Sound,
    Corrupt,
    /// This member wrote the backup, and has not read it back yet.
    Written,
    /// A read-back would show whether the backup is intact.
    Checkable,
    /// This member has no way to check the backup.
    Unknowable,
}

/// The facts from which a member decides what to remove.
pub(crate) struct Situation<'a> {
    /// The backups of this member's branch, sorted by id.
    pub(crate) backups: &'a [ExistingBackup],
    pub(crate) segments: &'a Segments,
    /// The backups that retention may delete.
    pub(crate) expired: &'a [String],
    pub(crate) evidence: &'a dyn Fn(&ExistingBackup) -> Evidence,
    /// A backup replaces tail segments only if it was taken by this Unix time. The delay is for restores and copies
    /// that have listed those segments.
    pub(crate) settled_ms: u64,
    /// The Unix time from which the schedule promises each point in time. `None` if a plugin decides.
    pub(crate) kept_since_ms: Option<u64>,
    /// True while the newest chain or its tail is known to be broken.
    pub(crate) is_in_doubt: bool,
    /// True if this member has taken the newest backup.
    pub(crate) owns_newest: bool,
}

/// The objects to remove now, and the backups to read back.
#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) struct Removals {
    /// The backups to read back. More may be removed afterwards.
    pub(crate) to_read: BTreeSet<String>,
    /// The backup that expired backups wait for. It is read first: the others may arrive faster than they are read.
    pub(crate) awaited: Option<String>,
    /// The backups to remove, each before its base.
    pub(crate) backups: Vec<String>,
    /// The tail segments to remove.
    pub(crate) segments: Vec<String>,
}

impl Removals {
    /// Returns the id of the backup to read back first, or `None` if none is left to read.
    pub(crate) fn next_read(&self) -> Option<&String> {
        self.awaited.as_ref().or(self.to_read.first())
    }
}

/// The expired backups that may go, and the backup that must be read back before more of them may.
#[derive(Default)]
struct Replaced {
    backups: Vec<String>,
    awaited: Option<String>,
}

impl Situation<'_> {
    /// Decides which backups and tail segments may be removed now, and which backups to read back next.
    pub(crate) fn decide(&self) -> Removals {
        let mut to_read = BTreeSet::new();
        for backup in self.backups {
            if self.is_settled(backup) && self.evidence_of(backup) == Evidence::Written {
                to_read.insert(backup.id.clone());
            }
        }
        for backup in self.unread_of_other_writers() {
            to_read.insert(backup.id.clone());
        }

        let Replaced { backups, awaited } = self.replaced_backups();
        if let Some(id) = &awaited {
            to_read.insert(id.clone());
        }

        // While the chain or its tail is broken, a restore may need any tail segment.
        let segments = if self.is_in_doubt { Vec::new() } else { self.replaced_segments(&mut to_read) };
        Removals { to_read, awaited, backups, segments }
    }

    /// Returns the backups of the newest chain that this member reads back in place of their writer. That writer may
    /// be gone, or may have missed the target's answer. Only the member that took the newest backup does this.
    fn unread_of_other_writers(&self) -> Vec<&ExistingBackup> {
        if !self.owns_newest {
            return Vec::new();
        }

        let mut chain = newest_chain(self.backups);
        chain.retain(|backup| self.is_settled(backup));
        let first_recent = chain.len().saturating_sub(INHERITED_MAX);

        let mut unread = Vec::new();
        for (position, backup) in chain.into_iter().enumerate() {
            let is_first_or_recent = position == 0 || position >= first_recent;
            if is_first_or_recent && !backup.is_verified && self.evidence_of(backup) == Evidence::Checkable {
                unread.push(backup);
            }
        }
        unread
    }

    /// Returns what this member knows about the bytes of a backup.
    fn evidence_of(&self, backup: &ExistingBackup) -> Evidence {
        if failpoint::is_enabled(Failpoint::RemovalWithoutReadBack) {
            return Evidence::Sound;
        }
        (self.evidence)(backup)
    }

    /// Returns true if a backup was read back, and is intact.
    fn is_sound(&self, backup: &ExistingBackup) -> bool {
        self.evidence_of(backup) == Evidence::Sound
    }

    /// Returns true if a backup is old enough to replace tail segments, see [`Self::settled_ms`].
    fn is_settled(&self, backup: &ExistingBackup) -> bool {
        backup.taken_ms <= self.settled_ms
    }

    /// Returns true if a backup was not read back yet, and this member can read it back.
    fn can_read_back(&self, backup: &ExistingBackup) -> bool {
        matches!(self.evidence_of(backup), Evidence::Written | Evidence::Checkable)
    }

    /// Returns true if the time of a backup lies within the retention that the schedule promises.
    fn is_promised(&self, backup: &ExistingBackup) -> bool {
        self.kept_since_ms.is_some_and(|since_ms| backup.taken_ms >= since_ms)
    }

    /// Returns the expired backups that may be removed: a chain that stays has all their entries, and was read back.
    fn replaced_backups(&self) -> Replaced {
        let expired_ids: BTreeSet<&String> = self.expired.iter().collect();
        let expired: Vec<&ExistingBackup> =
            self.backups.iter().filter(|backup| expired_ids.contains(&backup.id)).collect();
        let Some(expired_index) = expired.iter().map(|backup| backup.index).max() else {
            return Replaced::default();
        };
        let expired_revision = expired.iter().map(|backup| backup.revision).max();
        if expired_revision.is_some_and(|revision| self.are_expired_still_needed(revision, expired_index, &expired_ids))
        {
            return Replaced::default();
        }
        let Some(full) = self.replacing_full(expired_index, &expired_ids) else {
            return Replaced::default();
        };

        // Follow its chain while the backups are sound, until it has all entries of the expired ones.
        let mut sound_index = None;
        let mut awaited = None;
        for backup in chain_from(self.backups, full) {
            if expired_ids.contains(&backup.id) {
                break;
            }
            if !self.is_sound(backup) {
                if self.can_read_back(backup) {
                    awaited = Some(backup.id.clone());
                }
                break;
            }
            sound_index = Some(backup.index);
            if backup.index >= expired_index {
                break;
            }
        }

        let covered = expired.iter().filter(|backup| sound_index.is_some_and(|index| backup.index <= index));
        let covered_ids: Vec<String> = covered.map(|backup| backup.id.clone()).collect();
        let backups = deletable(self.backups, &covered_ids);
        for id in &backups {
            assert!(expired_ids.contains(id), "backup {id} would be removed, but has not expired");
        }
        Replaced { backups, awaited }
    }

    /// Chooses the full backup whose chain replaces the expired backups, which end at `expired_index`. Returns `None`
    /// if no full backup that stays is sound or can be read back.
    fn replacing_full(&self, expired_index: u64, expired_ids: &BTreeSet<&String>) -> Option<&ExistingBackup> {
        let staying = self.backups.iter().filter(|backup| backup.base.is_none() && !expired_ids.contains(&backup.id));
        let usable = staying.filter(|full| self.is_sound(full) || self.can_read_back(full));
        usable.max_by_key(|full| {
            let needs_no_download = full.index >= expired_index && self.is_sound(full);
            (needs_no_download, full.index)
        })
    }

    /// Returns true if promised points in time may depend on the expired backups, which end at `expired_revision`
    /// and `expired_index`.
    ///
    /// That concerns the points in the gap between the expired backups and the next intact chain.
    fn are_expired_still_needed(
        &self,
        expired_revision: i64,
        expired_index: u64,
        expired_ids: &BTreeSet<&String>,
    ) -> bool {
        let restorable = Restorable::of(self.backups);
        let corrupt = self.backups.iter().filter(|backup| self.evidence_of(backup) == Evidence::Corrupt);
        let corrupt_chains: BTreeSet<&str> = corrupt.filter_map(|backup| restorable.full_of(&backup.id)).collect();

        // Sort the later backups that stay by the state of their chain.
        let mut in_corrupt_chain = Vec::new();
        let mut in_intact_chain = Vec::new();
        for backup in self.backups {
            if backup.revision < expired_revision || expired_ids.contains(&backup.id) {
                continue;
            }
            match restorable.full_of(&backup.id) {
                Some(full) if corrupt_chains.contains(full) => in_corrupt_chain.push(backup),
                Some(_) => in_intact_chain.push(backup),
                None => {}
            }
        }

        let Some(next) = in_intact_chain.into_iter().min_by_key(|backup| backup.order()) else {
            return false;
        };
        // Changes of users and leases make no revision. If a gap has only those, its tail segments show it.
        let is_in_gap = |segment: &Segment| segment.end.index > expired_index && segment.after.index < next.index;
        let has_gap = next.revision > expired_revision || self.segments.of_branch(next.branch).any(is_in_gap);
        let follows_gap = next.base.is_none() && has_gap;
        if !follows_gap || !self.is_promised(next) {
            return false;
        }

        // A route into the gap begins with an expired backup, and may lead around a corrupt one.
        let gap_has_backups = in_corrupt_chain.iter().any(|backup| backup.order() < next.order());
        let gap_has_segments = self.segments.of_branch(next.branch).any(|segment| segment.after.index < next.index);
        // The increment that closes the gap is uploaded after the full backup.
        let gap_may_be_closed_soon = !self.is_settled(next);
        gap_has_backups || gap_has_segments || gap_may_be_closed_soon
    }

    /// Returns the ids of the tail segments that may be removed, because backups have replaced them. Adds to `to_read`
    /// the backups that must be read back before more segments may be removed.
    fn replaced_segments(&self, to_read: &mut BTreeSet<String>) -> Vec<String> {
        let chains = Restorable::of(self.backups);
        let mut restorable: Vec<&ExistingBackup> =
            self.backups.iter().filter(|backup| chains.has(&backup.id)).collect();
        restorable.sort_by_key(|backup| backup.index);
        let settled: Vec<&ExistingBackup> =
            restorable.iter().copied().filter(|backup| self.is_settled(backup)).collect();

        // The last increment of the previous chain may reach further than the full backup that the tail continues.
        // So both of these must cover a segment.
        let Some(tip) = tip(self.backups) else { return Vec::new() };
        let Some(last_settled) = settled.last().copied() else { return Vec::new() };
        let mut covered: Vec<&Segment> = self.segments.of_branch(tip.branch).collect();
        let segment_count = covered.len();
        covered.retain(|segment| segment.is_covered_by(last_settled) && segment.is_covered_by(tip));
        let Some(first_index) = covered.iter().map(|segment| segment.after.index).min() else {
            return Vec::new();
        };

        let spans = self.increments_after(first_index);
        let oldest_index = self.backups.iter().map(|backup| backup.index).min().unwrap_or(0);
        let sound: Vec<&ExistingBackup> = settled.into_iter().filter(|backup| self.is_sound(backup)).collect();
        let sound_index = sound.iter().map(|backup| backup.index).max();
        let sound_full_index = sound.iter().filter(|backup| backup.base.is_none()).map(|full| full.index).max();
        let is_crowded = segment_count >= SEGMENTS_MAX / 2;

        // A restore can't begin at a corrupt full backup, so neither it nor its increments end a gap.
        let corrupt = self.backups.iter().filter(|backup| self.evidence_of(backup) == Evidence::Corrupt);
        let corrupt_ids: BTreeSet<&str> = corrupt.map(|backup| backup.id.as_str()).collect();
        let mut gap_ends = restorable;
        gap_ends.retain(|backup| chains.full_of(&backup.id).is_some_and(|full| !corrupt_ids.contains(full)));

        let mut replaced = Vec::new();
        for segment in covered {
            let end_index = segment.end.index;
            let overlapping: Vec<&Span<'_>> = spans.iter().filter(|span| span.overlaps(segment)).collect();

            // The segment waits for each increment that has its entries, and for a sound backup that covers it.
            let mut awaited: Vec<&ExistingBackup> = overlapping.iter().map(|span| span.increment).collect();
            awaited.retain(|increment| !self.is_sound(increment));
            if awaited.is_empty() && sound_index.is_none_or(|index| index < end_index) {
                awaited.push(last_settled);
            }

            // Entries that no increment has are in a gap between two chains. The later segments of a gap need the
            // earlier ones, so all expire with the backup that ends the gap.
            let is_in_increments = index_reached(segment.after.index.max(oldest_index), &overlapping) >= end_index;
            let gap_end = gap_ends.get(gap_ends.partition_point(|backup| backup.index < end_index));
            let fills_promised_gap = !is_in_increments && gap_end.is_none_or(|end| self.is_promised(end));

            // Too many segments pause the uploads. The newest state counts for more than the points in time before a
            // sound full backup.
            let must_make_space = is_crowded && sound_full_index.is_some_and(|index| end_index <= index);

            if (awaited.is_empty() && !fills_promised_gap) || must_make_space {
                assert!(
                    sound_index.is_some_and(|index| end_index <= index),
                    "tail segment {} ends at index {end_index}, but the sound backups end at {sound_index:?}",
                    segment.id
                );
                replaced.push(segment.id.clone());
            }
            for backup in awaited {
                if self.is_settled(backup) && self.can_read_back(backup) {
                    to_read.insert(backup.id.clone());
                }
            }
        }
        replaced
    }

    /// Returns the increments that end after a Raft index, ordered by their start.
    fn increments_after(&self, index: u64) -> Vec<Span<'_>> {
        let mut spans = Vec::new();
        for increment in self.backups.iter().filter(|backup| backup.index > index) {
            let Some(base_id) = &increment.base else { continue };
            let base_position = self.backups.binary_search_by(|backup| backup.id.cmp(base_id)).ok();
            let after = base_position.map(|position| self.backups[position].index);
            spans.push(Span { after, increment });
        }
        spans.sort_by_key(|span| span.after);
        spans
    }
}

/// An increment, and the Raft index after which its entries begin.
struct Span<'a> {
    /// The last index of the base. `None` if the base is lost.
    after: Option<u64>,
    increment: &'a ExistingBackup,
}

impl Span<'_> {
    /// Returns true if the increment may have some of the entries of a tail segment.
    fn overlaps(&self, segment: &Segment) -> bool {
        let begins_before_its_end = self.after.is_none_or(|after| after < segment.end.index);
        begins_before_its_end && segment.after.index < self.increment.index
    }
}

/// Returns the Raft index up to which these increments have all entries after `start`. `spans` is sorted by start.
fn index_reached(start: u64, spans: &[&Span<'_>]) -> u64 {
    let mut reached = start;
    for span in spans {
        if span.after.is_some_and(|after| after <= reached) {
            reached = reached.max(span.increment.index);
        }
    }
    reached
}

/// Finds the remains that may be removed: unfinished uploads, and markers without a backup.
#[derive(Clone, Copy)]
pub(crate) struct Remains {
    /// Remains from before this Unix time stay, since they may belong to another history.
    pub(crate) since_ms: u64,
    /// The retention clock.
    pub(crate) now_ms: u64,
}

impl Remains {
    /// Returns the ids of the incomplete backups and markers that are old enough to be removed.
    ///
    /// A lost backup may miss only its metadata, so its remains stay for the whole retention, `keep_ms`.
    pub(crate) fn of_backups(self, objects: &[ListedObject], keep_ms: u64) -> Vec<String> {
        self.incomplete_older_than(objects, keep_ms.max(UNFINISHED_MS_MIN), date_of_backup_or_marker)
    }

    /// Returns the ids of the markers that an older build left behind when it deleted their backups. `objects` is
    /// sorted by id.
    pub(crate) fn of_markers(self, objects: &[ListedObject], cluster: u64) -> Vec<String> {
        let expired_ms = self.since_ms..self.now_ms.saturating_sub(UNFINISHED_MS_MIN);

        let mut ids = Vec::new();
        for object in objects.iter().filter(|object| object.meta.cluster == cluster) {
            let Some(Marker { id, base, .. }) = Marker::of(object) else { continue };
            let is_unknown_to_older_builds = id.kind != MarkerKind::Verified;
            if is_unknown_to_older_builds && expired_ms.contains(&id.at_ms) && find(objects, &base).is_none() {
                ids.push(id.to_string());
            }
        }
        ids
    }

    /// Returns the ids of the incomplete tail segments that are old enough to be removed.
    pub(crate) fn of_segments(self, objects: &[ListedObject]) -> Vec<String> {
        self.incomplete_older_than(objects, UNFINISHED_MS_MIN, |id| Some(SegmentId::parse(id)?.taken_ms))
    }

    /// Returns the ids of the incomplete objects that are older than `age_ms`. `date_of` reads the Unix time from an
    /// id. It returns `None` for other kinds of objects, which are left out.
    fn incomplete_older_than(
        self,
        objects: &[ListedObject],
        age_ms: u64,
        date_of: fn(&str) -> Option<u64>,
    ) -> Vec<String> {
        let expired_ms = self.since_ms..self.now_ms.saturating_sub(age_ms);

        let mut ids = Vec::new();
        for object in objects.iter().filter(|object| !object.is_complete) {
            if date_of(&object.meta.id).is_some_and(|date_ms| expired_ms.contains(&date_ms)) {
                ids.push(object.meta.id.clone());
            }
        }
        ids
    }
}

/// Returns the Unix time in the id of a backup or a marker, or `None` for any other id.
fn date_of_backup_or_marker(id: &str) -> Option<u64> {
    match MarkerId::parse(id) {
        Some(marker) => Some(marker.at_ms),
        None => Some(BackupId::parse(id)?.taken_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::segments::tests::segment;

    /// Each backup is its last index, its kind, and the first letter of its evidence: `5iS` is a sound increment.
    /// Its revision equals its index, unless a digit follows.
    /// Tail segments end at 3, 5 and 7, and the retention begins at 7. Returns the indexes of the backups to read, in
    /// their order, those to delete, and the tail segments that go.
    fn check(text: &str, expired: usize, settled_ms: u64) -> (Vec<u64>, Vec<u64>, usize) {
        let id_of = |number: usize| format!("{number:03}");
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let backup = |(number, word): (usize, &&[u8])| {
            let index = u64::from(word[0] - b'0');
            let (id, base) = (id_of(number), (word[1] == b'i').then(|| id_of(number - 1)));
            let revision = word.get(3).map_or(index.cast_signed(), |digit| i64::from(digit - b'0'));
            ExistingBackup { id, base, revision, index, branch: 1, taken_ms: index, bytes: 1, is_verified: false }
        };
        let backups: Vec<ExistingBackup> = words.iter().enumerate().map(backup).collect();
        let number = |id: &String| id.parse::<usize>().unwrap();
        let evidence = &|backup: &ExistingBackup| match words[number(&backup.id)][2] {
            b'S' => Evidence::Sound,
            b'X' => Evidence::Corrupt,
            b'W' => Evidence::Written,
            b'C' => Evidence::Checkable,
            _ => Evidence::Unknowable,
        };
        let segments = &Segments::of(&[segment(1, 3), segment(3, 5), segment(5, 7)]);
        let expired = &Vec::from_iter((0..expired).map(id_of));
        let removals = Situation {
            backups: &backups,
            segments,
            expired,
            evidence,
            settled_ms,
            kept_since_ms: Some(7),
            is_in_doubt: false,
            owns_newest: true,
        }
        .decide();
        let index = |id: &String| backups[number(id)].index;
        let first = removals.next_read();
        let later = removals.to_read.iter().filter(|id| Some(*id) != first);
        (
            first.into_iter().chain(later).map(index).collect(),
            removals.backups.iter().map(index).collect(),
            removals.segments.len(),
        )
    }

    #[test]
    fn a_segment_stays_until_each_increment_with_its_entries_is_read_back() {
        assert_eq!(check("1fS 6iW", 0, 5), (vec![], vec![], 0), "a restore may have listed them");
        assert_eq!(check("1fS 6iW", 0, 6), (vec![6], vec![], 0));
        assert_eq!(check("1fU 6iS", 0, 6), (vec![], vec![], 2));
        assert_eq!(check("1fS 4iS 7iC", 0, 9), (vec![7], vec![], 1));
        assert_eq!(check("1fS 3iS 5iX 7iS 8fS", 0, 9), (vec![], vec![], 2));
        assert_eq!(check("1fS 3iU 7iS", 0, 9), (vec![], vec![], 2));
        assert_eq!(check("1fS 7fC", 0, 9), (vec![7], vec![], 0));
        assert_eq!(check("1fS 7fS", 0, 9), (vec![], vec![], 0), "they alone have their points in time");
        assert_eq!(check("1fS 6fS 7iS", 0, 9), (vec![], vec![], 2), "the gap has expired");
        assert_eq!(check("7fS", 0, 9), (vec![], vec![], 3));
    }

    #[test]
    fn a_corrupt_full_backup_does_not_end_a_gap() {
        let removed_segments = |text| check(text, 0, 9).2;
        assert_eq!(removed_segments("1fS 5fS 8fS"), 2, "a restore after index 5 begins at the second backup");
        assert_eq!(removed_segments("1fS 5fX 8fS"), 0, "it begins at the first, and needs all segments");
        assert_eq!(removed_segments("1fS 3fX 5iS 8fS"), 1, "the increment has the entries of one segment");
    }

    #[test]
    fn an_expired_backup_stays_until_a_later_chain_is_read_back() {
        assert_eq!(check("1fC 2iC 2fC", 2, 0), (vec![2], vec![], 0));
        assert_eq!(check("1fC 2iC 2fS", 2, 0), (vec![], vec![2, 1], 0));
        assert_eq!(check("1fC 2iC 2fS 3fC", 2, 0), (vec![], vec![2, 1], 0));
        assert_eq!(check("1fC 2iC 2fX 3fU", 2, 0), (vec![], vec![], 0));
        assert_eq!(check("1fC 3iC 2fS 4iC", 2, 0), (vec![4], vec![], 0), "the full backup lacks an entry");
        assert_eq!(check("1fC 3iC 2fS 4iS", 2, 0), (vec![], vec![3, 1], 0));
    }

    #[test]
    fn the_newest_chain_is_read_back_whoever_has_written_it() {
        assert_eq!(check("7fU 8fC 9iC", 0, 8).0, [8]);
        let long = format!("8fC{}", " 9iC".repeat(2 * READ_BACKS_MAX));
        assert_eq!(check(&long, 0, 9).0.len(), 1 + INHERITED_MAX, "it forgets some, and reads them again");
    }

    #[test]
    fn an_expired_backup_stays_while_promised_points_in_time_depend_on_it() {
        let deleted = |text| check(text, 1, 9).1;
        assert_eq!(["1fS 6fS", "1fS 7fS"].map(deleted), [vec![1], vec![]], "tail segments fill the gap");
        assert_eq!(["1fS 1fS 7fS", "1fS 1fX 7fS"].map(deleted), [vec![1], vec![]], "it replaces a corrupt one");
        assert_eq!(["1fS 6fS1", "1fS 7fS1"].map(deleted), [vec![1], vec![]], "only users or leases have changed");
    }

    #[test]
    fn the_backup_that_expired_ones_wait_for_is_read_first() {
        assert_eq!(check("1fW 2iW 3iW 4fW 5iW", 3, 9).0, [4, 1, 2, 3, 5]);
    }
}
