//! The published RBAC state, and its single writer.
//!
//! Permissions and data must be read as of the same commit, or a reader could see new data under old permissions. No lock spans
//! a commit and a read. So, as with a seqlock, the writer marks the state as changing before the commit and publishes the new
//! state after it. A reader takes the published state, reads, and then checks that it is [still valid](Auth::still_counts).
//!
//! While authentication is off, a request costs two atomic loads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::change::{Change, Changed};
use super::{Author, Refused, State};

/// The state is changing. No auth revision comes near this number.
const CHANGING: u64 = u64::MAX;
/// Authentication is off.
const DISABLED: u64 = 0;

/// Users and roles as of the last commit. Cheap to clone.
#[derive(Clone, Default)]
pub struct Auth(Arc<Shown>);

#[derive(Default)]
struct Shown {
    /// [`DISABLED`], [`CHANGING`], or the published auth revision. The only field that is read while authentication is off.
    stamp: AtomicU64,
    // A lock, because I/O workers read while apply publishes. It is held for one pointer copy.
    state: RwLock<Arc<State>>,
}

/// A published state, held for one request.
#[derive(Clone, Debug)]
pub struct Seen {
    state: Arc<State>,
}

impl std::ops::Deref for Seen {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// Changes users and roles, entry by entry. Apply owns the only writer.
pub struct Writer {
    shown: Auth,
    state: Arc<State>,
    is_changed: bool,
}

impl Auth {
    /// Whether authentication is enabled. Also true while it is being disabled.
    pub fn is_enabled(&self) -> bool {
        self.0.stamp.load(Ordering::Acquire) != DISABLED
    }

    pub fn see(&self) -> Seen {
        Seen { state: Arc::clone(&self.0.state.read()) }
    }

    /// Whether a state that was taken before a read is still the published one after it.
    pub fn still_counts(&self, seen: &Seen) -> bool {
        self.0.stamp.load(Ordering::Acquire) == stamp_of(seen)
    }

    /// Loads users and roles from a store's records. Returns false and changes nothing if one is corrupt.
    pub fn recover(&self, rows: Vec<(Bytes, Bytes)>) -> bool {
        let Some(state) = State::from_rows(rows) else { return false };
        self.show(Arc::new(state));
        true
    }

    /// Makes apply's writer, starting from the published state.
    pub fn writer(&self) -> Writer {
        Writer { shown: self.clone(), state: self.see().state, is_changed: false }
    }

    fn show(&self, state: Arc<State>) {
        let stamp = stamp_of(&state);
        *self.0.state.write() = state;
        self.0.stamp.store(stamp, Ordering::Release);
    }
}

fn stamp_of(state: &State) -> u64 {
    if state.is_enabled() { state.revision() } else { DISABLED }
}

impl Writer {
    /// Users and roles as of the last entry.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Authorizes a change and applies or refuses it, deterministically.
    pub fn change(&mut self, change: &Change, author: &Author) -> Result<Changed, Refused> {
        self.state.check_change(change, author)?;
        let changed = Arc::make_mut(&mut self.state).change(change)?;
        self.is_changed |= !changed.rows.is_empty();
        Ok(changed)
    }

    /// Call before each commit of the store.
    pub(crate) fn begin_commit(&self) {
        // While authentication is off, changes do not affect readers.
        if self.is_changed && (self.state.is_enabled() || self.shown.is_enabled()) {
            self.shown.0.stamp.store(CHANGING, Ordering::Release);
        }
    }

    /// Call after each commit of the store.
    pub(crate) fn end_commit(&mut self) {
        if std::mem::take(&mut self.is_changed) {
            self.shown.show(Arc::clone(&self.state));
        }
    }

    /// Loads another store's records. `show` switches readers to that store. Returns false if a record is corrupt.
    pub fn replace(&mut self, rows: Vec<(Bytes, Bytes)>, show: impl FnOnce()) -> bool {
        let Some(state) = State::from_rows(rows) else { return false };
        (self.state, self.is_changed) = (Arc::new(state), true);
        // No request may read the new store with permissions from the old one.
        self.begin_commit();
        show();
        self.end_commit();
        true
    }
}
