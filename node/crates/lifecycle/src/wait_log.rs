//! Logs the reason for a wait when it changes, and now and then.

use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::warn;
use kuorum_member::member_state::WaitReport;
use kuorum_state::cluster::ClusterId;

/// The least time between two lines about a wait, and the time after which the same line is repeated.
const LOG_PAUSE: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct WaitLog {
    last: Option<LoggedReason>,
}

struct LoggedReason {
    reason: String,
    since: Stopwatch,
}

impl WaitLog {
    pub fn say(&mut self, message: &str, reason: String) {
        if self.is_due(&reason) {
            warn!(message, reason = reason);
        }
    }

    pub fn say_with_remedy(&mut self, message: &str, WaitReport { reason, remedy, .. }: &WaitReport) {
        if self.is_due(reason) {
            warn!(message, reason = reason.as_str(), remedy = remedy.as_str());
        }
    }

    fn is_due(&mut self, reason: &str) -> bool {
        let has_waited = |last: &LoggedReason| {
            last.since.elapsed() >= if last.reason == reason { REMINDER_INTERVAL } else { LOG_PAUSE }
        };
        let is_due = !reason.is_empty() && self.last.as_ref().is_none_or(has_waited);
        if is_due {
            self.last = Some(LoggedReason { reason: reason.to_owned(), since: Stopwatch::start() });
        }
        is_due
    }
}

/// Logs etcd's error for peers of another cluster. Start scripts wait for that field, with its closing quote.
pub(crate) fn log_cluster_mismatch(local: ClusterId, others: ClusterId) {
    warn!(
        "the other members belong to another cluster",
        "local-member-cluster-id" = local.to_string(),
        "remote-peer-cluster-id" = others.to_string(),
        error = "cluster ID mismatch"
    );
}
