//! Revisions, the key index, the history, and reads and writes over them.
//!
//! ```text
//!   revision     2        3        4        5             6
//!   key a        put 1             put 2                  delete
//!   key b                 put 1             (txn) put 2
//!   key c                                   (txn) put 1
//!
//!   kv records:         a@6†  a@4  a@2   b@5.0  b@3   c@5.1      († tombstone)
//!   key index now:      b -> 5.0 created 3 version 2,   c -> 5.1 created 5 version 1
//! ```
//!
//! The apply thread owns the only [`StoreWriter`]. Any thread reads through [`Store`]. Readers see whole batches: the
//! writer keeps a batch's changes in an overlay until the engine has them, and then publishes the key index and the
//! revision together. Nothing here awaits, reads a clock or draws a random number.

pub mod batch_view;
pub mod change_log;
pub mod compaction;
mod conversion;
mod current;
pub mod difference;
mod export;
pub mod filter;
pub mod hash;
mod held_files;
mod historical_read;
pub mod history;
mod import;
mod indexer;
mod kept_deletes;
pub mod key_index;
pub mod key_range;
pub mod key_ranges;
mod large_values;
mod ledger;
pub mod limits;
mod loader;
mod long_scan;
mod overlay;
mod page_counts;
mod pin;
mod preview;
pub mod query;
pub mod range;
pub mod read_budget;
mod reclaiming;
pub mod record;
mod repair;
mod replay;
mod replay_needs;
pub mod revision;
pub mod salvage;
mod selection;
pub mod sink;
mod size;
pub(crate) mod startup;
pub mod store;
mod store_part;
mod touched_keys;
pub mod tree;
pub mod usage;
pub(crate) mod value_cache;
mod versions;
pub(crate) mod write_txn;
pub mod writer;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};

pub use batch_view::BatchView;
pub use conversion::sorted::{LargeValues, SortedAs, SortedVersions};
pub use conversion::{ExportedVersion, InitialState, UnreadValues};
pub use current::CurrentStore;
pub use export::{StoreExport, ValuesFirst};
pub use held_files::{HeldFiles, HoldEnd};
pub use history::HistoryLimit;
pub use import::{ImportedStore, StoreImport};
pub use indexer::VersionIndexer;
pub use large_values::Conversion;
pub use limits::{OverLimit, PrefixLimit, PrefixLimits};
pub use pin::{PinLoss, RevisionPin};
pub use preview::StorePreview;
pub use read_budget::ReadBudget;
pub use replay_needs::ReplayNeeds;
pub use size::StoreSizes;
pub use startup::{LoadedCheckpoint, open, open_with};
pub use store::{KvHash, Store};
pub use store_part::StorePart;
pub use touched_keys::TouchedKeys;
pub use usage::Usage;
pub use versions::KeyVersions;
pub use write_txn::WriteTxn;
pub use writer::{CommittedBatch, StoreWriter};

use kuorum_base::position::{Index, Term};

use self::query::BadRevision;
use crate::storage::{CacheSizes, StorageError, StorageLimits};

/// Bounds on the memory of large writes. They change no result, so the members of a cluster may differ in them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MvccLimits {
    /// The most bytes buffered until the commit. A request that writes more, such as a delete of a million keys, hands
    /// its records to the engine early.
    buffered_bytes_max: u64,
    /// A batch that deletes keys past this many changes returns only a summary of its keys. Their watchers read the
    /// store.
    changes_max: usize,
    /// A range is deleted in chunks of this many keys.
    delete_chunk_keys: usize,
    /// The bytes of records that one step of a conversion to value files reads. It moves them in one commit.
    conversion_step_bytes: usize,
}

impl MvccLimits {
    pub const SHIPPED: Self = Self {
        buffered_bytes_max: 8 << 20,
        changes_max: 1 << 16,
        delete_chunk_keys: 1_024,
        conversion_step_bytes: 2 << 20,
    };

    /// For tests, which reach them with a few keys.
    pub const SMALL: Self =
        Self { buffered_bytes_max: 1 << 10, changes_max: 24, delete_chunk_keys: 3, conversion_step_bytes: 64 << 10 };
}

#[derive(Clone, Debug)]
pub struct MvccOptions {
    /// The file of the index checkpoint.
    pub checkpoint_path: PathBuf,
    /// Records that a compaction removes between two pauses (etcd: --compaction-batch-limit).
    pub compaction_records_max: usize,
    /// The size of the cache for current values of hot keys.
    pub value_cache_bytes: u64,
    /// The size of the engine's block cache, in a store made by [`StoreImport`].
    pub block_cache_bytes: u64,
    /// Whether a store made by [`StoreImport`] has value files, see [`Store::convert_values`].
    pub has_value_files: bool,
    /// The limits of the engine, in a store made by [`StoreImport`].
    pub storage_limits: StorageLimits,
    pub limits: MvccLimits,
}

impl MvccOptions {
    /// Options with the shipped limits.
    pub fn new(checkpoint_path: PathBuf, compaction_records_max: usize) -> Self {
        let caches = CacheSizes::of_this_process();
        Self {
            checkpoint_path,
            compaction_records_max,
            value_cache_bytes: caches.values_bytes,
            block_cache_bytes: caches.blocks_bytes,
            has_value_files: false,
            storage_limits: StorageLimits::SHIPPED,
            limits: MvccLimits::SHIPPED,
        }
    }

    /// Like [`MvccOptions::new`], with [`MvccLimits::SMALL`].
    pub fn small(checkpoint_path: PathBuf, compaction_records_max: usize) -> Self {
        Self { limits: MvccLimits::SMALL, ..Self::new(checkpoint_path, compaction_records_max) }
    }

    /// The directory for the external sort's temporary files.
    fn sort_dir(&self) -> &Path {
        self.checkpoint_path.parent().unwrap_or(Path::new("."))
    }
}

/// The last Raft log entry that is applied to the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LastApplied {
    pub index: Index,
    pub term: Term,
}

/// Why a read was not served.
#[derive(Debug)]
pub enum ReadError {
    /// The revision is compacted or in the future. Every member would refuse it alike.
    Refused(BadRevision),
    /// The read may have to scan more than its [`ReadBudget`] allows.
    OverBudget,
    /// The result takes more memory than its [`ReadBudget`] allows.
    ResultTooLarge,
    /// The store has given up a pinned revision.
    PinLost(PinLoss),
    Storage(StorageError),
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(BadRevision::Compacted { compacted }) => write!(f, "compacted up to {compacted}"),
            Self::Refused(BadRevision::Future { current }) => write!(f, "past the current revision {current}"),
            Self::OverBudget => write!(f, "the read exceeds its scan budget"),
            Self::ResultTooLarge => write!(f, "the result is too large for one response"),
            Self::PinLost(loss) => loss.fmt(f),
            Self::Storage(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}
