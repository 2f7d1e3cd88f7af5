//! Runs a compaction, quota or backup-schedule plugin on a virtual clock, for `plugin simulate`.
//!
//! ```text
//!   load --> model of the store --> plugin --> guard rails --> model of the store and the target --> report
//!                                   (real)     (real)
//! ```
//!
//! The plugin runs in the real host. A member's own code builds its inputs, and decides what becomes of its plans. The
//! store, the members and the backup target are models: see [`store`]. Time jumps to the next time at which anything is
//! due.
//!
//! Nothing here reads a clock or draws a random number. The work is bounded, and a run that reaches the bound ends
//! early.

mod backups;
mod compaction;
mod load;
mod quota;
mod report;
mod store;
#[cfg(test)]
mod tests;

use std::time::Duration;

use kuorum_plugin_host::simulated::{InstanceUse, KeepsState, SimulatedCall, SimulatedPlugin};
use kuorum_plugin_host::{ClusterMember, Ctx, PluginFailure, PolicyKind, PreparedPlugin, is_same_notice};
use kuorum_proto::kuorum::v1::{PluginNotice, SpaceResponse};
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::compaction::CompactionSchedule;
use kuorum_state::policy::held_back::HeldBack;
use kuorum_state::policy::plan::ChangeRate;
use kuorum_state::policy::timeline::MARK_INTERVAL_MS;
use kuorum_store::mvcc::revision::Revision;

use self::backups::BackupJob;
use self::compaction::CompactionJob;
use self::load::Conditions;
pub use self::load::{Load, ManualBackup, Pattern, Phase};
use self::quota::QuotaJob;
pub use self::report::{AlarmLevel, Event, EventKind, Report, Sample, SimulatedBackup, Tally};
use self::store::{DISK_FREE_BYTES, StoreModel};

/// The kinds of plugins that can be simulated.
pub const KINDS: [PolicyKind; 3] = [PolicyKind::Compaction, PolicyKind::Quota, PolicyKind::BackupSchedule];

/// The work of one run, in fuel. It takes some minutes.
const WORK_MAX: u64 = 400_000_000_000;
/// The cost of one step of the clock, in fuel that takes as long.
const STEP_FUEL: u64 = 300;
/// The longest step when no plugin looks at the timeline or at rates.
const STEP_MS_MAX: u64 = 60_000;
/// The member that calls the plugin.
const LEADER: MemberId = MemberId(1);

/// Simulates every kind in [`KINDS`] that the plugin implements, as if it were activated at the start.
///
/// `on_progress` gets the simulated milliseconds after each step. They begin again at 0 if the run starts over.
pub fn run(plugin: &PreparedPlugin, load: &Load, duration_ms: u64, mut on_progress: impl FnMut(u64)) -> Report {
    let mut run = |instance_use| Simulation::new(plugin, load, duration_ms, instance_use).run(&mut on_progress);
    run(InstanceUse::Reused).or_else(|KeepsState| run(InstanceUse::NewForEachCall)).expect("no instance was reused")
}

struct Simulation<'a> {
    cluster: Cluster<'a>,
    duration_ms: u64,
    auto_compaction: CompactionSchedule,
    compaction: Option<CompactionJob<'a>>,
    quota: Option<QuotaJob<'a>>,
    backups: Option<BackupJob<'a>>,
}

/// The state that all jobs share.
struct Cluster<'a> {
    load: &'a Load,
    /// Monotonic time since the start.
    now_ms: u64,
    conditions: Conditions,
    store: StoreModel,
    writes: ChangeRate,
    growth: ChangeRate,
    writes_per_s: u32,
    growth_bytes_per_s: i64,
    /// The work done so far, in fuel.
    work: u64,
    report: Report,
    /// The active notices, by kind.
    notices: [Vec<PluginNotice>; PolicyKind::ALL.len()],
}

impl<'a> Simulation<'a> {
    fn new(prepared: &'a PreparedPlugin, load: &'a Load, duration_ms: u64, instance_use: InstanceUse) -> Self {
        let plugin = |kind| prepared.kinds().contains(&kind).then(|| SimulatedPlugin::new(prepared, instance_use));
        let mut cluster = Cluster::new(load, duration_ms);
        cluster.report.keeps_state = instance_use == InstanceUse::NewForEachCall;
        Self {
            cluster,
            duration_ms,
            auto_compaction: CompactionSchedule::new(load.auto_compaction, 0),
            compaction: plugin(PolicyKind::Compaction).map(CompactionJob::new),
            quota: plugin(PolicyKind::Quota).map(|plugin| QuotaJob::new(plugin, prepared.manifest())),
            backups: plugin(PolicyKind::BackupSchedule).map(BackupJob::new),
        }
    }

    fn run(mut self, on_progress: &mut impl FnMut(u64)) -> Result<Report, KeepsState> {
        let step_ms = if self.compaction.is_some() || self.quota.is_some() { MARK_INTERVAL_MS } else { STEP_MS_MAX };
        self.sample();
        while self.cluster.now_ms < self.duration_ms && self.cluster.work <= WORK_MAX && !self.cluster.report.is_full()
        {
            let due_ms = self.run_jobs()?;
            self.sample();
            let Cluster { now_ms, conditions, .. } = &self.cluster;
            let next_ms = (now_ms / step_ms + 1) * step_ms;
            let next_ms = next_ms.min(due_ms).min(conditions.until_ms).min(self.duration_ms).max(now_ms + 1);
            self.cluster.advance(next_ms);
            self.sample();
            on_progress(next_ms);
        }
        let Cluster { load, now_ms, store, mut report, .. } = self.cluster;
        (report.end_ms, report.complete) = (load.start_ms + now_ms, now_ms == self.duration_ms);
        (report.writes, report.refused_writes) = (store.revision().0.abs_diff(1), store.refused_writes);
        Ok(report)
    }

    /// Runs what is due. Returns the time at which the next job is.
    fn run_jobs(&mut self) -> Result<u64, KeepsState> {
        let (cluster, mut due_ms) = (&mut self.cluster, u64::MAX);
        if cluster.conditions.is_cluster_down {
            self.compaction.iter_mut().for_each(CompactionJob::restart);
            self.backups.iter_mut().for_each(BackupJob::restart);
            return Ok(due_ms);
        }
        if let Some(job) = &mut self.compaction {
            due_ms = due_ms.min(job.poll(cluster)?);
        }
        let due = self.auto_compaction.due(cluster.now_ms, cluster.store.revision());
        if let Some(to) = due.filter(|to| *to > cluster.store.compacted) {
            if self.compaction.as_ref().is_none_or(|job| job.lets_flags_compact(cluster)) {
                cluster.compact(EventKind::AutoCompaction, to, "");
            } else {
                self.auto_compaction.postpone();
            }
        }
        if let Some(job) = &mut self.quota {
            due_ms = due_ms.min(job.poll(cluster)?);
        }
        if let Some(job) = &mut self.backups {
            due_ms = due_ms.min(job.poll(cluster)?);
        }
        Ok(due_ms.min(self.auto_compaction.next_ms()))
    }

    fn sample(&mut self) {
        let Cluster { load, now_ms, store, report, writes_per_s, .. } = &mut self.cluster;
        let (at_ms, history_ms) = (load.start_ms + *now_ms, *now_ms - store.compacted_at_ms);
        let restorable = self.backups.as_ref().map(|job| job.restorable).unwrap_or_default();
        report.sample(Sample {
            at_ms,
            revision: store.revision().0,
            compact_revision: store.compacted.0,
            writes_per_s: *writes_per_s,
            history_ms,
            history_ms_min: history_ms,
            db_bytes: store.db_bytes(0),
            in_use_bytes: store.in_use_bytes(),
            alarm: store.alarm().into(),
            restore_points: restorable.backups,
            backup_bytes: restorable.bytes,
            oldest_restore_point_age_ms: restorable.oldest_ms.map_or(0, |oldest_ms| at_ms - oldest_ms),
            newest_restore_point_age_ms: at_ms - restorable.newest_ms.unwrap_or(load.start_ms),
        });
    }
}

impl<'a> Cluster<'a> {
    fn new(load: &'a Load, duration_ms: u64) -> Self {
        let mut cluster = Self {
            load,
            now_ms: 0,
            conditions: load.conditions(0),
            store: StoreModel::new(load),
            writes: ChangeRate::of_writes(),
            growth: ChangeRate::of_growth(),
            writes_per_s: 0,
            growth_bytes_per_s: 0,
            work: 0,
            notices: Default::default(),
            report: Report::new(load.start_ms, duration_ms),
        };
        cluster.advance(0);
        cluster
    }

    /// Applies the load up to this time.
    fn advance(&mut self, to_ms: u64) {
        let demand = self.load.demand(&self.conditions, self.now_ms, to_ms);
        let refusal = self.store.write(self.load, &demand, to_ms);
        self.now_ms = to_ms;
        self.work += STEP_FUEL;
        if let Some(cause) = refusal {
            self.record(EventKind::WritesRefused, cause, || Event::saying(cause.to_owned()));
        }
        if to_ms >= self.conditions.until_ms {
            self.conditions = self.load.conditions(to_ms);
            self.work += STEP_FUEL * self.load.phases.len() as u64;
        }
        self.store.set_watcher(self.conditions.has_stalled_watcher);
        let writes_per_s = self.writes.sample(to_ms, self.store.revision().0);
        self.writes_per_s = u32::try_from(writes_per_s).unwrap_or(u32::MAX);
        self.growth_bytes_per_s = self.growth.sample(to_ms, self.store.in_use_bytes().cast_signed());
    }

    /// Returns the members' wall clock, which a phase may set wrong.
    fn clock_ms(&self) -> u64 {
        (self.load.start_ms + self.now_ms).saturating_add_signed(self.conditions.clock_offset_ms)
    }

    fn ctx(&self) -> Ctx {
        let revision = self.store.revision().0;
        // Seeds vary in all bits, as a member's do, but are the same in every run. The factor is that of Fibonacci
        // hashing.
        let seed = (self.report.calls + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Ctx {
            now_ms: self.clock_ms(),
            seed: seed ^ (seed >> 32),
            revision,
            compact_revision: self.store.compacted.0,
            raft_term: 1,
            raft_index: revision.unsigned_abs(),
            member: LEADER.0,
            leader: true,
            policy_epoch: 1,
            deadline_ms: 0,
        }
    }

    fn member_ids(&self) -> Vec<MemberId> {
        (1..=self.load.members).map(MemberId).collect()
    }

    /// Returns what the members answer when the leader asks for their sizes. A member that is down does not answer.
    fn spaces(&self) -> Vec<(MemberId, SpaceResponse)> {
        let lagging_watcher = self.store.watcher.filter(|needed| *needed <= self.store.revision().0);
        let mut spaces = Vec::new();
        for (position, member) in self.member_ids().into_iter().enumerate() {
            let space = SpaceResponse {
                db_bytes: self.store.db_bytes(position),
                in_use_bytes: self.store.in_use_bytes(),
                disk_free_bytes: DISK_FREE_BYTES,
                slowest_watcher: lagging_watcher.unwrap_or(0),
                p99_write_us: self.p99_write_us(),
                ..SpaceResponse::default()
            };
            spaces.push((member, space));
        }
        if self.conditions.is_member_down {
            spaces.pop();
        }
        spaces
    }

    fn p99_write_us(&self) -> u32 {
        if self.writes_per_s > 0 { self.conditions.p99_write_us } else { 0 }
    }

    /// Returns the members that a schedule sees. They never change.
    fn membership(&self) -> Vec<ClusterMember> {
        let member = |id| ClusterMember { id, name: format!("m{id}"), learner: false, build: "simulated".to_owned() };
        (1..=self.load.members).map(member).collect()
    }

    fn compact(&mut self, kind: EventKind, to: Revision, reason: &str) -> u64 {
        let freed_bytes = self.store.compact(to);
        self.record(kind, "", || Event {
            revision: Some(to.0),
            ..Event::because(format!("to revision {}", to.0), reason)
        });
        if let Some(needed) = self.store.watcher.take_if(|needed| *needed <= to.0) {
            let text = || format!("the stalled watcher needs revision {needed}, which is compacted");
            self.record(EventKind::WatcherCancelled, "", || Event::saying(text()));
        }
        freed_bytes
    }

    /// Counts a call, and reports its failure. Returns the answer and its CPU time.
    fn finish_call<R>(&mut self, kind: PolicyKind, call: SimulatedCall<R>) -> (Result<R, PluginFailure>, u64) {
        self.work += call.work;
        self.report.calls += 1;
        self.report.assumed_failures += u64::from(call.is_assumed);
        if let Err(failure) = &call.outcome {
            let cause = match failure {
                PluginFailure::OutOfFuel { .. } => "fuel",
                PluginFailure::OutOfTime { .. } => "deadline",
                PluginFailure::Trapped { .. } => "trap",
                _ => "error",
            };
            self.record(EventKind::Failure, cause, || Event::saying(failure.brief()));
        }
        if let Some(state) = call.new_state {
            self.report.state_changes += 1;
            self.report.states.insert(kind.as_str(), state.to_value());
        }
        if call.outcome.is_ok() {
            self.follow_notices(kind, call.notices);
        }
        match call.quarantine {
            Some(true) => {
                self.record(EventKind::Quarantine, "", || Event::saying(PluginFailure::Quarantined.to_string()))
            }
            Some(false) => {
                self.record(EventKind::Recovery, "", || Event::saying("the plugin answers again".to_owned()))
            }
            None => {}
        }
        (call.outcome, call.cpu_ms)
    }

    fn follow_notices(&mut self, kind: PolicyKind, raised: Vec<PluginNotice>) {
        let before = std::mem::take(&mut self.notices[kind as usize]);
        for ended in before.iter().filter(|old| raised.iter().all(|new| new.name != old.name)) {
            self.record(EventKind::NoticeEnded, "", || Event::saying(ended.name.clone()));
        }
        for PluginNotice { name, severity, text } in
            raised.iter().filter(|new| !before.iter().any(|old| is_same_notice(old, new)))
        {
            self.record(EventKind::Notice, "", || Event::saying(format!("{name} ({severity}): {text}")));
        }
        self.notices[kind as usize] = raised;
    }

    fn hold_back(&mut self, parts: impl IntoIterator<Item = HeldBack>) {
        for held_back in parts {
            self.record(EventKind::HeldBack, held_back.reason, || Event::saying(held_back.to_string()));
        }
    }

    fn record(&mut self, kind: EventKind, cause: &'static str, event: impl FnOnce() -> Event) {
        self.report.record(self.load.start_ms + self.now_ms, kind, cause, event);
    }

    /// Returns the first poll of a job that is at least `pause_ms` from now.
    fn poll_after(&self, pause_ms: u64, interval: Duration) -> u64 {
        self.now_ms + pause_ms.max(1).next_multiple_of(interval.as_secs() * 1_000)
    }
}
