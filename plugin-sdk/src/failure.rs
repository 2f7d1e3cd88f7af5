//! The error of every call, and the errors that `?` turns into it.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use crate::duration;
use crate::host::files::FsError;
use crate::host::http_stream::StreamError;
use crate::host::kv_read::ReadError;
use crate::host::outbound_http::HttpError;

/// Why a plugin has no answer. Each case has a message for the operator.
///
/// `?` turns the error of a host call into the case that fits it. It turns a string, a boxed error, and the errors of
/// parsing numbers, UTF-8 and JSON into [`Failure::Permanent`]. For any other error, write `.map_err(Failure::permanent)?`.
///
/// ```
/// use std::time::Duration;
/// use kuorum_plugin_sdk::Failure;
///
/// let busy = Failure::transient("the server is busy", Duration::from_secs(5)).context("upload of b1");
/// assert_eq!(busy.to_string(), "upload of b1: the server is busy");
/// assert_eq!(busy.retry_after(), Some(Duration::from_secs(5)));
///
/// let limit = |text: &str| -> Result<u64, Failure> { Ok(text.parse()?) };
/// assert_eq!(limit("many"), Err(Failure::permanent("invalid digit found in string")));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub enum Failure {
    /// The form of `policy.wit`, with the delay in milliseconds. [`Failure::transient`] makes it.
    #[doc(hidden)]
    Transient((String, u32)),
    /// The input or the configuration is wrong, so a retry does not help.
    Permanent(String),
    /// The plugin is broken. Like a panic, this counts towards its quarantine.
    Internal(String),
}

impl Failure {
    /// A failure that may pass. The host calls again after `retry_after`.
    pub fn transient(message: impl fmt::Display, retry_after: Duration) -> Self {
        Self::Transient((message.to_string(), duration::to_delay_ms(retry_after)))
    }

    /// A [`Failure::Permanent`] from a message or an error.
    pub fn permanent(message: impl fmt::Display) -> Self {
        Self::Permanent(message.to_string())
    }

    /// A [`Failure::Internal`] from a message or an error.
    pub fn internal(message: impl fmt::Display) -> Self {
        Self::Internal(message.to_string())
    }

    /// Whether a later call may succeed.
    pub fn is_transient(&self) -> bool {
        self.retry_after().is_some()
    }

    /// The delay of a transient failure. `None` for the others.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Transient((_, delay_ms)) => Some(Duration::from_millis((*delay_ms).into())),
            Self::Permanent(_) | Self::Internal(_) => None,
        }
    }

    /// Puts `context` and a colon before the message. The case and the delay stay.
    #[must_use]
    pub fn context(mut self, context: impl fmt::Display) -> Self {
        let (Self::Transient((message, _)) | Self::Permanent(message) | Self::Internal(message)) = &mut self;
        *message = format!("{context}: {message}");
        self
    }

    /// Converts any error. That of a host call keeps its case, and the message of any other includes its causes.
    fn of_error(error: Box<dyn Error>) -> Self {
        let of_host = (error.downcast_ref().map(|error: &FsError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(|error: &ReadError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(|error: &HttpError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(StreamError::to_failure));
        of_host.unwrap_or_else(|| {
            let causes = std::iter::successors(Some(&*error), |&error| error.source());
            Self::Permanent(Vec::from_iter(causes.map(ToString::to_string)).join(": "))
        })
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transient(cause) => f.debug_tuple("Failure::Transient").field(cause).finish(),
            Self::Permanent(text) => f.debug_tuple("Failure::Permanent").field(text).finish(),
            Self::Internal(text) => f.debug_tuple("Failure::Internal").field(text).finish(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Transient((message, _)) | Self::Permanent(message) | Self::Internal(message)) = self;
        f.pad(message)
    }
}

// Projects of earlier releases have this feature. It conflicts with `Failure: Error`, and with every other `From`.
#[cfg(feature = "any-error")]
impl<E: Into<Box<dyn Error>>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::of_error(error.into())
    }
}

#[cfg(not(feature = "any-error"))]
mod conversions {
    use std::{io, num, str, string};

    use super::{Error, Failure, FsError, HttpError, ReadError, StreamError};

    impl Error for Failure {}

    impl From<Box<dyn Error>> for Failure {
        fn from(error: Box<dyn Error>) -> Self {
            // A helper that returns boxed errors may have boxed a failure.
            error.downcast().map_or_else(Self::of_error, |failure| *failure)
        }
    }

    impl From<Box<dyn Error + Send + Sync>> for Failure {
        fn from(error: Box<dyn Error + Send + Sync>) -> Self {
            Self::from(error as Box<dyn Error>)
        }
    }

    macro_rules! convert {
        ($($error:ty),+ => $function:expr) => {$(
            impl From<$error> for Failure {
                fn from(error: $error) -> Self {
                    $function(error)
                }
            }
        )+};
    }

    convert!(FsError => FsError::to_failure);
    convert!(ReadError => ReadError::to_failure);
    convert!(HttpError => HttpError::to_failure);
    convert!(StreamError => |error| StreamError::to_failure(&error));
    convert!(String, &str, io::Error, serde_json::Error, str::Utf8Error, string::FromUtf8Error => Failure::permanent);
    convert!(num::ParseIntError, num::ParseFloatError, num::TryFromIntError, str::ParseBoolError => Failure::permanent);
}

#[cfg(all(test, not(feature = "any-error")))]
mod tests {
    use super::*;

    #[test]
    fn a_boxed_failure_or_host_error_keeps_its_case() {
        let busy = Failure::transient("busy", Duration::from_secs(1));
        assert_eq!(Failure::from(Box::<dyn Error>::from(busy.clone())), busy);
        assert!(Failure::from(Box::<dyn Error + Send + Sync>::from(FsError::Io)).is_transient());
        assert_eq!(Failure::from(Box::<dyn Error>::from("wrong")), Failure::permanent("wrong"));
    }
}
