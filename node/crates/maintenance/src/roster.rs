//! The roster: the plugins that this member asks, and how far each of them is prepared here.
//!
//! ```text
//!   registry (replicated: revisions, modes, epoch) --+
//!                                                    +--> table --> callers of plugins
//!   prepare thread (local: scopes, what is ready) ---+
//! ```
//!
//! The table changes in the same step as the registry, before the policy epoch does. A caller that reads the epoch
//! first and the table second thus judges by the policies of that epoch or by later ones. Apply refuses a write that
//! later ones have to judge. A plugin in force that is not ready here stands in the table all the same, so that no
//! request slips past it.

pub mod judge;
pub mod reader;
pub mod recorded;
pub mod recorder;
mod standing;
pub mod tail;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::{self, Stopwatch};
use kuorum_plugin_host::{Ctx, Kind, Op, Prepared, Scope};
use kuorum_proto::kuorum::v1::PluginMode;
use kuorum_raft::consensus::handle::RaftStatus;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::plugins::{InForce, Registry};
use kuorum_store::mvcc::Store;
use parking_lot::{Mutex, RwLock};

use recorder::Recorders;
use tail::Broadcaster;

/// The part of a question that is the same for all kinds of plugins: the moment, and the member that asks. `seed` must
/// be a number that nobody can foretell. The host sets the deadline.
pub fn context(store: &Store, raft: &RaftStatus, member: MemberId, registry: &Registry, seed: u64) -> Ctx {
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

/// How far this member has prepared a revision.
#[derive(Clone, Default)]
struct Made {
    /// The requests that the plugin wants to judge. `None` until its manifest was read. Until then every request may
    /// concern it.
    scope: Option<Arc<Scope>>,
    outcome: Option<Result<Prepared, String>>,
    /// Why there is no outcome yet, if the trouble is this member's own, such as a lack of memory.
    hindrance: Option<Arc<str>>,
    /// Runs since the first request found the revision not ready.
    missed: Arc<OnceLock<Stopwatch>>,
}

/// Whether a plugin's answer counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Weight {
    Enforced,
    /// The answer is counted and logged, but not followed.
    Shadow,
}

/// How far a plugin in force is prepared on this member.
pub enum Readiness<'a> {
    Ready(&'a Prepared),
    /// It could not be prepared. The text says why.
    Failed(&'a str),
    /// This member has trouble of its own, which the text names. It will try again.
    Hindered(&'a str),
    Preparing,
}

/// A plugin in force, as this member has it.
pub struct Asked {
    pub name: String,
    pub revision: u64,
    pub(crate) weight: Weight,
    made: Made,
}

impl Asked {
    pub fn readiness(&self) -> Readiness<'_> {
        match &self.made.outcome {
            Some(Ok(prepared)) => Readiness::Ready(prepared),
            Some(Err(failure)) => Readiness::Failed(failure),
            None => self.made.hindrance.as_deref().map_or(Readiness::Preparing, Readiness::Hindered),
        }
    }

    /// Whether the plugin has to judge a request with this operation.
    #[inline]
    pub(crate) fn concerns(&self, op: &Op<'_>) -> bool {
        match (&self.made.outcome, &self.made.scope) {
            (Some(Ok(prepared)), _) => prepared.matches(op),
            (_, Some(scope)) => scope.matches(op),
            (_, None) => true,
        }
    }

    /// Whether requests pass that the plugin can't judge. They do not while its manifest is unknown.
    pub fn fails_open(&self) -> bool {
        self.made.scope.as_ref().is_some_and(|scope| scope.fails_open())
    }

    /// How long requests have missed the plugin. Clients that give up early count too.
    fn missed_for(&self) -> Duration {
        self.made.missed.get_or_init(Stopwatch::start).elapsed()
    }

    fn may_take_long(&self) -> bool {
        matches!(self.readiness(), Readiness::Ready(prepared) if prepared.may_take_long())
    }

    fn may_answer(&self, kind: Kind) -> bool {
        match (&self.made.outcome, &self.made.scope) {
            (Some(Ok(prepared)), _) => prepared.kinds().contains(&kind),
            (_, Some(scope)) => scope.may_answer(kind),
            // What can't be read must not keep others from deciding. Requests may need it.
            (Some(Err(_)), None) => kind == Kind::Admission,
            (None, None) => true,
        }
    }
}

/// The plugins in force by kind. Enforced ones come first, then those in shadow, each sorted by name.
#[derive(Default)]
pub struct Table([Vec<Arc<Asked>>; Kind::ALL.len()]);

impl Table {
    pub fn of(&self, kind: Kind) -> &[Arc<Asked>] {
        &self.0[kind as usize]
    }

    /// The enforced plugin that decides for its kind alone, which is the first by name.
    pub(crate) fn decider(&self, kind: Kind) -> Option<&Arc<Asked>> {
        self.of(kind).first().filter(|asked| asked.weight == Weight::Enforced)
    }

    /// Every plugin, once for each kind that it answers.
    fn all(&self) -> impl Iterator<Item = &Arc<Asked>> {
        self.0.iter().flatten()
    }
}

/// The plugins that this member asks. Cheap to clone.
#[derive(Clone, Default)]
pub struct Roster(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// How far each revision is prepared, by identity. A lock, since apply and the prepare thread both make the table.
    made: Mutex<BTreeMap<Bytes, Made>>,
    /// Replaced as a whole. The lock is held for the copy of a pointer.
    table: RwLock<Arc<Table>>,
    /// Whether the table has a plugin of admission. Every request reads this, without a lock.
    has_admission: AtomicBool,
    broadcaster: Broadcaster,
    recorders: Recorders,
}

impl Roster {
    /// Keeps the table up to date with a registry from now on.
    pub fn follow(&self, registry: &Registry) {
        let roster = self.clone();
        registry.observe(move |in_force| roster.make_table(in_force));
    }

    /// Whether a plugin of admission is in force.
    #[inline]
    pub fn has_admission(&self) -> bool {
        self.0.has_admission.load(Ordering::Acquire)
    }

    /// The table. `None` if no plugin of admission is in force.
    #[inline]
    pub fn admission(&self) -> Option<Arc<Table>> {
        self.has_admission().then(|| self.table())
    }

    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.0.table.read())
    }

    /// The live lines about what plugins decide.
    pub fn broadcaster(&self) -> &Broadcaster {
        &self.0.broadcaster
    }

    /// Those who record what plugins are asked.
    pub fn recorders(&self) -> &Recorders {
        &self.0.recorders
    }

    // ---- the prepare thread

    /// Notes which requests a revision wants to judge.
    pub(crate) fn set_scope(&self, registry: &Registry, identity: &Bytes, scope: Scope) {
        self.0.made.lock().entry(identity.clone()).or_default().scope = Some(Arc::new(scope));
        registry.notify_observer();
    }

    /// Notes that a revision is ready, or why it can't be.
    pub(crate) fn set_outcome(&self, registry: &Registry, identity: &Bytes, outcome: Result<Prepared, String>) {
        let mut made = self.0.made.lock();
        let entry = made.entry(identity.clone()).or_default();
        (entry.outcome, entry.hindrance) = (Some(outcome), None);
        drop(made);
        registry.notify_observer();
    }

    /// Notes why a revision can't be made ready for now.
    pub(crate) fn set_hindrance(&self, registry: &Registry, identity: &Bytes, hindrance: &str) {
        self.0.made.lock().entry(identity.clone()).or_default().hindrance = Some(hindrance.into());
        registry.notify_observer();
    }

    pub(crate) fn has_scope(&self, identity: &[u8]) -> bool {
        self.0.made.lock().get(identity).is_some_and(|made| made.scope.is_some())
    }

    /// Forgets all revisions but those for which `is_kept` returns true.
    pub fn retain(&self, is_kept: impl Fn(&Bytes) -> bool) {
        let mut gone = Vec::new();
        {
            let mut made = self.0.made.lock();
            made.retain(|identity, made| {
                let stays = is_kept(identity);
                if !stays {
                    gone.push(std::mem::take(made));
                }
                stays
            });
        }
        for prepared in gone.iter().filter_map(|made| made.outcome.as_ref()?.as_ref().ok()) {
            // Another revision of the plugin may share this gauge. It is set again whenever the metrics are read.
            prepared.counts().quarantined.set(0.0);
        }
        // Instances are freed without the lock, which apply may be waiting for.
        drop(gone);
    }

    /// Frees the spare warm instances of plugins that are off.
    pub(crate) fn free_spares<'a>(&self, off: impl Iterator<Item = &'a Bytes>) {
        for identity in off {
            let prepared = match self.0.made.lock().get(identity).and_then(|made| made.outcome.clone()) {
                Some(Ok(prepared)) => prepared,
                Some(Err(_)) | None => continue,
            };
            prepared.free_spares();
        }
    }

    fn make_table(&self, in_force: &[InForce]) {
        let made = self.0.made.lock();
        let asked = |InForce { name, revision }: &InForce| {
            let weight = match revision.mode() {
                PluginMode::Enforce => Weight::Enforced,
                PluginMode::Shadow | PluginMode::Off => Weight::Shadow,
            };
            let made = made.get(&revision.identity).cloned().unwrap_or_default();
            Arc::new(Asked { name: name.clone(), revision: revision.number, weight, made })
        };
        let mut all: Vec<Arc<Asked>> = in_force.iter().map(asked).collect();
        all.sort_by_key(|asked| asked.weight == Weight::Shadow);
        let of = |kind| all.iter().filter(|asked| asked.may_answer(kind)).cloned().collect();
        let table = Table(Kind::ALL.map(of));
        let has_admission = !table.of(Kind::Admission).is_empty();
        let before = std::mem::replace(&mut *self.0.table.write(), Arc::new(table));
        self.0.has_admission.store(has_admission, Ordering::Release);
        drop(made);
        drop(before);
    }
}
