//! Adds notices to the result of a compaction, quota or backup schedule call. The host posts them to the granted webhook.
//!
//! Raise a notice in every call while its cause lasts. It ends with the first successful call that does not raise it.
//!
//! ```
//! use kuorum_plugin_sdk::{host::notices::{self, Severity}, testing};
//!
//! notices::raise("QuotaHigh", Severity::Warning, "85% of the quota is used");
//! assert_eq!(testing::notices::take()[0].name, "QuotaHigh");
//! ```

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::notices as raw;
pub use crate::bindings::host::kuorum::policy::notices::Severity;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::notices as raw;

/// Raises a notice. A name has 1 to 63 letters, digits, dashes or underscores, and a call raises at most 16.
pub fn raise(name: &str, severity: Severity, text: &str) {
    raw::raise(name, severity, text);
}
