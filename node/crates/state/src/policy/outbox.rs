//! The replicated outbox of notices. From it a new leader knows what the receivers have got. Apply only stores it.
//!
//! No snapshot or backup has it, since a restored cluster raises its own notices.

use std::sync::Arc;

use kuorum_proto::kuorum::v1::NoticeOutbox;
use parking_lot::Mutex;
use prost::Message as _;

/// The key of the record in the store's `sys` keyspace.
pub(crate) const RECORD_KEY: &[u8] = b"notice-outbox";

/// An outbox. Its clones share it.
// A lock, because the leader's job reads while apply writes.
#[derive(Clone, Default)]
pub struct Outbox(Arc<Mutex<NoticeOutbox>>);

impl Outbox {
    pub fn get(&self) -> NoticeOutbox {
        self.0.lock().clone()
    }

    /// Returns the new record.
    pub(crate) fn replace(&self, outbox: NoticeOutbox) -> Vec<u8> {
        let record = outbox.encode_to_vec();
        *self.0.lock() = outbox;
        record
    }

    /// Returns false and changes nothing if the record is corrupt.
    pub(crate) fn recover(&self, record: &[u8]) -> bool {
        NoticeOutbox::decode(record).map(|outbox| *self.0.lock() = outbox).is_ok()
    }
}
