//! How the backups stand, for operators: `kuorum backup list`, Status and the metrics.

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
/// The longest time of a step of the backup thread before operators are told. A store of 8 GiB takes less.
const STEP_MS_MAX: u64 = 7_200_000;

/// A step of the backup thread that has taken so long is not waited for.
const BUSY_MS: u64 = 1_000;

/// A function to call once the backups were listed anew.
pub type Listed = Box<dyn FnOnce() + Send>;

/// An operator's request for a backup.
pub struct Request {
    /// True for a full backup, even where an increment would do.
    pub is_full: bool,
    /// True if backups that the target has lost are to be reported no more.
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

/// The way to the backup thread. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    requests: Sender<Request>,
    pub(super) to_serve: Receiver<Request>,
    lists: Sender<Listed>,
    pub(super) to_list: Receiver<Listed>,
    // A lock, since the backup thread writes and every shard may read. It is held for a copy.
    seen: Arc<Mutex<Seen>>,
    /// The start of monotonic time in this process.
    started: Instant,
}

/// The last known state.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Seen {
    /// The whole backups, the oldest first.
    pub backups: Vec<Existing>,
    /// The reason why there is no backup that should be there.
    pub trouble: Option<String>,
    /// A sentence about backups that the target has lost.
    pub loss: Option<String>,
    /// Bytes that the backup under way has written. `None` while there is none.
    pub under_way_bytes: Option<u64>,
    /// The time at which the backup thread began its current step. It may wait for a disk that never answers, so others have to
    /// see that.
    step_began_ms: Option<u64>,
}

impl Seen {
    fn trouble(&self, now_ms: u64) -> Option<String> {
        let step_ms = self.step_began_ms.map_or(0, |began_ms| now_ms.saturating_sub(began_ms));
        if step_ms < STEP_MS_MAX {
            return self.trouble.clone();
        }
        Some(format!("a backup, or the trial of one, has been under way for {} hours", step_ms / 3_600_000))
    }
}

impl Handle {
    pub fn new(started: Instant) -> Handle {
        let (requests, to_serve) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (lists, to_list) = crossbeam_channel::bounded(REQUESTS_MAX);
        Handle { requests, to_serve, lists, to_list, seen: Arc::default(), started }
    }

    /// Asks for a new look at the target. Drops `listed` if the backup thread is busy.
    pub fn list_anew(&self, listed: Listed) {
        let began_ms = self.seen.lock().step_began_ms;
        if began_ms.is_none_or(|began_ms| now_ms(self.started).saturating_sub(began_ms) < BUSY_MS) {
            // Too many wait: the caller makes do with the last list.
            self.lists.try_send(listed).ok();
        }
    }

    /// Asks for a backup. Gives the request back if too many wait.
    pub fn request(&self, request: Request) -> Result<(), Request> {
        self.requests.try_send(request).map_err(|refused| match refused {
            TrySendError::Full(request) | TrySendError::Disconnected(request) => request,
        })
    }

    pub fn seen(&self) -> Seen {
        let seen = self.seen.lock();
        Seen { trouble: seen.trouble(now_ms(self.started)), ..seen.clone() }
    }

    /// The reason why there is no backup that should be there.
    pub fn trouble(&self) -> Option<String> {
        self.seen.lock().trouble(now_ms(self.started))
    }

    /// To be called at the beginning of each step of the backup thread, and with `false` at its end.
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
        assert!(told.ends_with("under way for 2 hours"), "{told}");
    }
}
