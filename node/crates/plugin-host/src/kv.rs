//! The trait through which `kv-read` and `delete-impact` read the store. The node implements it.

use bytes::Bytes;

use super::host_calls::delete_impact::{DeletedKeys, Impact};

/// A KV pair at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvPair {
    pub key: Bytes,
    /// Empty in a keys-only scan.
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

/// The error that ends a call whose read has failed on an I/O worker. A thread pool repeats the call, since it may
/// fetch a corrupt value from a peer.
#[derive(Debug)]
pub(super) struct ReadNeedsPool;

impl std::fmt::Display for ReadNeedsPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the store can't be read on this thread")
    }
}

impl std::error::Error for ReadNeedsPool {}

/// Reads the store at a revision. The caller has checked the grants.
pub trait KvReader: Send + Sync {
    fn get(&self, key: &[u8], revision: i64) -> Result<Option<KvPair>, KvError>;

    /// Returns up to `limit` keys that begin with `prefix` and come after `after`, in order.
    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        keys_only: bool,
        revision: i64,
    ) -> Result<Vec<KvPair>, KvError>;

    /// Counts what these deletes would remove together, from the current keys. A key counts once.
    fn impact(&self, _deletes: &[DeletedKeys<'_>]) -> Result<Impact, KvError> {
        Err(KvError::Failed("it does not count keys".to_owned()))
    }
}
