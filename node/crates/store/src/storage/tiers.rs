//! Decides when a small level, a tier, stands between L0 and the level below.
//!
//! A merge of L0 rewrites all tables that it overlaps. With random keys that is the whole next level, which may be
//! thirty times the size of L0. A tier collects several merges of L0, and is then joined with that level.

use super::limits::StorageLimits;
use super::trees::LEVEL_BYTES;

/// A tier pays once a merge of L0 would rewrite this many times its bytes.
const REWRITE_RATIO_MIN: u64 = 8;
/// A tier is joined with the next level at that level's size divided by this. It writes the least near that size.
const TIER_DIVISOR: u64 = 3;

/// The sizes around a merge of L0 that is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct L0Merge {
    pub(super) l0_bytes: u64,
    /// The first level below L0, and the part of it that the merge would rewrite.
    pub(super) level_bytes: u64,
    pub(super) rewritten_bytes: u64,
}

/// The first two levels below L0.
#[derive(Clone, Copy, Debug)]
pub(super) struct TopLevels {
    pub(super) upper_bytes: u64,
    pub(super) lower_bytes: u64,
    /// Whether more merges of L0 are to be expected soon.
    pub(super) is_busy: bool,
}

/// Whether L0 goes into a new tier. fjall itself adds a level above a full one.
pub(super) fn needs_tier(merge: L0Merge, limits: &StorageLimits) -> bool {
    let is_costly = merge.rewritten_bytes >= limits.tiered_bytes_min.max(REWRITE_RATIO_MIN * merge.l0_bytes);
    is_costly && merge.level_bytes <= LEVEL_BYTES
}

/// Whether the upper level is joined with the lower one. fjall would let it grow for a long time, and the obsolete
/// records below it would stay.
pub(super) fn needs_join(levels: TopLevels, limits: &StorageLimits) -> bool {
    if levels.lower_bytes > LEVEL_BYTES {
        return false;
    }
    if levels.upper_bytes >= levels.lower_bytes / TIER_DIVISOR {
        return true;
    }
    let is_useful = levels.is_busy && levels.lower_bytes >= limits.tiered_bytes_min;
    // A fuller level may be one that has shrunk since fjall added the upper one.
    !is_useful && levels.lower_bytes < LEVEL_BYTES / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs_tier(merge: L0Merge) -> bool {
        super::needs_tier(merge, &StorageLimits::SHIPPED)
    }

    fn needs_join(levels: TopLevels) -> bool {
        super::needs_join(levels, &StorageLimits::SHIPPED)
    }

    /// Merges L0 many times into a level that keeps its size. Returns the bytes written for each byte of L0, and the
    /// most levels at any time.
    fn simulate(l0_bytes: u64, last_level_bytes: u64) -> (u64, usize) {
        const MERGES: u64 = 1_000;
        let mut levels = vec![last_level_bytes];
        let (mut written_bytes, mut levels_max) = (0, 1);
        for _ in 0..MERGES {
            let level_bytes = levels[levels.len() - 1];
            if needs_tier(L0Merge { l0_bytes, level_bytes, rewritten_bytes: level_bytes }) {
                levels.push(0);
            }
            levels_max = levels_max.max(levels.len());
            let mut upper_bytes = levels.pop().unwrap() + l0_bytes;
            written_bytes += upper_bytes;
            while let Some(&lower_bytes) = levels.last()
                && needs_join(TopLevels { upper_bytes, lower_bytes, is_busy: true })
            {
                upper_bytes += levels.pop().unwrap();
                written_bytes += upper_bytes;
            }
            levels.push(upper_bytes);
            levels[0] = last_level_bytes;
        }
        (written_bytes / (MERGES * l0_bytes), levels_max)
    }

    #[test]
    fn tiers_bound_the_rewrites_of_a_level_that_is_far_larger_than_l0() {
        for l0_mib in [2, 7, 25, 100] {
            for level_mib in [10, 50, 150, 250] {
                let (ratio, levels) = simulate(l0_mib << 20, level_mib << 20);
                assert!(
                    ratio <= 14.min(level_mib / l0_mib + 1) && levels <= 4,
                    "{l0_mib} {level_mib}: {ratio} {levels}"
                );
            }
        }
    }

    #[test]
    fn an_idle_store_gives_up_its_tier() {
        let busy = TopLevels { upper_bytes: 5 << 20, lower_bytes: 60 << 20, is_busy: true };
        assert!(!needs_join(busy));
        assert!(needs_join(TopLevels { is_busy: false, ..busy }));
        assert!(!needs_join(TopLevels { upper_bytes: 200 << 20, lower_bytes: 300 << 20, is_busy: false }));
    }
}
