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

/// The target that this member uses now, and its description.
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
    /// Says for people where the backups are. It has no secret.
    pub place: String,
    pub settings: u64,
    /// The identity of the plugin's revision. `None` for the target of a flag.
    pub identity: Option<Vec<u8>>,
}

impl TargetLabel {
    /// Returns the label of the target at the URL of `--backup-to`. The label leaves out the URL's query.
    fn of_url(own: &OwnTarget) -> Self {
        // The query may have the whole configuration of a plugin.
        let place = match own.url.split_once('?') {
            Some((before_query, _)) => format!("--backup-to {before_query}?..."),
            None => format!("--backup-to {}", own.url),
        };
        Self { place, settings: own.settings, identity: None }
    }

    /// Returns the label of a directory. It has the absolute path, so that it does not depend on the spelling.
    fn of_directory(dir: &BackupDir) -> Self {
        let name = dir.name();
        let absolute = std::path::absolute(name).unwrap_or_else(|_| name.to_owned());
        // This drops a trailing slash.
        let path: PathBuf = absolute.components().collect();

        let settings = crc32c::crc32c(path.as_os_str().as_encoded_bytes()).into();
        Self { place: format!("the directory {}", path.display()), settings, identity: None }
    }

    /// Returns true if both labels name the same target. A plugin's new revision with the same settings counts as that.
    pub(crate) fn is_same_target(&self, other: &Self) -> bool {
        self.settings == other.settings && self.place == other.place
    }
}

/// The target for the next step. While its plugin can't be called, a member leaves the backups to the others.
pub enum TargetChoice {
    /// This member takes no backups.
    None,
    /// The target's plugin is still being prepared.
    Preparing,
    /// The target's plugin can't be called.
    Unusable {
        problem: String,
        /// The enforced plugin, if that is the target.
        plugin: Option<String>,
    },
    Ready(ChosenTarget),
}

impl TargetChoice {
    /// Returns the target if it is ready for use.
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
    /// Returns the target for the next step: the enforced `backup-target` plugin, or else the target of the flags.
    pub(crate) fn choose(&self) -> TargetChoice {
        let table = self.plugins.table();
        let Some(enforced) = table.decider(PolicyKind::BackupTarget) else {
            return self.of_flag();
        };

        let plugin = Some(enforced.name.clone());
        match enforced.readiness() {
            Readiness::Preparing => TargetChoice::Preparing,
            Readiness::Failed(reason) | Readiness::Retrying(reason) => {
                let problem = format!("this member can't call the backup-target plugin {}: {reason}", enforced.name);
                TargetChoice::Unusable { problem, plugin }
            }
            Readiness::Ready(prepared) => TargetChoice::Ready(ChosenTarget {
                target: Box::new(PluginTarget::new(prepared.clone())),
                dir: None,
                name: format!("plugin {}, revision {}", enforced.name, enforced.revision),
                settings: enforced.settings_digest(),
                plugin,
                label: TargetLabel {
                    place: enforced.backup_place(prepared, &self.plugin_dirs),
                    settings: enforced.settings_digest(),
                    identity: Some(enforced.identity().to_vec()),
                },
            }),
        }
    }

    /// Returns the label of the target that the flags name, even while a plugin overrides it. Returns `None` if they
    /// name none.
    pub(crate) fn flag_label(&self) -> Option<TargetLabel> {
        match self.plugins.own_target() {
            Some(own) => Some(TargetLabel::of_url(own)),
            None => self.dir.as_ref().map(TargetLabel::of_directory),
        }
    }

    /// Opens a target that this member used before. Returns `None` if its plugin is removed or is not ready, or if the
    /// flags now name another target.
    pub(crate) fn reopen(&self, label: &TargetLabel) -> Option<Box<dyn Target>> {
        if let Some(identity) = &label.identity {
            let prepared = self.plugins.prepared(identity)?;
            return Some(Box::new(PluginTarget::new(prepared)));
        }

        let of_flag = self.of_flag().ready()?;
        if of_flag.label == *label { Some(of_flag.target) } else { None }
    }

    /// Returns the target that `--backup-to` or `--backup-dir` names.
    fn of_flag(&self) -> TargetChoice {
        if let Some(own) = self.plugins.own_target() {
            return at_url(own);
        }
        match &self.dir {
            Some(dir) => in_directory(dir),
            None => TargetChoice::None,
        }
    }
}

/// Returns the target at the URL of `--backup-to`, in the state that its plugin is in.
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

/// Returns the target in a local directory. It needs no plugin, so it is always ready.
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
