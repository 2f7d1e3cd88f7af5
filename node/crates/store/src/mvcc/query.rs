//! Reads of the store and their answers.

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::revision::{ChangeId, Revision};

/// A validated range read. It has the fields of `etcdserverpb.RangeRequest`, without those for the front door.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct RangeQuery {
    pub(crate) key: Bytes,
    /// Empty for one key. A single zero byte means every key from `key` on. Any other value is the exclusive end.
    pub(crate) range_end: Bytes,
    /// The most keys to return. Zero or less means all.
    pub(crate) limit: i64,
    /// The revision to read at. Zero or less means the current one.
    pub(crate) revision: i64,
    pub(crate) order: SortOrder,
    pub(crate) target: SortTarget,
    pub(crate) keys_only: bool,
    pub(crate) count_only: bool,
    /// Bounds on the mod revision and the create revision. Zero means no bound.
    pub(crate) min_mod_revision: i64,
    pub(crate) max_mod_revision: i64,
    pub(crate) min_create_revision: i64,
    pub(crate) max_create_revision: i64,
}

impl RangeQuery {
    /// Returns true when the answer is simply the keys of the range, in key order and up to the limit. Nothing is
    /// sorted or filtered.
    pub(crate) fn is_plain(&self) -> bool {
        let bounds = [self.min_mod_revision, self.max_mod_revision, self.min_create_revision, self.max_create_revision];
        let in_key_order = self.target == SortTarget::Key && self.order != SortOrder::Descend;
        in_key_order && bounds == [0; 4]
    }
}

/// The requested order. `None` with a target other than the key sorts ascending, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum SortOrder {
    #[default]
    None,
    Ascend,
    Descend,
}

/// The field to sort by.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// The answer to a [`RangeQuery`].
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeAnswer {
    pub(crate) kvs: Vec<KeyValue>,
    /// True when the limit left out keys of the range.
    pub(crate) more: bool,
    /// The number of keys in the range at the revision read, whatever the limit and the bounds.
    pub(crate) count: i64,
    /// The store's revision at the time of the read. This is not the revision read at.
    pub(crate) revision: Revision,
}

/// The reason why the store refuses a revision in a read or a compaction. Every member refuses the same ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BadRevision {
    /// The revision lies below the compacted one, or it was asked to be compacted again.
    Compacted { compacted: Revision },
    /// The revision lies above the current one.
    Future { current: Revision },
}

/// One change of one key, as watchers see it.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) id: ChangeId,
    pub(crate) kind: ChangeKind,
    /// The stored key-value for a put. For a delete it has only the key and the mod revision, as on etcd's wire.
    pub(crate) kv: KeyValue,
    /// The version that the change replaced.
    pub(crate) previous: Previous,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeKind {
    Put,
    Delete,
}

/// The version that a change replaced, as far as it is known without a read.
#[derive(Clone, Debug)]
pub(crate) enum Previous {
    /// The key did not exist.
    Absent,
    /// The version was loaded or cached at the time of the change.
    Known(KeyValue),
    /// The version must be read at the revision before the change. A compaction may have removed it by then. Its row has so many
    /// bytes.
    Unread(u32),
}
