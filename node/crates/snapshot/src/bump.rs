//! Decides how far `--notify-clients` raises the revision, so that no revision is used twice.
//!
//! A recovery takes one step of [`NOTIFY_BUMP`] revisions, and *extra* steps to pass those of earlier recoveries. The
//! steps are coarse for two reasons. The other side may have written more than anybody knows. And members that restore
//! side by side must agree, although each lists the backups at another time.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_config::NOTIFY_BUMP;
use kuorum_state::cluster::ClusterId;

/// The most extra steps that are tried to recognize a cluster id.
const STEPS_MAX: u64 = 1_000;

/// Returns the extra revisions of a recovery from `revision`. With them, the recovered cluster begins at least half a
/// step above `highest_known`.
pub fn extra(revision: i64, highest_known: i64) -> u64 {
    if highest_known <= revision || is_enabled(Failpoint::ConstantBump) {
        return 0;
    }
    let steps = highest_known.abs_diff(revision).saturating_add(NOTIFY_BUMP / 2) / NOTIFY_BUMP;
    steps * NOTIFY_BUMP
}

/// Derives the id of a restored cluster from the id `base` that it would have without extra revisions. So members that
/// disagree on the extra revisions refuse each other.
pub fn cluster_id(base: ClusterId, extra: u64) -> ClusterId {
    if extra == 0 { base } else { base.restored([extra, 0, 1]) }
}

/// Returns the extra revisions of a cluster that comes from the same restore as `base`. `None` for any other cluster.
pub fn extra_of(cluster: ClusterId, base: ClusterId) -> Option<u64> {
    (0..=STEPS_MAX).map(|steps| steps * NOTIFY_BUMP).find(|extra| cluster_id(base, *extra) == cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recovery_passes_the_last_whatever_was_written_meanwhile() {
        assert_eq!([0, 50, 499_000_000].map(|highest| extra(50, highest)), [0; 3]);
        assert_eq!([1_000_000_002, 1_000_000_050, 1_400_000_000].map(|highest| extra(50, highest)), [NOTIFY_BUMP; 3]);
        assert_eq!(extra(1_000_000_050, 3_000_000_002), 2 * NOTIFY_BUMP);
    }

    #[test]
    fn a_cluster_id_shows_its_extra_revisions() {
        let raised = cluster_id(ClusterId(7), 3 * NOTIFY_BUMP);
        assert_eq!([7, 8].map(|base| extra_of(raised, ClusterId(base))), [Some(3 * NOTIFY_BUMP), None]);
    }
}
