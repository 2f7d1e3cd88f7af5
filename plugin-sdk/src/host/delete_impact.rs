//! Tells how many keys and bytes the deletes of an admission request would remove. The count is exact and needs no grant. It
//! reads no value, and costs about the same for ten keys as for ten million.
//!
//! Other clients may add keys before the write is applied. So each call names a `limit`, up to which the plugin's verdict
//! holds. If the impact grows past both the limit and what the call returned, the write is not applied, and the plugin is
//! asked again. Pass the limit that the plugin enforces:
//!
//! ```
//! use kuorum_plugin_sdk::{host::delete_impact::{self, Impact}, testing};
//!
//! testing::delete_impact::set(0, Impact { keys: 5_000, bytes: 1 << 20 });
//! let is_too_many = delete_impact::of_all(Impact::up_to_keys(1_000)).keys > 1_000;
//! assert!(is_too_many);
//! ```

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::delete_impact as raw;
pub use crate::bindings::host::kuorum::policy::delete_impact::Impact;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::delete_impact as raw;

/// Counts what one delete would remove. `op` is its index in the request's operations. Nothing if the operation is not a delete.
pub fn of(op: u32, limit: Impact) -> Impact {
    raw::of(op, limit)
}

/// Counts what all deletes among the request's operations would remove together, from both branches of a transaction. A key
/// in several ranges counts once.
pub fn of_all(limit: Impact) -> Impact {
    raw::of_all(limit)
}

impl Impact {
    /// Nothing. As a limit, any growth repeats the check, so a delete of a range that keeps growing may be refused with
    /// `Unavailable`.
    pub const NONE: Self = Self { keys: 0, bytes: 0 };
    /// The limit for a verdict that does not depend on the impact, which the plugin only logs.
    pub const UNLIMITED: Self = Self { keys: u64::MAX, bytes: u64::MAX };

    /// A limit on keys alone.
    pub const fn up_to_keys(keys: u64) -> Self {
        Self { keys, bytes: u64::MAX }
    }

    /// A limit on bytes alone.
    pub const fn up_to_bytes(bytes: u64) -> Self {
        Self { keys: u64::MAX, bytes }
    }
}
