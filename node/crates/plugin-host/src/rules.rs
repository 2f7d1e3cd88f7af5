//! The manifest rules that select the operations that a plugin is called for. An operation that matches none costs two
//! comparisons of short byte strings and no allocation.

use super::admission::Op;
use super::manifest::{MatchRule, OpKind};

#[derive(Debug, Default)]
pub struct MatchRules {
    puts: Prefixes,
    deletes: Prefixes,
    plain_deletes: Prefixes,
    lease_grants: bool,
}

impl MatchRules {
    pub(super) fn of(rules: &[MatchRule]) -> Self {
        let prefixes_of = |kind: OpKind| {
            let of_kind = rules.iter().filter(|rule| rule.selects(kind));
            Prefixes::of(of_kind.filter_map(|rule| rule.prefix.as_ref()).map(|key| key.0.as_slice()))
        };
        Self {
            puts: prefixes_of(OpKind::Put),
            deletes: prefixes_of(OpKind::Delete),
            plain_deletes: prefixes_of(OpKind::PlainDelete),
            lease_grants: rules.iter().any(|rule| rule.ops.contains(&OpKind::LeaseGrant)),
        }
    }

    /// Rules that match every operation on keys with one of these prefixes. Without a prefix, they match everything.
    pub fn for_prefixes(prefixes: &[impl AsRef<[u8]>]) -> Self {
        let all = prefixes.is_empty().then_some(&[][..]);
        let keys = || Prefixes::of(prefixes.iter().map(AsRef::as_ref).chain(all));
        Self { puts: keys(), deletes: keys(), plain_deletes: keys(), lease_grants: prefixes.is_empty() }
    }

    pub fn match_op(&self, op: &Op<'_>) -> bool {
        match op {
            Op::Put { key, .. } => self.puts.cover(key),
            Op::Delete { key, range_end: None } => self.deletes.cover(key),
            Op::Delete { key, range_end: Some(end) } => self.deletes.overlap(key, end),
            Op::PlainDelete { key, range_end: None } => self.plain_deletes.cover(key),
            Op::PlainDelete { key, range_end: Some(end) } => self.plain_deletes.overlap(key, end),
            Op::LeaseGrant { .. } => self.lease_grants,
        }
    }
}

/// Prefixes in order. None of them begins with another, so at most one can cover a key. That is the last one that is
/// not greater than the key.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    sorted: Vec<Box<[u8]>>,
    /// Whether one of them is empty. A special case, because comparing an empty slice takes 200 ns: the CPU is slow on
    /// its dangling address.
    cover_all: bool,
}

impl Prefixes {
    pub(super) fn of<'a>(prefixes: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut sorted: Vec<&[u8]> = prefixes.collect();
        sorted.sort_unstable();
        let mut minimal: Vec<Box<[u8]>> = Vec::with_capacity(sorted.len());
        for prefix in sorted {
            if minimal.last().is_none_or(|last| !prefix.starts_with(last)) {
                minimal.push(prefix.into());
            }
        }
        Self { cover_all: minimal.first().is_some_and(|first| first.is_empty()), sorted: minimal }
    }

    /// Returns whether `key` begins with one of the prefixes.
    #[inline]
    pub(super) fn cover(&self, key: &[u8]) -> bool {
        if self.cover_all {
            return true;
        }
        let after = self.sorted.partition_point(|prefix| **prefix <= *key);
        after > 0 && key.starts_with(&self.sorted[after - 1])
    }

    /// Returns whether the range from `start` to `end` can hold a key with one of the prefixes. As in etcd, an `end` of
    /// one zero byte means all keys from `start` on.
    fn overlap(&self, start: &[u8], end: &[u8]) -> bool {
        if self.cover(start) {
            return true;
        }
        let next = self.sorted.partition_point(|prefix| **prefix < *start);
        self.sorted.get(next).is_some_and(|prefix| end == [0] || **prefix < *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn prefixes(list: &[&str]) -> Prefixes {
        Prefixes::of(list.iter().map(|prefix| prefix.as_bytes()))
    }

    #[test]
    fn a_key_is_covered_by_its_beginnings_alone() {
        let some = prefixes(&["/b/", "/a", "/b/c", "/d/"]);
        for (key, expected) in
            [("/a", true), ("/ab", true), ("/b", false), ("/b/c/d", true), ("/b/zz", true), ("/c", false), ("", false)]
        {
            assert_eq!(some.cover(key.as_bytes()), expected, "{key}");
        }
        assert!(prefixes(&["", "/a"]).cover(b"anything"));
        assert!(!prefixes(&[]).cover(b""));
    }

    #[test]
    fn a_range_is_met_if_it_can_hold_such_a_key() {
        let some = prefixes(&["/b/"]);
        for (start, end, expected) in [
            ("/a", "/b", false),
            ("/a", "/b/", false),
            ("/a", "/b/a", true),
            ("/b/x", "/b/y", true),
            ("/b0", "/z", false),
            ("/a", "\0", true),
            ("/c", "\0", false),
        ] {
            assert_eq!(some.overlap(start.as_bytes(), end.as_bytes()), expected, "{start} {end}");
        }
    }

    #[test]
    fn rules_are_kept_apart_by_operation() {
        let text = br#"{"name":"a","version":"1","admission":{"match":[
            {"ops":["put"],"prefix":"/p/"},{"ops":["delete"],"prefix":"/d/"},{"ops":["lease-grant"]},
            {"ops":["plain-delete"],"prefix":"/e/"}]}}"#;
        let manifest = crate::manifest::Manifest::parse(text).unwrap();
        let rules = MatchRules::of(&manifest.admission.unwrap().rules);
        let value = Bytes::new();
        let put = |key| Op::Put { key, value: &value, lease: 0, prev_kv: false };
        assert!(rules.match_op(&put(b"/p/1")) && !rules.match_op(&put(b"/d/1")));
        assert!(rules.match_op(&Op::Delete { key: b"/d/1", range_end: None }));
        assert!(rules.match_op(&Op::Delete { key: b"/", range_end: Some(b"0") }));
        assert!(!rules.match_op(&Op::Delete { key: b"/p/1", range_end: None }));
        assert!(rules.match_op(&Op::LeaseGrant { id: 0, ttl_s: 5 }));
        // Only "plain-delete" matches plain deletes, and no transaction gets around it.
        assert!(!rules.match_op(&Op::PlainDelete { key: b"/d/1", range_end: None }));
        assert!(!rules.match_op(&Op::PlainDelete { key: b"/d/", range_end: Some(b"/d0") }));
        assert!(rules.match_op(&Op::PlainDelete { key: b"/e/1", range_end: None }));
        assert!(rules.match_op(&Op::PlainDelete { key: b"\0", range_end: Some(b"\0") }));
        assert!(rules.match_op(&Op::Delete { key: b"/e/1", range_end: None }));
    }
}
