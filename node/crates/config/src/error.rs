//! Configuration errors. They have etcd's message wherever etcd has the same check.

use std::fmt;
use std::iter::once;

use super::usage;

pub(super) type Result<T, E = ConfigError> = std::result::Result<T, E>;

/// A configuration that the server cannot start with. Nothing has been written to disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// A syntax error on the command line. Go's flag package prints the usage and exits with 2.
    Usage(String),
    /// The syntax is valid, but the values are not.
    Refused(String),
}

impl ConfigError {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Refused(_) => 1,
        }
    }

    /// The lines for stderr.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Usage(message) => once(message.as_str()).chain(usage::SHORT.lines()).map(str::to_owned).collect(),
            Self::Refused(message) => vec![format!("kuorum: {message}")],
        }
    }
}

pub(super) fn refused(reason: impl Into<String>) -> ConfigError {
    ConfigError::Refused(reason.into())
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(message) | Self::Refused(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for ConfigError {}
