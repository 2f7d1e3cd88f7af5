//! The events of the cluster, from the lists that its members keep.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::kuorum::v1::ClusterEvent;

use crate::sentences::sentence_of;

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

    merged.reverse();
    merged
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
}
