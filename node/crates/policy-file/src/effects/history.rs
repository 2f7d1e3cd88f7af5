//! Says what a change of the policies does to the history that the compaction policy has kept.

use kuorum_base::clock::date;
use kuorum_base::command::{Command, PluginAction};
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::ReplacedPolicy;
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plan::{FALLBACK_QUOTA_PERCENT, is_near_quota};

use super::{Change, InForce, Scope};
use crate::plan::{self, ClusterState};

/// The part of a configuration that a warning shows.
const CONFIG_CHARS_MAX: usize = 1_000;

impl Change<'_> {
    /// Returns the plugin that `--accept-loss` releases history for. `None` if that flag is missing, or has no effect.
    pub fn released(&self) -> Option<String> {
        let Some(successor) = self.after.decider(PolicyKind::Compaction) else {
            return self.last_keeper().filter(|keeper| self.accepts_loss_of(keeper));
        };
        let is_accepted = |plugin: &str| self.accepts_loss_of(plugin) || self.accepts_loss_of(&successor.name);
        let ends_new_hold = self.replaced().is_some_and(|replaced| is_accepted(&replaced));
        let ends_old_hold = holders(self.state).iter().any(|holder| is_accepted(&holder.plugin));
        (ends_new_hold || ends_old_hold).then(|| successor.name.clone())
    }

    /// Returns whether the new compaction policy may at once remove history that the old one would keep.
    pub fn risks_history(&self) -> bool {
        self.replaced().is_some() && (self.released().is_some() || self.why_unheld().is_some())
    }

    /// Returns whether the history of the replaced compaction policy is held after the change.
    pub(crate) fn holds_history(&self) -> bool {
        self.replaced().is_some() && !self.risks_history()
    }

    fn accepts_loss_of(&self, name: &str) -> bool {
        if self.scope != Scope::AcceptedPlan {
            return self.scope == Scope::AcceptedLoss(name);
        }
        // A flag that is left in a pipeline must not end the hold of a plugin that its file has nothing to do with.
        let is_started = self.started.iter().any(|(content, _)| content.name == name);
        let is_ended = InForce::of(self.state).0.contains_key(name) && !self.after.0.contains_key(name);
        is_started || is_ended
    }

    /// Returns the plugin or flag whose compaction policy another revision replaces.
    fn replaced(&self) -> Option<String> {
        let successor = self.after.decider(PolicyKind::Compaction)?;
        let Some(name) = keeper(self.state) else {
            return self.auto_compaction().map(|_| "--auto-compaction-retention".to_owned());
        };
        let current = self.state.get(&name).and_then(|plugin| plugin.current.as_ref());
        let stays = name == successor.name && current.is_some_and(|current| plan::has_content(current, successor));
        (!stays).then_some(name)
    }

    /// Returns why the cluster would not hold the history of a replaced policy.
    fn why_unheld(&self) -> Option<String> {
        if let Err(too_low) = self.state.level().require(Feature::ReplacedPolicies) {
            return Some(too_low.to_string());
        }
        is_near_quota(self.state.db_bytes, self.state.quota_bytes)
            .then(|| format!("{FALLBACK_QUOTA_PERCENT}% of the quota is in use"))
    }

    /// Returns the warning about the history, if a compaction plugin decides after the change.
    pub(super) fn replaced_history_warning(&self) -> Option<String> {
        let name = &self.after.decider(PolicyKind::Compaction)?.name;
        let unheld = format!("{name} may compact at once, and no rollback brings that history back");
        if self.released().is_some() {
            return Some(unheld);
        }
        let replaced = self.replaced()?;
        if let Some(reason) = self.why_unheld() {
            return Some(format!("{unheld}: {reason}"));
        }
        let replaced = if replaced == *name { "its replaced revision".to_owned() } else { replaced };
        let accept = Command::Plugin { action: PluginAction::EndHold(None), name };
        let dropped = self.dropped_revision().unwrap_or_default();
        Some(format!(
            "{name} may compact history that {replaced} would keep; that history is held for an hour, or until \
             {FALLBACK_QUOTA_PERCENT}% of the quota is in use, and `{accept}` ends the hold{dropped}"
        ))
    }

    /// Returns the end of that warning for a second change within a hold. It drops the revision that a rollback would
    /// have brought back.
    fn dropped_revision(&self) -> Option<String> {
        let successor = self.after.decider(PolicyKind::Compaction)?;
        let name = self.replaced().filter(|name| *name == successor.name)?;
        let previous = self.state.get(&name)?.previous.as_ref()?;
        let holder = holders(self.state).iter().rfind(|holder| holder.identity == previous.identity)?;
        if plan::has_content(previous, successor) {
            return None;
        }
        let config = plan::config_value(&previous.config).to_string();
        Some(format!(
            ". A rollback can no longer return to revision {}, so the hold covers all history until {}; its \
             configuration was {config:.CONFIG_CHARS_MAX$}",
            previous.number,
            date::text(holder.until_ms)
        ))
    }

    /// Returns the plugin whose history no plugin keeps after the change.
    fn last_keeper(&self) -> Option<String> {
        if self.after.decider(PolicyKind::Compaction).is_some() {
            return None;
        }
        let held_for = self.state.facts.as_ref().map(|facts| facts.history_held_for.as_str());
        let held_for = held_for.filter(|name| match self.scope {
            Scope::Mode(named) => named == *name,
            Scope::AcceptedLoss(_) | Scope::AcceptedPlan => !name.is_empty(),
            Scope::Load | Scope::Plan => false,
        });
        let ended = InForce::of(self.state).decider(PolicyKind::Compaction).map(|decider| decider.name.clone());
        ended.or(held_for.map(str::to_owned))
    }

    /// Returns the warning about the history, if no compaction plugin decides after the change.
    pub(super) fn history_warning(&self) -> Option<String> {
        let name = &self.last_keeper()?;
        let flag = match self.auto_compaction() {
            Some(kept) => format!("--auto-compaction-retention, which keeps only {kept}"),
            None => "--auto-compaction-retention, if the leader has it".to_owned(),
        };
        if self.accepts_loss_of(name) || self.state.level().require(Feature::HeldHistory).is_err() {
            return Some(format!("the history that {name} has kept may be compacted by {flag}"));
        }
        if is_near_quota(self.state.db_bytes, self.state.quota_bytes) {
            return Some(format!(
                "the history that {name} has kept may be compacted by {flag}, since the quota is nearly used up"
            ));
        }
        let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
        Some(format!(
            "the history that {name} has kept is held until {FALLBACK_QUOTA_PERCENT}% of the quota is in use, or until \
             you run `{accept}`; after that, the policy is {flag}"
        ))
    }

    pub(super) fn idle_consent(&self) -> Option<String> {
        if self.released().is_some() {
            return None;
        }
        match self.scope {
            Scope::AcceptedLoss(name) => Some(format!("no history is held for {name}, so --accept-loss has no effect")),
            Scope::AcceptedPlan => {
                Some("no history is held for the plugins of this file, so --accept-loss has no effect".to_owned())
            }
            Scope::Load | Scope::Mode(_) | Scope::Plan => None,
        }
    }

    /// Returns the reason to refuse the change: it costs history that the cluster can't hold, and nobody has accepted
    /// that.
    pub(crate) fn unaccepted_loss(&self) -> Option<String> {
        let (name, kept) = (&self.last_keeper()?, self.auto_compaction()?);
        let too_low = self.state.level().require(Feature::HeldHistory).err()?;
        let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
        (self.scope != Scope::Load && !self.accepts_loss_of(name)).then(|| {
            format!("without {name}, --auto-compaction-retention keeps only {kept}; {too_low}, or else run `{accept}`")
        })
    }

    pub(super) fn auto_compaction(&self) -> Option<&str> {
        self.state.facts.as_ref().map(|facts| facts.auto_compaction.as_str()).filter(|kept| !kept.is_empty())
    }
}

/// Returns the warning for a quota under which the history of a compaction plugin is no longer safe.
pub fn of_quota(state: &ClusterState, after: &InForce, quota_bytes: u64) -> Option<String> {
    let name = keeper(state)?;
    if !is_near_quota(state.db_bytes, quota_bytes) {
        return None;
    }
    let has_flags = state.facts.as_ref().is_some_and(|facts| !facts.auto_compaction.is_empty());
    let effect = if has_flags || after.decider(PolicyKind::Compaction).is_none() {
        format!(
            "the history that {name} has kept may be compacted by --auto-compaction-retention: if you need that \
             history, set a larger quota now"
        )
    } else {
        "no history is held after a change of the compaction policy, and a new policy may compact it at once: set a \
         larger quota before such a change"
            .to_owned()
    };
    Some(format!("the database uses at least {FALLBACK_QUOTA_PERCENT}% of this quota, so {effect}"))
}

/// Returns the compaction plugin in force, or else the one whose history is held.
fn keeper(state: &ClusterState) -> Option<String> {
    let held_for = state.facts.as_ref().map(|facts| facts.history_held_for.clone()).filter(|name| !name.is_empty());
    InForce::of(state).decider(PolicyKind::Compaction).map(|decider| decider.name.clone()).or(held_for)
}

fn holders(state: &ClusterState) -> &[ReplacedPolicy] {
    state.facts.as_ref().map_or(&[], |facts| &facts.replaced_policies)
}
