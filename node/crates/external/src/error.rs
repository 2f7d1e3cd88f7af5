//! The errors of URLs, credentials and grants.
//!
//! Each is displayed as one line that includes its cause. So `Error::source` does not return that cause again.

use std::error::Error;
use std::path::PathBuf;
use std::{fmt, io};

/// The reason why the URL of a server is refused. No variant holds a user, path or query, since those may be secrets.
#[derive(Debug, PartialEq, Eq)]
pub enum UrlError {
    Scheme,
    HasUser,
    HasQuery,
    Port,
    Host,
    Path,
    /// The URL of a single request has an invalid path or query.
    RequestTarget {
        origin: String,
    },
}

/// The reason why the credentials or settings for a server can't be used.
#[derive(Debug)]
pub enum ConfigError {
    /// A setting is missing or wrong. The message is only shown.
    Invalid(String),
    Url(UrlError),
    Io(io::Error),
    CaFile(Box<dyn Error + Send + Sync>),
    /// Another error, with the file, entry or setting in which it was found.
    Within {
        subject: String,
        source: Box<Self>,
    },
}

/// The reason why this member can't provide a granted server or directory. `name` is the name of the grant.
#[derive(Debug)]
pub enum GrantError {
    Server {
        name: String,
        source: ConfigError,
    },
    /// `--plugin-dirs` does not name the directory.
    UnknownDirectory {
        name: String,
        directory: String,
    },
    OpenDirectory {
        name: String,
        path: PathBuf,
        source: io::Error,
    },
}

impl fmt::Display for UrlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ADVICE: &str = "write it as https://host:port/path";
        match self {
            Self::Scheme => f.write_str("the URL is not valid: use one that begins with https:// or http://"),
            Self::HasUser => {
                f.write_str("the URL must not contain a user or password: put them into the credentials file")
            }
            Self::HasQuery => f.write_str(
                "the URL must not contain a query: a SAS token goes into the credentials file, and so does a \
                 webhook's secret, as secret_path, or another secret parameter, as query",
            ),
            Self::Port => write!(f, "the URL's port is not valid: {ADVICE}"),
            Self::Host => write!(f, "the URL's host is not valid: {ADVICE}"),
            Self::Path => write!(f, "the URL's path is not valid: {ADVICE}"),
            Self::RequestTarget { origin } => write!(f, "the path or query at {origin} is not valid"),
        }
    }
}

impl Error for UrlError {}

impl ConfigError {
    /// Adds the file, entry or setting in which this error was found.
    pub(crate) fn within(self, subject: impl Into<String>) -> Self {
        Self::Within { subject: subject.into(), source: Box::new(self) }
    }
}

impl From<UrlError> for ConfigError {
    fn from(error: UrlError) -> Self {
        Self::Url(error)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(message) => f.write_str(message),
            Self::Url(source) => write!(f, "{source}"),
            Self::Io(source) => write!(f, "{source}"),
            Self::CaFile(source) => write!(f, "the CA file {source}"),
            Self::Within { subject, source } => write!(f, "{subject}: {source}"),
        }
    }
}

impl Error for ConfigError {}

impl fmt::Display for GrantError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { name, source } => {
                write!(f, "the server {name:?} can't be reached from this member: {source}")
            }
            Self::UnknownDirectory { name, directory } => write!(
                f,
                "the directory {name:?} can't be used on this member: it has no directory {directory:?}; name it with \
                 --plugin-dirs {directory}=PATH"
            ),
            Self::OpenDirectory { name, path, source } => {
                write!(f, "the directory {name:?} can't be used on this member: {}: {source}", path.display())
            }
        }
    }
}

impl Error for GrantError {}
