//! Says what a change of the policies weakens, and which rules can't do what they seem to. Nothing here does I/O.
//!
//! Every command compares the plugins in force before and after it, so all commands describe an effect in the same
//! words.

mod history;

use std::collections::BTreeMap;

use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{PluginLoad, PluginMode};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plan::FALLBACK_QUOTA_PERCENT;

pub use self::history::of_quota;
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

    /// Returns the kinds for which an enforced plugin has no effect, each with the plugin that decides.
    pub fn overruling(&self, name: &str) -> Vec<(PolicyKind, &str)> {
        let Some((_, kinds)) = self.0.get(name) else { return Vec::new() };
        let mut overruling = Vec::new();
        for &kind in kinds.iter().filter(|kind| **kind != PolicyKind::Admission) {
            if let Some(decider) = self.decider(kind).filter(|decider| decider.name != name) {
                overruling.push((kind, decider.name.as_str()));
            }
        }
        overruling
    }

    /// Returns the plugin that decides for a kind other than admission: the first by name.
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
    /// A change of this plugin's mode, where the operator accepts the loss of the history that the plugin, or the
    /// policy before it, has kept.
    AcceptedLoss(&'a str),
    /// A change of any number of plugins.
    Plan,
    /// A change of any number of plugins, where the operator accepts the loss of the history that is held for them.
    AcceptedPlan,
}

impl Change<'_> {
    /// Says what the change weakens, what becomes of history and backups, and what can't take effect.
    /// `safe_kinds` are the kinds whose new policy keeps at least as much as the old one, which needs no warning.
    pub(crate) fn warnings(&self, safe_kinds: &[PolicyKind]) -> Vec<String> {
        let Self { state, after, .. } = self;
        let idle = self.started.iter().flat_map(|(content, kinds)| revision_warnings(state, after, content, kinds));
        let when = if self.scope == Scope::Load { "once activated, " } else { "" };
        let mut effects = change_warnings(state, after, safe_kinds);
        effects.extend(self.history_warning());
        if self.scope != Scope::Load && !safe_kinds.contains(&PolicyKind::Compaction) {
            effects.extend(self.replaced_history_warning());
        }
        effects.extend(self.displacement_warnings(safe_kinds));
        effects.into_iter().map(|effect| format!("{when}{effect}")).chain(idle).chain(self.idle_consent()).collect()
    }

    /// Says which flags and plugins a new decider displaces.
    fn displacement_warnings(&self, safe_kinds: &[PolicyKind]) -> Vec<String> {
        let before = InForce::of(self.state);
        let mut warnings = Vec::new();
        for kind in PolicyKind::ALL {
            if kind == PolicyKind::Admission || safe_kinds.contains(&kind) {
                continue;
            }
            let Some(PluginLoad { name, config, outside, .. }) = self.after.decider(kind) else { continue };
            match before.decider(kind) {
                Some(old) if old.name == *name => {
                    if kind == PolicyKind::BackupTarget
                        && (plan::config_value(&old.config) != plan::config_value(config) || old.outside != *outside)
                    {
                        warnings
                            .push(format!("if {name} now stores elsewhere, later restores must name the new location"));
                    }
                    continue;
                }
                Some(old) => warnings.push(format!("{name} replaces {} as the {} plugin", old.name, kind.as_str())),
                None => {}
            }
            warnings.extend(self.displaced_flags(kind).map(|flags| format!("{name} replaces {flags}")));
            let has_tail = self.state.facts.as_ref().and_then(|facts| facts.has_backup_tail);
            if kind == PolicyKind::BackupTarget && has_tail == Some(false) {
                warnings.push(format!(
                    "{name} gets no backup tail, so a restore loses the writes since the last backup: start the \
                     members with --backup-tail-interval"
                ));
            }
        }
        warnings
    }

    /// Returns the flags of the member that was asked, if a plugin of this kind overrides them.
    fn displaced_flags(&self, kind: PolicyKind) -> Option<String> {
        let has_target_flag = self.state.facts.as_ref()?.has_backup_dir;
        let has_target = has_target_flag || self.after.decider(PolicyKind::BackupTarget).is_some();
        match kind {
            PolicyKind::Compaction => Some(format!(
                "--auto-compaction-retention, which keeps {}; that flag then applies only when \
                 {FALLBACK_QUOTA_PERCENT}% of the quota is in use",
                self.auto_compaction()?
            )),
            PolicyKind::BackupSchedule if has_target => {
                Some("--backup-interval, --backup-full-interval and --backup-keep".to_owned())
            }
            PolicyKind::BackupTarget if has_target_flag => Some(
                "--backup-to or --backup-dir; that target gets no new backups, so restore from the plugin's target"
                    .to_owned(),
            ),
            PolicyKind::BackupSchedule | PolicyKind::BackupTarget | PolicyKind::Quota | PolicyKind::Admission => None,
        }
    }
}

/// Returns the warnings for a change from `state` to `after`.
fn change_warnings(state: &ClusterState, after: &InForce, safe_kinds: &[PolicyKind]) -> Vec<String> {
    let before = InForce::of(state);
    // A plugin that posts notices does more than its successor is known to do.
    let is_safely_replaced = |content: &PluginLoad, kind: PolicyKind| {
        let has_decided = before.decider(kind).is_some_and(|old| old.name == content.name);
        let posts_notices = content.outside.as_ref().is_some_and(|outside| !outside.http.is_empty());
        has_decided && safe_kinds.contains(&kind) && !posts_notices
    };
    let mut warnings = Vec::new();
    for (name, (content, kinds)) in before.0.iter().filter(|(name, _)| !after.0.contains_key(*name)) {
        if !kinds.is_empty() && kinds.iter().all(|kind| is_safely_replaced(content, *kind)) {
            continue;
        }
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
        // The preflight check shows the old policy beside the new. A member that reports nothing about its tail is too
        // old for that.
        let has_forecast = state.facts.as_ref().is_some_and(|facts| facts.has_backup_tail.is_some());
        if has_forecast && !kinds.is_empty() && kinds.iter().all(|kind| kind.is_periodic()) {
            warnings.extend(lost_receivers(&before, new));
            continue;
        }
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
            .filter(|(name, (_, kinds))| kinds.contains(&kind) && **name != decider.name && !was_idle(name))
            .filter(|(_, (content, _))| !is_safely_replaced(content, kind));
        let kind = kind.as_str();
        let decider = &decider.name;
        warnings.extend(
            idle.map(|(name, _)| {
                format!("{name} has no effect: only one {kind} plugin decides, and that is {decider}")
            }),
        );
    }
    if !safe_kinds.contains(&PolicyKind::BackupSchedule) {
        let schedules = [&before, after].map(|side| side.decider(PolicyKind::BackupSchedule));
        warnings.extend(schedule_warning(state, schedules));
    }
    warnings
}

/// Returns the warnings for the receivers that an enforced plugin no longer posts to. No preflight check shows that.
fn lost_receivers(before: &InForce, new: &PluginLoad) -> Vec<String> {
    let Some((old, _)) = before.0.get(&new.name) else { return Vec::new() };
    let [old_grants, new_grants] = [old, new].map(|content| content.outside.clone().unwrap_or_default().http);
    let lost = old_grants.iter().filter(|old| new_grants.iter().all(|new| new.name != old.name));
    lost.map(|grant| format!("{} no longer posts its notices to its {}", new.name, grant.name)).collect()
}

fn end_of(kind: PolicyKind) -> &'static str {
    match kind {
        PolicyKind::Admission => "writes that it refused are now allowed",
        PolicyKind::Compaction => "only --auto-compaction-retention compacts",
        PolicyKind::Quota => "its prefix limits and its alarm end",
        PolicyKind::BackupSchedule => "members delete new backups once they are older than --backup-keep",
        PolicyKind::BackupTarget => {
            "only members with --backup-to or --backup-dir take backups, and the current retention applies to the \
             backups in that target; to check that target, run `kuorum backup now`"
        }
    }
}

fn schedule_warning(state: &ClusterState, sides: [Option<&PluginLoad>; 2]) -> Option<String> {
    let [old, new] = sides.map(|side| side.map(|content| (&content.sha256, plan::config_value(&content.config))));
    let count = state.facts.as_ref().map_or(0, |facts| facts.backups);
    if old == new || (old.is_none() && count == 0) {
        return None;
    }
    let backups = if count > 1 { format!("{count} backups") } else { "backups".to_owned() };
    let kept = match sides[0] {
        Some(old) => format!("that {} has kept", old.name),
        None => "taken so far".to_owned(),
    };
    let unless = match state.level().require(Feature::BackupCatalog) {
        Ok(()) => "",
        Err(_) => "; BUT a member of an older release deletes them at once: see `kuorum upgrade status`",
    };
    Some(format!(
        "the {backups} {kept} stay only as long as the new schedule keeps them; what it would delete at once waits for \
         a day, unless you run `kuorum backup now --accept-retention`{unless}"
    ))
}

/// Returns the warnings for a revision that can't take effect in this cluster, beside the plugins of `after`.
fn revision_warnings(state: &ClusterState, after: &InForce, content: &PluginLoad, kinds: &[PolicyKind]) -> Vec<String> {
    let (Some(facts), name, mut warnings) = (&state.facts, &content.name, Vec::new()) else { return Vec::new() };
    if kinds.contains(&PolicyKind::Admission)
        && !facts.auth_enabled
        && unmatched::names_users(&plan::config_value(&content.config))
    {
        warnings.push(format!(
            "{name} has rules about users or roles, but authentication is off, so no client has a user or a role: run \
             `etcdctl auth enable`"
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
