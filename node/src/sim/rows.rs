//! Simulated snapshot transfer: what `catch_up` does with threads, files and a dedicated connection.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_raft::apply_thread::Installed;
use kuorum_state::cluster::{self, Members};
use kuorum_store::mvcc::filter::Floor;
use kuorum_store::mvcc::{self, AppliedMark, CurrentStore, MvccOptions, Store, Writer};
use kuorum_store::storage::memory::Memory;
use kuorum_store::storage::{Row, Space, Storage, StorageError};
use kuorum_wal::{Index, SnapshotMark};
use parking_lot::Mutex;

/// The records that a compaction removes in one batch. Few, so that crashes hit half-done compactions.
const COMPACTION_ROWS_MAX: usize = 5;

/// The received snapshots that are kept, as in `catch_up`: the newest and the one before.
const ARRIVALS_MAX: usize = 2;

/// A member's store in use, as the file `current` names it. Outlives processes.
// A lock, since both the member and its process's apply step hold it.
#[derive(Clone, Default)]
pub(super) struct Directory(Arc<Mutex<(Memory, Option<SnapshotMark>)>>);

impl Directory {
    pub(super) fn rows(&self) -> Memory {
        self.0.lock().0.clone()
    }

    /// The Raft snapshot that the store was made from, if any.
    pub(super) fn mark(&self) -> Option<SnapshotMark> {
        self.0.lock().1.clone()
    }
}

/// A store made from a received snapshot, durable and open, that waits for Raft to accept it.
pub(super) struct Arrival {
    mark: SnapshotMark,
    rows: Memory,
    store: Store,
    writer: Writer,
    applied: AppliedMark,
}

/// A Raft snapshot that is ready to be sent, or in transit.
pub(super) struct Shipment {
    pub(super) mark: SnapshotMark,
    rows: Vec<(Space, Row)>,
}

impl Shipment {
    /// The records of a store as of its last commit.
    pub(super) fn of(store: &Store) -> Result<Shipment, StorageError> {
        let export = store.export()?;
        let members = export.sys_get(cluster::MEMBERS_ROW)?.unwrap_or_default();
        let members = Members::from_rows(&members, None).expect("a member knows the members");
        let mark = members.mark(export.applied.index, export.applied.term);
        Ok(Shipment { mark, rows: export.into_rows().collect::<Result<_, _>>()? })
    }

    /// Builds a store from the records, with the receiving member's identity.
    pub(super) fn unpack(self, identity: Vec<u8>) -> Result<Arrival, StorageError> {
        let rows = Memory::default();
        let floor = Floor::new();
        let storage = Storage::in_memory(&rows, floor.filters());
        let mut batch = storage.batch();
        for (space, (key, value)) in self.rows {
            batch.put(space, key, value);
        }
        batch.put(Space::Sys, Bytes::from_static(cluster::IDENTITY_ROW), identity);
        batch.commit()?;
        storage.persist()?;
        let (store, writer, applied) = mvcc::open(storage, floor, options())?;
        Ok(Arrival { mark: self.mark, rows, store, writer, applied })
    }
}

/// The received snapshots that wait for Raft to accept them.
pub(super) type Arrivals = Arc<Mutex<Vec<Arrival>>>;

/// Keeps the received snapshot and the previous one, which Raft may have just accepted.
pub(super) fn keep(arrivals: &Arrivals, arrival: Arrival) {
    let mut arrivals = arrivals.lock();
    arrivals.retain(|earlier| earlier.mark.index != arrival.mark.index);
    arrivals.push(arrival);
    if arrivals.len() > ARRIVALS_MAX {
        arrivals.remove(0);
    }
}

/// Returns the callback that durably replaces the store with a received snapshot, as `server` does.
pub(super) fn install(
    directory: Directory,
    current: CurrentStore,
    arrivals: Arrivals,
) -> Box<dyn FnMut(Index) -> Installed + Send> {
    Box::new(move |index| {
        let arrived = arrivals.lock().extract_if(.., |arrival| arrival.mark.index == index).next();
        let Arrival { mark, rows, store, writer, applied } = arrived.expect("the snapshot that Raft accepted is kept");
        *directory.0.lock() = (rows, Some(mark));
        let (current, shown) = (current.clone(), store.clone());
        let show = Box::new(move || drop(current.replace(shown)));
        Installed { store, writer, applied, show }
    })
}

/// Opens the store in use.
pub(super) fn open(directory: &Directory) -> Result<(Store, Writer, AppliedMark), StorageError> {
    let floor = Floor::new();
    let storage = Storage::in_memory(&directory.rows(), floor.filters());
    mvcc::open(storage, floor, options())
}

fn options() -> MvccOptions {
    // No index checkpoint: it is a file, and only an optimization.
    MvccOptions::new(PathBuf::new(), COMPACTION_ROWS_MAX)
}
