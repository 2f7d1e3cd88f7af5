//! Writes the raft thread's appends and log compactions to the WAL, in order.
//!
//! The WAL thread runs one [`WalJob`] after the other. Consecutive queued appends become one write with one sync (group
//! commit). A sole voter's raft thread writes by itself while the WAL thread is idle. The simulation calls the same
//! code.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::copy::pace::WalWrite;
use kuorum_base::files::ballast;
use kuorum_base::{error, metrics, warn};
use kuorum_state::admission::space::FreeSpace;
use kuorum_wal::{AppendStats, Log, LogError};
use parking_lot::{Mutex, MutexGuard};

use crate::consensus::effects::{LogCompaction, WalAppend};

/// The payload size at which a group commit is closed. A larger write is no faster, and takes memory.
const JOINED_BYTES_MAX: usize = 8 << 20;
/// The retry interval of a write that found the disk full.
pub const DISK_FULL_RETRY: Duration = Duration::from_millis(200);

pub enum WalJob {
    Append(WalAppend),
    Compact(LogCompaction),
}

/// Merges the queued appends into `append`. `next` yields the next queued job. Returns the first job that can't be
/// merged.
pub fn join_queued(append: &mut WalAppend, mut next: impl FnMut() -> Option<WalJob>) -> Option<WalJob> {
    let mut bytes = append.payload_bytes();
    loop {
        match next()? {
            WalJob::Append(later) if append.can_join(&later) && bytes < JOINED_BYTES_MAX => {
                bytes += later.payload_bytes();
                append.join(later);
            }
            job => return Some(job),
        }
    }
}

/// The writing side of the WAL. Cheap to clone.
// A lock, because a sole voter's raft thread writes by itself while the WAL thread is idle. The numbers of the issued
// and the persisted appends keep the two from ever contending.
#[derive(Clone)]
pub struct WalWriter {
    wal: Arc<Mutex<Log>>,
    /// Gets a flag while a write is blocked by a full disk.
    free_space: FreeSpace,
}

impl WalWriter {
    pub fn new(wal: Log, free_space: FreeSpace) -> Self {
        Self { wal: Arc::new(Mutex::new(wal)), free_space }
    }

    pub fn wal(&self) -> MutexGuard<'_, Log> {
        self.wal.lock()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn is_blocked(&self) -> bool {
        self.free_space.is_wal_blocked()
    }

    /// Writes an append. Returns false if the disk is full. The same append must then be retried before any other.
    ///
    /// # Errors
    /// The WAL may differ from the member's state in memory. The member must stop, and only a restart reconciles them.
    #[expect(clippy::cast_precision_loss, reason = "a write is far smaller than 2^53 bytes")]
    pub fn write(&self, append: &WalAppend) -> Result<bool, LogError> {
        let write = WalWrite::begin();
        match ballast::retry_if_full(LogError::is_no_space, || self.append(append)) {
            Ok(appended) => {
                self.free_space.set_wal_blocked(false);
                let metrics = metrics::get();
                let write_seconds =
                    write.end(append.entries.len(), appended.bytes).as_secs_f64() - appended.sync_seconds;
                metrics.disk.wal_write_seconds.record(write_seconds.max(0.0));
                metrics.disk.wal_fsync_seconds.record(appended.sync_seconds);
                metrics.recent.fsyncs.record(Duration::from_secs_f64(appended.sync_seconds));
                metrics.disk.wal_written_bytes.increment(appended.bytes as f64);
                Ok(true)
            }
            Err(error) if error.is_no_space() => {
                if !self.free_space.set_wal_blocked(true) {
                    error!(
                        "the disk is full: the WAL takes no entries until there is free space on it",
                        error = error.to_string()
                    );
                }
                // Compactions wait behind this append, so the entries for lagging members go now.
                self.wal()
                    .release_marked()
                    .map(|_| false)
                    .or_else(|error| if error.is_no_space() { Ok(false) } else { Err(error) })
            }
            Err(error) => Err(error),
        }
    }

    fn append(&self, append: &WalAppend) -> Result<AppendStats, LogError> {
        let _unfinished = kuorum_base::files::WAL_WRITES.begin();
        let mut wal = self.wal();
        if let Some(mark) = &append.mark {
            wal.restart_at(mark, append.hard_state.as_ref())?;
        }
        if let Some(first) = append.entries.first() {
            let (first, last) = (first.index, wal.last_index());
            assert!(first <= last.next(), "entry {first} would leave a hole in a log that ends at {last}");
        }
        wal.append(&append.entries, append.hard_state.as_ref(), append.sync)
    }

    /// Truncates the head of the WAL. On a full disk this waits for the next compaction, and nothing is lost. If the
    /// WAL is too long, it also drops the entries retained for lagging members, which then get a Raft snapshot. On a
    /// low disk it drops all that the store has.
    ///
    /// # Errors
    /// The same as for [`WalWriter::write`].
    pub fn compact(&self, compaction: &LogCompaction) -> Result<(), LogError> {
        let _unfinished = kuorum_base::files::WAL_WRITES.begin();
        let mut wal = self.wal();
        let LogCompaction { mark, through, evicted } = compaction;
        let through = if self.free_space.is_low() && wal.shrink() {
            mark.index
        } else if evicted > through && wal.is_too_long() {
            *evicted
        } else {
            *through
        };
        let marked = ballast::retry_if_full(LogError::is_no_space, || wal.mark_snapshot(mark));
        match marked.and_then(|()| wal.release_to(through)) {
            Ok(_) => Ok(()),
            Err(error) if error.is_no_space() => {
                let error = error.to_string();
                warn!("the disk is full: the WAL is not truncated until there is free space", error = error);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
