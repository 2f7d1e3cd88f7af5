//! Range queries, their results, and the changes that watchers see.

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;

use crate::mvcc::revision::{ChangeId, Revision};

/// A validated range read. It has the fields of `etcdserverpb.RangeRequest`, without those for the API layer.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct RangeQuery {
    pub key: Bytes,
    /// Empty for one key. A single zero byte means every key from `key` on. Any other value is the exclusive end.
    pub range_end: Bytes,
    /// The most keys to return. Zero or less means all.
    pub limit: i64,
    /// The revision to read at. Zero or less means the current one.
    pub revision: i64,
    pub order: SortOrder,
    pub target: SortTarget,
    pub keys_only: bool,
    pub count_only: bool,
    /// Bounds on the mod revision and the create revision. Zero means no bound.
    pub min_mod_revision: i64,
    pub max_mod_revision: i64,
    pub min_create_revision: i64,
    pub max_create_revision: i64,
}

impl RangeQuery {
    /// Whether the result is simply the keys of the range, in key order and up to the limit, with no sort and no
    /// filter.
    pub fn is_plain(&self) -> bool {
        self.target == SortTarget::Key && self.order != SortOrder::Descend && !self.has_bounds()
    }
}

/// The requested order. `None` with a target other than the key sorts ascending, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum SortOrder {
    #[default]
    None,
    Ascend,
    Descend,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

#[derive(Clone, Debug, Default)]
pub struct RangeResult {
    pub kvs: Vec<KeyValue>,
    /// True when the limit left out keys of the range.
    pub more: bool,
    /// The number of keys in the range at the revision read, whatever the limit and the bounds.
    pub count: i64,
    /// The store's revision at the time of the read. This is not the revision read at.
    pub revision: Revision,
}

/// The reason why the store refuses a revision in a read or a compaction. Every member refuses the same ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BadRevision {
    /// The revision is below the compacted one, or a compaction names the compacted one again.
    Compacted { compacted: Revision },
    /// The revision lies above the current one.
    Future { current: Revision },
}

/// One change of one key, as watchers see it.
#[derive(Clone, Debug)]
pub struct Change {
    pub id: ChangeId,
    pub kind: ChangeKind,
    /// The stored key-value for a put. For a delete it has only the key and the mod revision, as on etcd's wire.
    pub kv: KeyValue,
    /// The version that the change replaced.
    pub previous: PreviousVersion,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeKind {
    Put,
    Delete,
}

/// The version that a change replaced, as far as it is known without a read.
#[derive(Clone, Debug)]
pub enum PreviousVersion {
    /// The key did not exist.
    Absent,
    /// The version was loaded or cached at the time of the change.
    Known(KeyValue),
    /// The version must be read at the revision before the change, and may be compacted by then. Its id saves a seek.
    Unread { record_bytes: u32, id: Option<ChangeId> },
}
