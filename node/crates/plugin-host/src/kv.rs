//! The seam through which `kv-read` reads the store. The node gives it to the host.

use bytes::Bytes;

/// A key as of a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRow {
    pub key: Bytes,
    /// Empty where only keys were asked for.
    pub value: Bytes,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvError {
    /// The revision is compacted.
    Compacted,
    /// The store can't be read. The text says why.
    Failed(String),
}

/// Reads the store as of a revision. The caller has checked the grants.
pub trait KvReader: Send + Sync {
    fn get(&self, key: &[u8], revision: i64) -> Result<Option<KvRow>, KvError>;

    /// Returns up to `limit` keys that begin with `prefix` and come after `after`, in order.
    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        keys_only: bool,
        revision: i64,
    ) -> Result<Vec<KvRow>, KvError>;
}
