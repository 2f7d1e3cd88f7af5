//! The sizes of the store's caches, from the memory of the machine or container.
//!
//! The page cache holds the rest of the store, and the kernel can reclaim it. So the caches of values and blocks stop
//! growing at 1 GiB of memory. Only the budget for indexes keeps growing, since a get is slow without them.

use std::sync::LazyLock;

use kuorum_base::machine;

const VALUES_BYTES_MAX: u64 = 64 << 20;
const BLOCKS_BYTES_MAX: u64 = 32 << 20;

static OF_THIS_PROCESS: LazyLock<CacheSizes> = LazyLock::new(|| CacheSizes::for_memory(machine::memory_bytes()));

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CacheSizes {
    /// The current values of hot keys.
    pub(crate) values_bytes: u64,
    /// fjall's block cache.
    pub(crate) blocks_bytes: u64,
    /// The indexes and Bloom filters of tables. Only gets in a store that outgrows the block cache load them.
    pub(crate) table_indexes_bytes: u64,
}

impl CacheSizes {
    pub(crate) fn of_this_process() -> Self {
        *OF_THIS_PROCESS
    }

    /// The caches take at most an eighth of the memory together.
    fn for_memory(memory_bytes: u64) -> Self {
        Self {
            values_bytes: (memory_bytes / 16).min(VALUES_BYTES_MAX),
            blocks_bytes: (memory_bytes / 32).min(BLOCKS_BYTES_MAX),
            table_indexes_bytes: memory_bytes / 32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_container_gets_small_caches_and_a_large_machine_more_indexes() {
        let mebibytes = |memory_mib: u64| {
            let sizes = CacheSizes::for_memory(memory_mib << 20);
            [sizes.values_bytes, sizes.blocks_bytes, sizes.table_indexes_bytes].map(|bytes| bytes >> 20)
        };
        assert_eq!([256, 1_024, 65_536].map(mebibytes), [[16, 8, 8], [64, 32, 32], [64, 32, 2_048]]);
    }
}
