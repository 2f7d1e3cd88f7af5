//! Calls quota plugins, which decide the alarm level and the limits on prefixes.

use kuorum_base::bounds;
use kuorum_base::text::one_line;
use kuorum_proto::kuorum::v1::PluginNotice;

pub use super::bindings::exports::kuorum::policy::quota::{
    Alarm, Decision, Input, MemberUsage, PrefixLimit, PrefixUsage,
};
use super::instance::{self, CallCost, CallKind, CallResult, LiveInstance, PluginFailure};
use super::{PluginState, PolicyKind, PreparedPlugin};

/// The name of the notice for NOSPACE, beside those that a plugin raises itself.
const NOSPACE_NOTICE: &str = "KuorumPolicyNoSpace";

/// A plugin's decision, and the cost of making it.
#[derive(Debug)]
pub struct QuotaResult {
    pub decision: Decision,
    pub spent: CallCost,
}

impl PreparedPlugin {
    /// Calls the plugin for a decision, and updates `state`.
    pub fn quota(&self, input: &Input<'_>, state: &mut PluginState) -> CallResult<QuotaResult> {
        let calls = &self.counts().quotas.count;
        self.call_fresh(PolicyKind::Quota, calls, |live| {
            live.with_state(state, |live| self.decide_in(live, input))
                .inspect(|_| self.history().record_notices(PolicyKind::Quota, live.notices(), 0))
        })
    }

    /// Calls this instance. A decision with too many limits fails, since truncating it would drop arbitrary ones.
    pub(super) fn decide_in(&self, live: &mut LiveInstance, input: &Input<'_>) -> CallResult<QuotaResult> {
        let template = &self.0.template;
        let indices = template.quota.as_ref().ok_or(PluginFailure::NotImplemented)?;
        let LiveInstance { store, instance, .. } = live;
        instance::begin(store, CallKind::Periodic, Some(&input.ctx));
        let mut input = input.clone();
        input.ctx.deadline_ms = template.plugin.limits.deadline_ms;
        let seconds = &template.plugin.counts.quotas.seconds;
        let (mut decision, spent) = template.invoke(store, seconds, |store| {
            let guest = indices.load(&mut *store, instance)?;
            guest.call_evaluate(store, input)
        })?;
        bounds::check_prefix_limits(decision.limits.iter().map(|limit| &limit.prefix[..]))
            .map_err(PluginFailure::Permanent)?;
        decision.reason = one_line(&decision.reason);
        // A plugin with notices of its own chooses when to warn. But nobody may miss that puts are refused.
        let name = if self.0.raises_notices { NOSPACE_NOTICE } else { self.name() };
        if (!self.0.raises_notices || decision.alarm == Alarm::Nospace) && self.receivers().next().is_some() {
            store.data_mut().call.notices.extend(alarm_notice(name, &decision));
        }
        store.data_mut().accept_state()?;
        Ok(QuotaResult { decision, spent })
    }
}

/// Returns the notice for an alarm. So a plugin needs no host call for it, which older members do not have.
fn alarm_notice(name: &str, decision: &Decision) -> Option<PluginNotice> {
    let (severity, state) = match decision.alarm {
        Alarm::None => return None,
        Alarm::Warn => ("warning", "space is running out"),
        Alarm::Nospace => ("critical", "puts are refused for lack of space"),
    };
    let text = if decision.reason.is_empty() { state.to_owned() } else { format!("{state}: {}", decision.reason) };
    Some(PluginNotice { name: name.to_owned(), severity: severity.to_owned(), text })
}
