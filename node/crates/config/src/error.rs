//! Configuration errors. They have etcd's message wherever etcd has the same check.

use std::fmt;

use super::usage;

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
            Self::Usage(message) => {
                let usage = usage::short();
                std::iter::once(message.clone()).chain(usage.lines().map(str::to_owned)).collect()
            }
            Self::Refused(message) => vec![format!("kuorum: {message}")],
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(message) | Self::Refused(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for ConfigError {}
