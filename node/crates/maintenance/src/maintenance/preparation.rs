//! The preparation thread: compiles and starts each plugin revision on this member, and reports the result to the cluster.
//!
//! It is separate from apply, since a preparation may take many seconds. It wakes when plugins change, and derives its work
//! from the store's records, so a restart or a Raft snapshot needs no special case. This member's acknowledgements are records
//! too: one that is missing or outdated is proposed again. Prepared plugins are published in the [`Roster`], where requests
//! find them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, after, never, select};
use kuorum_base::{debug, info, warn};
use kuorum_plugin_host::{AskedLimits, Compiler, Host, KvReader, Outside, PluginSource, Prepared, Scope, Urgency};
use kuorum_proto::kuorum::v1::{PluginAck, PluginAcknowledge, PluginMode, PluginRevision, plugin_command};
use kuorum_raft::consensus::Handle;
use kuorum_state::admission::Gate;
use kuorum_state::apply::plugin as rows;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::plugins::{FAILURE_BYTES_MAX, Registry, TrustedKeys};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::StorageError;
use sha2::{Digest as _, Sha256};

use crate::roster::Roster;

/// How long an acknowledgement may take to be committed.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause before an acknowledgement that was not committed is proposed again.
const PAUSE: Duration = Duration::from_secs(1);
/// The bounds of the exponential backoff after a preparation failed for a local, transient reason.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

pub struct Parts {
    pub store: CurrentStore,
    pub consensus: Handle,
    pub gate: Gate,
    pub member: MemberId,
    pub registry: Registry,
    pub roster: Roster,
    /// The keys whose signatures are accepted.
    pub trusted_keys: TrustedKeys,
    /// The directory of compiled code.
    pub cache_dir: PathBuf,
    /// Reads keys for plugins.
    pub reader: Arc<dyn KvReader>,
    /// The servers and directories that plugins can be granted.
    pub outside: Outside,
    /// Signaled when plugins change.
    pub changed: Receiver<()>,
    /// Called after each update of the loaded plugins.
    pub readied: Box<dyn Fn() + Send>,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after the current preparation.
pub fn start(parts: Parts) -> std::io::Result<JoinHandle<()>> {
    let thread = std::thread::Builder::new().name("prepare".into());
    thread.spawn(move || Preparation { parts, host: None, outcomes: BTreeMap::new() }.run())
}

struct Preparation {
    parts: Parts,
    /// Started with the first plugin, since most members have none.
    host: Option<Host>,
    /// The outcome for each stored revision, by identity.
    outcomes: BTreeMap<Bytes, Outcome>,
}

/// The result of preparing a revision in this process.
#[derive(Clone)]
struct Outcome {
    /// Why the revision is not ready. Empty if it is.
    failure: String,
    /// Whether the failure may be transient, such as a lack of memory.
    may_pass: bool,
}

/// Why a revision is not ready.
struct Trouble {
    /// A sentence for the operator.
    text: String,
    may_pass: bool,
    /// Whether the cause is local to this member. Requests then wait until the plugin is ready.
    is_members: bool,
}

impl Trouble {
    fn lasting(text: String) -> Trouble {
        Trouble { text, may_pass: false, is_members: false }
    }

    fn passing(text: String) -> Trouble {
        Trouble { text, may_pass: true, is_members: true }
    }
}

impl Preparation {
    fn run(mut self) {
        let (mut retry, mut retry_pause) = (None, RETRY_PAUSE_MIN);
        // The revisions to retry.
        let mut hindered = BTreeSet::new();
        loop {
            let told = self.look().unwrap_or_else(|error| {
                warn!("plugins can't be read; retrying", error = error.to_string());
                false
            });
            let again = if told { never() } else { after(PAUSE) };
            let outcomes = self.outcomes.iter().filter(|(_, outcome)| outcome.may_pass);
            let hindered_now: BTreeSet<Bytes> = outcomes.map(|(identity, _)| identity.clone()).collect();
            if hindered_now.is_empty() || !hindered_now.is_subset(&hindered) {
                // A newly failed revision does not inherit the long backoff of another.
                (retry, retry_pause) = (None, RETRY_PAUSE_MIN);
            }
            hindered = hindered_now;
            if !hindered.is_empty() {
                retry.get_or_insert_with(|| after(retry_pause));
            }
            select! {
                recv(self.parts.stop) -> _ => return,
                recv(self.parts.changed) -> _ => {}
                recv(again) -> _ => {}
                recv(retry.as_ref().unwrap_or(&never())) -> _ => {
                    self.outcomes.retain(|_, outcome| !outcome.may_pass);
                    (retry, retry_pause) = (None, RETRY_PAUSE_MAX.min(2 * retry_pause));
                }
            }
        }
    }

    /// Prepares every revision that is not prepared yet, and acknowledges it. Returns whether all acknowledgements are
    /// committed.
    fn look(&mut self) -> Result<bool, StorageError> {
        let store = self.parts.store.get();
        let state = rows::read(&store)?;
        let mut kept: Vec<(&str, &PluginRevision)> = state.revisions().collect();
        let is_kept = |identity: &Bytes| kept.iter().any(|(_, revision)| revision.identity == identity);
        self.outcomes.retain(|identity, _| is_kept(identity));
        self.parts.roster.retain(is_kept);
        let off = kept.iter().filter(|(_, revision)| revision.mode() == PluginMode::Off);
        self.parts.roster.free_spares(off.map(|(_, revision)| &revision.identity));
        // Active revisions come first, since requests may be waiting for them.
        kept.sort_by_key(|(_, revision)| match revision.mode() {
            PluginMode::Enforce => 0,
            PluginMode::Shadow => 1,
            PluginMode::Off => 2,
        });
        self.find_scopes(&store, &kept)?;
        let mut told = true;
        for (name, revision) in kept {
            let is_new = !self.outcomes.contains_key(&revision.identity);
            if is_new {
                // The component was removed meanwhile. That change wakes this thread again.
                let Some(component) = rows::component(&store, &revision.sha256, revision.component_bytes)? else {
                    continue;
                };
                self.prepare(name, revision, component);
            }
            let outcome = &self.outcomes[&revision.identity];
            let known = revision.acks.iter().find(|ack| ack.member_id == self.parts.member.0);
            if known.is_none_or(|ack| ack.failure != outcome.failure || !ack.unusable.is_empty()) {
                told &= self.acknowledge(name, revision, outcome.clone());
            }
            if is_new && !self.parts.changed.is_empty() {
                // Another revision may have become active, and takes priority.
                break;
            }
        }
        Ok(told)
    }

    /// Reads which requests each plugin matches, before any plugin is compiled. Other requests then need not wait, whichever
    /// revision becomes active.
    fn find_scopes(&self, store: &Store, kept: &[(&str, &PluginRevision)]) -> Result<(), StorageError> {
        for (name, revision) in kept {
            if self.parts.roster.has_scope(&revision.identity) || self.outcomes.contains_key(&revision.identity) {
                continue;
            }
            if let Some(component) = rows::component(store, &revision.sha256, revision.component_bytes)? {
                self.find_scope(name, revision, &component);
            }
        }
        Ok(())
    }

    fn find_scope(&self, name: &str, revision: &PluginRevision, component: &[u8]) {
        if self.parts.roster.has_scope(&revision.identity) {
            return;
        }
        match Scope::of(component) {
            Ok(scope) => {
                self.parts.roster.set_scope(&self.parts.registry, &revision.identity, scope);
                (self.parts.readied)();
            }
            // The preparation will fail for the same reason, and that is acknowledged.
            Err(error) => debug!("a plugin's manifest can't be read", plugin = name, error = error),
        }
    }

    fn prepare(&mut self, name: &str, revision: &PluginRevision, component: Bytes) {
        self.find_scope(name, revision, &component);
        let prepared = self.try_prepare(name, revision, component);
        let outcome = match &prepared {
            Ok(_) => {
                info!("prepared a plugin", plugin = name, revision = revision.number);
                Outcome { failure: String::new(), may_pass: false }
            }
            Err(Trouble { text, may_pass, .. }) => {
                let number = revision.number;
                warn!("a plugin can't be prepared", plugin = name, revision = number, error = text.as_str());
                Outcome { failure: cut(text.clone()), may_pass: *may_pass }
            }
        };
        self.outcomes.insert(revision.identity.clone(), outcome);
        let (registry, roster) = (&self.parts.registry, &self.parts.roster);
        match prepared {
            Ok(prepared) => {
                if revision.mode() == PluginMode::Off {
                    prepared.free_spares();
                }
                roster.set_outcome(registry, &revision.identity, Ok(prepared));
            }
            Err(Trouble { text, is_members: true, .. }) => roster.set_hindrance(registry, &revision.identity, &text),
            Err(Trouble { text, .. }) => roster.set_outcome(registry, &revision.identity, Err(text)),
        }
        (self.parts.readied)();
    }

    /// Prepares a revision. Checks its hash and its signature before anything is compiled.
    fn try_prepare(&mut self, name: &str, revision: &PluginRevision, component: Bytes) -> Result<Prepared, Trouble> {
        if Sha256::digest(&component).as_slice() != revision.sha256 {
            return Err(Trouble::lasting("the component does not match its SHA-256".to_owned()));
        }
        self.parts.trusted_keys.check(&component, &revision.signature).map_err(Trouble::lasting)?;
        let host = match &mut self.host {
            Some(host) => host,
            none => {
                let reader = Arc::clone(&self.parts.reader);
                let host = Host::start(&self.parts.cache_dir, Compiler::own(), reader).map_err(Trouble::passing)?;
                let host = none.insert(host);
                host.set_listener(Arc::new(self.parts.roster.broadcaster().clone()));
                host.set_outside(self.parts.outside.clone());
                host
            }
        };
        let limits = revision.limits.unwrap_or_default();
        let urgency = match revision.mode() {
            PluginMode::Enforce => Urgency::Now,
            PluginMode::Off | PluginMode::Shadow => Urgency::Whenever,
        };
        let source = PluginSource {
            name: name.to_owned(),
            number: revision.number,
            component,
            config: revision.config.clone(),
            grants: revision.kv_read.iter().map(|prefix| prefix.to_vec()).collect(),
            outside: revision.outside.clone().unwrap_or_default(),
            limits: AskedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms),
            urgency,
        };
        host.prepare(&source).map_err(|error| Trouble {
            may_pass: error.may_pass(),
            is_members: error.is_members(),
            text: error.to_string(),
        })
    }

    /// Proposes the acknowledgement of a revision. Returns whether nothing is left to do.
    fn acknowledge(&self, name: &str, revision: &PluginRevision, outcome: Outcome) -> bool {
        let Outcome { failure, may_pass: _ } = outcome;
        let acknowledge = PluginAcknowledge {
            name: name.to_owned(),
            revision: revision.number,
            identity: revision.identity.clone(),
            ack: Some(PluginAck { member_id: self.parts.member.0, failure, unusable: String::new() }),
        };
        let command = self.parts.gate.plugin(plugin_command::Change::Acknowledge(acknowledge), None);
        match command.and_then(|command| self.parts.consensus.propose_and_wait(command, PATIENCE)) {
            Ok(_) => true,
            // The revision is gone. That change wakes this thread again.
            Err(Refusal::Plugin(_)) => true,
            Err(refusal) => {
                info!("a plugin is acknowledged later", plugin = name, state = refusal.to_string());
                false
            }
        }
    }
}

/// Truncates a failure text to fit an acknowledgement. Never returns an empty text, which would mean that the plugin is ready.
fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(FAILURE_BYTES_MAX));
    if text.is_empty() { "no reason was given".to_owned() } else { text }
}
