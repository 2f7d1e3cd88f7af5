//! The keeping thread: keeps the next start of this member short.
//!
//! It makes the store durable. The next start then replays only the end of the log, and the older part can be deleted.
//! It also writes the key index to a file, so that the next start need not build it from all keys. The disk thread may
//! be busy for minutes, which is why this is a thread of its own.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select, tick};
use kuorum_base::{fatal, warn};
use kuorum_raft::consensus::Handle;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

/// How often the store is made durable. After a crash of the machine the next start replays the log from the last time on.
const PERSIST_INTERVAL: Duration = Duration::from_secs(5);
/// The key index is written to its file after this time, or after this many new changes. A start goes through that many
/// in about half a second.
const DUMP_INTERVAL: Duration = Duration::from_secs(180);
const DUMP_CHANGES_MAX: u64 = 500_000;
/// So few new changes are no reason for a dump, however old the last one is. That of a large store has gigabytes.
const DUMP_CHANGES_MIN: u64 = 10_000;
/// Writing dumps takes at most one part in so many of the time.
const DUMP_SHARE: u32 = 5;
/// Free space that the storage engine needs to write its memory out. Without it the store is made durable later.
const ROOM_BYTES: u64 = 1 << 20;

/// Everything the thread works with.
pub(super) struct Parts {
    pub(super) store: CurrentStore,
    pub(super) consensus: Handle,
    /// Requests of the raft thread to make the store durable, so that the log's head can go.
    pub(super) durability: Receiver<()>,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after a last dump and persist.
pub(super) fn start(parts: Parts) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("keeping".into()).spawn(move || run(&parts))
}

#[expect(clippy::disallowed_methods, reason = "the clock seam of upkeep: how old the dump is")]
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
                // Without room the raft thread asks again after more entries.
                if let Some(index) = persist_store(parts) {
                    persisted_index = index;
                    parts.consensus.store_is_durable(index);
                }
            }
            recv(look) -> _ => {
                // With a commit under way too: it may wait for ever for an engine that has failed, which this finds out.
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
                    // That of a large store takes seconds, in which the log must be released too.
                    let store = parts.store.clone();
                    let dump = move || {
                        let begun = Instant::now();
                        if dump_index(&store) { DUMP_SHARE * begun.elapsed() } else { DUMP_INTERVAL }
                    };
                    dumping = std::thread::Builder::new().name("dump".into()).spawn(dump).ok();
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

/// Makes the store durable. Returns the last entry of the log that is surely in it. `None` if the disk has no room.
fn persist_store(parts: &Parts) -> Option<Index> {
    if let Err(error) = parts.store.get().check_room(ROOM_BYTES) {
        warn!("the store is made durable when there is room on the disk", error = error.to_string());
        return None;
    }
    // Looked up first: what is applied while the store syncs may or may not be covered.
    let applied = parts.consensus.status().applied;
    if let Err(error) = parts.store.get().persist() {
        // The engine takes no write any more after this. What was acknowledged is in the log; a restart replays it.
        fatal!("the store can't be made durable; the member stops so that nothing is lost", error = error.to_string());
    }
    Some(applied)
}

/// Returns whether the dump was written.
fn dump_index(store: &CurrentStore) -> bool {
    let dumped = store.get().dump_index();
    if let Err(error) = &dumped {
        warn!("the key index can't be dumped; the next start reads the whole store", error = error.to_string());
    }
    dumped.is_ok()
}
