//! The seeds of random tests.
//!
//! A test names its fixed seeds, so a plain `cargo test` always runs the same cases. `KUORUM_SEED=<u64>` replaces them
//! with fresh ones, which depend on that number alone. The test's output then says how to replay it.

use std::ops::Range;

const VARIABLE: &str = "KUORUM_SEED";

/// The fixed seed, or a fresh one.
pub fn one(fixed: u64) -> u64 {
    fixed + offset()
}

/// The fixed seeds, or as many fresh ones.
pub fn range(fixed: Range<u64>) -> Range<u64> {
    let offset = offset();
    fixed.start + offset..fixed.end + offset
}

/// The first `count` seeds of `all`, or as many fresh ones within it.
pub fn among(all: Range<u64>, count: u64) -> Range<u64> {
    let first = all.start + offset() % (all.end - all.start - count + 1);
    first..first + count
}

pub fn is_fresh() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

fn offset() -> u64 {
    let Some(text) = std::env::var_os(VARIABLE) else { return 0 };
    let Some(seed) = text.to_str().and_then(|text| text.parse::<u64>().ok()) else {
        panic!("{VARIABLE}={} is not a u64", text.display());
    };
    let thread = std::thread::current();
    eprintln!("replay with: make long-test {VARIABLE}={seed} TESTS={}", thread.name().unwrap_or_default());
    // Fibonacci hashing puts the ranges of consecutive numbers far apart. The shift leaves room to add a fixed seed.
    seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16
}
