//! Decides how far `--notify-clients` raises the revision of a forced member.

use kuorum_config::NOTIFY_BUMP;
use kuorum_member::high_water::HighWater;
use kuorum_snapshot::bump;

use super::{ForcedRole, Peer, PeerAnswer};

/// The facts from which `--notify-clients` takes the bump of a forced start.
#[derive(Clone, Copy, Debug)]
pub struct ForcedBump {
    pub revision: i64,
    /// By its own record, its peers and its backup target.
    pub highest_known: i64,
    pub role: ForcedRole,
    pub has_standby: bool,
    /// Whether a forced start elsewhere has dropped it.
    pub was_dropped: bool,
    /// Whether the flags have bumped this very directory, and were left behind.
    pub is_repetition: bool,
}

impl ForcedBump {
    pub fn revisions(self) -> u64 {
        // A standby may have taken over without a word.
        let may_be_passed = self.was_dropped || (self.has_standby && self.role != ForcedRole::Standby);
        let assumed = if may_be_passed { NOTIFY_BUMP } else { 0 };
        let extra = bump::extra(self.revision, self.highest_known.max(self.revision.saturating_add_unsigned(assumed)));
        // Another bump would only cost the history, and end all watches.
        if self.is_repetition && self.highest_known <= self.revision {
            return 0;
        }
        NOTIFY_BUMP.saturating_add(extra)
    }
}

pub fn high_water_of(peers: &[Peer]) -> HighWater {
    let mut highest = HighWater::default();
    for peer in peers {
        let told = match &peer.answer {
            PeerAnswer::Member(cluster) => {
                HighWater { revision: cluster.revision.unwrap_or(0), generation: cluster.history.generation() }
            }
            PeerAnswer::Holding(_, told) => *told,
            PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } => continue,
        };
        highest = highest.merge(told);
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
