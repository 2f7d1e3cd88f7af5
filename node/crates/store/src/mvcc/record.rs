//! The records of the keyspaces `kv` and `rev`. Only this module encodes and decodes them.
//!
//! ```text
//! kv   key:   user key (00 written as 00 ff), 00 01, main revision and sub-revision, both inverted
//!      value: flags, [created, version, lease as varints, user value]     (a tombstone ends after the flags)
//!             A large value may be replaced by a pointer into a value file.
//!             The storage layer then sets the highest flag.
//! rev  key:   main revision, sub-revision
//!      value: flags, record bytes, superseded bytes as varints, [created, version, lease as varints], user key
//! ```
//!
//! A scan of `kv` gives the keys in their order, each with its newest version first. A scan of `rev` gives the
//! changes in the order in which they happened.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use crate::mvcc::revision::{ChangeId, Revision};
use crate::storage::StorageError;
use crate::storage::values::{self, Pointer};

pub(super) const BAD_KV_KEY: StorageError = StorageError::CorruptRecord { what: "a version's record key is malformed" };
pub(super) const BAD_VERSION: StorageError = StorageError::CorruptRecord { what: "a version record is malformed" };
pub(super) const BAD_CHANGE: StorageError = StorageError::CorruptRecord { what: "a change record is malformed" };

const TERMINATOR: [u8; 2] = [0x00, 0x01];
const ESCAPED_ZERO: [u8; 2] = [0x00, 0xff];
/// The size of an encoded change id. It has the main revision and the sub-revision.
const ID_BYTES: usize = 12;

const FLAGS_BYTES: usize = 1;
/// The flags and three varints.
const HEAD_BYTES_MAX: usize = FLAGS_BYTES + 3 * 10;
const TOMBSTONE: u8 = 1;
/// A flag of a change record: it repeats the version's metadata, see [`PutMetadata`].
const HAS_PUT: u8 = 2;

/// A stored version of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VersionRecord {
    Value { created: Revision, version: i64, lease: i64, value: Bytes },
    Tombstone,
}

/// A stored change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRecord {
    pub tombstone: bool,
    /// The size of the version's record in `kv`.
    pub record_bytes: u32,
    /// The size of the record that this version superseded. 0 when there was none.
    pub superseded_bytes: u32,
    /// Lets startup replay changes without reading their versions. `None` for a delete, in records restored from a
    /// snapshot, and in any stored record without the flag [`HAS_PUT`].
    pub put: Option<PutMetadata>,
    pub key: Bytes,
}

/// The state of a key after a put, without the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PutMetadata {
    pub(crate) created: Revision,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

fn push_escaped(out: &mut Vec<u8>, key: &[u8]) {
    let mut rest = key;
    while let Some(zero) = rest.iter().position(|byte| *byte == 0) {
        out.extend_from_slice(&rest[..zero]);
        out.extend_from_slice(&ESCAPED_ZERO);
        rest = &rest[zero + 1..];
    }
    out.extend_from_slice(rest);
}

/// The number of bytes that escaping adds to a key.
pub(crate) fn escapes(key: &[u8]) -> usize {
    key.iter().filter(|byte| **byte == 0).count()
}

/// The bytes of a user key and its value, derived from their record's size. `escapes` is the key's escape count.
pub(crate) fn pair_bytes(record_bytes: u32, escapes: usize, metadata: PutMetadata) -> u64 {
    let PutMetadata { created, version, lease } = metadata;
    let numbers = [created.0, version, lease].map(|number| encoded_len_varint(number.cast_unsigned()));
    let overhead = escapes + TERMINATOR.len() + ID_BYTES + FLAGS_BYTES + numbers.iter().sum::<usize>();
    u64::from(record_bytes).saturating_sub(overhead as u64)
}

/// The common prefix of the record keys of all versions of this key.
pub(crate) fn kv_prefix(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + TERMINATOR.len() + ID_BYTES);
    push_escaped(&mut out, key);
    out.extend_from_slice(&TERMINATOR);
    out
}

/// A bound at or before every record of this key, and after every record of a smaller key.
pub(crate) fn kv_bound(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len());
    push_escaped(&mut out, key);
    out
}

/// The record key of one version.
pub fn kv_key(key: &[u8], id: ChangeId) -> Vec<u8> {
    version_key(kv_prefix(key), id)
}

/// The record key of one version. `prefix` comes from [`kv_prefix`].
pub(crate) fn version_key(mut prefix: Vec<u8>, id: ChangeId) -> Vec<u8> {
    prefix.extend_from_slice(&(!id.main.0).to_be_bytes());
    prefix.extend_from_slice(&(!id.sub).to_be_bytes());
    prefix
}

/// A bound after every version of a key and before the next key. `prefix` comes from [`kv_prefix`].
pub(crate) fn after_versions(mut prefix: Vec<u8>) -> Vec<u8> {
    let last = prefix.last_mut().expect("a prefix ends with a terminator");
    // The new byte lies between that of the terminator and that of an escaped zero.
    *last += 1;
    prefix
}

/// Splits a record key of `kv` into the escaped user key with its terminator, and the change id.
pub fn split_kv_key(record_key: &[u8]) -> Option<(&[u8], ChangeId)> {
    let at = record_key.len().checked_sub(ID_BYTES)?;
    let (prefix, id) = record_key.split_at(at);
    if !prefix.ends_with(&TERMINATOR) {
        return None;
    }
    let (main, sub) = id.split_first_chunk::<8>()?;
    let main = Revision(!i64::from_be_bytes(*main));
    let sub = !u32::from_be_bytes(sub.try_into().ok()?);
    Some((prefix, ChangeId { main, sub }))
}

/// Decodes an escaped key with its terminator.
pub fn unescape(prefix: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    unescape_into(prefix, &mut key);
    key
}

/// Decodes an escaped key with its terminator into `key`. Replaces the old content of `key`.
pub(crate) fn unescape_into(prefix: &[u8], key: &mut Vec<u8>) {
    let escaped = prefix.strip_suffix(&TERMINATOR).unwrap_or(prefix);
    key.clear();
    key.reserve(escaped.len());
    let mut rest = escaped;
    while let Some(zero) = rest.iter().position(|byte| *byte == 0) {
        key.extend_from_slice(&rest[..=zero]);
        // Skips the byte after a zero, which is always the escape.
        rest = rest.get(zero + 2..).unwrap_or_default();
    }
    key.extend_from_slice(rest);
}

impl VersionRecord {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Tombstone => encode_head(None),
            Self::Value { created, version, lease, value } => {
                let head = encode_head(Some(PutMetadata { created: *created, version: *version, lease: *lease }));
                [&head[..], value].concat()
            }
        }
    }
}

/// The part of a version's record before its value. `None` is a tombstone.
pub(crate) fn encode_head(put: Option<PutMetadata>) -> Vec<u8> {
    let Some(PutMetadata { created, version, lease }) = put else { return vec![TOMBSTONE] };
    let mut out = Vec::with_capacity(HEAD_BYTES_MAX);
    out.push(0);
    [created.0, version, lease].into_iter().for_each(|number| encode_varint(number.cast_unsigned(), &mut out));
    out
}

/// The value of a version, as its record has it.
#[derive(Clone, Copy)]
pub(crate) enum StoredValue<'a> {
    Inline(&'a [u8]),
    Apart(Pointer),
}

/// Decodes a version's record, wherever its value is. `None` for a tombstone or a corrupt record.
pub(crate) fn stored_version(record: &[u8]) -> Option<(PutMetadata, StoredValue<'_>)> {
    let (flags, mut rest) = record.split_first()?;
    if flags & TOMBSTONE != 0 {
        return None;
    }
    let mut number = || decode_varint(&mut rest).ok().map(u64::cast_signed);
    let metadata = PutMetadata { created: Revision(number()?), version: number()?, lease: number()? };
    match values::has_pointer(record) {
        true => Some((metadata, StoredValue::Apart(Pointer::decode(rest.try_into().ok()?)))),
        false => Some((metadata, StoredValue::Inline(rest))),
    }
}

/// Where the value begins in a version's record. The whole length if it has none.
pub(crate) fn head_bytes(record: &[u8]) -> usize {
    record.len() - value_record(record).map_or(0, |record| record.value.len())
}

/// The size of a version's record with its value inline. That is the same on all members.
pub fn inline_bytes(record: &[u8]) -> usize {
    Pointer::of(record).map_or(record.len(), |pointer| record.len() - Pointer::BYTES + pointer.value_bytes as usize)
}

/// A version's record, decoded without a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueRecord<'a> {
    pub created: Revision,
    pub version: i64,
    pub lease: i64,
    pub value: &'a [u8],
}

/// Decodes a version's record without a copy. `None` for a tombstone, a corrupt record, or one with a pointer.
pub fn value_record(record: &[u8]) -> Option<ValueRecord<'_>> {
    let (PutMetadata { created, version, lease }, StoredValue::Inline(value)) = stored_version(record)? else {
        return None;
    };
    Some(ValueRecord { created, version, lease, value })
}

/// Whether a record is a tombstone. Reads only the flags.
pub fn is_tombstone(record: &[u8]) -> bool {
    record.first().is_some_and(|flags| flags & TOMBSTONE != 0)
}

pub fn rev_key(id: ChangeId) -> [u8; ID_BYTES] {
    let mut out = [0; ID_BYTES];
    out[..8].copy_from_slice(&id.main.0.to_be_bytes());
    out[8..].copy_from_slice(&id.sub.to_be_bytes());
    out
}

pub(crate) fn parse_rev_key(record_key: &[u8]) -> Option<ChangeId> {
    let (main, sub) = record_key.split_first_chunk::<8>()?;
    let sub = u32::from_be_bytes(sub.try_into().ok()?);
    Some(ChangeId { main: Revision(i64::from_be_bytes(*main)), sub })
}

impl ChangeRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.key.len() + 20);
        out.push(if self.tombstone { TOMBSTONE } else { 0 } | if self.put.is_some() { HAS_PUT } else { 0 });
        encode_varint(self.record_bytes.into(), &mut out);
        encode_varint(self.superseded_bytes.into(), &mut out);
        if let Some(PutMetadata { created, version, lease }) = self.put {
            [created.0, version, lease].into_iter().for_each(|number| encode_varint(number.cast_unsigned(), &mut out));
        }
        out.extend_from_slice(&self.key);
        out
    }

    pub(crate) fn decode(record: &Bytes) -> Option<Self> {
        let mut rest = record.clone();
        if !rest.has_remaining() {
            return None;
        }
        let flags = rest.get_u8();
        let mut number = || decode_varint(&mut rest).ok();
        let (record_bytes, superseded_bytes) = (u32::try_from(number()?).ok()?, u32::try_from(number()?).ok()?);
        let put = if flags & HAS_PUT == 0 {
            None
        } else {
            let (created, version, lease) = (number()?, number()?, number()?);
            let created = Revision(created.cast_signed());
            Some(PutMetadata { created, version: version.cast_signed(), lease: lease.cast_signed() })
        };
        Some(Self { tombstone: flags & TOMBSTONE != 0, record_bytes, superseded_bytes, put, key: rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(main: i64, sub: u32) -> ChangeId {
        ChangeId { main: Revision(main), sub }
    }

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 1..6)
    }

    proptest! {
        #[test]
        fn records_sort_by_key_then_newest_first(
            a in keys(), b in keys(), x in 1i64..5, y in 1i64..5, s in 0u32..3, t in 0u32..3
        ) {
            let by_records = kv_key(&a, id(x, s)).cmp(&kv_key(&b, id(y, t)));
            prop_assert_eq!(by_records, a.cmp(&b).then(id(y, t).cmp(&id(x, s))));
            prop_assert_eq!(rev_key(id(x, s)).cmp(&rev_key(id(y, t))), id(x, s).cmp(&id(y, t)));
        }

        #[test]
        fn a_bound_sorts_before_its_key_and_after_smaller_ones(a in keys(), b in keys(), x in 1i64..5) {
            let record = kv_key(&a, id(x, 0));
            prop_assert_eq!(kv_bound(&b) <= record, b <= a);
        }

        #[test]
        fn record_keys_round_trip(key in keys(), main in 1i64.., sub: u32) {
            let record = kv_key(&key, id(main, sub));
            let (prefix, found) = split_kv_key(&record).unwrap();
            prop_assert_eq!((unescape(prefix), found), (key.clone(), id(main, sub)));
            prop_assert_eq!(prefix, kv_prefix(&key));
        }

        #[test]
        fn values_round_trip(created in 1i64.., version in 1i64.., lease: i64, value: Vec<u8>) {
            let stored = VersionRecord::Value {
                created: Revision(created),
                version,
                lease,
                value: value.clone().into()
            }.encode();
            prop_assert_eq!(
                value_record(&stored), Some(ValueRecord { created: Revision(created), version, lease, value: &value })
            );
            prop_assert_eq!((head_bytes(&stored) + value.len(), inline_bytes(&stored)), (stored.len(), stored.len()));
        }

        #[test]
        fn record_size_gives_the_size_of_key_and_value(
            key in keys(), created in 1i64.., version in 1i64.., lease: i64, value: Vec<u8>
        ) {
            let metadata = PutMetadata { created: Revision(created), version, lease };
            let pair = (key.len() + value.len()) as u64;
            let record =
                VersionRecord::Value { created: Revision(created), version, lease, value: value.into() }.encode();
            let record_bytes = u32::try_from(kv_key(&key, id(7, 1)).len() + record.len()).unwrap();
            prop_assert_eq!(pair_bytes(record_bytes, escapes(&key), metadata), pair);
        }

        #[test]
        fn changes_round_trip(
            record_bytes: u32, superseded_bytes: u32, metadata: Option<(i64, i64, i64)>, key: Vec<u8>
        ) {
            let put =
                metadata.map(|(created, version, lease)| PutMetadata { created: Revision(created), version, lease });
            let change =
                ChangeRecord { tombstone: put.is_none(), record_bytes, superseded_bytes, put, key: key.into() };
            prop_assert_eq!(ChangeRecord::decode(&change.encode().into()), Some(change));
        }

        #[test]
        fn no_bytes_make_decoding_panic(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            drop((stored_version(&bytes), inline_bytes(&bytes), ChangeRecord::decode(&bytes)));
            if let Some((prefix, _)) = split_kv_key(&bytes) {
                unescape(prefix);
            }
        }
    }
}
