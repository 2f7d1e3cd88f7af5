//! The error of every call, and the errors that `?` turns into it.

use std::fmt;

use crate::host::files::FsError;
use crate::host::http_stream::StreamError;
use crate::host::kv_read::ReadError;
use crate::host::outbound_http::HttpError;

/// Why a plugin has no answer. Each case has a message for the operator.
///
/// `?` turns the error of a host call into the case that fits it. With the feature `any-error`, which every new project has,
/// `?` takes any other error too, and a string. Those become [`Failure::Permanent`].
#[derive(Clone, PartialEq, Eq)]
pub enum Failure {
    /// A later call may succeed. The number is the delay before that call, in milliseconds.
    Transient((String, u32)),
    /// The input or the configuration is wrong, so a retry does not help.
    Permanent(String),
    /// The plugin is broken. Like a panic, this counts towards its quarantine.
    Internal(String),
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
        write!(f, "{self:?}")
    }
}

// This is a feature because it conflicts with `Failure: Error`, and with a project's own `impl From<MyError> for Failure`.
#[cfg(feature = "any-error")]
impl<E: Into<Box<dyn std::error::Error>>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error: Box<dyn std::error::Error> = error.into();
        let of_host = (error.downcast_ref().map(|error: &FsError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(|error: &ReadError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(|error: &HttpError| error.to_failure()))
            .or_else(|| error.downcast_ref().map(StreamError::to_failure));
        of_host.unwrap_or_else(|| {
            let causes = std::iter::successors(Some(&*error), |error| error.source());
            Self::Permanent(Vec::from_iter(causes.map(ToString::to_string)).join(": "))
        })
    }
}

#[cfg(not(feature = "any-error"))]
impl std::error::Error for Failure {}

macro_rules! from_host_errors {
    ($($error:ty),+) => {$(
        #[cfg(not(feature = "any-error"))]
        impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                error.to_failure()
            }
        }
    )+};
}

from_host_errors!(FsError, ReadError, HttpError, StreamError);
