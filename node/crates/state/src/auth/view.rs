//! Users and roles as everybody sees them, and the one who changes them.
//!
//! Permissions and data must be seen as of the same commit, or a reader could meet new data under old permissions. No lock
//! spans a commit and a read. So the writer marks users and roles as changing before the commit, and shows the new ones after
//! it. A reader takes what is shown, reads, and then asks whether that [still counts](Auth::still_counts).
//!
//! While authentication is off a request costs two looks at one number.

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
    /// [`DISABLED`], [`CHANGING`], or the auth revision of what is shown. The only thing looked at while authentication is off.
    stamp: AtomicU64,
    // A lock, since every shard looks while apply shows another state; held for a copy of the pointer.
    state: RwLock<Arc<State>>,
}

/// A state that was shown, for one request.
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

/// Changes users and roles, entry by entry. There is one, and apply has it.
pub struct Writer {
    shown: Auth,
    state: Arc<State>,
    is_changed: bool,
}

impl Auth {
    /// Whether anybody is asked for a name. Also true while it is being switched off.
    pub fn is_enabled(&self) -> bool {
        self.0.stamp.load(Ordering::Acquire) != DISABLED
    }

    pub fn see(&self) -> Seen {
        Seen { state: Arc::clone(&self.0.state.read()) }
    }

    /// Whether what was seen before a read was in force until its end.
    pub fn still_counts(&self, seen: &Seen) -> bool {
        self.0.stamp.load(Ordering::Acquire) == stamp_of(seen)
    }

    /// Takes up users and roles from a store's rows. Returns false, changing nothing, when one can't be read.
    pub fn recover(&self, rows: Vec<(Bytes, Bytes)>) -> bool {
        let Some(state) = State::from_rows(rows) else { return false };
        self.show(Arc::new(state));
        true
    }

    /// For apply, which goes on from what is shown.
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

    /// Carries out a change for its author, or refuses it as every member does.
    pub fn change(&mut self, change: &Change, author: &Author) -> Result<Changed, Refused> {
        self.state.check_change(change, author)?;
        let changed = Arc::make_mut(&mut self.state).change(change)?;
        self.is_changed |= !changed.rows.is_empty();
        Ok(changed)
    }

    /// To be called before each commit of the store.
    pub(crate) fn begin_commit(&self) {
        // While authentication is off nobody has to hear of changes.
        if self.is_changed && (self.state.is_enabled() || self.shown.is_enabled()) {
            self.shown.0.stamp.store(CHANGING, Ordering::Release);
        }
    }

    /// To be called after each commit of the store.
    pub(crate) fn end_commit(&mut self) {
        if std::mem::take(&mut self.is_changed) {
            self.shown.show(Arc::clone(&self.state));
        }
    }

    /// Goes on with another store's rows. `show` has requests read that store. Returns false when a row can't be read.
    pub fn replace(&mut self, rows: Vec<(Bytes, Bytes)>, show: impl FnOnce()) -> bool {
        let Some(state) = State::from_rows(rows) else { return false };
        (self.state, self.is_changed) = (Arc::new(state), true);
        // Nobody may read the new store with the rights that they had in the old one.
        self.begin_commit();
        show();
        self.end_commit();
        true
    }
}
