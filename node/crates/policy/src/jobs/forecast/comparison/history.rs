//! Compares two compaction policies on generated histories. This module only calculates.

use kuorum_plugin_host::{LastBackup, Mark};

use super::Side;
use crate::jobs::forecast::{DAY_MS, MINUTE_MS, WEEK_MS};

/// The calls in each scenario. They are 3.5 hours apart, so they meet each day of a week and each half hour of a day.
const CALLS: u64 = 48;
const HISTORY_MS: u64 = 3_650 * DAY_MS;
/// High enough for ten years of the fastest writes.
const FIRST_REVISION: i64 = 10_000_000_000_000;

/// The input of one call.
pub(super) struct GeneratedHistory {
    pub(super) now_ms: u64,
    pub(super) revision: i64,
    pub(super) timeline: Vec<Mark>,
    /// The share of the quota that is in use.
    pub(super) quota_percent: u64,
    pub(super) slowest_watcher: Option<i64>,
    pub(super) verified: Option<LastBackup>,
}

/// A retention in time keeps more than one in revisions if writes are fast, and less if they are rare.
#[derive(Clone, Copy)]
enum Writes {
    Rare,
    Fast,
}

/// The condition that gets worse with each call of a scenario.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Strain {
    None,
    FullStore,
    LaggingWatcher,
    OldBackup,
}

const SCENARIOS: [(Writes, Strain); 6] = [
    (Writes::Fast, Strain::None),
    (Writes::Rare, Strain::None),
    (Writes::Fast, Strain::FullStore),
    (Writes::Rare, Strain::FullStore),
    (Writes::Rare, Strain::LaggingWatcher),
    (Writes::Fast, Strain::OldBackup),
];

/// Returns true if the new policy never compacts further than the old one. `target` returns the revision that a policy
/// would compact to, or 0, or `None` if it gives no answer.
pub(super) fn keeps_as_much(start_ms: u64, mut target: impl FnMut(Side, &GeneratedHistory) -> Option<i64>) -> bool {
    let mut now_ms = start_ms.next_multiple_of(30 * MINUTE_MS);
    for (writes, strain) in SCENARIOS {
        let mut has_compacted = false;
        for call in 0..CALLS {
            let history = generate(writes, strain, call, now_ms);
            let Some(old) = target(Side::Old, &history) else { return false };
            let Some(new) = target(Side::New, &history) else { return false };
            if new > old {
                return false;
            }
            has_compacted |= new > 0;
            now_ms += WEEK_MS / CALLS;
        }
        // The policy may compact at a time that no call has met, and its retention is then unknown.
        if strain == Strain::None && !has_compacted {
            return false;
        }
    }
    true
}

fn generate(writes: Writes, strain: Strain, call: u64, now_ms: u64) -> GeneratedHistory {
    let revision = FIRST_REVISION + call.cast_signed();

    // Each mark is a fifth older than the next. Each call shifts the marks, so that small differences show too.
    let mut timeline = Vec::new();
    let mut age_ms = 10_000 + 2_000 * call / CALLS;
    while age_ms < HISTORY_MS.min(now_ms) {
        let revisions_since = match writes {
            Writes::Rare => timeline.len() as u64 + 1,
            Writes::Fast => 10 * age_ms,
        };
        timeline.push(Mark { revision: revision - revisions_since.cast_signed(), at_ms: now_ms - age_ms });
        age_ms += age_ms / 5;
    }

    let mut quota_percent = 1;
    let mut slowest_watcher = None;
    let mut verified = Some(LastBackup { revision, taken_ms: now_ms });
    match strain {
        Strain::None => {}
        Strain::FullStore => quota_percent = 100 * (call + 1) / CALLS,
        Strain::LaggingWatcher => slowest_watcher = Some(revision - (1 << (call / 2))),
        Strain::OldBackup => {
            // The last calls go beyond the oldest mark, and have no backup.
            let mark = timeline.get(3 * usize::try_from(call).expect("there are few calls"));
            verified = mark.map(|mark| LastBackup { revision: mark.revision, taken_ms: mark.at_ms });
        }
    }
    timeline.reverse();
    GeneratedHistory { now_ms, revision, timeline, quota_percent, slowest_watcher, verified }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Policy<'a> = &'a dyn Fn(&GeneratedHistory) -> i64;

    fn keeps(old: Policy<'_>, new: Policy<'_>) -> bool {
        keeps_as_much(20_000 * DAY_MS + 1, |side, history| match side {
            Side::Old => Some(old(history)),
            Side::New => Some(new(history)),
        })
    }

    fn by_age(history: &GeneratedHistory, age_ms: u64) -> i64 {
        history.timeline.iter().rfind(|mark| mark.at_ms + age_ms <= history.now_ms).map_or(0, |mark| mark.revision)
    }

    #[test]
    fn only_a_longer_retention_keeps_as_much() {
        for (short_ms, long_ms) in [(MINUTE_MS, 2 * MINUTE_MS), (60 * MINUTE_MS, WEEK_MS), (360 * DAY_MS, 365 * DAY_MS)]
        {
            let short = |history: &GeneratedHistory| by_age(history, short_ms);
            let long = |history: &GeneratedHistory| by_age(history, long_ms);
            assert!(keeps(&short, &long) && !keeps(&long, &short), "{short_ms} and {long_ms}");
        }
    }

    #[test]
    fn time_and_revisions_are_not_comparable() {
        let week = |history: &GeneratedHistory| by_age(history, WEEK_MS);
        let revisions = |history: &GeneratedHistory| history.revision - 1_000;
        assert!(!keeps(&week, &revisions) && !keeps(&revisions, &week));
    }

    #[test]
    fn a_longer_retention_does_not_make_up_for_a_lost_precaution() {
        let day = |history: &GeneratedHistory| by_age(history, DAY_MS);
        let week = |history: &GeneratedHistory| by_age(history, WEEK_MS);
        assert!(!keeps(&|history| day(history).min(history.slowest_watcher.unwrap_or(i64::MAX)), &week));
        assert!(!keeps(&|history| day(history).min(history.verified.map_or(0, |backup| backup.revision)), &week));
        assert!(!keeps(&day, &|history| if history.quota_percent > 95 { history.revision } else { week(history) }));
    }

    #[test]
    fn a_policy_that_fails_or_is_never_seen_to_compact_is_unknown() {
        assert!(!keeps(&|history| history.revision, &|_| 0));
        assert!(!keeps_as_much(DAY_MS, |_, _| None));
    }
}
