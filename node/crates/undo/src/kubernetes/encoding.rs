//! The forms in which the API server stores an object: protobuf, JSON or CBOR, each plain or compressed.
//!
//! ```text
//! compressed   "\0k8s", the algorithm u8, the CRC-32C of all other bytes u32, the plain length as a varint, DEFLATE
//! ```

use std::borrow::Cow;
use std::io::Read as _;

use ciborium::Value as Cbor;
use flate2::bufread::DeflateDecoder;
use serde_json::{Map, Value as Json};

/// The beginning of a compressed value.
const COMPRESSED: &[u8] = b"\0k8s";
/// The beginning of a value that is compressed with DEFLATE, the only algorithm that is known.
const DEFLATED: &[u8] = b"\0k8s\x01";
/// The tag of self-described CBOR.
const CBOR: &[u8] = b"\xd9\xd9\xf7";
/// The API server takes requests of up to 3 MiB.
const PLAIN_BYTES_MAX: usize = 8 << 20;
/// The schema of a CRD takes two levels for each level of its objects.
const CBOR_DEPTH_MAX: usize = 128;

/// Returns whether a value claims to be compressed or CBOR.
pub(super) fn is_packed(value: &[u8]) -> bool {
    value.starts_with(COMPRESSED) || value.starts_with(CBOR)
}

/// Decompresses a value, and turns CBOR into JSON. `None` if it is corrupt, too large, or of an unknown algorithm.
pub(super) fn unpack(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let plain = if value.starts_with(COMPRESSED) { Cow::Owned(inflate(value)?) } else { Cow::Borrowed(value) };
    if !plain.starts_with(CBOR) {
        return Some(plain);
    }

    let object = ciborium::de::from_reader_with_recursion_limit(&plain[..], CBOR_DEPTH_MAX).ok()?;
    let json = serde_json::to_vec(&json_of(object)?).ok()?;
    Some(Cow::Owned(json))
}

/// Decompresses a value. Returns `None` if its algorithm, checksum or length is wrong, or if it is too large.
fn inflate(frame: &[u8]) -> Option<Vec<u8>> {
    let (checksum, mut body) = frame.strip_prefix(DEFLATED)?.split_first_chunk()?;
    if crc32c::crc32c_append(crc32c::crc32c(DEFLATED), body) != u32::from_le_bytes(*checksum) {
        return None;
    }

    let length = prost::decode_length_delimiter(&mut body).ok()?;
    if length > PLAIN_BYTES_MAX {
        return None;
    }

    // One more byte is allowed, so that a stream that is too long fails the check of the length.
    let mut plain = Vec::new();
    DeflateDecoder::new(body).take(length as u64 + 1).read_to_end(&mut plain).ok()?;
    (plain.len() == length).then_some(plain)
}

/// Converts CBOR to JSON. Returns `None` if JSON can't express the item.
fn json_of(item: Cbor) -> Option<Json> {
    Some(match item {
        Cbor::Null => Json::Null,
        Cbor::Bool(truth) => truth.into(),
        Cbor::Integer(number) => i64::try_from(number).ok()?.into(),
        Cbor::Float(number) => number.into(),
        Cbor::Text(text) => text.into(),
        // Kubernetes writes its strings, and the names of fields, as byte strings.
        Cbor::Bytes(bytes) => String::from_utf8_lossy(&bytes).into(),
        Cbor::Tag(_, tagged) => json_of(*tagged)?,
        Cbor::Array(items) => items.into_iter().map(json_of).collect::<Option<_>>()?,
        Cbor::Map(pairs) => {
            let mut fields = Map::new();
            for (name, value) in pairs {
                let Json::String(name) = json_of(name)? else { return None };
                fields.insert(name, json_of(value)?);
            }
            fields.into()
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::DeflateEncoder;

    use super::*;

    /// It has byte strings for texts, and a float of 16 bits.
    const OBJECT: &[u8] = b"\xd9\xd9\xf7\xa2\x44kind\x43Pod\x44spec\x84\xf9\x38\x00\x20\xf5\xf6";
    const AS_JSON: &[u8] = br#"{"kind":"Pod","spec":[0.5,-1,true,null]}"#;

    fn frame(head: &[u8], length: usize, plain: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        prost::encode_length_delimiter(length, &mut body).unwrap();
        DeflateEncoder::new(plain, Compression::fast()).read_to_end(&mut body).unwrap();
        let checksum = crc32c::crc32c(&[head, &body].concat());
        [head, &checksum.to_le_bytes(), &body].concat()
    }

    #[test]
    fn each_form_is_read_whole_or_not_at_all() {
        let [cbor, json] = [OBJECT, AS_JSON].map(|plain| frame(DEFLATED, plain.len(), plain));
        for value in [OBJECT, &cbor, &json] {
            assert_eq!(unpack(value).unwrap(), AS_JSON);
            assert!((COMPRESSED.len()..value.len()).all(|length| unpack(&value[..length]).is_none()));
        }
    }

    #[test]
    fn lies_and_excesses_are_refused() {
        let large = vec![b' '; PLAIN_BYTES_MAX + 1];
        let refused = [
            frame(b"\0k8s\x02", 2, b"{}"),
            frame(DEFLATED, 1, b"{}"),
            frame(DEFLATED, 3, b"{}"),
            frame(DEFLATED, large.len(), &large),
            [CBOR, &[0x81; 10_000], &[0]].concat(),
            [CBOR, b"\x9b\x7f\xff\xff\xff\xff\xff\xff\xff"].concat(),
        ];
        for (number, value) in refused.iter().enumerate() {
            assert!(is_packed(value) && unpack(value).is_none(), "{number}");
        }
    }
}
