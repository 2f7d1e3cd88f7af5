//! Chooses this member's backup target: an enforced plugin, or else the place that its flags name.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::loaded_plugins::own_target::OwnTarget;
use kuorum_policy::loaded_plugins::{LoadedPlugins, Readiness};
use serde::{Deserialize, Serialize};

use crate::own_directory::BackupDir;
use crate::plugin_target::PluginTarget;
use crate::target::Target;

pub struct ChosenTarget {
    pub target: Box<dyn Target>,
    /// The directory, if the backups are local files. Backups in any other target are downloaded before they are
    /// restored.
    pub dir: Option<BackupDir>,
    /// Changes when the operator chooses another target.
    pub name: String,
    /// The digest of a plugin's configuration and grants, or of the directory's path.
    pub settings: u64,
    /// The enforced plugin, if that is the target.
    pub plugin: Option<String>,
    pub label: TargetLabel,
}

/// Names a target, also after another has replaced it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TargetLabel {
    /// Tells people where the backups are. It has no secret.
    pub place: String,
    pub settings: u64,
    /// The identity of the plugin's revision. `None` for the target of a flag.
    pub identity: Option<Vec<u8>>,
}

impl TargetLabel {
    fn of_url(own: &OwnTarget) -> Self {
        // The query may have the whole configuration of a plugin.
        let url = own.url.split_once('?').map_or_else(|| own.url.clone(), |(front, _)| format!("{front}?..."));
        Self { place: format!("--backup-to {url}"), settings: own.settings, identity: None }
    }

    fn of_directory(dir: &BackupDir) -> Self {
        let name = dir.name();
        let path: PathBuf = std::path::absolute(name).unwrap_or_else(|_| name.to_owned()).components().collect();
        let settings = crc32c::crc32c(path.as_os_str().as_encoded_bytes()).into();
        Self { place: format!("the directory {}", path.display()), settings, identity: None }
    }

    /// A plugin's new revision with the same settings is the same target.
    pub(crate) fn is_same_target(&self, other: &Self) -> bool {
        self.settings == other.settings && self.place == other.place
    }
}

/// The target for the next step. While its plugin can't be called, a member leaves the backups to the others.
pub enum TargetChoice {
    /// This member takes no backups.
    None,
    Preparing,
    Unusable {
        problem: String,
        /// The enforced plugin, if that is the target.
        plugin: Option<String>,
    },
    Ready(ChosenTarget),
}

impl TargetChoice {
    pub(crate) fn ready(self) -> Option<ChosenTarget> {
        if let Self::Ready(chosen) = self { Some(chosen) } else { None }
    }
}

/// The targets that this member can use.
#[derive(Clone)]
pub struct BackupTargets {
    /// The directory of `--backup-to` or `--backup-dir`.
    pub dir: Option<BackupDir>,
    /// Has the enforced `backup-target` plugin, and the one behind the URL of `--backup-to`.
    pub plugins: LoadedPlugins,
    /// The value of `--plugin-dirs`.
    pub plugin_dirs: BTreeMap<String, PathBuf>,
}

impl BackupTargets {
    pub(crate) fn choose(&self) -> TargetChoice {
        if let Some(active) = self.plugins.table().decider(PolicyKind::BackupTarget) {
            let plugin = Some(active.name.clone());
            return match active.readiness() {
                Readiness::Preparing => TargetChoice::Preparing,
                Readiness::Failed(reason) | Readiness::Retrying(reason) => {
                    let problem = format!("this member can't call the backup-target plugin {}: {reason}", active.name);
                    TargetChoice::Unusable { problem, plugin }
                }
                Readiness::Ready(prepared) => TargetChoice::Ready(ChosenTarget {
                    target: Box::new(PluginTarget::new(prepared.clone())),
                    dir: None,
                    name: format!("plugin {}, revision {}", active.name, active.revision),
                    settings: active.settings_digest(),
                    plugin,
                    label: TargetLabel {
                        place: active.backup_place(prepared, &self.plugin_dirs),
                        settings: active.settings_digest(),
                        identity: Some(active.identity().to_vec()),
                    },
                }),
            };
        }
        self.of_flag()
    }

    pub(crate) fn flag_label(&self) -> Option<TargetLabel> {
        match self.plugins.own_target() {
            Some(own) => Some(TargetLabel::of_url(own)),
            None => self.dir.as_ref().map(TargetLabel::of_directory),
        }
    }

    pub(crate) fn reopen(&self, label: &TargetLabel) -> Option<Box<dyn Target>> {
        match &label.identity {
            Some(identity) => Some(Box::new(PluginTarget::new(self.plugins.prepared(identity)?))),
            None => Some(self.of_flag().ready().filter(|chosen| chosen.label == *label)?.target),
        }
    }

    fn of_flag(&self) -> TargetChoice {
        match self.plugins.own_target() {
            Some(own) => at_url(own),
            None => self.dir.as_ref().map_or(TargetChoice::None, in_directory),
        }
    }
}

fn at_url(own: &OwnTarget) -> TargetChoice {
    match own.outcome() {
        None => TargetChoice::Preparing,
        Some(Err(reason)) => {
            let problem = format!("this member can't use --backup-to {}: {reason}", own.url);
            TargetChoice::Unusable { problem, plugin: None }
        }
        Some(Ok(prepared)) => TargetChoice::Ready(ChosenTarget {
            target: Box::new(PluginTarget::new(prepared)),
            dir: None,
            name: own.url.clone(),
            settings: own.settings,
            plugin: None,
            label: TargetLabel::of_url(own),
        }),
    }
}

fn in_directory(dir: &BackupDir) -> TargetChoice {
    let label = TargetLabel::of_directory(dir);
    TargetChoice::Ready(ChosenTarget {
        target: Box::new(dir.target()),
        dir: Some(dir.clone()),
        name: dir.name().display().to_string(),
        settings: label.settings,
        plugin: None,
        label,
    })
}
