//! Decodes text files as editors save them. Every text file that Kuorum reads goes through here.
//!
//! A byte order mark (BOM) is dropped, UTF-16 becomes UTF-8, and every line ends with LF. Line numbers stay as they
//! were.

use std::io::{self, ErrorKind};
use std::path::Path;

const BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads a text file, or a pipe, for a CLI command. The server reads its files through [`super::named`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

/// Decodes the bytes of a text file.
///
/// # Errors
/// When they are neither UTF-8 nor UTF-16. The message names the line.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    String::from_utf8(normalize(bytes)?)
        .map_err(|error| encoding_error(&error.as_bytes()[..error.utf8_error().valid_up_to()]))
}

/// Like [`decode`], but keeps bytes that are not UTF-8. PEM files may have comments in any encoding.
///
/// # Errors
/// When the file begins as UTF-16 and continues as something else.
pub fn normalize(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let converted;
    let mut rest = match detect_utf16(bytes) {
        Some(unit) => {
            converted = from_utf16(bytes, unit)?;
            converted.as_bytes()
        }
        None => bytes,
    };
    let mut text = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        // Concatenated files have a BOM at the start of a later line.
        while let Some(after) = rest.strip_prefix(BOM) {
            rest = after;
        }
        let end = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(rest.len());
        text.extend_from_slice(&rest[..end]);
        rest = match &rest[end..] {
            [b'\r', b'\r', b'\n', after @ ..] | [b'\r', b'\n', after @ ..] | [_, after @ ..] => after,
            [] => break,
        };
        text.push(b'\n');
    }
    Ok(text)
}

/// The code unit decoder if the file is UTF-16: it has a BOM, or begins with two ASCII characters in UTF-16.
fn detect_utf16(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    // Appended PEM or DER would decode to other characters without an error. Dashes or the OID of a common name reveal
    // it.
    if bytes.windows(5).any(|five| five == b"-----" || five == b"\x06\x03\x55\x04\x03") {
        let message = "it mixes UTF-16 with another encoding: save all parts as UTF-8";
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    let (pairs, odd) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        match character {
            // UTF-32 begins like UTF-16, and then has zeros.
            Ok('\0') | Err(_) => return Err(encoding_error(text.as_bytes())),
            Ok(character) => text.push(character),
        }
    }
    if odd.is_empty() { Ok(text) } else { Err(encoding_error(text.as_bytes())) }
}

fn encoding_error(before: &[u8]) -> io::Error {
    let line = before.split(|byte| *byte == b'\n').count();
    io::Error::new(ErrorKind::InvalidData, format!("line {line} is neither UTF-8 nor UTF-16: save the file as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let clean = "name: Zürich 🦀\n\nkey: value\n";
        for ending in ["\n", "\r\n", "\r", "\r\r\n"] {
            for bom in ["", "\u{feff}"] {
                let text = format!("{bom}{}", clean.replace('\n', ending));
                let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [text.as_bytes(), &little, &big] {
                    assert_eq!(decode(bytes).unwrap(), clean, "{bytes:?}");
                }
            }
        }
        assert_eq!(decode("\u{feff}a\r\n\u{feff}b".as_bytes()).unwrap(), "a\nb");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        let message = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert!(message(b"a\r\nZ\xfcrich\n").starts_with("line 2 "));
        assert!(message(b"\xff\xfea\0\n\0b").starts_with("line 2 "));
        assert!(message(b"\xff\xfe\0\0a\0\0\0").starts_with("line 1 "));
        assert!(message(b"\xff\xfea\0\n\0-----BEGIN X-----\n").starts_with("it mixes UTF-16 with"));
        assert_eq!(normalize(b"Z\xfcrich\r\n").unwrap(), b"Z\xfcrich\n");
    }
}
