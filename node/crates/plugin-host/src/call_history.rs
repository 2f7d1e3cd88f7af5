//! The outcomes of a revision's calls on this member: the last failure of each kind, and the notices of the last
//! answer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use kuorum_base::clock::unix_ms;
use kuorum_proto::kuorum::v1::{PluginCallFailure, PluginNotice, RaisedNotices};
use parking_lot::Mutex;

use super::PolicyKind;

/// The kind of a failure to post notices.
pub const DELIVERY: &str = "notices";
/// The kind of a failure to prepare a revision.
pub const PREPARATION: &str = "preparation";
/// A guard is called only when clients write, so its failure is over after this long without another.
const GUARD_ONGOING_MS: u64 = 120_000;

// Locks, since calls write and status requests read. A call that succeeds takes none while nothing fails.
#[derive(Default)]
pub struct CallHistory {
    is_any_ongoing: AtomicBool,
    failures: Mutex<BTreeMap<&'static str, PluginCallFailure>>,
    notices: Mutex<BTreeMap<&'static str, RaisedNotices>>,
}

impl CallHistory {
    pub fn record_failure(&self, kind: &'static str, text: String) {
        let (mut failures, now_ms) = (self.failures.lock(), unix_ms());
        let failure = failures.entry(kind).or_default();
        if !failure.is_ongoing {
            *failure = PluginCallFailure {
                kind: kind.to_owned(),
                since_ms: now_ms,
                is_ongoing: true,
                ..PluginCallFailure::default()
            };
        }
        (failure.text, failure.last_ms) = (text, now_ms);
        failure.count += 1;
        self.is_any_ongoing.store(true, Ordering::Relaxed);
    }

    /// Ends an ongoing failure. It stays on record.
    #[inline]
    pub fn end_failure(&self, kind: &'static str) {
        if self.is_any_ongoing.load(Ordering::Relaxed) {
            let mut failures = self.failures.lock();
            failures.entry(kind).and_modify(|failure| failure.is_ongoing = false);
            self.is_any_ongoing.store(failures.values().any(|failure| failure.is_ongoing), Ordering::Relaxed);
        }
    }

    pub(super) fn record_notices(&self, kind: PolicyKind, notices: &[PluginNotice], newest_backup_ms: u64) {
        let raised = RaisedNotices { kind: kind.as_str().to_owned(), notices: notices.to_vec(), newest_backup_ms };
        self.notices.lock().insert(kind.as_str(), raised);
    }

    /// Records that this member no longer makes such calls, for example since it has lost the leadership.
    pub fn suspend(&self, kind: PolicyKind) {
        self.end_failure(kind.as_str());
        self.notices.lock().remove(kind.as_str());
    }

    pub fn failures(&self) -> Vec<PluginCallFailure> {
        let mut failures = Vec::from_iter(self.failures.lock().values().cloned());
        for failure in failures.iter_mut().filter(|failure| failure.kind == PolicyKind::Admission.as_str()) {
            failure.is_ongoing &= unix_ms().abs_diff(failure.last_ms) < GUARD_ONGOING_MS;
        }
        failures
    }

    pub fn notices(&self) -> Vec<RaisedNotices> {
        self.notices.lock().values().cloned().collect()
    }

    /// Returns the notices of the last answer of a kind.
    pub fn notices_of(&self, kind: PolicyKind) -> Vec<PluginNotice> {
        self.notices.lock().get(kind.as_str()).map(|raised| raised.notices.clone()).unwrap_or_default()
    }
}
