//! Computes etcd's HashKV from its live database. etcd applies no entry while it computes one itself, which takes
//! seconds.
//!
//! The hash is a CRC-32C over the records up to a revision, in ascending order. At or below the compacted revision it
//! covers only the versions that are visible at that revision. A descending scan meets those first, and so prepends
//! each chunk to the CRC.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use crc32c::{crc32c, crc32c_combine};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::revision::Revision;
use prost::Message as _;

use super::{CHUNK_BYTES, LiveDatabase, LiveState, read_consistently};
use crate::bolt::{BoltReader, BoltRecord, Direction};
use crate::buckets::key_bucket;
use crate::error::RestoreError;
use crate::etcd;

/// The CRC and the length of the records that have been scanned.
#[derive(Default)]
struct SuffixCrc {
    crc: u32,
    bytes: usize,
}

/// The state of a descending scan of the history.
///
/// etcd hashes other records if no key at all is visible, and that is known only at the end. So the scan keeps a CRC
/// for each case.
struct HashScan {
    compacted: Revision,
    hasher: RandomState,
    /// The keys met so far, by a 64-bit hash. A collision gives a wrong result, which the next scan does not repeat.
    seen_keys: HashSet<u64>,
    has_visible_key: bool,
    /// The CRC of the visible versions, and of all records above the compacted revision.
    with_visible_keys: SuffixCrc,
    /// The CRC of all that a compaction has kept. It is updated only until the scan meets a visible key.
    without_visible_keys: SuffixCrc,
}

impl LiveDatabase {
    /// Computes HashKV up to the revision `at`. Returns `None` if etcd's compacted revision is not `compacted`
    /// throughout, if the hash depends on an unfinished compaction, or if `is_wanted` turns false.
    pub fn hash(
        &self,
        at: Revision,
        compacted: Revision,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<u32>, RestoreError> {
        let file = self.open()?;
        let mut from = etcd::revision(at.next());
        let mut scan = HashScan::new(compacted);
        let mut is_compaction_finished = true;

        while is_wanted() {
            let (compactions, chunk) = read_consistently(&file, |reader: &BoltReader| {
                let compactions = LiveState::read(reader, &[etcd::META])?.buckets.compactions()?;
                let chunk = key_bucket(reader)?.chunk(&from, Direction::Descending, CHUNK_BYTES)?;
                Ok((compactions, chunk))
            })?;
            if compactions.newest() != compacted {
                return Ok(None);
            }
            is_compaction_finished &= compactions.finished == compacted;

            scan.prepend(&chunk.records)?;
            if chunk.is_last {
                return Ok(scan.finish(is_compaction_finished));
            }
            if let Some(last) = chunk.records.last() {
                from = last.key.to_vec();
            }
        }
        Ok(None)
    }
}

impl HashScan {
    fn new(compacted: Revision) -> Self {
        Self {
            compacted,
            hasher: RandomState::new(),
            seen_keys: HashSet::new(),
            has_visible_key: false,
            with_visible_keys: SuffixCrc::default(),
            without_visible_keys: SuffixCrc::default(),
        }
    }

    /// Adds the next older records, which come in descending order.
    fn prepend(&mut self, records: &[BoltRecord]) -> Result<(), RestoreError> {
        let mut with_visible_keys = Vec::new();
        let mut without_visible_keys = Vec::new();
        for record in records {
            // An empty record marks a revision bump.
            if record.value.is_empty() {
                continue;
            }
            let invalid = || RestoreError::invalid_record(etcd::KEY, &record.key);
            let (id, is_deletion) = etcd::parse_change_key(&record.key).ok_or_else(invalid)?;
            let key = KeyValue::decode(record.value.clone()).map_err(|_| invalid())?.key;

            let is_newest_version = self.seen_keys.insert(self.hasher.hash_one(key));
            let is_visible = is_newest_version && !is_deletion;
            self.has_visible_key |= is_visible;

            let is_above_compaction = id.main > self.compacted;
            if is_above_compaction || is_visible {
                with_visible_keys.push(record);
            }
            if !self.has_visible_key && (is_above_compaction || !is_deletion) {
                without_visible_keys.push(record);
            }
        }

        self.with_visible_keys.prepend(&with_visible_keys);
        self.without_visible_keys.prepend(&without_visible_keys);
        Ok(())
    }

    /// Returns the hash of the whole history. `None` if it depends on how far an unfinished compaction has come.
    fn finish(self, is_compaction_finished: bool) -> Option<u32> {
        // etcd's hash begins with the name of the bucket.
        let prefix_crc = crc32c(etcd::KEY.as_bytes());
        if self.has_visible_key {
            return Some(self.with_visible_keys.after(prefix_crc));
        }

        // Without a visible key, etcd hashes all that its compaction has kept.
        if is_compaction_finished {
            return Some(self.without_visible_keys.after(prefix_crc));
        }
        None
    }
}

impl SuffixCrc {
    /// Prepends records, which come in descending order.
    fn prepend(&mut self, records: &[&BoltRecord]) {
        let mut crc = 0;
        let mut bytes = 0;
        for record in records.iter().rev() {
            crc = record.append_to_crc(crc);
            bytes += record.key.len() + record.value.len();
        }

        self.crc = self.after(crc);
        self.bytes += bytes;
    }

    /// Returns the CRC of some earlier bytes followed by the scanned records. `prefix_crc` is that of those bytes.
    fn after(&self, prefix_crc: u32) -> u32 {
        crc32c_combine(prefix_crc, self.crc, self.bytes)
    }
}
