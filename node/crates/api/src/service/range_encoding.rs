//! Encodes a RangeResponse while the range is read. Each KV pair is copied once, from the store into the send buffer.
//!
//! Fields are written in the order of their numbers, as other encoders do: header, kvs, more, count. A large response
//! is a list of chunks, so growing it copies nothing.

use std::ops::ControlFlow;

use bytes::{BufMut, Bytes, BytesMut};
use kuorum_base::budget::Budget;
use kuorum_proto::etcdserverpb::ResponseHeader;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink, RangeSummary};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::encoded::EncodedResponse;

/// Field numbers of RangeResponse and KeyValue.
const HEADER: u32 = 1;
const KVS: u32 = 2;
const MORE: u32 = 3;
const COUNT: u32 = 4;
const KV_KEY: u32 = 1;
const KV_CREATE_REVISION: u32 = 2;
const KV_MOD_REVISION: u32 = 3;
const KV_VERSION: u32 = 4;
const KV_VALUE: u32 = 5;
const KV_LEASE: u32 = 6;

/// The size of a chunk. Larger ones gain nothing, and each chunk costs an allocation.
const CHUNK_BYTES: usize = 64 << 10;
/// KV pairs up to this total size are copied behind the header instead of becoming a separate chunk.
const JOINED_BYTES_MAX: usize = 4 << 10;
/// Spare capacity for the trailing fields, so that a single KV pair needs no second allocation.
const END_BYTES: usize = 32;

/// KV pairs, encoded as in a RangeResponse.
#[derive(Default)]
pub struct EncodedKvs {
    full: Vec<Bytes>,
    last: BytesMut,
}

impl RangeSink for EncodedKvs {
    fn restart(&mut self) {
        *self = Self::default();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        let numbers = numbers(&found);
        let bytes = kv_bytes(&found, &numbers);
        self.reserve(field_bytes(bytes));
        let out = &mut self.last;
        put_length(KVS, bytes, out);
        put_bytes(KV_KEY, found.key, out);
        let (before_value, after) = numbers.split_at(3);
        before_value.iter().for_each(|(field, number)| put_number(*field, *number, out));
        put_bytes(KV_VALUE, found.value, out);
        after.iter().for_each(|(field, number)| put_number(*field, *number, out));
        ControlFlow::Continue(())
    }
}

impl EncodedKvs {
    /// Encodes KV pairs that were sorted or filtered first.
    pub(crate) fn of(kvs: &[KeyValue]) -> Self {
        let mut encoded = Self::default();
        let all = kvs.iter().try_for_each(|kv| encoded.push(KeyValueRef::of(kv)));
        debug_assert!(all.is_continue(), "this sink never stops");
        encoded
    }

    pub(super) fn into_chunks(self) -> Vec<Bytes> {
        let Self { mut full, last } = self;
        if !last.is_empty() {
            full.push(last.freeze());
        }
        full
    }

    fn reserve(&mut self, bytes: usize) {
        let used = self.last.len();
        if used + bytes <= self.last.capacity() {
            return;
        }
        if used + bytes <= CHUNK_BYTES {
            self.last.reserve((bytes + END_BYTES).max(used));
            return;
        }
        let next = BytesMut::with_capacity((bytes + END_BYTES).max(CHUNK_BYTES));
        let full = std::mem::replace(&mut self.last, next);
        if !full.is_empty() {
            self.full.push(full.freeze());
        }
    }
}

/// The count and encoded length of KV pairs in a RangeResponse.
#[derive(Clone, Copy, Default)]
pub(super) struct KvsLength {
    pub(super) keys: usize,
    pub(super) bytes: usize,
}

impl RangeSink for KvsLength {
    fn restart(&mut self) {
        *self = Self::default();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.keys += 1;
        self.bytes += field_bytes(kv_bytes(&found, &numbers(&found)));
        ControlFlow::Continue(())
    }
}

pub struct RangeEncoder {
    header: ResponseHeader,
    kvs: EncodedKvs,
    summary: RangeSummary,
}

impl RangeEncoder {
    pub fn new(header: ResponseHeader, kvs: EncodedKvs, summary: RangeSummary) -> Self {
        Self { header, kvs, summary }
    }

    /// Returns the first chunk, the other chunks and the total length.
    pub fn chunks(self) -> (Bytes, Vec<Bytes>, usize) {
        let header_bytes = self.header.encoded_len();
        let joined_bytes = self.kvs.last.len().min(JOINED_BYTES_MAX);
        let mut first = BytesMut::with_capacity(header_bytes + joined_bytes + END_BYTES);
        put_length(HEADER, header_bytes, &mut first);
        self.header.encode_raw(&mut first);
        let EncodedKvs { mut full, mut last } = self.kvs;
        let put_summary = |out: &mut BytesMut| {
            put_number(MORE, self.summary.more.into(), out);
            put_number(COUNT, self.summary.count.cast_unsigned(), out);
        };
        if full.is_empty() && last.len() <= JOINED_BYTES_MAX {
            first.put_slice(&last);
            put_summary(&mut first);
        } else {
            put_summary(&mut last);
            full.push(last.freeze());
        }
        let bytes = first.len() + full.iter().map(Bytes::len).sum::<usize>();
        (first.freeze(), full, bytes)
    }

    pub(super) fn encoded(self, budget: &Budget) -> EncodedResponse {
        let (first, rest, bytes) = self.chunks();
        EncodedResponse::of_chunks(bytes, first, rest, budget)
    }
}

/// The integer fields of a KV pair: three before the value, one after it.
fn numbers(found: &KeyValueRef<'_>) -> [(u32, u64); 4] {
    [
        (KV_CREATE_REVISION, found.created.0.cast_unsigned()),
        (KV_MOD_REVISION, found.modified.0.cast_unsigned()),
        (KV_VERSION, found.version.cast_unsigned()),
        (KV_LEASE, found.lease.cast_unsigned()),
    ]
}

fn kv_bytes(found: &KeyValueRef<'_>, numbers: &[(u32, u64)]) -> usize {
    let of_bytes = |bytes: &[u8]| match bytes.len() {
        0 => 0,
        length => 1 + encoded_len_varint(length as u64) + length,
    };
    let of_number = |(_, number): &(u32, u64)| if *number == 0 { 0 } else { 1 + encoded_len_varint(*number) };
    of_bytes(found.key) + of_bytes(found.value) + numbers.iter().map(of_number).sum::<usize>()
}

/// The encoded size of a KV pair of this length, with tag and length prefix.
fn field_bytes(kv_bytes: usize) -> usize {
    1 + encoded_len_varint(kv_bytes as u64) + kv_bytes
}

/// Writes a field. Protobuf leaves out those that are empty or zero.
fn put_bytes(field: u32, bytes: &[u8], out: &mut BytesMut) {
    if !bytes.is_empty() {
        put_length(field, bytes.len(), out);
        out.put_slice(bytes);
    }
}

fn put_length(field: u32, length: usize, out: &mut BytesMut) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn put_number(field: u32, number: u64, out: &mut BytesMut) {
    if number != 0 {
        encode_key(field, WireType::Varint, out);
        encode_varint(number, out);
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::RangeResponse;
    use kuorum_store::mvcc::revision::Revision;
    use proptest::prelude::*;

    use super::*;

    fn key_values() -> impl Strategy<Value = KeyValue> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
        let large = prop_oneof![bytes(), (1usize..200_000).prop_map(|length| vec![7; length].into())];
        (bytes(), large, any::<(i64, i64, i64, i64)>()).prop_map(
            |(key, value, (create_revision, mod_revision, version, lease))| KeyValue {
                key,
                value,
                create_revision,
                mod_revision,
                version,
                lease,
            },
        )
    }

    proptest! {
        #[test]
        fn the_encoding_equals_prosts(
            kvs in prop::collection::vec(key_values(), 0..9),
            more: bool,
            count: i64,
            revision: i64,
        ) {
            let header = ResponseHeader { cluster_id: 1, member_id: u64::MAX, revision, raft_term: 3 };
            let message = RangeResponse { header: Some(header), kvs, more, count };
            let summary = RangeSummary { more, count, revision: Revision(revision) };
            let kvs = EncodedKvs::of(&message.kvs);
            let mut length = KvsLength::default();
            for kv in &message.kvs {
                prop_assert!(length.push(KeyValueRef::of(kv)).is_continue());
            }
            let without_kvs = RangeResponse { kvs: Vec::new(), ..message.clone() };
            prop_assert_eq!(
                (length.keys, length.bytes), (message.kvs.len(), message.encoded_len() - without_kvs.encoded_len())
            );
            let (first, rest, bytes) = RangeEncoder::new(header, kvs, summary).chunks();
            let encoded = [&[first][..], &rest[..]].concat().concat();
            prop_assert_eq!(&encoded, &message.encode_to_vec());
            prop_assert_eq!(bytes, encoded.len());
        }
    }

    #[test]
    fn what_was_read_before_a_restart_is_forgotten() {
        let found =
            |key| KeyValueRef { key, created: Revision(1), modified: Revision(1), version: 1, lease: 0, value: b"v" };
        let mut kvs = EncodedKvs::default();
        assert!((0..1_000).all(|_| kvs.push(found(&[b'k'; 100])).is_continue()));
        kvs.restart();
        assert!(kvs.push(found(b"a")).is_continue());
        assert_eq!(kvs.full.len(), 0);
        assert_eq!(&kvs.last[..], b"\x12\x0c\x0a\x01a\x10\x01\x18\x01\x20\x01\x2a\x01v");
    }
}
