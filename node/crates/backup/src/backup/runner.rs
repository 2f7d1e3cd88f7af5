//! The `backup` thread and its loop. Each of its jobs has its own state, and the runner calls them in turn.
//!
//! Each step lists the target if needed, plans, and waits for this member's turn ([`scheduling`]). It then takes a
//! backup ([`taking`]), verifies it ([`verifying`]), and publishes the outcome ([`status`]). After each listing it
//! looks after the pieces of the tail ([`tailing`]).
//!
//! Nothing waits for this thread. A failed step is retried with exponential backoff. A member that was killed during an
//! upload removes the partial backup, and starts again.

mod branch;
mod cataloging;
mod founding;
mod listing;
mod losses;
mod retention;
mod scheduling;
mod status;
mod tailing;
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
use kuorum_policy::jobs::backup_plan::{BackupPlanner, POLL_INTERVAL, ScheduleClocks};
use kuorum_policy::loaded_plugins::LoadedPlugins;
use kuorum_raft::consensus;
use kuorum_state::cluster::{HeaderFields, Members};
use kuorum_state::policy::backup::{BuiltinBackupSchedule, ExistingBackup, tip};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use self::branch::BranchChoice;
use self::cataloging::TargetRecord;
use self::founding::OwnFounding;
use self::listing::Listing;
use self::scheduling::Pace;
use self::tailing::Tailing;
use self::verifying::Verifier;
use super::BackupHandle;
use super::collector::Collector;
use super::selection::{BackupTargets, ChosenTarget};
use super::state::BackupState;
use super::status::Consent;
use super::survey::Founders;
use super::tail::pieces::Pieces;
use super::verification::{WORK_DIR, remove_work_dir};
use super::writer::BackupError;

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
    /// The value of `--backup-tail-interval`.
    pub tail_interval_ms: Option<u64>,
    pub plugins: LoadedPlugins,
    pub registry: PluginRegistry,
    pub handle: BackupHandle,
    /// True after `--force-new-cluster`. Backups by the former members may have entries that this member lacks.
    pub force_new_cluster: bool,
    /// Whether `--restore-from` is set.
    pub has_restore_flag: bool,
    /// The founders that this member's flags name.
    pub founders: Founders,
    /// The last index of the Raft log when the data directory was opened.
    pub wal_end: Index,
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
    clocks: ScheduleClocks,
    listing: Listing,
    own_founding: OwnFounding,
    record: TargetRecord,
    pace: Pace,
    verifier: Verifier,
    tailing: Tailing,
}

impl BackupRunner {
    pub(super) fn new(deps: BackupParts, dir: PathBuf, collector: Collector, state: BackupState) -> Self {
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
        let (listing, pace, verifier) = (Listing::default(), Pace::default(), Verifier::default());
        let (record, own_founding, tailing) = (TargetRecord::open(&dir), OwnFounding::default(), Tailing::default());
        Self { deps, dir, collector, state, planner, clocks, listing, own_founding, record, pace, verifier, tailing }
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
            // A backup from before the founding would lack `--initial-policies`.
            if self.deps.members.is_founded() && self.now_ms() >= self.pace.retry_at_ms {
                self.deps.handle.set_busy(true);
                let outcome = self.step();
                self.record_outcome(outcome);
            } else if self.listing.listed_ms.is_some() {
                // During a backoff a schedule may ask for a backup, which stays due, or raise a notice.
                self.plan();
            }
            self.deps.handle.set_busy(false);
        }
    }

    fn now_ms(&self) -> u64 {
        now_ms(self.deps.started)
    }

    fn list(&mut self, chosen: &mut ChosenTarget) -> Result<(), BackupError> {
        self.record.begin_listing(&self.deps);
        let claims = self.deps.handle.tail.claims();
        let listed = self.listing.read(&mut *chosen.target, &mut self.state, self.deps.started);
        let took_ms = listed.inspect_err(|_| self.check_missing_dir(chosen))?;
        self.tailing.follow_listing(chosen.settings, claims);
        let all = self.all_backups();
        self.state.record_first_listing(all.last().map(|backup| backup.id.as_str()))?;
        let Self { deps, collector, state, listing, .. } = self;
        self.listing.branch = BranchChoice { deps, collector, state, listing }.choose_branch(&all)?;
        self.select_branch(&all);
        self.find_founding(&mut *chosen.target);
        let had_backups = self.state.newest().is_some();
        self.state.set_target(&chosen.name, chosen.settings)?;
        if had_backups && all.is_empty() && self.state.newest().is_none() {
            warn!(
                "the target's settings have changed, and it has none of the earlier backups",
                target = chosen.name.as_str()
            );
        }
        self.listing.postpone(self.now_ms(), self.deps.schedule.increment_interval_ms, took_ms);
        if self.is_behind_pieces() {
            // They may be of another branch, which only a quorum can tell.
            self.listing.repeat_soon();
        }
        self.update_catalog(Consent::default())?;
        self.publish_tail();
        self.check_gaps(&mut *chosen.target)?;
        self.release_spool()
    }

    /// Releases spooled entries that no further backup needs. Those since the newest backup's base stay, because a full
    /// backup in progress may begin between the two, see [`BackupRunner::take_full`].
    fn release_spool(&self) -> Result<(), BackupError> {
        let Some(newest) = &self.listing.newest else { return Ok(()) };
        let before = self.listing.last_index(newest.base.as_ref().unwrap_or(&newest.id)).unwrap_or_default();
        Ok(self.collector.spool.lock().release(before, Index::new(newest.index))?)
    }

    /// Recomputes the backups after a change to the cached listing.
    fn refresh_backups(&mut self) {
        self.listing.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.listing.pieces = Pieces::of(&self.listing.objects);
        self.select_branch(&self.all_backups());
    }

    /// Selects the backups of this member's branch.
    fn select_branch(&mut self, all: &[ExistingBackup]) {
        let backups: Vec<ExistingBackup> =
            all.iter().filter(|backup| backup.branch == self.listing.branch).cloned().collect();
        if backups != self.listing.backups {
            self.planner.expire_plans();
        }
        self.listing.newest = tip(&backups).cloned();
        self.clocks.track(&backups, self.now_ms(), unix_ms(), self.listing.listed_ms);
        self.listing.backups = backups;
        let encrypted = self.listing.objects.iter().filter(|object| object.is_encrypted());
        self.deps.handle.set_backups(&self.listing.backups, encrypted.map(|object| object.meta.id.clone()).collect());
        self.deps.handle.set_lacks_recipients(self.lacks_recipients());
    }

    fn lacks_recipients(&self) -> bool {
        self.deps.recipients.is_empty() && self.listing.objects.iter().any(|object| object.is_encrypted())
    }

    /// Whether this member took the newest backup, and so should take the next one.
    fn owns_newest(&self) -> bool {
        matches!((self.state.last_taken(), &self.listing.newest), (Some(taken), Some(newest)) if taken.id == newest.id)
    }

    fn revision(&self) -> Revision {
        self.deps.store.get().revision()
    }
}
