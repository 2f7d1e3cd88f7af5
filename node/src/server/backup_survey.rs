//! Looks for this cluster's backups before a member bootstraps, restores or forces it: behind the backup-target plugin
//! that `--initial-policies` enforce, and in the place that its flags name.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kuorum_backup::{
    BackupSurvey, InitialMembers, ListedObject, OwnBackups, PlannedRestore, PluginTarget, Target as _, TargetError,
    Wanted,
};
use kuorum_base::clock::date;
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_config::place::Place;
use kuorum_lifecycle::plan::{Backups, FoundBackups};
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

    /// Looks for backups that a new cluster would lack. Blocks. `planned` is the state that the cluster would be
    /// restored to, or `None` if it would be empty.
    pub(super) fn run(&self, planned: Option<PlannedRestore>) -> Backups {
        let initial_members = InitialMembers::of(&self.config.cluster);
        let Some(planned) = planned else { return self.survey_all(Wanted::OfInitialMembers(&initial_members)) };

        let found = self.survey_all(Wanted::AfterRestore(&initial_members, planned));
        if matches!(found, Backups::AheadOfRestore(_)) || self.restores_from_own_target() {
            return found;
        }
        self.survey_own_target(Wanted::BeyondSource(&initial_members, planned)).unwrap_or(found)
    }

    /// Surveys the plugin, and the place of the flags if that has nothing.
    fn survey_all(&self, wanted: Wanted<'_>) -> Backups {
        let in_plugin = self.plugin.and_then(|plugin| {
            let found = self.survey_plugin(&self.of_policies, |host| prepare(host, plugin), wanted);
            describe(&format!("the plugin {}", plugin.content.name), wanted, found)
        });
        in_plugin.or_else(|| self.survey_own_target(wanted)).unwrap_or(Backups::None)
    }

    /// Surveys the place of `--backup-to`. Returns `None` if there is none, or if it has none of the wanted backups.
    fn survey_own_target(&self, wanted: Wanted<'_>) -> Option<Backups> {
        if let Some((url, target)) = &self.settings.own_target {
            return describe(url, wanted, self.survey_plugin(&self.of_url, |host| host.prepare_url(target), wanted));
        }
        let dir = self.config.backup.dir.as_ref()?;
        describe(&format!("the directory {}", dir.display()), wanted, kuorum_backup::survey_dir(dir, wanted))
    }

    /// Returns true if `--restore-from` names the place of `--backup-to`. Later writes there have arrived during the
    /// restore.
    fn restores_from_own_target(&self) -> bool {
        let Some(from) = &self.config.restore else { return false };
        let own_url = self.settings.own_target.as_ref().map(|(url, _)| Path::new(url));
        own_url.or(self.config.backup.dir.as_deref()).is_some_and(|own| is_same_place(own, &from.file))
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

/// Returns true if two flags name the same directory or the same URL.
fn is_same_place(one: &Path, other: &Path) -> bool {
    match (Place::parse(one), Place::parse(other)) {
        (Ok(Place::Url(one)), Ok(Place::Url(other))) => {
            one.service == other.service && one.parameters.get("endpoint") == other.parameters.get("endpoint")
        }
        (Ok(Place::Directory(one)), Ok(Place::Directory(other))) => {
            one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
        }
        _ => false,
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
        (BackupSurvey::Own(own, label), Wanted::AfterRestore(..)) => Some(Backups::AheadOfRestore(summary(own, label))),
        (BackupSurvey::Own(own, label), Wanted::BeyondSource(_, PlannedRestore { parent, .. })) => {
            let revision = parent.branch.map(|_| parent.revision);
            Some(Backups::AheadOfSource { found: summary(own, label), revision })
        }
        (BackupSurvey::Unreadable(reason), _) => Some(Backups::Unreadable(format!("{place}: {reason}"))),
        (BackupSurvey::Nothing, _) => None,
    }
}
