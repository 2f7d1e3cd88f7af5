//! Carries out a plan. No mode changes until every revision is prepared, and each change names the policy epoch that
//! the one before it left.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kuorum_base::clock::Stopwatch;
use kuorum_base::command::{Command, PluginAction};
use kuorum_client::connection::MemberConnection;
use kuorum_client::consent::ConsentFlag;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::units::seconds;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{
    PluginListRequest, PluginListResponse, PluginMode, PluginPreparation, PluginReleaseHistoryRequest,
    PluginRemoveRequest, PluginSetModeRequest, QuotaSetRequest, QuotaShowRequest, QuotaSize,
};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plugins::PluginChangeError;

use super::effects::InForce;
use super::plan::{self, ClusterState, Plan, PluginPlan, Step};
use super::policies::Policies;
use super::preflight::PreflightFlags;
use super::{diff, loading};
use crate::preview::Preview;

const CHANGED_BEFORE_STEPS: &str = "somebody changed the policies meanwhile, so your change is incomplete: its new \
    revisions may be loaded, but this command has not activated them; check the policies with `kuorum plugin list`, \
    and run the command again";
const CHANGED_AFTER_STEPS: &str = "somebody changed the policies meanwhile: your change was made, but the cluster no \
    longer matches it; check the policies with `kuorum plugin list`, and run the command again";
/// How often a command looks for the decision of a quota plugin. The leader calls one within a second.
const LIMITS_POLL: Duration = Duration::from_millis(100);

const ALARM_RAISED: &str = "the alarm NOSPACE is raised, so writes are refused; once there is space again, \
    run `etcdctl alarm disarm`";

/// The longest time that a member lets `load` wait.
const WAIT_MAX: Duration = Duration::from_secs(600);

#[derive(Args, Clone, Copy, Debug)]
pub struct RolloutFlags {
    /// Refuse the change unless this policy epoch is active (default: the one that is active when the command starts).
    #[arg(long, value_name = "N")]
    pub expected_epoch: Option<u64>,
    /// Proceed even if not every voter has prepared a revision, as long as one has.
    #[arg(long)]
    pub allow_missing_members: bool,
    /// The time to wait for the members to prepare a revision, at most 600.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = wait)]
    pub wait: Duration,
    #[command(flatten)]
    pub preflight: PreflightFlags,
    #[command(flatten)]
    pub consent: ConsentFlag,
}

impl RolloutFlags {
    /// Previews a plan without loading anything.
    pub async fn dry_run(&self, connection: &MemberConnection, plan: &Plan<'_>) -> Result<Preview> {
        let mut preview = Preview::of(connection, &plan.change(), plan.subjects(&[]), self.preflight).await?;
        if !self.allow_missing_members && plan.plugins.iter().any(PluginPlan::needs_load) {
            let waits = |name| {
                format!("member {name} does not answer; if it is a voter, the change needs --allow-missing-members")
            };
            preview.warnings.extend(plan.state.silent_members.iter().map(waits));
        }
        Ok(preview)
    }

    /// Reads the state that a command starts from.
    pub async fn read_state(&self, connection: &mut MemberConnection) -> Result<ClusterState> {
        let state = read_state(connection).await?;
        match self.expected_epoch.filter(|expected| *expected != state.epoch) {
            Some(expected) => bail!(PluginChangeError::EpochMoved { expected, epoch: state.epoch }),
            None if state.is_full => {
                output::warn_later(ALARM_RAISED.to_owned());
                if let Err(too_low) = state.level().require(Feature::CorrectionsWhenFull) {
                    output::warn_later(too_low.to_string());
                }
                Ok(state)
            }
            None => Ok(state),
        }
    }
}

pub fn wait(text: &str) -> Result<Duration, String> {
    Some(seconds(text)?).filter(|time| *time <= WAIT_MAX).ok_or(format!("expected at most {}", WAIT_MAX.as_secs()))
}

pub struct Rollout<'a> {
    pub flags: RolloutFlags,
    /// Called with a description of each change before it is made. An error stops the rollout.
    pub before_step: &'a dyn Fn(&str) -> Result<()>,
    /// Called before the first mode changes.
    pub on_preview: &'a dyn Fn(&Preview),
}

pub struct RolloutOutcome {
    /// The policy epoch at which the cluster was seen to be as the policies say.
    pub epoch: u64,
    pub preview: Preview,
}

pub async fn read_state(connection: &mut MemberConnection) -> Result<ClusterState> {
    let quota = connection.call(async |client| client.show_quota(QuotaShowRequest::default()).await).await?;
    Ok(ClusterState {
        member_ids: quota.members.iter().map(|member| member.id).collect(),
        silent_members: quota
            .members
            .iter()
            .filter(|member| !member.has_answered)
            .map(|member| member.name.clone())
            .collect(),
        quota: QuotaSize { bytes: quota.is_set.then_some(quota.quota_bytes) },
        quota_bytes: quota.quota_bytes,
        db_bytes: quota.members.iter().map(|member| member.db_bytes).max().unwrap_or(0),
        is_full: !quota.full_members.is_empty(),
        spaces: quota.members,
        ..read_plugins(connection).await?
    })
}

/// Reads the state without the quota, for which all members are asked.
pub async fn read_plugins(connection: &mut MemberConnection) -> Result<ClusterState> {
    let list = connection.call(async |client| client.list(PluginListRequest { serializable: false }).await).await?;
    let PluginListResponse { policy_epoch: epoch, plugins, standings, decision, facts } = list;
    Ok(ClusterState { epoch, plugins, standings, decision, facts, ..ClusterState::default() })
}

/// Ends the hold on the history that a plugin has kept, or that the policies before it have.
pub async fn release_history(connection: &mut MemberConnection, state: &ClusterState, name: &str) -> Result<()> {
    if state.level().require(Feature::HeldHistory).is_ok() {
        let request = PluginReleaseHistoryRequest { name: name.to_owned() };
        let released = connection.call(async |client| client.release_history(request).await).await;
        released
            .context("the change is made, but the history may still be held: `kuorum status` says how to end that")?;
    }
    Ok(())
}

/// Waits for the first decision of the enforced quota plugin, which brings its prefix limits. `is_meant` gets the
/// plugin's name, and returns whether the command concerns that plugin.
pub async fn await_limits(
    connection: &mut MemberConnection,
    timeout: Duration,
    is_meant: impl Fn(&str) -> bool,
) -> Result<()> {
    let waited = Stopwatch::start();
    loop {
        let state = read_plugins(connection).await?;
        let decider = InForce::of(&state).decider(PolicyKind::Quota).map(|decider| decider.name.clone());
        let Some(name) = decider.filter(|name| is_meant(name)) else { return Ok(()) };
        let revision = state.get(&name).and_then(|plugin| plugin.current.as_ref()).map(|current| current.number);
        if state.decision.is_some_and(|decision| decision.plugin == name && Some(decision.revision) == revision) {
            return Ok(());
        }
        if waited.elapsed() > timeout {
            bail!(
                "{name} is enforced, but has not decided yet, so its limits are not in force: see `{}`",
                Command::Plugin { action: PluginAction::Inspect, name: &name }
            );
        }
        tokio::time::sleep(LIMITS_POLL).await;
    }
}

impl Rollout<'_> {
    pub async fn run(
        &self,
        connection: &mut MemberConnection,
        policies: &Policies,
        plan: &Plan<'_>,
    ) -> Result<RolloutOutcome> {
        let mut epoch = plan.state.epoch;
        if plan.raises_quota() {
            self.set_quota(connection, plan.quota).await?;
        }
        let mut loaded = Vec::new();
        let preview = match self.prepare_all(connection, plan, &mut loaded).await {
            Ok(preview) => preview,
            Err(error) => {
                return Err(match self.undo(connection, plan, &loaded).await {
                    Ok(()) => error,
                    Err(second) => anyhow!("{error:#}; undoing the loads failed too: {second:#}"),
                });
            }
        };
        // Only now do all revisions have their numbers.
        let state = read_state(connection).await?;
        let rest = Plan::of(policies, &state, plan.unnamed);
        if state.epoch != epoch {
            bail!(PluginChangeError::EpochMoved { expected: epoch, epoch: state.epoch });
        }
        let is_planned = |name: &str| plan.changed_names().any(|planned| planned == name);
        if rest.plugins.iter().any(|plugin| plugin.target.is_none()) || !rest.changed_names().all(is_planned) {
            bail!(CHANGED_BEFORE_STEPS);
        }
        let in_part = |error| anyhow!("{error:#}; the change may be incomplete: run the command again to complete it");
        for step in rest.steps() {
            epoch = self.take(connection, step, epoch).await.map_err(in_part)?;
        }
        if !plan.raises_quota() {
            self.set_quota(connection, plan.quota).await.map_err(in_part)?;
        }
        // Changes of shadow revisions and of the quota do not move the epoch.
        let state = read_state(connection).await?;
        if !Plan::of(policies, &state, plan.unnamed).is_empty() {
            bail!(CHANGED_AFTER_STEPS);
        }
        await_limits(connection, self.flags.wait, |name| policies.get(name).is_some() && !preview.is_forced(name))
            .await?;
        Ok(RolloutOutcome { epoch: state.epoch, preview })
    }

    /// Prepares the revisions, and previews the change.
    async fn prepare_all(
        &self,
        connection: &mut MemberConnection,
        plan: &Plan<'_>,
        loaded: &mut Vec<(String, u64)>,
    ) -> Result<Preview> {
        for plugin in plan.plugins.iter().filter(|plugin| plugin.needs_load()) {
            self.prepare(connection, plugin, loaded).await?;
        }
        let preview = Preview::of(connection, &plan.change(), plan.subjects(loaded), self.flags.preflight).await;
        let unchanged = |error| anyhow!("{error:#}; no mode was changed");
        let preview = preview.inspect(self.on_preview).map_err(unchanged)?;
        if preview.stops_writes || plan.quota_stops_writes() {
            self.flags.consent.ask().await.map_err(unchanged)?;
        }
        Ok(preview)
    }

    /// Takes back the new revisions and a raised quota.
    async fn undo(&self, connection: &mut MemberConnection, plan: &Plan<'_>, loaded: &[(String, u64)]) -> Result<()> {
        for (name, revision) in loaded {
            loading::withdraw(connection, plan.state, name, *revision).await?;
        }
        // A full store needs the higher quota before its alarm can end, and anything be loaded.
        self.set_quota(connection, (plan.raises_quota() && !plan.state.is_full).then_some(plan.state.quota)).await
    }

    /// Loads a revision unless it exists, and waits until the voters have prepared it. Adds a new one to `loaded`.
    async fn prepare(
        &self,
        connection: &mut MemberConnection,
        plugin: &PluginPlan<'_>,
        loaded: &mut Vec<(String, u64)>,
    ) -> Result<()> {
        let name = plugin.name();
        let wanted = plugin.wanted;
        (self.before_step)(&format!("preparing {name} on the members"))?;
        let failed = |error| anyhow!("{}: {error:#}; no mode was changed", wanted.place);
        if let (None, Some(component)) = (plugin.target, &wanted.component) {
            let uploaded =
                loading::upload(connection, OutputFormat::Json, component.clone(), &wanted.content.sha256).await;
            uploaded.map_err(failed)?;
        }
        let content = plugin.target.map_or_else(|| wanted.content.clone(), |target| plan::content_of(name, target));
        let progress = loading::load(connection, OutputFormat::Json, content, self.flags.wait).await.map_err(failed)?;
        loaded.extend((!progress.was_there).then(|| (name.to_owned(), progress.revision)));
        let voters = progress.members.iter().filter(|member| !member.is_learner);
        let (ready, unready): (Vec<&PluginPreparation>, Vec<_>) = voters.partition(|member| loading::is_ready(member));
        if unready.is_empty() || (self.flags.allow_missing_members && !ready.is_empty()) {
            return Ok(());
        }
        let states: Vec<_> =
            unready.iter().map(|member| format!("{} {}", loading::label(member), loading::state(member))).collect();
        let is_absence = !ready.is_empty() && unready.iter().all(|member| !member.acknowledged);
        let advice = if is_absence { "; to proceed without those members, add --allow-missing-members" } else { "" };
        let place = &wanted.place;
        let states = states.join("; ");
        bail!("{place}: the plugin is not ready on every voter ({states}); no mode was changed{advice}")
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
                return Ok(changed.policy_epoch);
            }
            Step::DropCandidate { name, current } => {
                (self.before_step)(&format!("dropping the candidate of {name}"))?;
                loading::load(connection, OutputFormat::Json, plan::content_of(name, current), loading::NO_WAIT)
                    .await?;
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
