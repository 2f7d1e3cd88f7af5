//! The events of the cluster, from the lists that its members keep.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::kuorum::v1::ClusterEvent;

use crate::causes;
use crate::codes::ProblemCode;
use crate::reporting::ProblemChange;
use crate::sentences::sentence_of;

/// Members notice one fault, and its consequences, within this time of each other.
const SAME_FAULT_MS: u64 = 60_000;

/// Merges the members' lists of events into one, the newest first, and gives each event its sentence.
///
/// An event that several members have seen appears once, with the earliest of their times.
pub fn merge_events(lists: impl Iterator<Item = Vec<ClusterEvent>>) -> Vec<ClusterEvent> {
    let mut records = Vec::new();
    for (member, list) in lists.enumerate() {
        for event in list {
            records.push((member, event));
        }
    }
    records.sort_by_key(|(_, event)| event.at_ms);

    // For each text, the members that have recorded its latest occurrence.
    let mut witnesses = BTreeMap::<String, BTreeSet<usize>>::new();
    let mut merged = Vec::new();
    for (member, event) in records {
        let seen_by = witnesses.entry(event.text.clone()).or_default();

        // If one member records a text twice, the event has happened again. But a term has only one election, which an
        // older build records again at each start.
        let has_happened_again = seen_by.contains(&member) && event.kind != "election";
        if has_happened_again {
            seen_by.clear();
        }

        if seen_by.is_empty() {
            merged.push(ClusterEvent { sentence: sentence_of(&event), ..event });
        }
        seen_by.insert(member);
    }

    fold_problems(&mut merged);
    merged.reverse();
    merged
}

/// Leaves one event unfolded for the beginning of each cause, and one for its end. `events` has the oldest first.
fn fold_problems(events: &mut [ClusterEvent]) {
    let recorded = events.to_vec();
    let mut changes = Vec::new();
    for (position, event) in recorded.iter().enumerate() {
        if event.kind == "problem"
            && let Some(change) = ProblemChange::parse(&event.text)
        {
            changes.push(TimedChange { position, at_ms: event.at_ms, change });
        }
    }

    // The latest unfolded change of each code, and the further members for which it stands.
    let mut shown = BTreeMap::<&str, (&TimedChange<'_>, Vec<&str>)>::new();
    let mut consequences = BTreeSet::new();
    for timed @ TimedChange { position, at_ms, change } in &changes {
        let problem = (change.code, change.member);
        if change.has_begun && has_cause(timed, &changes) {
            consequences.insert(problem);
        }
        // A consequence that outlasts its cause was a problem of its own, so its end is shown.
        let is_consequence = if change.has_begun {
            consequences.contains(&problem)
        } else {
            consequences.remove(&problem) && has_cause(timed, &changes)
        };
        if is_consequence {
            events[*position].is_folded = true;
            continue;
        }

        if let Some((first, others)) = shown.get_mut(change.code)
            && first.change.has_begun == change.has_begun
            && at_ms - first.at_ms <= SAME_FAULT_MS
        {
            others.push(change.member);
            events[*position].is_folded = true;
            let sentence = &recorded[first.position].sentence;
            events[first.position].sentence = format!("{sentence} The same holds for {}.", others.join(", "));
        } else {
            shown.insert(change.code, (timed, Vec::new()));
        }
    }
}

/// The beginning or the end of a problem, with the position of its event.
struct TimedChange<'a> {
    position: usize,
    at_ms: u64,
    change: ProblemChange<'a>,
}

/// Returns true if a cause of this problem was open at about the time of the change.
fn has_cause(timed: &TimedChange<'_>, changes: &[TimedChange<'_>]) -> bool {
    let Some(code) = ProblemCode::parse(timed.change.code) else { return false };

    let mut open = BTreeSet::new();
    for TimedChange { at_ms, change, .. } in changes {
        let Some(cause) = ProblemCode::parse(change.code) else { continue };
        if !causes::may_follow((cause, change.member), (code, timed.change.member)) {
            continue;
        }

        // A cause that is noticed later counts only if that is soon, and so does one that has ended earlier.
        if change.has_begun && *at_ms <= timed.at_ms.saturating_add(SAME_FAULT_MS) {
            open.insert((cause, change.member));
        } else if !change.has_begun && at_ms.saturating_add(SAME_FAULT_MS) < timed.at_ms {
            open.remove(&(cause, change.member));
        }
    }
    !open.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_appears_once_for_each_time_that_it_happened() {
        let list =
            |times: &[u64]| times.iter().map(|at_ms| ClusterEvent { at_ms: *at_ms, ..Default::default() }).collect();
        let merged = merge_events([list(&[11, 50]), list(&[10, 52]), list(&[51])].into_iter());
        assert_eq!(merged.iter().map(|event| event.at_ms).collect::<Vec<_>>(), [50, 10]);
    }

    /// The sentences of the events that are not folded, the oldest first. The times are in seconds.
    fn shown(changes: &[(u64, &str)]) -> Vec<String> {
        let event = |&(at_s, text): &(u64, &str)| ClusterEvent {
            at_ms: at_s * 1_000,
            kind: "problem".into(),
            text: text.into(),
            ..Default::default()
        };
        let merged = merge_events([changes.iter().map(event).collect()].into_iter());
        assert_eq!(merged.len(), changes.len());
        merged.into_iter().rev().filter(|event| !event.is_folded).map(|event| event.sentence).collect()
    }

    #[test]
    fn one_cause_begins_and_ends_once() {
        let changes = [
            (0, "backup-tail began on a"),
            (5, "backup-failed began on a"),
            (6, "backup-failed began on b"),
            (500, "backup-lost began on b"),
            (900, "backup-failed ended on a"),
            (900, "backup-failed ended on b"),
            (901, "backup-tail ended on a"),
            (2_000, "backup-lost ended on b"),
        ];
        assert_eq!(
            shown(&changes),
            [
                "Member a fails to take its backups. The same holds for b.",
                "Member a no longer reports failed backups. The same holds for b.",
                "Member b no longer reports lost backups."
            ]
        );
    }

    #[test]
    fn problems_of_other_members_or_other_times_stay_apart() {
        let changes = [(0, "disk-hung began on a"), (1, "lag began on b"), (900, "lag began on c")];
        assert_eq!(shown(&changes).len(), 3);
    }
}
