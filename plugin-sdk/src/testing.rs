//! A fake host for tests: `cargo test` runs a plugin natively, and its host calls go to the fakes here.
//!
//! The fakes are thread-local, so each test has its own. [`plugin`] resets them.
//!
//! ```
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, host::{kv_read, log}, testing};
//!
//! struct Curious;
//!
//! impl Plugin for Curious {
//!     type Config = NoConfig;
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! let _curious: Curious = testing::plugin("{}");
//! testing::kv_read::put("/limits/a", "12");
//! let row = kv_read::get("/limits/a").unwrap().unwrap();
//! log::info("read a limit", &[("limit", &String::from_utf8_lossy(&row.value))]);
//! assert_eq!(testing::log::lines()[0].to_string(), "info: read a limit limit=12");
//! ```

pub mod backup_status;
pub mod delete_impact;
pub mod files;
pub mod http_stream;
pub mod kv_read;
pub mod log;
pub mod membership;
pub mod metrics;
pub mod notices;
pub mod outbound_http;
pub mod request_leases;
pub mod request_values;
pub mod state;

use crate::{FieldError, Plugin};

/// Constructs a plugin with the configuration `json`, as the host does. Resets the fakes.
///
/// # Panics
/// If the configuration is invalid. [`config_errors`] returns the errors.
#[track_caller]
pub fn plugin<T: Plugin>(json: &str) -> T {
    backup_status::set(None);
    delete_impact::reset();
    files::reset();
    http_stream::reset();
    kv_read::reset();
    log::reset();
    membership::set(Vec::new());
    metrics::reset();
    notices::take();
    outbound_http::reset();
    request_leases::reset();
    request_values::reset();
    state::set("null");
    match crate::plugin::make(json) {
        Ok(plugin) => plugin,
        Err(failure) => panic!("the plugin can't be configured: {failure:?}"),
    }
}

/// The errors that the host shows an operator who configures `T` with `json`, each as "path: message". Empty if it is valid.
pub fn config_errors<T: Plugin>(json: &str) -> Vec<String> {
    let errors = crate::plugin::parse::<T>(json).err().unwrap_or_default();
    errors.iter().map(|FieldError { path, message }| format!("{path}: {message}")).collect()
}
