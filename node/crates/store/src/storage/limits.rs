//! The sizes of the store's buffers and files.

/// Sizes that only a large store reaches. None of them is part of the format on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StorageLimits {
    /// The weight at which a write buffer is flushed. A larger buffer costs memory and lengthens WAL replay. A smaller
    /// one causes more merges.
    pub(crate) full_buffer_bytes: u64,
    /// The disk space that any write needs besides its records, for manifests and the trailers of files.
    pub(crate) spare_bytes: u64,
    /// The size at which a value file is sealed.
    pub(crate) value_file_bytes: u64,
    /// Up to this size of the tables of `kv`, gets go through the block cache, unless that is smaller.
    pub(crate) unindexed_bytes_max: u64,
    /// The smallest level that gets a [tier](super::tiers). A smaller one is rewritten within a second.
    pub(crate) tiered_bytes_min: u64,
    /// The most corrupt values that are remembered. That is more than a file holds of values that do not compress.
    pub(crate) corrupt_values_max: usize,
    /// The memory for one chunk of the changes that a start replays into the key index.
    pub(crate) replay_chunk_bytes: usize,
    /// The memory for the keys that one scan collects, in an export by revision.
    pub(crate) export_window_bytes_max: usize,
}

impl StorageLimits {
    pub const SHIPPED: Self = Self {
        full_buffer_bytes: 12 << 20,
        spare_bytes: 1 << 20,
        value_file_bytes: 64 << 20,
        unindexed_bytes_max: 32 << 20,
        tiered_bytes_min: 8 << 20,
        corrupt_values_max: 1 << 17,
        replay_chunk_bytes: 4 << 20,
        export_window_bytes_max: 32 << 20,
    };

    /// For this crate's unit tests, which reach them with little data.
    pub const SMALL: Self = Self {
        full_buffer_bytes: 256 << 10,
        spare_bytes: 64 << 10,
        value_file_bytes: 256 << 10,
        unindexed_bytes_max: 1 << 10,
        tiered_bytes_min: 128 << 10,
        corrupt_values_max: 64,
        replay_chunk_bytes: 1 << 10,
        export_window_bytes_max: 1 << 10,
    };

    #[must_use]
    pub const fn with_value_files_of(self, value_file_bytes: u64) -> Self {
        Self { value_file_bytes, ..self }
    }
}
