//! The `backup` thread: its state, its loop, and its cached listing of the target.
//!
//! Each step lists the target if needed, plans, and waits for this member's turn ([`scheduling`]). It then takes a backup
//! ([`taking`]), verifies it ([`verifying`]), and publishes the outcome ([`status`]).
//!
//! Listing many backups is slow. So the target is listed once per backup, and this member's own changes update the cache.
//!
//! Nothing waits for this thread. A failed step is retried with exponential backoff. A member that was killed during an upload
//! removes the partial backup, and starts again.

mod lineage;
mod losses;
mod retention;
mod scheduling;
mod status;
mod taking;
mod verifying;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select};
use kuorum_base::clock::{now_ms, throttle, unix_ms};
use kuorum_base::warn;
use kuorum_config::age::Recipient;
use kuorum_policy::jobs::backup_plan::{Backoff, BackupPlanner, POLL_INTERVAL, ScheduleClocks};
use kuorum_policy::loaded_plugins::LoadedPlugins;
use kuorum_raft::consensus;
use kuorum_state::cluster::{HeaderFields, Members};
use kuorum_state::policy::backup::{
    BackupAge, BuiltinBackupSchedule, ExistingBackup, RetentionClock, newest_full, tip,
};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use self::verifying::ChainDownload;
use super::BackupHandle;
use super::collector::Collector;
use super::increment::MemberHash;
use super::selection::{BackupTargets, ChosenTarget};
use super::state::BackupState;
use super::target::{ListedObject, find};
use super::verification::{WORK_DIR, remove_work_dir};
use super::writer::BackupError;
use crate::encryption::FileKey;

/// Bounds on the listing interval while nothing is due; within them it is the backup interval. Listing takes at most
/// 1/`LIST_TIME_DIVISOR` of the time.
const LIST_INTERVAL_MS_MIN: u64 = 5_000;
const LIST_INTERVAL_MS_MAX: u64 = 60_000;
const LIST_TIME_DIVISOR: u64 = 100;
/// Listings for operators take at most one part in this many of the time.
const OPERATOR_LIST_DIVISOR: u64 = 4;
/// How long a backup waits for a read index, which confirms that this member has all committed entries.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

pub struct BackupParts {
    pub store: CurrentStore,
    pub consensus: consensus::RaftHandle,
    pub members: Members,
    pub header: Arc<HeaderFields>,
    pub targets: BackupTargets,
    /// The age recipients that backups are encrypted to.
    pub recipients: Vec<Recipient>,
    pub schedule: BuiltinBackupSchedule,
    pub plugins: LoadedPlugins,
    pub registry: PluginRegistry,
    pub handle: BackupHandle,
    /// True after `--force-new-cluster`. Backups by the former members may have entries that this member lacks.
    pub force_new_cluster: bool,
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

pub(super) struct BackupRunner {
    deps: BackupParts,
    /// This member's directory for the backup state and temporary files.
    dir: PathBuf,
    collector: Collector,
    state: BackupState,
    planner: BackupPlanner,
    /// The target's listing, sorted by id.
    objects: Vec<ListedObject>,
    /// This member's history, see [`super::origin`].
    history: u64,
    /// The complete backups of that history.
    backups: Vec<ExistingBackup>,
    /// The last backup of the newest chain.
    newest: Option<ExistingBackup>,
    clocks: ScheduleClocks,
    /// When the target was last listed, and when to list it again.
    listed_ms: Option<u64>,
    list_at_ms: u64,
    /// The earliest time of the next listing for an operator.
    operator_list_at_ms: u64,
    /// The earliest time at which a gap or a wrong date may trigger an early full backup.
    new_chain_at_ms: u64,
    /// The earliest time to delete old backups.
    delete_at_ms: u64,
    /// The time since which a backup has been due.
    due_since_ms: Option<u64>,
    /// The earliest time of the next attempt, and the backoff after the next failure.
    retry_at_ms: u64,
    backoff: Backoff,
    /// The earliest time of the next verification.
    verify_at_ms: u64,
    /// A backup that awaits verification, and this member's hash to compare it with.
    unverified: Option<(String, MemberHash)>,
    /// Why the last verification failed, and the number of consecutive failures.
    verify_failure: Option<(String, u32)>,
    /// The last download for a verification.
    last_download: Option<ChainDownload>,
    /// The file keys of the current chain, by backup id. They are never written to disk.
    file_keys: BTreeMap<String, FileKey>,
}

impl BackupRunner {
    pub(super) fn new(deps: BackupParts, dir: PathBuf, collector: Collector) -> Self {
        let mut state = BackupState::read(&dir);
        if deps.force_new_cluster
            && let Err(error) = state.set_forced()
        {
            warn!("--force-new-cluster can't be recorded in the backup state", error = error.to_string());
        }
        let clocks = ScheduleClocks::resume(state.ageing_ms());
        let planner = BackupPlanner {
            schedule: deps.schedule,
            plugins: deps.plugins.clone(),
            registry: deps.registry.clone(),
            member: deps.header.member_id,
            consensus: deps.consensus.clone(),
            store: deps.store.clone(),
            plans: BTreeMap::new(),
        };
        Self {
            deps,
            dir,
            collector,
            state,
            planner,
            objects: Vec::new(),
            history: 0,
            backups: Vec::new(),
            newest: None,
            clocks,
            listed_ms: None,
            list_at_ms: 0,
            operator_list_at_ms: 0,
            new_chain_at_ms: 0,
            delete_at_ms: 0,
            due_since_ms: None,
            retry_at_ms: 0,
            backoff: Backoff::default(),
            verify_at_ms: 0,
            unverified: None,
            verify_failure: None,
            last_download: None,
            file_keys: BTreeMap::new(),
        }
    }

    /// Runs until the stop channel closes.
    pub(super) fn run(mut self) {
        throttle::lower_priority(throttle::NICENESS);
        throttle::enable_sleeping();
        // A killed process leaves a restored store there. The next verification reports it if it can't be removed.
        remove_work_dir(&self.dir.join(WORK_DIR)).ok();
        if self.state.loss().is_some() && self.deps.targets.is_configured() {
            self.publish_loss();
        }
        let (requests, lists) = (self.deps.handle.request_rx.clone(), self.deps.handle.list_rx.clone());
        let stop = self.deps.stop.clone();
        loop {
            select! {
                recv(stop) -> _ => return,
                recv(requests) -> request => if let Ok(request) = request {
                    self.deps.handle.set_busy(true);
                    self.serve(request);
                },
                recv(lists) -> listed => if let Ok(listed) = listed {
                    self.deps.handle.set_busy(true);
                    self.list_for_operator();
                    listed();
                },
                default(POLL_INTERVAL) => {}
            }
            if self.now_ms() >= self.retry_at_ms {
                self.deps.handle.set_busy(true);
                let outcome = self.step();
                self.record_outcome(outcome);
            }
            self.deps.handle.set_busy(false);
        }
    }

    fn now_ms(&self) -> u64 {
        now_ms(self.deps.started)
    }

    fn list(&mut self, chosen: &mut ChosenTarget) -> Result<(), BackupError> {
        let started_ms = self.now_ms();
        let listed = chosen.target.list();
        let took_ms = self.now_ms() - started_ms;
        self.operator_list_at_ms = started_ms + took_ms * OPERATOR_LIST_DIVISOR;
        self.objects = listed.inspect_err(|_| self.check_missing_dir(chosen))?;
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.objects.retain(|object| !self.state.is_invalid(&object.meta.id));
        // This member stopped while writing that backup, or does not know whether the upload completed.
        if let Some(unfinished) = self.state.unfinished().cloned() {
            let found = self.objects.iter().find(|object| object.meta.id == unfinished.id);
            if found.is_some_and(|found| found.is_complete) {
                // Keep it: other backups may build on it.
                let is_full = found.is_some_and(|found| found.meta.base.is_none());
                self.state.finish(unfinished, is_full)?;
            } else {
                if let Err(error) = chosen.target.remove(&unfinished.id) {
                    // Some targets forbid removal. They still get new backups.
                    let (id, error) = (unfinished.id.as_str(), error.to_string());
                    warn!("an interrupted backup can't be removed", id = id, error = error);
                }
                self.objects.retain(|object| object.meta.id != unfinished.id);
                self.state.forget_unfinished()?;
            }
        }
        let all = self.all_backups();
        self.state.record_first_listing(all.last().map(|backup| backup.id.as_str()))?;
        self.history = self.choose_history(&all)?;
        self.select_history(&all);
        self.check_loss(chosen, &all)?;
        let (now_ms, interval_ms) = (self.now_ms(), self.deps.schedule.increment_interval_ms);
        self.listed_ms = Some(now_ms);
        self.list_at_ms =
            now_ms + interval_ms.clamp(LIST_INTERVAL_MS_MIN, LIST_INTERVAL_MS_MAX).max(took_ms * LIST_TIME_DIVISOR);
        self.check_gaps(&mut *chosen.target)?;
        self.release_spool()
    }

    /// Releases spooled entries that no further backup needs. Those since the newest backup's base stay, because a full backup in
    /// progress may begin between the two, see [`BackupRunner::take_full`].
    fn release_spool(&self) -> Result<(), BackupError> {
        let Some(newest) = &self.newest else { return Ok(()) };
        let before = self.last_index(newest.base.as_ref().unwrap_or(&newest.id)).unwrap_or_default();
        Ok(self.collector.spool.lock().release(before, Index::new(newest.index))?)
    }

    /// Recomputes the backups after a change to the cached listing.
    fn refresh_backups(&mut self) {
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.select_history(&self.all_backups());
    }

    /// Selects the backups of this member's history.
    fn select_history(&mut self, all: &[ExistingBackup]) {
        let backups: Vec<ExistingBackup> =
            all.iter().filter(|backup| backup.history == self.history).cloned().collect();
        if backups != self.backups {
            self.planner.expire_plans();
        }
        self.newest = tip(&backups).cloned();
        let clocks = (self.now_ms(), unix_ms());
        self.clocks.track(&backups, clocks, self.listed_ms);
        self.backups = backups;
        self.deps.handle.set_backups(&self.backups);
    }

    /// Whether this member took the newest backup, and so should take the next one.
    fn owns_newest(&self) -> bool {
        matches!((self.state.last_taken(), &self.newest), (Some(taken), Some(newest)) if taken.id == newest.id)
    }

    fn object(&self, id: &str) -> Option<&ListedObject> {
        find(&self.objects, id)
    }

    /// The last Raft index in a backup, whichever member took it.
    fn last_index(&self, id: &str) -> Option<Index> {
        Some(Index::new(self.object(id)?.meta.raft_index))
    }

    fn revision(&self) -> Revision {
        self.deps.store.get().revision()
    }
}
