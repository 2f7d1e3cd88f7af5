//! `delete-impact`: reports to an admission call how many keys and bytes the request's deletes would remove.
//!
//! Each count leaves a [`DeleteBound`], which is proposed with the write and validated in apply. The bound is the
//! plugin's limit, not the count, so writes to a range do not starve its delete while the range stays within the limit.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::admission::Op;
use crate::bindings::kuorum::policy::delete_impact::{self as wit, Host};
use crate::instance::HostState;
use crate::kv::{KvError, KvReader};
use crate::rules::MatchRules;

/// A number of keys, and the bytes of these keys and their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Impact {
    pub keys: u64,
    pub bytes: u64,
}

/// The keys of a delete, as in etcd's API. An empty `range_end` means one key, and one zero byte means no end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletedKeys<'a> {
    pub key: &'a [u8],
    pub range_end: &'a [u8],
}

/// The most that some deletes may remove together while a verdict holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteBound {
    /// Positions among all deletes of the request.
    pub deletes: Vec<u32>,
    pub max: Impact,
}

/// Impacts that a test case or a recording supplies. They replace those of the store.
#[derive(Clone, Debug, Default)]
pub struct AssumedImpacts {
    /// By position among all deletes of the request.
    pub deletes: Vec<Option<Impact>>,
    /// The impact of all deletes together. It is less than their sum if ranges overlap.
    pub all: Option<Impact>,
}

/// The deletes of the current call, and what the plugin has asked about them.
#[derive(Default)]
pub(crate) struct CountedDeletes {
    /// By index in the operations that the plugin sees.
    deletes: BTreeMap<u32, SeenDelete>,
    /// By that index, or `None` for all deletes. So each is counted once, however often the plugin asks.
    counts: BTreeMap<Option<u32>, (Impact, DeleteBound)>,
    /// The impact of the same request's earlier calls. It is added to the total, and to the first delete that is
    /// counted alone.
    pub(crate) before: Impact,
    /// Empty on a member.
    pub(crate) assumed: AssumedImpacts,
}

struct SeenDelete {
    /// Among all deletes of the request.
    position: u32,
    key: Vec<u8>,
    range_end: Vec<u8>,
}

impl Impact {
    const UNLIMITED: Self = Self { keys: u64::MAX, bytes: u64::MAX };

    /// Combines keys with keys, and bytes with bytes.
    fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self { keys: combine(self.keys, other.keys), bytes: combine(self.bytes, other.bytes) }
    }
}

impl DeletedKeys<'_> {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.range_end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }
}

impl CountedDeletes {
    /// Notes the deletes among the operations that match the rules.
    pub(crate) fn begin(&mut self, ops: &[Op<'_>], rules: &MatchRules) {
        self.deletes.clear();
        self.counts.clear();
        let (mut index, mut position) = (0, 0);
        for op in ops {
            let (is_seen, deleted) = (rules.match_op(op), op.deleted());
            if is_seen && let Some(DeletedKeys { key, range_end }) = deleted {
                self.deletes.insert(index, SeenDelete { position, key: key.to_vec(), range_end: range_end.to_vec() });
            }
            index += u32::from(is_seen);
            position += u32::from(deleted.is_some());
        }
    }

    /// Ends a call. Returns the bounds that its verdict depends on.
    #[inline]
    pub(crate) fn take_bounds(&mut self) -> Vec<DeleteBound> {
        if self.deletes.is_empty() {
            return Vec::new();
        }
        self.deletes.clear();
        let bounds = std::mem::take(&mut self.counts).into_values().map(|(_, bound)| bound);
        bounds.filter(|bound| !bound.deletes.is_empty() && bound.max != Impact::UNLIMITED).collect()
    }

    /// Returns the impact of one operation, or of all. The tightest of the limits that a call passes holds.
    fn impact(&mut self, op: Option<u32>, limit: Impact, store: &dyn KvReader) -> Result<Impact, KvError> {
        let (impact, mut bound) = match self.counts.remove(&op) {
            Some(known) => known,
            None => self.count(op, store)?,
        };
        bound.max = bound.max.zip(impact.zip(limit, u64::max), u64::min);
        self.counts.insert(op, (impact, bound));
        Ok(impact)
    }

    fn count(&self, op: Option<u32>, store: &dyn KvReader) -> Result<(Impact, DeleteBound), KvError> {
        let is_first = op.is_none() || self.counts.keys().all(Option::is_none);
        let (mut deletes, mut stored) = (Vec::new(), Vec::new());
        let mut assumed = if is_first { self.before } else { Impact::default() };
        for (_, delete) in self.deletes.range(op.map_or(0..=u32::MAX, |op| op..=op)) {
            deletes.push(delete.position);
            match self.assumed.deletes.get(delete.position as usize) {
                Some(Some(impact)) => assumed = assumed.zip(*impact, u64::saturating_add),
                Some(None) | None => stored.push(DeletedKeys { key: &delete.key, range_end: &delete.range_end }),
            }
        }
        let sum = store.impact(&stored)?.zip(assumed, u64::saturating_add);
        let impact = sum.zip(self.assumed.all.unwrap_or(Impact::UNLIMITED), u64::min);
        Ok((impact, DeleteBound { deletes, max: Impact::UNLIMITED }))
    }
}

impl HostState {
    fn delete_impact(&mut self, op: Option<u32>, limit: wit::Impact) -> wasmtime::Result<wit::Impact> {
        self.count_host_call(0)?;
        let limit = Impact { keys: limit.keys, bytes: limit.bytes };
        match self.call.deletes.impact(op, limit, &*self.plugin.reader) {
            Ok(Impact { keys, bytes }) => Ok(wit::Impact { keys, bytes }),
            Err(error) => Err(wasmtime::Error::msg(format!("the store can't be read: {error:?}"))),
        }
    }
}

impl Host for HostState {
    fn of(&mut self, op: u32, limit: wit::Impact) -> wasmtime::Result<wit::Impact> {
        self.delete_impact(Some(op), limit)
    }

    fn of_all(&mut self, limit: wit::Impact) -> wasmtime::Result<wit::Impact> {
        self.delete_impact(None, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryKv;

    /// A request whose first delete the plugin does not see. The other two overlap.
    fn begun(assumed: AssumedImpacts) -> (CountedDeletes, MemoryKv) {
        let value = bytes::Bytes::new();
        let ops = [
            Op::Delete { key: b"/b", range_end: None },
            Op::Put { key: b"/a/9", value: &value, lease: 0, prev_kv: false },
            Op::Delete { key: b"/a/1", range_end: Some(b"/a/3") },
            Op::Delete { key: b"/a/2", range_end: Some(b"/a/4") },
        ];
        let mut deletes = CountedDeletes { assumed, ..CountedDeletes::default() };
        deletes.begin(&ops, &MatchRules::for_prefixes(&["/a/"]));
        (deletes, MemoryKv::of(["/a/1", "/a/2", "/a/3", "/a/4", "/b"].map(|key| (key.as_bytes(), &b"value!"[..], 1))))
    }

    fn impact(keys: u64, bytes: u64) -> Impact {
        Impact { keys, bytes }
    }

    #[test]
    fn a_bound_is_the_tightest_limit_and_never_below_the_count() {
        let (mut deletes, store) = begun(AssumedImpacts::default());
        assert_eq!(deletes.impact(Some(0), Impact::default(), &store), Ok(impact(0, 0)));
        assert_eq!(deletes.impact(Some(1), Impact::UNLIMITED, &store), Ok(impact(2, 20)));
        assert_eq!(deletes.impact(Some(2), Impact::default(), &store), Ok(impact(2, 20)));
        assert_eq!(deletes.impact(None, impact(10, u64::MAX), &store), Ok(impact(3, 30)));
        assert_eq!(deletes.impact(None, impact(99, 500), &store), Ok(impact(3, 30)));
        let bounds = [(vec![1, 2], impact(10, 500)), (vec![2], impact(2, 20))];
        assert_eq!(deletes.take_bounds(), bounds.map(|(deletes, max)| DeleteBound { deletes, max }));
        assert_eq!(deletes.take_bounds(), []);
    }

    #[test]
    fn assumed_impacts_replace_the_store() {
        let assumed = vec![Some(impact(1, 1)), Some(impact(100, 1_000))];
        let (mut deletes, store) = begun(AssumedImpacts { deletes: assumed.clone(), all: None });
        assert_eq!(deletes.impact(Some(1), Impact::UNLIMITED, &store), Ok(impact(100, 1_000)));
        assert_eq!(deletes.impact(None, Impact::UNLIMITED, &store), Ok(impact(102, 1_020)));
        let (mut deletes, store) = begun(AssumedImpacts { deletes: assumed, all: Some(impact(101, 1_010)) });
        assert_eq!(deletes.impact(None, Impact::UNLIMITED, &store), Ok(impact(101, 1_010)));
    }
}
