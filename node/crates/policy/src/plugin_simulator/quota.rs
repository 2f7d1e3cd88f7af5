//! The quota job on the virtual clock. [`crate::jobs::quota`] is the real one.

use kuorum_plugin_host::simulated::{KeepsState, SimulatedPlugin};
use kuorum_plugin_host::{Manifest, PolicyKind};
use kuorum_proto::kuorum::v1::{QuotaAlarm, QuotaDecision};
use kuorum_state::policy::plan;
use kuorum_store::mvcc::Usage;

use super::{Cluster, Event, EventKind};
use crate::jobs::periodic_plugins::{POLL_INTERVAL, retry_ms};
use crate::jobs::quota::{AlarmHold, QuotaStats, alarm_text, raised_alarm, usage_of};

pub(super) struct QuotaJob<'a> {
    plugin: SimulatedPlugin<'a>,
    manifest: &'a Manifest,
    hold: AlarmHold,
    due_ms: u64,
}

impl<'a> QuotaJob<'a> {
    pub(super) fn new(plugin: SimulatedPlugin<'a>, manifest: &'a Manifest) -> Self {
        Self { plugin, manifest, hold: AlarmHold::default(), due_ms: 0 }
    }

    /// Calls the plugin if it is due. Returns when it is due next.
    pub(super) fn poll(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        if cluster.now_ms >= self.due_ms {
            let pause_ms = self.call(cluster)?;
            self.due_ms = cluster.poll_after(plan::on_grid_ms(pause_ms, cluster.clock_ms()), POLL_INTERVAL);
        }
        Ok(self.due_ms)
    }

    /// Calls the plugin, and applies its decision. Returns the pause before the next call.
    fn call(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        let (store, load) = (&cluster.store, cluster.load);
        let usage_below = |prefix: &[u8]| {
            if load.prefix.starts_with(prefix) {
                Usage { keys: store.keys(), bytes: store.live_bytes() }
            } else {
                Usage::default()
            }
        };
        let stats = QuotaStats {
            quota_bytes: load.quota_bytes,
            members: &usage_of(&cluster.spaces()),
            usage_below: &usage_below,
            growth_bytes_per_s: cluster.growth_bytes_per_s,
            raised: store.alarm(),
        };

        let call = stats.with_input(self.manifest, cluster.ctx(), |input| self.plugin.quota(cluster.now_ms, input))?;
        let (decision, cpu_ms) = match cluster.finish_call(PolicyKind::Quota, call) {
            (Ok(decision), cpu_ms) => (decision, cpu_ms),
            (Err(failure), cpu_ms) => return Ok(retry_ms(&failure, cpu_ms)),
        };
        let step = self.hold.step(&cluster.store.decision, &self.manifest.name, 1, &decision, cpu_ms, cluster.now_ms);
        cluster.hold_back(step.held_back);
        if let Some(change) = step.change {
            decide(cluster, change);
        }
        Ok(step.pause_ms)
    }
}

fn decide(cluster: &mut Cluster<'_>, decision: QuotaDecision) {
    if decision.alarm != cluster.store.decision.alarm {
        let alarm = alarm_text(raised_alarm(&decision, decision.alarm() == QuotaAlarm::Nospace));
        cluster.record(EventKind::Alarm, alarm, || Event::because(alarm.to_owned(), &decision.reason));
    }
    if decision.limits != cluster.store.decision.limits {
        let load = cluster.load;
        let applying = decision.limits.iter().filter(|limit| load.prefix.starts_with(&limit.prefix));
        let (count, applying, prefix) = (decision.limits.len(), applying.count(), load.prefix.escape_ascii());
        let text = || format!("{count} set, {applying} of them on the load's keys under \"{prefix}\"");
        cluster.record(EventKind::Limits, "", || Event::because(text(), &decision.reason));
    }
    cluster.store.decision = decision;
}
