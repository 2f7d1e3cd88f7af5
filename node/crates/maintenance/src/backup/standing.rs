//! The backup status that operators see, in `kuorum backup list`, Status and the metrics, and their requests for backups.

use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, TrySendError};
use kuorum_base::clock::now_ms;
use kuorum_base::metrics;
use kuorum_state::policy::backup::Existing;
use parking_lot::Mutex;

use super::name::Kind;

/// Requests that may wait for the backup thread.
const REQUESTS_MAX: usize = 8;
/// A step of the backup thread that takes longer than this is reported. A store of 8 GiB takes less.
const STEP_MS_MAX: u64 = 7_200_000;

/// A request for a listing does not wait for a step that has run this long.
const BUSY_MS: u64 = 1_000;

/// Called once the listing is refreshed.
pub(crate) type Listed = Box<dyn FnOnce() + Send>;

/// An operator's request for a backup.
pub struct Request {
    /// True for a full backup, even where an increment would do.
    pub is_full: bool,
    /// True to acknowledge backups that the target has lost, which stops the report.
    pub accepts_loss: bool,
    /// Called with the outcome. An error is one sentence.
    pub done: Box<dyn FnOnce(Result<Taken, String>) + Send>,
}

/// A backup that was just taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taken {
    pub id: String,
    pub kind: Kind,
    pub revision: i64,
    pub bytes: u64,
    /// A path or a URL, for people.
    pub location: String,
}

/// The handle to the backup thread. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    requests: Sender<Request>,
    pub(super) to_serve: Receiver<Request>,
    lists: Sender<Listed>,
    pub(super) to_list: Receiver<Listed>,
    // A lock, since the backup thread writes and every I/O worker may read. It is held only for a copy.
    seen: Arc<Mutex<Seen>>,
    /// The start of monotonic time in this process.
    started: Instant,
}

/// The last known status.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Seen {
    /// The complete backups, the oldest first.
    pub backups: Vec<Existing>,
    /// Why a due backup is missing.
    pub trouble: Option<String>,
    /// A message about backups that the target has lost.
    pub loss: Option<String>,
    /// Bytes written of the backup in progress. `None` while there is none.
    pub under_way_bytes: Option<u64>,
    /// When the backup thread began its current step. The thread may hang on a disk, so other threads must detect that.
    step_began_ms: Option<u64>,
}

impl Seen {
    fn trouble(&self, now_ms: u64) -> Option<String> {
        let step_ms = self.step_began_ms.map_or(0, |began_ms| now_ms.saturating_sub(began_ms));
        if step_ms < STEP_MS_MAX {
            return self.trouble.clone();
        }
        Some(format!("a backup or its verification has been running for {} hours", step_ms / 3_600_000))
    }
}

impl Handle {
    pub fn new(started: Instant) -> Handle {
        let (requests, to_serve) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (lists, to_list) = crossbeam_channel::bounded(REQUESTS_MAX);
        Handle { requests, to_serve, lists, to_list, seen: Arc::default(), started }
    }

    /// Requests a fresh listing of the target. Drops `listed` if the backup thread is busy.
    pub fn list_anew(&self, listed: Listed) {
        let began_ms = self.seen.lock().step_began_ms;
        if began_ms.is_none_or(|began_ms| now_ms(self.started).saturating_sub(began_ms) < BUSY_MS) {
            // If the queue is full, the caller uses the last listing.
            self.lists.try_send(listed).ok();
        }
    }

    /// Requests a backup. Returns the request if the queue is full.
    pub fn request(&self, request: Request) -> Result<(), Request> {
        self.requests.try_send(request).map_err(|refused| match refused {
            TrySendError::Full(request) | TrySendError::Disconnected(request) => request,
        })
    }

    pub fn seen(&self) -> Seen {
        let seen = self.seen.lock();
        Seen { trouble: seen.trouble(now_ms(self.started)), ..seen.clone() }
    }

    /// Why a due backup is missing.
    pub fn trouble(&self) -> Option<String> {
        self.seen.lock().trouble(now_ms(self.started))
    }

    /// The backup thread calls this with `true` before each step, and with `false` after it.
    pub(super) fn set_at_work(&self, is_at_work: bool) {
        self.seen.lock().step_began_ms = is_at_work.then(|| now_ms(self.started));
    }

    pub(super) fn set_backups(&self, backups: &[Existing]) {
        let metrics = metrics::get().backups();
        let verified = backups.iter().filter(|backup| backup.is_verified).max_by_key(|backup| backup.order());
        let last = backups.iter().max_by_key(|backup| backup.order());
        let newest = [(&metrics.last, last), (&metrics.last_verified, verified)];
        for (gauges, backup) in newest {
            if let Some(backup) = backup {
                gauges.set(backup.taken_ms, backup.revision, backup.bytes);
            }
        }
        self.seen.lock().backups = backups.to_vec();
    }

    pub(super) fn set_trouble(&self, trouble: Option<String>) {
        self.seen.lock().trouble = trouble;
    }

    pub(super) fn set_loss(&self, loss: Option<String>) {
        metrics::get().backups().target_lost.set(u8::from(loss.is_some()));
        self.seen.lock().loss = loss;
    }

    pub(super) fn set_under_way(&self, bytes: Option<u64>) {
        self.seen.lock().under_way_bytes = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_without_an_end_is_told() {
        let trouble = |began_ms, now_ms| Seen { step_began_ms: began_ms, ..Seen::default() }.trouble(now_ms);
        assert_eq!((trouble(None, u64::MAX), trouble(Some(5), STEP_MS_MAX)), (None, None));
        let told = trouble(Some(5), STEP_MS_MAX + 5).unwrap();
        assert!(told.ends_with("running for 2 hours"), "{told}");
    }
}
