//! The parts of an object's format, which is the only free text that a target stores with an object.
//!
//! A format is a name, and then parts that each have a `+`, a letter and a value: `etcd-snapshot+h5f0c+k6e01.age`.

use std::collections::BTreeSet;

use kuorum_config::age::Recipient;

use crate::target::{ENCRYPTED_SUFFIX, ListedObject};

/// The number of hexadecimal digits of a SHA-256 that a format records.
const HASH_DIGITS: usize = 32;

/// The recipients that an object is encrypted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Keys {
    /// The object is not encrypted.
    Plain,
    /// The object is encrypted. This is the digest of its recipients, which older builds do not record.
    Encrypted(Option<u32>),
}

impl Keys {
    /// Returns the keys of a member that encrypts for these recipients. Their order does not matter.
    pub(crate) fn of_recipients(recipients: &[Recipient]) -> Self {
        if recipients.is_empty() {
            return Self::Plain;
        }

        let sorted: BTreeSet<&str> = recipients.iter().map(Recipient::as_str).collect();
        let mut digest = 0;
        for recipient in sorted {
            digest = crc32c::crc32c_append(digest, recipient.as_bytes());
        }
        Self::Encrypted(Some(digest))
    }

    /// Returns the keys that a listed object is encrypted for, according to its format.
    pub(crate) fn of(object: &ListedObject) -> Self {
        if !object.is_encrypted() {
            return Self::Plain;
        }
        let digest = values(&object.meta.format, 'k').find_map(|value| u32::from_str_radix(value, 16).ok());
        Self::Encrypted(digest)
    }

    /// Returns the digest of the recipients, or `None` if there are none or they are unknown.
    pub(crate) fn digest(self) -> Option<u32> {
        if let Self::Encrypted(digest) = self { digest } else { None }
    }

    /// Returns the text that ends the format of an object with these keys. It is empty without encryption.
    pub(crate) fn suffix(self) -> String {
        match self.digest() {
            Some(digest) => format!("+k{digest:x}{ENCRYPTED_SUFFIX}"),
            None => String::new(),
        }
    }

    /// Returns true if an object may have been written with these keys. Unknown recipients may be any.
    pub(crate) fn may_equal(self, of_object: Self) -> bool {
        self == of_object || (self != Self::Plain && of_object == Self::Encrypted(None))
    }

    /// Returns true if each of these keys may be enough to read an object.
    pub(crate) fn may_open(self, of_object: Self) -> bool {
        of_object == Self::Plain || self.may_equal(of_object)
    }
}

/// Returns the part of a format that records the SHA-256 of a ciphertext. Only half of it fits into a file name.
pub(crate) fn hash_part(sha256_hex: &str) -> String {
    format!("+d{sha256_hex:.HASH_DIGITS$}")
}

/// Returns the digits that [`hash_part`] has put into a format, or `None` if it has none.
pub(crate) fn hash_in(format: &str) -> Option<&str> {
    values(format, 'd').find(|digits| digits.len() == HASH_DIGITS)
}

/// Returns the values of those parts of a format that begin with the letter `prefix`.
pub(crate) fn values(format: &str, prefix: char) -> impl Iterator<Item = &str> {
    let format = format.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(format);
    format.split('+').skip(1).filter_map(move |part| part.strip_prefix(prefix))
}

/// Returns the first value in a format that has this prefix, if that is a hexadecimal number.
pub(crate) fn first_number(format: &str, prefix: char) -> Option<u64> {
    let digits = values(format, prefix).next()?;
    u64::from_str_radix(digits, 16).ok()
}
