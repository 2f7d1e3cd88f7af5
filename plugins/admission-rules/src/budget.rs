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
/// The rest of the host's 10,000 calls is for reading new values, and for metrics.
const HOST_CALLS_MAX: u32 = 7_000;
const HOST_CALL_FUEL: u64 = 10_000;

thread_local! {
/// The part of [`FUEL_MAX`] that the request has not been given.
static FUEL_RESERVE: Cell<u64> = const { Cell::new(0) };
static HOST_CALLS_LEFT: Cell<u32> = const { Cell::new(0) };
static BYTES_CACHED: Cell<u64> = const { Cell::new(0) };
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
    FUEL_RESERVE.set(FUEL_MAX - FUEL_LEFT.get());
    HOST_CALLS_LEFT.set(HOST_CALLS_MAX);
    BYTES_LEFT.set(BYTES_MAX);
}

/// Adds the fuel for an old value, whose size is unknown at the start.
pub(crate) fn add_value(bytes: u64) {
    let fuel = FUEL_RESERVE.get().min(FUEL_PER_BYTE * bytes);
    FUEL_RESERVE.set(FUEL_RESERVE.get() - fuel);
    FUEL_LEFT.set(FUEL_LEFT.get() + fuel);
}

/// Pays for one host call.
pub(crate) fn call_host() -> Result<(), Exceeded> {
    HOST_CALLS_LEFT.set(HOST_CALLS_LEFT.get().checked_sub(1).ok_or(Exceeded)?);
    spend(HOST_CALL_FUEL)
}

/// Pays for work. After one failure, every payment of this request fails.
pub(crate) fn spend(fuel: u64) -> Result<(), Exceeded> {
    let left = FUEL_LEFT.get().saturating_sub(fuel);
    FUEL_LEFT.set(left);
    if left == 0 { Err(Exceeded) } else { Ok(()) }
}

/// Reserves memory until the enclosing [`scope`] ends.
pub(crate) fn hold(bytes: u64) -> Result<(), Exceeded> {
    BYTES_LEFT.set(BYTES_LEFT.get().checked_sub(bytes).filter(|left| *left >= BYTES_CACHED.get()).ok_or(Exceeded)?);
    Ok(())
}

/// Runs `work`, which must free all memory that it reserves.
pub(crate) fn scope<T>(work: impl FnOnce() -> T) -> T {
    let bytes_left = BYTES_LEFT.get();
    let result = work();
    BYTES_LEFT.set(bytes_left);
    result
}

/// Runs `work`, whose memory stays reserved until the enclosing [`operation`] ends.
pub(crate) fn cache<T>(work: impl FnOnce() -> T) -> T {
    let bytes_left = BYTES_LEFT.get();
    let result = work();
    BYTES_CACHED.set(BYTES_CACHED.get() + bytes_left - BYTES_LEFT.replace(bytes_left));
    result
}

/// Runs the checks of one operation, which must free all that they cache.
pub(crate) fn operation(checks: impl FnOnce()) {
    scope(checks);
    BYTES_CACHED.set(0);
}
