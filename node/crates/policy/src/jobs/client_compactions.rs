//! Finds out whether a client's compaction has removed history that the compaction plugin would have kept.
//!
//! As in etcd, no policy can refuse a compaction. So the member that served it asks the plugin afterwards.

use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_base::warn;
use kuorum_plugin_host::{Ctx, PolicyKind};
use kuorum_proto::kuorum::v1::CompactionOverride;

use super::compaction_plan::{MemberRpcs, PlanningStats};
use super::periodic_plugins::POLL_INTERVAL;
use super::{JobContext, blocking, history_hold};
use crate::loaded_plugins::overrides::ClientCompaction;

/// Runs the job until the future is dropped.
pub async fn run(context: Arc<JobContext>, rpcs: Arc<impl MemberRpcs>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let overrides = context.loaded_plugins.overrides();
        let Some(compaction) = overrides.take_unchecked() else { continue };
        let Some(plugin) = defeated_plugin(&context, &rpcs, &compaction).await else { continue };
        let ClientCompaction { to, client, .. } = compaction;
        warn!(
            "a client has compacted history that a plugin would keep",
            plugin = plugin.as_str(),
            revision = to.0,
            remote = client.as_str()
        );
        overrides.record(CompactionOverride { plugin, revision: to.0, at_ms: unix_ms(), client });
    }
}

/// Returns the plugin under which the store would not have been compacted so far.
async fn defeated_plugin(
    context: &Arc<JobContext>,
    rpcs: &Arc<impl MemberRpcs>,
    compaction: &ClientCompaction,
) -> Option<String> {
    let Some(decider) = context.loaded_plugins.table().decider(PolicyKind::Compaction).cloned() else {
        return context.registry.history_held_for(compaction.from);
    };
    if !decider.is_known() {
        return None;
    }
    let stats = PlanningStats::collect(context, rpcs).await;
    let ctx = Ctx { compact_revision: compaction.from.0, ..context.leaders_ctx() };
    let (context, plugin) = (Arc::clone(context), decider.prepared().cloned());
    let allowed = blocking(move || {
        let planned = stats.would_compact_to(&context, &plugin?, ctx)?;
        let held_from = history_hold::bound(&context, |replaced| stats.would_compact_to(&context, replaced, ctx));
        Some(planned.min(held_from.unwrap_or(planned)))
    });
    let is_defeated = allowed.await.is_none_or(|allowed| allowed < compaction.to);
    is_defeated.then(|| decider.name.clone())
}
