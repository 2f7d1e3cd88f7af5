//! `membership`: the members of the cluster and their builds, for backup schedules.

use crate::bindings::kuorum::policy::membership::{Host, Member};
use crate::instance::HostState;

impl Host for HostState {
    fn members(&mut self) -> wasmtime::Result<Vec<Member>> {
        self.count_host_call(self.members.iter().map(|member| member.name.len() + member.build.len()).sum())?;
        if !self.call.is_schedule {
            return Err(wasmtime::Error::msg("only the call of a backup schedule can ask for the members"));
        }
        self.has_used_state = true;
        Ok(self.members.clone())
    }
}
