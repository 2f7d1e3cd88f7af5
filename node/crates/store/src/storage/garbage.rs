//! Estimates how many bytes of the tables a defragmentation would free.
//!
//! Live and dead records may compress very differently, and a scan does not see removed ones. So a census encodes the live records
//! as a table would, and counts the rest of the tables as garbage. Later merges reduce that by what they free.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prost::encoding::encode_varint;

use super::fjall_engine::FjallEngine;
use super::values::Layout;
use super::{Keyspace, StorageError};

/// fjall's layout of a data block. It ends at this many bytes of keys and values.
const BLOCK_BYTES: usize = 4 << 10;
/// One key in this many is stored whole. The others leave out the prefix that they share with it.
const RESTART_INTERVAL: usize = 16;
/// A block's header, and its trailer after compression.
const BLOCK_OVERHEAD_BYTES: u64 = 33 + 28;

/// For each keyspace, two counts that only grow. Their difference is the garbage.
#[derive(Default)]
pub(super) struct TableGarbage([GarbageCounts; 3]);

#[derive(Default)]
struct GarbageCounts {
    found_bytes: AtomicU64,
    freed_bytes: AtomicU64,
}

/// The size that sorted records would have in a table.
#[derive(Default)]
pub(crate) struct TableSize {
    bytes: u64,
    /// The last key of each block.
    index_bytes: u64,
    records: u64,
    block: Vec<u8>,
    block_records: usize,
    block_bytes: usize,
    restart_key: Vec<u8>,
}

/// Compares the live records of the tables, as of one flush, with the tables.
#[derive(Default)]
pub(crate) struct Census([TreeCensus; 3]);

#[derive(Default)]
struct TreeCensus {
    table_bytes: u64,
    table_records: u64,
    freed_bytes: u64,
    live: TableSize,
}

impl TableSize {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        let shared = match self.block_records.is_multiple_of(RESTART_INTERVAL) {
            true => {
                key.clone_into(&mut self.restart_key);
                0
            }
            false => key.iter().zip(&self.restart_key).take_while(|(one, other)| one == other).count(),
        };
        // The zeros stand for the kind of record and its sequence number.
        [0, 0, shared, key.len() - shared].into_iter().for_each(|number| encode_varint(number as u64, &mut self.block));
        self.block.extend_from_slice(&key[shared..]);
        encode_varint(value.len() as u64, &mut self.block);
        self.block.extend_from_slice(value);
        (self.records, self.block_records) = (self.records + 1, self.block_records + 1);
        self.block_bytes += key.len() + value.len();
        if self.block_bytes >= BLOCK_BYTES {
            self.bytes += lz4_flex::block::compress(&self.block).len() as u64 + BLOCK_OVERHEAD_BYTES;
            self.index_bytes += key.len() as u64;
            self.block.clear();
            (self.block_records, self.block_bytes) = (0, 0);
        }
    }

    /// The size of the blocks with records, which is all that fjall counts.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes + self.block.len() as u64
    }

    pub(crate) fn bytes_with_index(&self) -> u64 {
        self.bytes() + self.index_bytes
    }
}

impl Census {
    /// Adds a live record. The records of a keyspace must come in key order.
    pub(crate) fn add(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8]) {
        self.0[keyspace as usize].live.add(key, value);
    }
}

impl TableGarbage {
    pub(super) fn bytes(&self, keyspace: Keyspace) -> u64 {
        let GarbageCounts { found_bytes, freed_bytes } = &self.0[keyspace as usize];
        found_bytes.load(Ordering::Relaxed).saturating_sub(freed_bytes.load(Ordering::Relaxed))
    }

    /// Counts a record that has become garbage since the last census.
    pub(super) fn count_removed(&self, keyspace: Keyspace, value: &[u8]) {
        let GarbageCounts { found_bytes, freed_bytes } = &self.0[keyspace as usize];
        found_bytes.fetch_max(freed_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        found_bytes.fetch_add(lz4_flex::block::compress(value).len() as u64, Ordering::Relaxed);
    }

    pub(super) fn count_freed(&self, keyspace: Keyspace, bytes: u64) {
        self.0[keyspace as usize].freed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl FjallEngine {
    /// Also returns this record of `sys` as the tables have it.
    pub(super) fn begin_census(&self, key: &[u8]) -> Result<(Census, Option<Bytes>), StorageError> {
        let _no_flush = self.flushing.lock();
        let tree = |keyspace| TreeCensus {
            freed_bytes: self.garbage.0[keyspace as usize].freed_bytes.load(Ordering::Relaxed),
            table_bytes: self.trees.table_bytes(keyspace),
            table_records: self.trees.record_count(keyspace),
            live: TableSize::default(),
        };
        Ok((Census(Keyspace::ALL.map(tree)), self.trees.get(Keyspace::Sys, key, &self.sources().trees)?))
    }

    pub(super) fn end_census(&self, census: Census) {
        for (tree, counts) in census.0.into_iter().zip(&self.garbage.0) {
            let has_garbage = tree.table_records > tree.live.records;
            let garbage_bytes = if has_garbage { tree.table_bytes.saturating_sub(tree.live.bytes()) } else { 0 };
            counts.found_bytes.store(tree.freed_bytes + garbage_bytes, Ordering::Relaxed);
        }
    }

    /// The bytes of tables and value files that a defragmentation would free.
    pub(super) fn garbage_bytes(&self) -> u64 {
        match self.values.layout() {
            // The size of the store leaves out the copies in the tables.
            Layout::Converting => 0,
            Layout::Inline | Layout::Apart | Layout::Converted => {
                let tables: u64 = Keyspace::ALL.into_iter().map(|keyspace| self.garbage.bytes(keyspace)).sum();
                tables + self.sources().value_files.garbage_bytes()
            }
        }
    }

    /// The bytes that the tables of a keyspace would have after a defragmentation.
    pub(super) fn live_table_bytes(&self, keyspace: Keyspace) -> u64 {
        self.trees.table_bytes(keyspace).saturating_sub(self.garbage.bytes(keyspace))
    }
}
