//! Validates the age recipients of `--backup-recipients`. The crate `kuorum-backup` does the encryption.

use age_core::primitives::bech32_decode;
use curve25519_dalek::montgomery::MontgomeryPoint;

/// The length of a recipient: `age1`, 32 bytes in Bech32, and a checksum.
const RECIPIENT_CHARS: usize = 62;

/// A valid X25519 public key of age, as lower-case text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recipient([u8; RECIPIENT_CHARS]);

impl Recipient {
    /// Parses a recipient. The error never quotes the text, which may be a secret key given by mistake.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const INVALID: &str = "not an age public key: one begins with age1, and age-keygen prints it";
        let check_prefix = |prefix: &str| match prefix.to_ascii_lowercase().as_str() {
            "age" => Ok(()),
            "age-secret-key-" => Err("this is a secret key: members need only the public one, which begins with age1"),
            _ => Err(INVALID),
        };
        let key: Vec<u8> =
            bech32_decode(text, |_| INVALID, |hrp| check_prefix(hrp.as_str()), |_, key| Ok(key.collect()))?;
        let point = MontgomeryPoint(key.try_into().map_err(|_| "an age public key has 32 bytes")?);
        // A point of low order gives the all-zero shared secret, which anyone knows. The crate `age` panics on it.
        if point.mul_clamped([1; 32]).0 == [0; 32] {
            return Err("this public key has no secret key and protects nothing: make one with age-keygen");
        }
        text.to_ascii_lowercase().into_bytes().try_into().map(Recipient).map_err(|_| INVALID)
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("Bech32 is ASCII")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLIC_KEY: &str = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5";
    const SECRET_KEY: &str = "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW";

    #[test]
    fn recipients_are_parsed_in_either_case_and_errors_quote_no_key() {
        for text in [PUBLIC_KEY, &PUBLIC_KEY.to_uppercase()] {
            assert_eq!(Recipient::parse(text).unwrap().as_str(), PUBLIC_KEY);
        }
        assert!(Recipient::parse(SECRET_KEY).unwrap_err().starts_with("this is a secret key"));
        for wrong in ["", "age1", "ssh-ed25519 AAAA", &PUBLIC_KEY[1..], &PUBLIC_KEY.replace('q', "p")] {
            assert!(Recipient::parse(wrong).unwrap_err().starts_with("not an age public key"), "{wrong:?}");
        }
        let zero = "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z";
        assert!(Recipient::parse(zero).unwrap_err().contains("protects nothing"));
    }
}
