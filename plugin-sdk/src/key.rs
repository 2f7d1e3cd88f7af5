//! Key prefixes in configuration, and how they relate to key ranges.

use serde::{Deserialize, Deserializer, de::Error};

/// A key prefix. In configuration it is text, or `hex:00ff`. The empty prefix matches every key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix(pub Vec<u8>);

/// The keys of a delete, as in etcd's API: one key, or the range from `key` up to `range_end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    /// The first key.
    pub key: &'a [u8],
    /// The exclusive end of the range. `None` means `key` alone. One zero byte means that the range is unbounded.
    pub range_end: Option<&'a [u8]>,
}

impl Prefix {
    /// Whether a key begins with this prefix.
    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.0)
    }

    /// Whether a range has a key that begins with this prefix.
    pub fn overlaps(&self, range: KeyRange) -> bool {
        match range.end() {
            None => self.contains(range.key),
            Some(end) => {
                let starts_before_end = self.end().is_none_or(|prefix_end| range.key < prefix_end.as_slice());
                starts_before_end && (end == UNBOUNDED || self.0.as_slice() < end)
            }
        }
    }

    /// Whether every key of a range begins with this prefix.
    pub fn covers(&self, range: KeyRange) -> bool {
        match range.end() {
            None => self.contains(range.key),
            Some(UNBOUNDED) => self.0.is_empty(),
            Some(end) => self.contains(range.key) && self.end().is_none_or(|prefix_end| end <= prefix_end.as_slice()),
        }
    }

    /// The first key after all keys with this prefix. `None` if there is no such key.
    fn end(&self) -> Option<Vec<u8>> {
        let last = self.0.iter().rposition(|byte| *byte != u8::MAX)?;
        let mut end = self.0[..=last].to_vec();
        end[last] += 1;
        Some(end)
    }
}

/// The `range_end` of an unbounded range in etcd's API.
const UNBOUNDED: &[u8] = &[0];

impl<'a> KeyRange<'a> {
    /// The end of the range. `None` for a single key, which is how etcd reads an empty `range_end`.
    fn end(&self) -> Option<&'a [u8]> {
        self.range_end.filter(|end| !end.is_empty())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end().is_some_and(|end| end != UNBOUNDED && end <= self.key)
    }

    /// Whether this is a single key rather than a range.
    pub fn is_single(&self) -> bool {
        self.end().is_none()
    }
}

impl<'de> Deserialize<'de> for Prefix {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        match text.strip_prefix("hex:") {
            None => Ok(Self(text.into_bytes())),
            Some(hex) => bytes(hex).map(Self).ok_or_else(|| D::Error::custom(format!("{hex:?} is no bytes in hex"))),
        }
    }
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = hex.chars().map(|digit| digit.to_digit(16)?.try_into().ok()).collect::<Option<_>>()?;
    let (pairs, []) = digits.as_chunks::<2>() else { return None };
    Some(pairs.iter().map(|[high, low]| high << 4 | low).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks whether `prefix` overlaps the range, and whether it covers it.
    fn check(prefix: &str, key: &str, range_end: Option<&str>, expected: (bool, bool)) {
        let range = KeyRange { key: key.as_bytes(), range_end: range_end.map(str::as_bytes) };
        let prefix = Prefix(prefix.into());
        assert_eq!((prefix.overlaps(range), prefix.covers(range)), expected, "{prefix:?} and {range:?}");
    }

    #[test]
    fn ranges_and_prefixes() {
        check("/a/", "/a/1", None, (true, true));
        check("/a/", "/b/1", None, (false, false));
        check("/a/", "/a/1", Some(""), (true, true));
        check("/a/", "/a/", Some("/a0"), (true, true));
        check("/a/", "/a/", Some("/a1"), (true, false));
        check("/a/", "/", Some("/a/1"), (true, false));
        check("/a/", "/", Some("/a/"), (false, false));
        check("/a/", "/a0", Some("/b"), (false, false));
        check("/a/", "/b", Some("\0"), (false, false));
        check("/a/", "/a/1", Some("\0"), (true, false));
        check("", "/a/1", Some("\0"), (true, true));
    }

    #[test]
    fn prefixes_in_configuration() {
        let prefix = |json: &str| serde_json::from_str::<Prefix>(json).map_err(|error| error.to_string());
        assert_eq!(prefix(r#""/a/""#), Ok(Prefix(b"/a/".to_vec())));
        assert_eq!(prefix(r#""hex:00Ff""#), Ok(Prefix(vec![0, 255])));
        assert_eq!(prefix(r#""hex:0""#), Err(r#""0" is no bytes in hex"#.into()));
        assert!(prefix(r#""hex:zz""#).is_err());
    }
}
