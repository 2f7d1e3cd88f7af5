//! The `backup` thread and its loop. Each of its jobs has its own state, and the runner calls them in turn.
//!
//! Each step lists the target if needed, removes what is replaced ([`retention`]), and waits for this member's turn
//! ([`scheduling`]). It then takes a backup ([`taking`]), checks the chain ([`verifying`]), and publishes the outcome
//! ([`status`]). After each listing it reports to the tail where the backups end ([`tailing`]). Increments go on during
//! its long jobs ([`interim`]). A target that was replaced gets a marker ([`leaving`]). The thread also keeps the
//! cluster's history ID ([`identity`]).
//!
//! Nothing waits for this thread. A failed step is retried with exponential backoff. A member that was killed during an
//! upload removes the partial backup, and starts again.

mod bootstrap;
mod branch;
mod cataloging;
mod findings;
mod holding;
mod identity;
mod interim;
mod keys;
mod leaving;
mod listing;
mod losses;
mod other_side;
mod rereading;
mod retention;
mod schedule;
mod scheduling;
mod status;
mod tailing;
mod taking;
mod verifying;

use std::sync::Arc;

use crossbeam_channel::{Receiver, select};
use kuorum_base::copy::pace;
use kuorum_base::warn;
use kuorum_policy::jobs::backup_plan::{BackupPlanner, POLL_INTERVAL, ScheduleClocks};
use kuorum_state::policy::backup::{ExistingBackup, tip};
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use self::bootstrap::OwnBootstrap;
use self::cataloging::TargetRecord;
use self::findings::Corruption;
use self::holding::Holding;
use self::interim::Interim;
use self::keys::ChainKeys;
use self::leaving::Leaving;
use self::listing::Listing;
use self::other_side::OtherSide;
use self::retention::Retention;
use self::schedule::Schedule;
use self::scheduling::NextRunTimes;
use self::tailing::Tailing;
use self::verifying::Verifier;
use crate::BackupRequest;
use crate::context::Context;
use crate::gap::GapWatch;
use crate::history::Branches;
use crate::history::segments::Segments;
use crate::local_files::LocalPath;
use crate::marker::Markers;
use crate::selection::{ChosenTarget, TargetChoice};
use crate::state::BackupState;
use crate::status::Consent;
use crate::writer::BackupError;

/// The state of the `backup` thread.
pub(crate) struct BackupRunner {
    deps: Arc<Context>,
    state: BackupState,
    schedule: Schedule,
    clocks: ScheduleClocks,
    listing: Listing,
    own_bootstrap: OwnBootstrap,
    other_side: OtherSide,
    record: TargetRecord,
    pace: NextRunTimes,
    verifier: Verifier,
    corruption: Corruption,
    tailing: Tailing,
    gap_watch: GapWatch,
    keys: ChainKeys,
    retention: Retention,
    holding: Holding,
    interim: Interim,
    leaving: Leaving,
}

impl BackupRunner {
    /// Makes the runner. `dir` is this member's directory for the backup state.
    pub(crate) fn new(deps: Arc<Context>, dir: &LocalPath, state: BackupState, planner: Option<BackupPlanner>) -> Self {
        let runner = Self {
            schedule: Schedule { of_flags: deps.settings.schedule, planner },
            clocks: ScheduleClocks::resume(state.ageing_ms()),
            listing: Listing::default(),
            own_bootstrap: OwnBootstrap::default(),
            other_side: OtherSide::default(),
            record: TargetRecord::open(dir),
            pace: NextRunTimes::default(),
            verifier: Verifier::default(),
            corruption: Corruption::default(),
            tailing: Tailing::default(),
            gap_watch: GapWatch::default(),
            keys: ChainKeys::new(&deps.settings.recipients),
            retention: Retention::default(),
            holding: Holding::open(dir, deps.unix_ms()),
            interim: Interim::default(),
            leaving: Leaving::default(),
            deps,
            state,
        };

        // A loss that was known before the restart is reported at once, unless backups are off now.
        if runner.state.loss().is_some() && !matches!(runner.deps.env.target(), TargetChoice::None) {
            runner.publish_loss();
        }
        runner
    }

    /// Serves operators' requests and takes regular steps, until the stop channel closes.
    pub(crate) fn run(mut self, stop: &Receiver<()>) {
        let backup_requests = self.deps.handle.request_rx.clone();
        let list_requests = self.deps.handle.list_rx.clone();
        let history_requests = self.deps.handle.history_rx.clone();
        loop {
            while let Some(request) = self.interim.deferred.take() {
                self.serve_paced(request);
            }
            self.deps.handle.set_busy(false);

            select! {
                recv(stop) -> _ => return,
                recv(backup_requests) -> request => if let Ok(request) = request {
                    self.serve_paced(request);
                },
                recv(list_requests) -> on_listed => if let Ok(on_listed) = on_listed {
                    self.deps.handle.set_busy(true);
                    self.list_for_operator();
                    on_listed();
                },
                recv(history_requests) -> on_recorded => if let Ok(on_recorded) = on_recorded {
                    self.record_history();
                    on_recorded();
                },
                default(POLL_INTERVAL) => {}
            }

            pace::run(None, || self.poll());
        }
    }

    /// Serves an operator's request for a backup, at the pace of background work.
    fn serve_paced(&mut self, request: BackupRequest) {
        self.deps.handle.set_busy(true);
        pace::run(None, || self.serve(request));
    }

    /// Takes a step, unless a backoff is running.
    pub(crate) fn poll(&mut self) {
        self.record_history();

        // A backup from before the end of the bootstrap would not have the `--initial-policies`.
        if self.deps.env.is_bootstrapped() && self.now_ms() >= self.pace.retry_at_ms {
            self.deps.handle.set_busy(true);
            let outcome = self.step();
            self.record_outcome(outcome.as_ref().err());
        } else if self.listing.listed_ms.is_some() {
            // During a backoff a schedule may ask for a backup, which stays due, or raise a notice.
            self.plan();
        }
        self.deps.handle.set_busy(false);
    }

    fn now_ms(&self) -> u64 {
        self.deps.now_ms()
    }

    /// Lists the target, and updates all that depends on the listing: this member's branch, the catalog, the status,
    /// the tail and the spool. It may also write markers, and increments that fill gaps.
    fn list(&mut self, chosen: &mut ChosenTarget) -> Result<(), BackupError> {
        // Other members change the catalog and the tail meanwhile. The listing is compared with their earlier state.
        self.record.begin_listing(&self.deps);
        let claims = self.deps.handle.tail.claims();
        let took_ms = match self.listing.read(&mut *chosen.target, &mut self.state, &self.deps) {
            Ok(took_ms) => took_ms,
            Err(error) => {
                self.report_missing_dir(chosen);
                return Err(error);
            }
        };
        self.tailing.follow_listing(chosen.settings, claims);

        let all = self.all_backups();
        self.state.record_first_listing(all.last().map(|backup| backup.id.as_str()))?;
        self.listing.branch = self.choose_branch(&all)?;
        self.select_branch(&all);

        let branches = Branches::of(&self.listing.objects, None);
        self.find_parent(&branches);
        self.find_bootstrap(&mut *chosen.target, &branches);
        if self.has_returned_to_target(&branches) {
            self.own_bootstrap.is_overshadowed = true;
        }
        self.compare_other_side(&branches, &all)?;
        self.compare_with_parent()?;

        let had_backups = self.state.newest().is_some();
        self.state.set_target(&chosen.name, chosen.settings)?;
        let is_new_target = had_backups && self.state.newest().is_none();
        if is_new_target && all.is_empty() {
            warn!(
                "the target's settings have changed, and it has none of the earlier backups",
                target = chosen.name.as_str()
            );
        }

        self.listing.schedule_next(self.now_ms(), self.deps.settings.schedule.increment_interval_ms, took_ms);
        if self.is_behind_segments() {
            // The segments may belong to another branch. Only a later listing with a quorum can show that.
            self.listing.repeat_soon();
        }

        self.retention.follow_listing();
        self.record_matching_recipients()?;
        self.update_catalog(Consent::default())?;
        self.publish_tail();
        self.deps.handle.set_listed();
        self.follow_target(chosen)?;
        self.check_gaps(&mut *chosen.target)?;
        self.share_findings(&mut *chosen.target);
        self.release_spool()
    }

    /// Releases the spooled entries that no further backup needs.
    fn release_spool(&self) -> Result<(), BackupError> {
        let Some(newest) = &self.listing.newest else { return Ok(()) };

        // The entries since the newest backup's base stay, because a running full backup may begin between the two.
        let base_id = newest.base.as_ref().unwrap_or(&newest.id);
        let mut keep_after = self.listing.last_index(base_id).unwrap_or_default();
        if let Some(full_after) = self.interim.full_after {
            keep_after = keep_after.min(full_after);
        }

        Ok(self.deps.spool.lock().release(keep_after, Index::new(newest.index))?)
    }

    /// Recomputes the backups after a change to the cached listing.
    fn refresh_backups(&mut self) {
        self.listing.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.listing.segments = Segments::of(&self.listing.objects);
        self.select_branch(&self.all_backups());
    }

    /// Caches the backups out of `all` that come from this member's Raft log, and publishes what follows from them.
    fn select_branch(&mut self, all: &[ExistingBackup]) {
        let mut backups: Vec<ExistingBackup> =
            all.iter().filter(|backup| backup.branch == self.listing.branch).cloned().collect();
        self.listing.markers = Markers::of(&self.listing.objects);
        // This member may know of corruption that the listing does not show, if the target refused the marker.
        crate::history::listing::revoke_verification(&mut backups, |id| self.is_corrupt(id));

        if backups != self.listing.backups {
            self.schedule.expire_plans();
        }
        self.listing.newest = tip(&backups).cloned();
        self.clocks.track(&backups, self.now_ms(), self.deps.unix_ms(), self.listing.listed_ms);
        self.listing.backups = backups;

        let encrypted = self.listing.objects.iter().filter(|object| object.is_encrypted());
        let encrypted_ids = encrypted.map(|object| object.meta.id.clone()).collect();
        self.deps.handle.set_backups(&self.listing.backups, encrypted_ids);
        self.compare_keys();
        self.publish_corrupt();
        self.publish_gaps();
        self.follow_chain();
    }

    /// Returns true if this member took the newest backup, and so should take the next one.
    fn owns_newest(&self) -> bool {
        matches!((self.state.last_taken(), &self.listing.newest), (Some(taken), Some(newest)) if taken.id == newest.id)
    }

    fn revision(&self) -> Revision {
        self.deps.env.revision()
    }
}
