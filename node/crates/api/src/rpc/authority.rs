//! Rewrites the `:authority` header, so that h2 accepts every client that etcd accepts.
//!
//! Go's clientv3 3.5.0 sends `#initially=[127.0.0.1:2379]` as `:authority`. h2 rejects a call whose authority is not a
//! valid host, and has no hook to allow it. Kuorum never uses the authority, so each of its bytes in the HPACK block
//! (RFC 7541) becomes `a`.
//!
//! Both sides keep a dynamic table whose size is counted in decoded bytes. Huffman coding shortens an authority, so the
//! rewritten one is shorter than the client's. h2 therefore still has every entry that the client refers to. Only
//! `[::1]` without a port gets longer, by one byte.

/// The index of `:authority` in HPACK's static table.
const AUTHORITY: u8 = 1;
/// The continuation bit of an HPACK integer, and the Huffman flag of a string.
const HIGH_BIT: u8 = 0x80;
/// Flags of a HEADERS frame.
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The longest string that is parsed, far above h2's limit. It keeps lengths from overflowing.
const STRING_BYTES_MAX: usize = 1 << 24;

/// The parser state in a client's header block, which may span several frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderBlock {
    /// In a block that is left as it is.
    Untouched,
    /// In the priority fields, before the first header field.
    Priority { left: usize },
    /// Before a field.
    Field,
    /// In the continuation bytes of an integer whose value is not needed. A string or the next field follows.
    Number { before_text: bool },
    /// Before a string.
    Text(Text),
    /// In a string's length, which continues at bit `shift`.
    Length { text: Text, bytes: usize, shift: u32 },
    /// In a string.
    Bytes { text: Text, left: usize },
}

/// The role of a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Text {
    /// The name of a field. Its value follows.
    Name,
    Value,
    Authority,
}

impl HeaderBlock {
    /// The initial state for a HEADERS frame with these flags. Padded frames are left alone: no common client sends
    /// them.
    pub(super) fn begin(flags: u8) -> Self {
        match (flags & PADDED, flags & PRIORITY) {
            (0, 0) => Self::Field,
            (0, _) => Self::Priority { left: PRIORITY_BYTES },
            _ => Self::Untouched,
        }
    }

    /// Parses the next bytes of the block, and overwrites those of an authority.
    pub(super) fn rewrite(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let passed = self.step(bytes);
            bytes = &mut bytes[passed..];
        }
    }

    /// Returns how many bytes it consumed, at least one.
    fn step(&mut self, bytes: &mut [u8]) -> usize {
        let byte = &mut bytes[0];
        *self = match *self {
            Self::Untouched => return bytes.len(),
            Self::Priority { left: 1 } => Self::Field,
            Self::Priority { left } => Self::Priority { left: left - 1 },
            Self::Field => field(*byte),
            Self::Number { .. } if *byte & HIGH_BIT != 0 => *self,
            Self::Number { before_text: true } => Self::Text(Text::Value),
            Self::Number { before_text: false } => Self::Field,
            Self::Text(text) => {
                let bytes = usize::from(*byte & !HIGH_BIT);
                if text == Text::Authority {
                    *byte &= !HIGH_BIT;
                }
                match bytes {
                    0x7f => Self::Length { text, bytes, shift: 0 },
                    _ => in_string(text, bytes),
                }
            }
            Self::Length { text, bytes, shift } => {
                let bytes = bytes + (usize::from(*byte & !HIGH_BIT) << shift);
                match (*byte & HIGH_BIT, bytes > STRING_BYTES_MAX || shift > 21) {
                    (_, true) => Self::Untouched,
                    (0, false) => in_string(text, bytes),
                    _ => Self::Length { text, bytes, shift: shift + 7 },
                }
            }
            Self::Bytes { text, left } => {
                let passed = left.min(bytes.len());
                if text == Text::Authority {
                    bytes[..passed].fill(b'a');
                }
                *self = in_string(text, left - passed);
                return passed;
            }
        };
        1
    }
}

/// Parses the first byte of a field (RFC 7541, 6), and returns the next state.
fn field(byte: u8) -> HeaderBlock {
    let (name, longest) = match byte {
        HIGH_BIT.. => return indexed(byte == 0xff),
        0x40.. => (byte & 0x3f, 0x3f),
        // A dynamic table size update.
        0x20.. => return indexed(byte == 0x3f),
        _ => (byte & 0xf, 0xf),
    };
    match name {
        0 => HeaderBlock::Text(Text::Name),
        AUTHORITY => HeaderBlock::Text(Text::Authority),
        _ if name == longest => HeaderBlock::Number { before_text: true },
        _ => HeaderBlock::Text(Text::Value),
    }
}

fn indexed(continues: bool) -> HeaderBlock {
    if continues { HeaderBlock::Number { before_text: false } } else { HeaderBlock::Field }
}

/// The state when `left` bytes of a string remain.
fn in_string(text: Text, left: usize) -> HeaderBlock {
    match (left, text) {
        (0, Text::Name) => HeaderBlock::Text(Text::Value),
        (0, _) => HeaderBlock::Field,
        _ => HeaderBlock::Bytes { text, left },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `block` after it was read in chunks of `step` bytes.
    fn passed(flags: u8, block: &[u8], step: usize) -> Vec<u8> {
        let mut block = block.to_vec();
        let mut state = HeaderBlock::begin(flags);
        block.chunks_mut(step).for_each(|chunk| state.rewrite(chunk));
        block
    }

    /// A header block that contains the encoded `authority` field among others.
    fn block(authority: &[u8]) -> Vec<u8> {
        let long = [&[0x7f, 0x80 | 0x49, 0x01][..], &[b'x'; 127 + 0x49 + 128]].concat();
        [
            // A table size update, then indexed fields.
            &[0x3f, 0xe1, 0x1f, 0x83, 0xff, 0x80, 0x01][..],
            // A path, without indexing.
            b"\x04\x02/A",
            authority,
            // A literal name and value, names with large indexes, and a long value.
            b"\x40\x02te\x08trailers\x7f\x05\x01A\x1f\x05\x01A\x5f",
            &long,
            authority,
        ]
        .concat()
    }

    #[test]
    fn an_authority_is_replaced_by_one_of_its_length_and_nothing_else_is() {
        let long = |byte: u8| [&[0x41, 0xff, 0x03][..], &[byte; 130]].concat();
        let plain = |byte: u8| [&[0x41, 0x7f, 0x03][..], &[byte; 130]].concat();
        let cases: [(Vec<u8>, Vec<u8>); 5] = [
            (b"\x41\x05#a=[]".to_vec(), b"\x41\x05aaaaa".to_vec()),
            // Huffman-coded.
            (b"\x41\x83\xff\xc0\x41".to_vec(), b"\x41\x03aaa".to_vec()),
            // Without indexing, and never indexed.
            (b"\x01\x01#\x11\x01#".to_vec(), b"\x01\x01a\x11\x01a".to_vec()),
            (b"\x41\x00".to_vec(), b"\x41\x00".to_vec()),
            (long(0xff), plain(b'a')),
        ];
        for (sent, expected) in cases {
            let (sent, expected) = (block(&sent), block(&expected));
            for step in [1, 2, 3, 7, sent.len()] {
                assert_eq!(passed(0, &sent, step), expected, "in chunks of {step}");
                let (sent, expected) = ([&[0x41; 5], &sent[..]].concat(), [&[0x41; 5], &expected[..]].concat());
                assert_eq!(passed(PRIORITY, &sent, step), expected, "behind a priority, in chunks of {step}");
            }
        }
    }

    #[test]
    fn padded_or_malformed_blocks_are_left_alone() {
        let padded = b"\x02\x41\x05#a=[]\0\0";
        assert_eq!(passed(PADDED, padded, 3), padded);
        // A length without an end.
        let endless = [&[0x41, 0x7f][..], &[0xff; 40]].concat();
        assert_eq!(passed(0, &endless, 1), endless);
    }
}
