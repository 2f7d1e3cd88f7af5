//! The preparation thread: compiles and starts each plugin revision on this member, and reports the result to the
//! cluster.
//!
//! It is separate from apply, since a preparation may take many seconds. It wakes when plugins change, and derives its
//! work from the store's records, so a restart or a Raft snapshot needs no special case. This member's acknowledgements
//! are records too: one that is missing or outdated is proposed again. Prepared plugins are published in the
//! [`LoadedPlugins`], where requests find them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, after, never, select};
use kuorum_base::backoff::Backoff;
use kuorum_base::{debug, info, warn};
use kuorum_external::ExternalConfig;
use kuorum_plugin_host::{
    Compiler, KvReader, PluginHost, PluginScope, PluginSource, PolicyKind, PrepareError, PreparedPlugin,
    RequestedLimits, Urgency,
};
use kuorum_proto::kuorum::v1::{PluginAck, PluginAcknowledge, PluginMode, PluginRevision, plugin_command};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::apply::plugin as records;
use kuorum_state::cluster::{Feature, Level, MemberId};
use kuorum_state::policy::plugins::{FAILURE_BYTES_MAX, PluginRegistry, TrustedKeys};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::StorageError;
use sha2::{Digest as _, Sha256};

use crate::loaded_plugins::LoadedPlugins;
use crate::loaded_plugins::unloaded::UnloadedRevision;

/// How long an acknowledgement may take to be committed.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before an acknowledgement that was not committed is proposed again.
const ACK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause before the plugin of `--backup-to` is prepared again, after a failure that may pass.
const OWN_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The bounds of the exponential backoff after a preparation failed for a local, transient reason.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(600);

pub struct PreparerParts {
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub admitter: Admitter,
    pub member: MemberId,
    /// The version and the commit of this binary.
    pub build: String,
    pub registry: PluginRegistry,
    pub loaded_plugins: LoadedPlugins,
    /// The keys whose signatures are accepted.
    pub trusted_keys: TrustedKeys,
    /// The directory of compiled code.
    pub cache_dir: PathBuf,
    /// Reads keys for plugins.
    pub reader: Arc<dyn KvReader>,
    /// The servers and directories that plugins can be granted.
    pub external: ExternalConfig,
    /// The plugin behind the URL of `--backup-to`, with the servers and directories for it alone.
    pub own_target: Option<(PluginSource, ExternalConfig)>,
    /// Signaled when plugins change.
    pub changed: Receiver<()>,
    /// Called after each update of the loaded plugins.
    pub on_update: Box<dyn Fn() + Send>,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after the current preparation.
pub fn start(parts: PreparerParts) -> std::io::Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name("prepare".into());
    thread.spawn(move || Preparer { parts, host: None, outcomes: BTreeMap::new() }.run())
}

struct Preparer {
    parts: PreparerParts,
    /// Started with the first plugin, since most members have none.
    host: Option<PluginHost>,
    /// The outcome for each stored revision, by identity.
    outcomes: BTreeMap<Bytes, PrepareOutcome>,
}

/// The result of preparing a revision in this process.
struct PrepareOutcome {
    /// Why the revision is not ready. Empty if it is.
    failure: String,
    /// Whether the failure may be transient, such as a lack of memory.
    is_transient: bool,
}

/// Why a revision is not ready. Each variant has a sentence for the operator.
enum PrepareFailure {
    /// A retry would fail in the same way.
    Permanent(String),
    /// The plugin did not start this time, and a retry may succeed.
    Transient(String),
    /// The cause is local to this member, and a retry may succeed. Requests wait until the plugin is ready.
    Local(String),
}

impl PrepareFailure {
    /// Returns whether a retry may succeed.
    fn is_transient(&self) -> bool {
        !matches!(self, Self::Permanent(_))
    }

    fn text(&self) -> &str {
        let (Self::Permanent(text) | Self::Transient(text) | Self::Local(text)) = self;
        text
    }
}

impl From<PrepareError> for PrepareFailure {
    fn from(error: PrepareError) -> Self {
        let text = error.to_string();
        if error.is_local() {
            Self::Local(text)
        } else if error.is_transient() {
            Self::Transient(text)
        } else {
            Self::Permanent(text)
        }
    }
}

impl Preparer {
    fn run(mut self) {
        let mut retry = None;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        // The revisions to retry.
        let mut retrying = BTreeSet::new();
        let mut own_retry = after(Duration::ZERO);
        let unloaded = self.parts.loaded_plugins.unloaded().queued.clone();
        loop {
            let is_acknowledged = self.prepare_all().unwrap_or_else(|error| {
                warn!("plugins can't be read; retrying", error = error.to_string());
                false
            });
            let ack_retry = if is_acknowledged { never() } else { after(ACK_RETRY_DELAY) };
            let outcomes = self.outcomes.iter().filter(|(_, outcome)| outcome.is_transient);
            let retrying_now: BTreeSet<Bytes> = outcomes.map(|(identity, _)| identity.clone()).collect();
            if retrying_now.is_empty() || !retrying_now.is_subset(&retrying) {
                // A newly failed revision does not inherit the long backoff of another.
                retry = None;
                backoff.reset();
            }
            retrying = retrying_now;
            if !retrying.is_empty() {
                retry.get_or_insert_with(|| after(backoff.delay()));
            }
            select! {
                recv(self.parts.stop) -> _ => return,
                recv(self.parts.changed) -> _ => {}
                recv(ack_retry) -> _ => {}
                recv(unloaded) -> revision => revision.into_iter().for_each(|revision| self.prepare_unloaded(revision)),
                recv(own_retry) -> _ => {
                    own_retry = if self.prepare_own_target() { never() } else { after(OWN_RETRY_DELAY) };
                }
                recv(retry.as_ref().unwrap_or(&never())) -> _ => {
                    self.outcomes.retain(|_, outcome| !outcome.is_transient);
                    retry = None;
                    backoff.advance();
                }
            }
        }
    }

    /// Prepares every revision that is not prepared yet, and acknowledges it. Returns whether all acknowledgements are
    /// committed.
    fn prepare_all(&mut self) -> Result<bool, StorageError> {
        let store = self.parts.store.get();
        let state = records::read(&store)?;
        let mut stored: Vec<(&str, &PluginRevision)> = state.revisions().collect();
        let is_stored = |identity: &Bytes| stored.iter().any(|(_, revision)| revision.identity == identity);
        self.outcomes.retain(|identity, _| is_stored(identity));
        self.parts.loaded_plugins.retain(is_stored);
        let off = stored.iter().filter(|(_, revision)| revision.mode() == PluginMode::Off);
        self.parts.loaded_plugins.free_spares(off.map(|(_, revision)| &revision.identity));
        // Active revisions come first, since requests may be waiting for them.
        stored.sort_by_key(|(_, revision)| match revision.mode() {
            PluginMode::Enforce => 0,
            PluginMode::Shadow => 1,
            PluginMode::Off => 2,
        });
        self.find_scopes(&store, &stored)?;
        let mut is_acknowledged = true;
        for (name, revision) in stored {
            let is_new = !self.outcomes.contains_key(&revision.identity);
            if is_new {
                // The component was removed meanwhile. That change wakes this thread again.
                let Some(component) = records::component(&store, &revision.sha256, revision.component_bytes)? else {
                    continue;
                };
                self.prepare(name, revision, component);
            }
            let ack = self.ack_of(revision, Level::of_store(&store)?);
            if !revision.acks.contains(&ack) {
                is_acknowledged &= self.acknowledge(name, revision, ack);
            }
            if is_new && !self.parts.changed.is_empty() {
                // Another revision may have become active, and takes priority.
                break;
            }
        }
        Ok(is_acknowledged)
    }

    /// Reads which requests each plugin matches, before any plugin is compiled. Other requests then need not wait,
    /// whichever revision becomes active.
    fn find_scopes(&self, store: &Store, stored: &[(&str, &PluginRevision)]) -> Result<(), StorageError> {
        for (name, revision) in stored {
            if self.parts.loaded_plugins.has_scope(&revision.identity) || self.outcomes.contains_key(&revision.identity)
            {
                continue;
            }
            if let Some(component) = records::component(store, &revision.sha256, revision.component_bytes)? {
                self.find_scope(name, revision, &component);
            }
        }
        Ok(())
    }

    fn find_scope(&self, name: &str, revision: &PluginRevision, component: &[u8]) {
        if self.parts.loaded_plugins.has_scope(&revision.identity) {
            return;
        }
        match PluginScope::of(component) {
            Ok(scope) => {
                self.parts.loaded_plugins.set_scope(&self.parts.registry, &revision.identity, scope);
                (self.parts.on_update)();
            }
            // The preparation will fail for the same reason, and that is acknowledged.
            Err(error) => debug!("a plugin's manifest can't be read", plugin = name, error = error.to_string()),
        }
    }

    fn prepare(&mut self, name: &str, revision: &PluginRevision, component: Bytes) {
        self.find_scope(name, revision, &component);
        let prepared = self.try_prepare(name, revision, component);
        let outcome = match &prepared {
            Ok(_) => {
                info!("prepared a plugin", plugin = name, revision = revision.number);
                PrepareOutcome { failure: String::new(), is_transient: false }
            }
            Err(failure) => {
                let text = failure.text();
                let number = revision.number;
                warn!("a plugin can't be prepared", plugin = name, revision = number, error = text);
                PrepareOutcome { failure: truncate_failure(text.to_owned()), is_transient: failure.is_transient() }
            }
        };
        self.outcomes.insert(revision.identity.clone(), outcome);
        let registry = &self.parts.registry;
        let loaded_plugins = &self.parts.loaded_plugins;
        match prepared {
            Ok(prepared) => {
                if revision.mode() == PluginMode::Off {
                    prepared.free_instances();
                }
                loaded_plugins.set_outcome(registry, &revision.identity, Ok(prepared));
            }
            Err(PrepareFailure::Local(text)) => loaded_plugins.set_local_failure(registry, &revision.identity, &text),
            Err(PrepareFailure::Permanent(text) | PrepareFailure::Transient(text)) => {
                loaded_plugins.set_outcome(registry, &revision.identity, Err(text))
            }
        }
        (self.parts.on_update)();
    }

    /// Prepares a revision. Checks its hash and its signature before anything is compiled.
    fn try_prepare(
        &mut self,
        name: &str,
        revision: &PluginRevision,
        component: Bytes,
    ) -> Result<PreparedPlugin, PrepareFailure> {
        if Sha256::digest(&component).as_slice() != revision.sha256 {
            return Err(PrepareFailure::Permanent("the component does not match its SHA-256".to_owned()));
        }
        self.parts.trusted_keys.check(&component, &revision.signature).map_err(PrepareFailure::Permanent)?;
        let limits = revision.limits.unwrap_or_default();
        let urgency = match revision.mode() {
            PluginMode::Enforce => Urgency::Now,
            PluginMode::Off | PluginMode::Shadow => Urgency::Background,
        };
        let source = PluginSource {
            name: name.to_owned(),
            number: revision.number,
            component,
            config: revision.config.clone(),
            grants: revision.kv_read.iter().map(|prefix| prefix.to_vec()).collect(),
            external: revision.outside.clone().unwrap_or_default(),
            limits: RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms),
            urgency,
        };
        self.prepare_source(&source, self.parts.external.clone())
    }

    fn prepare_unloaded(&mut self, UnloadedRevision { name, revision, component, done }: UnloadedRevision) {
        if !done.is_closed() {
            // The caller may have given up meanwhile.
            done.send(self.try_prepare(&name, &revision, component).map_err(|failure| failure.text().to_owned())).ok();
        }
    }

    /// Prepares the plugin of `--backup-to`. Returns false if another attempt may succeed.
    fn prepare_own_target(&mut self) -> bool {
        let own = self.parts.loaded_plugins.own_target().cloned();
        let Some((own, (source, external))) = own.zip(self.parts.own_target.clone()) else { return true };
        let outcome = self.prepare_source(&source, external);
        let is_final = !outcome.as_ref().is_err_and(PrepareFailure::is_transient);
        own.set_outcome(outcome.map_err(|failure| failure.text().to_owned()));
        (self.parts.on_update)();
        is_final
    }

    fn prepare_source(
        &mut self,
        source: &PluginSource,
        external: ExternalConfig,
    ) -> Result<PreparedPlugin, PrepareFailure> {
        let host = match &mut self.host {
            Some(host) => host,
            none => {
                let reader = Arc::clone(&self.parts.reader);
                let host = PluginHost::start(&self.parts.cache_dir, Compiler::own_binary(), reader)
                    .map_err(|error| PrepareFailure::Local(error.to_string()))?;
                let host = none.insert(host);
                host.set_listener(Arc::new(self.parts.loaded_plugins.broadcaster().clone()));
                host
            }
        };
        host.set_external(external);
        host.prepare(source).map_err(PrepareFailure::from)
    }

    /// Returns this member's acknowledgement of a revision that it has tried to prepare.
    fn ack_of(&self, revision: &PluginRevision, level: Level) -> PluginAck {
        let failure = self.outcomes[&revision.identity].failure.clone();
        let mut ack = PluginAck { member_id: self.parts.member.0, failure, ..PluginAck::default() };
        let Some(scope) = self.parts.loaded_plugins.scope(&revision.identity) else { return ack };
        match level.require(Feature::PluginState) {
            Ok(()) if scope.declares(PolicyKind::BackupSchedule) => ack.build.clone_from(&self.parts.build),
            // An older member has taken the load without this check. Its apply refuses an unusable revision too.
            Err(too_low) if scope.uses_state() => ack.unusable = too_low.to_string(),
            Ok(()) | Err(_) => {}
        }
        ack
    }

    /// Proposes the acknowledgement of a revision. Returns whether nothing is left to do.
    fn acknowledge(&self, name: &str, revision: &PluginRevision, ack: PluginAck) -> bool {
        let acknowledge = PluginAcknowledge {
            name: name.to_owned(),
            revision: revision.number,
            identity: revision.identity.clone(),
            ack: Some(ack),
        };
        let command = self.parts.admitter.plugin(plugin_command::Change::Acknowledge(acknowledge), None);
        match command.and_then(|command| self.parts.consensus.propose_and_wait(command, ACK_TIMEOUT)) {
            Ok(_) => true,
            // The revision is gone. That change wakes this thread again.
            Err(Refusal::Plugin(_)) => true,
            Err(refusal) => {
                info!("acknowledging a plugin revision failed; retrying", plugin = name, state = refusal.to_string());
                false
            }
        }
    }
}

/// Truncates a failure text to fit an acknowledgement. Never returns an empty text, which would mean that the plugin is
/// ready.
fn truncate_failure(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(FAILURE_BYTES_MAX));
    if text.is_empty() { "no reason was given".to_owned() } else { text }
}
