//! A bounded summary of the keys that a batch has changed, for batches whose changes are too many to pass on.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

/// Past this many spans, those with a common prefix are joined.
const SPANS_MAX: usize = 256;

/// Disjoint spans that cover every added key, and may cover others.
#[derive(Debug)]
pub struct TouchedKeys {
    /// The first and the last key of each prefix.
    spans: BTreeMap<Vec<u8>, (Vec<u8>, Vec<u8>)>,
    prefix_bytes: usize,
}

impl Default for TouchedKeys {
    fn default() -> Self {
        Self { spans: BTreeMap::new(), prefix_bytes: 128 }
    }
}

impl TouchedKeys {
    pub fn add(&mut self, key: &[u8]) {
        self.cover(key);
        while self.spans.len() > SPANS_MAX {
            self.prefix_bytes -= 1;
            for (first, last) in std::mem::take(&mut self.spans).into_values() {
                self.cover(&first);
                self.cover(&last);
            }
        }
    }

    fn cover(&mut self, key: &[u8]) {
        let prefix = self.prefix(key);
        match self.spans.get_mut(prefix) {
            Some((first, _)) if key < first.as_slice() => key.clone_into(first),
            Some((_, last)) if key > last.as_slice() => key.clone_into(last),
            Some(_) => {}
            None => drop(self.spans.insert(prefix.to_vec(), (key.to_vec(), key.to_vec()))),
        }
    }

    fn prefix<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        key.get(..self.prefix_bytes).unwrap_or(key)
    }

    /// Whether a key from `start` to `end` may have been added.
    pub fn overlaps(&self, start: &[u8], end: Bound<&[u8]>) -> bool {
        let mut later = self.spans.range::<[u8], _>((Bound::Included(self.prefix(start)), Bound::Unbounded));
        let span = later.find(|(_, (_, last))| last.as_slice() >= start);
        span.is_some_and(|(_, (first, _))| RangeBounds::<[u8]>::contains(&(Bound::Unbounded, end), first.as_slice()))
    }

    /// The approximate memory that the summary holds.
    pub fn bytes(&self) -> usize {
        self.spans.iter().map(|(prefix, (first, last))| prefix.len() + first.len() + last.len() + 96).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_are_all_covered_and_the_prefixes_between_them_are_not() {
        let scattered =
            (0..5_000).flat_map(|n| ["events", "roles"].map(|kind| format!("/r/{kind}/{}", n * 7_919 % 5_000)));
        let (keys, mut touched) = (scattered.chain(["/r".into()]).collect::<Vec<_>>(), TouchedKeys::default());
        keys.iter().for_each(|key| touched.add(key.as_bytes()));
        assert!(touched.spans.len() <= SPANS_MAX);
        assert!(keys.iter().all(|key| touched.overlaps(key.as_bytes(), Bound::Included(key.as_bytes()))));
        assert!(touched.overlaps(b"/r/pods/", Bound::Unbounded));
        assert!(!touched.overlaps(b"/r/pods/", Bound::Excluded(b"/r/pods0")));
        assert!(!touched.overlaps(b"/r/s", Bound::Unbounded));
    }
}
