//! Chooses this member's backup target: a plugin, or the directory of `--backup-dir`.

use std::path::PathBuf;

use kuorum_plugin_host::Kind;

use super::directory::Directory;
use super::plugin_target::PluginTarget;
use super::target::Target;
use crate::roster::{Readiness, Roster};

/// The chosen target.
pub(super) struct Place {
    pub(super) target: Box<dyn Target>,
    /// The directory, if the backups are local files. Backups in any other target are downloaded before they are restored.
    pub(super) dir: Option<PathBuf>,
    /// Changes when the operator chooses another target.
    pub(super) name: String,
}

/// The targets that this member can use.
pub struct Places {
    /// The value of `--backup-dir`.
    pub dir: Option<PathBuf>,
    /// Has the active `backup-target` plugin, if any. That plugin takes precedence over the directory.
    pub roster: Roster,
}

impl Places {
    /// Whether this member takes backups, now or once its plugin is ready.
    pub(super) fn are_there(&self) -> bool {
        self.dir.is_some() || self.roster.table().decider(Kind::BackupTarget).is_some()
    }

    /// Why this member can't call the target plugin. `None` while the plugin is being prepared, too.
    pub(super) fn trouble(&self) -> Option<String> {
        let table = self.roster.table();
        let asked = table.decider(Kind::BackupTarget)?;
        match asked.readiness() {
            Readiness::Failed(reason) | Readiness::Hindered(reason) => {
                Some(format!("this member can't call the backup-target plugin {}: {reason}", asked.name))
            }
            Readiness::Ready(_) | Readiness::Preparing => None,
        }
    }

    /// Chooses the target for the next step. `None` while there is none.
    pub(super) fn choose(&self) -> Option<Place> {
        if let Some(asked) = self.roster.table().decider(Kind::BackupTarget) {
            // While this member can't call the plugin, it leaves backups to the other members.
            let Readiness::Ready(prepared) = asked.readiness() else { return None };
            let name = format!("plugin {}, revision {}", asked.name, asked.revision);
            return Some(Place { target: Box::new(PluginTarget::new(prepared.clone())), dir: None, name });
        }
        let dir = self.dir.as_ref()?;
        Some(Place { target: Box::new(Directory::new(dir)), dir: Some(dir.clone()), name: dir.display().to_string() })
    }
}
