//! The uncommitted key changes of a batch. Readers do not see them.
//!
//! The requests of the batch see the key index with these changes on top. The commit writes them into the index under
//! one lock. It holds the lock only briefly, however many keys were deleted, because deleted ranges are removed as
//! ranges.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::key_ranges::KeyRanges;

#[derive(Default)]
pub(super) struct Overlay {
    /// The changed keys. `None` for a deleted key.
    keys: BTreeMap<Bytes, Option<OverlayPut>>,
    /// Ranges whose keys in the index are all deleted.
    deleted_ranges: KeyRanges,
}

/// A key that the batch has put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OverlayPut {
    pub(super) state: KeyState,
    /// The index of the key's last change within the batch.
    pub(super) change: usize,
}

/// The batch's change to one key.
#[derive(Clone, Copy)]
pub(super) enum OverlayChange {
    /// The key is as in the index.
    Unchanged,
    Deleted,
    Put(OverlayPut),
}

impl Overlay {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.deleted_ranges.is_empty()
    }

    pub(super) fn get(&self, key: &[u8]) -> OverlayChange {
        match self.keys.get(key) {
            Some(Some(put)) => OverlayChange::Put(*put),
            Some(None) => OverlayChange::Deleted,
            None if self.deleted_ranges.contains(key) => OverlayChange::Deleted,
            None => OverlayChange::Unchanged,
        }
    }

    pub(super) fn put(&mut self, key: Bytes, put: OverlayPut) {
        self.keys.insert(key, Some(put));
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        self.keys.insert(key, None);
    }

    /// Notes that every key of a range is deleted. The range must not be a single key.
    pub(super) fn delete_range(&mut self, range: KeyRange<'_>) {
        if !range.is_empty() {
            let [start, end] =
                [Bound::Included(range.start()), range.end()].map(|bound| bound.map(Bytes::copy_from_slice));
            self.keys.extract_if((start, end), |_, _| true).for_each(drop);
            self.deleted_ranges.insert(range);
        }
    }

    pub(super) fn puts(&self) -> impl Iterator<Item = &OverlayPut> {
        self.keys.values().flatten()
    }

    /// Calls `f` with the keys of a range, in order, until it breaks. Sees the index with the changes of the batch.
    pub(super) fn visit(
        &self,
        index: &KeyIndex,
        range: KeyRange<'_>,
        f: &mut dyn FnMut(&[u8], &KeyState) -> ControlFlow<()>,
    ) {
        if range.is_empty() {
            return;
        }
        let mut pending = self.keys.range::<[u8], _>((Bound::Included(range.start()), range.end())).peekable();
        let mut emit =
            |key: &[u8], state: Option<&KeyState>| state.map_or(ControlFlow::Continue(()), |state| f(key, state));
        let mut flow = ControlFlow::Continue(());
        let one = [range];
        let rest;
        let parts = match range {
            KeyRange::One(key) if self.deleted_ranges.contains(key) => &[][..],
            KeyRange::One(_) => &one,
            KeyRange::Span(..) | KeyRange::From(_) => {
                rest = self.deleted_ranges.uncovered(range);
                &rest[..]
            }
        };
        for part in parts {
            index.visit(*part, |key, state| {
                while flow.is_continue()
                    && let Some((before, put)) = pending.next_if(|(before, _)| before[..] < *key)
                {
                    flow = emit(before, put.as_ref().map(|put| &put.state));
                }
                if flow.is_continue() {
                    let over = pending.next_if(|(same, _)| same[..] == *key);
                    flow = emit(key, over.map_or(Some(state), |(_, put)| put.as_ref().map(|put| &put.state)));
                }
                flow
            });
        }
        while flow.is_continue()
            && let Some((key, put)) = pending.next()
        {
            flow = emit(key, put.as_ref().map(|put| &put.state));
        }
    }

    pub(super) fn merge_into(self, index: &mut KeyIndex) {
        for range in self.deleted_ranges.iter() {
            index.remove_range(range);
        }
        for (key, put) in &self.keys {
            match put {
                Some(put) => index.insert(key, put.state),
                None => index.remove(key),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::revision::{ChangeId, Revision};

    type Model = BTreeMap<Vec<u8>, KeyState>;

    fn state(number: i64) -> KeyState {
        let modified = ChangeId { main: Revision(number), sub: 0 };
        KeyState { modified, created: Revision(1), version: 1, lease: 0, record_bytes: 10 }
    }

    fn seen(
        range: KeyRange<'_>,
        limit: usize,
        emit: impl FnOnce(&mut dyn FnMut(&[u8], &KeyState) -> ControlFlow<()>),
    ) -> Vec<(Vec<u8>, KeyState)> {
        let mut seen = Vec::new();
        emit(&mut |key, state| {
            assert!(range.contains(key), "{range:?}");
            seen.push((key.to_vec(), *state));
            if seen.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        seen
    }

    #[derive(Clone, Debug)]
    enum Op {
        OverlayPut(Vec<u8>),
        Delete(Vec<u8>),
        Empty(Vec<u8>, Vec<u8>),
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3_u8, 0..3)
    }

    fn op() -> impl Strategy<Value = Op> {
        let empty = (key(), key()).prop_filter("several keys", |(_, end)| !end.is_empty());
        prop_oneof![
            4 => key().prop_map(Op::OverlayPut),
            2 => key().prop_map(Op::Delete),
            2 => empty.prop_map(|(key, end)| Op::Empty(key, end)),
        ]
    }

    proptest! {
        #[test]
        fn a_batch_sees_the_index_with_its_own_changes(
            keys in prop::collection::btree_set(key(), 0..9),
            ops in prop::collection::vec(op(), 0..9),
            ranges in prop::collection::vec((key(), key(), 1..4_usize), 9),
        ) {
            let (mut index, mut model, mut overlay) = (KeyIndex::new(), Model::new(), Overlay::default());
            for key in keys {
                index.insert(&key, state(1));
                model.insert(key, state(1));
            }
            for (number, op) in (2..).zip(ops) {
                match op {
                    Op::OverlayPut(key) => {
                        overlay.put(key.clone().into(), OverlayPut { state: state(number), change: 0 });
                        model.insert(key, state(number));
                    }
                    Op::Delete(key) => {
                        overlay.delete(key.clone().into());
                        model.remove(&key);
                    }
                    Op::Empty(key, end) => {
                        let range = KeyRange::from_wire(&key, &end);
                        overlay.delete_range(range);
                        model.retain(|key, _| !range.contains(key));
                    }
                }
            }
            for (key, end, limit) in &ranges {
                let range = KeyRange::from_wire(key, end);
                let right: Vec<_> = model.iter().filter(|(key, _)| range.contains(key)).take(*limit).collect();
                let found = seen(range, *limit, |f| overlay.visit(&index, range, f));
                prop_assert_eq!(found.iter().map(|(key, state)| (key, state)).collect::<Vec<_>>(), right);
                let now = match overlay.get(key) {
                    OverlayChange::Put(put) => Some(put.state),
                    OverlayChange::Deleted => None,
                    OverlayChange::Unchanged => index.get(key),
                };
                prop_assert_eq!(now, model.get(key).copied());
            }
            overlay.merge_into(&mut index);
            let all = seen(KeyRange::ALL, usize::MAX, |f| index.visit(KeyRange::ALL, |key, state| f(key, state)));
            prop_assert_eq!(all, model.into_iter().collect::<Vec<_>>());
        }
    }
}
