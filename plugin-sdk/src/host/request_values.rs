//! Reads values that an admission request omits, because the manifest does not ask for them or they are too long.

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::request_values as raw;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::request_values as raw;

/// Reads the value of a put. `op` is its index in the request's operations. Returns up to `max` bytes starting at `offset`,
/// and never more than 64 KiB. The result is empty past the end of the value, and if the operation is not a put.
pub fn read(op: u32, offset: u32, max: u32) -> Vec<u8> {
    raw::read(op, offset, max)
}
