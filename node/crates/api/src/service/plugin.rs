//! The service `kuorum.v1.Plugins`: uploads, loads, activates and inspects plugins.
//!
//! Every change is proposed, and apply decides it ([`kuorum_state::policy::plugins`]).

mod history;
pub(crate) mod preflight;
pub(crate) mod upload;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::unix_ms;
use kuorum_base::info;
use kuorum_external::NoticeFormat;
use kuorum_plugin_host::{Manifest, PluginScope, PolicyKind, RequestedLimits};
use kuorum_policy::jobs::history_hold;
use kuorum_policy::loaded_plugins::Enforcement;
use kuorum_policy::loaded_plugins::recorder::Recording;
use kuorum_policy::loaded_plugins::tail::TailListener;
use kuorum_proto::kuorum::v1::plugin_command::Change;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginChange, PluginChangeResponse, PluginDescribeRequest, PluginDescribeResponse, PluginExportRequest,
    PluginExportResponse, PluginInspectRequest, PluginInspectResponse, PluginListRequest, PluginListResponse,
    PluginLoad, PluginLoadProgress, PluginLoadRequest, PluginMember, PluginMode, PluginPreparation,
    PluginRecordRequest, PluginReleaseHistoryRequest, PluginRemove, PluginRemoveRequest, PluginRemoveResponse,
    PluginRevision, PluginRollback, PluginRollbackRequest, PluginSetMode, PluginSetModeRequest, PluginTailLine,
    PluginTailRequest, PluginWithdraw, PolicyFacts,
};
use kuorum_state::apply::{self, Reply};
use kuorum_state::cluster::{Feature, Member, MemberId};
use kuorum_state::policy::plugins::{self, ChangeOutcome, PluginChangeError};
use kuorum_state::refusal::Refusal;
use tokio::sync::watch;
use tokio::time::Instant;

use super::caller::Caller;
use super::thread_pool::JobOwner;
use super::{Node, Result, authorization, errors, full_disk, plugin_health, unexpected, upgrade};

/// How long a load waits for the members by default. A large component takes some seconds to compile.
const LOAD_WAIT_MS: u64 = 60_000;
const LOAD_WAIT_MS_MAX: u64 = 600_000;
/// Characters of the user name that are stored with a plugin change.
const USER_CHARS_MAX: usize = 128;

pub(crate) async fn list(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginListRequest,
) -> Result<PluginListResponse> {
    if !request.serializable {
        authorization::confirm_root(&node, &caller).await?;
    }
    let plugins = node.plugins.list();
    let statuses = node.loaded_plugins.statuses(&plugins);
    let statuses = plugin_health::add_failures(&node, statuses).await;
    let decision = node.plugins.quota().decision();
    let facts = Some(PolicyFacts {
        feature_level: node.members.level().0,
        auth_enabled: node.users.auth.view().is_enabled(),
        has_backup_dir: !node.backups.target.directory.is_empty(),
        backups: node.backups.handle.count() as u64,
        auto_compaction: node.monitor.auto_compaction.clone(),
        history_held_for: history_held_for(&node),
        replaced_policies: history_hold::holders(&node.job_context()),
        has_backup_tail: Some(node.backups.handle.tail.is_enabled()),
    });
    Ok(PluginListResponse { policy_epoch: node.plugins.epoch().get(), plugins, standings: statuses, decision, facts })
}

/// The compaction plugin whose history is held. Empty if there is none.
pub(super) fn history_held_for(node: &Node) -> String {
    let has_plugin = node.loaded_plugins.table().decider(PolicyKind::Compaction).is_some();
    node.plugins.history_held_for(node.store.get().compacted()).filter(|_| !has_plugin).unwrap_or_default()
}

pub(crate) async fn inspect(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginInspectRequest,
) -> Result<PluginInspectResponse> {
    if !request.serializable {
        authorization::confirm_root(&node, &caller).await?;
    }
    let member = |member: Member| PluginMember { id: member.id.0, name: member.name, is_learner: member.is_learner };
    let plugin = find_plugin(&node, &request.name)?;
    let statuses = node.loaded_plugins.statuses([&plugin]);
    let (statuses, history) =
        tokio::join!(plugin_health::add_failures(&node, statuses), history::collect(&node, &request));
    Ok(PluginInspectResponse {
        history,
        policy_epoch: node.plugins.epoch().get(),
        standings: statuses,
        plugin: Some(plugin),
        members: node.members.list().into_iter().map(member).collect(),
        member_id: node.header_fields.member_id.0,
        decision: node.plugins.quota().decision().filter(|decision| decision.plugin == request.name),
    })
}

pub(crate) async fn set_mode(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginSetModeRequest,
) -> Result<PluginChangeResponse> {
    let PluginSetModeRequest { name, mode, mut revision, expected_policy_epoch, mut allow_missing_members } = request;
    if mode == i32::from(PluginMode::Shadow) && revision == 0 {
        authorization::confirm_root(&node, &caller).await?;
        let plugin = find_plugin(&node, &name)?;
        match plugins::revision_to_shadow(&plugin, node.members.level()) {
            Some(number) => revision = number,
            None => return Ok(PluginChangeResponse { policy_epoch: node.plugins.epoch().get(), plugin: Some(plugin) }),
        }
    }
    if mode != i32::from(PluginMode::Off) {
        let Plugin { candidate, current, .. } = node.plugins.get(&name).unwrap_or_default();
        let is_named = |found: &PluginRevision| revision == 0 || found.number == revision;
        let named = [candidate, current].into_iter().flatten().find(is_named);
        let is_enforced = named.as_ref().is_some_and(|named| named.mode() == PluginMode::Enforce);
        if is_enforced && mode == i32::from(PluginMode::Enforce) {
            // This only resumes the notices that a restore has paused, which needs no other member.
            allow_missing_members = true;
            await_own_preparation(&node, &name).await;
        }
        check_level(&node, named).await?;
    }
    let set_mode = PluginSetMode {
        name: name.clone(),
        mode,
        revision,
        expected_policy_epoch,
        allow_missing_members,
        holds_history_to: 0,
        replaces: None,
    };
    let (_, policy_epoch) = propose_logged(&node, Change::SetMode(set_mode), &caller).await?;
    Ok(PluginChangeResponse { policy_epoch, plugin: node.plugins.get(&name) })
}

/// Waits until this member has acknowledged the current revision of a plugin, as it does soon after a restore. At the
/// deadline, apply refuses the change and names the member.
async fn await_own_preparation(node: &Node, name: &str) {
    let mut changes = node.plugins_changed.clone();
    let is_prepared = |_: &()| {
        let current = node.plugins.get(name).and_then(|plugin| plugin.current);
        current.is_none_or(|current| current.acks.iter().any(|ack| ack.member_id == node.header_fields.member_id.0))
    };
    tokio::time::timeout(Duration::from_millis(LOAD_WAIT_MS), changes.wait_for(is_prepared)).await.ok();
}

pub(crate) async fn rollback(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginRollbackRequest,
) -> Result<PluginChangeResponse> {
    let PluginRollbackRequest { name, expected_policy_epoch, allow_missing_members } = request;
    check_level(&node, node.plugins.get(&name).and_then(|plugin| plugin.previous)).await?;
    let rollback = PluginRollback {
        name: name.clone(),
        expected_policy_epoch,
        allow_missing_members,
        holds_history_to: 0,
        replaces: None,
    };
    let (_, policy_epoch) = propose_logged(&node, Change::Rollback(rollback), &caller).await?;
    Ok(PluginChangeResponse { policy_epoch, plugin: node.plugins.get(&name) })
}

pub(crate) async fn remove(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginRemoveRequest,
) -> Result<PluginRemoveResponse> {
    let change = match request.withdraw {
        Some(revision) => {
            upgrade::require(&node, Feature::WithdrawnLoads).await?;
            Change::Withdraw(PluginWithdraw { name: request.name, revision })
        }
        None => Change::Remove(PluginRemove { name: request.name }),
    };
    let (_, policy_epoch) = propose_logged(&node, change, &caller).await?;
    Ok(PluginRemoveResponse { policy_epoch })
}

pub(crate) async fn release_history(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginReleaseHistoryRequest,
) -> Result<PluginRemoveResponse> {
    upgrade::require(&node, Feature::HeldHistory).await?;
    let (_, policy_epoch) = propose_logged(&node, Change::ReleaseHistory(request), &caller).await?;
    Ok(PluginRemoveResponse { policy_epoch })
}

/// Makes a change hold the history of the compaction policy that it replaces or may end.
fn hold_history(node: &Node, name: &str, change: &mut Change) {
    let requested = change.clone();
    let (Change::SetMode(PluginSetMode { holds_history_to, replaces, .. })
    | Change::Rollback(PluginRollback { holds_history_to, replaces, .. })) = change
    else {
        return;
    };
    let table = node.loaded_plugins.table();
    let compacts = table.in_mode(PolicyKind::Compaction, Enforcement::Enforced).any(|plugin| plugin.name == name);
    if compacts && node.members.level().require(Feature::HeldHistory).is_ok() {
        *holds_history_to = node.store.get().revision().0;
    }
    if node.members.level().require(Feature::ReplacedPolicies).is_ok() {
        *replaces = history_hold::replaced_by(&node.job_context(), name, &requested);
    }
}

/// Records the inputs that admission plugins get on this member, or would get if they were loaded.
pub(crate) async fn record(node: Arc<Node>, _: Arc<Caller>, request: PluginRecordRequest) -> Result<Recording> {
    node.loaded_plugins.recorders().open(&request)
}

fn find_plugin(node: &Node, name: &str) -> Result<Plugin> {
    plugins::check_name(name)?;
    node.plugins.get(name).ok_or_else(|| PluginChangeError::NoPlugin(name.to_owned()).into())
}

/// Proposes a change. Returns its outcome and the resulting policy epoch.
async fn propose(node: &Arc<Node>, change: Change, history: Option<PluginChange>) -> Result<(ChangeOutcome, u64)> {
    let admit = || node.admitter.plugin(change.clone(), history.clone());
    let command = match admit() {
        Ok(command) => command,
        Err(refusal) => {
            full_disk::on_refusal(node, refusal, tokio::time::Instant::now() + node.request_timeout, admit).await?
        }
    };
    match node.consensus.propose(command).await? {
        Reply::Plugin(outcome, epoch) => Ok((outcome, epoch)),
        other => Err(unexpected("a change of the plugins", &other)),
    }
}

/// Proposes an operator's change, and logs the user and the outcome.
async fn propose_logged(node: &Arc<Node>, mut change: Change, caller: &Caller) -> Result<(ChangeOutcome, u64)> {
    let (what, name, named_revision) = describe_change(&change);
    plugins::check_name(&name)?;
    let user = authorization::confirm_change(node, caller).await?.author.user;
    hold_history(node, &name, &mut change);
    let peer = caller.peer.to_string();
    let history = PluginChange {
        change: what.to_owned(),
        revision: named_revision,
        user: user.chars().take(USER_CHARS_MAX).collect(),
        remote: peer.clone(),
        at_ms: unix_ms(),
    };
    let outcome = propose(node, change, Some(history)).await;
    match &outcome {
        Ok((outcome, epoch)) => {
            let plugin = node.plugins.get(&name);
            let current = plugin.and_then(|plugin| plugin.current).map_or(0, |current| current.number);
            let revision = match outcome {
                ChangeOutcome::Revision { number, .. } => *number,
                ChangeOutcome::Done if named_revision != 0 => named_revision,
                ChangeOutcome::Done => current,
            };
            info!(
                "an operator changed a plugin",
                change = what,
                plugin = name,
                revision = revision,
                "policy-epoch" = *epoch,
                user = user,
                remote = peer
            );
        }
        Err(refusal) => {
            // A change that timed out may still be applied.
            let error = errors::text(refusal).into_owned();
            info!(
                "a change of a plugin was not confirmed",
                change = what,
                plugin = name,
                revision = named_revision,
                user = user,
                remote = peer,
                error = error
            );
        }
    }
    outcome
}

/// The name of a change, the plugin's name, and the revision that it names, or 0.
fn describe_change(change: &Change) -> (&'static str, String, u64) {
    match change {
        Change::Load(load) | Change::RevocableLoad(load) => ("load", load.name.clone(), 0),
        Change::Withdraw(withdraw) => ("refused load", withdraw.name.clone(), withdraw.revision),
        Change::SetMode(set) => {
            let what = match PluginMode::try_from(set.mode) {
                Ok(PluginMode::Off) => "off",
                Ok(PluginMode::Shadow) => "shadow",
                Ok(PluginMode::Enforce) => "activate",
                Err(_) => "an unknown mode",
            };
            (what, set.name.clone(), set.revision)
        }
        Change::Rollback(rollback) => ("rollback", rollback.name.clone(), 0),
        Change::Remove(remove) => ("remove", remove.name.clone(), 0),
        Change::ReleaseHistory(release) => ("accepted loss", release.name.clone(), 0),
        Change::SetState(set) => ("state", set.name.clone(), 0),
        Change::Chunk(_) => ("a chunk of a component", String::new(), 0),
        Change::Acknowledge(acknowledge) => ("acknowledgement", acknowledge.name.clone(), acknowledge.revision),
    }
}

pub(crate) async fn describe(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: PluginDescribeRequest,
) -> Result<PluginDescribeResponse> {
    let describe = |component: &Bytes| {
        let manifest = Manifest::of_file(component).map_err(invalid_plugin)?;
        let scope = PluginScope::of(component).map_err(invalid_plugin)?;
        Ok(PluginDescribeResponse {
            has_notices: PolicyKind::ALL.into_iter().any(|kind| kind.is_periodic() && scope.declares(kind)),
            kv_read_asked: manifest.kv_read.iter().map(|prefix| prefix.0.clone().into()).collect(),
            http_asked: manifest.server_names().map(str::to_owned).collect(),
            files_asked: manifest.files.iter().map(|directory| directory.name.clone()).collect(),
            name: manifest.name,
            version: manifest.version,
            description: manifest.description,
        })
    };
    with_component(&node, &caller, request.sha256, describe).await
}

/// Reads an uploaded component in a thread pool, and passes it to `work`.
async fn with_component<T: Send + 'static>(
    node: &Node,
    caller: &Caller,
    sha256: Bytes,
    work: impl FnOnce(&Bytes) -> Result<T> + Send + 'static,
) -> Result<T> {
    // The component may have been uploaded through another member.
    authorization::confirm_root(node, caller).await?;
    let bytes = node.plugins.component_bytes(&sha256).ok_or(PluginChangeError::NoComponent)?;
    let store = node.store.get();
    let read = move || {
        let component = apply::plugin::component(&store, &sha256, bytes);
        work(&component.map_err(|error| Refusal::Internal(error.to_string()))?.ok_or(PluginChangeError::NoComponent)?)
    };
    node.pools.long.run(JobOwner::of(node, caller), read).await?
}

/// Checks a load, and returns it with its component. That is the cluster's, unless one is given.
async fn checked_load(
    node: &Arc<Node>,
    caller: &Caller,
    request: PluginLoadRequest,
    component: Option<Bytes>,
) -> Result<(PluginLoad, Bytes)> {
    let PluginLoadRequest { name, sha256, config, kv_read, limits, signature, wait_ms: _, source, outside } = request;
    let config = if config.is_empty() { "{}".to_owned() } else { config };
    let load = PluginLoad { name, sha256, config, kv_read, limits, signature, source, outside };
    plugins::check_load(&load)?;
    plugins::check_json(&load.config).map_err(Refusal::Invalid)?;
    let component = match component {
        Some(component) => component,
        None => with_component(node, caller, load.sha256.clone(), |component| Ok(component.clone())).await?,
    };
    check_file(node, &load, caller, component.clone()).await?;
    Ok((load, component))
}

/// Validates the component before the load is proposed. Every member repeats these checks when it prepares the plugin,
/// with the same result.
async fn check_file(node: &Arc<Node>, load: &PluginLoad, caller: &Caller, component: Bytes) -> Result<()> {
    let (trusted_keys, load) = (node.settings.trusted_keys.clone(), load.clone());
    let check = move || {
        let component = &component[..];
        let limits = load.limits.unwrap_or_default();
        let limits = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
        let manifest = Manifest::of_file(component).map_err(invalid_plugin)?;
        manifest.allow(&load.kv_read, &limits).map_err(invalid_plugin)?;
        let outside = load.outside.unwrap_or_default();
        manifest.allow_external(&outside).map_err(invalid_plugin)?;
        trusted_keys.check(component, &load.signature).map_err(Refusal::NotTrusted)?;
        let receivers =
            Vec::from_iter(outside.http.iter().filter(|grant| manifest.server_names().all(|name| name != grant.name)));
        let has_replica = receivers.iter().any(|grant| NoticeFormat::is_further_alertmanager(&grant.name));
        let features = [
            (manifest.name != load.name).then_some(Feature::PluginNames),
            (!receivers.is_empty()).then_some(Feature::Notices),
            has_replica.then_some(Feature::SeveralAlertmanagers),
        ];
        Ok::<_, Refusal>((PluginScope::of(component).map_err(invalid_plugin)?, features))
    };
    let (scope, features) = node.pools.long.run(JobOwner::of(node, caller), check).await??;
    for feature in features.into_iter().flatten() {
        upgrade::require(node, feature).await?;
    }
    require_features(node, &scope).await
}

async fn require_features(node: &Node, scope: &PluginScope) -> Result<()> {
    if scope.uses_state() {
        upgrade::require(node, Feature::PluginState).await?;
    }
    if scope.uses_lease_helpers() {
        upgrade::require(node, Feature::LeaseTtls).await?;
    }
    if scope.uses_helpers() {
        upgrade::require(node, Feature::PolicyHelpers).await?;
    }
    if scope.needs_runtime() {
        upgrade::require(node, Feature::PluginRuntimes).await?;
    }
    if scope.guards_deletes() {
        upgrade::require(node, Feature::CheckedDeletes).await?;
    }
    Ok(())
}

/// Refuses to put a revision to work that the feature level is too low for. A restore can bring one into such a
/// cluster.
async fn check_level(node: &Node, revision: Option<PluginRevision>) -> Result<()> {
    match revision.and_then(|revision| node.loaded_plugins.scope(&revision.identity)) {
        Some(scope) => require_features(node, &scope).await,
        None => Ok(()),
    }
}

/// Reports progress while the members prepare a new plugin revision.
pub struct LoadProgress {
    node: Arc<Node>,
    name: String,
    revision: u64,
    was_there: bool,
    deadline: Instant,
    changes: watch::Receiver<()>,
    last_sent: Option<PluginLoadProgress>,
}

impl LoadProgress {
    pub(crate) async fn begin(node: Arc<Node>, caller: Arc<Caller>, request: PluginLoadRequest) -> Result<Self> {
        let (name, wait_ms) = (request.name.clone(), request.wait_ms);
        let (load, _) = checked_load(&node, &caller, request, None).await?;
        // Subscribed before the proposal, so that no acknowledgement is missed.
        let changes = node.plugins_changed.clone();
        let wait_ms = if wait_ms == 0 { LOAD_WAIT_MS } else { wait_ms.min(LOAD_WAIT_MS_MAX) };
        let deadline = Instant::now() + Duration::from_millis(wait_ms);
        let change = match node.members.level().require(Feature::WithdrawnLoads) {
            Ok(()) => Change::RevocableLoad(load),
            Err(_) => Change::Load(load),
        };
        match propose_logged(&node, change, &caller).await? {
            (ChangeOutcome::Revision { number: revision, existed }, _) => {
                Ok(Self { node, name, revision, was_there: existed, deadline, changes, last_sent: None })
            }
            (ChangeOutcome::Done, epoch) => Err(unexpected("a load", &Reply::Plugin(ChangeOutcome::Done, epoch))),
        }
    }

    /// Waits for new progress. `None` once all members have acknowledged, or at the deadline.
    pub(crate) async fn next(&mut self) -> Result<Option<PluginLoadProgress>> {
        loop {
            if self.last_sent.as_ref().is_some_and(|sent| sent.complete) {
                return Ok(None);
            }
            let progress = self.current_progress()?;
            if self.last_sent.as_ref() != Some(&progress) {
                self.last_sent = Some(progress.clone());
                return Ok(Some(progress));
            }
            match tokio::time::timeout_at(self.deadline, self.changes.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(Refusal::Stopped),
                Err(_) => return Ok(None),
            }
        }
    }

    fn current_progress(&self) -> Result<PluginLoadProgress> {
        let Plugin { current, candidate, .. } = find_plugin(&self.node, &self.name)?;
        let found = [candidate, current].into_iter().flatten().find(|found| found.number == self.revision);
        let revision =
            found.ok_or_else(|| PluginChangeError::NoRevision { name: self.name.clone(), revision: self.revision })?;
        let mut members: Vec<PluginPreparation> = preparations(&self.node, &revision);
        // A standby prepares the revision when it gets the entry. No load waits for that.
        members.retain(|member| member.acknowledged || !self.node.members.is_standby(MemberId(member.member_id)));
        Ok(PluginLoadProgress {
            name: self.name.clone(),
            revision: self.revision,
            identity: revision.identity,
            was_there: self.was_there,
            policy_epoch: self.node.plugins.epoch().get(),
            complete: members.iter().all(|member| member.acknowledged),
            members,
        })
    }
}

fn preparations(node: &Node, revision: &PluginRevision) -> Vec<PluginPreparation> {
    let preparation = |member: Member| {
        let ack = revision.acks.iter().find(|ack| ack.member_id == member.id.0);
        PluginPreparation {
            member_id: member.id.0,
            member_name: member.name,
            is_learner: member.is_learner,
            acknowledged: ack.is_some(),
            failure: ack.map(|ack| ack.failure.clone()).unwrap_or_default(),
        }
    };
    node.members.list().into_iter().map(preparation).collect()
}

/// Streams a component from the store. A chunk is read only when the client can take it.
pub struct ComponentExport {
    node: Arc<Node>,
    caller: Arc<Caller>,
    sha256: Bytes,
    bytes_left: u64,
    chunks: u32,
}

impl ComponentExport {
    pub(crate) async fn begin(node: Arc<Node>, caller: Arc<Caller>, request: PluginExportRequest) -> Result<Self> {
        let PluginExportRequest { name, revision } = request;
        authorization::confirm_root(&node, &caller).await?;
        let Plugin { current, candidate, previous, .. } = find_plugin(&node, &name)?;
        let found = [current, candidate, previous].into_iter().flatten().find(|found| found.number == revision);
        let found = found.ok_or(PluginChangeError::NoRevision { name, revision })?;
        Ok(Self { node, caller, sha256: found.sha256, bytes_left: found.component_bytes, chunks: 0 })
    }

    /// The next chunk. `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<PluginExportResponse>> {
        if self.bytes_left == 0 {
            return Ok(None);
        }
        let (store, sha256, number) = (self.node.store.get(), self.sha256.clone(), self.chunks);
        let read = move || apply::plugin::chunk(&store, &sha256, number);
        let chunk = self.node.pools.long.run(JobOwner::of(&self.node, &self.caller), read).await?;
        let chunk = chunk.map_err(|error| Refusal::Internal(error.to_string()))?;
        let chunk = chunk.ok_or_else(|| Refusal::Invalid("the revision was removed during its export".to_owned()))?;
        self.bytes_left = self.bytes_left.saturating_sub(chunk.len() as u64);
        self.chunks += 1;
        Ok(Some(PluginExportResponse { chunk }))
    }
}

/// Streams a plugin's decisions and log lines on this member.
pub struct PluginTail {
    listener: TailListener,
}

impl PluginTail {
    pub(crate) async fn begin(node: Arc<Node>, _: Arc<Caller>, request: PluginTailRequest) -> Result<Self> {
        find_plugin(&node, &request.name)?;
        let listener = node.loaded_plugins.broadcaster().listen(request.name);
        Ok(Self { listener })
    }

    /// The next line. `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<PluginTailLine> {
        self.listener.next().await
    }
}

/// Refuses a request because of an error in the file, manifest or grants of its plugin.
fn invalid_plugin(error: impl std::error::Error) -> Refusal {
    Refusal::InvalidPlugin(error.to_string())
}
