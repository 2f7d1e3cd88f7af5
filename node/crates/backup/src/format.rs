//! The parts of an object's format, which is the only free text that a target stores with an object.
//!
//! A format is a name, and then parts that each have a `+`, a letter and a value: `etcd-snapshot+h5f0c+k6e01.age`.

use std::collections::BTreeSet;

use kuorum_config::age::Recipient;

use crate::target::{ENCRYPTED_SUFFIX, ListedObject};

/// The hexadecimal digits of a SHA-256 that a format has.
const HASH_DIGITS: usize = 32;

/// The recipients that an object is encrypted for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Keys {
    Plain,
    /// Their digest. Older builds record none.
    Encrypted(Option<u32>),
}

impl Keys {
    pub(crate) fn of_recipients(recipients: &[Recipient]) -> Self {
        let sorted: BTreeSet<&str> = recipients.iter().map(Recipient::as_str).collect();
        let digest = |digest, recipient: &&str| crc32c::crc32c_append(digest, recipient.as_bytes());
        if sorted.is_empty() { Self::Plain } else { Self::Encrypted(Some(sorted.iter().fold(0, digest))) }
    }

    pub(crate) fn of(object: &ListedObject) -> Self {
        let digest = || values(&object.meta.format, 'k').find_map(|value| u32::from_str_radix(value, 16).ok());
        if object.is_encrypted() { Self::Encrypted(digest()) } else { Self::Plain }
    }

    pub(crate) fn digest(self) -> Option<u32> {
        if let Self::Encrypted(digest) = self { digest } else { None }
    }

    /// The end of a format.
    pub(crate) fn suffix(self) -> String {
        self.digest().map(|digest| format!("+k{digest:x}{ENCRYPTED_SUFFIX}")).unwrap_or_default()
    }

    /// Whether an object may have been written with these keys.
    pub(crate) fn may_equal(self, of_object: Self) -> bool {
        self == of_object || (self != Self::Plain && of_object == Self::Encrypted(None))
    }

    /// Whether each of these keys may be enough to read an object.
    pub(crate) fn may_open(self, of_object: Self) -> bool {
        of_object == Self::Plain || self.may_equal(of_object)
    }
}

/// The part of a format that has the SHA-256 of a ciphertext. A file name has room for half of that.
pub(crate) fn hash_part(sha256_hex: &str) -> String {
    format!("+d{sha256_hex:.HASH_DIGITS$}")
}

/// The digits that [`hash_part`] has put into a format.
pub(crate) fn hash_in(format: &str) -> Option<&str> {
    values(format, 'd').find(|digits| digits.len() == HASH_DIGITS)
}

/// The values in a format that have this prefix.
pub(crate) fn values(format: &str, prefix: char) -> impl Iterator<Item = &str> {
    let format = format.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(format);
    format.split('+').skip(1).filter_map(move |part| part.strip_prefix(prefix))
}
