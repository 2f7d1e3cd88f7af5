//! Scans that take seconds. They reopen their view at intervals.
//!
//! While a view is open, the engine deletes no table or value file that it replaces. With one view, a scan of a large
//! store could double its size on disk. Callers must tolerate records that appear or vanish between two views: versions
//! above the requested revision, and records that a compaction removes.

use std::ops::Bound;

use bytes::Bytes;
use kuorum_base::clock::throttle;
use kuorum_base::pacing;

use crate::storage::{Keyspace, Storage, StorageError, StorageView};

/// The bytes and records read through one view. That takes about 0.1 s, or 0.5 s on a throttled thread.
const VIEW_BYTES_MAX: usize = 32 << 20;
const VIEW_RECORDS_MAX: usize = 16_384;
/// A paced scan reads the clock after this many records.
const RECORDS_BETWEEN_PAUSES: usize = 32;

/// Calls `visit` with each record between the bounds, in key order, and with the view that it came from.
pub(super) fn visit(
    storage: &Storage,
    keyspace: Keyspace,
    (low, high): (Bound<&[u8]>, Bound<&[u8]>),
    visit: &mut dyn FnMut(&StorageView, &Bytes, &Bytes) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut low = low.map(Bytes::copy_from_slice);
    loop {
        let view = storage.view();
        let (mut bytes, mut records, mut last) = (0, 0, None);
        for record in view.scan_once(keyspace, (low.as_ref().map(AsRef::as_ref), high)) {
            let (key, value) = record?;
            visit(&view, &key, &value)?;
            throttle::pause_if_due();
            if records % RECORDS_BETWEEN_PAUSES == 0 {
                pacing::pause_if_due();
            }
            (bytes, records) = (bytes + key.len() + value.len(), records + 1);
            if bytes >= VIEW_BYTES_MAX || records == VIEW_RECORDS_MAX {
                // A copy: the key may be a slice of a block.
                last = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        let Some(last) = last else { return Ok(()) };
        low = Bound::Excluded(last);
    }
}
