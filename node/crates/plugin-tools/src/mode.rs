//! `shadow`, `activate`, `off`, `rollback`, `remove`: change what a plugin may do.
//!
//! Each foresees its change by the cluster's own rules, shows the preview, and then makes the change.

use anyhow::{Result, anyhow, bail};
use kuorum_client::connection::MemberConnection;
use kuorum_client::consent::ConsentFlag;
use kuorum_client::output::{self, OutputFormat, mode_text};
use kuorum_plugin_host::PolicyKind;
use kuorum_policy_file::effects::{Change, InForce, Scope};
use kuorum_policy_file::plan::{self, ClusterState};
use kuorum_policy_file::preflight::{FailurePolicy, PreflightFlags, PreflightRevision, Subject};
use kuorum_policy_file::preview::{DRY_RUN, DryRunFlag, Preview};
use kuorum_policy_file::rollout::{await_limits, read_plugins, read_state, release_history};
use kuorum_proto::kuorum::v1::{
    Plugin, PluginChangeResponse, PluginInspectRequest, PluginMember, PluginMode, PluginRemove, PluginRemoveRequest,
    PluginRevision, PluginRollback, PluginRollbackRequest, PluginSetMode, PluginSetModeRequest, plugin_command,
};
use kuorum_state::cluster::{Member, MemberId};
use kuorum_state::policy::plugins::{foresee, revision_to_shadow, revisions_of};
use serde_json::json;

use super::arguments::{ActivateArgs, ChangeArgs, OffArgs, RemoveArgs, RollbackArgs, SetModeArgs};
use super::view;

/// One command about one plugin.
struct ModeChange<'a> {
    output: OutputFormat,
    name: &'a str,
    before: ClusterState,
    run: DryRunFlag,
    preflight: PreflightFlags,
    accepts_loss: bool,
    consent: ConsentFlag,
}

#[derive(Clone)]
enum Request {
    SetMode(PluginSetModeRequest),
    Rollback(PluginRollbackRequest),
    Remove(PluginRemoveRequest),
}

pub(super) async fn activate(
    connection: &mut MemberConnection,
    output: OutputFormat,
    args: &ActivateArgs,
) -> Result<()> {
    let SetModeArgs { revision, change: flags } = &args.set;
    let change = ModeChange {
        preflight: args.preflight,
        consent: args.consent,
        accepts_loss: args.loss.accept_loss,
        ..ModeChange::begin(connection, output, &flags.name, flags.run).await?
    };
    let newest = change.plugin().and_then(|plugin| plugin.candidate.as_ref().or(plugin.current.as_ref()));
    // A candidate that is loaded meanwhile has had no preflight check.
    let revision = revision.or(newest.map(|newest| newest.number));
    change.make(connection, change.set_mode(flags, PluginMode::Enforce, revision)).await
}

pub(super) async fn shadow(connection: &mut MemberConnection, output: OutputFormat, args: &SetModeArgs) -> Result<()> {
    let (name, mut revision) = (&args.change.name, args.revision);
    let change = ModeChange::begin(connection, output, name, args.change.run).await?;
    if let (None, Some(plugin)) = (revision, change.plugin()) {
        revision = revision_to_shadow(plugin, change.before.level());
        if let (None, Some(PluginRevision { number, .. })) = (revision, &plugin.current) {
            let mut preview = Preview::default();
            preview.warnings.push(format!(
                "{name} has no candidate to put in shadow, and revision {number} stays enforced; to put that revision \
                 in shadow, add --revision {number}"
            ));
            preview.show(output);
            change.show(&change.unchanged(), &preview);
            return Ok(());
        }
    }
    change.make(connection, change.set_mode(&args.change, PluginMode::Shadow, revision)).await
}

pub(super) async fn switch_off(connection: &mut MemberConnection, output: OutputFormat, args: &OffArgs) -> Result<()> {
    let OffArgs { name, revision, expected_epoch, accept_loss, run } = args;
    let change = ModeChange { accepts_loss: *accept_loss, ..ModeChange::begin(connection, output, name, *run).await? };
    let is_held = change.before.facts.as_ref().is_some_and(|facts| {
        facts.history_held_for == *name || facts.replaced_policies.iter().any(|replaced| replaced.plugin == *name)
    });
    if change.plugin().is_none() && is_held && *accept_loss {
        let preview = change.preview(connection, None, Vec::new()).await?;
        if !run.dry_run {
            release_history(connection, &change.before, name).await?;
        }
        change.show(&change.unchanged(), &preview);
        return Ok(());
    }
    let request = PluginSetModeRequest {
        name: name.clone(),
        mode: PluginMode::Off.into(),
        revision: revision.unwrap_or(0),
        // Concurrent changes must not keep an operator from switching a plugin off.
        expected_policy_epoch: *expected_epoch,
        allow_missing_members: false,
    };
    change.make(connection, Request::SetMode(request)).await
}

pub(super) async fn roll_back(
    connection: &mut MemberConnection,
    output: OutputFormat,
    RollbackArgs { change: args, loss, consent }: &RollbackArgs,
) -> Result<()> {
    let change = ModeChange {
        accepts_loss: loss.accept_loss,
        consent: *consent,
        ..ModeChange::begin(connection, output, &args.name, args.run).await?
    };
    if let (None, Some(plugin)) = (args.expected_epoch, change.plugin()) {
        refuse_second_rollback(plugin, change.before.epoch)?;
    }
    let request = PluginRollbackRequest {
        name: args.name.clone(),
        expected_policy_epoch: args.expected_epoch.or(Some(change.before.epoch)),
        allow_missing_members: args.allow_missing_members,
    };
    change.make(connection, Request::Rollback(request)).await
}

pub(super) async fn remove(connection: &mut MemberConnection, output: OutputFormat, args: &RemoveArgs) -> Result<()> {
    let change = ModeChange::begin(connection, output, &args.name, args.run).await?;
    change.make(connection, Request::Remove(PluginRemoveRequest { name: args.name.clone(), withdraw: None })).await
}

/// Refuses a second rollback. If two operators roll back at once, the second would reactivate what the first has
/// replaced.
fn refuse_second_rollback(plugin: &Plugin, epoch: u64) -> Result<()> {
    let number = |revision: &Option<PluginRevision>| revision.as_ref().map(|revision| revision.number);
    match (number(&plugin.current), number(&plugin.previous)) {
        (Some(current), Some(previous)) if previous > current => bail!(
            "plugin {} is already rolled back to revision {current}: to enforce revision {previous} again, add \
             --expected-epoch {epoch}",
            plugin.name
        ),
        _ => Ok(()),
    }
}

impl<'a> ModeChange<'a> {
    async fn begin(
        connection: &mut MemberConnection,
        output: OutputFormat,
        name: &'a str,
        run: DryRunFlag,
    ) -> Result<Self> {
        let mut before = read_plugins(connection).await?;
        let compacts = |(_, revision)| before.kinds(name, revision).contains(&PolicyKind::Compaction);
        if before.get(name).is_some_and(|plugin| revisions_of(plugin).any(compacts)) {
            // The fate of the history depends on how full the store is.
            before = read_state(connection).await?;
        }
        // Switching a plugin off must not wait for an answer.
        let consent = ConsentFlag::GIVEN;
        Ok(Self { output, name, before, run, preflight: PreflightFlags::default(), accepts_loss: false, consent })
    }

    fn plugin(&self) -> Option<&Plugin> {
        self.before.get(self.name)
    }

    fn set_mode(&self, flags: &ChangeArgs, mode: PluginMode, revision: Option<u64>) -> Request {
        Request::SetMode(PluginSetModeRequest {
            name: self.name.to_owned(),
            mode: mode.into(),
            revision: revision.unwrap_or(0),
            expected_policy_epoch: flags.expected_epoch.or(Some(self.before.epoch)),
            allow_missing_members: flags.allow_missing_members,
        })
    }

    /// Previews the change, makes it, and returns when it is in force.
    async fn make(&self, connection: &mut MemberConnection, request: Request) -> Result<()> {
        // Switching off must not wait for members. Without them, the member that is asked checks who is ready.
        let activated = match &request {
            Request::SetMode(set) if set.mode() == PluginMode::Enforce => Some(set.revision),
            _ => None,
        };
        // Activating the enforced revision only resumes its notices.
        let is_enforced = self.plugin().and_then(enforced).is_some_and(|current| Some(current.number) == activated);
        let needs_members = (self.run.dry_run || activated.is_some()) && !is_enforced;
        let members = if needs_members { self.members(connection).await? } else { Vec::new() };
        let after =
            foresee(self.plugin(), request.clone().into(), self.before.epoch, &members).map_err(anyhow::Error::msg)?;
        let subjects = Vec::from_iter(self.subject(&request, after.as_ref()));
        let preview = self.preview(connection, after.as_ref(), subjects).await?;
        if self.run.dry_run {
            self.show(&self.unchanged(), &preview);
            return Ok(());
        }
        if preview.stops_writes && !is_enforced {
            self.consent.ask().await.map_err(|error| anyhow!("{error:#}; no mode was changed"))?;
        }
        let response =
            if self.only_ends_hold(after.as_ref()) { self.unchanged() } else { request.send(connection).await? };
        if let Some(name) = self.effect(after.as_ref()).released() {
            release_history(connection, &self.before, &name).await?;
        }
        let mut enforced = [self.plugin(), after.as_ref()].into_iter().flatten().filter_map(enforced);
        let has_limits = |revision| self.before.kinds(self.name, revision).contains(&PolicyKind::Quota);
        if enforced.any(has_limits) && !preview.is_forced(self.name) {
            await_limits(connection, connection.timeout, |_| true).await?;
        }
        self.show(&response, &preview);
        Ok(())
    }

    /// Returns whether `--accept-loss` names the enforced revision of a restored plugin. Its notices then stay paused.
    fn only_ends_hold(&self, after: Option<&Plugin>) -> bool {
        let (Some(before), Some(after)) = (self.plugin(), after) else { return false };
        let resumes_notices = before.are_notices_paused && !after.are_notices_paused;
        self.accepts_loss && resumes_notices && enforced(before) == enforced(after)
    }

    async fn members(&self, connection: &mut MemberConnection) -> Result<Vec<Member>> {
        let request = PluginInspectRequest { name: self.name.to_owned(), ..PluginInspectRequest::default() };
        let inspected = connection.call(async |client| client.inspect(request).await).await?;
        let member = |PluginMember { id, name, is_learner }| Member {
            id: MemberId(id),
            name,
            is_learner,
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            data_dir: 0,
            has_standby_flag: false,
        };
        Ok(inspected.members.into_iter().map(member).collect())
    }

    /// Returns the revision that a request enforces.
    fn subject(&self, request: &Request, after: Option<&Plugin>) -> Option<Subject> {
        let number = after.and_then(enforced)?.number;
        let is_new = self.plugin().and_then(enforced).is_none_or(|old| old.number != number);
        let failure_policy = match request {
            Request::SetMode(set) if set.mode() != PluginMode::Enforce => return None,
            Request::SetMode(_) if is_new || self.run.dry_run || self.preflight.force => FailurePolicy::Enforcement,
            // A second run changes nothing, so it has nothing to refuse. A rollback is the way out of an emergency.
            Request::SetMode(_) | Request::Rollback(_) | Request::Remove(_) => FailurePolicy::Nothing,
        };
        Some(Subject::new(self.name, PreflightRevision::Loaded(number), failure_policy))
    }

    /// Returns the effect of a change that leaves the plugin as `plugin`.
    fn effect(&self, plugin: Option<&Plugin>) -> Change<'_> {
        let (name, state) = (self.name, &self.before);
        let now =
            plugin.and_then(enforced).map(|current| (plan::content_of(name, current), state.kinds(name, current)));
        let mut after = InForce::of(state);
        after.0.remove(name);
        after.0.extend(now.clone().map(|now| (name.to_owned(), now)));
        let scope = if self.accepts_loss { Scope::AcceptedLoss(name) } else { Scope::Mode(name) };
        Change { state, after, started: Vec::from_iter(now), scope }
    }

    /// Makes and shows the preview of a change that leaves the plugin as `plugin`.
    async fn preview(
        &self,
        connection: &MemberConnection,
        plugin: Option<&Plugin>,
        subjects: Vec<Subject>,
    ) -> Result<Preview> {
        let change = self.effect(plugin);
        let mut preview = Preview::of(connection, &change, subjects, self.preflight).await?;
        let ended = self.plugin().and_then(enforced).filter(|_| change.started.is_empty());
        preview.warnings.extend(ended.zip(plugin.and_then(|plugin| plugin.candidate.as_ref())).map(
            |(ended, candidate)| {
                format!(
                    "`activate` would enforce the candidate, revision {}: to enforce the same revision as before, add \
                     --revision {}",
                    candidate.number, ended.number
                )
            },
        ));
        if plugin.is_none() && self.plugin().is_some_and(|removed| !removed.states.is_empty()) {
            preview.warnings.push(format!("the state of {} is deleted with it", self.name));
        }
        preview.show(self.output);
        Ok(preview)
    }

    fn unchanged(&self) -> PluginChangeResponse {
        PluginChangeResponse { policy_epoch: self.before.epoch, plugin: self.plugin().cloned() }
    }

    fn show(&self, PluginChangeResponse { policy_epoch, plugin }: &PluginChangeResponse, preview: &Preview) {
        let name = self.name;
        if self.run.dry_run && self.output == OutputFormat::Table {
            output::say(DRY_RUN);
        }
        let shown = plugin.as_ref().map(|plugin| view::plugin(plugin, &[]));
        let value =
            preview.add_to(json!({ "name": name, "policy_epoch": policy_epoch, "plugin": shown }), self.run.dry_run);
        let text = match plugin {
            Some(plugin) => format!("{} (policy epoch {policy_epoch})", summary(plugin)),
            None if self.accepts_loss && self.run.dry_run => format!("the history that {name} has kept is still held"),
            None if self.accepts_loss => format!("the history that {name} has kept is no longer held"),
            None => format!("{name} is removed"),
        };
        output::json_or_line(self.output, &value, &text);
    }
}

impl Request {
    async fn send(self, connection: &mut MemberConnection) -> Result<PluginChangeResponse> {
        match self {
            Self::SetMode(request) => connection.call(async |client| client.set_mode(request).await).await,
            Self::Rollback(request) => connection.call(async |client| client.rollback(request).await).await,
            Self::Remove(request) => {
                let removed = connection.call(async |client| client.remove(request).await).await?;
                Ok(PluginChangeResponse { policy_epoch: removed.policy_epoch, plugin: None })
            }
        }
    }
}

impl From<Request> for plugin_command::Change {
    fn from(request: Request) -> Self {
        let holds_history_to = 0;
        match request {
            Request::SetMode(PluginSetModeRequest {
                name,
                mode,
                revision,
                expected_policy_epoch,
                allow_missing_members,
            }) => Self::SetMode(PluginSetMode {
                name,
                mode,
                revision,
                expected_policy_epoch,
                allow_missing_members,
                holds_history_to,
                replaces: None,
            }),
            Request::Rollback(PluginRollbackRequest { name, expected_policy_epoch, allow_missing_members }) => {
                Self::Rollback(PluginRollback {
                    name,
                    expected_policy_epoch,
                    allow_missing_members,
                    holds_history_to,
                    replaces: None,
                })
            }
            Request::Remove(PluginRemoveRequest { name, .. }) => Self::Remove(PluginRemove { name }),
        }
    }
}

fn enforced(plugin: &Plugin) -> Option<&PluginRevision> {
    plugin.current.as_ref().filter(|current| current.mode() == PluginMode::Enforce)
}

fn summary(plugin: &Plugin) -> String {
    let slots = [("", &plugin.current), ("candidate ", &plugin.candidate)];
    let parts = slots.into_iter().filter_map(|(label, revision)| {
        let revision = revision.as_ref()?;
        Some(format!("{label}revision {} {}", revision.number, mode_text(revision.mode())))
    });
    format!("{}: {}", plugin.name, parts.collect::<Vec<_>>().join(", "))
}
