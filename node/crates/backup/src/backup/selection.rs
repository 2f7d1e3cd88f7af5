//! Chooses this member's backup target: an enforced plugin, or else the place that its flags name.

use std::path::PathBuf;

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::loaded_plugins::own_target::OwnTarget;
use kuorum_policy::loaded_plugins::{LoadedPlugins, Readiness};

use super::own_directory::BackupDir;
use super::plugin_target::PluginTarget;
use super::target::Target;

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
    pub(super) fn ready(self) -> Option<ChosenTarget> {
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
}

impl BackupTargets {
    pub(super) fn choose(&self) -> TargetChoice {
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
                }),
            };
        }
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
        }),
    }
}

fn in_directory(dir: &BackupDir) -> TargetChoice {
    let name = dir.name();
    let path: PathBuf = std::path::absolute(name).unwrap_or_else(|_| name.to_owned()).components().collect();
    TargetChoice::Ready(ChosenTarget {
        target: Box::new(dir.target()),
        dir: Some(dir.clone()),
        name: name.display().to_string(),
        settings: crc32c::crc32c(path.as_os_str().as_encoded_bytes()).into(),
        plugin: None,
    })
}
