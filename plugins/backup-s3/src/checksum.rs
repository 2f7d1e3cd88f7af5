//! CRC-32C, with which the server detects parts that were corrupted in transit.

/// The Castagnoli polynomial, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const TABLE: [u32; 256] = table();
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

const fn table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        #[expect(clippy::cast_possible_truncation, reason = "it counts bytes")]
        let mut sum = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            sum = if sum & 1 == 1 { sum >> 1 ^ POLYNOMIAL } else { sum >> 1 };
            bit += 1;
        }
        table[byte] = sum;
        byte += 1;
    }
    table
}

/// The checksum in header format: four bytes in base64.
pub(crate) fn crc32c(bytes: &[u8]) -> String {
    let add = |sum: u32, byte: &u8| sum >> 8 ^ TABLE[usize::from(sum.to_le_bytes()[0] ^ byte)];
    let [a, b, c, d] = (!bytes.iter().fold(u32::MAX, add)).to_be_bytes();
    let letter = |bits: u32| char::from(LETTERS[bits as usize & 63]);
    let group = |bytes: [u8; 3]| {
        let bits = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
        [letter(bits >> 18), letter(bits >> 12), letter(bits >> 6), letter(bits)]
    };
    let mut text = String::from_iter(group([a, b, c]));
    text.extend(&group([d, 0, 0])[..2]);
    text + "=="
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_is_that_of_the_standard() {
        assert_eq!(crc32c(b"123456789"), "4waSgw==");
        assert_eq!(crc32c(b""), "AAAAAA==");
    }
}
