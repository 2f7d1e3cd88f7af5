//! The receiver of a Raft snapshot. It imports the records into a new store next to the one in use.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::error_text::NO_SPACE_FOR_SNAPSHOT;
use kuorum_base::files::disk_reserve;
use kuorum_base::inbox::Inbox;
use kuorum_base::{info, metrics, warn};
use kuorum_state::cluster::{self, Feature, Fence, MemberId, MemberIdentity};
use kuorum_store::mvcc::{LastApplied, MvccLimits, MvccOptions, Store, StoreImport, StoreWriter};
use kuorum_store::storage::{Keyspace, Record, StorageError};
use kuorum_wal::{Index, SnapshotMark};
use parking_lot::Mutex;

use super::payload::{self, SnapshotHeader};
use crate::consensus::event::RaftEvent;
use crate::consensus::handle::SharedStatus;
use crate::transport::{FrameKind, TransferConnection};

/// How long the sender may be silent while it reads its store.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Earlier received snapshots that are kept while another one arrives.
const SNAPSHOTS_KEPT: usize = 1;

/// A received Raft snapshot: a durable, open store that waits for Raft to accept it.
pub struct ReceivedSnapshot {
    pub mark: SnapshotMark,
    /// The name of its directory.
    pub name: String,
    pub store: Store,
    pub writer: StoreWriter,
    pub applied: LastApplied,
}

/// Receives Raft snapshots. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotReceiver(Arc<ReceiverInner>);

/// Settings of the stores that are built from received snapshots.
pub struct ReceiverOptions {
    /// The directory with the store in use.
    pub dir: PathBuf,
    pub identity: MemberIdentity,
    /// Records that a compaction removes between two pauses.
    pub compaction_records_max: usize,
    pub limits: MvccLimits,
    /// Determines the format of a new store. The store of a joining member does not know the cluster's level yet.
    pub fence: Fence,
}

struct ReceiverInner {
    options: ReceiverOptions,
    shared: Arc<SharedStatus>,
    inbox: Arc<Inbox<RaftEvent>>,
    // A lock between the receiving connection's thread and the apply thread. It is held only briefly.
    state: Mutex<ReceiverState>,
}

#[derive(Default)]
struct ReceiverState {
    receiving: bool,
    /// The index of the last snapshot that was taken for installation.
    taken: Index,
    /// Oldest first.
    received: VecDeque<ReceivedSnapshot>,
}

impl SnapshotReceiver {
    pub fn new(options: ReceiverOptions, shared: Arc<SharedStatus>, inbox: Arc<Inbox<RaftEvent>>) -> Self {
        Self(Arc::new(ReceiverInner { options, shared, inbox, state: Mutex::default() }))
    }

    /// Takes the received snapshot at this index.
    pub fn take(&self, index: Index) -> Option<ReceivedSnapshot> {
        let mut state = self.0.state.lock();
        let position = state.received.iter().position(|snapshot| snapshot.mark.index == index)?;
        state.taken = index;
        state.received.remove(position)
    }

    /// Whether a snapshot at this index is obsolete or already received. Its directory may then be in use.
    fn is_redundant(&self, index: Index) -> bool {
        let state = self.0.state.lock();
        index <= state.taken.max(self.0.shared.applied())
            || state.received.iter().any(|snapshot| snapshot.mark.index == index)
    }

    /// Receives a snapshot, on the thread of its connection.
    pub(crate) fn serve(&self, from: MemberId, mut connection: TransferConnection) {
        {
            let mut state = self.0.state.lock();
            if state.receiving {
                return connection.refuse("another snapshot is being received");
            }
            state.receiving = true;
        }
        let received = if connection.is_member {
            let transfers = metrics::get().transfers(metrics::TransferDirection::Incoming, &from.to_string());
            transfers.measure(|| self.receive(from, &mut connection))
        } else {
            self.receive(from, &mut connection)
        };
        self.0.state.lock().receiving = false;
        match received {
            Ok(()) => {
                // If the acknowledgement is lost, the leader sends again. Raft does not depend on it.
                connection.send(FrameKind::Taken, |_| ()).ok();
            }
            Err(error) => {
                let error = error.to_string();
                warn!("failed to receive a Raft snapshot", "remote-peer-id" = from.to_string(), error = error.as_str());
                connection.refuse(&error);
            }
        }
    }

    fn receive(&self, from: MemberId, connection: &mut TransferConnection) -> io::Result<()> {
        let header = match connection.receive(READ_TIMEOUT)? {
            (FrameKind::Head, payload) => SnapshotHeader::decode(payload).map_err(io::Error::other)?,
            _ => return Err(io::Error::other("invalid snapshot: the first frame is not a header")),
        };
        let mark = header.mark;
        if self.is_redundant(mark.index) {
            return Err(io::Error::other(format!(
                "the snapshot at index {} is not needed: this member already has that data",
                mark.index
            )));
        }
        while let Some(unwanted) = self.take_obsolete() {
            self.remove(unwanted);
        }
        let name = format!("store-{:x}", mark.index.get());
        let path = self.0.options.dir.join(&name);
        self.clear(&name)?;
        let options =
            MvccOptions::new(self.0.options.dir.join(checkpoint_name(&name)), self.0.options.compaction_records_max);
        let has_value_files = self.0.options.fence.marked().require(Feature::ValueFiles).is_ok();
        let options = MvccOptions { has_value_files, limits: self.0.options.limits, ..options };
        let identity = self.0.options.identity.to_record();
        let local_record = (cluster::IDENTITY_KEY, identity);
        let (dir, waiting) = (self.0.options.dir.as_path(), VecDeque::new());
        let mut records = RecordStream {
            dir,
            connection,
            waiting,
            count: 0,
            checksum: 0,
            store_bytes: 0,
            is_refused: false,
            has_ended: false,
        };
        let imported = StoreImport::begin(&path, options).and_then(|mut import| {
            records.read_values(&mut import)?;
            import.finish(local_record, &mut || records.next())?.open()
        });
        let imported = imported.map_err(io::Error::other);
        let imported = imported.and_then(|imported| match imported.2 {
            applied if (applied.index, applied.term) == (mark.index, mark.term) => Ok(imported),
            applied => Err(io::Error::other(format!(
                "invalid snapshot: its data is at index {}, but its header says index {}",
                applied.index, mark.index
            ))),
        });
        let synced = imported.and_then(|imported| fs::File::open(dir)?.sync_all().map(|()| imported));
        let (store, writer, applied) = synced.map_err(|error| {
            let is_full = records.is_refused || disk_reserve::check(dir, 1).is_err();
            // Best effort: the next start removes what is left.
            self.clear(&name).ok();
            if is_full { no_space(dir, records.store_bytes) } else { error }
        })?;
        let (peer, index) = (from.to_string(), mark.index.get());
        info!("received and saved database snapshot", "remote-peer-id" = peer, "snapshot-index" = index);
        let snapshot = ReceivedSnapshot { mark: mark.clone(), name, store, writer, applied };
        self.0.state.lock().received.push_back(snapshot);
        self.0.inbox.push(RaftEvent::SnapshotReceived { from, term: header.term, mark });
        Ok(())
    }

    /// Takes out an earlier snapshot that Raft no longer needs. The newest one stays unless it is applied: Raft may
    /// have just accepted it, and the apply thread then needs it.
    fn take_obsolete(&self) -> Option<ReceivedSnapshot> {
        let applied = self.0.shared.applied();
        let received = &mut self.0.state.lock().received;
        let is_surplus = |position: usize, snapshot: &ReceivedSnapshot| {
            snapshot.mark.index <= applied || position + SNAPSHOTS_KEPT < received.len()
        };
        let position = received.iter().enumerate().position(|(position, snapshot)| is_surplus(position, snapshot))?;
        received.remove(position)
    }

    fn remove(&self, unwanted: ReceivedSnapshot) {
        let ReceivedSnapshot { name, store, writer, .. } = unwanted;
        drop((store, writer));
        // Best effort: the next start removes what is left.
        self.clear(&name).ok();
    }

    /// Removes a store and its index checkpoint.
    fn clear(&self, name: &str) -> io::Result<()> {
        let path = self.0.options.dir.join(name);
        if path.exists() {
            fs::remove_dir_all(path)?;
        }
        let checkpoint = self.0.options.dir.join(checkpoint_name(name));
        if checkpoint.exists() {
            fs::remove_file(checkpoint)?;
        }
        Ok(())
    }
}

/// The file name of a store's index checkpoint, from the name of the store's directory.
pub fn checkpoint_name(store: &str) -> String {
    format!("index{}", store.strip_prefix("store").unwrap_or(store))
}

/// The error for a store of about `store_bytes` that does not fit on the disk.
fn no_space(dir: &Path, store_bytes: u64) -> io::Error {
    let left_bytes = disk_reserve::available_bytes(dir);
    let (needed_mib, left_mib) = (store_bytes.div_ceil(1 << 20), left_bytes >> 20);
    let text = format!(
        "{NO_SPACE_FOR_SNAPSHOT}: the snapshot needs about {needed_mib} MiB of disk space, but the receiving member \
         has only {left_mib} MiB beside the reserve for writes; free space on its disk or enlarge it"
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}

/// Reads the records of a snapshot from a connection, one by one.
struct RecordStream<'a> {
    /// The directory that receives them.
    dir: &'a Path,
    connection: &'a mut TransferConnection,
    waiting: VecDeque<(Keyspace, Record)>,
    count: u64,
    checksum: u32,
    /// The disk space that the sender has announced for the store.
    store_bytes: u64,
    /// Whether records were refused for lack of disk space.
    is_refused: bool,
    has_ended: bool,
}

impl RecordStream<'_> {
    /// Imports the values that come before the first record.
    fn read_values(&mut self, import: &mut StoreImport) -> Result<(), StorageError> {
        while self.waiting.is_empty() && !self.has_ended {
            self.read_frame(Some(import))?;
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<(Keyspace, Record)>, StorageError> {
        while self.waiting.is_empty() && !self.has_ended {
            self.read_frame(None)?;
        }
        Ok(self.waiting.pop_front())
    }

    /// `import` takes values, as long as they may come.
    fn read_frame(&mut self, import: Option<&mut StoreImport>) -> Result<(), StorageError> {
        let failed = |source: io::Error| StorageError::Io { path: PathBuf::from("the incoming Raft snapshot"), source };
        let (kind, payload) = self.connection.receive(READ_TIMEOUT).map_err(failed)?;
        let mut check_space =
            |bytes: u64| disk_reserve::check(self.dir, bytes).inspect_err(|_| self.is_refused = true).map_err(failed);
        match (kind, import) {
            (FrameKind::Values, Some(import)) => {
                check_space(payload.len() as u64)?;
                import.add_packed(payload)?;
            }
            (FrameKind::Rows, _) => {
                let (keyspace, records) = payload::decode_records(payload).map_err(io::Error::other).map_err(failed)?;
                let announced = payload::decode_size(keyspace, &records);
                self.store_bytes = announced.unwrap_or(self.store_bytes);
                check_space(announced.unwrap_or(payload.len() as u64))?;
                self.count += records.len() as u64;
                // This member keeps its own identity record.
                let is_identity = |(name, _): &Record| keyspace == Keyspace::Sys && name == cluster::IDENTITY_KEY;
                let imported = records.into_iter().filter(|record| !is_identity(record));
                self.waiting.extend(imported.map(|record| (keyspace, record)));
            }
            (FrameKind::End, _) => {
                let end = payload::decode_end(payload).map_err(io::Error::other).map_err(failed)?;
                if end != (self.count, self.checksum) {
                    return Err(failed(io::Error::other(
                        "invalid snapshot: the record count or the checksum differs from the sender's",
                    )));
                }
                self.has_ended = true;
            }
            _ => return Err(failed(io::Error::other("invalid snapshot: unexpected frame among the records"))),
        }
        self.checksum = crc32c::crc32c_append(self.checksum, payload);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::{ClusterId, Level};
    use kuorum_store::mvcc;
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::storage::Storage;
    use kuorum_wal::Term;

    use super::*;

    fn snapshot(dir: &std::path::Path, index: u64) -> ReceivedSnapshot {
        let name = format!("store-{index:x}");
        let floor = CompactionFloor::new();
        let storage = Storage::open(&dir.join(&name), floor.filters()).unwrap();
        let options = MvccOptions::small(dir.join(checkpoint_name(&name)), 10);
        let (store, writer, applied) = mvcc::open(storage, floor, options).unwrap();
        let mark = SnapshotMark { index: Index::new(index), term: Term::new(1), voters: vec![1], learners: Vec::new() };
        ReceivedSnapshot { mark, name, store, writer, applied }
    }

    #[test]
    fn a_received_or_installed_snapshot_is_not_received_again() {
        let dir = tempfile::tempdir().unwrap();
        let identity = MemberIdentity { cluster_id: ClusterId(1), member_id: MemberId(1) };
        let (shared, inbox) = (Arc::new(SharedStatus::new(Index::new(5), 0)), Arc::new(Inbox::new()));
        let receiving = ReceiverOptions {
            dir: dir.path().to_owned(),
            identity,
            compaction_records_max: 10,
            limits: MvccLimits::SMALL,
            fence: Fence::in_memory(Level::MAX),
        };
        let receiver = SnapshotReceiver::new(receiving, shared, inbox);
        assert!(receiver.is_redundant(Index::new(5)) && !receiver.is_redundant(Index::new(6)));
        receiver.0.state.lock().received.push_back(snapshot(dir.path(), 10));
        assert!(receiver.is_redundant(Index::new(10)) && !receiver.is_redundant(Index::new(9)));
        let taken = receiver.take(Index::new(10)).unwrap();
        // The published applied index is still lower, but the snapshot's directory is in use.
        assert!(
            receiver.is_redundant(Index::new(10))
                && receiver.is_redundant(Index::new(9))
                && !receiver.is_redundant(Index::new(11))
        );
        assert!(receiver.take(Index::new(10)).is_none());
        drop(taken);
    }

    #[test]
    fn the_newest_snapshot_is_kept_while_others_arrive() {
        let dir = tempfile::tempdir().unwrap();
        let identity = MemberIdentity { cluster_id: ClusterId(1), member_id: MemberId(1) };
        let shared = Arc::new(SharedStatus::new(Index::new(5), 0));
        let receiving = ReceiverOptions {
            dir: dir.path().to_owned(),
            identity,
            compaction_records_max: 10,
            limits: MvccLimits::SMALL,
            fence: Fence::in_memory(Level::MAX),
        };
        let receiver = SnapshotReceiver::new(receiving, Arc::clone(&shared), Arc::new(Inbox::new()));
        for index in 10..20 {
            receiver.0.state.lock().received.push_back(snapshot(dir.path(), index));
        }
        while let Some(unwanted) = receiver.take_obsolete() {
            receiver.remove(unwanted);
        }
        let kept: Vec<Index> = receiver.0.state.lock().received.iter().map(|snapshot| snapshot.mark.index).collect();
        assert_eq!(kept.len(), SNAPSHOTS_KEPT);
        assert_eq!(kept.last(), Some(&Index::new(19)));
        assert!(!dir.path().join("store-a").exists() && dir.path().join("store-13").exists());
        shared.set_applied(Index::new(30));
        assert_eq!(receiver.take_obsolete().unwrap().mark.index, kept[0]);
    }
}
