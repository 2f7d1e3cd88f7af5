//! The replicated plugin registry: the plugins, their revisions, which members have prepared them, and which are
//! active.
//!
//! A plugin has up to three revisions: the *current* one; the one *previous* to it, kept for a rollback; and a
//! *candidate*, which was loaded and is not current yet. Each has a mode:
//!
//! ```text
//!   load --> candidate: off <--> shadow            current: off <--> shadow <--> enforce
//!                |                                    ^   |
//!                +------- enforce --------------------+   +--> previous (off), which a rollback puts back
//! ```
//!
//! So a candidate can be observed in shadow mode while the current revision is enforced, and a single Raft entry swaps
//! them. [`change`] holds the rules, which are pure. Apply calls them with the members and the policy epoch as of the
//! entry, and writes the records that they return. The policy epoch changes whenever the set of enforced revisions
//! does.
//!
//! Members read the [`PluginRegistry`]. Other modules run the plugins.

mod change;
mod error;
mod saved;
mod signature;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{
    HeldHistory, Plugin, PluginCommand, PluginComponent, PluginComponents, PluginMode, PluginRevision, ReplacedPolicy,
    StoredPluginState,
};
use kuorum_store::mvcc::revision::Revision;
use parking_lot::RwLock;
use prost::Message as _;

use crate::cluster::{Member, MemberId};
use crate::policy::catalog::Catalog;
use crate::policy::epoch::PolicyEpoch;
use crate::policy::outbox::Outbox;
use crate::policy::quota::Quota;
use crate::policy::timeline::Timeline;

pub use change::{AppliedChange, ChangeOutcome, check_json, check_load, check_name, foresee, revision_to_shadow};
pub use error::{PluginChangeError, UnreadyVoter};
pub use saved::SavedPolicy;
pub use signature::{PublicKeyError, TrustedKeys, parse_public_keys};

/// Plugins that a cluster may have. Admission calls each matching plugin in turn.
pub const PLUGINS_MAX: usize = 32;
/// Bytes of a component. Components made from JavaScript and Python have 12 to 18 MB.
pub const COMPONENT_BYTES_MAX: u64 = 64 << 20;
/// Bytes of all components together. They are part of every Raft snapshot.
pub(crate) const COMPONENTS_BYTES_MAX: u64 = 256 << 20;
/// Unreferenced components, complete or partly uploaded. A new one evicts the oldest.
pub(crate) const UNUSED_COMPONENTS_MAX: usize = 4;
/// Bytes of each chunk of a component but the last. A chunk is one Raft entry, small enough that concurrent writes wait
/// only a millisecond or two.
pub const CHUNK_BYTES: usize = 256 << 10;
/// The largest component that a full store accepts. It is enough for any script that people write.
pub const SMALL_COMPONENT_BYTES_MAX: u64 = 256 << 10;
pub const CONFIG_BYTES_MAX: usize = 64 << 10;
/// Prefixes that one revision may be granted to read.
pub(crate) const GRANTS_MAX: usize = 64;
/// Bytes of one granted prefix, and of each text of another grant.
pub(crate) const GRANT_BYTES_MAX: usize = 1_024;
/// Bytes of the text that says why a member could not prepare a revision.
pub const FAILURE_BYTES_MAX: usize = 1_024;
/// Bytes of a plugin's name. A name is a lowercase letter, followed by lowercase letters, digits and hyphens.
pub(crate) const NAME_BYTES_MAX: usize = 63;

/// Bytes of the reference that says where a component came from.
pub(crate) const SOURCE_BYTES_MAX: usize = 1_024;

/// The length of a plugin's change history.
pub(crate) const CHANGES_MAX: usize = 16;

const SHA256_BYTES: usize = 32;
/// Bytes of an Ed25519 signature.
pub const SIGNATURE_BYTES: usize = 64;

/// The key of the component list in the `sys` keyspace.
pub(crate) const COMPONENTS_KEY: &[u8] = b"plugin-components";
pub(crate) const PLUGIN_PREFIX: &[u8] = b"plugin-state/";
const CHUNK_PREFIX: &[u8] = b"plugin-chunk/";

pub(crate) fn chunk_key(sha256: &[u8], number: u32) -> Vec<u8> {
    [CHUNK_PREFIX, sha256, &number.to_be_bytes()].concat()
}

fn plugin_key(name: &str) -> Vec<u8> {
    [PLUGIN_PREFIX, name.as_bytes()].concat()
}

/// The number of chunks in a component of this size.
pub(crate) fn chunk_count(component_bytes: u64) -> u32 {
    u32::try_from(component_bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
}

/// An active revision. Its mode is enforce or shadow.
#[derive(Clone, PartialEq, Debug)]
pub struct ActiveRevision {
    pub name: String,
    pub revision: PluginRevision,
}

/// All plugins and components as of one entry of the log.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct RegistryState {
    plugins: BTreeMap<String, Plugin>,
    /// Oldest first, including unfinished uploads.
    components: Vec<PluginComponent>,
    held_history: Option<HeldHistory>,
    replaced_policies: Vec<ReplacedPolicy>,
}

impl RegistryState {
    /// Loads the state from its records. Returns `None` if one is corrupt.
    pub(crate) fn from_records(
        components: Option<&[u8]>,
        plugins: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Option<Self> {
        let PluginComponents { components, held_history, replaced_policies } =
            PluginComponents::decode(components.unwrap_or_default()).ok()?;
        let plugin = |(_, record): (Bytes, Bytes)| {
            let plugin = Plugin::decode(record).ok()?;
            Some((plugin.name.clone(), plugin))
        };
        Some(Self {
            components,
            held_history,
            replaced_policies,
            plugins: plugins.into_iter().map(plugin).collect::<Option<_>>()?,
        })
    }

    /// The record of [`COMPONENTS_KEY`].
    fn components_record(&self) -> Vec<u8> {
        PluginComponents {
            components: self.components.clone(),
            held_history: self.held_history.clone(),
            replaced_policies: self.replaced_policies.clone(),
        }
        .encode_to_vec()
    }

    /// Every stored revision, with its plugin's name.
    pub fn revisions(&self) -> impl Iterator<Item = (&str, &PluginRevision)> {
        self.plugins.values().flat_map(revisions_of)
    }

    /// Copies of all active revisions. A plugin has two while its candidate shadows the current revision.
    fn active(&self) -> Vec<ActiveRevision> {
        let active = self.revisions().filter(|(_, revision)| revision.mode() != PluginMode::Off);
        active.map(|(name, revision)| ActiveRevision { name: name.to_owned(), revision: revision.clone() }).collect()
    }

    fn chunk_bytes(&self) -> u64 {
        let of = |component: &PluginComponent| component.bytes.min(u64::from(component.chunks) * CHUNK_BYTES as u64);
        self.components.iter().map(of).sum()
    }

    /// The size of a component in bytes. `None` unless its upload is complete.
    fn component_bytes(&self, sha256: &[u8]) -> Option<u64> {
        let complete = |component: &&PluginComponent| component.sha256 == sha256 && is_complete(component);
        self.components.iter().find(complete).map(|component| component.bytes)
    }
}

/// Returns true if a component of this size is stored even beyond the quota, and under NOSPACE.
pub fn is_small(component_bytes: u64) -> bool {
    component_bytes <= SMALL_COMPONENT_BYTES_MAX
}

/// Every stored revision of a plugin, with the plugin's name.
pub fn revisions_of(plugin: &Plugin) -> impl Iterator<Item = (&str, &PluginRevision)> {
    let slots = [&plugin.current, &plugin.candidate, &plugin.previous, &plugin.displaced];
    slots.into_iter().flatten().map(|revision| (plugin.name.as_str(), revision))
}

fn is_complete(component: &PluginComponent) -> bool {
    component.chunks == chunk_count(component.bytes)
}

/// Whether this member has prepared the revision.
pub(crate) fn is_ready(revision: &PluginRevision, member: MemberId) -> bool {
    revision.acks.iter().any(|ack| ack.member_id == member.0 && ack.failure.is_empty())
}

/// The plugins, the policy epoch, the timeline and the quota as of the last applied entry. Cheap to clone. Only apply
/// changes it.
// A lock, because I/O workers read while apply writes. It is held for the copy of one result.
#[derive(Clone, Default)]
pub struct PluginRegistry {
    epoch: PolicyEpoch,
    timeline: Timeline,
    quota: Quota,
    catalog: Catalog,
    outbox: Outbox,
    state: Arc<RwLock<RegistryState>>,
    /// Bytes of component chunks in the store. Kept outside the lock, so that readers never wait for a change.
    chunk_bytes: Arc<AtomicU64>,
    /// Called with the active revisions whenever they may have changed, before other threads can see the change.
    observer: Arc<OnceLock<Observer>>,
}

type Observer = Box<dyn Fn(&[ActiveRevision]) + Send + Sync>;

impl PluginRegistry {
    pub fn epoch(&self) -> PolicyEpoch {
        self.epoch.clone()
    }

    /// The times of revisions, for policies that keep history by its age.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// The cluster-wide quota, and the quota plugin's decision.
    pub fn quota(&self) -> &Quota {
        &self.quota
    }

    /// The backups that should exist.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Bytes of components in the store, including unfinished uploads.
    pub fn chunk_bytes(&self) -> u64 {
        self.chunk_bytes.load(Ordering::Relaxed)
    }

    /// Every plugin, sorted by name.
    pub fn list(&self) -> Vec<Plugin> {
        self.state.read().plugins.values().cloned().collect()
    }

    /// Like [`PluginRegistry::list`], without copies of the configurations. `visit` runs under the registry's lock.
    pub fn visit(&self, visit: &mut dyn FnMut(&Plugin)) {
        self.state.read().plugins.values().for_each(visit);
    }

    pub fn get(&self, name: &str) -> Option<Plugin> {
        self.state.read().plugins.get(name).cloned()
    }

    /// The compaction plugin whose history is held, unless the store is compacted past it.
    pub fn history_held_for(&self, compacted: Revision) -> Option<String> {
        let state = self.state.read();
        state.held_history.as_ref().filter(|held| held.revision > compacted.0).map(|held| held.plugin.clone())
    }

    /// The compaction policies that were replaced. The hold of some may have ended.
    pub fn replaced_policies(&self) -> Vec<ReplacedPolicy> {
        self.state.read().replaced_policies.clone()
    }

    /// The state that a revision of a plugin gets for one kind, or would get. Its version is 0 before the first.
    pub fn stored_state(&self, name: &str, revision: u64, kind: &str) -> StoredPluginState {
        let registry = self.state.read();
        let stored = registry.plugins.get(name).and_then(|plugin| {
            let is_previous = plugin.previous.as_ref().is_some_and(|previous| previous.number == revision);
            let states = if is_previous { &plugin.previous_states } else { &plugin.states };
            states.iter().find(|state| state.kind == kind)
        });
        stored.cloned().unwrap_or_else(|| StoredPluginState { kind: kind.to_owned(), ..StoredPluginState::default() })
    }

    /// Whether a restore has paused a plugin's notices.
    pub fn are_notices_paused(&self, name: &str) -> bool {
        self.state.read().plugins.get(name).is_some_and(|plugin| plugin.are_notices_paused)
    }

    /// The revision of a plugin that is enforced, if one is.
    pub fn enforced_revision(&self, name: &str) -> Option<u64> {
        let state = self.state.read();
        let current = state.plugins.get(name)?.current.as_ref()?;
        (current.mode() == PluginMode::Enforce).then_some(current.number)
    }

    #[cfg(test)]
    pub(crate) fn active(&self) -> Vec<ActiveRevision> {
        self.state.read().active()
    }

    /// Calls `observer` on each change of the active revisions, on the changing thread. There can be only one observer.
    pub fn observe(&self, observer: impl Fn(&[ActiveRevision]) + Send + Sync + 'static) {
        assert!(self.observer.set(Box::new(observer)).is_ok(), "the registry has an observer already");
        self.notify_observer();
    }

    /// Calls the observer as if the active revisions had changed.
    pub fn notify_observer(&self) {
        self.notify_observer_of(&self.state.read());
    }

    fn notify_observer_of(&self, state: &RegistryState) {
        if let Some(observer) = self.observer.get() {
            observer(&state.active());
        }
    }

    /// Whether a component's upload is complete.
    pub fn has_component(&self, sha256: &[u8]) -> bool {
        self.component_bytes(sha256).is_some()
    }

    /// The size of a component in bytes. `None` unless its upload is complete.
    pub fn component_bytes(&self, sha256: &[u8]) -> Option<u64> {
        self.state.read().component_bytes(sha256)
    }

    /// Whether this member has prepared every enforced revision. No write waits for one in shadow.
    pub(crate) fn is_prepared(&self, member: MemberId) -> bool {
        let state = self.state.read();
        let mut enforced = state.revisions().filter(|(_, revision)| revision.mode() == PluginMode::Enforce);
        enforced.all(|(_, revision)| is_ready(revision, member))
    }

    /// Applies or refuses a change, deterministically. The caller writes the returned records.
    pub(crate) fn change(
        &self,
        command: &PluginCommand,
        members: &[Member],
    ) -> Result<AppliedChange, PluginChangeError> {
        let mut state = self.state.write();
        let changed = state.change(command, self.epoch.get(), members)?;
        self.chunk_bytes.store(state.chunk_bytes(), Ordering::Relaxed);
        if changed.concerns_revisions {
            self.notify_observer_of(&state);
        }
        Ok(changed)
    }

    /// Replaces the whole state with one that was loaded from the store.
    pub(crate) fn replace(&self, state: RegistryState) {
        let mut current = self.state.write();
        *current = state;
        self.chunk_bytes.store(current.chunk_bytes(), Ordering::Relaxed);
        self.notify_observer_of(&current);
    }
}
