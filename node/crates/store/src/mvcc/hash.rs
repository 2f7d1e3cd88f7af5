//! HashKV: one number for the history up to a revision, equal to etcd's for the same history.
//!
//! etcd feeds every stored record, in revision order, into one CRC-32C. Our records are in key order. So a scan
//! computes the CRC and length of each record, and these are then combined in revision order: the CRC of a
//! concatenation follows from the CRCs and lengths of its parts. For a large store they are sorted on disk.
//!
//! A large value is not read: its pointer has its CRC.
//!
//! The hash is not updated as keys change. Removing one record from it would need the CRC and the length of every other
//! record in memory.
//!
//! The hash covers what etcd's covers (storage/mvcc/hash.go). At or below the compacted revision, that is only the
//! version of each key that is visible at the requested revision. It never covers a tombstone exactly at the compacted
//! revision, which older versions of etcd remove. When no key is visible at all, etcd skips nothing, and so hashes all
//! that its compaction kept.

use kuorum_proto::mvccpb::KeyValue;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::ops::Bound;
use std::sync::LazyLock;

use crate::external_sort::ExternalSorter;
use crate::mvcc::record::{self, BAD_VERSION, PutMetadata, StoredValue};
use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::store::StoreInner;
use crate::mvcc::{compaction, long_scan};
use crate::storage::{Keyspace, StorageError};

/// The hash starts with the name of etcd's bucket.
const SEED: &[u8] = b"key";
/// The numbers of the fields of a KeyValue that are encoded by hand.
const KEY_FIELD: u32 = 1;
const VALUE_FIELD: u32 = 5;

/// One record's part of the hash. These are sorted by change id.
#[derive(Clone, Copy)]
struct RecordCrc {
    crc: u32,
    length: u32,
    retention: Retention,
}

impl RecordCrc {
    const BYTES: usize = 9;

    fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..4].copy_from_slice(&self.crc.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8] = self.retention as u8;
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (crc, rest) = bytes.split_first_chunk()?;
        let (length, retention) = rest.split_first_chunk()?;
        let retention = [Retention::Always, Retention::Visible, Retention::Superseded]
            .into_iter()
            .find(|known| [*known as u8] == retention)?;
        Some(Self { crc: u32::from_le_bytes(*crc), length: u32::from_le_bytes(*length), retention })
    }
}

/// Why a record may count for the hash. Records above the compacted revision always count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    Always,
    /// The version is visible at the requested revision.
    Visible,
    /// A compaction keeps the version, but it is superseded at the requested revision.
    Superseded,
}

/// The purpose of a hash. A compaction keeps a tombstone exactly at its revision, a read at that revision does not
/// see one; so the two differ in whether anything at all is kept (etcd: keyIndex.compact and keyIndex.keep).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashPurpose {
    Read,
    Compaction,
}

/// Hashes the history up to `at`. The caller must check afterwards that no later compaction ran meanwhile.
pub(super) fn hash(
    store: &StoreInner,
    compacted: Revision,
    at: Revision,
    purpose: HashPurpose,
) -> Result<u32, StorageError> {
    let mut hasher = HistoryHasher::new(ExternalSorter::new(store.options.sort_dir()), compacted, at, purpose);
    let everything = (Bound::Unbounded, Bound::Unbounded);
    long_scan::visit(&store.storage, Keyspace::Kv, everything, &mut |_, record_key, value| {
        hasher.push(record_key, value)
    })?;
    hasher.finish()
}

/// Takes all records of `kv` in their order, and hashes the history up to a revision.
pub struct HistoryHasher {
    sorter: ExternalSorter,
    compacted: Revision,
    at: Revision,
    purpose: HashPurpose,
    any_visible: bool,
    scan: KeyScan,
    /// Scratch space.
    key: Vec<u8>,
    encoded: Vec<u8>,
}

impl HistoryHasher {
    pub fn new(sorter: ExternalSorter, compacted: Revision, at: Revision, purpose: HashPurpose) -> Self {
        let scan = KeyScan { key: Vec::new(), visible_found: false, retained_found: false };
        Self { sorter, compacted, at, purpose, any_visible: false, scan, key: Vec::new(), encoded: Vec::new() }
    }

    pub fn push(&mut self, record_key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let Self { compacted, at, purpose, .. } = *self;
        let (prefix, id) = record::split_kv_key(record_key).ok_or(BAD_VERSION)?;
        if id.main > at {
            return Ok(());
        }
        let tombstone = record::is_tombstone(value);
        let (visible, retained) = self.scan.classify(prefix, id, tombstone, compacted);
        let tombstone_kept = purpose == HashPurpose::Compaction && tombstone && id.main == at;
        self.any_visible |= visible || tombstone_kept;
        let retention = match (id.main > compacted, visible, retained) {
            (true, ..) => Retention::Always,
            (false, true, _) => Retention::Visible,
            (false, false, true) => Retention::Superseded,
            (false, false, false) => return Ok(()),
        };
        if tombstone && id.main == compacted {
            return Ok(());
        }
        let put = if tombstone { None } else { Some(record::stored_version(value).ok_or(BAD_VERSION)?) };
        record::unescape_into(prefix, &mut self.key);
        let (crc, length) = record_crc(&mut self.encoded, &self.key, id, put);
        let part = RecordCrc { crc, length: u32::try_from(length).map_err(|_| BAD_VERSION)?, retention };
        let pushed = self.sorter.push(&record::rev_key(id), &[&part.encode()]);
        pushed.map_err(|source| StorageError::Io { path: self.sorter.dir().to_owned(), source })
    }

    pub fn finish(self) -> Result<u32, StorageError> {
        let dir = self.sorter.dir().to_owned();
        let sort_error = |source| StorageError::Io { path: dir.clone(), source };
        let sorted = self.sorter.finish().map_err(sort_error)?;
        let mut records = sorted.records().map_err(sort_error)?;
        let mut hash = crc32c::crc32c(SEED);
        while let Some((_, part)) = records.next().map_err(sort_error)? {
            let part = RecordCrc::decode(part).expect("a part was sorted");
            if part.retention != Retention::Superseded || !self.any_visible {
                hash = combine(hash, part.crc, part.length);
            }
        }
        Ok(hash)
    }
}

/// The CRC of a concatenation from those of its parts.
fn combine(first: u32, second: u32, second_length: u32) -> u32 {
    // The second part advances the first CRC as the same number of zero bytes would.
    let bits = (0..u32::BITS).filter(|bit| second_length & (1 << bit) != 0);
    bits.fold(first, |crc, bit| ZERO_TABLES[bit as usize].advance(crc)) ^ second
}

/// Tables that advance a CRC over zero bytes. Entry `n` is for `2^n` bytes.
static ZERO_TABLES: LazyLock<Vec<ZeroTable>> = LazyLock::new(|| {
    let one = ZeroTable::of(|crc| crc32c::crc32c_append(crc, &[0]) ^ crc32c::crc32c(&[0]));
    let twice = |zeros: &ZeroTable| Some(ZeroTable::of(|crc| zeros.advance(zeros.advance(crc))));
    std::iter::successors(Some(one), twice).take(u32::BITS as usize).collect()
});

/// A lookup table for each byte of a CRC. The function is linear, so the four results are XORed.
struct ZeroTable([[u32; 256]; 4]);

impl ZeroTable {
    fn of(advance: impl Fn(u32) -> u32) -> Self {
        let mut zeros = Self([[0; 256]; 4]);
        for (byte, table) in zeros.0.iter_mut().enumerate() {
            for (value, advanced) in (0_u32..).zip(table) {
                *advanced = advance(value << (8 * byte));
            }
        }
        zeros
    }

    fn advance(&self, crc: u32) -> u32 {
        crc.to_le_bytes().into_iter().zip(&self.0).fold(0, |sum, (byte, table)| sum ^ table[usize::from(byte)])
    }
}

struct KeyScan {
    key: Vec<u8>,
    visible_found: bool,
    retained_found: bool,
}

impl KeyScan {
    /// Whether this version is visible at the requested revision, and whether a compaction keeps it.
    fn classify(&mut self, prefix: &[u8], id: ChangeId, tombstone: bool, compacted: Revision) -> (bool, bool) {
        if self.key != prefix {
            prefix.clone_into(&mut self.key);
            self.visible_found = false;
            self.retained_found = false;
        }
        // Versions come newest first, so the first one is current at the requested revision.
        let newest = !std::mem::replace(&mut self.visible_found, true);
        let retained = id.main <= compacted && !std::mem::replace(&mut self.retained_found, id.main <= compacted);
        (newest && !tombstone, retained && !tombstone)
    }
}

/// The CRC and the length of etcd's record of a version: its revision as a key, then the key-value. `out` is scratch
/// space.
fn record_crc(
    out: &mut Vec<u8>,
    key: &[u8],
    id: ChangeId,
    put: Option<(PutMetadata, StoredValue<'_>)>,
) -> (u32, usize) {
    let begin_field = |out: &mut Vec<u8>, field, bytes: usize| {
        if bytes > 0 {
            encode_key(field, WireType::LengthDelimited, out);
            encode_varint(bytes as u64, out);
        }
    };
    out.clear();
    out.extend_from_slice(&id.main.0.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&u64::from(id.sub).to_be_bytes());
    out.extend(put.is_none().then_some(b't'));
    begin_field(out, KEY_FIELD, key.len());
    out.extend_from_slice(key);
    let Some((PutMetadata { created, version, lease }, value)) = put else { return (crc32c::crc32c(out), out.len()) };
    KeyValue { create_revision: created.0, mod_revision: id.main.0, version, ..KeyValue::default() }.encode_raw(out);
    let value_bytes = match value {
        StoredValue::Inline(value) => value.len(),
        StoredValue::Apart(pointer) => pointer.value_bytes as usize,
    };
    begin_field(out, VALUE_FIELD, value_bytes);
    let (head_crc, head_bytes) = (crc32c::crc32c(out), out.len());
    let crc = match value {
        StoredValue::Inline(value) => crc32c::crc32c_append(head_crc, value),
        StoredValue::Apart(pointer) => combine(head_crc, pointer.crc, pointer.value_bytes),
    };
    KeyValue { lease, ..KeyValue::default() }.encode_raw(out);
    (crc32c::crc32c_append(crc, &out[head_bytes..]), out.len() + value_bytes)
}

/// The `sys` records that track this member's physical compaction. Each member compacts at its own pace.
const COMPACTION_RECORDS: [&[u8]; 2] = [compaction::COMPACTION_RECORD, compaction::RETAINED_RECORD];

/// Hashes everything that members with equal history share, for tests that compare idle members (etcd: Hash).
/// Skips obsolete records that are not removed yet, and the `sys` records in `local_records`.
pub(super) fn hash_all(
    store: &StoreInner,
    compacted: Revision,
    current: Revision,
    local_records: &[&[u8]],
) -> Result<u32, StorageError> {
    let mut crc = hash(store, compacted, current, HashPurpose::Read)?;
    for record in store.storage.view().scan(Keyspace::Sys, (Bound::Unbounded, Bound::Unbounded)) {
        let (name, value) = record?;
        if !COMPACTION_RECORDS.contains(&name.as_ref()) && !local_records.contains(&name.as_ref()) {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &name), &value);
        }
    }
    Ok(crc)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::LastApplied;
    use crate::mvcc::store::tests::filled;

    proptest! {
        #[test]
        fn combined_crcs_equal_the_crc_of_the_concatenation(
            first: Vec<u8>, second in prop::collection::vec(any::<u8>(), 0..5_000)
        ) {
            let whole = [first.as_slice(), &second].concat();
            let length = u32::try_from(second.len()).unwrap();
            let combined = combine(crc32c::crc32c(&first), crc32c::crc32c(&second), length);
            prop_assert_eq!(combined, crc32c::crc32c(&whole));
        }
    }

    #[test]
    fn equal_histories_hash_equally_before_and_after_physical_compaction() {
        const OWN: &[u8] = b"own";
        let member = |own: &str, lease: &str, is_compacted: bool| {
            let (_dir, store, mut writer) = filled(20);
            let current = writer.revision();
            writer.sys_put(OWN, own.into());
            writer.sys_put(b"lease", lease.into());
            writer.compact(current).unwrap();
            writer.commit(LastApplied::default()).unwrap();
            if is_compacted {
                store.compact_physically(current, &mut || {}).unwrap();
                store.checkpoint_index().unwrap();
                store.defragment().unwrap();
            }
            store.hash_all(&[OWN]).unwrap()
        };
        assert_eq!(member("first", "ttl", false), member("second", "ttl", true));
        assert_ne!(member("first", "ttl", false), member("first", "another ttl", false));
    }
}
