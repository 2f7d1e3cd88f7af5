//! The calls that a plugin may make to the host. They are its only access to anything outside its sandbox.
//!
//! On targets other than wasm32 these calls go to the fakes in [`testing`](crate::testing).

pub mod backup_status;
pub mod calendar;
pub mod delete_impact;
pub mod files;
pub mod http_stream;
pub mod kv_read;
pub mod log;
pub mod metrics;
pub mod notices;
pub mod outbound_http;
pub mod plugin_state;
pub mod request_leases;
pub mod request_values;
