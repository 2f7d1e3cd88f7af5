//! The plugin behind the URL of `--backup-to`. It belongs to this member alone, so it is not in the cluster's registry.
//! This module also describes the enforced plugin that overrides it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use kuorum_plugin_host::{PluginSource, PolicyKind, PreparedPlugin};
use parking_lot::Mutex;
use serde_json::Value;

use super::{ActivePlugin, LoadedPlugins, settings_digest};

/// The fields by which the built-in targets choose a place. Any other field may be a secret.
const PLACE_FIELDS: [&str; 3] = ["bucket", "prefix", "folder"];

pub struct OwnTarget {
    pub url: String,
    /// A digest of the grants and the configuration, as in [`super::ActivePlugin::settings_digest`].
    pub settings: u64,
    /// The prepared plugin, or why there is none. `None` until the first attempt to prepare it has ended.
    // A lock, since the prepare thread writes and the backup threads read. It is held for a copy.
    outcome: Mutex<Option<Result<PreparedPlugin, String>>>,
}

impl OwnTarget {
    /// Returns the prepared plugin, or why there is none. `None` while it is being prepared.
    pub fn outcome(&self) -> Option<Result<PreparedPlugin, String>> {
        self.outcome.lock().clone()
    }

    pub(crate) fn set_outcome(&self, outcome: Result<PreparedPlugin, String>) {
        *self.outcome.lock() = Some(outcome);
    }
}

impl ActivePlugin {
    /// Describes where this backup target stores its backups. `directories` is the value of `--plugin-dirs`.
    pub fn backup_place(&self, prepared: &PreparedPlugin, directories: &BTreeMap<String, PathBuf>) -> String {
        let granted = self.stored.outside.clone().unwrap_or_default();
        let mut parts = Vec::new();
        for grant in granted.http {
            // Any other is a webhook, whose URL may be its secret.
            if prepared.manifest().server_names().any(|name| name == grant.name) {
                parts.push(format!("{}={}", grant.name, grant.url));
            }
        }
        for grant in granted.files {
            let path = directories.get(&grant.directory).map_or(grant.directory, |path| path.display().to_string());
            parts.push(format!("{}={path}", grant.name));
        }
        let config: Value = serde_json::from_str(&self.stored.config).unwrap_or_default();
        for field in PLACE_FIELDS {
            if let Some(value) = config[field].as_str() {
                parts.push(format!("{field}={value}"));
            }
        }
        format!("the plugin {} ({})", self.name, parts.join(", "))
    }
}

impl LoadedPlugins {
    /// Registers the plugin of `--backup-to`. Call it once, before the threads start.
    pub fn set_own_target(&self, url: String, source: &PluginSource) {
        let settings = settings_digest(&source.external, &source.config);
        let is_first = self.0.own_target.set(Arc::new(OwnTarget { url, settings, outcome: Mutex::default() })).is_ok();
        assert!(is_first, "a member has one --backup-to");
    }

    /// Returns this member's own target. `None` unless `--backup-to` is a URL. An enforced backup-target plugin
    /// overrides it.
    pub fn own_target(&self) -> Option<&Arc<OwnTarget>> {
        self.0.own_target.get()
    }

    /// Names the credentials of the backup target. `None` if it has none, or if its plugin is not prepared.
    pub fn backup_credentials(&self) -> Option<String> {
        self.prepared_backup_target()?.credentials_source()
    }

    /// Returns the warnings that the plugin behind the backup target has logged within the last day.
    pub fn backup_target_warnings(&self) -> Vec<String> {
        self.prepared_backup_target().map(|plugin| plugin.target_warnings()).unwrap_or_default()
    }

    /// Returns the enforced backup-target plugin, or else that of `--backup-to`. `None` unless it is prepared.
    fn prepared_backup_target(&self) -> Option<PreparedPlugin> {
        if let Some(enforced) = self.table().decider(PolicyKind::BackupTarget) {
            return enforced.prepared().cloned();
        }
        self.own_target()?.outcome()?.ok()
    }
}
