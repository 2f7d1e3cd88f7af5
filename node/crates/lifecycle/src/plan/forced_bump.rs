//! Decides how far `--notify-clients` raises the revision of a forced member.
//!
//! A *bump* raises the revision above every revision that a client may have seen, so that clients notice the recovery.

use kuorum_config::NOTIFY_BUMP;
use kuorum_member::high_water::HighWater;
use kuorum_snapshot::bump;

use super::{ForcedRole, Peer, PeerAnswer};

/// The facts from which `--notify-clients` takes the bump of a forced start.
#[derive(Clone, Copy, Debug)]
pub struct ForcedBump {
    /// The revision of the forced member's data.
    pub revision: i64,
    /// The highest revision that the member's own record, its peers or its backup target show.
    pub highest_known: i64,
    pub role: ForcedRole,
    pub has_standby: bool,
    /// Whether a forced start elsewhere has dropped the member.
    pub was_dropped: bool,
    /// Whether the flags have bumped this very directory, and were left behind.
    pub is_repetition: bool,
}

impl ForcedBump {
    /// Returns the number of revisions to add. It is 0 if an earlier start with the same flags has added enough.
    pub fn revisions(self) -> u64 {
        // Another bump would only discard the history, and end all watches.
        if self.is_repetition && self.highest_known <= self.revision {
            return 0;
        }

        // Another member may have been forced, and have bumped its revision, without this member knowing how far.
        let may_standby_have_taken_over = self.has_standby && self.role != ForcedRole::Standby;
        let mut highest = self.highest_known.max(self.revision);
        if self.was_dropped || may_standby_have_taken_over {
            highest = highest.max(self.revision.saturating_add_unsigned(NOTIFY_BUMP));
        }

        NOTIFY_BUMP.saturating_add(bump::extra(self.revision, highest))
    }
}

/// Returns the highest revision, and the highest generation of a forced start, that any of the peers has reported.
pub fn high_water_of(peers: &[Peer]) -> HighWater {
    let mut highest = HighWater::default();
    for peer in peers {
        let reported = match &peer.answer {
            PeerAnswer::Member(cluster) => {
                HighWater { revision: cluster.revision.unwrap_or(0), generation: cluster.history.generation() }
            }
            PeerAnswer::Holding(_, reported) => *reported,
            PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } => continue,
        };
        highest = highest.merge(reported);
    }
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bump_passes_each_recovery_that_is_known_or_likely() {
        let first = ForcedBump {
            revision: 50,
            highest_known: 70,
            role: ForcedRole::Member,
            has_standby: false,
            was_dropped: false,
            is_repetition: false,
        };
        for (bump, steps) in [
            (first, 1),
            (ForcedBump { has_standby: true, role: ForcedRole::Standby, ..first }, 1),
            (ForcedBump { has_standby: true, ..first }, 2),
            (ForcedBump { was_dropped: true, ..first }, 2),
            (ForcedBump { highest_known: 1_000_000_003, ..first }, 2),
            (ForcedBump { highest_known: 2_000_000_090, was_dropped: true, ..first }, 3),
            (ForcedBump { highest_known: 50, is_repetition: true, ..first }, 0),
            (ForcedBump { is_repetition: true, ..first }, 1),
        ] {
            assert_eq!(bump.revisions(), steps * NOTIFY_BUMP, "{bump:?}");
        }
    }
}
