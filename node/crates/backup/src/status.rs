//! The backup status that operators see, in `kuorum backup list`, Status and the metrics, and their requests for
//! backups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, TrySendError};
use kuorum_base::metrics;
use kuorum_policy::backup_id::BackupKind;
use kuorum_proto::kuorum::v1::{BackupCluster, BackupHealthResponse, BackupTail, BackupWork};
use kuorum_state::policy::backup::ExistingBackup;
use parking_lot::Mutex;

use crate::environment::{Clock, SystemClock};
use crate::health::BackupHealth;
use crate::state::LaterWrites;
use crate::survey::OwnBackups;
use crate::tail_handle::TailHandle;
use crate::work::Work;

/// Requests that may wait for the backup thread.
const REQUESTS_MAX: usize = 8;
/// A step of the backup thread that takes longer than this is reported. A store of 8 GiB takes less.
const STEP_MS_MAX: u64 = 7_200_000;

/// A request for a listing does not wait for a step that has run this long.
const BUSY_MS: u64 = 1_000;

/// Called once the listing is refreshed.
pub(crate) type ListCallback = Box<dyn FnOnce() + Send>;

/// An operator's request for a backup.
pub struct BackupRequest {
    /// True for a full backup, even where an increment would do.
    pub is_full: bool,
    pub consent: Consent,
    pub done: Box<dyn FnOnce(BackupOutcome) + Send>,
}

/// A backup, and the number of held backups that the request has released. An error is one sentence.
type BackupOutcome = Result<(TakenBackup, u32), String>;

/// The things that an operator agrees to.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Consent {
    /// The lost backups are no longer reported.
    pub loss: bool,
    /// The present schedule may delete what earlier ones have kept.
    pub retention: bool,
    /// The cluster is meant to be new, although the target has backups of an earlier history.
    pub new_history: bool,
}

/// A backup that was just taken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TakenBackup {
    pub id: String,
    pub(crate) kind: BackupKind,
    pub revision: i64,
    pub bytes: u64,
    /// A path or a URL, for people.
    pub location: String,
}

/// The handle to the backup thread. Cheap to clone.
#[derive(Clone)]
pub struct BackupHandle {
    requests: Sender<BackupRequest>,
    pub(crate) request_rx: Receiver<BackupRequest>,
    lists: Sender<ListCallback>,
    pub(crate) list_rx: Receiver<ListCallback>,
    // A lock, since the backup thread writes and every I/O worker may read. It is held only for a copy.
    status: Arc<Mutex<BackupStatus>>,
    // A lock, for the same reason.
    pub(crate) health: Arc<Mutex<BackupHealth>>,
    pub tail: TailHandle,
    pub(crate) work: Arc<Work>,
    pub(crate) clock: Arc<dyn Clock>,
}

/// How far the backups of this member's branch reach.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum ListedReach {
    /// No listing has been completed since the start.
    #[default]
    Unknown,
    NoBackup,
    Until {
        revision: i64,
        index: u64,
        branch: u64,
    },
}

/// This member's cluster, or an ancestor of it.
#[derive(PartialEq, Debug)]
pub struct ListedCluster {
    pub summary: BackupCluster,
    /// Empty for this member's own.
    pub backups: Vec<ExistingBackup>,
}

/// The last known status.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct BackupStatus {
    /// The complete backups, the oldest first.
    pub backups: Vec<ExistingBackup>,
    /// The newest verified one, unless its chain was replaced and has not been read for a day.
    pub last_verified: Option<ExistingBackup>,
    /// False until the first listing since the start. Until then `backups` is empty, whatever the target has.
    pub has_listed: bool,
    /// The ids of those that are encrypted.
    pub encrypted: Arc<BTreeSet<String>>,
    /// The pieces after the newest one, as of the last listing.
    pub tail: Option<BackupTail>,
    /// The end of those pieces, or else of the newest backup.
    reach: ListedReach,
    /// Why a due backup is missing.
    pub problem: Option<String>,
    /// A message about backups that the target has lost.
    pub loss: Option<String>,
    /// The cluster's own earlier backups, if it was founded anew beside them.
    pub earlier_history: Option<OwnBackups>,
    /// The backups that the present schedule would delete, and that an earlier one has kept.
    pub held: u32,
    /// True if this member writes plaintext to a target that has encrypted backups.
    pub lacks_recipients: bool,
    /// Why this member's recipients may not open the newest chain.
    pub keys_trouble: Option<&'static str>,
    /// The listed backups that a member has found corrupt.
    pub corrupt: Vec<String>,
    /// Why the target has not deleted expired backups at this member's last attempt.
    pub delete_refusal: Option<String>,
    /// A former target that lacks the marker which names the present one, and the reason.
    pub unmarked_target: Option<String>,
    /// Why this member could not check the newest chain.
    pub check_failure: Option<String>,
    /// Whether the target has refused to hand out that chain for a long time.
    pub is_unreadable: bool,
    /// The Unix time at which a member last read that chain, and found it intact.
    pub read_ms: Option<u64>,
    /// The id of the target's replicated catalog, which is the same on members that share the target.
    pub catalog: Option<u64>,
    /// The writes that only the backups have, since this member was forced or rolled back.
    pub later_writes: Option<LaterWrites>,
    /// The value of `--restore-cluster` for this cluster, if another has written to the target at the same time.
    pub shared_as: Option<u64>,
    /// This cluster, and then its ancestors.
    pub lineage: Arc<[ListedCluster]>,
    pub(crate) other_side_grown_at_ms: Option<u64>,
    /// Whether the last step has failed.
    pub(crate) has_failed: bool,
    /// When the backup thread began its current step. The thread may hang on a disk, so other threads must detect that.
    step_began_ms: Option<u64>,
}

impl BackupStatus {
    fn problem(&self, now_ms: u64) -> Option<String> {
        let step_ms = self.step_began_ms.map_or(0, |began_ms| now_ms.saturating_sub(began_ms));
        if step_ms < STEP_MS_MAX {
            return self.problem.clone();
        }
        Some(format!("a backup or its verification has been running for {} hours", step_ms / 3_600_000))
    }
}

impl BackupHandle {
    /// `started` is the start of monotonic time in this process.
    pub fn new(started: Instant) -> Self {
        Self::with_clock(Arc::new(SystemClock(started)))
    }

    pub(crate) fn with_clock(clock: Arc<dyn Clock>) -> Self {
        let (requests, request_rx) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (lists, list_rx) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (status, health, tail) = (Arc::default(), Arc::default(), TailHandle::new(Arc::clone(&clock)));
        Self { requests, request_rx, lists, list_rx, status, health, tail, work: Arc::default(), clock }
    }

    /// Requests a fresh listing of the target. Drops `on_listed` if the backup thread is busy.
    pub fn refresh(&self, on_listed: ListCallback) {
        let began_ms = self.status.lock().step_began_ms;
        if began_ms.is_none_or(|began_ms| self.clock.now_ms().saturating_sub(began_ms) < BUSY_MS) {
            // If the queue is full, the caller uses the last listing.
            self.lists.try_send(on_listed).ok();
        }
    }

    /// Requests a backup. Returns the request if the queue is full.
    pub fn request(&self, request: BackupRequest) -> Result<(), BackupRequest> {
        self.requests.try_send(request).map_err(TrySendError::into_inner)
    }

    pub fn status(&self) -> BackupStatus {
        let status = self.status.lock();
        BackupStatus { problem: status.problem(self.clock.now_ms()), ..status.clone() }
    }

    /// Whether this member's backups through a target plugin fail.
    pub fn health(&self) -> BackupHealthResponse {
        let loss = self.status.lock().loss.clone().unwrap_or_default();
        BackupHealthResponse { loss, tail: self.tail.progress(), ..self.health.lock().report() }
    }

    /// The progress of this member's backups, for the others.
    pub fn work(&self, member_id: u64) -> BackupWork {
        self.work.report(member_id, self.status.lock().has_failed)
    }

    /// Whether this member waits for its turn, and so needs to [`hear`](Self::hear) of the others.
    pub fn is_waiting(&self) -> bool {
        self.work.is_waiting()
    }

    /// Takes the progress of the other members. `do_all_tell` is false while one may be of an older build.
    pub fn hear(&self, others: &[BackupWork], do_all_tell: bool) {
        self.work.hear(others, do_all_tell, self.clock.now_ms());
    }

    /// The number of complete backups.
    pub fn count(&self) -> usize {
        self.status.lock().backups.len()
    }

    pub(crate) fn held(&self) -> u32 {
        self.status.lock().held
    }

    pub(crate) fn awaits_consent(&self) -> bool {
        let status = self.status.lock();
        status.held > 0 || status.loss.is_some() || status.earlier_history.is_some()
    }

    /// Returns the previous count.
    pub(crate) fn set_held(&self, held: u32) -> u32 {
        metrics::get().backups().held.set(held);
        std::mem::replace(&mut self.status.lock().held, held)
    }

    /// Why a due backup is missing.
    pub(crate) fn problem(&self) -> Option<String> {
        self.status.lock().problem(self.clock.now_ms())
    }

    /// The backup thread calls this with `true` before each step, and with `false` after it.
    pub(crate) fn set_busy(&self, is_busy: bool) {
        self.status.lock().step_began_ms = is_busy.then(|| self.clock.now_ms());
    }

    pub(crate) fn set_backups(&self, backups: &[ExistingBackup], encrypted: BTreeSet<String>) {
        let metrics = metrics::get().backups();
        let verified = backups.iter().filter(|backup| backup.is_verified).max_by_key(|backup| backup.order());
        let last = backups.iter().max_by_key(|backup| backup.order());
        if let Some(last) = last {
            metrics.last.set(last.taken_ms, last.revision, last.bytes);
        }
        match verified {
            Some(verified) => metrics.last_verified.set(verified.taken_ms, verified.revision, verified.bytes),
            // The last one may have been found corrupt.
            None => metrics.last_verified.set(0, 0, 0),
        }
        self.health.lock().listed(last.map_or(0, |backup| backup.taken_ms));
        let (backups, mut status) = (backups.to_vec(), self.status.lock());
        (status.backups, status.encrypted) = (backups, Arc::new(encrypted));
        status.has_listed = true;
    }

    pub(crate) fn set_listed_tail(&self, tail: Option<BackupTail>, reach: ListedReach) {
        let mut status = self.status.lock();
        (status.tail, status.reach) = (tail, reach);
    }

    /// The time since a listing showed new writes of members that this one can't reach, or has dropped.
    pub fn other_side_silent_ms(&self) -> Option<u64> {
        self.status.lock().other_side_grown_at_ms.map(|at_ms| self.clock.now_ms().saturating_sub(at_ms))
    }

    pub fn reach(&self) -> ListedReach {
        self.status.lock().reach
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.status.lock());
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
        self.status.lock().problem = problem;
    }

    pub(crate) fn set_loss(&self, loss: Option<String>) {
        metrics::get().backups().target_lost.set(u8::from(loss.is_some()));
        self.status.lock().loss = loss;
    }

    /// Returns the previous value.
    pub(crate) fn set_earlier_history(&self, backups: Option<OwnBackups>) -> Option<OwnBackups> {
        std::mem::replace(&mut self.status.lock().earlier_history, backups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_step_is_reported() {
        let problem =
            |began_ms, now_ms| BackupStatus { step_began_ms: began_ms, ..BackupStatus::default() }.problem(now_ms);
        assert_eq!((problem(None, u64::MAX), problem(Some(5), STEP_MS_MAX)), (None, None));
        let message = problem(Some(5), STEP_MS_MAX + 5).unwrap();
        assert!(message.ends_with("running for 2 hours"), "{message}");
    }
}
