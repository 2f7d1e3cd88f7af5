//! Replays the changes since the index checkpoint into the key index, at startup.
//!
//! In a large index, most time goes to CPU cache misses. So the changes are applied in chunks, each sorted by key. The next chunk
//! is read in parallel.

use std::ops::{Bound, Range};

use crate::mvcc::key_index::{KeyIndex, KeyState};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::row::{self, PutFacts, RevRow};
use crate::storage::{Row, Space, StorageError, View};

/// The memory of a chunk. Small in tests, so that they have many chunks.
const PART_BYTES: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };

/// Changes sorted by key. Those of one key keep their revision order.
#[derive(Default)]
struct Part {
    keys: Vec<u8>,
    /// The span of each key in `keys`, and its new state unless it was deleted.
    changes: Vec<(Range<usize>, Option<KeyState>)>,
    is_last: bool,
}

/// Applies the changes after the checkpoint to the index. Returns false when a put's record lacks the key's metadata.
pub(super) fn replay(
    view: &View,
    dumped: Revision,
    revision: Revision,
    index: &mut KeyIndex,
) -> Result<bool, StorageError> {
    let after = row::rev_key(ChangeId { main: dumped, sub: u32::MAX });
    let last = row::rev_key(ChangeId { main: revision, sub: u32::MAX });
    let mut rows = view.scan(Space::Rev, (Bound::Excluded(&after), Bound::Included(&last)));
    let mut next = Part::read(&mut rows)?;
    while let Some(mut part) = next {
        if part.is_last {
            part.carry_out(index);
            return Ok(true);
        }
        next = std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, || part.carry_out(index)).ok();
            Part::read(&mut rows)
        })?;
        // The chunk is empty by now, unless the thread could not be spawned.
        part.carry_out(index);
    }
    Ok(false)
}

impl Part {
    /// Returns `None` when a put's record lacks the key's metadata.
    fn read(rows: &mut impl Iterator<Item = Result<Row, StorageError>>) -> Result<Option<Part>, StorageError> {
        let mut part = Part::default();
        while part.keys.len() + size_of_val(&part.changes[..]) < PART_BYTES {
            let Some((row_key, value)) = rows.next().transpose()? else {
                part.is_last = true;
                break;
            };
            let (Some(modified), Some(change)) = (row::parse_rev_key(&row_key), RevRow::decode(&value)) else {
                return Err(StorageError::Damaged { what: "a change record is malformed" });
            };
            let state = match change.put {
                Some(PutFacts { created, version, lease }) => {
                    Some(KeyState { modified, created, version, lease, row_bytes: change.row_bytes })
                }
                None if change.tombstone => None,
                None => return Ok(None),
            };
            part.changes.push((part.keys.len()..part.keys.len() + change.key.len(), state));
            part.keys.extend_from_slice(&change.key);
        }
        part.changes.sort_by_key(|(key, _)| &part.keys[key.clone()]);
        Ok(Some(part))
    }

    fn carry_out(&mut self, index: &mut KeyIndex) {
        for (key, state) in self.changes.drain(..) {
            match state {
                Some(state) => index.insert(&self.keys[key], state),
                None => index.remove(&self.keys[key]),
            };
        }
    }
}
