//! Takes increments while a full backup, a verification or a read-back runs on another thread: those that are due, and
//! those that an operator asks for.
//!
//! That thread has only its own handle to the target. All state stays here. Nothing is deleted meanwhile.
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
    /// Whether a problem was known when the work began. An increment does not end it: each full backup may fail.
    follows_problem: bool,
    /// Counts the attempts. Each may have changed the cached listing.
    pub(super) attempts: u64,
    /// An operator's request that must wait for the work to end. Later ones stay in their queue.
    pub(super) deferred: Option<BackupRequest>,
}

impl BackupRunner {
    /// Runs long work, and takes the increments that become due until it ends.
    pub(super) fn beside_increments<T: Send>(&mut self, steps: &Steps, work: impl FnOnce() -> T + Send) -> T {
        let (deps, mut work, mut outcome) = (Arc::clone(&self.deps), Some(work), None);
        self.interim.follows_problem = deps.handle.problem().is_some();
        deps.env.run_beside(steps, &mut || outcome = work.take().map(|work| work()), &mut || self.poll_interim());
        outcome.expect("the work runs once")
    }

    fn poll_interim(&mut self) {
        if self.interim.deferred.is_none() {
            self.interim.deferred = self.deps.handle.request_rx.try_recv().ok();
        }
        let is_plain = |request: &BackupRequest| !request.is_full && request.consent == Consent::default();
        let is_asked = self.interim.deferred.as_ref().is_some_and(is_plain) && self.continued().is_some();
        if !is_asked && (self.now_ms() < self.pace.retry_at_ms || !self.wants_interim_increment()) {
            return;
        }
        // The next step turns to a new target.
        let chosen = self.deps.env.target().ready().filter(|chosen| self.tailing.is_listed(chosen.settings));
        let Some(mut chosen) = chosen else { return };
        self.interim.attempts += 1;
        let outcome = self.take_interim(&mut chosen, is_asked);
        if outcome.is_err() || !self.interim.follows_problem {
            self.record_outcome(outcome.clone().map(drop));
        }
        if self.interim.full_after.is_some() {
            self.deps.handle.health.lock().attempted();
        }
        if let Some(outcome) = outcome.transpose()
            && let Some(request) = self.interim.deferred.take_if(|_| is_asked)
        {
            (request.done)(outcome.map(|taken| (taken, 0)).map_err(|failure| failure.to_string()));
        }
    }

    /// The newest backup, if an increment can continue it up to the present.
    fn continued(&self) -> Option<BackupRef> {
        self.base().filter(|_| self.chain_end().is_none())
    }

    fn wants_interim_increment(&mut self) -> bool {
        let plan = self.plan();
        (self.has_changes() || self.trails_old_chain()) && self.situation().wants_interim_increment(&plan.action)
    }

    /// Returns the increment, if there is one with all writes from before the call.
    fn take_interim(&mut self, chosen: &mut ChosenTarget, is_asked: bool) -> Result<Option<TakenBackup>, BackupError> {
        let wanted = self.revision();
        // Another member may have taken over.
        self.list(chosen)?;
        let is_wanted = is_asked || self.wants_interim_increment();
        let Some(base) = self.continued().filter(|_| is_wanted) else { return Ok(None) };
        self.tailing.forgo_repair();
        self.deps.handle.health.lock().attempted();
        let taken = self.take_increment(&mut *chosen.target, &base, None)?;
        if self.interim.full_after.is_some() {
            self.interim.reached = self.listing.last_index(&taken.id);
        }
        self.publish_taken(&mut *chosen.target, &taken)?;
        let taken = if is_asked { self.check_listed(chosen, taken)? } else { taken };
        Ok(Some(taken).filter(|taken| taken.revision >= wanted.0))
    }

    pub(super) fn trails_old_chain(&self) -> bool {
        let newest = self.listing.newest.as_ref().filter(|newest| newest.base.is_none());
        newest.zip(self.interim.reached).is_some_and(|(full, reached)| full.index < reached.get())
    }
}
