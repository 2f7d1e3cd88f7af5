//! `request-values`: reads put values beyond what an admission call gets inline.

use crate::bindings::kuorum::policy::request_values::Host;
use crate::instance::HostState;

const READ_BYTES_MAX: u32 = 64 * 1024;

impl Host for HostState {
    fn read(&mut self, op: u32, offset: u32, max: u32) -> wasmtime::Result<Vec<u8>> {
        let value = self.call.values.get(op as usize).map_or(&[][..], |value| value);
        let rest = value.get(offset as usize..).unwrap_or_default();
        let read = rest[..rest.len().min(max.min(READ_BYTES_MAX) as usize)].to_vec();
        self.count_host_call(read.len())?;
        Ok(read)
    }
}
