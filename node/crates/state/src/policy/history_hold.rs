//! The hold on history after a change of the compaction policy. This module only calculates.
//!
//! For an hour, the new policy compacts no further than each policy that it has replaced. So a rollback loses nothing.
//! A policy that can't be asked may want all history. An operator's consent or a near quota ends the hold.
//! [`super::plan::HistoryKeeper`] covers a plugin that has no successor.

use kuorum_proto::kuorum::v1::ReplacedPolicy;
use kuorum_store::mvcc::revision::Revision;

use super::compaction::AutoCompactionMode;

/// The time that an operator has to notice a mistake.
pub const HOLD_MS: u64 = 3_600_000;
/// The replaced policies on record. Each is asked before a compaction.
const REPLACED_MAX: usize = 8;

/// Records a replaced policy, and forgets those whose hold has ended.
pub(super) fn add(all: &mut Vec<ReplacedPolicy>, replaced: ReplacedPolicy) {
    let now_ms = replaced.until_ms.saturating_sub(HOLD_MS);
    all.retain(|earlier| earlier.until_ms > now_ms);
    all.push(replaced);
    if all.len() > REPLACED_MAX {
        // The two oldest become one plugin that can't be asked, which holds at least as much.
        let oldest = all.remove(0);
        all[0].plugin = oldest.successor;
        all[0].identity.clear();
        all[0].until_ms = all[0].until_ms.max(oldest.until_ms);
    }
}

/// The replaced policies that hold history at a Unix time. `decider` is the identity of the revision in force.
pub fn holders(
    all: &[ReplacedPolicy],
    decider: &[u8],
    flags: AutoCompactionMode,
    clock_ms: u64,
) -> Vec<ReplacedPolicy> {
    let mut holders = Vec::new();
    for replaced in all {
        let is_back = replaced.identity == decider;
        let was_no_policy = replaced.plugin.is_empty() && flags == AutoCompactionMode::Off;
        if clock_ms < replaced.until_ms && !is_back && !was_no_policy {
            holders.push(replaced.clone());
        }
    }
    holders
}

/// The highest revision that the hold lets a plugin compact to. `None` without a hold. `plan_of` returns the revision
/// that a policy would compact to now, if it is known to compact.
pub fn bound(holders: &[ReplacedPolicy], plan_of: impl Fn(&ReplacedPolicy) -> Option<Revision>) -> Option<Revision> {
    holders.iter().map(|holder| plan_of(holder).unwrap_or(Revision(0))).min()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// A revision that always compacts to its number.
    fn replaced(number: u8, at_ms: u64) -> ReplacedPolicy {
        let (plugin, successor) = ("a".to_owned(), "a".to_owned());
        ReplacedPolicy { plugin, identity: vec![number].into(), successor, until_ms: at_ms + HOLD_MS }
    }

    fn compacts_to(all: &[ReplacedPolicy], decider: u8, clock_ms: u64) -> i64 {
        let holders = holders(all, &[decider], AutoCompactionMode::Off, clock_ms);
        let bound = bound(&holders, |holder| Some(Revision((*holder.identity.first()?).into())));
        bound.map_or(i64::MAX, |bound| bound.0).min(decider.into())
    }

    #[test]
    fn a_hold_lasts_an_hour_and_does_not_stop_the_policy_that_is_back() {
        let mut all = vec![replaced(5, 0)];
        assert_eq!([HOLD_MS - 1, HOLD_MS].map(|clock_ms| compacts_to(&all, 90, clock_ms)), [5, 90]);
        add(&mut all, replaced(90, 1));
        assert_eq!(compacts_to(&all, 5, 2), 5);
    }

    #[test]
    fn flags_hold_history_only_if_they_are_set() {
        let all = [ReplacedPolicy { until_ms: 1, ..ReplacedPolicy::default() }];
        assert_eq!(holders(&all, b"a", AutoCompactionMode::Off, 0), []);
        assert_eq!(holders(&all, b"a", AutoCompactionMode::Revision { retention: 1 }, 0), all);
    }

    proptest! {
        #[test]
        fn no_series_of_changes_compacts_what_a_policy_of_the_last_hour_kept(
            changes in prop::collection::vec((1..20_u8, 0..12 * MINUTE_MS), 1..60)
        ) {
            let (mut all, mut ended) = (Vec::new(), Vec::new());
            let (mut decider, mut clock_ms) = (1, 0);
            for (next, pause_ms) in changes {
                add(&mut all, replaced(decider, clock_ms));
                ended.push((decider, clock_ms));
                decider = next;
                clock_ms += pause_ms;
                prop_assert!(all.len() <= REPLACED_MAX);
                for (number, _) in ended.iter().filter(|(_, at_ms)| clock_ms < at_ms + HOLD_MS) {
                    prop_assert!(compacts_to(&all, decider, clock_ms) <= i64::from(*number));
                }
            }
            prop_assert_eq!(compacts_to(&all, decider, clock_ms + HOLD_MS), i64::from(decider));
        }
    }
}
