//! Calls compaction plugins, which decide what to compact and which members to defragment.

use super::instance::{self, CallKind, Failure, Spent, Started};
use super::{Kind, Prepared};

pub use super::bindings::exports::kuorum::policy::compaction::{Input, LastRun, Mark, MemberSpace, Plan};

/// A plugin's plan, and the cost of making it.
#[derive(Debug)]
pub struct Planned {
    /// The plan as the plugin made it. The caller applies the guard rails.
    pub plan: Plan,
    pub spent: Spent,
}

/// Members that a plan may name.
const DEFRAGMENT_MAX: usize = 64;

impl Prepared {
    /// Calls the plugin for a plan.
    pub fn compaction(&self, input: &Input<'_>) -> Result<Planned, Failure> {
        let calls = &self.0.template.plugin.counts.compactions;
        self.ask_anew(Kind::Compaction, calls, |started| self.plan_in(started, input))
    }

    /// Calls this instance.
    pub(super) fn plan_in(&self, started: &mut Started, input: &Input<'_>) -> Result<Planned, Failure> {
        let template = &self.0.template;
        let indices = template.compaction.as_ref().ok_or(Failure::NotAsked)?;
        let Started { store, instance, .. } = started;
        instance::begin(store, CallKind::Rare, input.ctx.revision);
        let mut input = input.clone();
        input.ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let seconds = &template.plugin.counts.compactions.seconds;
        let (mut plan, spent) = template.ask(store, seconds, |store| {
            let guest = indices.load(&mut *store, instance)?;
            guest.call_plan_compaction(store, input)
        })?;
        plan.defragment.truncate(DEFRAGMENT_MAX);
        plan.reason = super::compile::one_line(&plan.reason);
        Ok(Planned { plan, spent })
    }
}
