//! Scans that take seconds, through one view after the other.
//!
//! While a view is open, the engine keeps every memtable that writes fill. A scan of a large store beside many writes would
//! so take as much memory as is written meanwhile. Whoever scans here must not mind rows that come and go between two views:
//! versions above the revision asked for, and what a compaction removes.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::clock::rest;

use crate::storage::{Space, Storage, StorageError, View};

/// Rows read through one view, in bytes and by number. A tenth of a second or so, and half a second for a thread that rests.
const VIEW_BYTES_MAX: usize = 32 << 20;
const VIEW_ROWS_MAX: usize = 16_384;

/// Shows the rows between the bounds to `visit` in key order, each with the view that it was read through.
pub(super) fn visit(
    storage: &Storage,
    space: Space,
    (low, high): (Bound<&[u8]>, Bound<&[u8]>),
    visit: &mut dyn FnMut(&View, &Bytes, &Bytes) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut low = low.map(Bytes::copy_from_slice);
    loop {
        let view = storage.view();
        let (mut bytes, mut rows, mut last) = (0, 0, None);
        for row in view.scan(space, (low.as_ref().map(AsRef::as_ref), high)) {
            let (key, value) = row?;
            visit(&view, &key, &value)?;
            rest::if_due();
            (bytes, rows) = (bytes + key.len() + value.len(), rows + 1);
            if bytes >= VIEW_BYTES_MAX || rows == VIEW_ROWS_MAX {
                // A copy: the key may be a slice of a block.
                last = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        match last {
            Some(key) => low = Bound::Excluded(key),
            None => return Ok(()),
        }
    }
}
