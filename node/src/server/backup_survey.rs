//! Looks for this cluster's backups before a member founds or restores it: in `--backup-dir`, and behind the
//! backup-target plugin that `--initial-policies` enforce.

use std::cell::Cell;

use anyhow::{Result, anyhow};
use kuorum_backup::backup::{self, BackupSurvey, Founders, OwnBackups, PluginTarget, Wanted};
use kuorum_base::clock::date;
use kuorum_config::Config;
use kuorum_lifecycle::plan::Backups;
use kuorum_lifecycle::restore::Restored;
use kuorum_plugin_host::ExternalConfig;
use kuorum_policy_file::initial::InitialPolicies;
use kuorum_policy_file::policies::{TrialHost, WantedPlugin};

pub(super) struct FoundingSurvey<'a> {
    config: &'a Config,
    external: &'a ExternalConfig,
    plugin: Option<&'a WantedPlugin>,
    /// A member that waits repeats the survey, so the plugin is compiled once.
    running: Cell<Option<RunningTarget>>,
}

struct RunningTarget {
    target: PluginTarget,
    _host: TrialHost,
}

impl<'a> FoundingSurvey<'a> {
    pub(super) fn new(config: &'a Config, external: &'a ExternalConfig, policies: Option<&'a InitialPolicies>) -> Self {
        Self { config, external, plugin: policies.and_then(InitialPolicies::backup_target), running: Cell::default() }
    }

    /// Surveys the plugin, and the directory if that has nothing. Blocks. `restored` is the result of a restore.
    pub(super) fn run(&self, restored: Option<Restored>) -> Backups {
        let founders = Founders::of(&self.config.cluster);
        let wanted = match restored {
            None => Wanted::OfFounders(&founders),
            Some(Restored { cluster, revision, snapshot_revision }) => {
                Wanted::AfterRestore { founders: &founders, cluster, revision, snapshot_revision }
            }
        };
        let in_plugin = self.plugin.and_then(|plugin| {
            let found = self.survey_plugin(plugin, wanted);
            let found = found.unwrap_or_else(|error| BackupSurvey::Unreadable(format!("{error:#}")));
            describe(&format!("the plugin {}", plugin.content.name), wanted, found)
        });
        let in_dir = || {
            let dir = self.config.backup.dir.as_ref()?;
            describe(&format!("--backup-dir {}", dir.display()), wanted, backup::survey_dir(dir, wanted))
        };
        in_plugin.or_else(in_dir).unwrap_or(Backups::None)
    }

    fn survey_plugin(&self, plugin: &WantedPlugin, wanted: Wanted<'_>) -> Result<BackupSurvey> {
        let mut running = match self.running.take() {
            Some(running) => running,
            None => {
                let host = TrialHost::start(Some(self.external))?;
                let prepared = host.prepare(plugin)?.map_err(|error| anyhow!("{error}"))?;
                RunningTarget { target: PluginTarget::new(prepared), _host: host }
            }
        };
        let found = backup::survey(&mut running.target, wanted);
        self.running.set(Some(running));
        Ok(found)
    }
}

fn describe(place: &str, wanted: Wanted<'_>, found: BackupSurvey) -> Option<Backups> {
    let summary = |OwnBackups { revision, taken_ms, history }| {
        format!(
            "{place} has revision {revision} from {}, which --restore-cluster={history:x} selects",
            date::exact(taken_ms)
        )
    };
    match (found, wanted) {
        (BackupSurvey::Own(own), Wanted::OfFounders(_)) => Some(Backups::Own(summary(own))),
        (BackupSurvey::Own(own), Wanted::AfterRestore { .. }) => Some(Backups::AheadOfRestore(summary(own))),
        (BackupSurvey::Unreadable(reason), _) => Some(Backups::Unreadable(format!("{place}: {reason}"))),
        (BackupSurvey::Nothing, _) => None,
    }
}
