//! Tells an admission check about the leases of its request's puts. It needs feature level 7.

use std::time::Duration;

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::request_leases as raw;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::request_leases as raw;

/// The TTL with which the lease of a put was granted. `None` for the id 0, and if there is no such lease.
pub fn granted_ttl(lease: i64) -> Option<Duration> {
    ttl_s(lease).map(|seconds| Duration::from_secs(seconds.try_into().unwrap_or(0)))
}

/// The earlier form of [`granted_ttl`].
#[doc(hidden)]
pub fn ttl_s(lease: i64) -> Option<i64> {
    raw::ttl_s(lease)
}
