//! The quota job on the virtual clock. [`crate::jobs::quota`] is the real one.

use kuorum_plugin_host::quota::{Input, MemberUsage, PrefixUsage};
use kuorum_plugin_host::simulated::{KeepsState, SimulatedPlugin};
use kuorum_plugin_host::{Manifest, PolicyKind};
use kuorum_proto::kuorum::v1::{QuotaAlarm, QuotaDecision};
use kuorum_state::policy::plan;

use super::store::DISK_FREE_BYTES;
use super::{Cluster, Event, EventKind};
use crate::jobs::periodic_plugins::{POLL_INTERVAL, retry_ms};
use crate::jobs::quota::{AlarmHold, alarm_text, raised_alarm};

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
        let (in_use_bytes, disk_free_bytes) = (store.in_use_bytes(), DISK_FREE_BYTES);
        let usage = |(position, (member, answers)): (usize, (u64, bool))| {
            answers.then(|| MemberUsage { member, db_bytes: store.db_bytes(position), in_use_bytes, disk_free_bytes })
        };
        let members: Vec<MemberUsage> = cluster.members().enumerate().filter_map(usage).collect();
        let prefixes = self.manifest.quota_prefixes().iter().map(|prefix| {
            let (keys, bytes) =
                if load.prefix.starts_with(&prefix.0) { (store.keys(), store.live_bytes()) } else { (0, 0) };
            PrefixUsage { prefix: &prefix.0, keys, bytes }
        });
        let prefixes: Vec<PrefixUsage<'_>> = prefixes.collect();
        let input = Input {
            ctx: cluster.ctx(),
            quota_bytes: load.quota_bytes,
            members: &members,
            prefixes: &prefixes,
            growth_bytes_per_s: cluster.growth_bytes_per_s,
            raised: store.alarm(),
        };
        let call = self.plugin.quota(cluster.now_ms, &input)?;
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
