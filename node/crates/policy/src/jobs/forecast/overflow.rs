//! Calls a compaction plugin on a store that grows, to find when its history no longer fits into the quota.

use kuorum_base::clock::{Stopwatch, duration};
use kuorum_base::size::size_text;
use kuorum_plugin_host::{Ctx, Input, LastBackup, LastRun, Mark, MemberSpace, PolicyKind, TestInstance, with_cpu_ms};
use kuorum_proto::kuorum::v1::HistoryOverflow;
use kuorum_state::policy::compaction::AutoCompactionMode;
use kuorum_state::policy::plan::{self, CompactionBounds, FALLBACK_QUOTA_PERCENT};
use kuorum_store::mvcc::revision::Revision;

use super::growth::{HistoryGrowth, MeasuredStore, PolicyStep};
use super::{CPU_MS_MAX, DAY_MS, Forecast, HOUR_MS, TIME_MAX};
use crate::jobs::compaction_plan::{PlanningStats, versions};

/// The calls of one plugin on the growing store.
struct GrowingRun<'a> {
    growth: &'a HistoryGrowth<'a>,
    /// The real input.
    present: Input<'a>,
    has_backups: bool,
    last: Option<LastRun>,
}

impl Forecast<'_> {
    /// Returns `None` if the history fits, and also if the plugin fails or the time is used up.
    pub(in crate::jobs) fn overflow(&mut self, stats: &PlanningStats) -> Option<HistoryOverflow> {
        let present = stats.input(self.context, self.start);
        let growth = HistoryGrowth::of(MeasuredStore {
            now_ms: self.start.now_ms,
            revision: self.start.revision,
            compacted: self.start.compact_revision,
            in_use_bytes: present.in_use_bytes,
            history_bytes: self.context.store.get().history_bytes(),
            writes_per_s: present.writes_per_s,
            marks: &stats.marks,
        })?;

        let quota_bytes = present.quota_bytes;
        if quota_bytes == 0 {
            return None;
        }
        // Near the quota the flags compact too, so the plugin's retention ends there.
        let has_flags = self.context.flags.compaction != AutoCompactionMode::Off;
        let limit_bytes = if has_flags { quota_bytes / 100 * FALLBACK_QUOTA_PERCENT } else { quota_bytes };

        let mut run = GrowingRun { growth: &growth, present, has_backups: stats.verified.is_some(), last: None };
        let (began, mut cpu_ms) = (Stopwatch::start(), 0);
        let at_ms = growth.overflow_ms(limit_bytes, |now_ms, compacted| {
            let (step, took_ms) = with_cpu_ms(|| {
                self.renew_instance(PolicyKind::Compaction).ok()?;
                run.call(self.instance.as_mut()?, now_ms, compacted)
            });
            cpu_ms += took_ms;
            step.filter(|_| cpu_ms <= CPU_MS_MAX && began.elapsed() <= TIME_MAX)
        })?;

        let bytes_per_s = growth.bytes_per_s();
        let (rate, quota, when) = (size_text(bytes_per_s), size_text(quota_bytes), when(at_ms - self.start.now_ms));
        let effect = if has_flags {
            format!(
                "{FALLBACK_QUOTA_PERCENT}% of the quota of {quota} {when}, and --auto-compaction-retention would then \
                 compact it"
            )
        } else {
            format!("the quota of {quota} {when}, and puts would then be refused")
        };
        let text = format!(
            "at the present write rate of {rate} a second, its history would reach {effect}: keep less history, or \
             raise the quota"
        );
        Some(HistoryOverflow { text, at_ms, bytes_per_s })
    }
}

impl GrowingRun<'_> {
    /// Calls the plugin at a future time. Returns `None` if it fails.
    fn call(&mut self, instance: &mut TestInstance<'_>, now_ms: u64, compacted: i64) -> Option<PolicyStep> {
        let Self { growth, present, .. } = self;
        let revision = growth.revision_at(now_ms);
        let ctx = Ctx { now_ms, revision, compact_revision: compacted, ..present.ctx };
        let marks = growth.marks(now_ms, compacted);
        let timeline = Vec::from_iter(marks.iter().map(|mark| Mark { revision: mark.revision, at_ms: mark.at_ms }));
        let bytes = growth.in_use_bytes(now_ms, compacted);
        let grown = |member: &MemberSpace| MemberSpace { db_bytes: bytes, in_use_bytes: bytes, ..*member };
        let members = Vec::from_iter(present.members.iter().map(grown));

        // A slow disk, a lagging watcher and a late backup pass, so they must not draw a warning about the retention.
        let verified = self.has_backups.then_some(LastBackup { revision, taken_ms: now_ms });
        let input = Input {
            ctx,
            timeline: &timeline,
            versions: versions(present.live_keys, &ctx),
            db_bytes: bytes,
            in_use_bytes: bytes,
            writes_per_s: growth.writes_per_s(),
            slowest_watcher: None,
            members: &members,
            p99_write_us: 0,
            p99_fsync_us: 0,
            last: self.last,
            ..*present
        };
        let plan = instance.compaction(&input, verified).ok()?.plan;

        let bounds = CompactionBounds::new(Revision(compacted), Revision(revision), &marks, now_ms);
        let compact_to = bounds.clamp(plan.compact_to.map(Revision)).to.map(|to| to.0);
        if let Some(to) = compact_to {
            let freed_bytes = bytes - growth.in_use_bytes(now_ms, to);
            self.last = Some(LastRun { to, at_ms: now_ms, took_ms: 0, freed_bytes });
        }
        Some(PolicyStep { compact_to, pause_ms: plan::next_call_ms(plan.next_call_in_ms) })
    }
}

/// Says how far ahead a time is, no more exactly than a forecast can be.
fn when(ahead_ms: u64) -> String {
    match ahead_ms {
        ..1_000 => "at once".to_owned(),
        _ if ahead_ms >= 2 * DAY_MS => format!("in about {} days", ahead_ms / DAY_MS),
        _ if ahead_ms >= 2 * HOUR_MS => format!("in about {} hours", ahead_ms / HOUR_MS),
        _ => format!("in about {}", duration::text((ahead_ms / 1_000).cast_signed() * 1_000_000_000)),
    }
}
