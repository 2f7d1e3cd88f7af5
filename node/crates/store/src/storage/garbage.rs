//! Estimates how many bytes of the store a defragmentation would free.
//!
//! Live and dead records may compress very differently, and a scan does not see removed ones. So a census encodes the
//! live records as a table would, and counts the rest of the tables as garbage. Later merges reduce that by what they
//! free.
//!
//! Between two censuses, each compaction adds an estimate for what it has made obsolete.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::encoding::encode_varint;

use super::fjall_engine::FjallEngine;
use super::values::{Layout, Pointer, ValueFiles, ValueSpan};
use super::{Keyspace, StorageError};

/// fjall's layout of a data block. It ends at this many bytes of keys and values.
const BLOCK_BYTES: usize = 4 << 10;
/// One key in this many is stored whole. The others leave out the prefix that they share with it.
const RESTART_INTERVAL: usize = 16;
/// A block's header, and its trailer after compression.
const BLOCK_OVERHEAD_BYTES: u64 = 33 + 28;
/// A census compresses this many blocks of a tree, about 20 MB. Of the later ones it compresses one in
/// [`BLOCKS_PER_SAMPLE`].
const UNSAMPLED_BLOCKS: u64 = 4_096;
const BLOCKS_PER_SAMPLE: u64 = 7;

/// The garbage of a store, and what is unknown about it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Garbage {
    /// The garbage in the tables. It is an estimate while there is unscanned history.
    pub table_bytes: u64,
    /// The rest of the tables.
    pub live_table_bytes: u64,
    /// The LSM tombstones of compacted keys. They take little space, but a scan has to pass each one.
    pub removals: u64,
    /// The values in value files that are known to be dead.
    pub value_bytes: u64,
    /// The part of those that compactions have named since the last garbage collection.
    pub new_value_bytes: u64,
    /// Whether a scan has marked value files since then. It also seals a file, which may be small.
    pub has_new_scan: bool,
    /// `None` while it is unknown: after a start with compacted history, and after a failed scan.
    pub unscanned: Option<UnscannedHistory>,
}

#[derive(Default)]
pub(super) struct GarbageCounters {
    trees: [TreeGarbage; 3],
    /// An estimate of the dead values whose place only a scan can tell.
    estimated_value_bytes: AtomicU64,
    new_value_bytes: AtomicU64,
    has_new_scan: AtomicBool,
    // A lock, since a repair may run a collection on another thread than compactions.
    pub(super) unscanned: Mutex<Option<UnscannedHistory>>,
}

/// The garbage of a tree is what was found and estimated, less what was freed.
#[derive(Default)]
struct TreeGarbage {
    found_bytes: AtomicU64,
    estimated_bytes: AtomicU64,
    freed_bytes: AtomicU64,
}

/// The history that compactions have made obsolete since the last scan.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct UnscannedHistory {
    pub changes: u64,
    /// The size before compression of its versions, except those whose values are known to be dead. They take no more
    /// than that on disk.
    pub bytes: u64,
}

/// The records that one compaction has made obsolete. The sizes are before compression.
#[derive(Clone, Copy, Default)]
pub(crate) struct ObsoleteRecords {
    pub(crate) changes: u64,
    pub(crate) change_bytes: u64,
    /// The versions whose values are known to be dead. The sizes below leave them out.
    pub(crate) pointers: u64,
    pub(crate) small_version_bytes: u64,
    /// Versions whose values are large enough for a value file.
    pub(crate) large_version_bytes: u64,
}

/// The size that sorted records would have in a table.
#[derive(Default)]
pub(crate) struct TableSize {
    bytes: u64,
    /// The last key of each block.
    index_bytes: u64,
    records: u64,
    blocks: u64,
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
    live: SampledSize,
}

/// Like [`TableSize`], but in a large tree most blocks are taken to compress as the last sample did.
#[derive(Default)]
struct SampledSize {
    samples: TableSize,
    /// The last sample, before and after compression.
    sample_plain_bytes: u64,
    sample_stored_bytes: u64,
    /// The plain bytes that are skipped before the next sample.
    bytes_to_skip: u64,
    skipped_records: u64,
    skipped_plain_bytes: u64,
    /// The estimate for what was skipped before the last sample.
    estimated_bytes: u64,
}

impl ObsoleteRecords {
    /// Takes out versions that are in value files. The threshold may have been lower when they were written.
    pub(crate) fn subtract_versions(&mut self, bytes: u64) {
        let large_bytes = bytes.min(self.large_version_bytes);
        self.large_version_bytes -= large_bytes;
        self.small_version_bytes = self.small_version_bytes.saturating_sub(bytes - large_bytes);
    }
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
            self.blocks += 1;
            self.block.clear();
            (self.block_records, self.block_bytes) = (0, 0);
        }
    }

    /// The size of the blocks with records, which is all that fjall counts.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes + self.block.len() as u64
    }

    pub(crate) fn bytes_with_index(&self) -> u64 {
        self.bytes() + self.index_bytes
    }
}

impl SampledSize {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let plain_bytes = (key.len() + value.len()) as u64;
        // A value that fills blocks by itself may be unlike all others, so it is never skipped.
        if self.bytes_to_skip > 0 && value.len() < BLOCK_BYTES {
            self.bytes_to_skip = self.bytes_to_skip.saturating_sub(plain_bytes);
            self.skipped_records += 1;
            self.skipped_plain_bytes += plain_bytes;
            return;
        }
        let (blocks, stored_bytes, open_bytes) = (self.samples.blocks, self.samples.bytes, self.samples.block_bytes);
        self.samples.add(key, value);
        if self.samples.blocks > blocks.max(UNSAMPLED_BLOCKS) && value.len() < BLOCK_BYTES {
            self.estimated_bytes += self.skipped_stored_bytes();
            self.skipped_plain_bytes = 0;
            self.sample_plain_bytes = open_bytes as u64 + plain_bytes;
            self.sample_stored_bytes = self.samples.bytes - stored_bytes;
            self.bytes_to_skip = (BLOCKS_PER_SAMPLE - 1) * BLOCK_BYTES as u64;
        }
    }

    fn skipped_stored_bytes(&self) -> u64 {
        self.skipped_plain_bytes * self.sample_stored_bytes / self.sample_plain_bytes.max(1)
    }

    fn records(&self) -> u64 {
        self.samples.records + self.skipped_records
    }

    fn bytes(&self) -> u64 {
        self.samples.bytes() + self.estimated_bytes + self.skipped_stored_bytes()
    }
}

impl Census {
    /// Adds a live record. The records of a keyspace must come in key order.
    pub(crate) fn add(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8]) {
        self.0[keyspace as usize].live.add(key, value);
    }
}

impl TreeGarbage {
    /// Merges may free more than was found. That must not hide later garbage.
    fn forget_surplus(&self) {
        let freed_bytes = self.freed_bytes.load(Ordering::Relaxed);
        let estimated_bytes = self.estimated_bytes.load(Ordering::Relaxed);
        self.found_bytes.fetch_max(freed_bytes.saturating_sub(estimated_bytes), Ordering::Relaxed);
    }
}

impl GarbageCounters {
    pub(super) fn bytes(&self, keyspace: Keyspace) -> u64 {
        let TreeGarbage { found_bytes, estimated_bytes, freed_bytes } = &self.trees[keyspace as usize];
        let counted_bytes = found_bytes.load(Ordering::Relaxed) + estimated_bytes.load(Ordering::Relaxed);
        counted_bytes.saturating_sub(freed_bytes.load(Ordering::Relaxed))
    }

    /// Like [`GarbageCounters::bytes`], without the estimates since the last census.
    fn measured_bytes(&self, keyspace: Keyspace) -> u64 {
        let TreeGarbage { found_bytes, freed_bytes, .. } = &self.trees[keyspace as usize];
        found_bytes.load(Ordering::Relaxed).saturating_sub(freed_bytes.load(Ordering::Relaxed))
    }

    /// Counts a record that has become garbage since the last census.
    pub(super) fn count_removed(&self, keyspace: Keyspace, value: &[u8]) {
        let counts = &self.trees[keyspace as usize];
        counts.forget_surplus();
        counts.found_bytes.fetch_add(lz4_flex::block::compress(value).len() as u64, Ordering::Relaxed);
    }

    fn add_estimate(&self, keyspace: Keyspace, bytes: u64) {
        let counts = &self.trees[keyspace as usize];
        counts.forget_surplus();
        counts.estimated_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn count_collection(&self) {
        self.new_value_bytes.store(0, Ordering::Relaxed);
        self.has_new_scan.store(false, Ordering::Relaxed);
    }

    pub(super) fn count_freed(&self, keyspace: Keyspace, bytes: u64) {
        self.trees[keyspace as usize].freed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl FjallEngine {
    /// Also returns this record of `sys` as the tables have it.
    pub(super) fn begin_census(&self, key: &[u8]) -> Result<(Census, Option<Bytes>), StorageError> {
        let _no_flush = self.flushing.lock();
        let tree = |keyspace| TreeCensus {
            freed_bytes: self.garbage.trees[keyspace as usize].freed_bytes.load(Ordering::Relaxed),
            table_bytes: self.trees.table_bytes(keyspace),
            table_records: self.trees.record_count(keyspace),
            live: SampledSize::default(),
        };
        Ok((Census(Keyspace::ALL.map(tree)), self.trees.get(Keyspace::Sys, key, &self.sources().trees)?))
    }

    pub(super) fn end_census(&self, census: Census) {
        for (tree, counts) in census.0.into_iter().zip(&self.garbage.trees) {
            let has_garbage = tree.table_records > tree.live.records();
            let garbage_bytes = if has_garbage { tree.table_bytes.saturating_sub(tree.live.bytes()) } else { 0 };
            counts.found_bytes.store(tree.freed_bytes + garbage_bytes, Ordering::Relaxed);
            counts.estimated_bytes.store(0, Ordering::Relaxed);
        }
        self.garbage.estimated_value_bytes.store(0, Ordering::Relaxed);
    }

    /// Estimates the garbage of a compaction. Its versions are taken to compress as well as all `plain_bytes` that were
    /// in use before.
    pub(super) fn estimate_garbage(&self, obsolete: ObsoleteRecords, plain_bytes: u64) {
        let ObsoleteRecords { changes, change_bytes, pointers, small_version_bytes, large_version_bytes } = obsolete;
        let stored_bytes = self.allocated_bytes().saturating_sub(self.garbage_bytes()).min(plain_bytes);
        let on_disk = |bytes: u64| scale(bytes, stored_bytes, plain_bytes);
        let of_average_size =
            |keyspace, records| scale(records, self.trees.table_bytes(keyspace), self.trees.record_count(keyspace));
        self.garbage.add_estimate(Keyspace::Rev, of_average_size(Keyspace::Rev, changes).min(change_bytes));

        // A record with a pointer has about the content of its change record, and the pointer.
        let pointer_bytes_max = scale(pointers, change_bytes, changes) + pointers * Pointer::BYTES as u64;
        self.garbage.add_estimate(Keyspace::Kv, of_average_size(Keyspace::Kv, pointers).min(pointer_bytes_max));

        let version_bytes = small_version_bytes + large_version_bytes;
        let value_file_bytes = if self.sources().value_files.is_empty() { 0 } else { large_version_bytes };
        self.garbage.add_estimate(Keyspace::Kv, on_disk(version_bytes - value_file_bytes));
        self.garbage.estimated_value_bytes.fetch_add(on_disk(value_file_bytes), Ordering::Relaxed);
        if let Some(unscanned) = &mut *self.garbage.unscanned.lock() {
            unscanned.changes += changes;
            unscanned.bytes += version_bytes;
        }
    }

    pub(super) fn mark_values(&self, sealed: &ValueFiles, live: &[Pointer]) {
        // Values that were written since the seal are no concern of this scan.
        let newer = self.sources().value_files.first_address_beyond(sealed);
        let live = &live[..live.partition_point(|pointer| newer.is_none_or(|newer| pointer.span().address < newer))];
        self.values.mark(sealed, live);
        self.garbage.has_new_scan.store(!sealed.is_empty(), Ordering::Relaxed);
    }

    pub(super) fn mark_dead(&self, dead: &[ValueSpan]) {
        let dead_bytes = self.sources().value_files.mark_dead(dead);
        self.garbage.new_value_bytes.fetch_add(dead_bytes, Ordering::Relaxed);
    }

    pub(super) fn garbage(&self) -> Garbage {
        let sources = self.sources();
        let unscanned = *self.garbage.unscanned.lock();
        // The tables of a conversion have copies that the size of the store leaves out, and it ends with their rewrite.
        let table_bytes = match self.values.layout() {
            Layout::Converting => 0,
            Layout::Inline | Layout::Apart | Layout::Converted => self.table_garbage_bytes(),
        };
        Garbage {
            table_bytes,
            live_table_bytes: sources.trees.table_bytes.saturating_sub(table_bytes),
            removals: sources.trees.removal_count,
            value_bytes: sources.value_files.garbage_bytes(),
            new_value_bytes: self.garbage.new_value_bytes.load(Ordering::Relaxed),
            has_new_scan: self.garbage.has_new_scan.load(Ordering::Relaxed),
            unscanned,
        }
    }

    fn table_garbage_bytes(&self) -> u64 {
        Keyspace::ALL.into_iter().map(|keyspace| self.garbage.bytes(keyspace)).sum()
    }

    /// The bytes of tables and value files that a defragmentation would free.
    pub(super) fn garbage_bytes(&self) -> u64 {
        match self.values.layout() {
            // The size of the store leaves out the copies in the tables.
            Layout::Converting => 0,
            Layout::Inline | Layout::Apart | Layout::Converted => {
                let estimated_value_bytes = self.garbage.estimated_value_bytes.load(Ordering::Relaxed);
                self.table_garbage_bytes() + self.sources().value_files.garbage_bytes() + estimated_value_bytes
            }
        }
    }

    /// The bytes that the tables of a keyspace would have after a defragmentation. Work that needs this much space
    /// must not rely on an estimate, so recent garbage counts as live.
    pub(super) fn live_table_bytes(&self, keyspace: Keyspace) -> u64 {
        self.trees.table_bytes(keyspace).saturating_sub(self.garbage.measured_bytes(keyspace))
    }
}

/// `number * numerator / denominator`, without an overflow in between.
fn scale(number: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(number) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::tests::Noise;

    #[test]
    fn samples_give_the_size_of_a_large_tree_within_two_percent() {
        let (mut exact, mut sampled, mut noise) = (TableSize::default(), SampledSize::default(), Noise(1));
        let random = noise.bytes(1 << 16);
        for number in 0_usize..50_000 {
            let choice = noise.bytes(2);
            let (start, bytes) = (usize::from(choice[0]) * 128, 500 + 4 * usize::from(choice[1]));
            let value = match (number % 1_000, number / 5_000 % 2, choice[0] % 3) {
                (0, ..) => &random[..],
                (_, 0, 0) | (_, 1, 1 | 2) => &[0; 2_000][..bytes],
                _ => &random[start..start + bytes],
            };
            exact.add(&number.to_be_bytes(), value);
            sampled.add(&number.to_be_bytes(), value);
        }
        assert!(sampled.skipped_records > 20_000 && sampled.records() == exact.records);
        assert!(sampled.bytes().abs_diff(exact.bytes()) < exact.bytes() / 50, "{} {}", sampled.bytes(), exact.bytes());
    }
}
