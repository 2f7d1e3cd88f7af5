//! Computes etcd's HashKV from its live database. etcd applies no entry while it computes one itself, which takes
//! seconds.
//!
//! The hash is a CRC-32C over the records up to a revision, in ascending order. At or below the compacted revision it
//! covers only the versions that are visible at that revision. A descending scan meets those first, and so prepends
//! each chunk to the CRC.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use crc32c::{crc32c, crc32c_append, crc32c_combine};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::revision::Revision;
use prost::Message as _;

use super::{CHUNK_BYTES, LiveDatabase, LiveState, read};
use crate::bolt::{BoltReader, BoltRecord, Direction};
use crate::buckets::key_bucket;
use crate::error::RestoreError;
use crate::etcd;

/// The CRC and the length of the records that have been scanned.
#[derive(Default)]
struct SuffixCrc(u32, usize);

impl SuffixCrc {
    /// Prepends records, which come in descending order.
    fn prepend(&mut self, records: &[&BoltRecord]) {
        let parts = || records.iter().rev().flat_map(|record| [&record.key, &record.value]);
        let crc = parts().fold(0, |crc, part| crc32c_append(crc, part));
        *self = Self(self.after(crc), self.1 + parts().map(|part| part.len()).sum::<usize>());
    }

    /// The CRC of all, if the bytes before have this one.
    fn after(&self, crc: u32) -> u32 {
        crc32c_combine(crc, self.0, self.1)
    }
}

impl LiveDatabase {
    /// The hash up to `at`. `None` if etcd's compacted revision is not `compacted` throughout, or if `goes_on` turns
    /// false.
    pub fn hash(
        &self,
        at: Revision,
        compacted: Revision,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Option<u32>, RestoreError> {
        let (file, mut from) = (self.open()?, etcd::revision(at.next()));
        // Keys are remembered by a 64-bit hash. A collision gives a wrong result, which the next scan does not repeat.
        let (hasher, mut seen) = (RandomState::new(), HashSet::new());
        let (mut usual, mut all, mut has_visible, mut is_compacted) =
            (SuffixCrc::default(), SuffixCrc::default(), false, true);
        while goes_on() {
            let next = |reader: &BoltReader| {
                let compactions = LiveState::read(reader, &[etcd::META])?.buckets.compactions()?;
                Ok((compactions, key_bucket(reader)?.chunk(&from, Direction::Descending, CHUNK_BYTES)?))
            };
            let (compactions, chunk) = read(&file, next)?;
            if compactions.scheduled.max(compactions.finished) != compacted {
                break;
            }
            is_compacted &= compactions.finished == compacted;
            let (mut usual_records, mut all_records) = (Vec::new(), Vec::new());
            // An empty record marks a revision bump.
            for record in chunk.records.iter().filter(|record| !record.value.is_empty()) {
                let unreadable = || RestoreError::invalid_record(etcd::KEY, &record.key);
                let (id, is_deletion) = etcd::parse_change_key(&record.key).ok_or_else(unreadable)?;
                let key = KeyValue::decode(record.value.clone()).map_err(|_| unreadable())?.key;
                let is_visible = seen.insert(hasher.hash_one(key)) && !is_deletion;
                has_visible |= is_visible;
                usual_records.extend((id.main > compacted || is_visible).then_some(record));
                all_records.extend((!has_visible && (id.main > compacted || !is_deletion)).then_some(record));
            }
            usual.prepend(&usual_records);
            all.prepend(&all_records);
            if chunk.is_last {
                // Without a visible key, etcd hashes all that its compaction has kept.
                let hashed = if has_visible { Some(usual) } else { is_compacted.then_some(all) };
                return Ok(hashed.map(|hashed| hashed.after(crc32c(etcd::KEY.as_bytes()))));
            }
            from = chunk.records.last().map_or(from, |last| last.key.to_vec());
        }
        Ok(None)
    }
}
