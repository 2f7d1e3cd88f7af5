//! Finds the backup that a tail continues, and tells whether its end is lost. Nothing here does I/O.

use kuorum_state::policy::backup::ExistingBackup;

use crate::catalog::Restorable;
pub(crate) use crate::decision::tail_turn::SEGMENTS_MAX;

/// How long another member's piece may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 60_000;

/// Tells a lost end of a tail from one that a listing does not show yet.
#[derive(Default)]
pub(crate) struct MissingEnd {
    /// A reported Raft index that no listing has reached.
    index: u64,
    since_ms: u64,
}

impl MissingEnd {
    /// Takes the end of the listed tail, and the index that members had reported before the listing began.
    pub(crate) fn is_lost(&mut self, listed: u64, reported: u64, listed_ms: u64) -> bool {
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
pub(crate) fn base(backups: &[ExistingBackup]) -> Option<&ExistingBackup> {
    let restorable = Restorable::of(backups);
    backups.iter().filter(|backup| restorable.has(&backup.id)).max_by_key(|backup| backup.order())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_piece_is_lost_once_no_cache_explains_its_absence() {
        let mut missing = MissingEnd::default();
        // The listings of a busy cluster always lag.
        assert!((1..9).all(|minute| !missing.is_lost(minute * 10, minute * 10 + 5, minute * 60_000)));
        let listings = [(90, 600_000), (90, 659_999), (90, 660_000), (95, 661_000)];
        assert_eq!(listings.map(|(listed, at_ms)| missing.is_lost(listed, 95, at_ms)), [false, false, true, false]);
    }
}
