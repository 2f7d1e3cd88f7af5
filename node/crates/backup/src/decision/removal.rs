//! Decides which objects a member removes from its target.
//!
//! Nothing is removed until what replaces it has been read back. An expired backup waits for a later full one, and a
//! piece for each increment that has its entries. A member can read back an encrypted backup only by its SHA-256, which
//! a marker or a directory has. Where nobody has that, the pieces stay until the increment expires.
//! So do the pieces of an increment that is corrupt or lost: they still restore the moments between two chains.
//!
//! The schedule says which backups have expired, and the [catalog](crate::catalog) which of those it may
//! delete.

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

/// The most entries of `read_backs`. An increment needs one only until its pieces are removed.
pub(crate) const READ_BACKS_MAX: usize = 128;
/// The most increments that a member reads back for another writer. It must remember them all, or it would read them
/// without end. Earlier ones were read while they were the last.
const INHERITED_MAX: usize = READ_BACKS_MAX / 4;

/// The knowledge that a member has of a backup's bytes in the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Evidence {
    Sound,
    Corrupt,
    /// This member has written it, and not read it yet.
    Written,
    /// Reading it would tell.
    Checkable,
    Unknowable,
}

pub(crate) struct Situation<'a> {
    /// Those of this member's branch, sorted by id.
    pub(crate) backups: &'a [ExistingBackup],
    pub(crate) segments: &'a Segments,
    /// The backups that retention may delete.
    pub(crate) expired: &'a [String],
    pub(crate) evidence: &'a dyn Fn(&ExistingBackup) -> Evidence,
    /// A backup replaces pieces only if it was taken by this Unix time. The delay is for restores and copies that have
    /// listed them.
    pub(crate) settled_ms: u64,
    /// The Unix time from which the schedule promises each moment. `None` if a plugin decides.
    pub(crate) kept_since_ms: Option<u64>,
    /// True while the newest chain or its tail is known to be broken.
    pub(crate) is_in_doubt: bool,
    /// True if this member has taken the newest backup.
    pub(crate) owns_newest: bool,
}

#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) struct Removals {
    /// The backups to read back. More may be removed afterwards.
    pub(crate) to_read: BTreeSet<String>,
    /// The one that expired backups wait for. It is read first: the others may arrive faster than they are read.
    pub(crate) awaited: Option<String>,
    /// Each before its base.
    pub(crate) backups: Vec<String>,
    pub(crate) segments: Vec<String>,
}

impl Removals {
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
    pub(crate) fn decide(&self) -> Removals {
        let is_own_unread = |backup: &&ExistingBackup| self.is_settled(backup) && self.of(backup) == Evidence::Written;
        let unread = self.backups.iter().filter(is_own_unread).chain(self.inherited());
        let Replaced { backups, awaited } = self.replaced_backups();
        let mut to_read = unread.map(|backup| backup.id.clone()).chain(awaited.clone()).collect();
        let segments = if self.is_in_doubt { Vec::new() } else { self.replaced_segments(&mut to_read) };
        Removals { to_read, awaited, backups, segments }
    }

    /// The backups of the newest chain that their writer may never read: it is gone, or has missed the target's answer.
    fn inherited(&self) -> impl Iterator<Item = &ExistingBackup> {
        let mut chain = if self.owns_newest { newest_chain(self.backups) } else { Vec::new() };
        chain.retain(|backup| self.is_settled(backup));
        let first_recent = chain.len().saturating_sub(INHERITED_MAX);
        let recent = chain.into_iter().enumerate().filter(move |(at, _)| *at == 0 || *at >= first_recent);
        recent.map(|(_, backup)| backup).filter(|backup| !backup.is_verified && self.of(backup) == Evidence::Checkable)
    }

    fn of(&self, backup: &ExistingBackup) -> Evidence {
        if failpoint::is_enabled(Failpoint::RemovalWithoutReadBack) { Evidence::Sound } else { (self.evidence)(backup) }
    }

    fn is_settled(&self, backup: &ExistingBackup) -> bool {
        backup.taken_ms <= self.settled_ms
    }

    fn can_read(&self, backup: &ExistingBackup) -> bool {
        matches!(self.of(backup), Evidence::Written | Evidence::Checkable)
    }

    /// The expired backups that a sound chain, which stays, has all entries of.
    fn replaced_backups(&self) -> Replaced {
        let expired: BTreeSet<&String> = self.expired.iter().collect();
        let due = || self.backups.iter().filter(|backup| expired.contains(&backup.id));
        let Some(wanted) = due().map(|backup| backup.index).max() else { return Replaced::default() };
        let staying = self.backups.iter().filter(|backup| backup.base.is_none() && !expired.contains(&backup.id));
        if due().map(|backup| backup.revision).max().is_some_and(|revision| self.leans_on(revision, &expired)) {
            return Replaced::default();
        }
        let usable = staying.filter(|full| self.of(full) == Evidence::Sound || self.can_read(full));
        // One that is known to be sound saves a download.
        let rank = |full: &&'_ ExistingBackup| (full.index >= wanted && self.of(full) == Evidence::Sound, full.index);
        let Some(full) = usable.max_by_key(rank) else { return Replaced::default() };
        let (mut reached, mut awaited) = (None, None);
        for backup in chain_from(self.backups, full).into_iter().take_while(|backup| !expired.contains(&backup.id)) {
            if self.of(backup) != Evidence::Sound {
                awaited = self.can_read(backup).then(|| backup.id.clone());
                break;
            }
            reached = Some(backup.index);
            if backup.index >= wanted {
                break;
            }
        }
        let replaced = due().filter(|backup| Some(backup.index) <= reached).map(|backup| backup.id.clone());
        Replaced { backups: deletable(self.backups, &Vec::from_iter(replaced)), awaited }
    }

    /// Whether promised moments may depend on the expired backups up to a revision. Those before the next intact chain
    /// do if pieces have them, or if the way to them leads around a corrupt backup. They may if the increment that
    /// closes the gap is still on its way, since it follows the full backup.
    fn leans_on(&self, revision: i64, expired: &BTreeSet<&String>) -> bool {
        let restorable = Restorable::of(self.backups);
        let corrupt = self.backups.iter().filter(|backup| self.of(backup) == Evidence::Corrupt);
        let tainted = BTreeSet::from_iter(corrupt.filter_map(|backup| restorable.full_of(&backup.id)));
        let kept = self.backups.iter().filter(|backup| backup.revision >= revision && !expired.contains(&backup.id));
        let (detoured, intact): (Vec<&ExistingBackup>, Vec<_>) = kept
            .filter(|backup| restorable.has(&backup.id))
            .partition(|backup| restorable.full_of(&backup.id).is_some_and(|full| tainted.contains(full)));
        let Some(next) = intact.into_iter().min_by_key(|backup| backup.order()) else { return false };
        let has_detour = detoured.iter().any(|backup| backup.order() < next.order());
        let has_segments = self.segments.of_branch(next.branch).any(|segment| segment.after.index < next.index);
        let follows_gap = next.base.is_none() && next.revision > revision;
        follows_gap && self.is_promised(next) && (has_detour || has_segments || !self.is_settled(next))
    }

    fn is_promised(&self, backup: &ExistingBackup) -> bool {
        self.kept_since_ms.is_some_and(|since_ms| backup.taken_ms >= since_ms)
    }

    fn replaced_segments(&self, to_read: &mut BTreeSet<String>) -> Vec<String> {
        let restorable = Restorable::of(self.backups);
        let settled = || self.backups.iter().filter(|backup| restorable.has(&backup.id) && self.is_settled(backup));
        // The last increment of the previous chain may reach further than the full backup that the tail continues.
        let Some((tip, last)) = tip(self.backups).zip(settled().max_by_key(|backup| backup.index)) else {
            return Vec::new();
        };
        let own = self.segments.of_branch(tip.branch);
        let covered: Vec<&Segment> =
            own.filter(|segment| segment.is_covered_by(last) && segment.is_covered_by(tip)).collect();
        let Some(first) = covered.iter().map(|segment| segment.after.index).min() else { return Vec::new() };
        let spans = self.increments_after(first);
        let sound = || settled().filter(|backup| self.of(backup) == Evidence::Sound);
        let sound_index = sound().map(|backup| backup.index).max();
        // Before the uploads pause, the newest state counts for more than the moments before a sound full backup.
        let is_crowded = self.segments.of_branch(tip.branch).count() >= SEGMENTS_MAX / 2;
        let spare_index = sound().filter(|backup| is_crowded && backup.base.is_none()).map(|full| full.index).max();
        let mut by_index = Vec::from_iter(self.backups.iter().filter(|backup| restorable.has(&backup.id)));
        by_index.sort_by_key(|backup| backup.index);
        let oldest_index = self.backups.iter().map(|backup| backup.index).min().unwrap_or(0);
        let mut replaced = Vec::new();
        for segment in covered {
            let parts = Vec::from_iter(spans.iter().filter(|span| span.overlaps(segment)));
            let mut awaited = Vec::from_iter(parts.iter().map(|span| span.increment));
            awaited.retain(|increment| self.of(increment) != Evidence::Sound);
            if awaited.is_empty() && Some(segment.end.index) > sound_index {
                awaited.push(last);
            }
            let reach = |index: u64, span: &&Span<'_>| match span.after.is_some_and(|after| after <= index) {
                true => index.max(span.increment.index),
                false => index,
            };
            let is_in_increments = parts.iter().fold(segment.after.index.max(oldest_index), reach) >= segment.end.index;
            // The later pieces of a gap need the earlier ones, so all expire with the backup that ends it.
            let next = by_index.get(by_index.partition_point(|backup| backup.index < segment.end.index));
            let is_promised = next.is_some_and(|next| self.is_promised(next));
            if awaited.is_empty() && (is_in_increments || !is_promised) || Some(segment.end.index) <= spare_index {
                replaced.push(segment.id.clone());
            }
            let readable = awaited.into_iter().filter(|backup| self.is_settled(backup) && self.can_read(backup));
            to_read.extend(readable.map(|backup| backup.id.clone()));
        }
        replaced
    }

    /// The increments that reach past an index, ordered by their start.
    fn increments_after(&self, index: u64) -> Vec<Span<'_>> {
        let index_of =
            |id: &String| Some(self.backups[self.backups.binary_search_by(|base| base.id.cmp(id)).ok()?].index);
        let later = self.backups.iter().filter(|backup| backup.index > index);
        let spans = later.filter_map(|increment| Some(Span { after: index_of(increment.base.as_ref()?), increment }));
        let mut spans = Vec::from_iter(spans);
        spans.sort_by_key(|span| span.after);
        spans
    }
}

struct Span<'a> {
    /// The last index of the base. `None` if that is lost.
    after: Option<u64>,
    increment: &'a ExistingBackup,
}

impl Span<'_> {
    fn overlaps(&self, segment: &Segment) -> bool {
        self.after < Some(segment.end.index) && segment.after.index < self.increment.index
    }
}

/// The times within which the remains of uploads are removed. Those before `since_ms` may be another history's.
#[derive(Clone, Copy)]
pub(crate) struct Remains {
    pub(crate) since_ms: u64,
    /// The retention clock.
    pub(crate) now_ms: u64,
}

impl Remains {
    /// A lost backup may only lack its metadata, so its remains stay for the whole retention.
    pub(crate) fn of_backups(self, objects: &[ListedObject], keep_ms: u64) -> Vec<String> {
        let taken_ms = |id: &str| match MarkerId::parse(id) {
            Some(marker) => Some(marker.at_ms),
            None => Some(BackupId::parse(id)?.taken_ms),
        };
        self.older_than(objects, keep_ms.max(UNFINISHED_MS_MIN), taken_ms)
    }

    /// The markers that an older build has left behind when it deleted their backups. `objects` is sorted by id.
    pub(crate) fn of_markers(self, objects: &[ListedObject], cluster: u64) -> Vec<String> {
        let expired_ms = self.since_ms..self.now_ms.saturating_sub(UNFINISHED_MS_MIN);
        let mut ids = Vec::new();
        for Marker { id, base, .. } in
            objects.iter().filter(|object| object.meta.cluster == cluster).filter_map(Marker::of)
        {
            if id.kind != MarkerKind::Verified && expired_ms.contains(&id.at_ms) && find(objects, &base).is_none() {
                ids.push(id.to_string());
            }
        }
        ids
    }

    pub(crate) fn of_segments(self, objects: &[ListedObject]) -> Vec<String> {
        self.older_than(objects, UNFINISHED_MS_MIN, |id| Some(SegmentId::parse(id)?.taken_ms))
    }

    fn older_than(self, objects: &[ListedObject], age_ms: u64, taken_ms: fn(&str) -> Option<u64>) -> Vec<String> {
        let expired_ms = self.since_ms..self.now_ms.saturating_sub(age_ms);
        let ids = objects.iter().filter(|object| !object.is_complete).map(|object| &object.meta.id);
        ids.filter(|id| taken_ms(id).is_some_and(|taken_ms| expired_ms.contains(&taken_ms))).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::segments::tests::segment;

    /// Each backup is its last index, its kind, and the first letter of its evidence: `5iS` is a sound increment.
    /// Pieces end at 3, 5 and 7, and the retention begins at 7. Returns the indexes of the backups to read, in their
    /// order, those to delete, and the pieces that go.
    fn check(text: &str, expired: usize, settled_ms: u64) -> (Vec<u64>, Vec<u64>, usize) {
        let id_of = |number: usize| format!("{number:03}");
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let backup = |(number, word): (usize, &&[u8])| {
            let index = u64::from(word[0] - b'0');
            let (id, base) = (id_of(number), (word[1] == b'i').then(|| id_of(number - 1)));
            let revision = index.cast_signed();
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
    fn a_piece_stays_until_each_increment_with_its_entries_is_read_back() {
        assert_eq!(check("1fS 6iW", 0, 5), (vec![], vec![], 0), "a restore may have listed them");
        assert_eq!(check("1fS 6iW", 0, 6), (vec![6], vec![], 0));
        assert_eq!(check("1fU 6iS", 0, 6), (vec![], vec![], 2));
        assert_eq!(check("1fS 4iS 7iC", 0, 9), (vec![7], vec![], 1));
        assert_eq!(check("1fS 3iS 5iX 7iS 8fS", 0, 9), (vec![], vec![], 2));
        assert_eq!(check("1fS 3iU 7iS", 0, 9), (vec![], vec![], 2));
        assert_eq!(check("1fS 7fC", 0, 9), (vec![7], vec![], 0));
        assert_eq!(check("1fS 7fS", 0, 9), (vec![], vec![], 0), "they alone have their moments");
        assert_eq!(check("1fS 6fS 7iS", 0, 9), (vec![], vec![], 2), "the gap has expired");
        assert_eq!(check("7fS", 0, 9), (vec![], vec![], 3));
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
    fn an_expired_backup_stays_while_promised_moments_depend_on_it() {
        let deleted = |text| check(text, 1, 9).1;
        assert_eq!(["1fS 6fS", "1fS 7fS"].map(deleted), [vec![1], vec![]], "pieces fill the gap");
        assert_eq!(["1fS 1fS 7fS", "1fS 1fX 7fS"].map(deleted), [vec![1], vec![]], "it replaces a corrupt one");
    }

    #[test]
    fn the_backup_that_expired_ones_wait_for_is_read_first() {
        assert_eq!(check("1fW 2iW 3iW 4fW 5iW", 3, 9).0, [4, 1, 2, 3, 5]);
    }
}
