//! The events of the cluster, from the lists that its members keep.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::kuorum::v1::ClusterEvent;

use crate::sentences::sentence_of;

/// Joins the members' lists, the newest first. An event that several have seen appears once.
pub fn merge_events(lists: impl Iterator<Item = Vec<ClusterEvent>>) -> Vec<ClusterEvent> {
    let numbered = lists.enumerate().flat_map(|(member, list)| list.into_iter().map(move |event| (member, event)));
    let mut all = Vec::from_iter(numbered);
    let mut witnesses = BTreeMap::<String, BTreeSet<usize>>::new();
    all.sort_by_key(|(_, event)| event.at_ms);
    all.retain(|(member, event)| {
        let seen_by = witnesses.entry(event.text.clone()).or_default();
        // A term has one election. An older build records it again at each start.
        if seen_by.contains(member) && event.kind != "election" {
            seen_by.clear();
        }
        seen_by.insert(*member) && seen_by.len() == 1
    });
    all.into_iter().rev().map(|(_, event)| ClusterEvent { sentence: sentence_of(&event), ..event }).collect()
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
