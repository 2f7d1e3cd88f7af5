//! Replaces the name by which a client calls its server, so that HTTP/2's library takes every client that etcd takes.
//!
//! Go's clientv3 3.5.0 sends `#initially=[127.0.0.1:2379]` as `:authority`. h2 refuses every call whose authority is no host,
//! before anybody can say otherwise. Nothing here asks for the authority, so each of its bytes in the header block (RFC 7541)
//! becomes a letter.
//!
//! Both sides remember headers in a table, whose size is counted in letters. Huffman's code makes names shorter. So h2 counts
//! fewer letters than the client, and still knows each header that the client refers to. Only `[::1]` without a port gets longer,
//! by one letter.

/// The place of `:authority` in HPACK's static table.
const AUTHORITY: u8 = 1;
/// A part of HPACK's numbers and texts that says "more bytes follow" or "in Huffman's code".
const HIGH_BIT: u8 = 0x80;
/// Flags of a HEADERS frame.
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The longest text that is looked at, far above what h2 takes. It keeps the lengths from overflowing.
const TEXT_BYTES_MAX: usize = 1 << 24;

/// Where the next byte of a client's header block stands. A block may go on in further frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderBlock {
    /// In a block that is left as it is.
    Untouched,
    /// Before the first field.
    Priority { left: usize },
    /// Before a field.
    Field,
    /// In the rest of a number that does not matter. Behind it comes a text, or the next field.
    Number { before_text: bool },
    /// Before a text.
    Text(Text),
    /// In the length of a text, which goes on at this bit.
    Length { text: Text, bytes: usize, shift: u32 },
    /// In a text.
    Bytes { text: Text, left: usize },
}

/// The meaning of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Text {
    /// The name of a field. Its value follows.
    Name,
    Value,
    Authority,
}

impl HeaderBlock {
    /// Begins with the payload of a HEADERS frame that has these flags. No usual client pads its headers.
    pub(super) fn begin(flags: u8) -> HeaderBlock {
        match (flags & PADDED, flags & PRIORITY) {
            (0, 0) => HeaderBlock::Field,
            (0, _) => HeaderBlock::Priority { left: PRIORITY_BYTES },
            _ => HeaderBlock::Untouched,
        }
    }

    /// Replaces what `bytes`, the next of the block, have of an authority.
    pub(super) fn pass(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let passed = self.step(bytes);
            bytes = &mut bytes[passed..];
        }
    }

    /// Returns how many of `bytes` are passed, which is at least one.
    fn step(&mut self, bytes: &mut [u8]) -> usize {
        let byte = &mut bytes[0];
        *self = match *self {
            HeaderBlock::Untouched => return bytes.len(),
            HeaderBlock::Priority { left: 1 } => HeaderBlock::Field,
            HeaderBlock::Priority { left } => HeaderBlock::Priority { left: left - 1 },
            HeaderBlock::Field => field(*byte),
            HeaderBlock::Number { .. } if *byte & HIGH_BIT != 0 => *self,
            HeaderBlock::Number { before_text: true } => HeaderBlock::Text(Text::Value),
            HeaderBlock::Number { before_text: false } => HeaderBlock::Field,
            HeaderBlock::Text(text) => {
                let bytes = usize::from(*byte & !HIGH_BIT);
                if text == Text::Authority {
                    *byte &= !HIGH_BIT;
                }
                match bytes {
                    0x7f => HeaderBlock::Length { text, bytes, shift: 0 },
                    _ => within(text, bytes),
                }
            }
            HeaderBlock::Length { text, bytes, shift } => {
                let bytes = bytes + (usize::from(*byte & !HIGH_BIT) << shift);
                match (*byte & HIGH_BIT, bytes > TEXT_BYTES_MAX || shift > 21) {
                    (_, true) => HeaderBlock::Untouched,
                    (0, false) => within(text, bytes),
                    _ => HeaderBlock::Length { text, bytes, shift: shift + 7 },
                }
            }
            HeaderBlock::Bytes { text, left } => {
                let passed = left.min(bytes.len());
                if text == Text::Authority {
                    bytes[..passed].fill(b'a');
                }
                *self = within(text, left - passed);
                return passed;
            }
        };
        1
    }
}

/// Reads the first byte of a field (RFC 7541, 6). Returns where the next one stands.
fn field(byte: u8) -> HeaderBlock {
    let (name, longest) = match byte {
        HIGH_BIT.. => return indexed(byte == 0xff),
        0x40.. => (byte & 0x3f, 0x3f),
        // The size of the table.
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

fn indexed(goes_on: bool) -> HeaderBlock {
    if goes_on { HeaderBlock::Number { before_text: false } } else { HeaderBlock::Field }
}

/// Where the next byte stands when so many of a text are left.
fn within(text: Text, left: usize) -> HeaderBlock {
    match (left, text) {
        (0, Text::Name) => HeaderBlock::Text(Text::Value),
        (0, _) => HeaderBlock::Field,
        _ => HeaderBlock::Bytes { text, left },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `block` after it was read in pieces of `step` bytes.
    fn passed(flags: u8, block: &[u8], step: usize) -> Vec<u8> {
        let mut block = block.to_vec();
        let mut place = HeaderBlock::begin(flags);
        block.chunks_mut(step).for_each(|piece| place.pass(piece));
        block
    }

    /// Fields around an authority, which `value` with its length says.
    fn block(authority: &[u8]) -> Vec<u8> {
        let long = [&[0x7f, 0x80 | 0x49, 0x01][..], &[b'x'; 127 + 0x49 + 128]].concat();
        [
            // The size of the table, then what stands in it.
            &[0x3f, 0xe1, 0x1f, 0x83, 0xff, 0x80, 0x01][..],
            // A path, not to be remembered.
            b"\x04\x02/A",
            authority,
            // A name and a value, a name of the table far behind, and a value that is long.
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
            // In Huffman's code.
            (b"\x41\x83\xff\xc0\x41".to_vec(), b"\x41\x03aaa".to_vec()),
            // Not to be remembered, or never.
            (b"\x01\x01#\x11\x01#".to_vec(), b"\x01\x01a\x11\x01a".to_vec()),
            (b"\x41\x00".to_vec(), b"\x41\x00".to_vec()),
            (long(0xff), plain(b'a')),
        ];
        for (sent, expected) in cases {
            let (sent, expected) = (block(&sent), block(&expected));
            for step in [1, 2, 3, 7, sent.len()] {
                assert_eq!(passed(0, &sent, step), expected, "in pieces of {step}");
                let (sent, expected) = ([&[0x41; 5], &sent[..]].concat(), [&[0x41; 5], &expected[..]].concat());
                assert_eq!(passed(PRIORITY, &sent, step), expected, "behind a priority, in pieces of {step}");
            }
        }
    }

    #[test]
    fn nonsense_is_passed_over() {
        let padded = b"\x02\x41\x05#a=[]\0\0";
        assert_eq!(passed(PADDED, padded, 3), padded);
        // A length without an end.
        let endless = [&[0x41, 0x7f][..], &[0xff; 40]].concat();
        assert_eq!(passed(0, &endless, 1), endless);
    }
}
