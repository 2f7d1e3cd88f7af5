//! `calendar`: local time in named zones.

use crate::bindings::kuorum::policy::calendar::{Host, LocalTime};
use crate::calendar::calls;
use crate::instance::HostState;

impl Host for HostState {
    fn local(&mut self, zone: String, at_ms: u64) -> wasmtime::Result<Result<LocalTime, String>> {
        self.count_host_call(zone.len())?;
        Ok(calls::local(&zone, at_ms))
    }

    fn within(&mut self, window: String, at_ms: u64) -> wasmtime::Result<Result<bool, String>> {
        self.count_host_call(window.len())?;
        Ok(calls::within(&window, at_ms))
    }
}
