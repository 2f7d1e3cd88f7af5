//! Looks for this cluster's backups before a member bootstraps, restores or forces it: behind the backup-target plugin
//! that `--initial-policies` enforce, and in the place that its flags name.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kuorum_backup::{
    BackupSurvey, InitialMembers, ListedObject, OwnBackups, PluginTarget, Target as _, TargetError, Wanted,
};
use kuorum_base::clock::date;
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_lifecycle::plan::{Backups, FoundBackups};
use kuorum_lifecycle::restore::Restored;
use kuorum_plugin_host::PreparedPlugin;
use kuorum_policy_file::initial::InitialPolicies;
use kuorum_policy_file::policies::{PreflightHost, WantedPlugin};

use super::plugins::PluginSettings;

/// How long a recovery waits for a listing. The target may be lost too, and a lost mount hangs for ever.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct BootstrapSurvey<'a> {
    config: &'a Config,
    settings: &'a PluginSettings,
    plugin: Option<&'a WantedPlugin>,
    /// A member that waits repeats the survey, so each plugin is compiled once.
    of_policies: Cell<Option<RunningTarget>>,
    of_url: Cell<Option<RunningTarget>>,
}

struct RunningTarget {
    target: PluginTarget,
    _host: PreflightHost,
}

impl<'a> BootstrapSurvey<'a> {
    pub(super) fn new(config: &'a Config, settings: &'a PluginSettings, policies: Option<&'a InitialPolicies>) -> Self {
        let plugin = policies.and_then(InitialPolicies::backup_target);
        Self { config, settings, plugin, of_policies: Cell::default(), of_url: Cell::default() }
    }

    /// Surveys the plugin, and the place of the flags if that has nothing. Blocks. `restored` is the result of a
    /// restore.
    pub(super) fn run(&self, restored: Option<Restored>) -> Backups {
        let initial_members = InitialMembers::of(&self.config.cluster);
        let wanted = match restored {
            None => Wanted::OfInitialMembers(&initial_members),
            Some(Restored { cluster, revision, snapshot_revision }) => {
                Wanted::AfterRestore { initial_members: &initial_members, cluster, revision, snapshot_revision }
            }
        };
        let in_plugin = self.plugin.and_then(|plugin| {
            let found = self.survey_plugin(&self.of_policies, |host| prepare(host, plugin), wanted);
            describe(&format!("the plugin {}", plugin.content.name), wanted, found)
        });
        let at_url = || {
            let (url, target) = self.settings.own_target.as_ref()?;
            describe(url, wanted, self.survey_plugin(&self.of_url, |host| host.prepare_url(target), wanted))
        };
        let in_dir = || {
            let dir = self.config.backup.dir.as_ref()?;
            describe(&format!("the directory {}", dir.display()), wanted, kuorum_backup::survey_dir(dir, wanted))
        };
        in_plugin.or_else(at_url).or_else(in_dir).unwrap_or(Backups::None)
    }

    /// The highest revision of any cluster in these places. Blocks.
    pub(super) fn highest_revision(&self) -> i64 {
        let mut listings = Vec::new();
        if let Some(plugin) = self.plugin {
            listings.push(self.list_plugin(&self.of_policies, |host| prepare(host, plugin)));
        }
        if let Some((_, target)) = &self.settings.own_target {
            listings.push(self.list_plugin(&self.of_url, |host| host.prepare_url(target)));
        }
        if let Some(dir) = self.config.backup.dir.clone() {
            listings.push(list_with_timeout(move || kuorum_backup::list_dir(&dir)));
        }

        let mut highest = 0;
        for listing in listings {
            match listing {
                Ok(objects) => highest = highest.max(kuorum_backup::highest_revision(&objects)),
                Err(error) => warn!(
                    "--notify-clients can't list the backup target, so it may reuse the revisions of an earlier \
                     recovery; if there was one, restart all clients",
                    error = format!("{error:#}")
                ),
            }
        }
        highest
    }

    fn list_plugin(
        &self,
        kept: &Cell<Option<RunningTarget>>,
        prepare: impl FnOnce(&mut PreflightHost) -> Result<PreparedPlugin>,
    ) -> Result<Vec<ListedObject>> {
        let running = self.running(kept, prepare)?;
        let mut target = running.target.another().expect("a plugin has any number of instances");
        kept.set(Some(running));
        list_with_timeout(move || target.list())
    }

    /// Takes the plugin that is kept, or else starts it.
    fn running(
        &self,
        kept: &Cell<Option<RunningTarget>>,
        prepare: impl FnOnce(&mut PreflightHost) -> Result<PreparedPlugin>,
    ) -> Result<RunningTarget> {
        if let Some(running) = kept.take() {
            return Ok(running);
        }
        let mut host = PreflightHost::start(Some(&self.settings.external))?;
        Ok(RunningTarget { target: PluginTarget::new(prepare(&mut host)?), _host: host })
    }

    fn survey_plugin(
        &self,
        kept: &Cell<Option<RunningTarget>>,
        prepare: impl FnOnce(&mut PreflightHost) -> Result<PreparedPlugin>,
        wanted: Wanted<'_>,
    ) -> BackupSurvey {
        let mut running = match self.running(kept, prepare) {
            Ok(running) => running,
            Err(error) => return BackupSurvey::Unreadable(format!("{error:#}")),
        };
        let found = kuorum_backup::survey(&mut running.target, wanted);
        kept.set(Some(running));
        found
    }
}

fn prepare(host: &mut PreflightHost, plugin: &WantedPlugin) -> Result<PreparedPlugin> {
    host.prepare(plugin)?.map_err(|error| anyhow!("{error}"))
}

fn list_with_timeout(
    list: impl FnOnce() -> Result<Vec<ListedObject>, TargetError> + Send + 'static,
) -> Result<Vec<ListedObject>> {
    let (sender, listed) = crossbeam_channel::bounded(1);
    // After the timeout, nobody waits for the result.
    std::thread::Builder::new().name("backup-list".into()).spawn(move || sender.send(list()).ok())?;
    Ok(listed.recv_timeout(LIST_TIMEOUT).ok().with_context(|| format!("no answer within {LIST_TIMEOUT:?}"))??)
}

fn describe(place: &str, wanted: Wanted<'_>, found: BackupSurvey) -> Option<Backups> {
    let summary = |OwnBackups { revision, taken_ms, .. }, label: String| FoundBackups {
        place: place.to_owned(),
        newest: format!("revision {revision} from {}, which --restore-cluster={label} selects", date::exact(taken_ms)),
    };
    match (found, wanted) {
        (BackupSurvey::Own(own, label), Wanted::OfInitialMembers(_)) => Some(Backups::Own(summary(own, label))),
        (BackupSurvey::Own(own, label), Wanted::AfterRestore { .. }) => {
            Some(Backups::AheadOfRestore(summary(own, label)))
        }
        (BackupSurvey::Unreadable(reason), _) => Some(Backups::Unreadable(format!("{place}: {reason}"))),
        (BackupSurvey::Nothing, _) => None,
    }
}
