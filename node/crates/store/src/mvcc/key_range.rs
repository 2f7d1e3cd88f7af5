//! The range of keys in a request, a watcher or a permission.
//!
//! etcd writes a range as a key and a range end, and the pair has three meanings. Only [`KeyRange::from_wire`] reads
//! the pair, and all other code matches on the three forms. It accepts every pair. If a request must not have an
//! empty key, the caller refuses it first.

use std::ops::{Bound, RangeBounds};

/// etcd's three forms of a range. They are one key, `[key, end)`, and every key from `key` on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum KeyRange<'a> {
    One(&'a [u8]),
    /// Empty when the end is not above the start.
    Span(&'a [u8], &'a [u8]),
    From(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    pub(crate) const ALL: KeyRange<'static> = KeyRange::From(&[]);

    /// Reads the pair of `key` and `range_end` from the wire.
    ///
    /// A range end of one zero byte means no end. If the key is one zero byte too, the smallest key that a client can
    /// write, the range has every key. A range end at or below the key gives an empty span, because etcd answers such
    /// a range with no keys.
    pub fn from_wire(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => KeyRange::One(key),
            [0] if key == [0] => KeyRange::ALL,
            [0] => KeyRange::From(key),
            end if end <= key => KeyRange::Span(key, key),
            end => KeyRange::Span(key, end),
        }
    }

    /// The first key that may be in the range.
    pub fn start(&self) -> &'a [u8] {
        match *self {
            KeyRange::One(key) | KeyRange::Span(key, _) | KeyRange::From(key) => key,
        }
    }

    pub(crate) fn end(&self) -> Bound<&'a [u8]> {
        match *self {
            KeyRange::One(key) => Bound::Included(key),
            KeyRange::Span(_, end) => Bound::Excluded(end),
            KeyRange::From(_) => Bound::Unbounded,
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, KeyRange::Span(start, end) if end <= start)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        RangeBounds::<[u8]>::contains(&(Bound::Included(self.start()), self.end()), key)
    }
}

/// The wire `range_end` that covers all keys with this prefix. One zero byte means the end of all keys.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

#[cfg(test)]
mod tests {
    use super::KeyRange::{From, One, Span};
    use super::*;

    #[test]
    fn the_end_of_a_prefix_is_after_all_its_keys() {
        assert_eq!(prefix_end(b"/a/"), b"/a0");
        assert_eq!(prefix_end(b"a\xff\xff"), b"b");
        assert_eq!(prefix_end(b"\xff"), [0]);
        assert_eq!(prefix_end(b""), [0]);
    }

    const KEYS: [&[u8]; 8] = [b"", b"\0", b"a", b"a\0", b"ab", b"b", b"b\0", b"\xff"];

    fn ranges() -> Vec<KeyRange<'static>> {
        let mut ranges: Vec<_> = KEYS.into_iter().flat_map(|key| [One(key), From(key)]).collect();
        ranges.extend(KEYS.into_iter().flat_map(|key| KEYS.map(|end| Span(key, end))));
        ranges
    }

    #[test]
    fn range_end_chooses_the_form() {
        assert_eq!(KeyRange::from_wire(b"a", b""), One(b"a"));
        assert_eq!(KeyRange::from_wire(b"a", b"\0"), From(b"a"));
        assert_eq!(KeyRange::from_wire(b"\0", b"\0"), KeyRange::ALL);
        assert_eq!(KeyRange::from_wire(b"a", b"b"), Span(b"a", b"b"));
        assert_eq!(KeyRange::from_wire(b"a", b"\0\0"), Span(b"a", b"a"));
        assert_eq!(KeyRange::from_wire(b"", b"\0"), KeyRange::ALL);
    }

    #[test]
    fn range_end_at_or_below_the_key_is_empty() {
        assert!(KeyRange::from_wire(b"b", b"a").is_empty());
        assert!(KeyRange::from_wire(b"b", b"b").is_empty());
        assert!(!KeyRange::from_wire(b"b", b"b\0").is_empty());
        assert!(!KeyRange::from_wire(b"b", b"").is_empty());
    }

    #[test]
    fn empty_range_contains_nothing() {
        for empty in ranges().into_iter().filter(KeyRange::is_empty) {
            assert!(!KEYS.into_iter().any(|key| empty.contains(key)), "{empty:?}");
        }
    }
}
