//! The cached listing of the target.
//!
//! Listing many backups is slow, and costs a request for each page. So a longer listing is repeated less often, and the
//! requests of an hour do not grow with the number of backups. This member's own changes update the cache.

use std::io;

use kuorum_base::warn;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use crate::context::Context;
use crate::history::segments::Segments;
use crate::marker::Markers;
use crate::state::BackupState;
use crate::target::{ListedObject, PAGE_OBJECTS, Target, find};
use crate::writer::BackupError;

/// Bounds on the listing interval for each page; within them it is the backup interval. Listing takes at most
/// 1/`LIST_TIME_DIVISOR` of the time.
const LIST_INTERVAL_MS_MIN: u64 = 5_000;
const LIST_INTERVAL_MS_MAX: u64 = 60_000;
const LIST_TIME_DIVISOR: u64 = 100;
/// Listings for operators take at most one part in this many of the time.
const OPERATOR_LIST_DIVISOR: u64 = 4;
/// The requests of a listing that do not count as pages, such as retries, and those that skip foreign objects.
const EXTRA_REQUESTS_MAX: u32 = 6;
/// A longer listing counts as this long. The target has hung, or the process was suspended.
const TOOK_MS_MAX: u64 = 60_000;

#[derive(Default)]
pub(super) struct Listing {
    /// Sorted by id.
    pub(super) objects: Vec<ListedObject>,
    /// The tail segments among the objects.
    pub(super) segments: Segments,
    pub(super) markers: Markers,
    /// This member's branch, see [`crate::history::origin`].
    pub(super) branch: u64,
    /// The complete backups of that branch.
    pub(super) backups: Vec<ExistingBackup>,
    /// The last backup of the newest chain.
    pub(super) newest: Option<ExistingBackup>,
    /// The history ID by which the branch was chosen. `None` if it was chosen without the cluster's record.
    pub(super) history_id: Option<u64>,
    /// When the target was last listed. `None` before the first listing.
    pub(super) listed_ms: Option<u64>,
    /// When to list the target again.
    pub(super) list_at_ms: u64,
    /// The earliest time of the next listing for an operator.
    pub(super) operator_list_at_ms: u64,
    /// The requests that the last listing took.
    requests: u32,
}

impl Listing {
    /// Lists the target into the cache, and cleans up after this member's interrupted backups. Returns the milliseconds
    /// that the listing took, up to [`TOOK_MS_MAX`].
    pub(super) fn read(
        &mut self,
        target: &mut dyn Target,
        state: &mut BackupState,
        deps: &Context,
    ) -> Result<u64, BackupError> {
        let started_ms = deps.now_ms();
        let listed = target.list();
        let took_ms = (deps.now_ms() - started_ms).min(TOOK_MS_MAX);
        // A failed listing delays the next one for an operator too.
        self.operator_list_at_ms = started_ms + took_ms * OPERATOR_LIST_DIVISOR;

        self.objects = listed?;
        self.requests = target.listing_requests();
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.objects.retain(|object| !state.is_invalid(&object.meta.id));

        // This member stopped while writing these backups, or does not know whether their uploads completed.
        for interrupted in state.interrupted() {
            match self.objects.iter().find(|object| object.meta.id == interrupted.id) {
                // A complete backup stays, because other backups may build on it.
                Some(object) if object.is_complete => state.finish(interrupted, object.meta.base.is_none())?,
                Some(_) | None => self.delete_interrupted(target, state, &interrupted.id)?,
            }
        }

        self.segments = Segments::of(&self.objects);
        Ok(took_ms)
    }

    /// Deletes what an interrupted backup has left in the target, and forgets that backup.
    fn delete_interrupted(&mut self, target: &mut dyn Target, state: &mut BackupState, id: &str) -> io::Result<()> {
        assert!(!state.is_running(id), "backup {id} is still being written, and must not be deleted");
        if let Err(error) = target.remove(id) {
            // Some targets forbid deletion. They still get new backups.
            warn!("an interrupted backup can't be removed", id = id, error = error.to_string());
        }

        self.objects.retain(|object| object.meta.id != id);
        state.forget_unfinished(id)
    }

    /// Records a listing that took `took_ms`, and sets the time of the next. `interval_ms` is the backup interval.
    pub(super) fn schedule_next(&mut self, now_ms: u64, interval_ms: u64, took_ms: u64) {
        self.listed_ms = Some(now_ms);

        let pause_ms = interval_ms.clamp(LIST_INTERVAL_MS_MIN, LIST_INTERVAL_MS_MAX) * self.pages();
        // Listing a slow target may take at most 1% of the time.
        let delay_ms = pause_ms.max(took_ms * LIST_TIME_DIVISOR);
        self.list_at_ms = now_ms + delay_ms;
    }

    /// Returns the cost of the last listing in pages, which is at least 1.
    pub(super) fn pages(&self) -> u64 {
        let pages_of_objects = self.objects.len().div_ceil(PAGE_OBJECTS).max(1) as u64;
        // A server may send many pages that show no object.
        let pages_requested = u64::from(self.requests.saturating_sub(EXTRA_REQUESTS_MAX));
        pages_of_objects.max(pages_requested)
    }

    /// Brings the next listing forward to the shortest interval that its number of pages allows.
    pub(super) fn repeat_soon(&mut self) {
        let soon_ms = self.listed_ms.unwrap_or(0) + LIST_INTERVAL_MS_MIN * self.pages();
        self.list_at_ms = self.list_at_ms.min(soon_ms);
    }

    /// Brings the next listing forward to a minute after the last, however many pages it has.
    pub(super) fn repeat_within_a_minute(&mut self) {
        self.list_at_ms = self.list_at_ms.min(self.listed_ms.unwrap_or(0) + LIST_INTERVAL_MS_MAX);
    }

    /// Returns true if a listing before each backup would cost too many requests, with backups `interval_ms` apart.
    pub(super) fn is_too_long_for(&self, interval_ms: u64) -> bool {
        self.pages() > 1
            && self.listed_ms.is_some_and(|listed_ms| listed_ms.saturating_add(interval_ms) < self.list_at_ms)
    }

    pub(super) fn object(&self, id: &str) -> Option<&ListedObject> {
        find(&self.objects, id)
    }

    /// Returns the last Raft index in a listed backup, whichever member took it.
    pub(super) fn last_index(&self, id: &str) -> Option<Index> {
        Some(Index::new(self.object(id)?.meta.raft_index))
    }
}
