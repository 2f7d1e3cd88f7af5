//! Decides whether a physical compaction takes the hash that members compare.
//!
//! The compaction itself reads only the changes that it covers, but the hash takes a scan of the whole store. In a
//! large store, it is taken only when enough was compacted to pay for that.

use kuorum_store::mvcc::compaction::CompactionHash;

use super::rule::SMALL_STORE_VERSIONS_MAX;

/// A scan may read this many versions for each change that was compacted.
const VERSIONS_PER_CHANGE_MAX: u64 = 8;
/// Members hash the same compaction at least once in about this many revisions for each version of the store.
const REVISIONS_PER_VERSION: u64 = 4;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The facts before a compaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashFacts {
    /// About how many versions a scan would read. The members of a cluster have nearly the same number.
    pub(super) versions: u64,
    /// The revisions between the last compaction and this one.
    pub(super) covered_revisions: u64,
    /// The revision of this compaction.
    pub(super) revision: u64,
    /// Whether there is another member to compare the hash with.
    pub(super) has_peers: bool,
    /// Whether a member may run a release that asks for the hash of every compaction.
    pub(super) has_older_peers: bool,
    pub(super) is_first_of_hour: bool,
    /// Whether an earlier compaction in this minute has a hash. By default the leader compares one a minute.
    pub(super) has_hash_of_minute: bool,
}

/// Takes the times of the last compaction, or of the start, and of this one. The hours are those of the wall clock, so
/// that all members choose the same compaction.
pub(super) fn is_first_of_hour(last_unix_ms: u64, now_unix_ms: u64) -> bool {
    last_unix_ms / HOUR_MS != now_unix_ms / HOUR_MS
}

pub(super) fn is_same_minute(one_unix_ms: u64, other_unix_ms: u64) -> bool {
    one_unix_ms / MINUTE_MS == other_unix_ms / MINUTE_MS
}

pub(super) fn compaction_hash(facts: HashFacts) -> CompactionHash {
    // Members whose clocks or backlogs differ may choose different compactions of a minute. A multiple of a power of
    // two is the same for all.
    let step = (facts.versions * REVISIONS_PER_VERSION).next_power_of_two();
    let passes_multiple = facts.revision % step < facts.covered_revisions;
    let is_chosen = passes_multiple || !facts.has_hash_of_minute;
    let is_worth_it = is_chosen && is_paid_for(facts.versions, facts.covered_revisions);
    let is_due = facts.has_older_peers || facts.is_first_of_hour || is_worth_it;
    let is_small = facts.versions <= SMALL_STORE_VERSIONS_MAX;
    if is_small || (facts.has_peers && is_due) { CompactionHash::Record } else { CompactionHash::Skip }
}

fn is_paid_for(versions: u64, changes: u64) -> bool {
    versions <= changes.saturating_mul(VERSIONS_PER_CHANGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_started_at_different_times_choose_the_same_compaction_each_hour() {
        let chosen_minutes = |started_minute: u64, clock_error_ms: u64| {
            let mut last_unix_ms = started_minute * MINUTE_MS;
            let is_chosen = |minute: &u64| {
                let now_unix_ms = minute * MINUTE_MS + clock_error_ms;
                is_first_of_hour(std::mem::replace(&mut last_unix_ms, now_unix_ms), now_unix_ms)
            };
            (32..200).step_by(5).filter(is_chosen).collect::<Vec<_>>()
        };
        assert_eq!(chosen_minutes(3, 0), [62, 122, 182]);
        assert_eq!(chosen_minutes(29, 900), [62, 122, 182]);
    }

    #[test]
    fn a_large_store_hashes_large_compactions_and_one_an_hour_if_it_has_peers() {
        let is_hashed = |facts| compaction_hash(facts) == CompactionHash::Record;
        let skipped = HashFacts {
            versions: 800_000,
            covered_revisions: 99_000,
            revision: 1_000_000,
            has_peers: true,
            has_older_peers: false,
            is_first_of_hour: false,
            has_hash_of_minute: false,
        };
        assert!(!is_hashed(skipped));
        assert!(is_hashed(HashFacts { has_older_peers: true, ..skipped }));
        assert!(is_hashed(HashFacts { versions: 50_000, covered_revisions: 1, has_peers: false, ..skipped }));
        assert!(is_hashed(HashFacts { covered_revisions: 100_000, ..skipped }));
        let second_of_minute = HashFacts { covered_revisions: 100_000, has_hash_of_minute: true, ..skipped };
        assert!(!is_hashed(second_of_minute));
        assert!(is_hashed(HashFacts { revision: (1 << 22) + 50_000, ..second_of_minute }));
        assert!(is_hashed(HashFacts { is_first_of_hour: true, ..skipped }));
        assert!(!is_hashed(HashFacts { is_first_of_hour: true, has_peers: false, ..skipped }));
    }
}
