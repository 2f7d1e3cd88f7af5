//! The published RBAC state, and its single writer.
//!
//! Permissions and data must be read as of the same commit, or a reader could see new data under old permissions. No
//! lock spans a commit and a read. So, as with a seqlock, the writer marks the state as changing before the commit and
//! publishes the new state after it. A reader takes the published state, reads, and then checks that it is
//! [still current](Auth::is_current).
//!
//! While authentication is off, a request costs two atomic loads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::change::{AuthChange, AuthOutcome};
use super::{AuthError, AuthState, Author};

/// The state is changing. No auth revision comes near this number.
const CHANGING: u64 = u64::MAX;
/// Authentication is off.
const DISABLED: u64 = 0;

/// Users and roles as of the last commit. Cheap to clone.
#[derive(Clone, Default)]
pub struct Auth(Arc<PublishedAuth>);

#[derive(Default)]
struct PublishedAuth {
    /// [`DISABLED`], [`CHANGING`], or the published auth revision. The only field that is read while authentication is
    /// off.
    stamp: AtomicU64,
    // A lock, because I/O workers read while apply publishes. It is held for one pointer copy.
    state: RwLock<Arc<AuthState>>,
}

/// A published state, held for one request.
pub type AuthView = Arc<AuthState>;

/// Changes users and roles, entry by entry. Apply owns the only writer.
pub struct AuthWriter {
    published: Auth,
    state: Arc<AuthState>,
    is_changed: bool,
}

impl Auth {
    /// Whether authentication is enabled. Also true while it is being enabled or disabled, when [`Self::view`] still
    /// returns the state before that change.
    pub fn is_enabled(&self) -> bool {
        self.0.stamp.load(Ordering::Acquire) != DISABLED
    }

    pub fn view(&self) -> AuthView {
        Arc::clone(&self.0.state.read())
    }

    /// Whether a state that was taken before a read is still the published one after it.
    pub fn is_current(&self, view: &AuthView) -> bool {
        self.0.stamp.load(Ordering::Acquire) == stamp_of(view)
    }

    /// Loads users and roles from a store's records. Returns false and changes nothing if one is corrupt.
    pub(crate) fn recover(&self, records: Vec<(Bytes, Bytes)>) -> bool {
        let Some(state) = AuthState::from_records(records) else { return false };
        self.publish(Arc::new(state));
        true
    }

    /// Makes apply's writer, starting from the published state.
    pub(crate) fn writer(&self) -> AuthWriter {
        AuthWriter { published: self.clone(), state: self.view(), is_changed: false }
    }

    fn publish(&self, state: Arc<AuthState>) {
        let stamp = stamp_of(&state);
        *self.0.state.write() = state;
        self.0.stamp.store(stamp, Ordering::Release);
    }
}

fn stamp_of(state: &AuthState) -> u64 {
    if state.is_enabled() { state.revision() } else { DISABLED }
}

impl AuthWriter {
    /// Users and roles as of the last entry.
    pub(crate) fn state(&self) -> &AuthState {
        &self.state
    }

    /// Authorizes a change and applies or refuses it, deterministically.
    pub(crate) fn change(&mut self, change: &AuthChange, author: &Author) -> Result<AuthOutcome, AuthError> {
        self.state.check_change(change, author)?;
        let changed = Arc::make_mut(&mut self.state).change(change)?;
        self.is_changed |= !changed.records.is_empty();
        Ok(changed)
    }

    /// Call before each commit of the store.
    pub(crate) fn begin_commit(&self) {
        // While authentication is off, changes do not affect readers.
        if self.is_changed && (self.state.is_enabled() || self.published.is_enabled()) {
            self.published.0.stamp.store(CHANGING, Ordering::Release);
        }
    }

    /// Call after each commit of the store.
    pub(crate) fn end_commit(&mut self) {
        if std::mem::take(&mut self.is_changed) {
            self.published.publish(Arc::clone(&self.state));
        }
    }

    /// Loads another store's records. `switch_readers` switches readers to that store. Returns false if a record is
    /// corrupt.
    pub(crate) fn replace(&mut self, records: Vec<(Bytes, Bytes)>, switch_readers: impl FnOnce()) -> bool {
        let Some(state) = AuthState::from_records(records) else { return false };
        (self.state, self.is_changed) = (Arc::new(state), true);
        // No request may read the new store with permissions from the old one.
        self.begin_commit();
        switch_readers();
        self.end_commit();
        true
    }
}
