//! The status of plugins on this member, for operators, alarms and metrics.

use kuorum_base::clock::unix_ms;
use kuorum_plugin_host::{BreakerState, PREPARATION, PolicyKind, PreparedPlugin};
use kuorum_proto::kuorum::v1::{Plugin, PluginCallFailure, PluginHealth, PluginLimits, PluginStanding};
use kuorum_state::policy::plugins::revisions_of;

use super::{ActivePlugin, Enforcement, LoadedPlugins, Readiness, RevisionState};

impl LoadedPlugins {
    /// Returns the status of every revision of these plugins.
    pub fn statuses<'a>(&self, plugins: impl IntoIterator<Item = &'a Plugin>) -> Vec<PluginStanding> {
        let state = self.0.state.lock();
        let revisions = plugins.into_iter().flat_map(revisions_of);
        revisions.map(|(name, revision)| plugin_status(name, revision.number, state.get(&revision.identity))).collect()
    }

    /// Returns the names of active plugins that this member does not call, because they failed too often.
    pub(crate) fn quarantined(&self) -> Vec<String> {
        let table = self.table();
        let quarantined = table.all().filter(|plugin| plugin.is_quarantined());
        let mut names: Vec<String> = quarantined.map(|plugin| plugin.name.clone()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Returns the names of enforced admission plugins that can't be called, and that have their writes refused then.
    pub fn refusing(&self) -> Vec<String> {
        let table = self.table();
        let closed = table.in_mode(PolicyKind::Admission, Enforcement::Enforced).filter(|plugin| !plugin.fails_open());
        let has_failed =
            |plugin: &ActivePlugin| matches!(plugin.readiness(), Readiness::Failed(_) | Readiness::Retrying(_));
        closed
            .filter(|plugin| has_failed(plugin) || plugin.is_quarantined())
            .map(|plugin| plugin.name.clone())
            .collect()
    }

    /// Returns the name of an enforced admission plugin that this member prepares for the first time. Writes wait for
    /// it.
    pub fn preparing_guard(&self) -> Option<String> {
        let table = self.table();
        let mut enforced = table.in_mode(PolicyKind::Admission, Enforcement::Enforced);
        enforced.find(|plugin| matches!(plugin.readiness(), Readiness::Preparing)).map(|plugin| plugin.name.clone())
    }

    /// Returns whether this member still prepares a plugin that may be the backup target. Any may be, until its
    /// manifest is read.
    pub fn is_preparing_backup_target(&self) -> bool {
        match self.table().decider(PolicyKind::BackupTarget) {
            Some(plugin) => matches!(plugin.readiness(), Readiness::Preparing),
            None => self.own_target().is_some_and(|own| own.outcome().is_none()),
        }
    }

    /// Returns the name and revision of the active backup target plugin.
    pub fn backup_target(&self) -> Option<(String, u64)> {
        self.table().decider(PolicyKind::BackupTarget).map(|plugin| (plugin.name.clone(), plugin.revision))
    }

    /// Returns the name of the active backup schedule plugin.
    pub fn backup_schedule(&self) -> Option<String> {
        self.table().decider(PolicyKind::BackupSchedule).map(|plugin| plugin.name.clone())
    }

    /// Returns whether this member has begun to prepare any plugin.
    pub fn has_plugins(&self) -> bool {
        !self.0.state.lock().is_empty()
    }

    /// Sets the gauge `plugin_quarantined` of every plugin that this member has prepared.
    pub fn update_quarantine_gauges(&self) {
        let quarantined = self.quarantined();
        for prepared in self.0.state.lock().values().filter_map(|state| state.outcome.as_ref()?.as_ref().ok()) {
            let is_quarantined = quarantined.iter().any(|name| name == prepared.name());
            prepared.counts().quarantined.set(if is_quarantined { 1.0 } else { 0.0 });
        }
    }
}

impl ActivePlugin {
    pub(crate) fn status(&self) -> PluginStanding {
        plugin_status(&self.name, self.revision, Some(&self.state))
    }

    fn is_quarantined(&self) -> bool {
        matches!(self.readiness(), Readiness::Ready(prepared) if health(prepared).0 != PluginHealth::Ok)
    }
}

/// Returns a plugin's health and its consecutive failures. Failures are not counted during quarantine.
fn health(prepared: &PreparedPlugin) -> (PluginHealth, u32) {
    match prepared.health() {
        BreakerState::Closed { failures } => (PluginHealth::Ok, failures),
        BreakerState::Open => (PluginHealth::Quarantined, 0),
        BreakerState::HalfOpen => (PluginHealth::Tried, 0),
    }
}

fn plugin_status(name: &str, revision: u64, state: Option<&RevisionState>) -> PluginStanding {
    let with_health = |health: PluginHealth| PluginStanding {
        name: name.to_owned(),
        revision,
        health: health.into(),
        ..PluginStanding::default()
    };
    let failed = |text: &str| PluginStanding {
        call_failures: vec![preparation_failure(text)],
        ..with_health(PluginHealth::Failed)
    };
    match state.and_then(|state| state.outcome.as_ref()) {
        None => {
            let local_failure = state.and_then(|state| state.local_failure.as_deref());
            local_failure.map_or_else(|| with_health(PluginHealth::Preparing), failed)
        }
        Some(Err(text)) => failed(text),
        Some(Ok(prepared)) => {
            let (health, failures) = health(prepared);
            let (manifest, limits) = (prepared.manifest(), prepared.limits());
            PluginStanding {
                failures,
                call_failures: prepared.history().failures(),
                warnings: prepared.warnings(),
                notices: prepared.history().notices(),
                kinds: prepared.kinds().iter().map(|kind| kind.as_str().to_owned()).collect(),
                version: manifest.version.clone(),
                description: manifest.description.clone(),
                kv_read_asked: manifest.kv_read.iter().map(|prefix| prefix.0.clone().into()).collect(),
                limits: Some(PluginLimits {
                    fuel: limits.fuel,
                    memory_bytes: limits.memory_bytes,
                    deadline_ms: limits.deadline_ms.into(),
                }),
                ..with_health(health)
            }
        }
    }
}

/// Describes a failed preparation. The failure lasts until the revision is prepared, so it is dated now.
fn preparation_failure(text: &str) -> PluginCallFailure {
    let (kind, text, now_ms) = (PREPARATION.to_owned(), text.to_owned(), unix_ms());
    PluginCallFailure {
        kind,
        text,
        since_ms: now_ms,
        last_ms: now_ms,
        count: 1,
        is_ongoing: true,
        ..Default::default()
    }
}
