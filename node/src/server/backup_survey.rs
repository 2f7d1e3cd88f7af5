//! Looks for this cluster's backups before a member founds or restores it: behind the backup-target plugin that
//! `--initial-policies` enforce, and in the place that its flags name.

use std::cell::Cell;

use anyhow::{Result, anyhow};
use kuorum_backup::backup::{self, BackupSurvey, Founders, OwnBackups, PluginTarget, Wanted};
use kuorum_base::clock::date;
use kuorum_config::Config;
use kuorum_lifecycle::plan::Backups;
use kuorum_lifecycle::restore::Restored;
use kuorum_plugin_host::PreparedPlugin;
use kuorum_policy_file::initial::InitialPolicies;
use kuorum_policy_file::policies::{TrialHost, WantedPlugin};

use super::plugins::PluginSettings;

pub(super) struct FoundingSurvey<'a> {
    config: &'a Config,
    settings: &'a PluginSettings,
    plugin: Option<&'a WantedPlugin>,
    /// A member that waits repeats the survey, so each plugin is compiled once.
    of_policies: Cell<Option<RunningTarget>>,
    of_url: Cell<Option<RunningTarget>>,
}

struct RunningTarget {
    target: PluginTarget,
    _host: TrialHost,
}

impl<'a> FoundingSurvey<'a> {
    pub(super) fn new(config: &'a Config, settings: &'a PluginSettings, policies: Option<&'a InitialPolicies>) -> Self {
        let plugin = policies.and_then(InitialPolicies::backup_target);
        Self { config, settings, plugin, of_policies: Cell::default(), of_url: Cell::default() }
    }

    /// Surveys the plugin, and the place of the flags if that has nothing. Blocks. `restored` is the result of a
    /// restore.
    pub(super) fn run(&self, restored: Option<Restored>) -> Backups {
        let founders = Founders::of(&self.config.cluster);
        let wanted = match restored {
            None => Wanted::OfFounders(&founders),
            Some(Restored { cluster, revision, snapshot_revision }) => {
                Wanted::AfterRestore { founders: &founders, cluster, revision, snapshot_revision }
            }
        };
        let in_plugin = self.plugin.and_then(|plugin| {
            let prepare = |host: &mut TrialHost| host.prepare(plugin)?.map_err(|error| anyhow!("{error}"));
            let found = self.survey_plugin(&self.of_policies, prepare, wanted);
            describe(&format!("the plugin {}", plugin.content.name), wanted, found)
        });
        let at_url = || {
            let (url, target) = self.settings.own_target.as_ref()?;
            describe(url, wanted, self.survey_plugin(&self.of_url, |host| host.prepare_url(target), wanted))
        };
        let in_dir = || {
            let dir = self.config.backup.dir.as_ref()?;
            describe(&format!("the directory {}", dir.display()), wanted, backup::survey_dir(dir, wanted))
        };
        in_plugin.or_else(at_url).or_else(in_dir).unwrap_or(Backups::None)
    }

    fn survey_plugin(
        &self,
        kept: &Cell<Option<RunningTarget>>,
        prepare: impl FnOnce(&mut TrialHost) -> Result<PreparedPlugin>,
        wanted: Wanted<'_>,
    ) -> BackupSurvey {
        let start = || -> Result<RunningTarget> {
            let mut host = TrialHost::start(Some(&self.settings.external))?;
            Ok(RunningTarget { target: PluginTarget::new(prepare(&mut host)?), _host: host })
        };
        let mut running = match kept.take().map_or_else(start, Ok) {
            Ok(running) => running,
            Err(error) => return BackupSurvey::Unreadable(format!("{error:#}")),
        };
        let found = backup::survey(&mut running.target, wanted);
        kept.set(Some(running));
        found
    }
}

fn describe(place: &str, wanted: Wanted<'_>, found: BackupSurvey) -> Option<Backups> {
    let summary = |OwnBackups { revision, taken_ms, branch }| {
        format!(
            "{place} has revision {revision} from {}, which --restore-cluster={branch:x} selects",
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
