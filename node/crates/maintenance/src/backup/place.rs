//! The place where this member's backups go.

use std::path::PathBuf;

use kuorum_plugin_host::Kind;

use super::directory::Directory;
use super::plugin_target::PluginTarget;
use super::target::Target;
use crate::roster::{Readiness, Roster};

/// A target, and the directory that it stands for, if any.
pub(super) struct Place {
    pub(super) target: Box<dyn Target>,
    /// Where the backups lie as files. Those of any other target are copied before they are restored.
    pub(super) dir: Option<PathBuf>,
    /// Changes when the operator chooses another place.
    pub(super) name: String,
}

/// The ways to keep backups that this member has.
pub struct Places {
    /// The value of `--backup-dir`.
    pub dir: Option<PathBuf>,
    /// Knows the plugin that keeps backups, if one is in force. It goes before the directory.
    pub roster: Roster,
}

impl Places {
    /// Whether this member takes backups, now or once its plugin is ready.
    pub(super) fn are_there(&self) -> bool {
        self.dir.is_some() || self.roster.table().decider(Kind::BackupTarget).is_some()
    }

    /// Why this member can't ask the plugin that keeps backups. `None` while it is prepared, too.
    pub(super) fn trouble(&self) -> Option<String> {
        let table = self.roster.table();
        let asked = table.decider(Kind::BackupTarget)?;
        match asked.readiness() {
            Readiness::Failed(reason) | Readiness::Hindered(reason) => {
                Some(format!("this member can't ask the plugin {}, which keeps backups: {reason}", asked.name))
            }
            Readiness::Ready(_) | Readiness::Preparing => None,
        }
    }

    /// Chooses the place for the next step. `None` while there is none.
    pub(super) fn choose(&self) -> Option<Place> {
        if let Some(asked) = self.roster.table().decider(Kind::BackupTarget) {
            // While this member can't ask the plugin, it leaves backups to the others.
            let Readiness::Ready(prepared) = asked.readiness() else { return None };
            let name = format!("plugin {}, revision {}", asked.name, asked.revision);
            return Some(Place { target: Box::new(PluginTarget::new(prepared.clone())), dir: None, name });
        }
        let dir = self.dir.as_ref()?;
        Some(Place { target: Box::new(Directory::new(dir)), dir: Some(dir.clone()), name: dir.display().to_string() })
    }
}
