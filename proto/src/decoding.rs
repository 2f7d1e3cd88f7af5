//! Decodes what clients send as Go's protobuf does, which etcd uses: a known field of another wire type than the interface
//! gives it is passed over, like a field that nobody knows. prost refuses the whole message.
//!
//! prost decodes first. Only if it refuses are the bytes looked at field by field. Each field that does not fit gets a number
//! that nobody knows, and prost decodes again.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{DecodeError, Message, Name};

/// A field of a message: its number, the wire types that it may have (a bit for each), whether it is repeated, and its
/// message, if it is one.
struct Field(u32, u8, bool, Option<usize>);

include!("generated/fields.rs");

/// Messages in each other that are looked at. Transactions have a bound of their own, well below that.
const DEPTH_MAX: usize = 4_096;
/// The greatest number of a field whose key is one byte.
const SHORT_NUMBER_MAX: u32 = 15;

/// Decodes a message. Its byte fields are slices of `bytes`, unless these had to be mended.
///
/// # Errors
/// When the bytes are no protobuf, or a text is no UTF-8.
pub fn decode<M: Message + Default + Name>(bytes: Bytes) -> Result<M, DecodeError> {
    M::decode(bytes.clone()).or_else(|error| M::decode(mended::<M>(&bytes).ok_or(error)?))
}

/// The bytes of a message in which no known field has a wire type that does not fit. `None` when all fit already, or when the
/// bytes are no protobuf.
#[must_use]
pub fn mended<M: Name>(bytes: &[u8]) -> Option<Bytes> {
    let message = index_of::<M>()?;
    let mut mended = bytes.to_vec();
    mend(message, &mut mended, DEPTH_MAX)?;
    (mended != bytes).then(|| mended.into())
}

/// An upper bound on the elements of all lists in a message, at any depth. Counting stops above `count_max`. Only lists
/// make a decoded message much larger than its bytes.
#[must_use]
pub fn list_elements<M: Name>(bytes: &[u8], count_max: usize) -> usize {
    let Some(message) = index_of::<M>() else { return 0 };
    // prost may decode much of a malformed message before it fails.
    count_elements(message, bytes, count_max, DEPTH_MAX).unwrap_or(bytes.len())
}

fn index_of<M: Name>() -> Option<usize> {
    let name = M::full_name();
    MESSAGES.binary_search_by_key(&name.as_str(), |(name, _)| name).ok()
}

/// `None` when the bytes are no protobuf.
fn count_elements(message: usize, mut rest: &[u8], count_max: usize, depth: usize) -> Option<usize> {
    let depth = depth.checked_sub(1)?;
    let (_, fields) = MESSAGES[message];
    let mut count = 0;
    while !rest.is_empty() && count <= count_max {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value = rest;
        let length = pass_value(&mut rest, number, wire_type, depth)?;
        let field = fields.iter().find(|Field(known, ..)| *known == number);
        let Some(Field(_, wire_types, is_repeated, inner)) = field else { continue };
        if *is_repeated {
            let may_be_packed = *wire_types != 1 << WireType::LengthDelimited as u8;
            count += if may_be_packed { length.max(1) } else { 1 };
        }
        if let (Some(inner), WireType::LengthDelimited) = (inner, wire_type) {
            let end = value.len() - rest.len();
            count += count_elements(*inner, &value[end - length..end], count_max.saturating_sub(count), depth)?;
        }
    }
    Some(count)
}

/// Gives the fields that do not fit another number, here and in the messages within. `None` when the bytes are no protobuf.
fn mend(message: usize, bytes: &mut [u8], depth: usize) -> Option<()> {
    let depth = depth.checked_sub(1)?;
    let (_, fields) = MESSAGES[message];
    let unknown = (1..=SHORT_NUMBER_MAX).rev().find(|number| fields.iter().all(|Field(known, ..)| known != number))?;
    let mut at = 0;
    while at < bytes.len() {
        let mut rest = &bytes[at..];
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let key = at..bytes.len() - rest.len();
        let length = pass_value(&mut rest, number, wire_type, depth)?;
        let end = bytes.len() - rest.len();
        match fields.iter().find(|Field(known, ..)| *known == number) {
            Some(Field(_, wire_types, ..)) if (wire_types >> wire_type as u8) & 1 == 0 => {
                renumber(bytes, key.clone(), unknown);
                if wire_type == WireType::StartGroup {
                    renumber(bytes, key.end + length..end, unknown);
                }
            }
            Some(Field(.., Some(inner))) => mend(*inner, &mut bytes[end - length..end], depth)?,
            Some(Field(.., None)) | None => {}
        }
        at = end;
    }
    Some(())
}

/// Passes over the value behind a key. Returns the length of what a message within would be.
fn pass_value(rest: &mut &[u8], number: u32, wire_type: WireType, depth: usize) -> Option<usize> {
    let length = match wire_type {
        WireType::Varint => {
            decode_varint(rest).ok()?;
            0
        }
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
        WireType::StartGroup => return pass_group(rest, number, depth.checked_sub(1)?),
        WireType::EndGroup => return None,
    };
    *rest = rest.get(length..)?;
    Some(length)
}

/// Passes over the fields of a group and the key that ends it. Returns the length of the fields.
fn pass_group(rest: &mut &[u8], number: u32, depth: usize) -> Option<usize> {
    let bytes = rest.len();
    loop {
        let length = bytes - rest.len();
        match decode_key(rest).ok()? {
            (end, WireType::EndGroup) => return (end == number).then_some(length),
            (inner, wire_type) => pass_value(rest, inner, wire_type, depth)?,
        };
    }
}

/// Writes another number into the key of a field, in as many bytes.
fn renumber(bytes: &mut [u8], key: Range<usize>, number: u32) {
    let key = &mut bytes[key];
    let wire_type = u32::from(key[0] & 0x7);
    let mut left = number << 3 | wire_type;
    let last = key.len() - 1;
    for (place, byte) in key.iter_mut().enumerate() {
        // A varint may have more bytes than it needs: all but the last have their highest bit set.
        *byte = (left & 0x7f) as u8 | if place < last { 0x80 } else { 0 };
        left >>= 7;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::{
        PutRequest, RangeRequest, RequestOp, TxnRequest, WatchRequest, request_op, watch_request,
    };

    #[test]
    fn the_elements_of_lists_are_counted_at_any_depth() {
        let of = |request, count| TxnRequest { success: vec![RequestOp { request }; count], ..TxnRequest::default() };
        let gets = of(Some(request_op::Request::RequestRange(RangeRequest::default())), 30);
        let nested = of(Some(request_op::Request::RequestTxn(gets)), 20).encode_to_vec();
        assert_eq!(list_elements::<TxnRequest>(&nested, usize::MAX), 620);
        assert_eq!(list_elements::<TxnRequest>(&nested, 8), 9);
        assert!(list_elements::<TxnRequest>(&nested[..nested.len() - 1], usize::MAX) >= 620);
        assert_eq!(list_elements::<PutRequest>(&b"\x0a\x01k".repeat(100), usize::MAX), 0);
        // Three packed filters.
        assert_eq!(list_elements::<WatchRequest>(b"\x0a\x05\x2a\x03\0\0\0", usize::MAX), 3);
    }

    /// A put of "v" at "k" with lease 3, and something in it that does not fit.
    fn put_with(misfit: &[u8]) -> Vec<u8> {
        [b"\x0a\x01k", misfit, b"\x12\x01v\x18\x03"].concat()
    }

    #[test]
    fn a_known_field_of_another_wire_type_is_passed_over() {
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 3, ..PutRequest::default() };
        let misfits: [&[u8]; 8] = [
            b"",
            b"\x08\x05",                         // key as a varint
            b"\x15abcd",                         // value as 32 bits
            b"\x19abcdefgh",                     // lease as 64 bits
            b"\x22\x01x",                        // prev_kv as bytes
            b"\x0b\x08\x01\x0c",                 // key as a group, with a field in it
            b"\x88\x80\x00\x05",                 // key as a varint, its own key longer than it need be
            b"\x9b\x01\x08\x01\x9c\x01\x08\x05", // a group that nobody knows, and key as a varint
        ];
        for misfit in misfits {
            assert_eq!(decode(put_with(misfit).into()), Ok(put.clone()), "{misfit:x?}");
        }
        for broken in [&b"\x0a\x05k"[..], b"\x0b\x08\x01", b"\x0c", b"\x0e", b"\x08\x05\x0a\xff"] {
            assert!(decode::<PutRequest>(broken.to_vec().into()).is_err(), "{broken:x?}");
        }
    }

    #[test]
    fn messages_within_are_mended_too() {
        // watch: a create request with a text for the revision that it starts at.
        let watch = b"\x0a\x07\x0a\x01k\x1a\x02no".to_vec();
        let Some(watch_request::RequestUnion::CreateRequest(create)) =
            decode::<WatchRequest>(watch.into()).unwrap().request_union
        else {
            panic!("another request")
        };
        assert_eq!((&create.key[..], create.start_revision), (&b"k"[..], 0));
        // txn: success, a range whose key is a number.
        let txn = b"\x12\x07\x0a\x05\x08\x01\x12\x01z".to_vec();
        let range = RangeRequest { range_end: "z".into(), ..RangeRequest::default() };
        let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(range)) }];
        assert_eq!(decode(txn.into()), Ok(TxnRequest { success, ..TxnRequest::default() }));
    }

    #[test]
    fn no_bytes_make_it_panic() {
        let whole = put_with(b"\x0b\x08\x01\x0c\x08\x05");
        for at in 0..whole.len() {
            for byte in 0..=u8::MAX {
                let mut bytes = whole.clone();
                bytes[at] = byte;
                drop(decode::<PutRequest>(bytes.clone().into()));
                drop(decode::<TxnRequest>(bytes[at..].to_vec().into()));
            }
        }
    }
}
