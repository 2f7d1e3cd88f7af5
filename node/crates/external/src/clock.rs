//! The clock for the timeouts of requests.

use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "it times real I/O, which is never simulated")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
