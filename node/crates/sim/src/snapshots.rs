//! Simulated snapshot transfer: what `snapshot_transfer` does with threads, files and a dedicated connection.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_lifecycle::disposal;
use kuorum_raft::apply_thread::InstalledStore;
use kuorum_state::cluster::{self, Members};
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::{self, CurrentStore, LastApplied, MvccLimits, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::memory::MemoryEngine;
use kuorum_store::storage::{Keyspace, Record, Storage, StorageError};
use kuorum_wal::{Index, SnapshotMark};
use parking_lot::Mutex;

/// The records that a compaction removes in one batch. Few, so that crashes hit half-done compactions.
const COMPACTION_RECORDS_MAX: usize = 5;

/// The received snapshots that are kept, as in `snapshot_transfer`: the newest and the one before.
const ARRIVALS_MAX: usize = 2;

/// A member's store in use, as the file `current` names it. Outlives processes.
// A lock, since both the member and its process's apply step hold it.
#[derive(Clone, Default)]
pub(super) struct StoreSlot(Arc<Mutex<Stores>>);

#[derive(Default)]
struct Stores {
    records: MemoryEngine,
    mark: Option<SnapshotMark>,
    /// The world takes them after each step of apply.
    replaced: Vec<Replaced>,
}

/// A store whose place a Raft snapshot has taken.
pub(super) struct Replaced {
    pub(super) records: MemoryEngine,
    pub(super) succession: Succession,
}

/// The relation of a Raft snapshot to the store that it replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Succession {
    Confirmed,
    Contradicted,
}

impl StoreSlot {
    pub(super) fn of(records: MemoryEngine) -> Self {
        Self(Arc::new(Mutex::new(Stores { records, ..Stores::default() })))
    }

    /// An independent copy of what is durable.
    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(Stores { records: self.records().copy(), mark: self.mark(), replaced: Vec::new() })))
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn take_replaced(&self) -> Vec<Replaced> {
        std::mem::take(&mut self.0.lock().replaced)
    }

    pub(super) fn records(&self) -> MemoryEngine {
        self.0.lock().records.clone()
    }

    /// The Raft snapshot that the store was made from, if any.
    pub(super) fn mark(&self) -> Option<SnapshotMark> {
        self.0.lock().mark.clone()
    }
}

/// A store made from a received snapshot, durable and open, that waits for Raft to accept it.
pub(super) struct SimReceivedSnapshot {
    mark: SnapshotMark,
    records: MemoryEngine,
    pub(super) store: Store,
    writer: StoreWriter,
    applied: LastApplied,
}

/// A Raft snapshot that is ready to be sent, or in transit.
pub(super) struct SimSnapshot {
    pub(super) mark: SnapshotMark,
    records: Vec<(Keyspace, Record)>,
}

impl SimSnapshot {
    /// The records of a store as of its last commit.
    pub(super) fn of(store: &Store) -> Result<Self, StorageError> {
        let export = store.export()?;
        let members = export.sys_get(cluster::MEMBERS_KEY)?.unwrap_or_default();
        let members = Members::from_records(&members, None).expect("a member knows the members");
        let mark = members.snapshot_mark(export.applied.index, export.applied.term);
        Ok(Self { mark, records: export.into_records().collect::<Result<_, _>>()? })
    }

    /// Builds a store from the records, with the receiving member's identity.
    pub(super) fn unpack(self, identity: Vec<u8>, limits: MvccLimits) -> Result<SimReceivedSnapshot, StorageError> {
        let records = MemoryEngine::default();
        let floor = CompactionFloor::new();
        let storage = Storage::in_memory(&records, floor.filters());
        let mut batch = storage.batch();
        for (space, (key, value)) in self.records {
            batch.put(space, key, value);
        }
        batch.put(Keyspace::Sys, Bytes::from_static(cluster::IDENTITY_KEY), identity);
        batch.commit()?;
        storage.persist()?;
        let (store, writer, applied) = mvcc::open(storage, floor, options(limits))?;
        Ok(SimReceivedSnapshot { mark: self.mark, records, store, writer, applied })
    }
}

/// The received snapshots that wait for Raft to accept them.
pub(super) type SimInbound = Arc<Mutex<Vec<SimReceivedSnapshot>>>;

/// Keeps the received snapshot and the previous one, which Raft may have just accepted.
pub(super) fn keep(arrivals: &SimInbound, arrival: SimReceivedSnapshot) {
    let mut arrivals = arrivals.lock();
    arrivals.retain(|earlier| earlier.mark.index != arrival.mark.index);
    arrivals.push(arrival);
    if arrivals.len() > ARRIVALS_MAX {
        arrivals.remove(0);
    }
}

/// Returns the callback that durably replaces the store with a received snapshot, as `server` does.
pub(super) fn install(
    directory: StoreSlot,
    current: CurrentStore,
    arrivals: SimInbound,
) -> Box<dyn FnMut(Index) -> InstalledStore + Send> {
    Box::new(move |index| {
        let arrived = arrivals.lock().extract_if(.., |arrival| arrival.mark.index == index).next();
        let SimReceivedSnapshot { mark, records, store, writer, applied } =
            arrived.expect("the snapshot that Raft accepted is kept");
        let former = current.get();
        let succession = match disposal::is_contradicted(&former, &store) || disposal::has_other_keys(&former, &store) {
            true => Succession::Contradicted,
            false => Succession::Confirmed,
        };
        former.persist().expect("a store in memory is always synced");
        let stores = &mut *directory.0.lock();
        stores.replaced.push(Replaced { records: std::mem::replace(&mut stores.records, records), succession });
        stores.mark = Some(mark);
        let current = current.clone();
        let shown = store.clone();
        let switch_readers = Box::new(move || drop(current.replace(shown)));
        InstalledStore { store, writer, applied, switch_readers }
    })
}

/// Opens the store in use.
pub(super) fn open(
    directory: &StoreSlot,
    limits: MvccLimits,
) -> Result<(Store, StoreWriter, LastApplied), StorageError> {
    let floor = CompactionFloor::new();
    let storage = Storage::in_memory(&directory.records(), floor.filters());
    mvcc::open(storage, floor, options(limits))
}

fn options(limits: MvccLimits) -> MvccOptions {
    // No index checkpoint: it is a file, and only an optimization.
    MvccOptions { limits, ..MvccOptions::new(PathBuf::new(), COMPACTION_RECORDS_MAX) }
}
