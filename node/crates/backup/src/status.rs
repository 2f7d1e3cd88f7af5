//! The backup status that operators see, in `kuorum backup list`, Status and the metrics, and their requests for
//! backups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TrySendError};
use kuorum_base::metrics;
use kuorum_policy::backup_id::BackupKind;
use kuorum_proto::kuorum::v1::{BackupCluster, BackupHealthResponse, BackupTail, BackupWork};
use kuorum_state::policy::backup::ExistingBackup;
use parking_lot::Mutex;

use crate::environment::{Clock, SystemClock};
use crate::gap::BackupGap;
use crate::health::BackupHealth;
use crate::state::LaterWrites;
use crate::survey::OwnBackups;
use crate::tail_handle::{TailHandle, Unusable};
use crate::work::Work;
use crate::writer::BackupError;

/// Requests that may wait for the backup thread.
const REQUESTS_MAX: usize = 8;
/// A step of the backup thread that takes longer than this is reported. A store of 8 GiB takes less.
const STEP_MS_MAX: u64 = 7_200_000;

/// A request for a listing does not wait for a step that has run this long.
const BUSY_MS: u64 = 1_000;

/// A callback that runs once the backup thread has done what it was asked for.
pub(crate) type Callback = Box<dyn FnOnce() + Send>;

/// An operator's request for a backup.
pub struct BackupRequest {
    /// True for a full backup, even where an increment would do.
    pub is_full: bool,
    pub consent: Consent,
    pub done: Box<dyn FnOnce(BackupOutcome) + Send>,
}

/// The backup that an operator's request got, and the number of held backups that the request released.
type BackupOutcome = Result<(TakenBackup, u32), BackupError>;

/// The consent that an operator gives with the `--accept-*` flags of `kuorum backup now`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Consent {
    /// The lost backups are no longer reported.
    pub loss: bool,
    /// The held backups are deleted now.
    pub retention: bool,
    /// This cluster is the one to restore, although the target has backups of an earlier history or of another cluster.
    pub new_history: bool,
}

/// A mass deletion of backups that waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldDeletion {
    pub backups: u32,
    /// The full backups among them.
    pub full_backups: u32,
    /// The Unix time at which the deletion begins.
    pub at_ms: u64,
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
    lists: Sender<Callback>,
    pub(crate) list_rx: Receiver<Callback>,
    histories: Sender<Callback>,
    pub(crate) history_rx: Receiver<Callback>,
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

/// The backups of an earlier cluster with the same flags, which this cluster does not continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EarlierBackups {
    pub end: OwnBackups,
    /// True if the history record goes back to this cluster's beginning. If not, the backups may be its own.
    pub is_proven: bool,
}

/// This member's cluster, or an ancestor of it.
#[derive(PartialEq, Debug)]
pub struct ListedCluster {
    pub summary: BackupCluster,
    /// The backups of an ancestor. Empty for this member's own cluster.
    pub backups: Vec<ExistingBackup>,
}

/// The backup status, as the backup thread last published it.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct BackupStatus {
    /// The complete backups, the oldest first.
    pub backups: Vec<ExistingBackup>,
    /// The newest verified backup. `None` if its chain was replaced and has not been read for a day.
    pub last_verified: Option<ExistingBackup>,
    /// False until the first listing since the start. Until then `backups` is empty, whatever the target has.
    pub has_listed: bool,
    /// The ids of the encrypted objects in the target.
    pub encrypted: Arc<BTreeSet<String>>,
    /// The tail segments after the newest backup, as of the last listing.
    pub tail: Option<BackupTail>,
    /// The end of those segments, or else of the newest backup.
    reach: ListedReach,
    /// The revisions between `backups` that can't be restored.
    pub gaps: Vec<BackupGap>,
    /// Why a due backup is missing.
    pub problem: Option<String>,
    /// A message about backups that the target has lost.
    pub loss: Option<String>,
    /// The cluster's own earlier backups, if it was bootstrapped again beside them.
    pub earlier_history: Option<EarlierBackups>,
    /// The number of backups that the schedule would delete, and that are held.
    pub held: u32,
    /// The part of them that is a mass deletion.
    pub mass_deletion: Option<HeldDeletion>,
    /// True if this member writes plaintext to a target that has encrypted backups.
    pub lacks_recipients: bool,
    /// Why the keys of this member's recipients may not decrypt the newest chain.
    pub keys_trouble: Option<&'static str>,
    /// The listed backups that a member has found corrupt.
    pub corrupt: Vec<String>,
    /// Why the target has not deleted expired backups at this member's last attempt.
    pub delete_refusal: Option<String>,
    /// A former target that still needs the marker which names the present target, and the reason.
    pub unmarked_target: Option<String>,
    /// Why this member could not check the newest chain.
    pub check_failure: Option<String>,
    /// True if downloads of that chain have failed for a long time.
    pub is_unreadable: bool,
    /// The Unix time at which a member last read that chain, and found it intact.
    pub read_ms: Option<u64>,
    /// The id of the target's replicated catalog, which is the same on members that share the target.
    pub catalog: Option<u64>,
    /// The writes that only the backups have, since this member was forced or rolled back.
    pub later_writes: Option<LaterWrites>,
    /// The history ID of this cluster, if another has written to the target at the same time.
    pub shared_as: Option<u64>,
    /// This cluster, and then its ancestors.
    pub lineage: Arc<[ListedCluster]>,
    /// When a listing last showed new writes of members that this member can't reach, or has dropped.
    pub(crate) other_side_grown_at_ms: Option<u64>,
    /// The time since the last listing. `None` before the first.
    pub listing_age_ms: Option<u64>,
    /// The time since this member found the `loss`.
    pub loss_age_ms: Option<u64>,
    /// When the target was last listed, and when the loss was found.
    listed_ms: Option<u64>,
    loss_found_ms: Option<u64>,
    /// True from when the backup directory is found missing until it is listed again. The last listing is kept, so that
    /// nothing is forgotten, but it is not shown.
    is_target_gone: bool,
    /// True if the last step failed.
    pub(crate) has_failed: bool,
    /// When the backup thread began its current step. The thread may hang on a disk, so other threads must detect that.
    step_began_ms: Option<u64>,
}

impl BackupStatus {
    /// Returns why a due backup is missing. A step that hangs is reported in place of any older problem.
    fn problem(&self, now_ms: u64) -> Option<String> {
        let step_ms = self.step_began_ms.map_or(0, |began_ms| now_ms.saturating_sub(began_ms));
        if step_ms < STEP_MS_MAX {
            return self.problem.clone();
        }

        let hours = step_ms / 3_600_000;
        Some(format!("a backup or its verification has been running for {hours} hours"))
    }

    /// Returns the status as operators see it at a monotonic time.
    fn shown(&self, now_ms: u64) -> Self {
        let age_ms = |at_ms: Option<u64>| at_ms.map(|at_ms| now_ms.saturating_sub(at_ms));
        let shown = Self {
            problem: self.problem(now_ms),
            listing_age_ms: age_ms(self.listed_ms),
            loss_age_ms: age_ms(self.loss_found_ms),
            ..self.clone()
        };
        if !self.is_target_gone {
            return shown;
        }
        Self {
            backups: Vec::new(),
            last_verified: None,
            read_ms: None,
            tail: None,
            gaps: Vec::new(),
            corrupt: Vec::new(),
            lineage: Arc::default(),
            ..shown
        }
    }

    /// Sets the gauges of the newest backup and of the newest verified one. They are 0 if there is none.
    fn publish_metrics(&self) {
        let metrics = metrics::get().backups();
        let present = || self.backups.iter().filter(|_| !self.is_target_gone);
        let last = present().max_by_key(|backup| backup.order());
        let last_verified = present().filter(|backup| backup.is_verified).max_by_key(|backup| backup.order());
        for (gauges, backup) in [(&metrics.last, last), (&metrics.last_verified, last_verified)] {
            match backup {
                Some(backup) => gauges.set(backup.taken_ms, backup.revision, backup.bytes),
                None => gauges.set(0, 0, 0),
            }
        }
    }
}

impl BackupHandle {
    /// Makes a handle. `started` is the start of monotonic time in this process.
    pub fn new(started: Instant) -> Self {
        Self::with_clock(Arc::new(SystemClock(started)))
    }

    pub(crate) fn with_clock(clock: Arc<dyn Clock>) -> Self {
        let (requests, request_rx) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (lists, list_rx) = crossbeam_channel::bounded(REQUESTS_MAX);
        let (histories, history_rx) = crossbeam_channel::bounded(1);
        let tail = TailHandle::new(Arc::clone(&clock));
        Self {
            requests,
            request_rx,
            lists,
            list_rx,
            histories,
            history_rx,
            status: Arc::default(),
            health: Arc::default(),
            tail,
            work: Arc::default(),
            clock,
        }
    }

    /// Requests a fresh listing of the target. Drops `on_listed` without a call if the backup thread is busy.
    pub fn refresh(&self, on_listed: Callback) {
        let step_began_ms = self.status.lock().step_began_ms;
        let is_busy = step_began_ms.is_some_and(|began_ms| self.clock.now_ms().saturating_sub(began_ms) >= BUSY_MS);
        if !is_busy {
            // If the queue is full, the caller uses the last listing.
            self.lists.try_send(on_listed).ok();
        }
    }

    /// Has the backup thread bring the cluster's history record up to date now, and waits for that for at most
    /// `timeout`. The thread also does so by itself, once a second.
    pub fn await_history(&self, timeout: Duration) {
        let (recorded, is_recorded) = crossbeam_channel::bounded(1);
        // After the timeout, nobody waits for the answer.
        let on_recorded = Box::new(move || recorded.send(()).unwrap_or(()));
        if self.histories.try_send(on_recorded).is_ok() {
            is_recorded.recv_timeout(timeout).ok();
        }
    }

    /// Requests a backup. Returns the request if the queue is full.
    pub fn request(&self, request: BackupRequest) -> Result<(), BackupRequest> {
        self.requests.try_send(request).map_err(TrySendError::into_inner)
    }

    /// Returns a copy of the status as of now. It has no backups while their directory is gone.
    pub fn status(&self) -> BackupStatus {
        self.status.lock().shown(self.clock.now_ms())
    }

    /// Returns this member's report for the health of a target plugin: its failure, lost backups and the tail's
    /// progress.
    pub fn health(&self) -> BackupHealthResponse {
        let loss = self.status.lock().loss.clone().unwrap_or_default();
        BackupHealthResponse { loss, tail: self.tail.progress(), ..self.health.lock().report() }
    }

    /// Returns the progress of this member's running backups, for the other members.
    pub fn work(&self, member_id: u64) -> BackupWork {
        self.work.report(member_id, self.status.lock().has_failed)
    }

    /// Returns true if this member waits for its turn, and so needs to [`hear`](Self::hear) the others' progress.
    pub fn is_waiting(&self) -> bool {
        self.work.is_waiting()
    }

    /// Records the progress of the other members. `do_all_report` is false while a member may run an older build, which
    /// reports no progress.
    pub fn hear(&self, others: &[BackupWork], do_all_report: bool) {
        self.work.hear(others, do_all_report, self.clock.now_ms());
    }

    /// Returns the number of complete backups.
    pub fn count(&self) -> usize {
        self.status.lock().backups.len()
    }

    /// Returns the number of backups that an operator's consent would release.
    pub(crate) fn held(&self) -> u32 {
        self.status.lock().held
    }

    /// Returns true if the status reports something that an operator's [`Consent`] would end.
    pub(crate) fn awaits_consent(&self) -> bool {
        let status = self.status.lock();
        status.held > 0 || status.loss.is_some() || status.earlier_history.is_some() || status.shared_as.is_some()
    }

    /// Publishes the number of held backups, and the mass deletion among them. Returns the previous values.
    pub(crate) fn set_held(&self, held: u32, mass: Option<HeldDeletion>) -> (u32, Option<HeldDeletion>) {
        metrics::get().backups().held.set(held);
        let mut status = self.status.lock();
        (std::mem::replace(&mut status.held, held), std::mem::replace(&mut status.mass_deletion, mass))
    }

    /// Returns why a due backup is missing. `None` if all is well.
    pub(crate) fn problem(&self) -> Option<String> {
        self.status.lock().problem(self.clock.now_ms())
    }

    /// Records that the backup thread begins a step (`true`) or has ended one (`false`).
    pub(crate) fn set_busy(&self, is_busy: bool) {
        let began_ms = if is_busy { Some(self.clock.now_ms()) } else { None };
        self.status.lock().step_began_ms = began_ms;
    }

    /// Publishes the listed backups in the metrics, the plugin health and the status.
    pub(crate) fn set_backups(&self, backups: &[ExistingBackup], encrypted: BTreeSet<String>) {
        let last = backups.iter().max_by_key(|backup| backup.order());
        self.health.lock().record_listed(last.map_or(0, |backup| backup.taken_ms));

        let backups = backups.to_vec();
        let mut status = self.status.lock();
        status.backups = backups;
        status.encrypted = Arc::new(encrypted);
        status.has_listed = true;
        status.publish_metrics();
    }

    /// Records that all results of a new listing are published.
    pub(crate) fn set_listed(&self) {
        let mut status = self.status.lock();
        status.listed_ms = Some(self.clock.now_ms());
        if std::mem::take(&mut status.is_target_gone) {
            status.publish_metrics();
            self.tail.set_unusable(Unusable::Gone, false);
        }
    }

    /// Stops showing the listed backups until the next listing, because their directory is gone.
    pub(crate) fn set_target_gone(&self) {
        let mut status = self.status.lock();
        status.is_target_gone = true;
        status.publish_metrics();
        self.tail.set_unusable(Unusable::Gone, true);
    }

    pub(crate) fn set_listed_tail(&self, tail: Option<BackupTail>, reach: ListedReach) {
        let mut status = self.status.lock();
        status.tail = tail;
        status.reach = reach;
    }

    /// Returns the time since a listing last showed new writes of members that this member can't reach, or has dropped.
    /// `None` if no listing has shown any.
    pub fn other_side_silent_ms(&self) -> Option<u64> {
        self.status.lock().other_side_grown_at_ms.map(|at_ms| self.clock.now_ms().saturating_sub(at_ms))
    }

    pub fn reach(&self) -> ListedReach {
        let status = self.status.lock();
        // The backups may be intact on a disk that is not mounted, so the target does not count as empty.
        if status.is_target_gone { ListedReach::Unknown } else { status.reach }
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        change(&mut self.status.lock());
    }

    pub(crate) fn set_problem(&self, problem: Option<String>) {
        self.status.lock().problem = problem;
    }

    pub(crate) fn set_loss(&self, loss: Option<String>) {
        metrics::get().backups().target_lost.set(u8::from(loss.is_some()));
        let mut status = self.status.lock();
        if status.loss != loss {
            status.loss_found_ms = loss.is_some().then(|| self.clock.now_ms());
        }
        status.loss = loss;
    }

    /// Publishes the backups of an earlier history, and returns the previous value.
    pub(crate) fn set_earlier_history(&self, backups: Option<EarlierBackups>) -> Option<EarlierBackups> {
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
