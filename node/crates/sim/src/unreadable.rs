//! The simulated side of an entry that needs unreadable data. The server's handler blocks the apply thread until it has
//! decided. Here apply stops at the entry, and resumes once the world has a resolution.

use std::sync::Arc;

use kuorum_base::inbox::Inbox;
use kuorum_lifecycle::fault::Fault;
use kuorum_raft::apply_thread::{CorruptionHandler, Resolution};
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_state::apply;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::ReplayNeeds;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;
use parking_lot::Mutex;

// A lock, since both the world and a process's apply step hold it.
pub(super) type SharedGate = Arc<Mutex<EntryGate>>;

#[derive(Default)]
pub(super) struct EntryGate {
    /// The file `member/given-up`. Only this field outlives a process.
    pub(super) given_up: Option<Index>,
    /// The entry at which apply has stopped.
    pub(super) failure: Option<(Index, Fault)>,
    /// Apply takes it at its next step.
    pub(super) resolution: Option<Resolution>,
}

pub(super) struct GateHandler {
    gate: SharedGate,
    store: CurrentStore,
    raft: Arc<Inbox<RaftEvent>>,
}

impl GateHandler {
    pub(super) fn new(gate: SharedGate, store: CurrentStore, raft: Arc<Inbox<RaftEvent>>) -> Self {
        let given_up = gate.lock().given_up;
        *gate.lock() = EntryGate { given_up, failure: None, resolution: None };
        let handler = Self { gate, store, raft };
        if let Some(index) = handler.last_refused() {
            handler.raft.push(RaftEvent::Withhold { index });
        }
        handler
    }

    fn last_refused(&self) -> Option<Index> {
        apply::last_unreadable(&self.store.get()).expect("a store in memory can be read")
    }
}

impl CorruptionHandler for GateHandler {
    fn given_up(&self) -> Option<Index> {
        self.gate.lock().given_up
    }

    fn resolve(&mut self, index: Index, error: Option<&StorageError>) -> Resolution {
        let mut gate = self.gate.lock();
        let resolution = gate.resolution.take();
        gate.failure = resolution.is_none().then(|| (index, error.map_or(Fault::ReadError, Fault::of)));
        resolution.unwrap_or(Resolution::Stop)
    }

    fn finish(&mut self, index: Index) {
        if self.last_refused() == Some(index) {
            self.store.get().persist().expect("a store in memory is always synced");
            self.raft.push(RaftEvent::Withhold { index });
        }
        self.gate.lock().given_up = None;
    }

    // No value is large here.
    fn protect_replay(&mut self, _: ReplayNeeds, _: Index) {}

    // The apply thread ends the process next, which fails the run.
    fn fail(&mut self, _: &StorageError) {}
}
