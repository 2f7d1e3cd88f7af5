//! The loaded plugins: the plugins that this member calls, and how far each is prepared locally.
//!
//! ```text
//!   registry (replicated: revisions, modes, epoch) --+
//!                                                    +--> table --> callers of plugins
//!   prepare thread (local: scopes, what is ready) ---+
//! ```
//!
//! The table changes in the same step as the registry, before the policy epoch does. So a caller that reads the epoch
//! first and the table second applies the policies of that epoch or of a later one. Apply refuses a write that later
//! policies have to check. An active plugin is in the table even if it is not ready here, so that no request bypasses
//! it.

pub mod admission;
pub mod history;
pub mod overrides;
pub mod own_target;
pub mod reader;
pub mod recorded;
pub mod recorder;
pub mod refusals;
mod status;
pub mod tail;
pub mod unloaded;
pub(crate) mod waits;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::{self, Stopwatch};
use kuorum_plugin_host::{Ctx, LastBackup, Op, PluginScope, PolicyKind, PreparedPlugin};
use kuorum_proto::kuorum::v1::PluginOutside;
use kuorum_proto::kuorum::v1::{PluginMode, PluginNotice, PluginRevision};
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::plugins::{ActiveRevision, PluginRegistry};
use kuorum_store::mvcc::Store;
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use overrides::Overrides;
use own_target::OwnTarget;
use recorder::Recorders;
use tail::Broadcaster;
use waits::CompactionWaits;

use self::unloaded::UnloadedRevisions;

/// Returns the input that all kinds of plugins get: the time, the revision and the calling member. `seed` must be
/// unpredictable. The host sets the deadline.
pub fn call_context(store: &Store, raft: &RaftStatus, member: MemberId, registry: &PluginRegistry, seed: u64) -> Ctx {
    Ctx {
        now_ms: clock::unix_ms(),
        seed,
        revision: store.revision().0,
        compact_revision: store.compacted().0,
        raft_term: raft.term.get(),
        raft_index: raft.applied.get(),
        member: member.0,
        leader: raft.is_leader,
        policy_epoch: registry.epoch().get(),
        deadline_ms: 0,
    }
}

/// A prepared plugin, or why the preparation failed.
type PrepareResult = Result<PreparedPlugin, String>;

/// How far this member has prepared a revision.
#[derive(Clone, Default)]
struct RevisionState {
    /// The requests that the plugin matches. `None` until its manifest is read; until then every request counts as
    /// matching.
    scope: Option<Arc<PluginScope>>,
    outcome: Option<PrepareResult>,
    /// Why there is no outcome yet, if the cause is local to this member, such as a lack of memory.
    local_failure: Option<Arc<str>>,
    /// Started when a request first finds the revision not ready.
    unready_since: Arc<OnceLock<Stopwatch>>,
}

/// Whether a plugin's answer counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Enforcement {
    Enforced,
    /// The answer is counted and logged, but has no effect.
    Shadow,
}

/// How far an active plugin is prepared on this member.
pub enum Readiness<'a> {
    Ready(&'a PreparedPlugin),
    /// It could not be prepared. The text says why.
    Failed(&'a str),
    /// A local problem, which the text names, prevented the preparation. The member will retry.
    Retrying(&'a str),
    Preparing,
}

/// An active plugin, with its local state.
pub struct ActivePlugin {
    pub name: String,
    pub revision: u64,
    pub(crate) enforcement: Enforcement,
    state: RevisionState,
    stored: PluginRevision,
}

/// A plugin's name, its revision, and whether it is enforced. A change of any of them makes the plugin due at once.
pub type ScheduleKey = (String, u64, bool);

impl ActivePlugin {
    pub(crate) fn is_enforced(&self) -> bool {
        self.enforcement == Enforcement::Enforced
    }

    pub(crate) fn schedule_key(&self) -> ScheduleKey {
        (self.name.clone(), self.revision, self.is_enforced())
    }

    pub fn identity(&self) -> &Bytes {
        &self.stored.identity
    }

    /// Returns a digest of the component and the configuration, which make up a schedule.
    pub fn rule_digest(&self) -> u64 {
        digest_with(&self.stored.sha256, &self.stored.config)
    }

    /// Returns a digest of the grants and the configuration, which say where a target is.
    pub fn settings_digest(&self) -> u64 {
        settings_digest(&self.stored.outside.clone().unwrap_or_default(), &self.stored.config)
    }

    pub fn readiness(&self) -> Readiness<'_> {
        match &self.state.outcome {
            Some(Ok(prepared)) => Readiness::Ready(prepared),
            Some(Err(failure)) => Readiness::Failed(failure),
            None => self.state.local_failure.as_deref().map_or(Readiness::Preparing, Readiness::Retrying),
        }
    }

    pub(crate) fn prepared(&self) -> Option<&PreparedPlugin> {
        self.state.outcome.as_ref()?.as_ref().ok()
    }

    /// Returns whether the plugin's kinds are known.
    pub(crate) fn is_known(&self) -> bool {
        self.state.scope.is_some() || self.state.outcome.is_some()
    }

    /// Returns the notices of the plugin's last answer.
    pub(crate) fn notices(&self, kind: PolicyKind) -> Vec<PluginNotice> {
        self.prepared().map(|prepared| prepared.history().notices_of(kind)).unwrap_or_default()
    }

    /// Records that this member does not call the plugin for now.
    pub(crate) fn suspend(&self, kind: PolicyKind) {
        if let Some(prepared) = self.prepared() {
            prepared.history().suspend(kind);
        }
    }

    /// Returns whether the plugin must check a request with this operation.
    #[inline]
    pub(crate) fn matches(&self, op: &Op<'_>) -> bool {
        match (&self.state.outcome, &self.state.scope) {
            (Some(Ok(prepared)), _) => prepared.matches(op),
            (_, Some(scope)) => scope.matches(op),
            (_, None) => true,
        }
    }

    /// Returns whether requests pass when the plugin can't check them. They do not while its manifest is unknown.
    pub(crate) fn fails_open(&self) -> bool {
        self.state.scope.as_ref().is_some_and(|scope| scope.fails_open())
    }

    /// Returns the time since a request first found the plugin not ready, even if that client has given up since.
    fn unready_for(&self) -> Duration {
        self.state.unready_since.get_or_init(Stopwatch::start).elapsed()
    }

    fn may_be_slow(&self) -> bool {
        matches!(self.readiness(), Readiness::Ready(prepared) if prepared.may_take_long())
    }

    fn may_implement(&self, kind: PolicyKind) -> bool {
        match (&self.state.outcome, &self.state.scope) {
            (Some(Ok(prepared)), _) => prepared.kinds().contains(&kind),
            (_, Some(scope)) => scope.declares(kind),
            // An unreadable plugin must not keep other plugins from deciding. But it may be needed for admission.
            (Some(Err(_)), None) => kind == PolicyKind::Admission,
            (None, None) => true,
        }
    }
}

fn settings_digest(granted: &PluginOutside, config: &str) -> u64 {
    digest_with(&granted.encode_to_vec(), config)
}

fn digest_with(part: &[u8], config: &str) -> u64 {
    let mut config = serde_json::from_str(config).unwrap_or_else(|_| Value::from(config));
    config.sort_all_objects();
    let digest = Sha256::new().chain_update(part).chain_update(config.to_string()).finalize();
    u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}

/// The active plugins by kind. Enforced ones come first, then those in shadow mode, each sorted by name.
#[derive(Default)]
pub struct PluginTable([Vec<Arc<ActivePlugin>>; PolicyKind::ALL.len()]);

impl PluginTable {
    pub fn of(&self, kind: PolicyKind) -> &[Arc<ActivePlugin>] {
        &self.0[kind as usize]
    }

    /// Returns the enforced plugin that alone decides for its kind: the first by name.
    pub fn decider(&self, kind: PolicyKind) -> Option<&Arc<ActivePlugin>> {
        self.of(kind).first().filter(|plugin| plugin.is_enforced())
    }

    pub fn in_mode(&self, kind: PolicyKind, mode: Enforcement) -> impl Iterator<Item = &Arc<ActivePlugin>> {
        self.of(kind).iter().filter(move |plugin| plugin.enforcement == mode)
    }

    /// Returns every plugin, once for each kind that it implements.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ActivePlugin>> {
        self.0.iter().flatten()
    }
}

/// The plugins that this member calls. Cheap to clone.
#[derive(Clone, Default)]
pub struct LoadedPlugins(Arc<LoadedState>);

#[derive(Default)]
struct LoadedState {
    /// How far each revision is prepared, by identity. A lock, since both apply and the prepare thread rebuild the
    /// table.
    state: Mutex<BTreeMap<Bytes, RevisionState>>,
    /// The table, which is replaced as a whole. The lock is held only to copy the pointer.
    table: RwLock<Arc<PluginTable>>,
    /// Whether the table has an admission plugin. Every request reads this, without a lock.
    has_admission: AtomicBool,
    own_target: OnceLock<Arc<OwnTarget>>,
    broadcaster: Broadcaster,
    recorders: Recorders,
    overrides: Overrides,
    waits: CompactionWaits,
    unloaded: UnloadedRevisions,
    /// The newest verified backup of any member. A lock, since each assessment of the cluster writes and every checked
    /// request reads.
    last_verified_backup: RwLock<Option<LastBackup>>,
    in_use: InUseBytes,
}

/// The last measurement of the store's bytes in use.
#[derive(Default)]
struct InUseBytes {
    bytes: AtomicU64,
    measured_ms: AtomicU64,
}

impl LoadedPlugins {
    /// Keeps the table up to date with a registry from now on.
    pub fn follow(&self, registry: &PluginRegistry) {
        let loaded = self.clone();
        registry.observe(move |active| loaded.rebuild_table(active));
    }

    /// Returns whether an admission plugin is active.
    #[inline]
    pub fn has_admission(&self) -> bool {
        self.0.has_admission.load(Ordering::Acquire)
    }

    /// Returns the table, or `None` if no admission plugin is active.
    #[inline]
    pub fn admission(&self) -> Option<Arc<PluginTable>> {
        self.has_admission().then(|| self.table())
    }

    pub fn table(&self) -> Arc<PluginTable> {
        Arc::clone(&self.0.table.read())
    }

    /// Returns the live feed of the plugins' decisions.
    pub fn broadcaster(&self) -> &Broadcaster {
        &self.0.broadcaster
    }

    pub fn unloaded(&self) -> &UnloadedRevisions {
        &self.0.unloaded
    }

    pub fn overrides(&self) -> &Overrides {
        &self.0.overrides
    }

    pub(crate) fn waits(&self) -> &CompactionWaits {
        &self.0.waits
    }

    pub fn recorders(&self) -> &Recorders {
        &self.0.recorders
    }

    /// Returns the requests that a revision matches. `None` until its manifest is read.
    pub fn scope(&self, identity: &[u8]) -> Option<Arc<PluginScope>> {
        self.0.state.lock().get(identity)?.scope.clone()
    }

    /// Returns the prepared revision. `None` unless it is ready on this member.
    pub fn prepared(&self, identity: &[u8]) -> Option<PreparedPlugin> {
        self.0.state.lock().get(identity)?.outcome.clone()?.ok()
    }

    pub fn last_verified_backup(&self) -> Option<LastBackup> {
        *self.0.last_verified_backup.read()
    }

    pub fn set_last_verified_backup(&self, backup: Option<LastBackup>) {
        *self.0.last_verified_backup.write() = backup;
    }

    /// Returns the store's bytes in use, for an admission call at `now_ms`. Measuring them takes locks that apply
    /// needs, and visits each value file. So the calls of one millisecond share a measurement.
    pub fn in_use_bytes(&self, now_ms: u64, measure: impl FnOnce() -> u64) -> u64 {
        let InUseBytes { bytes, measured_ms } = &self.0.in_use;
        if measured_ms.load(Ordering::Acquire) != now_ms {
            bytes.store(measure(), Ordering::Relaxed);
            measured_ms.store(now_ms, Ordering::Release);
        }
        bytes.load(Ordering::Relaxed)
    }

    // ---- the prepare thread

    /// Records which requests a revision matches.
    pub(crate) fn set_scope(&self, registry: &PluginRegistry, identity: &Bytes, scope: PluginScope) {
        self.0.state.lock().entry(identity.clone()).or_default().scope = Some(Arc::new(scope));
        registry.notify_observer();
    }

    /// Records that a revision is ready, or why it failed.
    pub(crate) fn set_outcome(&self, registry: &PluginRegistry, identity: &Bytes, outcome: PrepareResult) {
        let mut state = self.0.state.lock();
        let entry = state.entry(identity.clone()).or_default();
        (entry.outcome, entry.local_failure) = (Some(outcome), None);
        drop(state);
        registry.notify_observer();
    }

    /// Records why a revision can't be prepared for now.
    pub(crate) fn set_local_failure(&self, registry: &PluginRegistry, identity: &Bytes, local_failure: &str) {
        self.0.state.lock().entry(identity.clone()).or_default().local_failure = Some(local_failure.into());
        registry.notify_observer();
    }

    pub(crate) fn has_scope(&self, identity: &[u8]) -> bool {
        self.0.state.lock().get(identity).is_some_and(|state| state.scope.is_some())
    }

    /// Forgets all revisions but those for which `is_stored` returns true.
    pub(crate) fn retain(&self, is_stored: impl Fn(&Bytes) -> bool) {
        let removed: Vec<_> = self.0.state.lock().extract_if(.., |identity, _| !is_stored(identity)).collect();
        for prepared in removed.iter().filter_map(|(_, state)| state.outcome.as_ref()?.as_ref().ok()) {
            // Another revision of the plugin may share this gauge. It is set again whenever the metrics are read.
            prepared.counts().quarantined.set(0.0);
        }
        // Instances are freed without the lock, which apply may be waiting for.
        drop(removed);
    }

    /// Frees the spare instances of plugins that are off, and ends their failures and notices.
    pub(crate) fn free_spares<'a>(&self, off: impl Iterator<Item = &'a Bytes>) {
        for prepared in off.filter_map(|identity| self.prepared(identity)) {
            prepared.free_instances();
            prepared.kinds().iter().for_each(|kind| prepared.history().suspend(*kind));
            prepared.history().end_failure(kuorum_plugin_host::DELIVERY);
        }
    }

    fn rebuild_table(&self, active: &[ActiveRevision]) {
        self.0.broadcaster.follow_modes(active);
        let state = self.0.state.lock();
        let plugin = |ActiveRevision { name, revision }: &ActiveRevision| {
            let enforcement = match revision.mode() {
                PluginMode::Enforce => Enforcement::Enforced,
                PluginMode::Shadow | PluginMode::Off => Enforcement::Shadow,
            };
            let state = state.get(&revision.identity).cloned().unwrap_or_default();
            Arc::new(ActivePlugin {
                name: name.clone(),
                revision: revision.number,
                enforcement,
                state,
                stored: revision.clone(),
            })
        };
        let mut all: Vec<Arc<ActivePlugin>> = active.iter().map(plugin).collect();
        all.sort_by_key(|plugin| plugin.enforcement == Enforcement::Shadow);
        let of = |kind| all.iter().filter(|plugin| plugin.may_implement(kind)).cloned().collect();
        let table = PluginTable(PolicyKind::ALL.map(of));
        let has_admission = !table.of(PolicyKind::Admission).is_empty();
        let before = std::mem::replace(&mut *self.0.table.write(), Arc::new(table));
        self.0.has_admission.store(has_admission, Ordering::Release);
        drop(state);
        drop(before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calls_of_one_millisecond_share_a_measurement_of_the_store() {
        let loaded = LoadedPlugins::default();
        assert_eq!(loaded.in_use_bytes(5, || 100), 100);
        assert_eq!(loaded.in_use_bytes(5, || unreachable!("measured twice")), 100);
        assert_eq!(loaded.in_use_bytes(6, || 200), 200);
        assert_eq!(loaded.in_use_bytes(2, || 300), 300, "the clock was set back");
    }
}
