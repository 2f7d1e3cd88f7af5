//! Decides which scans of the whole store a physical compaction runs.
//!
//! The compaction itself reads only the changes that it covers. Two scans go with it: one for the hash that members
//! compare, and one that finds the garbage. In a large store, each runs only when enough was compacted to pay for it.
//! Leaving one out deletes nothing.

use kuorum_store::mvcc::compaction::{CompactionHash, UnscannedHistory};

/// A store with up to this many versions is scanned at each compaction. That takes about 0.1 s.
const SMALL_STORE_VERSIONS_MAX: u64 = 50_000;
/// Beyond this many versions a scan takes seconds. If it would free little, no client waits for it.
const MEDIUM_STORE_VERSIONS_MAX: u64 = 1_000_000;
/// A scan may read this many versions for each change that was compacted.
const VERSIONS_PER_CHANGE_MAX: u64 = 8;
/// A scan is due when the garbage that none has seen may be the store's size divided by this.
const UNSCANNED_DIVISOR: u64 = 16;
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

/// The facts after a compaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct CollectionFacts {
    pub(super) versions: u64,
    pub(super) allocated_bytes: u64,
    /// `None` if it is unknown.
    pub(super) unscanned: Option<UnscannedHistory>,
    /// Whether the store nears its quota or fills its disk.
    pub(super) is_short_of_space: bool,
}

/// When the garbage collection of a compaction runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Collection {
    /// Before a client that waits for the compaction is answered.
    BeforeReply,
    AfterReply,
    /// With a later compaction.
    Later,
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

pub(super) fn collection(facts: CollectionFacts) -> Collection {
    let Some(unscanned) = facts.unscanned else { return Collection::BeforeReply };
    let bytes_max = facts.allocated_bytes / UNSCANNED_DIVISOR;
    let frees_much = unscanned.value_file_bytes >= bytes_max;
    let measures_much = unscanned.bytes >= bytes_max || is_paid_for(facts.versions, unscanned.changes);
    if facts.versions <= SMALL_STORE_VERSIONS_MAX || facts.is_short_of_space || frees_much {
        Collection::BeforeReply
    } else if !measures_much {
        Collection::Later
    } else if facts.versions <= MEDIUM_STORE_VERSIONS_MAX {
        Collection::BeforeReply
    } else {
        Collection::AfterReply
    }
}

fn is_paid_for(versions: u64, changes: u64) -> bool {
    versions <= changes.saturating_mul(VERSIONS_PER_CHANGE_MAX)
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    #[test]
    fn scans_cost_a_bounded_multiple_of_what_was_compacted_and_leave_little_garbage() {
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        for _ in 0..200 {
            let versions = 60_000 << random.random_range(0..10);
            let (version_bytes, has_value_files) = [(100, false), (15_000, true)][random.random_range(0..2)];
            let (allocated_bytes, changes_max) = (versions * version_bytes, random.random_range(2..200_000));
            let (mut unscanned, mut compacted, mut scanned) = (UnscannedHistory::default(), 0, 0);
            for _ in 0..500 {
                let changes = random.random_range(1..changes_max);
                compacted += changes;
                unscanned.changes += changes;
                unscanned.bytes += changes * version_bytes;
                unscanned.value_file_bytes += if has_value_files { changes * version_bytes } else { 0 };
                let facts =
                    CollectionFacts { versions, allocated_bytes, unscanned: Some(unscanned), is_short_of_space: false };
                let short = CollectionFacts { is_short_of_space: true, ..facts };
                let unknown = CollectionFacts { unscanned: None, ..facts };
                assert_eq!([short, unknown].map(collection), [Collection::BeforeReply; 2]);
                let is_answered_early = collection(facts) != Collection::BeforeReply;
                assert!(!is_answered_early || unscanned.value_file_bytes <= allocated_bytes / 16, "{facts:?}");
                if collection(facts) != Collection::Later {
                    (unscanned, scanned) = (UnscannedHistory::default(), scanned + versions);
                }
                assert!(unscanned.bytes <= allocated_bytes / 16, "{facts:?}");
                assert!(scanned <= 17 * compacted, "{facts:?}");
            }
        }
    }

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
