//! Reads the fields for which the types of `x509-cert` are narrower than Go's parser.
//!
//! Those types refuse dates before 1970, OIDs with large arcs such as `2.25.UUID`, path lengths above 255 and CRLs of
//! version 1. All of these occur in practice, so such fields are decoded one by one with the crate's DER reader.

use time::{Date, Month};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Reader as _, SliceReader, Tag, TagNumber, Tagged as _};

/// The contents of an object identifier. OIDs are only compared, so their arcs may have any size.
pub(super) type Oid = Vec<u8>;

/// Decodes the value at the start of these bytes. Go ignores what follows, too.
pub(super) fn first<'a, T: Decode<'a>>(bytes: &'a [u8]) -> Option<T> {
    SliceReader::new(bytes).ok()?.decode().ok()
}

/// The fields of the SEQUENCE at the start of these bytes.
pub(super) fn sequence(bytes: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    fields(first(bytes)?)
}

/// The fields of a SEQUENCE.
pub(super) fn fields(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    sequence.decode_as().ok()
}

/// The contents of a value, if it has this tag.
pub(super) fn contents(value: AnyRef<'_>, tag: Tag) -> Option<&[u8]> {
    (value.tag() == tag).then(|| value.value())
}

pub(super) fn oid(value: AnyRef<'_>) -> Option<Oid> {
    let contents = contents(value, Tag::ObjectIdentifier)?;
    (*contents.last()? < 0x80).then(|| contents.to_vec())
}

/// The tag `[number] EXPLICIT`.
pub(super) const fn explicit(number: u32) -> Tag {
    Tag::ContextSpecific { constructed: true, number: TagNumber(number) }
}

/// An unsigned big-endian number without its leading zeros.
pub(super) fn trimmed(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// A UTCTime or GeneralizedTime in Unix seconds.
pub(super) fn time(value: AnyRef<'_>) -> Option<i64> {
    let (digits, offset) = match value.value() {
        [digits @ .., b'Z'] => (digits, 0),
        [digits @ .., sign @ (b'+' | b'-'), h1, h2, m1, m2] => {
            let minutes = i64::from(two_digits(&[*h1, *h2])?) * 60 + i64::from(two_digits(&[*m1, *m2])?);
            (digits, if *sign == b'+' { minutes * 60 } else { -minutes * 60 })
        }
        _ => return None,
    };
    let pairs: Vec<u8> = digits.chunks(2).map(two_digits).collect::<Option<_>>()?;
    let (century, rest) = match (value.tag(), pairs.len()) {
        // The seconds of a UTCTime are optional.
        (Tag::UtcTime, 5 | 6) => (if pairs[0] >= 50 { 19 } else { 20 }, &pairs[..]),
        (Tag::GeneralizedTime, 7) => (i32::from(pairs[0]), &pairs[1..]),
        _ => return None,
    };
    let date = Date::from_calendar_date(century * 100 + i32::from(rest[0]), Month::try_from(rest[1]).ok()?, rest[2]);
    let date_time = date.ok()?.with_hms(rest[3], rest[4], rest.get(5).copied().unwrap_or(0)).ok()?;
    Some(date_time.assume_utc().unix_timestamp() - offset)
}

fn two_digits(digits: &[u8]) -> Option<u8> {
    match digits {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some((tens - b'0') * 10 + (ones - b'0')),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_in_every_form_that_go_reads() {
        let read = |tag, text: &str| time(AnyRef::new(tag, text.as_bytes()).unwrap());
        assert_eq!(read(Tag::UtcTime, "700101000001Z"), Some(1));
        assert_eq!(read(Tag::UtcTime, "6912312359Z"), Some(-60));
        assert_eq!(read(Tag::UtcTime, "700101010000+0100"), Some(0));
        assert_eq!(read(Tag::GeneralizedTime, "00010101000000Z"), Some(-62_135_596_800));
        assert_eq!(read(Tag::GeneralizedTime, "99991231235959Z"), Some(253_402_300_799));
        for bad in ["", "Z", "700101000001", "701301000000Z", "70010100000Z", "19700101000000Z"] {
            assert_eq!(read(Tag::UtcTime, bad), None, "{bad}");
        }
    }
}
