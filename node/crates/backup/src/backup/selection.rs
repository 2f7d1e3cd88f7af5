//! Chooses this member's backup target: an enforced plugin, or else the place that its flags name.

use std::path::PathBuf;

use kuorum_plugin_host::PolicyKind;
use kuorum_policy::loaded_plugins::{LoadedPlugins, Readiness};

use super::own_directory::BackupDir;
use super::plugin_target::PluginTarget;
use super::target::Target;

pub(super) struct ChosenTarget {
    pub(super) target: Box<dyn Target>,
    /// The directory, if the backups are local files. Backups in any other target are downloaded before they are
    /// restored.
    pub(super) dir: Option<PathBuf>,
    /// Changes when the operator chooses another target.
    pub(super) name: String,
    /// The digest of a plugin's configuration and grants, or of the directory's path.
    pub(super) settings: u64,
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
    /// Whether this member takes backups, now or once its plugin is ready.
    pub(super) fn is_configured(&self) -> bool {
        self.dir.is_some()
            || self.plugins.own_target().is_some()
            || self.plugins.table().decider(PolicyKind::BackupTarget).is_some()
    }

    /// Why this member can't call the target plugin. `None` while the plugin is being prepared, too.
    pub(super) fn problem(&self) -> Option<String> {
        let table = self.plugins.table();
        let Some(plugin) = table.decider(PolicyKind::BackupTarget) else {
            let own = self.plugins.own_target()?;
            return Some(format!("this member can't use --backup-to {}: {}", own.url, own.outcome()?.err()?));
        };
        match plugin.readiness() {
            Readiness::Failed(reason) | Readiness::Retrying(reason) => {
                Some(format!("this member can't call the backup-target plugin {}: {reason}", plugin.name))
            }
            Readiness::Ready(_) | Readiness::Preparing => None,
        }
    }

    /// Chooses the target for the next step. `None` while there is none.
    pub(super) fn choose(&self) -> Option<ChosenTarget> {
        if let Some(plugin) = self.plugins.table().decider(PolicyKind::BackupTarget) {
            // While this member can't call the plugin, it leaves backups to the other members.
            let Readiness::Ready(prepared) = plugin.readiness() else { return None };
            let name = format!("plugin {}, revision {}", plugin.name, plugin.revision);
            return Some(ChosenTarget {
                target: Box::new(PluginTarget::new(prepared.clone())),
                dir: None,
                name,
                settings: plugin.settings_digest(),
            });
        }
        if let Some(own) = self.plugins.own_target() {
            let target = Box::new(PluginTarget::new(own.outcome()?.ok()?));
            return Some(ChosenTarget { target, dir: None, name: own.url.clone(), settings: own.settings });
        }
        let backup_dir = self.dir.as_ref()?;
        let dir = backup_dir.name();
        let name = dir.display().to_string();
        let path: PathBuf = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).components().collect();
        let settings = crc32c::crc32c(path.as_os_str().as_encoded_bytes()).into();
        Some(ChosenTarget { target: Box::new(backup_dir.target()), dir: Some(dir.to_owned()), name, settings })
    }
}
