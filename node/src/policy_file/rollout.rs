//! Carries out a plan. No mode changes until every revision is prepared, and each change names the policy epoch that the one
//! before it left.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginListRequest, PluginLoad, PluginLoadProgress, PluginLoadRequest, PluginMode, PluginPreparation,
    PluginRemoveRequest, PluginSetModeRequest, QuotaSetRequest, QuotaShowRequest, QuotaSize,
};
use kuorum_state::policy::plugins::PluginChangeError;

use super::plan::{self, ClusterState, Plan, PluginPlan, Step};
use super::policies::Policies;
use super::{diff, loading};
use crate::client::connection::MemberConnection;
use crate::client::output::{self, OutputFormat};
use crate::client::units::seconds;

const CHANGED_MEANWHILE: &str = "somebody changed the policies meanwhile; check them again";

const ALARM_RAISED: &str = "warning: the alarm NOSPACE is raised, so writes and new revisions are refused; once there is space or a \
                            higher quota, run `etcdctl alarm disarm`";

/// The longest time that a member lets `load` wait.
const WAIT_MAX: Duration = Duration::from_secs(600);

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct RolloutFlags {
    /// Refuse the change unless this policy epoch is active (default: the one that is active when the command starts).
    #[arg(long, value_name = "N")]
    pub(crate) expected_epoch: Option<u64>,
    /// Proceed even if not every voter has prepared a revision, as long as one has.
    #[arg(long)]
    pub(crate) allow_missing_members: bool,
    /// The time to wait for the members to prepare a revision, at most 600.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = wait)]
    pub(crate) wait: Duration,
}

impl RolloutFlags {
    /// Reads the state that a command starts from.
    pub(crate) async fn read_state(&self, connection: &mut MemberConnection) -> Result<ClusterState> {
        let state = read_state(connection).await?;
        match self.expected_epoch.filter(|expected| *expected != state.epoch) {
            Some(expected) => bail!(PluginChangeError::EpochMoved { expected, epoch: state.epoch }),
            None if state.is_full => {
                output::say(ALARM_RAISED);
                Ok(state)
            }
            None => Ok(state),
        }
    }
}

pub(crate) fn wait(text: &str) -> Result<Duration, String> {
    Some(seconds(text)?).filter(|time| *time <= WAIT_MAX).ok_or(format!("expected at most {}", WAIT_MAX.as_secs()))
}

pub(crate) struct Rollout<'a> {
    pub(crate) flags: RolloutFlags,
    /// Called with a description of each change before it is made. An error stops the rollout.
    pub(crate) before_step: &'a dyn Fn(&str) -> Result<()>,
}

/// The error for a revision that is loaded, and that too few members have prepared.
#[derive(Debug)]
pub(crate) struct NotPrepared(String);

impl fmt::Display for NotPrepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(crate) async fn read_state(connection: &mut MemberConnection) -> Result<ClusterState> {
    let quota = connection.call(async |client| client.show_quota(QuotaShowRequest::default()).await).await?;
    let list = connection.call(async |client| client.list(PluginListRequest { serializable: false }).await).await?;
    Ok(ClusterState {
        epoch: list.policy_epoch,
        plugins: list.plugins,
        standings: list.standings,
        member_ids: quota.members.iter().map(|member| member.id).collect(),
        quota: QuotaSize { bytes: quota.is_set.then_some(quota.quota_bytes) },
        quota_bytes: quota.quota_bytes,
        db_bytes: quota.members.iter().map(|member| member.db_bytes).max().unwrap_or(0),
        is_full: !quota.full_members.is_empty(),
    })
}

impl Rollout<'_> {
    /// Returns the policy epoch at which the cluster was seen to be as the policies say.
    pub(crate) async fn run(
        &self,
        connection: &mut MemberConnection,
        policies: &Policies,
        plan: &Plan<'_>,
    ) -> Result<u64> {
        let mut epoch = plan.state.epoch;
        if plan.raises_quota() {
            self.set_quota(connection, plan.quota).await?;
        }
        for plugin in plan.plugins.iter().filter(|plugin| plugin.needs_load()) {
            self.prepare(connection, plugin).await?;
        }
        // Only now do all revisions have their numbers.
        let state = read_state(connection).await?;
        let rest = Plan::of(policies, &state, plan.unnamed);
        if state.epoch != epoch {
            bail!(PluginChangeError::EpochMoved { expected: epoch, epoch: state.epoch });
        }
        let is_planned = |name: &str| plan.changed_names().any(|planned| planned == name);
        if rest.plugins.iter().any(|plugin| plugin.target.is_none()) || !rest.changed_names().all(is_planned) {
            bail!(CHANGED_MEANWHILE);
        }
        let in_part = |error| anyhow!("{error:#}; the change may be incomplete, and the next run completes it");
        for step in rest.steps() {
            epoch = self.take(connection, step, epoch).await.map_err(in_part)?;
        }
        if !plan.raises_quota() {
            self.set_quota(connection, plan.quota).await.map_err(in_part)?;
        }
        // Changes of shadow revisions and of the quota do not move the epoch.
        let state = read_state(connection).await?;
        if !Plan::of(policies, &state, plan.unnamed).is_empty() {
            bail!(CHANGED_MEANWHILE);
        }
        Ok(state.epoch)
    }

    /// Loads a revision unless it exists, and waits until the voters have prepared it.
    async fn prepare(&self, connection: &mut MemberConnection, plugin: &PluginPlan<'_>) -> Result<()> {
        let (name, wanted) = (plugin.name(), plugin.wanted);
        (self.before_step)(&format!("preparing {name} on the members"))?;
        let failed = |error| anyhow!("{}: {error:#}; no mode was changed", wanted.place);
        if let (None, Some(component)) = (plugin.target, &wanted.component) {
            let uploaded =
                loading::upload(connection, OutputFormat::Json, component.clone(), &wanted.content.sha256).await;
            uploaded.map_err(failed)?;
        }
        let content = plugin.target.map_or_else(|| wanted.content.clone(), |target| plan::content_of(name, target));
        let wait_ms = u64::try_from(self.flags.wait.as_millis()).unwrap_or(u64::MAX);
        let progress = load_content(connection, content, wait_ms).await.map_err(failed)?;
        let voters = progress.members.iter().filter(|member| !member.is_learner);
        let (ready, unready): (Vec<&PluginPreparation>, Vec<_>) = voters.partition(|member| loading::is_ready(member));
        if unready.is_empty() || (self.flags.allow_missing_members && !ready.is_empty()) {
            return Ok(());
        }
        let states: Vec<_> =
            unready.iter().map(|member| format!("{} {}", loading::label(member), loading::state(member))).collect();
        let is_absence = !ready.is_empty() && unready.iter().all(|member| !member.acknowledged);
        let advice = if is_absence { "; --allow-missing-members goes on without them" } else { "" };
        let (place, states) = (&wanted.place, states.join("; "));
        bail!(NotPrepared(format!("{place}: it is not ready on every voter ({states}); no mode was changed{advice}")))
    }

    /// Makes one change. Returns the policy epoch after it.
    async fn take(&self, connection: &mut MemberConnection, step: Step<'_>, epoch: u64) -> Result<u64> {
        match step {
            Step::SetMode { name, revision, mode } => {
                let which = if revision == 0 { name.to_owned() } else { format!("revision {revision} of {name}") };
                (self.before_step)(&match mode {
                    PluginMode::Enforce => format!("enforcing {which}"),
                    PluginMode::Shadow => format!("putting {which} in shadow"),
                    PluginMode::Off => format!("switching off {which}"),
                })?;
                let request = PluginSetModeRequest {
                    name: name.to_owned(),
                    mode: mode.into(),
                    revision,
                    expected_policy_epoch: Some(epoch),
                    allow_missing_members: self.flags.allow_missing_members,
                };
                let changed = connection.call(async |client| client.set_mode(request).await).await?;
                if mode != PluginMode::Enforce && changed.policy_epoch != epoch {
                    warn_of_native_retention(connection, name).await;
                }
                return Ok(changed.policy_epoch);
            }
            Step::DropCandidate { name, current } => {
                (self.before_step)(&format!("dropping the candidate of {name}"))?;
                load_content(connection, plan::content_of(name, current), 1).await?;
            }
            Step::Remove(name) => {
                (self.before_step)(&format!("removing {name}"))?;
                let request = PluginRemoveRequest { name: name.to_owned(), withdraw: None };
                connection.call(async |client| client.remove(request).await).await?;
            }
        }
        Ok(epoch)
    }

    async fn set_quota(&self, connection: &mut MemberConnection, size: Option<QuotaSize>) -> Result<()> {
        let Some(size) = size else { return Ok(()) };
        (self.before_step)(&format!("setting the quota to {}", diff::quota_text(size)))?;
        let request = QuotaSetRequest { quota_bytes: size.bytes };
        connection.call(async |client| client.set_quota(request).await).await.map(drop)
    }
}

async fn load_content(
    connection: &mut MemberConnection,
    content: PluginLoad,
    wait_ms: u64,
) -> Result<PluginLoadProgress> {
    let PluginLoad { name, sha256, config, kv_read, limits, signature, source, outside } = content;
    let request = PluginLoadRequest { name, sha256, config, kv_read, limits, signature, wait_ms, source, outside };
    loading::follow(connection, OutputFormat::Json, request).await
}

/// Warns if the plugin that was switched off is a backup schedule, and no other takes its place.
pub(crate) async fn warn_of_native_retention(connection: &mut MemberConnection, name: &str) {
    let request = PluginListRequest { serializable: true };
    // The change is made, so a failure here is no error.
    let Ok(list) = connection.call(async |client| client.list(request).await).await else { return };
    let is_schedule = |name: &str| {
        let mut standings = list.standings.iter().filter(|standing| standing.name == name);
        standings.any(|standing| standing.kinds.iter().any(|kind| kind == PolicyKind::BackupSchedule.as_str()))
    };
    let is_enforced = |plugin: &Plugin| plugin.current.as_ref().is_some_and(|it| it.mode() == PluginMode::Enforce);
    if is_schedule(name) && !list.plugins.iter().any(|plugin| is_enforced(plugin) && is_schedule(&plugin.name)) {
        output::say(
            "warning: no backup schedule is enforced, so members delete backups older than their --backup-keep",
        );
    }
}
