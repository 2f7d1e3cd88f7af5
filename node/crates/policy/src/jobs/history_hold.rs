//! Applies [`history_hold`] to this member's plugins: which policy a change replaces, and what is held now.

use kuorum_base::clock::unix_ms;
use kuorum_plugin_host::{Ctx, PolicyKind, PreparedPlugin};
use kuorum_proto::kuorum::v1::plugin_command::Change;
use kuorum_proto::kuorum::v1::{Plugin, PluginMode, ReplacedPolicy};
use kuorum_state::policy::history_hold::{self, HOLD_MS};
use kuorum_state::policy::plugins::foresee;
use kuorum_store::mvcc::revision::Revision;

use super::JobContext;
use super::compaction_plan::PlanningStats;
use super::forecast::{Comparison, Forecast};

/// Returns the compaction policy that a change of this plugin replaces, if it lets another revision decide.
pub fn replaced_by(context: &JobContext, name: &str, change: &Change) -> Option<ReplacedPolicy> {
    let registry = &context.registry;
    let replaced = in_force(context);
    let mut after = registry.list();
    let changed = after.iter_mut().find(|plugin| plugin.name == name)?;
    // Apply refuses a change that is refused here.
    *changed = foresee(Some(changed), change.clone(), registry.epoch().get(), &[]).ok()??;
    let successor = decider(context, &after)?;
    if successor.current.as_ref()?.identity == replaced.identity {
        return None;
    }

    // The leader's clock ends the hold, and has dated the timeline. This member's may be behind.
    let marked_ms = registry.timeline().marks().last().map_or(0, |mark| mark.at_ms);
    let until_ms = unix_ms().max(marked_ms).saturating_add(HOLD_MS);
    Some(ReplacedPolicy { successor: successor.name.clone(), until_ms, ..replaced })
}

/// Returns the policy that the next change would replace. It has no successor and no hold yet.
pub(super) fn in_force(context: &JobContext) -> ReplacedPolicy {
    let JobContext { registry, store, .. } = context;
    // Without a plugin, the history is held for the last one, or else the flags are the policy.
    let plugin = match decider(context, &registry.list()) {
        Some(decider) => decider.name.clone(),
        None => registry.history_held_for(store.get().compacted()).unwrap_or_default(),
    };
    let revision = registry.get(&plugin).and_then(|plugin| plugin.current);
    let identity = revision.map(|revision| revision.identity).unwrap_or_default();
    ReplacedPolicy { plugin, identity, ..ReplacedPolicy::default() }
}

/// Returns true if a plugin keeps all that a replaced policy would keep, so that its hold has no effect.
/// It may block for seconds.
pub(super) fn is_needless(
    context: &JobContext,
    stats: &PlanningStats,
    (replaced, successor): (&ReplacedPolicy, &PreparedPlugin),
    ctx: Ctx,
) -> bool {
    if context.loaded_plugins.waits().is_needless(replaced) {
        return true;
    }
    let plugin = context.loaded_plugins.prepared(&replaced.identity);
    if plugin.is_none() && !replaced.plugin.is_empty() {
        return false;
    }
    let old = Forecast::new(context, plugin.as_ref(), ctx);
    Comparison::new(old, Forecast::new(context, Some(successor), ctx)).keeps_history(stats)
}

/// Returns the holders that `status` reports: none, unless the leader has found that the enforced plugin may compact
/// history that one of them would keep.
pub fn reported_holders(context: &JobContext) -> Vec<ReplacedPolicy> {
    let mut holders = holders(context);
    let table = context.loaded_plugins.table();
    let Some(decider) = table.decider(PolicyKind::Compaction) else { return holders };
    if !context.loaded_plugins.waits().is_needed(&holders, decider.identity()) {
        holders.clear();
    }
    holders
}

/// Returns the first enforced plugin that may be a compaction plugin.
fn decider<'a>(context: &JobContext, plugins: &'a [Plugin]) -> Option<&'a Plugin> {
    plugins.iter().find(|plugin| {
        let Some(current) = &plugin.current else { return false };
        let scope = context.loaded_plugins.scope(&current.identity);
        current.mode() == PluginMode::Enforce && scope.is_none_or(|scope| scope.declares(PolicyKind::Compaction))
    })
}

/// Returns the policies whose history is held against the enforced compaction plugin.
pub fn holders(context: &JobContext) -> Vec<ReplacedPolicy> {
    let table = context.loaded_plugins.table();
    let Some(decider) = table.decider(PolicyKind::Compaction) else { return Vec::new() };
    history_hold::holders(
        &context.registry.replaced_policies(),
        decider.identity(),
        context.flags.compaction,
        unix_ms(),
    )
}

/// See [`history_hold::bound`]. `plan_of` asks a replaced plugin.
pub(super) fn bound(context: &JobContext, plan_of: impl Fn(&PreparedPlugin) -> Option<Revision>) -> Option<Revision> {
    history_hold::bound(&holders(context), |holder| {
        if holder.plugin.is_empty() {
            let marks = context.registry.timeline().marks();
            return context.flags.compaction.oldest_kept(context.store.get().revision(), &marks, unix_ms());
        }
        plan_of(&context.loaded_plugins.prepared(&holder.identity)?)
    })
}
