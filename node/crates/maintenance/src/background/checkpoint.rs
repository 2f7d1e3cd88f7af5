//! The checkpoint thread: keeps this member's next start short.
//!
//! It makes the store durable when the WAL is to be truncated, and after a burst of writes. It also checkpoints the key
//! index, so that the next start need not rebuild it from all keys. It is separate from the disk thread, which may be
//! busy for minutes.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, select, tick};
use kuorum_base::clock::Stopwatch;
use kuorum_base::{fatal, warn};
use kuorum_raft::consensus::RaftHandle;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

/// How often the thread checks what is due.
const TICK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the store is made durable, however little is written. Each flush leaves a table that must be merged.
const PERSIST_INTERVAL: Duration = Duration::from_secs(180);
/// A write buffer of this size is flushed once no entry was applied for this time. That frees its memory.
const IDLE_BUFFER_BYTES_MIN: u64 = 2 << 20;
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two flushes for the sake of the WAL. Under heavy writes the store flushes by itself
/// meanwhile. The pause is shorter in proportion with a `--snapshot-count` below the default.
const TRUNCATION_PAUSE: Duration = Duration::from_secs(2);
const SNAPSHOT_ENTRIES_DEFAULT: u32 = 10_000;
/// The longest that such a flush waits for merges that are behind, and how often a waiting one polls.
const MERGE_WAIT_MAX: Duration = Duration::from_secs(10);
const DURABLE_POLL: Duration = Duration::from_millis(20);
/// The key index is checkpointed after this time, or after this many new changes. A start replays that many in about
/// half a second.
const INDEX_INTERVAL: Duration = Duration::from_secs(180);
const INDEX_CHANGES_MAX: u64 = 500_000;
/// Fewer new changes never trigger an index checkpoint, however old the last one is. A large store's has gigabytes.
const INDEX_CHANGES_MIN: u64 = 10_000;
/// Writing index checkpoints takes at most 1/N of the time.
const INDEX_TIME_DIVISOR: u32 = 5;

pub(super) struct CheckpointParts {
    pub(super) store: CurrentStore,
    pub(super) consensus: RaftHandle,
    /// Requests of the raft thread to make the store durable, so that old WAL segments can be released.
    pub(super) durability: Receiver<()>,
    /// etcd's `--snapshot-count`.
    pub(super) snapshot_entries: u64,
    /// Closed when the node stops.
    pub(super) stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after a last index checkpoint and sync.
pub(super) fn start(parts: CheckpointParts) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("checkpoint".into()).spawn(move || run(&parts))
}

#[expect(clippy::disallowed_methods, reason = "a clock seam: the age of the index checkpoint")]
fn run(parts: &CheckpointParts) {
    let ticks = tick(TICK_INTERVAL);
    let (mut persisted_at, mut truncated_at) = (Instant::now(), None::<Instant>);
    let mut index_written_at = Instant::now();
    let mut index_writer: Option<JoinHandle<Duration>> = None;
    let mut pause = Duration::ZERO;
    let idle_ticks = tick(IDLE_INTERVAL);
    let mut bursts = BurstEnds::default();
    loop {
        select! {
            recv(parts.stop) -> _ => break,
            recv(parts.durability) -> _ => {
                let since = truncated_at.map_or(TRUNCATION_PAUSE, |at| at.elapsed());
                // If the disk is full, the raft thread asks again after more entries.
                if let Some(index) = await_durable(parts, since).or_else(|| persist_store(parts)) {
                    parts.consensus.store_is_durable(index);
                }
                (persisted_at, truncated_at) = (Instant::now(), Some(Instant::now()));
            }
            recv(idle_ticks) -> _ => {
                if bursts.has_ended(parts.consensus.status().applied, parts.store.get().buffer_bytes()) {
                    persist_store(parts);
                }
            }
            recv(ticks) -> _ => {
                if persisted_at.elapsed() >= PERSIST_INTERVAL {
                    persist_store(parts);
                    persisted_at = Instant::now();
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

/// Finds the end of each burst that has left a large write buffer.
#[derive(Default)]
struct BurstEnds {
    /// The applied index at the last poll.
    polled: Index,
    /// The applied index at the last end. A flush that finds the disk full is not repeated for it.
    reported: Index,
}

impl BurstEnds {
    fn has_ended(&mut self, applied: Index, buffer_bytes: u64) -> bool {
        let is_idle = std::mem::replace(&mut self.polled, applied) == applied;
        if !is_idle || buffer_bytes < IDLE_BUFFER_BYTES_MIN || self.reported == applied {
            return false;
        }
        self.reported = applied;
        true
    }
}

/// Waits a while for the store to flush all that is applied now. Returns the last durable entry if it has. `since` is
/// the time since the last truncation of the WAL.
fn await_durable(parts: &CheckpointParts, since: Duration) -> Option<Index> {
    let entries = u32::try_from(parts.snapshot_entries).unwrap_or(u32::MAX).min(SNAPSHOT_ENTRIES_DEFAULT);
    let pause = (TRUNCATION_PAUSE * entries / SNAPSHOT_ENTRIES_DEFAULT).saturating_sub(since);
    let (applied, waiting) = (parts.consensus.status().applied, Stopwatch::start());
    loop {
        let store = parts.store.get();
        // The next flush meets the same error, and reports it.
        let durable = store.durable_index().ok()?;
        if durable >= applied {
            // A flush may end before its last entry is published as applied.
            return Some(durable.min(parts.consensus.status().applied));
        }
        let left = if store.is_merging_behind() { MERGE_WAIT_MAX } else { pause }.checked_sub(waiting.elapsed())?;
        if parts.stop.recv_timeout(left.min(DURABLE_POLL)) != Err(RecvTimeoutError::Timeout) {
            return None;
        }
    }
}

/// Makes the store durable. Returns the last entry that is certainly included, or `None` if the disk is full.
fn persist_store(parts: &CheckpointParts) -> Option<Index> {
    // Read first: entries that are applied during the sync may or may not be included.
    let applied = parts.consensus.status().applied;
    match parts.store.get().persist() {
        Ok(()) => Some(applied),
        Err(error @ StorageError::NoSpace { .. }) => {
            warn!(
                "the store can't be flushed until there is free disk space; free some disk space",
                error = error.to_string()
            );
            None
        }
        // The engine accepts no more writes after this. Acknowledged writes are in the WAL, and a restart replays them.
        Err(error) => {
            fatal!(
                "the store can't be made durable; the member stops so that nothing is lost",
                error = error.to_string()
            )
        }
    }
}

/// Returns whether the index checkpoint was written.
fn checkpoint_index(store: &CurrentStore) -> bool {
    let written = store.get().checkpoint_index();
    if let Err(error) = &written {
        warn!("the index checkpoint can't be written; the next start reads the whole store", error = error.to_string());
    }
    written.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_flushed_once_when_writes_pause() {
        let mut bursts = BurstEnds::default();
        let polls = [(5, 1), (5, 1), (9, 3), (12, 4), (12, 4), (12, 4), (13, 4), (13, 4)];
        let ends = polls.map(|(applied, mebibytes)| bursts.has_ended(Index::new(applied), mebibytes << 20));
        assert_eq!(ends, [false, false, false, false, true, false, false, true]);
    }
}
