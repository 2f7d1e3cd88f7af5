//! Logs the reason for a wait when it changes, and repeats it every 30 seconds.

use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::warn;
use kuorum_member::member_state::WaitReport;
use kuorum_state::cluster::ClusterId;

/// The least time between two lines about a wait.
const LOG_PAUSE: Duration = Duration::from_secs(2);
/// The time after which the same reason is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Limits the warnings of a loop that finds a reason to wait in every round.
#[derive(Default)]
pub struct WaitLog {
    last: Option<LoggedReason>,
}

struct LoggedReason {
    reason: String,
    since: Stopwatch,
}

impl WaitLog {
    /// Logs a warning with this reason, unless the reason is empty or the last warning is too recent.
    pub fn say(&mut self, message: &str, reason: String) {
        if self.record_if_due(&reason) {
            warn!(message, reason = reason);
        }
    }

    /// Logs a warning with the report's reason and remedy, unless the reason is empty or the last warning is too
    /// recent.
    pub fn say_with_remedy(&mut self, message: &str, report: &WaitReport) {
        if self.record_if_due(&report.reason) {
            warn!(message, reason = report.reason.as_str(), remedy = report.remedy.as_str());
        }
    }

    /// Returns whether `reason` should be logged now. If so, records it as the last one that was logged.
    fn record_if_due(&mut self, reason: &str) -> bool {
        if reason.is_empty() {
            return false;
        }

        if let Some(last) = &self.last {
            let pause = if last.reason == reason { REMINDER_INTERVAL } else { LOG_PAUSE };
            if last.since.elapsed() < pause {
                return false;
            }
        }

        self.last = Some(LoggedReason { reason: reason.to_owned(), since: Stopwatch::start() });
        true
    }
}

/// Logs etcd's error for peers of another cluster. Start scripts wait for the field `error`, up to its closing
/// quote, so its value must stay exactly as it is.
pub(crate) fn log_cluster_mismatch(local: ClusterId, others: ClusterId) {
    warn!(
        "the other members belong to another cluster",
        "local-member-cluster-id" = local.to_string(),
        "remote-peer-cluster-id" = others.to_string(),
        error = "cluster ID mismatch"
    );
}
