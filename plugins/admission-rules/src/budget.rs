//! The fuel and memory that one request may use, by the plugin's own count.
//!
//! The host ends a call that exceeds its limits with a trap, and quarantines a plugin that traps repeatedly. No client's value
//! may cause that. So all work that grows with a value is estimated and paid for before it starts. The estimates depend only on
//! the request, so every member gives the same verdict.
//!
//! The count is thread-local, because CEL's functions are plain function pointers.

use std::{cell::Cell, fmt};

/// The fuel of the smallest request.
const FUEL_BASE: u64 = 500_000_000;
/// Further fuel for each byte of a request's values, and for each of its operations.
const FUEL_PER_BYTE: u64 = 2_000;
const FUEL_PER_OPERATION: u64 = 1_000_000;
/// The rest of the manifest's limit is the margin for estimates that are too low.
const FUEL_MAX: u64 = 3_000_000_000;
/// The rest of the manifest's limit is for the compiled rules, the caches of regular expressions, and fragmentation.
const BYTES_MAX: u64 = 72 << 20;

thread_local! {
    static FUEL_LEFT: Cell<u64> = const { Cell::new(0) };
    static BYTES_LEFT: Cell<u64> = const { Cell::new(0) };
}

/// The request has used up its budget.
#[derive(Debug)]
pub(crate) struct Exceeded;

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the request is too expensive to check: write fewer or smaller values")
    }
}

impl From<Exceeded> for String {
    fn from(exceeded: Exceeded) -> Self {
        exceeded.to_string()
    }
}

/// Begins the count for a request.
pub(crate) fn start(operations: usize, value_bytes: u64) {
    FUEL_LEFT.set(FUEL_MAX.min(FUEL_BASE + FUEL_PER_OPERATION * operations as u64 + FUEL_PER_BYTE * value_bytes));
    BYTES_LEFT.set(BYTES_MAX);
}

/// Pays for work. After one failure, every payment of this request fails.
pub(crate) fn spend(fuel: u64) -> Result<(), Exceeded> {
    let left = FUEL_LEFT.get().saturating_sub(fuel);
    FUEL_LEFT.set(left);
    if left == 0 { Err(Exceeded) } else { Ok(()) }
}

/// Reserves memory until the enclosing [`scope`] ends.
pub(crate) fn hold(bytes: u64) -> Result<(), Exceeded> {
    BYTES_LEFT.set(BYTES_LEFT.get().checked_sub(bytes).ok_or(Exceeded)?);
    Ok(())
}

/// Runs `work`, which must free all memory that it reserves.
pub(crate) fn scope<T>(work: impl FnOnce() -> T) -> T {
    let bytes_left = BYTES_LEFT.get();
    let result = work();
    BYTES_LEFT.set(bytes_left);
    result
}
