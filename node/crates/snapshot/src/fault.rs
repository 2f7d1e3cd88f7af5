//! The result of a check of backups that has not found them intact.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use crate::encryption;

/// The kinds of faults, the most serious last. The names are part of the JSON of `kuorum backup verify`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// The check itself has failed, which says nothing about the backup.
    CouldNotCheck,
    /// The backup is encrypted, and may be intact.
    KeyMissing,
    /// The backup is lost, or its content is wrong.
    Corrupt,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub kind: FaultKind,
    pub text: String,
}

impl FaultKind {
    /// Classifies an error from reading, decrypting or decoding a backup.
    pub fn of_read(error: &io::Error) -> Self {
        if encryption::is_key_missing(error) {
            return Self::KeyMissing;
        }
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Corrupt,
            _ => Self::CouldNotCheck,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CouldNotCheck => "could not check",
            Self::KeyMissing => "key missing",
            Self::Corrupt => "corrupt",
        })
    }
}

impl Fault {
    pub fn could_not_check(cause: impl ToString) -> Self {
        Self { kind: FaultKind::CouldNotCheck, text: cause.to_string() }
    }

    pub fn corrupt(cause: impl ToString) -> Self {
        Self { kind: FaultKind::Corrupt, text: cause.to_string() }
    }

    /// Returns the fault for an error from reading a backup. [`FaultKind::of_read`] classifies it.
    pub fn of_read(error: &io::Error) -> Self {
        Self { kind: FaultKind::of_read(error), text: error.to_string() }
    }

    /// Puts the id of the backup in front of the text.
    pub fn in_backup(self, id: &str) -> Self {
        Self { text: format!("backup {id}: {}", self.text), ..self }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&kuorum_base::files::pinned::with_names(&self.text))
    }
}
