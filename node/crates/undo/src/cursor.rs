//! Merges streams that are sorted by key.

use anyhow::Result;
use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;

/// An item of a stream that is sorted by key.
pub(super) trait Keyed {
    fn key(&self) -> &Bytes;
}

impl Keyed for KeyValue {
    fn key(&self) -> &Bytes {
        &self.key
    }
}

/// A sorted stream, and its next item.
pub(super) struct Cursor<'a, T> {
    items: Box<dyn Iterator<Item = Result<T>> + 'a>,
    head: Option<T>,
}

impl<'a, T: Keyed> Cursor<'a, T> {
    /// Creates a cursor, and reads the first item. Fails if that read fails.
    pub(super) fn new(mut items: impl Iterator<Item = Result<T>> + 'a) -> Result<Self> {
        let head = items.next().transpose()?;
        Ok(Self { head, items: Box::new(items) })
    }

    /// Returns the key of the next item, or `None` at the end of the stream.
    pub(super) fn key(&self) -> Option<&Bytes> {
        self.head.as_ref().map(Keyed::key)
    }

    /// Takes the next item if it has this key. Otherwise it returns `None`, and the cursor does not move.
    pub(super) fn take(&mut self, key: &Bytes) -> Result<Option<T>> {
        if self.key() != Some(key) {
            return Ok(None);
        }

        let next = self.items.next().transpose()?;
        // A key that is out of order would be taken for a missing one.
        assert!(next.as_ref().is_none_or(|next| next.key() > key), "the keys of a range are not sorted");
        Ok(std::mem::replace(&mut self.head, next))
    }
}

/// Returns the smallest of the cursors' next keys, or `None` when all cursors have ended.
pub(super) fn first_key<const N: usize>(keys: [Option<&Bytes>; N]) -> Option<Bytes> {
    keys.into_iter().flatten().min().cloned()
}
