//! Decides which pieces may be removed, and when a tail calls for an increment. Nothing here does I/O.

use kuorum_state::policy::backup::{ExistingBackup, tip};

use super::pieces::{PieceId, Pieces};
use crate::backup::catalog::Restorable;
use crate::backup::target::{ListedObject, UNFINISHED_MS_MIN};

/// A tail of this many pieces is replaced by an increment, whatever the schedule says. That bounds listings and
/// restores.
pub(in crate::backup) const TAIL_PIECES_MAX: usize = 1_000;
/// With this many pieces in the target no more are uploaded, since they would push backups out of the listing.
pub(in crate::backup) const PIECES_MAX: usize = 10_000;

/// How long another member's piece may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 60_000;

/// Tells a lost end of a tail from one that a listing does not show yet.
#[derive(Default)]
pub(in crate::backup) struct MissingEnd {
    /// A reported Raft index that no listing has reached.
    index: u64,
    since_ms: u64,
}

impl MissingEnd {
    /// Takes the end of the listed tail, and the index that members had reported before the listing began.
    pub(in crate::backup) fn is_lost(&mut self, listed: u64, reported: u64, listed_ms: u64) -> bool {
        // Reports only fall when the tail is another one.
        if listed >= self.index || reported < self.index {
            *self = Self { index: reported, since_ms: listed_ms };
        }
        listed < self.index && listed_ms >= self.since_ms + LISTING_LAG_MS_MAX
    }
}

/// The backup that a restore continues with pieces. `backups` are those of one branch.
///
/// It may be the last increment of the previous chain. During a long full backup, the pieces before its end may have
/// been removed.
pub(in crate::backup) fn base(backups: &[ExistingBackup]) -> Option<&ExistingBackup> {
    let restorable = Restorable::of(backups);
    backups.iter().filter(|backup| restorable.has(&backup.id)).max_by_key(|backup| backup.order())
}

/// The ids of the pieces that no restore needs. `backups` are those of one branch.
///
/// A piece goes once an increment or a verified full backup has its entries, and was taken before `before_ms`. The
/// delay is for restores and copies that have listed the piece.
pub(in crate::backup) fn removable(pieces: &Pieces, backups: &[ExistingBackup], before_ms: u64) -> Vec<String> {
    let restorable = Restorable::of(backups);
    let replaces_pieces = |backup: &&ExistingBackup| {
        restorable.has(&backup.id) && (backup.base.is_some() || backup.is_verified) && backup.taken_ms <= before_ms
    };
    let cover = backups.iter().filter(replaces_pieces).max_by_key(|backup| backup.index);
    // The last increment of the previous chain may reach further than the full backup that the tail continues.
    let Some((cover, tip)) = cover.zip(tip(backups)) else { return Vec::new() };
    let covered = pieces.of_branch(tip.branch).filter(|piece| piece.is_covered_by(cover) && piece.is_covered_by(tip));
    covered.map(|piece| piece.id.clone()).collect()
}

/// The ids of interrupted uploads of pieces, from `since_ms` on.
pub(in crate::backup) fn abandoned(objects: &[ListedObject], since_ms: u64, now_ms: u64) -> Vec<String> {
    let expired_ms = since_ms..now_ms.saturating_sub(UNFINISHED_MS_MIN);
    let is_expired = |id: &str| PieceId::parse(id).is_some_and(|name| expired_ms.contains(&name.taken_ms));
    let abandoned = objects.iter().filter(|object| !object.is_complete && is_expired(&object.meta.id));
    abandoned.map(|object| object.meta.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::pieces::LogPoint;
    use super::super::pieces::tests::piece;
    use super::*;

    fn backup(number: usize, base: Option<&ExistingBackup>, index: u64) -> ExistingBackup {
        let (id, base) = (format!("{number:04}"), base.map(|base| base.id.clone()));
        let revision = index.cast_signed();
        ExistingBackup { id, base, revision, index, branch: 1, taken_ms: index, bytes: 1, is_verified: false }
    }

    #[test]
    fn a_piece_stays_for_a_while_and_an_unverified_full_backup_replaces_none() {
        let pieces = Pieces::of(&[piece(1, 3), piece(3, 5), piece(5, 7)]);
        let count = |backups: &[ExistingBackup], before_ms| removable(&pieces, backups, before_ms).len();
        let first = backup(0, None, 1);
        let chain = [first.clone(), backup(1, Some(&first), 6)];
        assert_eq!((count(&chain, 5), count(&chain, 6), count(&chain[1..], 6)), (0, 2, 0));
        let full = backup(1, None, 7);
        assert_eq!(count(&[first.clone(), full.clone()], 9), 0);
        assert_eq!(count(&[first, ExistingBackup { is_verified: true, ..full }], 9), 3);
        assert_eq!(count(&chain.map(|backup| ExistingBackup { branch: 2, ..backup }), 9), 0);
    }

    #[test]
    fn pieces_that_go_during_a_full_backup_leave_no_hole() {
        let first = backup(0, None, 1);
        let mut backups = vec![first.clone(), backup(2, Some(&first), 5)];
        let mut objects = vec![piece(1, 3), piece(3, 5), piece(5, 7)];
        let ids = removable(&Pieces::of(&objects), &backups, 9);
        objects.retain(|object| !ids.contains(&object.meta.id));
        backups.insert(1, backup(1, None, 3));
        let start = LogPoint { index: base(&backups).unwrap().index, checksum: None };
        assert_eq!((objects.len(), Pieces::of(&objects).after(1, start).end.index), (1, 7));
    }

    #[test]
    fn a_reported_piece_is_lost_once_no_cache_explains_its_absence() {
        let mut missing = MissingEnd::default();
        // The listings of a busy cluster always lag.
        assert!((1..9).all(|minute| !missing.is_lost(minute * 10, minute * 10 + 5, minute * 60_000)));
        let listings = [(90, 600_000), (90, 659_999), (90, 660_000), (95, 661_000)];
        assert_eq!(listings.map(|(listed, at_ms)| missing.is_lost(listed, 95, at_ms)), [false, false, true, false]);
    }

    /// Pieces, increments and full backups come in any order, and the target loses backups.
    #[test]
    fn no_removal_shortens_a_restore() {
        for seed in 0..200 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (mut backups, mut objects, mut index) = (vec![backup(0, None, 1)], Vec::new(), 1);
            for number in 1..40 {
                let through = index + random.random_range(1..4);
                objects.push(piece(index, through));
                index = through;
                let base = tip(&backups).cloned();
                match random.random_range(0..10) {
                    0 | 1 => backups.extend(base.map(|base| backup(number * 2, Some(&base), index))),
                    2 => {
                        backups.extend(base.map(|base| backup(number * 2, Some(&base), index)));
                        backups.push(backup(number * 2 + 1, None, index - 1));
                    }
                    3 if !backups.is_empty() => drop(backups.remove(random.random_range(0..backups.len()))),
                    _ => {}
                }
                let reach = |objects: &[ListedObject]| {
                    let start = LogPoint { index: tip(&backups)?.index, checksum: None };
                    Some(Pieces::of(objects).after(1, start).end.index)
                };
                let (before, ids) = (reach(&objects), removable(&Pieces::of(&objects), &backups, index));
                objects.retain(|object| !ids.contains(&object.meta.id));
                assert_eq!(reach(&objects), before, "seed {seed}");
            }
        }
    }
}
