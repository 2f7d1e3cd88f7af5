//! The host functions that plugins import, with one file per interface, as in the SDK.
//!
//! Host calls consume no fuel, so they are counted, and too many trap the plugin. They block only on reads of the store, except
//! that backup target plugins also wait for network and disk I/O. That time does not count against the plugin's deadline, and
//! has its own limit.

pub(super) mod files;
mod kv_read;
mod log;
mod metrics;
mod outbound_http;
mod request_values;

use std::time::Duration;

pub use log::LineListener;
pub(super) use log::LogBudget;
pub(super) use metrics::UserMetrics;

use kuorum_base::warn;

use super::bindings::kuorum::policy::types;
use super::compile::one_line;
use super::engine;
use super::instance::{CallKind, State};

/// Host calls per plugin call. Each costs at least a microsecond.
const HOST_CALLS_MAX: u32 = 10_000;
/// Bytes that the host calls of one call may copy, in both directions. That takes some milliseconds. Reads of the store
/// have a budget of their own.
const HANDED_BYTES_MAX: usize = 16 << 20;
/// The same limit for backup target plugins, which run in the background and upload parts of some megabytes.
const HANDED_BYTES_OF_BACKUPS_MAX: usize = 64 << 20;
/// The network and disk time of one plugin call. The host call that crosses the limit still completes.
const OUTSIDE_MAX: Duration = Duration::from_secs(300);
/// The overhead that is charged for each string in a list.
const TEXT_BYTES: usize = 32;

impl types::Host for State {}

impl State {
    /// Counts a host call that copies `handed_bytes`. Every host call does this first.
    fn count_host_call(&mut self, handed_bytes: usize) -> wasmtime::Result<()> {
        self.call.host_calls += 1;
        if self.call.host_calls > HOST_CALLS_MAX {
            return Err(wasmtime::Error::msg(format!("it called the host more than {HOST_CALLS_MAX} times")));
        }
        self.count_handed(handed_bytes)
    }

    /// Counts bytes that a host call copies.
    fn count_handed(&mut self, handed_bytes: usize) -> wasmtime::Result<()> {
        let bytes_max = match self.call.kind {
            CallKind::BackupTarget => HANDED_BYTES_OF_BACKUPS_MAX,
            CallKind::Setup | CallKind::Admission | CallKind::Rare => HANDED_BYTES_MAX,
        };
        self.call.handed_bytes = self.call.handed_bytes.saturating_add(handed_bytes);
        if self.call.handed_bytes > bytes_max {
            let mib = bytes_max >> 20;
            return Err(wasmtime::Error::msg(format!("its calls of the host moved more than {mib} MiB")));
        }
        Ok(())
    }

    /// Runs network or disk I/O, and extends the plugin's deadline by its duration. Returns `None` without running it unless this
    /// is a backup target call.
    fn outside<T>(&mut self, work: impl FnOnce(&mut State) -> T) -> wasmtime::Result<Option<T>> {
        if self.call.kind != CallKind::BackupTarget {
            return Ok(None);
        }
        if self.call.outside > OUTSIDE_MAX {
            let seconds = OUTSIDE_MAX.as_secs();
            return Err(wasmtime::Error::msg(format!("it waited for network and disk I/O for more than {seconds} s")));
        }
        let began = engine::now();
        let done = work(self);
        let took = engine::now().saturating_duration_since(began);
        self.call.outside += took;
        self.call.outside_unused += took;
        // The epoch ticker may have parked meanwhile.
        self.plugin.clock.wake();
        Ok(Some(done))
    }

    /// Logs the details of a network or disk error. The plugin learns only its kind.
    fn tell_trouble(&self, message: &str, text: &str) {
        let plugin = &self.plugin;
        if plugin.may_log() {
            let (name, error) = (plugin.name.as_str(), one_line(text));
            warn!(message, plugin = name, revision = plugin.number, error = error);
        }
    }
}

/// The bytes that are charged for a list of string pairs.
fn bytes_of(pairs: &[(String, String)]) -> usize {
    pairs.iter().map(|(name, value)| name.len() + value.len() + 2 * TEXT_BYTES).sum()
}
