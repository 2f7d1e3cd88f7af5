//! prost's varints, at an offset in a page.

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// The most bytes that a `u64` takes.
pub(super) const VARINT_BYTES_MAX: usize = 10;

/// Writes `value` at `*at` and advances `*at` past it.
#[inline]
pub(super) fn write(out: &mut [u8], at: &mut usize, value: u64) {
    let end = out.len();
    let mut rest = &mut out[*at..];
    encode_varint(value, &mut rest);
    *at = end - rest.len();
}

pub(super) fn push(out: &mut Vec<u8>, value: usize) {
    encode_varint(value as u64, out);
}

/// Reads a value at `*at` and advances `*at` past it. `None` when the bytes are truncated or hold more than 64 bits.
#[inline]
pub(super) fn read(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let mut rest = bytes.get(*at..)?;
    let value = decode_varint(&mut rest).ok()?;
    *at = bytes.len() - rest.len();
    Some(value)
}

/// The number of bytes that `value` takes.
#[inline]
pub(super) fn len(value: usize) -> usize {
    encoded_len_varint(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_at_every_length() {
        for shift in 0..64 {
            for value in [1_u64 << shift, (1 << shift) - 1, u64::MAX >> shift] {
                let mut bytes = [0; VARINT_BYTES_MAX];
                let mut end = 0;
                let mut at = 0;
                write(&mut bytes, &mut end, value);
                assert_eq!(read(&bytes[..end], &mut at), Some(value));
                assert_eq!((at, len(usize::try_from(value).unwrap())), (end, end));
                assert_eq!(read(&bytes[..end - 1], &mut 0), None);
            }
        }
    }

    #[test]
    fn more_than_64_bits_are_refused() {
        assert_eq!(read(&[0xff; 11], &mut 0), None);
        let mut bytes = [0xff; 10];
        bytes[9] = 2;
        assert_eq!(read(&bytes, &mut 0), None);
    }
}
