//! A set of keys, stored as ranges. Ranges that touch or overlap are merged.
//!
//! The set serves requests with many ranges. It finds out whether a key is in one of them, and which part of a
//! further range is in none. Both take time logarithmic in the number of ranges.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::key_range::KeyRange;

/// A set of keys that consists of ranges. The ranges may touch or overlap.
pub trait KeySet {
    /// The exclusive end of a range that contains `key`. `None` when no range does, `Some(None)` when the range is
    /// unbounded.
    fn containing_end(&self, key: &[u8]) -> Option<Option<&[u8]>>;

    /// Whether all keys of a range are in the set. An empty range counts as its first key.
    fn covers(&self, range: KeyRange<'_>) -> bool {
        let mut from = range.start();
        while let Some(to) = self.containing_end(from) {
            match (range.end(), to) {
                (_, None) | (Bound::Included(_), _) => return true,
                (Bound::Excluded(end), Some(to)) if end <= to => return true,
                (_, Some(to)) => from = to,
            }
        }
        false
    }

    /// Whether all of these sorted keys are in the set. Takes one lookup for each range, however many keys there are.
    fn contains_all(&self, mut keys: &[Bytes]) -> bool {
        while let Some(key) = keys.first() {
            match self.containing_end(key) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) => keys = &keys[keys.partition_point(|key| key[..] < *end)..],
            }
        }
        true
    }
}

/// Ranges by their start, each with its exclusive end. `None` means no end. No two ranges touch.
#[derive(Default, Debug)]
pub struct KeyRanges(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl KeyRanges {
    /// The set of all keys.
    pub fn all() -> Self {
        Self(BTreeMap::from([(Vec::new(), None)]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, range: KeyRange<'_>) {
        if range.is_empty() {
            return;
        }
        let (mut start, mut end) = (range.start().to_vec(), end_of(range));
        if let Some((from, to)) = self.at_or_before(&start)
            && to.as_ref().is_none_or(|to| *to >= start)
        {
            start.clone_from(from);
        }
        // Joins the ranges that begin inside the new range or at its end.
        while let Some((from, to)) = self.0.range::<[u8], _>((Bound::Included(&start[..]), Bound::Unbounded)).next()
            && end.as_ref().is_none_or(|end| from <= end)
        {
            if to.is_none() || end.is_some() && *to > end {
                end.clone_from(to);
            }
            let from = from.clone();
            self.0.remove(&from);
        }
        self.0.insert(start, end);
    }

    /// Adds all ranges of another set.
    pub fn append(&mut self, mut other: Self) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        other.iter().for_each(|range| self.insert(range));
    }

    pub fn iter(&self) -> impl Iterator<Item = KeyRange<'_>> {
        self.0.iter().map(|(start, end)| end.as_ref().map_or(KeyRange::From(start), |end| KeyRange::Span(start, end)))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.containing_end(key).is_some()
    }

    /// The parts of `range` that are in the set, in order. `range` must not be a single key.
    pub fn within<'a>(&'a self, range: KeyRange<'a>) -> impl Iterator<Item = KeyRange<'a>> {
        let start = range.start();
        let end = if let Bound::Excluded(end) = range.end() { Some(end) } else { None };
        let first = self.at_or_before(start).map_or(start, |(from, _)| from);
        let ranges = self.0.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        let parts = ranges.take_while(move |(from, _)| end.is_none_or(|end| from[..] < *end)).map(move |(from, to)| {
            let from = start.max(from);
            to.as_deref().into_iter().chain(end).min().map_or(KeyRange::From(from), |to| KeyRange::Span(from, to))
        });
        parts.filter(|part| !part.is_empty())
    }

    /// The parts of `range` that are not in the set, in order. `range` must not be a single key.
    pub fn uncovered<'a>(&'a self, range: KeyRange<'a>) -> Vec<KeyRange<'a>> {
        let (mut from, end) = (range.start(), range.end());
        let ends_by = |key: &[u8]| matches!(end, Bound::Excluded(end) if end <= key);
        let mut rest = Vec::new();
        if let Some((_, to)) = self.at_or_before(from) {
            let Some(to) = to else { return rest };
            from = from.max(&to[..]);
        }
        for (start, to) in self.0.range::<[u8], _>((Bound::Excluded(from), Bound::Unbounded)) {
            if ends_by(start) {
                break;
            }
            rest.push(KeyRange::Span(from, start));
            let Some(to) = to else { return rest };
            from = to;
        }
        match end {
            Bound::Excluded(end) if end <= from => {}
            Bound::Excluded(end) => rest.push(KeyRange::Span(from, end)),
            Bound::Included(_) | Bound::Unbounded => rest.push(KeyRange::From(from)),
        }
        rest
    }

    fn at_or_before(&self, key: &[u8]) -> Option<(&Vec<u8>, &Option<Vec<u8>>)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

impl KeySet for KeyRanges {
    fn containing_end(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let (_, end) = self.at_or_before(key)?;
        let end = end.as_deref();
        end.is_none_or(|end| key < end).then_some(end)
    }
}

/// The exclusive end of a range. `None` when it has no end.
fn end_of(range: KeyRange<'_>) -> Option<Vec<u8>> {
    match range {
        // The next possible key.
        KeyRange::One(key) => Some([key, &[0]].concat()),
        KeyRange::Span(_, end) => Some(end.to_vec()),
        KeyRange::From(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<(Vec<u8>, Vec<u8>)>> {
        let key = || prop::collection::vec(0..3_u8, 0..3);
        prop::collection::vec((key(), key()), 0..9)
    }

    proptest! {
        #[test]
        fn a_set_holds_the_keys_of_its_ranges_and_tells_what_is_missing(pairs in ranges(), more in ranges()) {
            let ranges: Vec<KeyRange<'_>> = pairs.iter().map(|(key, end)| KeyRange::from_wire(key, end)).collect();
            let mut set = KeyRanges::default();
            let (here, there) = ranges.split_at(ranges.len() / 2);
            here.iter().for_each(|range| set.insert(*range));
            let mut other = KeyRanges::default();
            there.iter().for_each(|range| other.insert(*range));
            set.append(other);
            let keys: Vec<Vec<u8>> =
                (0..4_u8).flat_map(|a| (0..4_u8).flat_map(move |b| [
                    vec![], vec![a], vec![a, b], vec![a, b, 0]
                ])).collect();
            let mut inside: Vec<Bytes> =
                keys.iter().filter(|key| set.contains(key)).cloned().map(Bytes::from).collect();
            inside.sort_unstable();
            prop_assert!(set.contains_all(&inside));
            for key in &keys {
                let is_in = ranges.iter().any(|range| range.contains(key));
                prop_assert_eq!(set.contains(key), is_in, "{:?}", key);
                prop_assert_eq!(set.covers(KeyRange::One(key)), is_in, "{:?}", key);
                prop_assert_eq!(set.contains_all(&[key.clone().into()]), is_in, "{:?}", key);
                for (start, end) in &more {
                    let queried = KeyRange::from_wire(start, end);
                    if matches!(queried, KeyRange::One(_)) {
                        continue;
                    }
                    if !queried.is_empty() {
                        prop_assert_eq!(set.covers(queried), set.uncovered(queried).is_empty(), "{:?}", queried);
                    }
                    let rest = set.uncovered(queried).iter().filter(|range| range.contains(key)).count();
                    prop_assert_eq!(rest, usize::from(queried.contains(key) && !is_in), "{:?} of {:?}", key, queried);
                }
            }
        }
    }
}
