//! The status of plugins on this member, for operators, alarms and metrics.

use kuorum_plugin_host::{Health, Prepared};
use kuorum_proto::kuorum::v1::{Plugin, PluginHealth, PluginLimits, PluginStanding};
use kuorum_state::policy::plugins::revisions_of;

use super::{Asked, Made, Readiness, Roster};

impl Roster {
    /// The status of every revision of these plugins.
    pub fn standings<'a>(&self, plugins: impl IntoIterator<Item = &'a Plugin>) -> Vec<PluginStanding> {
        let made = self.0.made.lock();
        let revisions = plugins.into_iter().flat_map(revisions_of);
        revisions.map(|(name, revision)| standing(name, revision.number, made.get(&revision.identity))).collect()
    }

    /// The names of active plugins that this member does not call, because they failed too often.
    pub fn quarantined(&self) -> Vec<String> {
        let table = self.table();
        let quarantined = table.all().filter(|asked| asked.is_quarantined());
        let mut names: Vec<String> = quarantined.map(|asked| asked.name.clone()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Whether this member has begun to prepare any plugin.
    pub fn has_plugins(&self) -> bool {
        !self.0.made.lock().is_empty()
    }

    /// Sets the gauge `plugin_quarantined` of every plugin that this member has prepared.
    pub fn show_quarantined(&self) {
        let quarantined = self.quarantined();
        for prepared in self.0.made.lock().values().filter_map(|made| made.outcome.as_ref()?.as_ref().ok()) {
            let is_resting = quarantined.contains(&prepared.manifest().name);
            prepared.counts().quarantined.set(if is_resting { 1.0 } else { 0.0 });
        }
    }
}

impl Asked {
    fn is_quarantined(&self) -> bool {
        matches!(self.readiness(), Readiness::Ready(prepared) if health(prepared).0 != PluginHealth::Ok)
    }
}

/// A plugin's health and its consecutive failures. Failures are not counted during quarantine.
fn health(prepared: &Prepared) -> (PluginHealth, u32) {
    match prepared.health() {
        Health::Asked { failures } => (PluginHealth::Ok, failures),
        Health::Quarantined => (PluginHealth::Quarantined, 0),
        Health::Tried => (PluginHealth::Tried, 0),
    }
}

fn standing(name: &str, revision: u64, made: Option<&Made>) -> PluginStanding {
    let stands = |health: PluginHealth| PluginStanding {
        name: name.to_owned(),
        revision,
        health: health.into(),
        ..PluginStanding::default()
    };
    match made.and_then(|made| made.outcome.as_ref()) {
        None if made.is_some_and(|made| made.hindrance.is_some()) => stands(PluginHealth::Failed),
        None => stands(PluginHealth::Preparing),
        Some(Err(_)) => stands(PluginHealth::Failed),
        Some(Ok(prepared)) => {
            let (health, failures) = health(prepared);
            let (manifest, limits) = (prepared.manifest(), prepared.limits());
            PluginStanding {
                failures,
                kinds: prepared.kinds().iter().map(|kind| kind.as_str().to_owned()).collect(),
                version: manifest.version.clone(),
                description: manifest.description.clone(),
                kv_read_asked: manifest.kv_read.iter().map(|prefix| prefix.0.clone().into()).collect(),
                limits: Some(PluginLimits {
                    fuel: limits.fuel,
                    memory_bytes: limits.memory_bytes,
                    deadline_ms: limits.deadline_ms.into(),
                }),
                ..stands(health)
            }
        }
    }
}
