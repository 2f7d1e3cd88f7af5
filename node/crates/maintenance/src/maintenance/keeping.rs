//! The checkpoint thread: keeps this member's next start short.
//!
//! It makes the store durable, so that the next start replays only the end of the WAL and older segments can be deleted. It
//! also checkpoints the key index, so that the next start need not rebuild it from all keys. It is separate from the disk
//! thread, which may be busy for minutes.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select, tick};
use kuorum_base::{fatal, warn};
use kuorum_raft::consensus::Handle;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

/// How often the store is made durable. After a power failure the next start replays the WAL from the last sync on.
const PERSIST_INTERVAL: Duration = Duration::from_secs(5);
/// The key index is checkpointed after this time, or after this many new changes. A start replays that many in about half a
/// second.
const DUMP_INTERVAL: Duration = Duration::from_secs(180);
const DUMP_CHANGES_MAX: u64 = 500_000;
/// Fewer new changes never trigger an index checkpoint, however old the last one is. A large store's has gigabytes.
const DUMP_CHANGES_MIN: u64 = 10_000;
/// Writing index checkpoints takes at most 1/N of the time.
const DUMP_SHARE: u32 = 5;
/// The free space that the storage engine needs to flush. Without it the sync is postponed.
const ROOM_BYTES: u64 = 1 << 20;

/// Everything the thread works with.
pub(super) struct Parts {
    pub(super) store: CurrentStore,
    pub(super) consensus: Handle,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub(super) durability: Receiver<()>,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after a last index checkpoint and sync.
pub(super) fn start(parts: Parts) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("checkpoint".into()).spawn(move || run(&parts))
}

#[expect(clippy::disallowed_methods, reason = "a clock seam: the age of the index checkpoint")]
fn run(parts: &Parts) {
    let look = tick(PERSIST_INTERVAL);
    let mut persisted_index = Index::new(0);
    let mut dumped_at = Instant::now();
    let mut dumping: Option<JoinHandle<Duration>> = None;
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
            recv(look) -> _ => {
                // Also during a commit: it may be waiting forever for a failed engine, which the sync detects.
                if parts.consensus.status().applied != persisted_index || parts.store.get().commit_under_way().is_some() {
                    persisted_index = persist_store(parts).unwrap_or(persisted_index);
                }
                if let Some(done) = dumping.take_if(|dumping| dumping.is_finished()) {
                    pause = done.join().expect("a thread of the node ends the process rather than panic");
                }
                let (age, new) = (dumped_at.elapsed(), parts.store.get().undumped_changes());
                let is_worth_it = new >= DUMP_CHANGES_MIN || parts.store.get().dumped() == Revision(0);
                let is_due = new >= DUMP_CHANGES_MAX || (age >= DUMP_INTERVAL && is_worth_it);
                if is_due && age >= pause && dumping.is_none() {
                    // A large index takes seconds to write, and WAL segments must still be released meanwhile.
                    let store = parts.store.clone();
                    let dump = move || {
                        let begun = Instant::now();
                        if dump_index(&store) { DUMP_SHARE * begun.elapsed() } else { DUMP_INTERVAL }
                    };
                    dumping = std::thread::Builder::new().name("index-write".into()).spawn(dump).ok();
                    dumped_at = Instant::now();
                }
            }
        }
    }
    if let Some(dumping) = dumping {
        dumping.join().expect("a thread of the node ends the process rather than panic");
    }
    dump_index(&parts.store);
    persist_store(parts);
}

/// Makes the store durable. Returns the last entry that is certainly included, or `None` if the disk is full.
fn persist_store(parts: &Parts) -> Option<Index> {
    if let Err(error) = parts.store.get().check_room(ROOM_BYTES) {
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
fn dump_index(store: &CurrentStore) -> bool {
    let dumped = store.get().dump_index();
    if let Err(error) = &dumped {
        warn!("the index checkpoint can't be written; the next start reads the whole store", error = error.to_string());
    }
    dumped.is_ok()
}
