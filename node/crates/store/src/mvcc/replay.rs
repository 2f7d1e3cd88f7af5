//! Replays the changes since the index checkpoint into the key index, at startup.
//!
//! In a large index, most time goes to CPU cache misses. So the changes are applied in chunks, each sorted by key. The
//! next chunk is read in parallel.

use std::ops::{Bound, Range};

use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::record::{self, BAD_CHANGE, ChangeRecord, PutMetadata};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::storage::{Keyspace, Record, StorageError, StorageView};

/// Changes sorted by key. Those of one key keep their revision order.
#[derive(Default)]
struct ReplayChunk {
    keys: Vec<u8>,
    /// The span of each key in `keys`, and its new state unless it was deleted.
    changes: Vec<(Range<usize>, Option<KeyState>)>,
    is_last: bool,
}

/// Applies the changes after the checkpoint to the index. Returns false when a put's record lacks the key's metadata.
pub(super) fn replay(
    view: &StorageView,
    checkpointed: Revision,
    revision: Revision,
    index: &mut KeyIndex,
) -> Result<bool, StorageError> {
    let after = record::rev_key(ChangeId::end_of(checkpointed));
    let last = record::rev_key(ChangeId::end_of(revision));
    let mut records = view.scan(Keyspace::Rev, (Bound::Excluded(&after), Bound::Included(&last)));
    let chunk_bytes = view.limits().replay_chunk_bytes;
    let mut next = ReplayChunk::read(&mut records, chunk_bytes)?;
    while let Some(mut chunk) = next {
        if chunk.is_last {
            chunk.apply(index);
            return Ok(true);
        }
        next = std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, || chunk.apply(index)).ok();
            ReplayChunk::read(&mut records, chunk_bytes)
        })?;
        // The chunk is empty by now, unless the thread could not be spawned.
        chunk.apply(index);
    }
    Ok(false)
}

impl ReplayChunk {
    /// Returns `None` when a put's record lacks the key's metadata.
    fn read(
        records: &mut impl Iterator<Item = Result<Record, StorageError>>,
        chunk_bytes: usize,
    ) -> Result<Option<Self>, StorageError> {
        let mut chunk = Self::default();
        while chunk.keys.len() + size_of_val(&chunk.changes[..]) < chunk_bytes {
            let Some((record_key, value)) = records.next().transpose()? else {
                chunk.is_last = true;
                break;
            };
            let modified = record::parse_rev_key(&record_key).ok_or(BAD_CHANGE)?;
            let change = ChangeRecord::decode(&value).ok_or(BAD_CHANGE)?;
            let state = match change.put {
                Some(PutMetadata { created, version, lease }) => {
                    Some(KeyState { modified, created, version, lease, record_bytes: change.record_bytes })
                }
                None if change.tombstone => None,
                None => return Ok(None),
            };
            chunk.changes.push((chunk.keys.len()..chunk.keys.len() + change.key.len(), state));
            chunk.keys.extend_from_slice(&change.key);
        }
        chunk.changes.sort_by_key(|(key, _)| &chunk.keys[key.clone()]);
        Ok(Some(chunk))
    }

    fn apply(&mut self, index: &mut KeyIndex) {
        for (key, state) in self.changes.drain(..) {
            match state {
                Some(state) => index.insert(&self.keys[key], state),
                None => index.remove(&self.keys[key]),
            };
        }
    }
}
