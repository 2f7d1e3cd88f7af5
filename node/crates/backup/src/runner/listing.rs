//! The cached listing of the target.
//!
//! Listing many backups is slow, and costs a request for each page. So a longer listing is repeated less often, and the
//! requests of an hour do not grow with the number of backups. This member's own changes update the cache.

use kuorum_base::warn;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_wal::Index;

use crate::context::Context;
use crate::marker::Markers;
use crate::state::BackupState;
use crate::tail::segments::Segments;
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
    /// The pieces among them.
    pub(super) segments: Segments,
    pub(super) markers: Markers,
    /// This member's branch, see [`crate::history::origin`].
    pub(super) branch: u64,
    /// The complete backups of that branch.
    pub(super) backups: Vec<ExistingBackup>,
    /// The last backup of the newest chain.
    pub(super) newest: Option<ExistingBackup>,
    /// When the target was last listed, and when to list it again.
    pub(super) listed_ms: Option<u64>,
    pub(super) list_at_ms: u64,
    /// The earliest time of the next listing for an operator.
    pub(super) operator_list_at_ms: u64,
    /// The requests that the last listing took.
    requests: u32,
}

impl Listing {
    /// Reads the objects, and settles this member's interrupted backup. Returns the milliseconds that the target took,
    /// up to [`TOOK_MS_MAX`].
    pub(super) fn read(
        &mut self,
        target: &mut dyn Target,
        state: &mut BackupState,
        deps: &Context,
    ) -> Result<u64, BackupError> {
        let started_ms = deps.now_ms();
        let listed = target.list();
        let took_ms = (deps.now_ms() - started_ms).min(TOOK_MS_MAX);
        self.operator_list_at_ms = started_ms + took_ms * OPERATOR_LIST_DIVISOR;
        self.objects = listed?;
        self.requests = target.listing_requests();
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.objects.retain(|object| !state.is_invalid(&object.meta.id));
        // This member stopped while writing that backup, or does not know whether the upload completed.
        for unfinished in state.interrupted() {
            let found = self.objects.iter().find(|object| object.meta.id == unfinished.id);
            if found.is_some_and(|found| found.is_complete) {
                // Keep it: other backups may build on it.
                let is_full = found.is_some_and(|found| found.meta.base.is_none());
                state.finish(unfinished, is_full)?;
            } else {
                if let Err(error) = target.remove(&unfinished.id) {
                    // Some targets forbid removal. They still get new backups.
                    let (id, error) = (unfinished.id.as_str(), error.to_string());
                    warn!("an interrupted backup can't be removed", id = id, error = error);
                }
                self.objects.retain(|object| object.meta.id != unfinished.id);
                state.forget_unfinished(&unfinished.id)?;
            }
        }
        self.segments = Segments::of(&self.objects);
        Ok(took_ms)
    }

    /// Sets the time of the next listing, after one that took `took_ms`.
    pub(super) fn postpone(&mut self, now_ms: u64, interval_ms: u64, took_ms: u64) {
        let pause_ms = interval_ms.clamp(LIST_INTERVAL_MS_MIN, LIST_INTERVAL_MS_MAX) * self.pages();
        (self.listed_ms, self.list_at_ms) = (Some(now_ms), now_ms + pause_ms.max(took_ms * LIST_TIME_DIVISOR));
    }

    pub(super) fn pages(&self) -> u64 {
        let of_objects = self.objects.len().div_ceil(PAGE_OBJECTS).max(1) as u64;
        of_objects.max(self.requests.saturating_sub(EXTRA_REQUESTS_MAX).into())
    }

    /// Brings the next listing forward.
    pub(super) fn repeat_soon(&mut self) {
        self.list_at_ms = self.list_at_ms.min(self.listed_ms.unwrap_or(0) + LIST_INTERVAL_MS_MIN * self.pages());
    }

    /// The same, however long the listing is.
    pub(super) fn repeat_within_a_minute(&mut self) {
        self.list_at_ms = self.list_at_ms.min(self.listed_ms.unwrap_or(0) + LIST_INTERVAL_MS_MAX);
    }

    /// Whether a listing before each backup would exceed the rate of requests, if backups are this far apart.
    pub(super) fn is_too_long_for(&self, interval_ms: u64) -> bool {
        self.pages() > 1
            && self.listed_ms.is_some_and(|listed_ms| listed_ms.saturating_add(interval_ms) < self.list_at_ms)
    }

    pub(super) fn object(&self, id: &str) -> Option<&ListedObject> {
        find(&self.objects, id)
    }

    /// The last Raft index in a backup, whichever member took it.
    pub(super) fn last_index(&self, id: &str) -> Option<Index> {
        Some(Index::new(self.object(id)?.meta.raft_index))
    }
}
