//! Builds the input of a compaction plugin, on a member and in the simulator.

use std::sync::Arc;

use kuorum_base::metrics;
use kuorum_plugin_host::{Ctx, Input, LastBackup, LastRun, Mark, MemberSpace, PolicyKind, PreparedPlugin};
use kuorum_proto::kuorum::v1::{SpaceResponse, TimelineMark};
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::plan::CompactionBounds;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;

use super::{GuardRails, MemberRpcs};
use crate::jobs::{JobContext, plugin_state};

/// The input that all compaction plugins of one poll share.
pub(crate) struct PlanningStats {
    leader: MemberId,
    pub(crate) marks: Vec<TimelineMark>,
    timeline: Vec<Mark>,
    pub(crate) members: Vec<MemberSpace>,
    slowest_watcher: Option<i64>,
    p99_write_us: u32,
    pub(crate) last: Option<LastRun>,
    pub(crate) verified: Option<LastBackup>,
}

/// The figures of the member that calls the plugin.
#[derive(Clone, Copy)]
pub(crate) struct LeaderStats {
    pub(crate) live_keys: u64,
    pub(crate) db_bytes: u64,
    pub(crate) in_use_bytes: u64,
    pub(crate) quota_bytes: u64,
    pub(crate) writes_per_s: u32,
    pub(crate) p99_fsync_us: u32,
}

impl PlanningStats {
    /// Combines the timeline and the answers of the `members`. A member without an answer is unhealthy.
    pub(crate) fn new(
        leader: MemberId,
        members: &[MemberId],
        answers: &[(MemberId, SpaceResponse)],
        marks: Vec<TimelineMark>,
    ) -> Self {
        let mut spaces = Vec::new();
        for &member in members {
            let answer = answers.iter().find(|(id, _)| *id == member).map(|(_, space)| *space);
            let SpaceResponse { db_bytes, in_use_bytes, disk_free_bytes, .. } = answer.unwrap_or_default();
            let (leader, healthy) = (member == leader, answer.is_some());
            spaces.push(MemberSpace { member: member.0, leader, healthy, db_bytes, in_use_bytes, disk_free_bytes });
        }

        let needed_revisions = answers.iter().map(|(_, space)| space.slowest_watcher);
        Self {
            leader,
            timeline: marks.iter().map(|mark| Mark { revision: mark.revision, at_ms: mark.at_ms }).collect(),
            marks,
            members: spaces,
            slowest_watcher: needed_revisions.filter(|needed| *needed > 0).min(),
            p99_write_us: answers.iter().map(|(_, space)| space.p99_write_us).max().unwrap_or(0),
            last: None,
            verified: None,
        }
    }

    /// Asks the members of this cluster.
    pub(crate) async fn collect(context: &JobContext, rpcs: &Arc<impl MemberRpcs>) -> Self {
        let leader = context.consensus.status().leader.unwrap_or(context.member);
        let members = context.members.without_standbys();
        let answers = rpcs.spaces(members.clone()).await;
        let stats = Self::new(leader, &members, &answers, context.registry.timeline().marks());
        Self { verified: context.loaded_plugins.last_verified_backup(), ..stats }
    }

    /// Returns the input for a call on this member.
    pub(crate) fn input(&self, context: &JobContext, ctx: Ctx) -> Input<'_> {
        let store = context.store.get();
        let sizes = store.sizes();
        let recent = &metrics::get().recent;
        let (_, quota_bytes) = context.admitter.space();
        let own = LeaderStats {
            live_keys: store.key_count(),
            db_bytes: sizes.allocated_bytes,
            in_use_bytes: sizes.in_use_bytes,
            quota_bytes,
            writes_per_s: recent.writes_per_s(),
            p99_fsync_us: recent.fsyncs.p99_us(),
        };
        self.input_with(own, ctx)
    }

    pub(crate) fn input_with(&self, own: LeaderStats, ctx: Ctx) -> Input<'_> {
        let LeaderStats { live_keys, db_bytes, in_use_bytes, quota_bytes, writes_per_s, p99_fsync_us } = own;
        Input {
            ctx,
            timeline: &self.timeline,
            live_keys,
            versions: versions(live_keys, &ctx),
            db_bytes,
            in_use_bytes,
            quota_bytes,
            writes_per_s,
            slowest_watcher: self.slowest_watcher,
            backup_floor: None,
            members: &self.members,
            p99_write_us: self.p99_write_us,
            p99_fsync_us,
            last: self.last,
        }
    }

    /// Returns the revision that a plugin would compact to now. `None` if it compacts nothing or fails. The call has no
    /// effect.
    pub(crate) fn would_compact_to(&self, context: &JobContext, plugin: &PreparedPlugin, ctx: Ctx) -> Option<Revision> {
        let mut instance = plugin_state::preflight_instance(context, plugin, PolicyKind::Compaction).ok()?;
        let input = Input { last: None, ..self.input(context, ctx) };
        instance.compaction(&input, self.verified).ok()?.plan.compact_to.map(Revision)
    }

    pub(crate) fn rails(&self, store: &Store, ctx: &Ctx) -> GuardRails<'_> {
        self.rails_within(CompactionBounds::new(store.compacted(), store.revision(), &self.marks, ctx.now_ms))
    }

    pub(crate) fn rails_within(&self, bounds: CompactionBounds) -> GuardRails<'_> {
        GuardRails { bounds, members: &self.members, leader: self.leader, defrag_wait_ms: 0 }
    }
}

/// Returns an estimate of the versions in the store. Each revision since the compacted one left at least one.
pub(crate) fn versions(live_keys: u64, ctx: &Ctx) -> u64 {
    // The compacted revision is -1 before the first compaction.
    live_keys + u64::try_from(ctx.revision - ctx.compact_revision.max(0)).unwrap_or(0)
}
