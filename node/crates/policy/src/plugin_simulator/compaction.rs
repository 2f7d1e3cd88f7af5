//! The compaction job on the virtual clock. [`crate::jobs::compaction_plan`] is the real one.

use kuorum_plugin_host::simulated::{KeepsState, SimulatedPlugin};
use kuorum_plugin_host::{LastBackup, LastRun, Plan, PolicyKind};
use kuorum_proto::kuorum::v1::TimelineMark;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::clock_jump::{ClockJump, ClockReading};
use kuorum_state::policy::plan::{self, CompactionBounds, HistoryKeeper};
use kuorum_state::policy::timeline::{MarkScheduler, Timeline};
use kuorum_store::mvcc::revision::Revision;

use super::{Cluster, Event, EventKind, LEADER};
use crate::jobs::compaction_plan::{CompactionStep, GuardRails, LeaderStats, PlanningStats};
use crate::jobs::periodic_plugins::{POLL_INTERVAL, retry_ms};

/// The speed of compactions and defragmentations: 100 MB a second.
const DISK_BYTES_PER_MS: u64 = 100_000;
/// The cost of adding a mark to a full timeline, in fuel that takes as long.
const MARK_FUEL: u64 = 2_000;
/// The interval of simulated verified backups. A plugin that asks gets one from the last full hour.
const VERIFIED_EVERY_MS: u64 = 3_600_000;

pub(super) struct CompactionJob<'a> {
    plugin: SimulatedPlugin<'a>,
    timeline: Timeline,
    marker: MarkScheduler,
    due_ms: u64,
    last: Option<LastRun>,
    verified: Option<LastBackup>,
    /// The compaction that came with the last state.
    pending: Option<Revision>,
    defragments_from_ms: u64,
    /// The time since which every call has failed.
    failing_since_ms: Option<u64>,
    /// `None` until the first call of a process.
    clock: Option<ClockJump>,
}

impl<'a> CompactionJob<'a> {
    pub(super) fn new(plugin: SimulatedPlugin<'a>) -> Self {
        let (timeline, marker) = (Timeline::default(), MarkScheduler::default());
        Self {
            plugin,
            timeline,
            marker,
            due_ms: 0,
            last: None,
            verified: None,
            pending: None,
            defragments_from_ms: 0,
            failing_since_ms: None,
            clock: None,
        }
    }

    /// Forgets what only a running leader knows.
    pub(super) fn restart(&mut self) {
        (self.due_ms, self.last, self.failing_since_ms, self.clock) = (0, None, None, None);
    }

    /// Returns whether the native schedule applies.
    pub(super) fn lets_flags_compact(&self, cluster: &Cluster<'_>) -> bool {
        let (db_bytes, quota_bytes) = (cluster.store.db_bytes(0), cluster.load.quota_bytes);
        let keeper = match self.failing_since_ms {
            Some(since_ms) if plan::falls_back(cluster.now_ms - since_ms, db_bytes, quota_bytes) => {
                HistoryKeeper::FailedPlugin
            }
            Some(_) | None => HistoryKeeper::Plugin,
        };
        keeper.lets_flags_compact(db_bytes, quota_bytes)
    }

    /// Marks the timeline, and calls the plugin if it is due. Returns when it is due next.
    pub(super) fn poll(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        let revision = cluster.store.revision();
        let taken_ms = cluster.clock_ms() - cluster.clock_ms() % VERIFIED_EVERY_MS;
        if self.verified.is_none_or(|backup| backup.taken_ms != taken_ms) {
            self.verified = Some(LastBackup { revision: revision.0, taken_ms });
        }
        if let Some(mark) = self.marker.due(&self.timeline, revision, cluster.now_ms, || cluster.clock_ms()) {
            self.timeline.add_unstored(mark, revision, cluster.store.compacted);
            cluster.work += MARK_FUEL;
        }
        if let Some(to) = self.pending.filter(|to| *to > cluster.store.compacted)
            && self.bounds(cluster, &self.timeline.marks()).clamp(Some(to)).to == Some(to)
        {
            self.compact(cluster, to, "delayed by a guard rail");
        }
        if cluster.now_ms >= self.due_ms {
            let pause_ms = self.call(cluster)?;
            self.due_ms = cluster.poll_after(pause_ms, POLL_INTERVAL);
        }
        Ok(self.due_ms)
    }

    /// Calls the plugin, and executes its plan. Returns the pause before the next call.
    fn call(&mut self, cluster: &mut Cluster<'_>) -> Result<u64, KeepsState> {
        let (ctx, store) = (cluster.ctx(), &cluster.store);
        let mut stats = PlanningStats::new(LEADER, &cluster.member_ids(), &cluster.spaces(), self.timeline.marks());
        stats.last = self.last;
        let own = LeaderStats {
            live_keys: store.keys(),
            db_bytes: store.db_bytes(0),
            in_use_bytes: store.in_use_bytes(),
            quota_bytes: cluster.load.quota_bytes,
            writes_per_s: cluster.writes_per_s,
            p99_fsync_us: cluster.p99_write_us() / 2,
        };

        let call = self.plugin.compaction(cluster.now_ms, &stats.input_with(own, ctx), self.verified)?;
        let has_new_state = call.new_state.is_some();
        let (outcome, cpu_ms) = cluster.finish_call(PolicyKind::Compaction, call);
        self.failing_since_ms = outcome.is_err().then(|| self.failing_since_ms.unwrap_or(cluster.now_ms));
        let plan = match outcome {
            Ok(plan) => plan,
            Err(failure) => return Ok(plan::on_grid_ms(retry_ms(&failure, cpu_ms), ctx.now_ms)),
        };
        let bounds = self.bounds(cluster, &stats.marks);
        if has_new_state {
            self.pending = bounds.pending(plan.compact_to.map(Revision)).or(self.pending);
        }
        Ok(self.execute(cluster, &plan, stats.rails_within(bounds), cpu_ms))
    }

    fn bounds(&mut self, cluster: &Cluster<'_>, marks: &[TimelineMark]) -> CompactionBounds {
        let now = ClockReading { monotonic_ms: cluster.now_ms, clock_ms: cluster.clock_ms() };
        let clock = self.clock.get_or_insert_with(|| ClockJump::new(now));
        clock.observe(now, plan::is_near_quota(cluster.store.db_bytes(0), cluster.load.quota_bytes));
        let bounds = CompactionBounds::new(cluster.store.compacted, cluster.store.revision(), marks, now.clock_ms);
        CompactionBounds { is_clock_distrusted: clock.is_distrusted(), ..bounds }
    }

    fn compact(&mut self, cluster: &mut Cluster<'_>, to: Revision, reason: &str) {
        let freed_bytes = cluster.compact(EventKind::Compaction, to, reason);
        let took_ms = u32::try_from(freed_bytes / DISK_BYTES_PER_MS).unwrap_or(u32::MAX);
        self.last = Some(LastRun { to: to.0, at_ms: cluster.clock_ms(), took_ms, freed_bytes });
    }

    fn execute(&mut self, cluster: &mut Cluster<'_>, plan: &Plan, rails: GuardRails<'_>, cpu_ms: u64) -> u64 {
        let (now_ms, clock_ms) = (cluster.now_ms, cluster.clock_ms());
        let defrag_wait_ms = self.defragments_from_ms.saturating_sub(now_ms);
        let rails = GuardRails { defrag_wait_ms, ..rails };
        let CompactionStep { clamped, round, pause_ms, held_back } = rails.step(plan, cpu_ms);
        cluster.hold_back(held_back);
        if let Some(to) = clamped.to {
            self.compact(cluster, to, &plan.reason);
        }
        let mut took_ms = 0;
        for MemberId(member) in round.members {
            let position =
                rails.members.iter().position(|space| space.member == member).expect("the round has only members");
            let freed_bytes = cluster.store.defragment(position);
            took_ms += cluster.store.in_use_bytes() / DISK_BYTES_PER_MS;
            self.defragments_from_ms = now_ms + took_ms + plan::throttle_ms(took_ms);
            let text = || format!("member {member}, {freed_bytes} bytes freed");
            cluster.record(EventKind::Defragmentation, "", || Event::because(text(), &plan.reason));
        }
        took_ms + plan::on_grid_ms(pause_ms, clock_ms + took_ms)
    }
}
