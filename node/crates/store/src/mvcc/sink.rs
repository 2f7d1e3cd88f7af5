//! Passes the KV pairs that a read finds to its caller, one by one and without a copy.

use std::ops::ControlFlow;

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::key_index::KeyState;
use crate::mvcc::revision::Revision;

/// A borrowed KV pair. Fields that the query does not need are empty or zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyValueRef<'a> {
    pub key: &'a [u8],
    pub created: Revision,
    pub modified: Revision,
    pub version: i64,
    pub lease: i64,
    pub value: &'a [u8],
}

impl<'a> KeyValueRef<'a> {
    pub fn of(kv: &'a KeyValue) -> Self {
        KeyValueRef {
            key: &kv.key,
            created: Revision(kv.create_revision),
            modified: Revision(kv.mod_revision),
            version: kv.version,
            lease: kv.lease,
            value: &kv.value,
        }
    }

    /// Copies the key and value. A slice would keep a block of the engine in memory as long as the response lives.
    pub fn to_owned(self) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(self.key),
            create_revision: self.created.0,
            mod_revision: self.modified.0,
            version: self.version,
            value: Bytes::copy_from_slice(self.value),
            lease: self.lease,
        }
    }

    pub(super) fn key_only(key: &'a [u8], state: &KeyState) -> Self {
        Self::new(key, state, &[])
    }

    pub fn new(key: &'a [u8], state: &KeyState, value: &'a [u8]) -> Self {
        let (created, modified, version) = (state.created, state.modified.main, state.version);
        KeyValueRef { key, created, modified, version, lease: state.lease, value }
    }
}

/// Receives the keys that a read finds, in key order.
pub trait RangeSink {
    /// Discards all keys so far. The read starts over, because a compaction has overtaken it.
    fn restart(&mut self);
    /// Receives a key. Breaks when it wants no more.
    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()>;

    /// Whether the sink wants this key. All fields but the value are set. The value is read only for a wanted key.
    fn wants(&self, _found: KeyValueRef<'_>) -> bool {
        true
    }
}

impl RangeSink for Vec<KeyValue> {
    fn restart(&mut self) {
        self.clear();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.push(found.to_owned());
        ControlFlow::Continue(())
    }
}

/// The summary of a read whose keys went to a [`RangeSink`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeSummary {
    /// True when the limit left out keys of the range.
    pub more: bool,
    /// The number of keys in the range at the revision read, whatever the limit.
    pub count: i64,
    /// The store's revision at the time of the read. This is not the revision read at.
    pub revision: Revision,
}
