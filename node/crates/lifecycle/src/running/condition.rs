//! The corruption and the departure of this member, as its report, its probes and its peers get to see them.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use kuorum_base::metrics;
use kuorum_maintenance::background::scrub::{Findings, key_text};
use kuorum_proto::kuorum::v1::EntryState;
use kuorum_store::storage::CorruptValue;
use kuorum_wal::Index;
use parking_lot::Mutex;

/// The most corrupt values that the status names, and the most characters of each key. The log names all.
const NAMED_VALUES_MAX: usize = 100;
const NAMED_KEY_CHARS_MAX: usize = 256;
/// The most that it names before a repair has failed. Until then nobody has to act on a key.
const EXAMPLE_VALUES_MAX: usize = 3;
pub(super) const ALARM_TEXT: &str = "the alarm CORRUPT names this member";

#[derive(Default)]
pub struct Condition {
    // A lock, since the scrub, apply and auto-join threads write, and every I/O worker may read. It is held only for a
    // copy.
    corruption: Mutex<Corruption>,
    /// Whether the scrub's findings have outlasted a repair.
    is_unrepaired: AtomicBool,
    is_stopping: AtomicBool,
    /// The threads that have announced an exit.
    announcements: AtomicU32,
}

#[derive(Default)]
struct Corruption {
    /// The scrub's findings, for people. Empty if there are none.
    findings: String,
    blocked: Option<BlockedApply>,
    /// Whether the member wants a rebuild because of the alarm.
    is_alarmed: bool,
    /// Why it does not exit for a rebuild.
    wait_report: Option<String>,
}

/// The entry at which this member's apply waits.
pub(super) struct BlockedApply {
    pub(super) index: Index,
    pub(super) cause: String,
    /// `Waiting` or `GivenUp`. `NotReached` if the store has failed as a whole.
    pub(super) state: EntryState,
}

/// Tells the others not to count on this member, until it is dropped.
pub(super) struct Announcement<'a>(&'a Condition);

impl Condition {
    /// The known corruption, with the names of keys. Empty if there is none.
    pub fn corruption(&self) -> String {
        let corruption = self.corruption.lock();
        let mut texts = corruption.texts();
        texts.extend(
            corruption.wait_report.iter().map(|wait_report| format!("it waits to exit for a rebuild: {wait_report}")),
        );
        texts.join("; ")
    }

    /// Whether requests may fail for corruption.
    pub fn is_unrepaired(&self) -> bool {
        self.is_unrepaired.load(Ordering::Acquire)
    }

    /// Whether a member with `--auto-join` was told to stop.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Whether the member may exit at any moment.
    pub fn is_leaving(&self) -> bool {
        self.announcements.load(Ordering::SeqCst) > 0
    }

    /// Whether the report must deny that the member serves. Older builds overlook an announcement when they give a
    /// corrupt member its turn, and would count on this one.
    pub fn has_resigned(&self) -> bool {
        self.is_stopping() && self.is_leaving()
    }

    /// Publishes the scrub's findings to the status, the readiness probe and the metrics.
    pub(super) fn set_findings(&self, findings: &Findings) {
        let name = |value: &CorruptValue| {
            format!("\"{:.NAMED_KEY_CHARS_MAX$}\" at revision {}", key_text(value), value.revision)
        };
        let names_max = if findings.repair_failure.is_some() { NAMED_VALUES_MAX } else { EXAMPLE_VALUES_MAX };
        let mut names: Vec<String> = findings.values.iter().take(names_max).map(name).collect();
        if findings.values.len() > names.len() {
            names.push(format!("and {} more, which its log names", findings.values.len() - names.len()));
        }
        let values = (!names.is_empty()).then(|| format!("damaged values of the keys {}", names.join(", ")));
        let texts: Vec<String> = findings.table.iter().cloned().chain(values).collect();
        self.is_unrepaired.store(findings.table.is_some() || findings.repair_failure.is_some(), Ordering::Release);
        self.update(|corruption| corruption.findings = texts.join("; "));
        #[expect(
            clippy::cast_precision_loss,
            reason = "a gauge is a float; the store lists far fewer than 2^53 values"
        )]
        metrics::get().repairs().corrupt_values.set(findings.values.len() as f64);
    }

    pub(super) fn set_blocked(&self, blocked_apply: Option<BlockedApply>) {
        self.update(|corruption| corruption.blocked = blocked_apply);
    }

    pub(super) fn state_of_blocked(&self, index: Index) -> Option<EntryState> {
        self.corruption.lock().blocked.as_ref().filter(|entry| entry.index == index).map(|entry| entry.state)
    }

    pub(super) fn raise_alarm(&self) {
        self.update(|corruption| corruption.is_alarmed = true);
    }

    pub(super) fn clear_alarm(&self) {
        self.update(|corruption| corruption.is_alarmed = false);
    }

    /// Records why the member does not exit for a rebuild. Returns whether that is news.
    pub(super) fn set_wait_report(&self, wait_report: &str) -> bool {
        self.corruption.lock().wait_report.replace(wait_report.to_owned()).is_none_or(|last| last != wait_report)
    }

    pub(super) fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    pub(super) fn announce_exit(&self) -> Announcement<'_> {
        self.announcements.fetch_add(1, Ordering::SeqCst);
        Announcement(self)
    }

    fn update(&self, change: impl FnOnce(&mut Corruption)) {
        let mut corruption = self.corruption.lock();
        change(&mut corruption);
        if corruption.texts().is_empty() {
            corruption.wait_report = None;
        }
    }
}

impl Corruption {
    fn texts(&self) -> Vec<String> {
        let blocked = |BlockedApply { index, cause, .. }: &BlockedApply| {
            format!("it applies no write from Raft entry {index} on: {cause}")
        };
        let findings = Some(self.findings.clone()).filter(|findings| !findings.is_empty());
        let alarm = self.is_alarmed.then(|| ALARM_TEXT.to_owned());
        self.blocked.iter().map(blocked).chain(findings).chain(alarm).collect()
    }
}

impl Announcement<'_> {
    /// Lets the announcement stand until the process ends.
    pub(super) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        self.0.announcements.fetch_sub(1, Ordering::SeqCst);
    }
}
