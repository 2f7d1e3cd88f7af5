//! The thread that writes the buffer to tables: when it is full, on request, and when the store is closed.
//!
//! A flush makes four things durable, one after the other: the value files, `rev`, `kv`, and `sys` with the applied
//! index. A crash in between leaves records above the store's revision. `rev` names all of them, and the next start
//! removes them.
//!
//! A flush that meets a full disk keeps its frozen buffer, and later goes on with the step that failed.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, select};
use kuorum_base::warn;

use super::backpressure::L0_RUNS_MANY;
use super::buffer::WriteBuffer;
use super::engine_thread::{IDLE_INTERVAL, POLL_INTERVAL};
use super::fjall_engine::FjallEngine;
use super::values::UnsyncedFiles;
use super::{Keyspace, ScanOrder, StorageError};

/// The order of a flush.
pub(super) const ORDER: [Keyspace; 3] = [Keyspace::Rev, Keyspace::Kv, Keyspace::Sys];
/// The most requests that wait for the thread. Further callers block.
pub(super) const REQUESTS_MAX: usize = 16;

/// Asks for a flush and takes its result. `None` only says that the buffer may be full.
pub(super) type FlushRequest = Option<Sender<Result<(), StorageError>>>;

/// A flush that has frozen its buffer.
struct Flush {
    frozen: Arc<WriteBuffer>,
    unsynced: UnsyncedFiles,
    /// How many keyspaces of [`ORDER`] are durable.
    ingested: usize,
}

impl FjallEngine {
    pub(super) fn run_flushes(&self, requests: &Receiver<FlushRequest>, stopped: &Receiver<()>) {
        let (mut was_full, mut begun) = (false, None);
        loop {
            let request = select! {
                recv(stopped) -> _ => break,
                recv(requests) -> request => request.ok().flatten(),
                // A flush that found the disk full is retried.
                default(if was_full { POLL_INTERVAL } else { IDLE_INTERVAL }) => None,
            };
            if request.is_some()
                || begun.is_some()
                || self.sources().active.weight_bytes() >= self.limits.full_buffer_bytes
            {
                let flushed = self.flush(&mut begun).map_err(|error| match error {
                    StorageError::NoSpace { .. } => error,
                    error => self.fail(error),
                });
                let no_space = flushed.as_ref().err().filter(|error| matches!(error, StorageError::NoSpace { .. }));
                if let Some(error) = no_space.filter(|_| !was_full) {
                    warn!("the store can't flush its write buffer, so writes will wait", error = error.to_string());
                }
                was_full = no_space.is_some();
                // Commits learn of a failure from the engine, and wait while the disk is full.
                request.map(|reply| reply.send(flushed).ok());
            }
        }
        // The WAL has the records if this fails.
        self.flush(&mut begun).ok();
    }

    /// Makes all commits so far durable. After `NoSpace`, `begun` has what is left of a flush. After any other error
    /// the store must stop.
    fn flush(&self, begun: &mut Option<Flush>) -> Result<(), StorageError> {
        self.check()?;
        if let Some(flush) = begun {
            self.check_free_space(flush.frozen.record_bytes() + self.limits.spare_bytes)?;
            self.finish(flush)?;
            *begun = None;
        }
        if self.sources().active.last_commit() > 0 {
            self.check_free_space(self.flush_space())?;
            self.finish(begun.insert(self.freeze()))?;
            *begun = None;
        }
        Ok(())
    }

    fn freeze(&self) -> Flush {
        let mut appender = self.appender.lock();
        let frozen = Arc::clone(&self.sources().active);
        self.publish(|sources| {
            assert!(sources.frozen.is_none(), "a buffer is frozen before the last one is flushed");
            (sources.active, sources.frozen) = (Arc::default(), Some(Arc::clone(&frozen)));
        });
        Flush { frozen, unsynced: appender.take_unsynced(), ingested: 0 }
    }

    fn finish(&self, flush: &mut Flush) -> Result<(), StorageError> {
        let _unfinished = kuorum_base::files::FLUSHES.begin();
        flush.unsynced.sync()?;
        let (_flushing, active) = (self.flushing.lock(), Arc::clone(&self.sources().active));
        for keyspace in ORDER.into_iter().skip(flush.ingested) {
            let ingest = || self.ingest_buffer(keyspace, &flush.frozen, &active);
            self.change_tree(keyspace, self.table_space(flush.frozen.record_bytes()), ingest)?;
            flush.ingested += 1;
            if keyspace == Keyspace::Kv {
                flush.unsynced.write_end(self.trees.seqno(Keyspace::Kv));
            }
        }
        self.publish_trees(|sources| {
            let frozen = sources.frozen.take();
            assert!(frozen.is_some_and(|frozen| Arc::ptr_eq(&frozen, &flush.frozen)), "another buffer was flushed");
        });
        self.merges.count_flush();
        Ok(())
    }

    fn ingest_buffer(
        &self,
        keyspace: Keyspace,
        frozen: &Arc<WriteBuffer>,
        active: &WriteBuffer,
    ) -> Result<(), StorageError> {
        let mut pacer = self.write_back.pacer();
        pacer.set_unpaced(self.sources().trees.l0_runs >= L0_RUNS_MANY);
        let all = (Bound::Unbounded, Bound::Unbounded);
        let mut writes = frozen.scan(keyspace, frozen.last_commit(), all, ScanOrder::Forward);
        let overlap =
            writes.peek().filter(|_| keyspace == Keyspace::Rev).and_then(|first| self.overlap_before(first.key()));
        let writes = writes.map(|write| {
            // Stops pacing in time for the next flush.
            if active.weight_bytes() < self.limits.full_buffer_bytes / 2 {
                pacer.add(write.len());
            }
            write.split()
        });
        self.trees.ingest(keyspace, overlap.map(|key| (key, None)).into_iter().chain(writes).map(Ok))
    }

    /// The tables of `rev` do not overlap, so fjall would never merge them, however small they are. The removal of this
    /// key makes a new table overlap the last one. No record has it, and it keeps neither table from being dropped as a
    /// whole.
    fn overlap_before(&self, first: &[u8]) -> Option<Bytes> {
        let last = self.trees.last_l0_key(Keyspace::Rev).filter(|_| self.trees.l0_runs(Keyspace::Rev) == 1)?;
        (last.len() == first.len() && last.len() > 1 && *last < *first).then(|| last.slice(..last.len() - 1))
    }
}
