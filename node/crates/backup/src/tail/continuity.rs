//! Finds the backup that a tail continues, and detects that the end of a tail is lost. Nothing here does I/O.
//!
//! Only a running member can detect that loss. If the last tail segments are lost together with all members, a restore
//! succeeds without their writes.

use kuorum_state::policy::backup::ExistingBackup;

use crate::catalog::Restorable;

/// How long another member's tail segment may be absent from a listing. NFS caches a directory for up to a minute.
const LISTING_LAG_MS_MAX: u64 = 60_000;

/// Distinguishes lost segments at the end of a tail from segments that the listing does not show yet.
#[derive(Default)]
pub(crate) struct MissingEnd {
    /// A Raft index that a member has reported as uploaded, and that the listings should soon reach.
    awaited_index: u64,
    /// The time of the listing at which the wait for that index began.
    since_ms: u64,
}

impl MissingEnd {
    /// Returns true if a reported tail segment has been absent from the listings for longer than a cache can explain.
    ///
    /// `listed` is the Raft index at which the listed tail ends. `reported` is the index that the members had reported
    /// before the listing began.
    pub(crate) fn is_lost(&mut self, listed: u64, reported: u64, listed_ms: u64) -> bool {
        let has_appeared = listed >= self.awaited_index;
        // The reported index falls only when another tail has begun.
        let is_other_tail = reported < self.awaited_index;
        if has_appeared || is_other_tail {
            self.awaited_index = reported;
            self.since_ms = listed_ms;
        }

        listed < self.awaited_index && listed_ms >= self.since_ms + LISTING_LAG_MS_MAX
    }
}

/// Returns the backup that the tail segments continue: the most advanced one that can be restored. `backups` are those
/// of one branch. Returns `None` if none can be restored.
///
/// The result may be the last increment of the previous chain. During a long full backup, the tail segments before that
/// increment's end may have been removed.
pub(crate) fn base(backups: &[ExistingBackup]) -> Option<&ExistingBackup> {
    let restorable = Restorable::of(backups);
    backups.iter().filter(|backup| restorable.has(&backup.id)).max_by_key(|backup| backup.order())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_segment_is_lost_once_no_cache_explains_its_absence() {
        let mut missing = MissingEnd::default();
        // The listings of a busy cluster always lag.
        assert!((1..9).all(|minute| !missing.is_lost(minute * 10, minute * 10 + 5, minute * 60_000)));
        let listings = [(90, 600_000), (90, 659_999), (90, 660_000), (95, 661_000)];
        assert_eq!(listings.map(|(listed, at_ms)| missing.is_lost(listed, 95, at_ms)), [false, false, true, false]);
    }
}
