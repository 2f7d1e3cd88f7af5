//! Says what a change of the policies weakens, and which rules can't do what they seem to. Nothing here does I/O.
//!
//! Every command compares the plugins in force before and after it, so all word one effect alike.

use std::collections::BTreeMap;

use kuorum_base::command::{Command, PluginAction};
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{PluginLoad, PluginMode};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plan::{FALLBACK_QUOTA_PERCENT, is_near_quota};

use super::plan::{self, ClusterState};
use super::{diff, unmatched};

/// The fields that one warning names.
const FIELDS_SHOWN_MAX: usize = 8;

/// The enforced plugins by name, each with its content and its kinds.
#[derive(Clone)]
pub struct InForce(pub BTreeMap<String, (PluginLoad, Vec<PolicyKind>)>);

impl InForce {
    pub fn of(state: &ClusterState) -> Self {
        let enforced = state.plugins.iter().filter_map(|plugin| {
            let current = plugin.current.as_ref().filter(|current| current.mode() == PluginMode::Enforce)?;
            let kinds = state.kinds(&plugin.name, current);
            Some((plugin.name.clone(), (plan::content_of(&plugin.name, current), kinds)))
        });
        Self(enforced.collect())
    }

    /// The plugin that decides for a kind other than admission: the first by name.
    pub(crate) fn decider(&self, kind: PolicyKind) -> Option<&PluginLoad> {
        self.0.values().find(|(_, kinds)| kinds.contains(&kind)).map(|(content, _)| content)
    }
}

/// The effect of a command on the policies.
pub struct Change<'a> {
    pub state: &'a ClusterState,
    pub after: InForce,
    /// The revisions that it sets to work, in shadow too, each with its kinds.
    pub started: Vec<(PluginLoad, Vec<PolicyKind>)>,
    pub scope: Scope<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// A load. `after` comes about only once it is activated.
    Load,
    /// A change of this plugin's mode, or its removal.
    Mode(&'a str),
    /// The same, and the operator accepts the loss of the history that it has kept.
    AcceptedLoss(&'a str),
    /// A change of any number of plugins.
    Plan,
}

impl Change<'_> {
    /// Says what the change weakens, what becomes of history and backups, and what can't take effect.
    pub fn warnings(&self) -> Vec<String> {
        let Self { state, after, .. } = self;
        let idle = self.started.iter().flat_map(|(content, kinds)| of_revision(state, after, content, kinds));
        let when = if self.scope == Scope::Load { "once activated, " } else { "" };
        let effects = of_change(state, after).into_iter().chain(self.of_history());
        effects.map(|effect| format!("{when}{effect}")).chain(idle).chain(self.idle_consent()).collect()
    }

    /// The plugin whose history no plugin keeps after the change.
    fn last_keeper(&self) -> Option<String> {
        if self.after.decider(PolicyKind::Compaction).is_some() {
            return None;
        }
        let held_for = self.state.facts.as_ref().map(|facts| facts.history_held_for.as_str());
        let held_for = held_for.filter(|name| match self.scope {
            Scope::Mode(named) => named == *name,
            Scope::AcceptedLoss(_) => !name.is_empty(),
            Scope::Load | Scope::Plan => false,
        });
        let ended = InForce::of(self.state).decider(PolicyKind::Compaction).map(|decider| decider.name.clone());
        ended.or(held_for.map(str::to_owned))
    }

    fn of_history(&self) -> Option<String> {
        let name = &self.last_keeper()?;
        let flag = match self.auto_compaction() {
            Some(kept) => format!("--auto-compaction-retention, which keeps only {kept}"),
            None => "--auto-compaction-retention, if the leader has it".to_owned(),
        };
        if self.scope == Scope::AcceptedLoss(name) || self.state.level().require(Feature::HeldHistory).is_err() {
            return Some(format!("the history that {name} has kept is left to {flag}"));
        }
        if is_near_quota(self.state.db_bytes, self.state.quota_bytes) {
            return Some(format!("the history that {name} has kept is left to {flag}, since the quota is near"));
        }
        let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
        Some(format!(
            "the history that {name} has kept is held until {FALLBACK_QUOTA_PERCENT}% of the quota is in use, or \
             `{accept}` leaves it to {flag}"
        ))
    }

    fn idle_consent(&self) -> Option<String> {
        let Scope::AcceptedLoss(name) = self.scope else { return None };
        self.last_keeper()
            .is_none_or(|keeper| keeper != name)
            .then(|| format!("no history is held for {name}, so --accept-loss has no effect"))
    }

    /// The reason to refuse the change: it costs history that the cluster can't hold, and nobody has accepted that.
    pub(crate) fn unaccepted_loss(&self) -> Option<String> {
        let (name, kept) = (&self.last_keeper()?, self.auto_compaction()?);
        let too_low = self.state.level().require(Feature::HeldHistory).err()?;
        let accept = Command::Plugin { action: PluginAction::AcceptLoss, name };
        (self.scope != Scope::Load && self.scope != Scope::AcceptedLoss(name)).then(|| {
            format!("without {name}, --auto-compaction-retention keeps only {kept}; {too_low}, or else run `{accept}`")
        })
    }

    fn auto_compaction(&self) -> Option<&str> {
        self.state.facts.as_ref().map(|facts| facts.auto_compaction.as_str()).filter(|kept| !kept.is_empty())
    }
}

/// The warning for a quota under which the history of a compaction plugin is no longer held.
pub fn of_quota(state: &ClusterState, after: &InForce, quota_bytes: u64) -> Option<String> {
    let held_for = state.facts.as_ref().map(|facts| facts.history_held_for.clone()).filter(|name| !name.is_empty());
    let name = InForce::of(state).decider(PolicyKind::Compaction).map(|decider| decider.name.clone()).or(held_for)?;
    (after.decider(PolicyKind::Compaction).is_none() && is_near_quota(state.db_bytes, quota_bytes)).then(|| {
        format!(
            "the database has {FALLBACK_QUOTA_PERCENT}% of this quota, so the history that {name} has kept is left to \
             --auto-compaction-retention"
        )
    })
}

/// The warnings for a change from `state` to `after`.
fn of_change(state: &ClusterState, after: &InForce) -> Vec<String> {
    let before = InForce::of(state);
    let mut warnings = Vec::new();
    for (name, (_, kinds)) in before.0.iter().filter(|(name, _)| !after.0.contains_key(*name)) {
        let ends = kinds.iter().filter(|kind| **kind == PolicyKind::Admission || after.decider(**kind).is_none());
        let ends: String = ends.map(|kind| format!("; {}", end_of(*kind))).collect();
        warnings.push(format!("{name} is no longer enforced{ends}"));
    }
    for (name, (new, kinds)) in &after.0 {
        let lost = before
            .0
            .get(name)
            .into_iter()
            .flat_map(|(_, old)| old)
            .filter(|old| !kinds.is_empty() && !kinds.contains(old));
        warnings
            .extend(lost.map(|kind| format!("{name} is no longer of the kind {}; {}", kind.as_str(), end_of(*kind))));
        // The current revision is the last one that was enforced, even if it is off for a while.
        let Some(current) = state.get(name).and_then(|plugin| plugin.current.as_ref()) else { continue };
        let mut fields = diff::weakening_fields(&plan::content_of(name, current), new);
        if fields.len() > FIELDS_SHOWN_MAX {
            let more = fields.split_off(FIELDS_SHOWN_MAX).len();
            fields.push(format!("and {more} more"));
        }
        warnings.extend((!fields.is_empty()).then(|| format!("this may weaken {name}: {}", fields.join(", "))));
    }
    for kind in PolicyKind::ALL.into_iter().filter(|kind| *kind != PolicyKind::Admission) {
        let Some(decider) = after.decider(kind) else { continue };
        let was_idle =
            |name: &String| before.0.contains_key(name) && before.decider(kind).is_none_or(|old| old.name != *name);
        let idle = after
            .0
            .iter()
            .filter(|(name, (_, kinds))| kinds.contains(&kind) && **name != decider.name && !was_idle(name));
        let kind = kind.as_str();
        let decider = &decider.name;
        warnings.extend(
            idle.map(|(name, _)| {
                format!("{name} has no effect: only one {kind} plugin decides, and that is {decider}")
            }),
        );
    }
    warnings.extend(of_schedule(state, [&before, after].map(|side| side.decider(PolicyKind::BackupSchedule))));
    warnings
}

fn end_of(kind: PolicyKind) -> &'static str {
    match kind {
        PolicyKind::Admission => "the writes that it refused pass",
        PolicyKind::Compaction => "only --auto-compaction-retention compacts",
        PolicyKind::Quota => "its prefix limits and its alarm end",
        PolicyKind::BackupSchedule => "members delete new backups when those are older than their --backup-keep",
        PolicyKind::BackupTarget => {
            "only members with --backup-to or --backup-dir take backups, and the retention in force applies to \
             those that are there; that target is not tried, so run `kuorum backup now`"
        }
    }
}

fn of_schedule(state: &ClusterState, sides: [Option<&PluginLoad>; 2]) -> Option<String> {
    let [old, new] = sides.map(|side| side.map(|content| (&content.sha256, plan::config_value(&content.config))));
    let count = state.facts.as_ref().map_or(0, |facts| facts.backups);
    if old == new || (old.is_none() && count == 0) {
        return None;
    }
    let backups = if count > 1 { format!("{count} backups") } else { "backups".to_owned() };
    let kept = sides[0].map_or_else(
        || "so far stay for their --backup-keep, or".to_owned(),
        |old| format!("that {} has kept stay", old.name),
    );
    let unless = match state.level().require(Feature::BackupCatalog) {
        Ok(()) => "",
        Err(_) => "; BUT a member of an older release deletes them at once: see `kuorum upgrade status`",
    };
    Some(format!(
        "the {backups} {kept} until `kuorum backup now --accept-retention` lets the new schedule delete them{unless}"
    ))
}

/// The warnings for a revision that can't take effect in this cluster, beside the plugins of `after`.
fn of_revision(state: &ClusterState, after: &InForce, content: &PluginLoad, kinds: &[PolicyKind]) -> Vec<String> {
    let (Some(facts), name, mut warnings) = (&state.facts, &content.name, Vec::new()) else { return Vec::new() };
    if kinds.contains(&PolicyKind::Admission)
        && !facts.auth_enabled
        && unmatched::names_users(&plan::config_value(&content.config))
    {
        warnings.push(format!(
            "{name} has rules about users or roles, but authentication is off, so no client has any: run `etcdctl auth \
             enable`"
        ));
    }
    let has_target = facts.has_backup_dir
        || kinds.contains(&PolicyKind::BackupTarget)
        || after.decider(PolicyKind::BackupTarget).is_some();
    if kinds.contains(&PolicyKind::BackupSchedule) && !has_target {
        warnings
            .push(format!("{name} takes no backups on this member, which has no target: start it with --backup-to"));
    }
    warnings
}
