//! Compares policies with a cluster's state, and orders the changes. Nothing here does I/O.
//!
//! A plugin is as wanted if one of its revisions, the *target*, has the wanted content and mode, the other one is off,
//! and no candidate with other content is pending. Content is compared by meaning, so the order of JSON keys and of
//! grants does not count, and neither does the place that a component came from.

use anyhow::{Result, bail};
use kuorum_client::{output, units};
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginLoad, PluginMode, PluginRevision, PluginStanding, PolicyFacts, QuotaDecision, QuotaMember, QuotaSize,
};
use kuorum_state::cluster::Level;
use kuorum_state::policy::plugins::PLUGINS_MAX;
use serde_json::Value;

use super::effects::{Change, InForce, Scope};
use super::policies::{Policies, WantedPlugin};
use super::quota_change;
use crate::preflight::{FailurePolicy, PreflightRevision, Subject};

#[derive(Default)]
pub struct ClusterState {
    pub epoch: u64,
    pub plugins: Vec<Plugin>,
    pub standings: Vec<PluginStanding>,
    pub member_ids: Vec<u64>,
    /// The names of the members that have not answered.
    pub silent_members: Vec<String>,
    /// The quota that is set for all members.
    pub quota: QuotaSize,
    /// The quota in effect, which may come from a flag. 0 if there is none.
    pub quota_bytes: u64,
    /// The size of the largest member's database.
    pub db_bytes: u64,
    /// The size and the quota flag of each member.
    pub spaces: Vec<QuotaMember>,
    /// Whether the alarm NOSPACE is raised.
    pub is_full: bool,
    pub decision: Option<QuotaDecision>,
    /// The member's report on its flags and backups. `None` from a member of an older release.
    pub facts: Option<PolicyFacts>,
}

/// The treatment of plugins that the policies do not name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unnamed {
    Keep,
    Remove,
}

pub struct Plan<'a> {
    pub state: &'a ClusterState,
    pub plugins: Vec<PluginPlan<'a>>,
    /// The plugins that the policies do not name.
    pub others: Vec<&'a Plugin>,
    pub unnamed: Unnamed,
    /// The new quota, if it changes.
    pub quota: Option<QuotaSize>,
    pub warnings: Vec<String>,
    pub scope: Scope<'a>,
}

pub struct PluginPlan<'a> {
    pub wanted: &'a WantedPlugin,
    pub found: Option<&'a Plugin>,
    /// The revision that has the wanted content. `None` until one is loaded.
    pub target: Option<&'a PluginRevision>,
}

/// A change after the loads.
#[derive(PartialEq, Debug)]
pub enum Step<'a> {
    /// Revision 0 stands for all.
    SetMode {
        name: &'a str,
        revision: u64,
        mode: PluginMode,
    },
    /// Drops the candidate, by loading the current revision again.
    DropCandidate {
        name: &'a str,
        current: &'a PluginRevision,
    },
    Remove(&'a str),
}

impl ClusterState {
    pub fn get(&self, name: &str) -> Option<&Plugin> {
        self.plugins.iter().find(|plugin| plugin.name == name)
    }

    /// Returns why a member could not prepare a revision, if one could not.
    fn failure<'a>(&self, revision: &'a PluginRevision) -> Option<&'a str> {
        let acks = revision.acks.iter().filter(|ack| self.member_ids.contains(&ack.member_id));
        acks.map(|ack| ack.failure.as_str()).find(|failure| !failure.is_empty())
    }

    /// Returns whether a plugin is enforced as this kind.
    fn enforces(&self, plugin: &Plugin, kind: PolicyKind) -> bool {
        let enforced = plugin.current.as_ref().filter(|current| current.mode() == PluginMode::Enforce);
        enforced.is_some_and(|current| self.kinds(&plugin.name, current).contains(&kind))
    }

    /// Returns a revision's kinds. Empty until the member has prepared it.
    pub fn kinds(&self, name: &str, revision: &PluginRevision) -> Vec<PolicyKind> {
        let names = output::status_of(&self.standings, name, revision.number).map_or(&[][..], |status| &status.kinds);
        PolicyKind::ALL.into_iter().filter(|kind| names.iter().any(|name| name == kind.as_str())).collect()
    }

    /// Returns the feature level. 0 if the member does not report it.
    pub fn level(&self) -> Level {
        Level(self.facts.as_ref().map_or(0, |facts| facts.feature_level))
    }
}

impl<'a> Plan<'a> {
    pub fn of(policies: &'a Policies, state: &'a ClusterState, unnamed: Unnamed) -> Self {
        let plugins: Vec<_> = policies.plugins.iter().map(|wanted| PluginPlan::of(wanted, state)).collect();
        let others = state.plugins.iter().filter(|plugin| policies.get(&plugin.name).is_none()).collect();
        let quota = policies.quota.filter(|size| *size != state.quota);
        let mut warnings: Vec<String> = policies.plugins.iter().flat_map(|wanted| wanted.warnings.clone()).collect();
        for plan in plugins.iter().filter(|plan| !plan.needs_load()) {
            if let Some(failure) = plan.target.and_then(|target| state.failure(target)) {
                warnings.push(format!("a member can't prepare {}: {failure}", plan.name()));
            }
        }
        if let (None, Some(bytes)) = (policies.quota, state.quota.bytes) {
            warnings.push(format!("the file names no quota; it stays at {}", units::size_text(bytes)));
        }
        let mut plan = Self { state, plugins, others, unnamed, quota, warnings, scope: Scope::Plan };
        let of_quota = quota.and_then(|size| quota_change::warning(state, &plan.change().after, size));
        plan.warnings.extend(of_quota);
        plan
    }

    /// Returns whether the new quota stops writes that work now, or may.
    pub(crate) fn quota_stops_writes(&self) -> bool {
        self.quota.is_some_and(|size| quota_change::stops_writes(self.state, size))
    }

    pub fn change(&self) -> Change<'a> {
        let mut after = InForce::of(self.state);
        let wanted = || self.plugins.iter().map(|plan| plan.wanted);
        after.0.retain(|name, _| self.unnamed == Unnamed::Keep && wanted().all(|wanted| wanted.content.name != *name));
        let enforced = wanted().filter(|wanted| wanted.mode == PluginMode::Enforce);
        after.0.extend(
            enforced.map(|wanted| (wanted.content.name.clone(), (wanted.content.clone(), wanted.kinds.clone()))),
        );
        let active = wanted().filter(|wanted| wanted.mode != PluginMode::Off);
        let started = active.map(|wanted| (wanted.content.clone(), wanted.kinds.clone())).collect();
        Change { state: self.state, after, started, scope: self.scope }
    }

    /// Returns the revisions that need a preflight check: the new ones, and those that begin to be enforced. `loaded`
    /// has those loaded by now.
    pub fn subjects(&self, loaded: &[(String, u64)]) -> Vec<Subject> {
        let subject = |plan: &PluginPlan<'_>| {
            let WantedPlugin { content, component, mode, place, .. } = plan.wanted;
            let failure_policy =
                if *mode == PluginMode::Enforce { FailurePolicy::Enforcement } else { FailurePolicy::Load };
            let revision = match (loaded.iter().find(|(name, _)| name == plan.name()), plan.target) {
                (Some((_, number)), _) => PreflightRevision::Loaded(*number),
                (None, Some(target)) if *mode != PluginMode::Enforce || target.mode() == *mode => return None,
                (None, Some(target)) => PreflightRevision::Loaded(target.number),
                (None, None) => PreflightRevision::Unloaded(Box::new(content.clone()), component.clone()),
            };
            Some(Subject { place: Some(place.clone()), ..Subject::new(plan.name(), revision, failure_policy) })
        };
        self.plugins.iter().filter_map(subject).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.changed_names().next().is_none() && self.quota.is_none()
    }

    pub(crate) fn changed_names(&self) -> impl Iterator<Item = &'a str> {
        let changed = self.plugins.iter().filter(|plan| !plan.is_unchanged()).map(PluginPlan::name);
        changed.chain(self.removed().iter().copied().map(|plugin| plugin.name.as_str()))
    }

    /// Returns the plugins whose wanted content no member has accepted so far.
    pub fn new_revisions(&self) -> impl Iterator<Item = &'a WantedPlugin> {
        let is_accepted = |target: &PluginRevision| target.acks.iter().any(|ack| ack.failure.is_empty());
        self.plugins.iter().filter(move |plan| !plan.target.is_some_and(is_accepted)).map(|plan| plan.wanted)
    }

    /// Returns whether the quota is set before the loads, which may need the space. A lower one is set last.
    pub(crate) fn raises_quota(&self) -> bool {
        let now = self.state.quota_bytes;
        self.quota.and_then(|size| size.bytes).is_some_and(|bytes| now != 0 && bytes >= now)
    }

    /// Returns the changes after the loads. Whatever is to be enforced comes first, so no policy lapses in between: of
    /// two enforced plugins of an exclusive kind, one always decides.
    pub fn steps(&self) -> Vec<Step<'a>> {
        let mut steps: Vec<Step<'a>> = self.plugins.iter().flat_map(PluginPlan::steps).collect();
        for plugin in self.removed().iter().copied() {
            if revisions(plugin).any(is_active) {
                steps.push(Step::SetMode { name: &plugin.name, revision: 0, mode: PluginMode::Off });
            }
            steps.push(Step::Remove(&plugin.name));
        }
        steps.sort_by_key(|step| match step {
            Step::SetMode { mode: PluginMode::Enforce, .. } => 0,
            Step::SetMode { mode: PluginMode::Shadow, .. } => 1,
            Step::SetMode { mode: PluginMode::Off, .. } => 2,
            Step::DropCandidate { .. } | Step::Remove(_) => 3,
        });
        steps
    }

    fn removed(&self) -> &[&'a Plugin] {
        if self.unnamed == Unnamed::Remove { &self.others } else { &[] }
    }
}

impl<'a> PluginPlan<'a> {
    fn of(wanted: &'a WantedPlugin, state: &'a ClusterState) -> Self {
        let found = state.get(&wanted.content.name);
        let alike = found.into_iter().flat_map(revisions).filter(|revision| has_content(revision, &wanted.content));
        let target = alike.min_by_key(|revision| (revision.mode() != wanted.mode, state.failure(revision).is_some()));
        Self { wanted, found, target }
    }

    pub fn name(&self) -> &'a str {
        &self.wanted.content.name
    }

    pub(crate) fn is_unchanged(&self) -> bool {
        self.target.is_some() && self.steps().is_empty()
    }

    /// Returns whether the members must prepare a revision first. Loading one that exists only waits for them.
    pub(crate) fn needs_load(&self) -> bool {
        self.target.is_none_or(|target| target.mode() != self.wanted.mode && self.wanted.mode != PluginMode::Off)
    }

    /// Returns the pending candidate with other content, which is replaced or dropped.
    pub(crate) fn stray_candidate(&self) -> Option<&'a PluginRevision> {
        self.found?.candidate.as_ref().filter(|candidate| !has_content(candidate, &self.wanted.content))
    }

    fn steps(&self) -> Vec<Step<'a>> {
        let (Some(found), Some(target)) = (self.found, self.target) else { return Vec::new() };
        let name = self.name();
        let mode = self.wanted.mode;
        let mut steps = Vec::new();
        if target.mode() != mode {
            steps.push(Step::SetMode { name, revision: target.number, mode });
        }
        // Enforcing a candidate retires the current revision in the same entry.
        let swaps = mode == PluginMode::Enforce && found.candidate.as_ref() == Some(target);
        let other = revisions(found).find(|other| other.number != target.number && is_active(other) && !swaps);
        steps.extend(other.map(|other| Step::SetMode { name, revision: other.number, mode: PluginMode::Off }));
        steps.extend(self.stray_candidate().map(|_| Step::DropCandidate { name, current: target }));
        steps
    }
}

/// Refuses policies that could not all take effect in this cluster.
pub fn check(policies: &Policies, state: &ClusterState, unnamed: Unnamed) -> Result<()> {
    let others = Plan::of(policies, state, unnamed).others;
    let count = policies.plugins.len() + others.len();
    if count > PLUGINS_MAX {
        bail!("{count} plugins would be loaded at once, and {PLUGINS_MAX} are allowed: remove some first");
    }
    for kind in PolicyKind::ALL.into_iter().filter(|kind| *kind != PolicyKind::Admission) {
        let is_enforced = |wanted: &&WantedPlugin| wanted.mode == PluginMode::Enforce && wanted.kinds.contains(&kind);
        let mut enforced = policies.plugins.iter().filter(is_enforced);
        let Some(first) = enforced.next() else { continue };
        let rule = format!("only one {} plugin decides", kind.as_str());
        if let Some(second) = enforced.next() {
            bail!(
                "{}: {rule}, and the file enforces {} too: set one to shadow or off",
                second.place,
                first.content.name
            );
        }
        // The first by name decides.
        let rival = others.iter().find(|other| other.name < first.content.name && state.enforces(other, kind));
        if let Some(rival) = rival.filter(|_| unnamed == Unnamed::Keep) {
            bail!(
                "{}: {rule}, and that would be {}, which the file does not name: add --prune, or switch it off",
                first.place,
                rival.name
            );
        }
    }
    Ok(())
}

/// Refuses to take anything away because of a file that may be truncated.
pub fn check_is_whole(policies: &Policies, state: &ClusterState, unnamed: Unnamed) -> Result<()> {
    if let (Some(doubt), Some(first)) = (&policies.doubt, Plan::of(policies, state, unnamed).removed().first()) {
        bail!("--prune would remove {}, but the file may be truncated: {doubt}", first.name);
    }
    for wanted in policies.plugins.iter().filter(|wanted| !wanted.has_config) {
        let revision = state.get(&wanted.content.name).and_then(leading_revision);
        if revision.is_some_and(|revision| config_value(&revision.config) != config_value(&wanted.content.config)) {
            bail!(
                "{}: the loaded plugin has a configuration, but the file gives none: write `config = {{}}` to clear \
                 it",
                wanted.place
            );
        }
    }
    Ok(())
}

/// Returns the revision that stands for a plugin: the enforced one, else the newest in shadow, else the newest.
pub fn leading_revision(plugin: &Plugin) -> Option<&PluginRevision> {
    revisions(plugin).max_by_key(|revision| (revision.mode() == PluginMode::Enforce, is_active(revision)))
}

/// Returns the load that gives exactly this revision.
pub fn content_of(name: &str, revision: &PluginRevision) -> PluginLoad {
    let PluginRevision { sha256, config, kv_read, limits, signature, source, outside, .. } = revision.clone();
    PluginLoad { name: name.to_owned(), sha256, config, kv_read, limits, signature, source, outside }
}

pub fn config_value(config: &str) -> Value {
    serde_json::from_str(config).unwrap_or_else(|_| config.into())
}

/// Returns the current revision, and then the candidate.
fn revisions(plugin: &Plugin) -> impl Iterator<Item = &PluginRevision> {
    plugin.current.iter().chain(&plugin.candidate)
}

fn is_active(revision: &PluginRevision) -> bool {
    revision.mode() != PluginMode::Off
}

pub fn has_content(revision: &PluginRevision, content: &PluginLoad) -> bool {
    normalized(content_of(&content.name, revision)) == normalized(content.clone())
}

/// Returns the content without the differences that have no effect.
pub(crate) fn normalized(mut content: PluginLoad) -> PluginLoad {
    let mut config = config_value(&content.config);
    config.sort_all_objects();
    content.config = config.to_string();
    content.kv_read.sort();
    content.kv_read.dedup();
    content.limits.get_or_insert_default();
    content.source.clear();
    let outside = content.outside.get_or_insert_default();
    outside.http.sort_by(|one, other| one.name.cmp(&other.name));
    outside.files.sort_by(|one, other| one.name.cmp(&other.name));
    content
}

#[cfg(test)]
mod tests {
    use PluginMode::{Enforce, Off, Shadow};

    use super::*;

    /// A revision's configuration and mode.
    type Slot = Option<(&'static str, PluginMode)>;

    /// Returns a compaction plugin whose current revision is 1, and whose candidate is 2.
    fn found(state: &mut ClusterState, name: &str, current: Slot, candidate: Slot) {
        let revision = |number, slot: Slot| {
            slot.map(|(config, mode)| PluginRevision {
                number,
                config: config.into(),
                mode: mode.into(),
                ..Default::default()
            })
        };
        let current = revision(1, current);
        let candidate = revision(2, candidate);
        state.plugins.push(Plugin { name: name.into(), current, candidate, ..Plugin::default() });
        let kinds = vec!["compaction".into()];
        state.standings.push(PluginStanding { name: name.into(), revision: 1, kinds, ..Default::default() });
    }

    fn wanted(name: &str, config: &str, mode: PluginMode) -> WantedPlugin {
        let content = PluginLoad { name: name.into(), config: config.into(), ..PluginLoad::default() };
        WantedPlugin { content, mode, kinds: vec![PolicyKind::Compaction], ..WantedPlugin::default() }
    }

    fn text(plan: &Plan<'_>) -> String {
        let loads = plan.plugins.iter().filter(|plan| plan.needs_load()).map(|plan| format!("load {}", plan.name()));
        let steps = plan.steps().into_iter().map(|step| match step {
            Step::SetMode { name, revision, mode } => format!("{} {name}/{revision}", output::mode_text(mode)),
            Step::DropCandidate { name, .. } => format!("drop {name}"),
            Step::Remove(name) => format!("remove {name}"),
        });
        loads.chain(steps).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn each_state_of_a_plugin_leads_to_the_wanted_one() {
        let same = r#"{ "b": [2], "a": 1 }"#;
        let other = r#"{"a":2}"#;
        for (current, candidate, mode, expected) in [
            (Some((same, Enforce)), None, Enforce, ""),
            (None, Some((same, Shadow)), Shadow, ""),
            (Some((other, Off)), Some((same, Off)), Off, ""),
            (Some((other, Enforce)), None, Enforce, "load a"),
            (Some((other, Enforce)), Some((same, Off)), Enforce, "load a, enforce a/2"),
            (Some((other, Enforce)), Some((same, Off)), Shadow, "load a, shadow a/2, off a/1"),
            (Some((same, Enforce)), None, Shadow, "load a, shadow a/1"),
            (Some((same, Enforce)), None, Off, "off a/1"),
            (Some((same, Enforce)), Some((other, Off)), Enforce, "drop a"),
            (Some((same, Enforce)), Some((other, Shadow)), Enforce, "off a/2, drop a"),
            (Some((same, Enforce)), Some((same, Shadow)), Shadow, "off a/1"),
        ] {
            let mut state = ClusterState::default();
            found(&mut state, "a", current, candidate);
            let policies = Policies { plugins: vec![wanted("a", r#"{"a":1,"b":[2]}"#, mode)], ..Policies::default() };
            let plan = Plan::of(&policies, &state, Unnamed::Keep);
            assert_eq!(
                (text(&plan).as_str(), plan.is_empty()),
                (expected, expected.is_empty()),
                "{current:?} {candidate:?}"
            );
        }
    }

    #[test]
    fn an_exclusive_kind_changes_hands_without_a_gap() {
        let mut state = ClusterState::default();
        found(&mut state, "a", Some(("{}", Enforce)), None);
        found(&mut state, "b", None, Some(("{}", Off)));
        let mut policies = Policies { plugins: vec![wanted("b", "{}", Enforce)], ..Policies::default() };
        assert_eq!(text(&Plan::of(&policies, &state, Unnamed::Remove)), "load b, enforce b/2, off a/0, remove a");
        check(&policies, &state, Unnamed::Remove).unwrap();
        assert!(check(&policies, &state, Unnamed::Keep).unwrap_err().to_string().contains("that would be a"));
        policies.plugins.insert(0, wanted("a", "{}", Off));
        assert_eq!(text(&Plan::of(&policies, &state, Unnamed::Keep)), "load b, enforce b/2, off a/1");
        policies.plugins[0].mode = Enforce;
        assert!(check(&policies, &state, Unnamed::Keep).unwrap_err().to_string().contains("the file enforces a too"));
    }

    #[test]
    fn a_file_that_may_be_cut_off_takes_nothing_away() {
        let mut state = ClusterState::default();
        found(&mut state, "a", Some((r#"{"a":1}"#, Enforce)), None);
        let mut policies = Policies { doubt: Some("no line break".into()), ..Policies::default() };
        check_is_whole(&policies, &state, Unnamed::Keep).unwrap();
        assert!(check_is_whole(&policies, &state, Unnamed::Remove).is_err());
        policies.plugins.push(wanted("a", "{}", Enforce));
        assert!(check_is_whole(&policies, &state, Unnamed::Keep).is_err());
        policies.plugins[0].has_config = true;
        check_is_whole(&policies, &state, Unnamed::Remove).unwrap();
    }
}
