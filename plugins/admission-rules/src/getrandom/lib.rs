//! Replaces the crate `getrandom`, which would import wasm-bindgen. A plugin has no source of entropy.
//!
//! Its only user is `ahash`, for the seeds of boon's hash tables. Fixed seeds keep the plugin deterministic.

#![no_std]

use core::convert::Infallible;

/// Fills `seeds` with the same bytes each time. They are not random.
pub fn fill(seeds: &mut [u8]) -> Result<(), Infallible> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for byte in seeds {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *byte = state.to_be_bytes()[0];
    }
    Ok(())
}
