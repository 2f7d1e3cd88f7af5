//! The checkpoint thread: keeps this member's next start short.
//!
//! It makes the store durable, so that the next start replays only the end of the WAL and older segments can be deleted. It
//! also checkpoints the key index, so that the next start need not rebuild it from all keys. It is separate from the disk
//! thread, which may be busy for minutes.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select, tick};
use kuorum_base::{fatal, warn};
use kuorum_raft::consensus::RaftHandle;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

/// How often the store is made durable. After a power failure the next start replays the WAL from the last sync on.
const PERSIST_INTERVAL: Duration = Duration::from_secs(5);
/// The key index is checkpointed after this time, or after this many new changes. A start replays that many in about half a
/// second.
const INDEX_INTERVAL: Duration = Duration::from_secs(180);
const INDEX_CHANGES_MAX: u64 = 500_000;
/// Fewer new changes never trigger an index checkpoint, however old the last one is. A large store's has gigabytes.
const INDEX_CHANGES_MIN: u64 = 10_000;
/// Writing index checkpoints takes at most 1/N of the time.
const INDEX_TIME_DIVISOR: u32 = 5;
/// The free space that the storage engine needs to flush. Without it the sync is postponed.
const FLUSH_BYTES: u64 = 1 << 20;

pub(super) struct CheckpointParts {
    pub(super) store: CurrentStore,
    pub(super) consensus: RaftHandle,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub(super) durability: Receiver<()>,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after a last index checkpoint and sync.
pub(super) fn start(parts: CheckpointParts) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("checkpoint".into()).spawn(move || run(&parts))
}

#[expect(clippy::disallowed_methods, reason = "a clock seam: the age of the index checkpoint")]
fn run(parts: &CheckpointParts) {
    let ticks = tick(PERSIST_INTERVAL);
    let mut persisted_index = Index::new(0);
    let mut index_written_at = Instant::now();
    let mut index_writer: Option<JoinHandle<Duration>> = None;
    let mut pause = Duration::ZERO;
    loop {
        select! {
            recv(parts.stop) -> _ => break,
            recv(parts.durability) -> _ => {
                // If the disk is full, the raft thread asks again after more entries.
                if let Some(index) = persist_store(parts) {
                    persisted_index = index;
                    parts.consensus.store_is_durable(index);
                }
            }
            recv(ticks) -> _ => {
                // Also during a commit: it may be waiting forever for a failed engine, which the sync detects.
                if parts.consensus.status().applied != persisted_index || parts.store.get().running_commit().is_some() {
                    persisted_index = persist_store(parts).unwrap_or(persisted_index);
                }
                if let Some(done) = index_writer.take_if(|index_writer| index_writer.is_finished()) {
                    pause = done.join().expect("a thread of the node ends the process rather than panic");
                }
                let (age, changes) = (index_written_at.elapsed(), parts.store.get().changes_since_checkpoint());
                let is_worth_it = changes >= INDEX_CHANGES_MIN || parts.store.get().checkpointed() == Revision(0);
                let is_due = changes >= INDEX_CHANGES_MAX || (age >= INDEX_INTERVAL && is_worth_it);
                if is_due && age >= pause && index_writer.is_none() {
                    // A large index takes seconds to write, and WAL segments must still be released meanwhile.
                    let store = parts.store.clone();
                    let write_index = move || {
                        let started = Instant::now();
                        if checkpoint_index(&store) { INDEX_TIME_DIVISOR * started.elapsed() } else { INDEX_INTERVAL }
                    };
                    index_writer = std::thread::Builder::new().name("index-write".into()).spawn(write_index).ok();
                    index_written_at = Instant::now();
                }
            }
        }
    }
    if let Some(index_writer) = index_writer {
        index_writer.join().expect("a thread of the node ends the process rather than panic");
    }
    checkpoint_index(&parts.store);
    persist_store(parts);
}

/// Makes the store durable. Returns the last entry that is certainly included, or `None` if the disk is full.
fn persist_store(parts: &CheckpointParts) -> Option<Index> {
    if let Err(error) = parts.store.get().check_free_space(FLUSH_BYTES) {
        warn!("the store is made durable when there is free disk space", error = error.to_string());
        return None;
    }
    // Read first: entries that are applied during the sync may or may not be included.
    let applied = parts.consensus.status().applied;
    if let Err(error) = parts.store.get().persist() {
        // The engine accepts no more writes after this. Acknowledged writes are in the WAL, and a restart replays them.
        fatal!("the store can't be made durable; the member stops so that nothing is lost", error = error.to_string());
    }
    Some(applied)
}

/// Returns whether the index checkpoint was written.
fn checkpoint_index(store: &CurrentStore) -> bool {
    let written = store.get().checkpoint_index();
    if let Err(error) = &written {
        warn!("the index checkpoint can't be written; the next start reads the whole store", error = error.to_string());
    }
    written.is_ok()
}
