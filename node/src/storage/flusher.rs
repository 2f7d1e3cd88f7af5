//! Closes the engine's memtables, and flushes them while its worker is busy.
//!
//! The engine (fjall 3.1) has each commit ask its only worker to close a memtable that is large. A compaction keeps the worker busy
//! for seconds, and a thousand such requests fill its queue. When it closes the memtable then, it waits for ever for a place in that
//! queue, to ask itself for the flush (fjall#323). Rows would stay in memory from then on. So the engine is told that no memtable is
//! large, and the thread here closes them. Stores of earlier builds keep the engine's own bound, and hardly
//! ever reach it.

use std::fs;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use fjall::{Database, Keyspace, PersistMode};
use lsm_tree::AbstractTree as _;
use rustix::process::{Pid, setpriority_process};

use super::closing;

/// How often the thread looks, and the pause after a flush that failed.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// A memtable that is so large is closed. The engine's own bound was 16 MiB.
const CLOSED_BYTES: u64 = 14 << 20;
/// Closed memtables that are flushed here, together. Of one more the engine makes writers wait.
const CLOSED_TOGETHER: usize = 3;
/// Tables of new rows. From 20 on the engine slows writers down. What is written past that stays in memory until its worker has merged
/// them.
const FRESH_TABLES_MAX: usize = 18;
/// Up to here they are flushed all the same where writers wait for it already. From 30 on the engine stops them.
const FRESH_TABLES_LAST: usize = 28;

/// The name that the engine gives its worker, and how nice it is: on two busy cores it made one put in a hundred wait
/// (p99 at 100 clients 5.6 ms became 4.5). A much nicer one would fall behind, and then the engine makes writers wait.
const WORKER_NAME: &str = "fjall:worker";
const WORKER_NICENESS: i32 = 5;

/// The thread, which ends when this is dropped.
pub(super) struct Flusher {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    /// The first space has the row that says which entries are in the store.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub(super) fn start(database: Database, spaces: [Keyspace; 3]) -> std::io::Result<Flusher> {
        let (stop, stopped) = bounded(0);
        let run = move || run(&database, &spaces, &stopped);
        let thread = std::thread::Builder::new().name("flush".into()).spawn(run)?;
        Ok(Flusher { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.stop = None;
        // The engine's files are closed once nobody has them.
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn run(database: &Database, [state, rows @ ..]: &[Keyspace; 3], stopped: &Receiver<()>) {
    let mut pause = LOOK_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let outcome =
            rows.iter().try_for_each(|space| look(database, space)).and_then(|()| look_at_state(database, state));
        if let Err(error) = &outcome
            && pause == LOOK_INTERVAL
        {
            crate::error!("rows in memory can't be flushed", error = error.to_string());
        }
        pause = if outcome.is_ok() { LOOK_INTERVAL } else { FAILED_PAUSE };
    }
}

/// Whether one more memtable can be closed without making writers wait.
pub(super) fn may_close(space: &Keyspace) -> bool {
    space.tree.sealed_memtable_count() < CLOSED_TOGETHER
}

/// Lowers the priority of the engine's thread. Without it, or where it is not allowed, all works but less evenly.
pub(super) fn yield_to_requests() {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return };
    for thread in threads.flatten() {
        let is_worker = fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.trim_end() == WORKER_NAME);
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok()).and_then(Pid::from_raw);
        if let (true, Some(id)) = (is_worker, id) {
            setpriority_process(Some(id), WORKER_NICENESS).ok();
        }
    }
}

fn look(database: &Database, space: &Keyspace) -> fjall::Result<()> {
    let tree = &space.tree;
    let (closed, fresh) = (tree.sealed_memtable_count(), tree.l0_run_count());
    if closed < CLOSED_TOGETHER {
        if tree.active_memtable().size() >= CLOSED_BYTES {
            // The worker flushes it, if it has time.
            space.rotate_memtable()?;
        }
    } else if fresh < FRESH_TABLES_MAX || (closed > CLOSED_TOGETHER && fresh < FRESH_TABLES_LAST) {
        // As the engine does it: no table may hold rows that a crash takes back from the journal, which has those of the other
        // spaces too. No row is dropped on the way, since the engine alone knows which ones nobody reads any more.
        let lock = tree.get_flush_lock();
        database.persist(PersistMode::SyncAll)?;
        tree.flush(&lock, 0)?;
    }
    Ok(())
}

/// Closes the memtable with the state if it is large. Only the worker flushes it.
fn look_at_state(database: &Database, space: &Keyspace) -> fjall::Result<()> {
    let tree = &space.tree;
    if tree.sealed_memtable_count() == 0 && tree.active_memtable().size() >= CLOSED_BYTES {
        closing::close_state(database, space)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use crate::storage::tests::Noise;
    use crate::storage::{Engine, MakeRowFilter, RowFilter, Space, Storage};

    use super::*;

    /// Keeps a compaction waiting.
    struct Waits(Arc<AtomicBool>);

    impl RowFilter for Waits {
        fn drops(&mut self, _: &[u8], _: &[u8]) -> bool {
            while self.0.load(Ordering::Acquire) {
                std::thread::sleep(Duration::from_millis(1));
            }
            false
        }
    }

    #[test]
    fn rows_are_flushed_after_a_compaction_that_took_long() {
        let (dir, is_busy) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(true)));
        let seen = Arc::clone(&is_busy);
        let make_filter: MakeRowFilter = Arc::new(move || Box::new(Waits(Arc::clone(&seen))));
        let storage = Storage::open(&dir.path().join("store"), make_filter).unwrap();
        let Engine::Fjall(inner) = &storage.0 else { unreachable!("the test has made it") };
        let mut noise = Noise(1);
        let mut commit = |number: u32, bytes| {
            let mut batch = storage.batch();
            batch.put(Space::Kv, number.to_be_bytes().to_vec(), noise.bytes(bytes));
            batch.commit().unwrap();
        };
        let tree = &inner.kv.tree;
        for number in 0..8 {
            commit(number, 100);
            tree.rotate_memtable().unwrap();
            tree.flush(&tree.get_flush_lock(), 0).unwrap();
        }
        // The worker flushes this one, and then merges all.
        commit(8, 100);
        inner.kv.rotate_memtable().unwrap();
        for number in 10..3_000 {
            commit(number, 16 << 10);
        }
        is_busy.store(false, Ordering::Release);
        for _ in 0..3_000 {
            if tree.sealed_memtable_count() == 0 && tree.active_memtable().size() < CLOSED_BYTES {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("{} memtables wait for the worker", tree.sealed_memtable_count());
    }
}
