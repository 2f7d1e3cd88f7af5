//! Writes to the log: the appends and releases that the raft thread gives out, in their order.
//!
//! The log thread takes up one [`Job`] after the other. Appends that wait behind each other become one write with one
//! sync. A lone member's raft thread writes by itself while the log thread is idle. The simulation calls the same code.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, rest};
use kuorum_base::{error, metrics, warn};
use kuorum_state::admission::space::Room;
use kuorum_wal::{AppendStats, Log, LogError};
use parking_lot::{Mutex, MutexGuard};

use crate::consensus::effects::{Append, Release};

/// Bytes of payload past which an append is joined by no other: a write of more is no faster, and takes memory.
const JOINED_BYTES_MAX: usize = 8 << 20;
/// How long a write that found the disk full waits before it is tried again.
pub const DISK_FULL_RETRY: Duration = Duration::from_millis(200);

/// A piece of work for the log thread.
pub enum Job {
    Append(Append),
    Release(Release),
}

/// Joins the appends that wait behind `append` to it. `next` gives the job that waits, if there is one. Returns the first
/// job that can't be joined.
pub fn join_waiting(append: &mut Append, mut next: impl FnMut() -> Option<Job>) -> Option<Job> {
    let mut bytes = append.payload_bytes();
    loop {
        match next()? {
            Job::Append(later) if append.can_join(&later) && bytes < JOINED_BYTES_MAX => {
                bytes += later.payload_bytes();
                append.join(later);
            }
            job => return Some(job),
        }
    }
}

/// The log for those who write to it. Cheap to clone.
// The log sits behind a lock because a lone member's raft thread writes itself while the log thread is idle. The numbers of
// the appends given and reported keep the two from ever wanting it at once.
#[derive(Clone)]
pub struct LogWriter {
    log: Arc<Mutex<Log>>,
    /// Told while a write waits for room on the disk.
    room: Room,
}

impl LogWriter {
    pub fn new(log: Log, room: Room) -> LogWriter {
        LogWriter { log: Arc::new(Mutex::new(log)), room }
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn waits_for_room(&self) -> bool {
        self.room.log_waits()
    }

    /// Writes, or finds that there is no room and returns false. Then the same write is to be tried again before any other.
    ///
    /// # Errors
    /// The disk does not hold what the member believes. The member must stop, and only a restart finds out the truth.
    #[expect(clippy::cast_precision_loss, reason = "a write is far smaller than 2^53 bytes")]
    pub fn write(&self, append: &Append) -> Result<bool, LogError> {
        rest::note_write();
        let begun = Stopwatch::start();
        match self.append(append) {
            Ok(appended) => {
                self.room.set_log_waits(false);
                let metrics = metrics::get();
                let write_seconds = begun.elapsed().as_secs_f64() - appended.sync_seconds;
                metrics.disk.wal_write_seconds.record(write_seconds.max(0.0));
                metrics.disk.wal_fsync_seconds.record(appended.sync_seconds);
                metrics.recent.fsyncs.record(Duration::from_secs_f64(appended.sync_seconds));
                metrics.disk.wal_written_bytes.increment(appended.bytes as f64);
                Ok(true)
            }
            Err(error) if error.is_no_space() => {
                if !self.room.set_log_waits(true) {
                    error!("the disk is full: writes wait until there is room", error = error.to_string());
                }
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn append(&self, append: &Append) -> Result<AppendStats, LogError> {
        let mut log = self.log();
        if let Some(mark) = &append.mark {
            log.restart_at(mark, append.hard_state.as_ref())?;
        }
        if let Some(first) = append.entries.first() {
            let last = log.last_index();
            assert!(
                first.index <= last.next(),
                "entry {} would leave a hole in a log that ends at {last}",
                first.index
            );
        }
        log.append(&append.entries, append.hard_state.as_ref(), append.sync)
    }

    /// Lets go of the log's head. On a full disk it stays until the next release, and nothing is lost. A member whose entries go
    /// because the log is too long gets the whole store.
    ///
    /// # Errors
    /// The same as for [`LogWriter::write`].
    pub fn release(&self, release: &Release) -> Result<(), LogError> {
        let mut log = self.log();
        let through =
            if release.unloaded > release.through && log.is_too_long() { release.unloaded } else { release.through };
        match log.mark_snapshot(&release.mark).and_then(|()| log.release_to(through)) {
            Ok(_) => Ok(()),
            Err(error) if error.is_no_space() => {
                warn!("no room to note that the log's head is no longer needed", error = error.to_string());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
