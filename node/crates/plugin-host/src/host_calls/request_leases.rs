//! `request-leases`: the TTLs of the leases that an admission request's puts have.

use crate::bindings::kuorum::policy::request_leases::Host;
use crate::instance::{CallKind, HostState};

impl Host for HostState {
    fn ttl_s(&mut self, lease: i64) -> wasmtime::Result<Option<i64>> {
        self.count_host_call(0)?;
        if self.call.kind != CallKind::Admission {
            return Err(wasmtime::Error::msg("only an admission check can ask for the TTL of a lease"));
        }
        let Some(&known) = self.call.lease_ttls.iter().find(|known| known.id == lease) else { return Ok(None) };
        if !self.call.read_leases.contains(&known) {
            self.call.read_leases.push(known);
        }
        Ok(Some(known.ttl_s).filter(|ttl_s| *ttl_s > 0))
    }
}
