//! The corruption and the departure of this member, as its report, its probes and its peers get to see them.
//!
//! An *announcement* says that this member may exit at any time. See [`crate::exit`].

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use kuorum_base::metrics;
use kuorum_maintenance::background::scrub::{Findings, RepairFailure, key_text};
use kuorum_proto::kuorum::v1::EntryState;
use kuorum_store::storage::CorruptValue;
use kuorum_wal::Index;
use parking_lot::Mutex;

/// The most corrupt values that the status names, and the most characters of each key. The log names all.
const NAMED_VALUES_MAX: usize = 100;
const NAMED_KEY_CHARS_MAX: usize = 256;
/// The most values that the status names before a repair has failed. Until then nobody has to act on a key.
const EXAMPLE_VALUES_MAX: usize = 3;
pub(super) const ALARM_TEXT: &str = "the alarm CORRUPT names this member";
const REPAIR_WRITE_FAILURE_TEXT: &str = "the repair can't write the good copies to this member's disk, so waiting does \
    not help: free some disk space if the disk is full, or else replace the disk (the member's log has the error)";

/// This member's known corruption, and whether it is about to exit.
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
    /// Why the member does not exit for a rebuild.
    wait_report: Option<String>,
}

/// The entry at which this member's apply waits.
pub(super) struct BlockedApply {
    pub(super) index: Index,
    pub(super) cause: String,
    /// `Waiting` or `GivenUp`. `NotReached` if the store has failed as a whole.
    pub(super) state: EntryState,
}

/// An announced exit. The other members do not count on this one until the announcement is dropped.
pub(super) struct Announcement<'a>(&'a Condition);

impl Condition {
    /// Describes the known corruption, with the names of keys. The text is empty if there is no corruption.
    pub fn corruption(&self) -> String {
        let corruption = self.corruption.lock();
        let mut texts = corruption.texts();
        if let Some(wait_report) = &corruption.wait_report {
            texts.push(format!("the member waits to exit for a rebuild: {wait_report}"));
        }
        texts.join("; ")
    }

    /// Returns whether corruption has outlasted a repair, so that requests may fail.
    pub fn is_unrepaired(&self) -> bool {
        self.is_unrepaired.load(Ordering::Acquire)
    }

    /// Returns whether this member, which has `--auto-join`, has received a signal to stop.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Returns whether this member has announced an exit, and so may exit at any time.
    pub fn is_leaving(&self) -> bool {
        self.announcements.load(Ordering::SeqCst) > 0
    }

    /// Returns whether the report must deny that the member serves. Older builds overlook an announcement when they
    /// give a corrupt member its turn, and would count on this member.
    pub fn has_resigned(&self) -> bool {
        self.is_stopping() && self.is_leaving()
    }

    /// Publishes the scrub's findings to the status, the readiness probe and the metrics.
    pub(super) fn set_findings(&self, findings: &Findings) {
        let is_unrepaired = findings.table.is_some() || findings.repair_failure.is_some();
        self.is_unrepaired.store(is_unrepaired, Ordering::Release);

        let text = describe_findings(findings);
        self.update(|corruption| corruption.findings = text);

        #[expect(
            clippy::cast_precision_loss,
            reason = "a gauge is a float; the store lists far fewer than 2^53 values"
        )]
        metrics::get().repairs().corrupt_values.set(findings.values.len() as f64);
    }

    /// Publishes the Raft entry at which apply waits. `None` means that apply no longer waits.
    pub(super) fn set_blocked(&self, blocked_apply: Option<BlockedApply>) {
        self.update(|corruption| corruption.blocked = blocked_apply);
    }

    /// Returns the state of the Raft entry at `index`, or `None` if apply does not wait at that entry.
    pub(super) fn state_of_blocked(&self, index: Index) -> Option<EntryState> {
        match &self.corruption.lock().blocked {
            Some(blocked) if blocked.index == index => Some(blocked.state),
            Some(_) | None => None,
        }
    }

    /// Records that the CORRUPT alarm names this member. It does not propose an alarm.
    pub(super) fn raise_alarm(&self) {
        self.update(|corruption| corruption.is_alarmed = true);
    }

    pub(super) fn clear_alarm(&self) {
        self.update(|corruption| corruption.is_alarmed = false);
    }

    /// Records why the member does not exit for a rebuild. Returns whether the reason differs from the previous one.
    pub(super) fn set_wait_report(&self, wait_report: &str) -> bool {
        let previous = self.corruption.lock().wait_report.replace(wait_report.to_owned());
        previous.as_deref() != Some(wait_report)
    }

    pub(super) fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// Announces to the other members that this one may exit, until the result is dropped.
    pub(super) fn announce_exit(&self) -> Announcement<'_> {
        self.announcements.fetch_add(1, Ordering::SeqCst);
        Announcement(self)
    }

    /// Changes the known corruption. If no corruption is left, the member also stops waiting for a rebuild.
    fn update(&self, change: impl FnOnce(&mut Corruption)) {
        let mut corruption = self.corruption.lock();
        change(&mut corruption);
        if corruption.texts().is_empty() {
            corruption.wait_report = None;
        }
    }
}

impl Corruption {
    /// Returns one text for each kind of corruption that is known: a blocked apply, the scrub's findings, the alarm.
    fn texts(&self) -> Vec<String> {
        let mut texts = Vec::new();
        if let Some(BlockedApply { index, cause, .. }) = &self.blocked {
            texts.push(format!("the member applies no writes, since it can't apply Raft entry {index}: {cause}"));
        }
        if !self.findings.is_empty() {
            texts.push(self.findings.clone());
        }
        if self.is_alarmed {
            texts.push(ALARM_TEXT.to_owned());
        }
        texts
    }
}

/// Describes the scrub's findings for `kuorum status`. The text is empty if the scrub found nothing.
fn describe_findings(findings: &Findings) -> String {
    let mut texts = Vec::new();
    if let Some(table) = &findings.table {
        texts.push(table.clone());
    }
    if !findings.values.is_empty() {
        let names_max = if findings.repair_failure.is_some() { NAMED_VALUES_MAX } else { EXAMPLE_VALUES_MAX };
        texts.push(format!("corrupt values of the keys {}", list_keys(&findings.values, names_max)));
    }
    if findings.repair_failure == Some(RepairFailure::Storage) {
        texts.push(REPAIR_WRITE_FAILURE_TEXT.to_owned());
    }
    texts.join("; ")
}

/// Lists the keys and revisions of the first `names_max` values, and counts the rest.
fn list_keys(values: &[CorruptValue], names_max: usize) -> String {
    let mut names = Vec::new();
    for value in values.iter().take(names_max) {
        names.push(format!("\"{:.NAMED_KEY_CHARS_MAX$}\" at revision {}", key_text(value), value.revision));
    }
    if values.len() > names_max {
        names.push(format!("and {} more, which its log names", values.len() - names_max));
    }
    names.join(", ")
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

#[cfg(test)]
mod tests {
    use super::*;

    fn corruption_after(condition: &Condition, repair_failure: Option<RepairFailure>) -> String {
        condition.set_findings(&Findings { repair_failure, ..Findings::default() });
        condition.corruption()
    }

    #[test]
    fn the_status_names_a_repair_that_cannot_write_and_its_remedy() {
        let condition = Condition::default();

        let text = corruption_after(&condition, Some(RepairFailure::Storage));
        assert!(text.contains("can't write the good copies"), "{text}");
        assert!(text.contains("free some disk space") && text.contains("replace the disk"), "{text}");

        assert_eq!(corruption_after(&condition, Some(RepairFailure::NoCopy)), "");
        assert_eq!(corruption_after(&condition, None), "");
    }
}
