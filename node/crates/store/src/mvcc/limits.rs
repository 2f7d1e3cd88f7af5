//! Limits on the keys and bytes under a prefix, and the rule by which they refuse a request.
//!
//! A request is refused if it would leave more under a prefix than the limit allows, and more than there was before. So
//! deletes pass, and so do values that are no longer than the ones they replace, even where usage is already above the
//! limit. Limits may overlap. A key counts for each of its prefixes.
//!
//! The key index knows the usage of any prefix as of the last commit. A [`BatchUsage`] holds the current batch's
//! changes since then. It is empty after each commit, so no counter has to survive a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::OnceLock;

use bytes::Bytes;

use crate::mvcc::key_range::{KeyRange, prefix_end};
use crate::mvcc::key_ranges::KeyRanges;
use crate::mvcc::usage::Usage;

/// The limit of one prefix. `None` means unlimited.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PrefixLimit {
    pub prefix: Bytes,
    pub keys_max: Option<u64>,
    /// Bytes of keys and values together.
    pub bytes_max: Option<u64>,
}

/// All active limits, sorted by prefix.
#[derive(Default, Debug)]
pub struct PrefixLimits(Vec<LimitNode>);

#[derive(Debug)]
struct LimitNode {
    limit: PrefixLimit,
    /// The exclusive end of the prefix, as on the wire.
    end: Vec<u8>,
    /// The index of the longest other prefix that this one starts with.
    parent: Option<usize>,
}

impl LimitNode {
    fn range(&self) -> KeyRange<'_> {
        KeyRange::from_wire(&self.limit.prefix, &self.end)
    }

    /// Whether a request may change the usage from `now` to `after`.
    fn allows(&self, now: Usage, after: Usage) -> bool {
        let is_within = |max: Option<u64>, now, after| after <= now || max.is_none_or(|max| after <= max);
        is_within(self.limit.keys_max, now.keys, after.keys) && is_within(self.limit.bytes_max, now.bytes, after.bytes)
    }
}

/// The keys that a request puts and deletes, for the limit check. It puts no key twice.
#[derive(Default)]
pub struct WriteSet<'a> {
    /// Keys that are put, with the bytes of their values.
    pub puts: Vec<(&'a [u8], usize)>,
    pub deleted_keys: BTreeSet<&'a [u8]>,
    pub deleted_ranges: KeyRanges,
}

impl WriteSet<'_> {
    /// Drops the puts that the request deletes again: a transaction may delete what a nested one has put.
    pub fn drop_deleted_puts(&mut self) {
        let WriteSet { puts, deleted_keys, deleted_ranges } = self;
        puts.retain(|(key, _)| !deleted_keys.contains(key) && !deleted_ranges.contains(key));
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OverLimit {
    limit: PrefixLimit,
    now: Usage,
    after: Usage,
    shows_usage: bool,
}

impl OverLimit {
    pub fn prefix(&self) -> &[u8] {
        &self.limit.prefix
    }

    /// Leaves the usage out of the text, for a user who may not read all keys below the prefix.
    pub fn hide_usage(&mut self) {
        self.shows_usage = false;
    }
}

impl fmt::Display for OverLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { limit: PrefixLimit { prefix, keys_max, bytes_max }, now, after, shows_usage } = self;
        let (max, unit, usage, now, after) = match keys_max {
            Some(max) if after.keys > *max && after.keys > now.keys => {
                (*max, "keys", "there are", now.keys, after.keys)
            }
            Some(_) | None => (bytes_max.unwrap_or(0), "bytes", "keys and values take", now.bytes, after.bytes),
        };
        write!(f, "the limit below \"{}\" is {max} {unit}: ", prefix.escape_ascii())?;
        match shows_usage {
            true => write!(f, "{usage} {now}, and this request would make it {after}"),
            false => f.write_str("this request would exceed it"),
        }
    }
}

#[derive(Clone, Copy, Default, Debug)]
struct UsageDelta {
    keys: i64,
    bytes: i64,
}

impl UsageDelta {
    /// Adds the change of a key. Each side is the bytes of the key with its value, or `None` while there is no such
    /// key.
    fn add_key(&mut self, before: Option<u64>, now: Option<u64>) {
        let bytes =
            |pair: Option<u64>| pair.map_or(0, |bytes| i64::try_from(bytes).expect("a pair is far below 4 GiB"));
        self.keys += i64::from(now.is_some()) - i64::from(before.is_some());
        self.bytes += bytes(now) - bytes(before);
    }

    fn after(self, before: Usage) -> Usage {
        let changed = |before: u64, by: i64| before.checked_add_signed(by).expect("usage is never negative");
        Usage { keys: changed(before.keys, self.keys), bytes: changed(before.bytes, self.bytes) }
    }
}

impl PrefixLimits {
    pub fn new(mut limits: Vec<PrefixLimit>) -> Self {
        limits.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        let mut nodes: Vec<LimitNode> = Vec::with_capacity(limits.len());
        for limit in limits {
            let mut parent = nodes.len().checked_sub(1);
            while let Some(slot) = parent
                && !limit.prefix.starts_with(&nodes[slot].limit.prefix)
            {
                parent = nodes[slot].parent;
            }
            nodes.push(LimitNode { end: prefix_end(&limit.prefix), limit, parent });
        }
        Self(nodes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The indexes of the limits that a key counts for.
    fn matching(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        // All prefixes of the key sort before it, and everything between such a prefix and the key starts with that
        // prefix.
        let last = self.0.partition_point(|node| node.limit.prefix[..] <= *key).checked_sub(1);
        std::iter::successors(last, move |slot| self.0[*slot].parent)
            .filter(move |slot| key.starts_with(&self.0[*slot].limit.prefix))
    }

    /// Refuses a request that would exceed a limit.
    pub(super) fn check(&self, write_set: &WriteSet<'_>, now: &impl UsageSource) -> Result<(), Box<OverLimit>> {
        let mut changes: BTreeMap<usize, UsageDelta> = BTreeMap::new();
        for (key, value_bytes) in &write_set.puts {
            let mut before = None;
            for slot in self.matching(key) {
                let before = *before.get_or_insert_with(|| now.pair_bytes(key));
                changes.entry(slot).or_default().add_key(before, Some((key.len() + value_bytes) as u64));
            }
        }
        for (slot, change) in changes {
            let node = &self.0[slot];
            let before = now.prefix_usage(slot, node.range());
            let mut after = change.after(before);
            if node.allows(before, after) {
                continue;
            }
            after -= freed(write_set, node, now);
            if !node.allows(before, after) {
                return Err(Box::new(OverLimit { limit: node.limit.clone(), now: before, after, shows_usage: true }));
            }
        }
        Ok(())
    }
}

/// The keys and bytes that a request deletes below a prefix.
fn freed(write_set: &WriteSet<'_>, node: &LimitNode, now: &impl UsageSource) -> Usage {
    let is_counted = |key: &&&[u8]| key.starts_with(&node.limit.prefix) && !write_set.deleted_ranges.contains(key);
    let pairs = write_set.deleted_keys.iter().filter(is_counted).filter_map(|key| now.pair_bytes(key));
    let keys: Usage = pairs.map(|bytes| Usage { keys: 1, bytes }).sum();
    let common = write_set.deleted_ranges.iter().map(|range| intersection(range, node.range()));
    let ranges: Usage = common.map(|range| now.usage_in(range)).sum();
    keys + ranges
}

/// The keys that are in both ranges. Neither is a single key.
fn intersection<'a>(one: KeyRange<'a>, other: KeyRange<'a>) -> KeyRange<'a> {
    let start = one.start().max(other.start());
    match (one.end(), other.end()) {
        (Bound::Excluded(one), Bound::Excluded(other)) => KeyRange::Span(start, one.min(other)),
        (Bound::Excluded(end), _) | (_, Bound::Excluded(end)) => KeyRange::Span(start, end),
        _ => KeyRange::From(start),
    }
}

/// The usage before a request.
pub(super) trait UsageSource {
    /// The bytes of a key and its value. `None` if there is no such key.
    fn pair_bytes(&self, key: &[u8]) -> Option<u64>;

    /// The usage of the prefix of the limit with this index.
    fn prefix_usage(&self, slot: usize, range: KeyRange<'_>) -> Usage;

    /// The usage of any range. The request must start with an empty overlay, see [`super::StoreWriter::commit_early`].
    fn usage_in(&self, range: KeyRange<'_>) -> Usage;
}

/// Caches the usage of each limited prefix as of the last commit. So the key index counts once a commit, not once a
/// put.
#[derive(Default)]
pub(super) struct UsageCache(Vec<OnceLock<Usage>>);

impl UsageCache {
    pub(super) fn new(limits: &PrefixLimits) -> Self {
        Self(limits.0.iter().map(|_| OnceLock::new()).collect())
    }

    /// The usage of the prefix with this index. `count` queries the key index.
    pub(super) fn prefix_usage(&self, slot: usize, count: impl FnOnce() -> Usage) -> Usage {
        *self.0[slot].get_or_init(count)
    }
}

/// The current batch's change in the usage of each limited prefix. The key index does not include it yet.
#[derive(Default)]
pub(super) struct BatchUsage(Vec<UsageDelta>);

impl BatchUsage {
    pub(super) fn new(limits: &PrefixLimits) -> Self {
        Self(vec![UsageDelta::default(); limits.0.len()])
    }

    /// Adds the change of a key. Each side is the bytes of the key with its value.
    pub(super) fn add_key(&mut self, limits: &PrefixLimits, key: &[u8], before: Option<u64>, now: Option<u64>) {
        for slot in limits.matching(key) {
            self.0[slot].add_key(before, now);
        }
    }

    /// Resets all changes to zero, once the key index includes them.
    pub(super) fn clear(&mut self) {
        self.0.fill(UsageDelta::default());
    }

    /// The usage of the prefix with this index. `committed` is its usage in the key index.
    pub(super) fn add_to(&self, slot: usize, committed: Usage) -> Usage {
        self.0[slot].after(committed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(prefix: &'static str, keys_max: Option<u64>, bytes_max: Option<u64>) -> PrefixLimit {
        PrefixLimit { prefix: prefix.into(), keys_max, bytes_max }
    }

    /// A fake store: the length of each key's value.
    struct FakeStore(BTreeMap<&'static str, u64>);

    impl UsageSource for FakeStore {
        fn pair_bytes(&self, key: &[u8]) -> Option<u64> {
            let known = self.0.iter().find(|(known, _)| known.as_bytes() == key);
            known.map(|(key, value)| key.len() as u64 + value)
        }

        fn prefix_usage(&self, _: usize, range: KeyRange<'_>) -> Usage {
            self.usage_in(range)
        }

        fn usage_in(&self, range: KeyRange<'_>) -> Usage {
            let inside = self.0.iter().filter(|(key, _)| range.contains(key.as_bytes()));
            inside.map(|(key, value)| Usage { keys: 1, bytes: key.len() as u64 + value }).sum()
        }
    }

    #[track_caller]
    fn check(limits: &PrefixLimits, write_set: &WriteSet<'_>, refusal: Option<&str>) {
        let pairs = FakeStore(BTreeMap::from([("a/1", 7), ("a/2", 7), ("a/b/1", 5), ("c", 1)]));
        let refused = limits.check(write_set, &pairs).err().map(|over| over.to_string());
        assert_eq!(refused.as_deref(), refusal);
    }

    fn puts<const N: usize>(puts: [(&'static str, usize); N]) -> WriteSet<'static> {
        let puts = puts.map(|(key, bytes)| (key.as_bytes(), bytes)).to_vec();
        WriteSet { puts, ..WriteSet::default() }
    }

    #[test]
    fn every_prefix_of_a_key_is_checked() {
        let limits = PrefixLimits::new(vec![
            limit("a/b/", None, Some(15)),
            limit("a/", Some(4), Some(40)),
            limit("a/0", Some(0), None),
            limit("zz", Some(0), Some(0)),
        ]);
        check(&limits, &puts([("a/3", 1)]), None);
        check(&limits, &puts([("c", 9_999), ("a", 9_999), ("z", 9_999)]), None);
        let keys = "the limit below \"a/\" is 4 keys: there are 3, and this request would make it 5";
        check(&limits, &puts([("a/3", 1), ("a/4", 1)]), Some(keys));
        let bytes = "the limit below \"a/b/\" is 15 bytes: keys and values take 10, and this request would make it 16";
        check(&limits, &puts([("a/b/2", 1)]), Some(bytes));
        let bytes = "the limit below \"a/\" is 40 bytes: keys and values take 30, and this request would make it 41";
        check(&limits, &puts([("a/1", 18)]), Some(bytes));
    }

    #[test]
    fn a_request_that_does_not_grow_usage_passes_any_limit() {
        let limits = PrefixLimits::new(vec![limit("", Some(0), Some(0))]);
        check(&limits, &puts([("a/1", 7), ("c", 0)]), None);
        let longer = "the limit below \"\" is 0 bytes: keys and values take 32, and this request would make it 33";
        check(&limits, &puts([("a/1", 8)]), Some(longer));
        let mut swap = puts([("a/3", 7)]);
        check(&limits, &swap, Some("the limit below \"\" is 0 keys: there are 4, and this request would make it 5"));
        swap.deleted_keys.extend([&b"a/1"[..], b"x"]);
        check(&limits, &swap, None);
        // A key that is emptied and then deleted counts once.
        swap.puts.extend([(&b"a/1"[..], 0), (b"a/4", 7)]);
        swap.drop_deleted_puts();
        check(&limits, &swap, Some("the limit below \"\" is 0 keys: there are 4, and this request would make it 5"));
        // A key that is deleted by name and by a range counts once.
        let mut twice = puts([("a/3", 7), ("a/4", 7)]);
        twice.deleted_keys.insert(b"a/1");
        twice.deleted_ranges.insert(KeyRange::Span(b"a/", b"a/2"));
        check(&limits, &twice, Some("the limit below \"\" is 0 keys: there are 4, and this request would make it 5"));
        twice.deleted_ranges.insert(KeyRange::From(b"c"));
        check(
            &limits,
            &twice,
            Some("the limit below \"\" is 0 bytes: keys and values take 32, and this request would make it 40"),
        );
    }
}
