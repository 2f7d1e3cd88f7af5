//! The host functions that plugins import, with one file per interface, as in the SDK.
//!
//! Host calls consume no fuel, so they are counted, and too many trap the plugin. They block only on reads of the
//! store, except that backup target plugins also wait for network and disk I/O. That time does not count against the
//! plugin's deadline, and has its own limit.

pub(super) mod backup_rules;
pub(super) mod backup_status;
mod calendar;
mod conversions;
pub(super) mod delete_impact;
pub(super) mod diagnostics;
pub(super) mod files;
pub(super) mod http_stream;
mod kv_read;
mod log;
mod membership;
mod metrics;
pub(super) mod notices;
mod outbound_http;
mod request_leases;
mod request_values;
pub(super) mod state;
pub(super) mod target_warnings;
pub(super) mod wasi;

use std::time::Duration;

use kuorum_base::text::one_line;
use kuorum_base::warn;
pub(super) use log::LogRateLimit;
pub use log::PluginLogListener;
pub(super) use metrics::UserMetrics;

use super::bindings::kuorum::policy::types;
use super::engine;
use super::instance::{CallKind, HostState};

/// Host calls per plugin call. Each costs at least a microsecond.
const HOST_CALLS_MAX: u32 = 10_000;
/// Bytes that the host calls of one call may copy, in both directions. That takes some milliseconds. Reads of the store
/// have a budget of their own.
const COPIED_BYTES_MAX: usize = 16 << 20;
/// The same limit for backup target plugins, which run in the background and upload parts of some megabytes.
const BACKUP_COPIED_BYTES_MAX: usize = 64 << 20;
/// The network and disk time of one plugin call. The host call that crosses the limit still completes.
const IO_TIME_MAX: Duration = Duration::from_secs(300);
/// The overhead that is charged for each string in a list.
const STRING_OVERHEAD_BYTES: usize = 32;

impl types::Host for HostState {}

impl HostState {
    /// Counts a host call that copies `copied_bytes`. Every host call does this first.
    fn count_host_call(&mut self, copied_bytes: usize) -> wasmtime::Result<()> {
        self.call.host_calls += 1;
        if self.call.host_calls > HOST_CALLS_MAX {
            return Err(wasmtime::Error::msg(format!("it called the host more than {HOST_CALLS_MAX} times")));
        }
        self.count_copied(copied_bytes)
    }

    /// Counts bytes that a host call copies.
    fn count_copied(&mut self, copied_bytes: usize) -> wasmtime::Result<()> {
        let bytes_max = match self.call.kind {
            CallKind::BackupTarget => BACKUP_COPIED_BYTES_MAX,
            CallKind::Setup | CallKind::Admission | CallKind::Periodic => COPIED_BYTES_MAX,
        };
        self.call.copied_bytes = self.call.copied_bytes.saturating_add(copied_bytes);
        if self.call.copied_bytes > bytes_max {
            let mib = bytes_max >> 20;
            return Err(wasmtime::Error::msg(format!("its host calls copied more than {mib} MiB")));
        }
        Ok(())
    }

    /// Runs network or disk I/O, and extends the plugin's deadline by its duration. Returns `None` without running it
    /// unless this is a backup target call.
    fn external_io<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> wasmtime::Result<Option<T>> {
        if self.call.kind != CallKind::BackupTarget {
            return Ok(None);
        }
        if self.call.io_time > IO_TIME_MAX {
            let seconds = IO_TIME_MAX.as_secs();
            return Err(wasmtime::Error::msg(format!("it waited for network and disk I/O for more than {seconds} s")));
        }
        let began = engine::now();
        let done = work(self);
        let took = engine::now().saturating_duration_since(began);
        self.call.io_time += took;
        Ok(Some(done))
    }

    /// Logs the details of a network or disk error. The plugin learns only its kind.
    fn log_io_error(&self, message: &str, text: &str) {
        let plugin = &self.plugin;
        if plugin.may_log() {
            let (name, error) = (plugin.name.as_str(), one_line(text));
            warn!(message, plugin = name, revision = plugin.number, error = error);
        }
    }
}

/// Returns the bytes that are charged for a list of string pairs.
fn bytes_of(pairs: &[(String, String)]) -> usize {
    pairs.iter().map(|(name, value)| name.len() + value.len() + 2 * STRING_OVERHEAD_BYTES).sum()
}
