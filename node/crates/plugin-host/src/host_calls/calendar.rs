//! `calendar`: local time in named zones.

use kuorum_plugin_support::calendar::{self, calls};

use crate::bindings::kuorum::policy::calendar::{Host, LocalTime};
use crate::instance::HostState;

impl Host for HostState {
    fn local(&mut self, zone: String, at_ms: u64) -> wasmtime::Result<Result<LocalTime, String>> {
        self.count_host_call(zone.len())?;
        Ok(calls::local(&zone, at_ms).map(LocalTime::from))
    }

    fn within(&mut self, window: String, at_ms: u64) -> wasmtime::Result<Result<bool, String>> {
        self.count_host_call(window.len())?;
        Ok(calls::within(&window, at_ms))
    }
}

impl From<calendar::LocalTime> for LocalTime {
    fn from(time: calendar::LocalTime) -> Self {
        let calendar::LocalTime { year, month, day, hour, minute, second, weekday, offset_s } = time;
        Self { year, month, day, hour, minute, second, weekday, offset_s }
    }
}
