//! Takes interim increments: increments during long work on another thread, such as a full backup, a verification or a
//! read-back. They are taken when they are due, or when an operator asks for one.
//!
//! The other thread has only its own handle to the target. All state stays on the backup thread. No old backup is
//! deleted meanwhile.
//!
//! ```text
//!   old chain   ... <-- increment <-- increment <-- increment
//!   new chain               [ full backup is written ] <-- increment, at once: all entries since the full one
//! ```

use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::selection::ChosenTarget;
use crate::state::BackupRef;
use crate::writer::BackupError;
use crate::{BackupRequest, Consent, TakenBackup};

#[derive(Default)]
pub(super) struct Interim {
    /// The spool keeps the entries after this index for the full backup that is being taken.
    pub(super) full_after: Option<Index>,
    /// The last entry of the newest increment that was taken during a full backup.
    pub(super) reached: Option<Index>,
    /// True if a problem was reported when the work began. An increment does not end that report, since every full
    /// backup may still fail.
    follows_problem: bool,
    /// The number of attempts at an interim increment. Each may have changed the cached listing.
    pub(super) attempts: u64,
    /// An operator's request that must wait for the work to end. Later ones stay in their queue.
    pub(super) deferred: Option<BackupRequest>,
}

impl BackupRunner {
    /// Runs long `work` on another thread, and returns its result. Takes the increments that become due meanwhile.
    pub(super) fn beside_increments<T: Send>(&mut self, steps: &Steps, work: impl FnOnce() -> T + Send) -> T {
        let deps = Arc::clone(&self.deps);
        self.interim.follows_problem = deps.handle.problem().is_some();

        // `run_beside` takes an `FnMut`, so the work and its result pass through options.
        let mut work = Some(work);
        let mut outcome = None;
        deps.env.run_beside(
            steps,
            &mut || {
                if let Some(work) = work.take() {
                    outcome = Some(work());
                }
            },
            &mut || self.poll_interim(),
        );
        outcome.expect("the work runs once")
    }

    /// Takes an interim increment if one is due, or if an operator's request needs no more than an increment.
    fn poll_interim(&mut self) {
        if self.interim.deferred.is_none() {
            self.interim.deferred = self.deps.handle.request_rx.try_recv().ok();
        }
        let is_requested =
            self.interim.deferred.as_ref().is_some_and(is_served_by_increment) && self.interim_base().is_some();
        if !is_requested {
            let is_backing_off = self.now_ms() < self.pace.retry_at_ms;
            if is_backing_off || !self.wants_interim_increment() {
                return;
            }
        }

        let Some(mut chosen) = self.deps.env.target().ready() else { return };
        if !self.tailing.is_listed(chosen.settings) {
            // The target has changed. The next regular step turns to the new one.
            return;
        }

        self.interim.attempts += 1;
        let outcome = self.take_interim(&mut chosen, is_requested);
        if outcome.is_err() || !self.interim.follows_problem {
            self.record_outcome(outcome.as_ref().err());
        }
        if self.interim.full_after.is_some() {
            // The increment has recorded a success, but the full backup may still fail.
            self.deps.handle.health.lock().record_attempt();
        }

        let reply = match outcome {
            Ok(Some(taken)) => Ok((taken, 0)),
            // The request stays deferred.
            Ok(None) => return,
            Err(failure) => Err(failure),
        };
        if is_requested && let Some(request) = self.interim.deferred.take() {
            (request.done)(reply);
        }
    }

    /// Returns the newest backup, if an increment can continue it up to the present.
    fn interim_base(&self) -> Option<BackupRef> {
        let base = self.increment_base()?;
        if self.chain_end().is_none() { Some(base) } else { None }
    }

    /// Returns true if there are entries to back up, and the schedule wants this member to take an increment now.
    fn wants_interim_increment(&mut self) -> bool {
        let plan = self.plan();
        let has_entries = self.has_changes() || self.trails_old_chain();
        has_entries && self.situation().wants_interim_increment(&plan.action)
    }

    /// Lists the target, and takes an increment if one is still wanted and possible. Returns the increment only if it
    /// has all writes from before the call.
    fn take_interim(
        &mut self,
        chosen: &mut ChosenTarget,
        is_requested: bool,
    ) -> Result<Option<TakenBackup>, BackupError> {
        let wanted_revision = self.revision();

        // Another member may have taken over.
        self.list(chosen)?;
        if !is_requested && !self.wants_interim_increment() {
            return Ok(None);
        }
        let Some(base) = self.interim_base() else { return Ok(None) };

        self.tailing.forgo_repair();
        self.deps.handle.health.lock().record_attempt();
        let mut taken = self.take_increment(&mut *chosen.target, &base, None)?;
        if self.interim.full_after.is_some() {
            self.interim.reached = self.listing.last_index(&taken.id);
        }
        self.publish_taken(&mut *chosen.target, &taken)?;

        if is_requested {
            taken = self.check_listed(chosen, taken)?;
        }
        if taken.revision < wanted_revision.0 {
            return Ok(None);
        }
        Ok(Some(taken))
    }

    /// Returns true if the newest backup is a full one, and interim increments of the previous chain reach further.
    pub(super) fn trails_old_chain(&self) -> bool {
        let Some(newest) = &self.listing.newest else { return false };
        let Some(old_chain_end) = self.interim.reached else { return false };
        newest.base.is_none() && newest.index < old_chain_end.get()
    }
}

/// Returns true if an increment is all that the request asks for.
fn is_served_by_increment(request: &BackupRequest) -> bool {
    !request.is_full && request.consent == Consent::default()
}
