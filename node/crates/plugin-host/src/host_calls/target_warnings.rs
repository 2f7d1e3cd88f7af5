//! The recent warnings in the log of a backup target. Its backups succeed all the same, so `status` would show nothing.

use std::time::{Duration, Instant};

use kuorum_base::text::one_line;
use parking_lot::Mutex;

const WARNINGS_MAX: usize = 4;
const CHARS_MAX: usize = 256;
/// How long a warning is kept. One that comes with each daily backup is then always seen.
const KEPT_FOR: Duration = Duration::from_secs(86_400);

/// The distinct messages, each with the time when it was last logged. The newest is the last.
// A lock, since the backup threads write and I/O workers read. It is held for a copy.
#[derive(Default)]
pub(crate) struct TargetWarnings(Mutex<Vec<(String, Instant)>>);

impl TargetWarnings {
    pub(crate) fn add(&self, message: &str, now: Instant) {
        let message = format!("{:.CHARS_MAX$}", one_line(message));
        let mut all = self.0.lock();
        all.retain(|(known, _)| *known != message);
        if all.len() == WARNINGS_MAX {
            all.remove(0);
        }
        all.push((message, now));
    }

    /// Returns the recent messages, sorted so that their order does not change with each call.
    pub(crate) fn recent(&self, now: Instant) -> Vec<String> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, at)| now.saturating_duration_since(*at) < KEPT_FOR);
        let mut messages = Vec::from_iter(recent.map(|(message, _)| message.clone()));
        messages.sort();
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_kept_once_until_a_day_after_its_last_line() {
        let (warnings, start) = (TargetWarnings::default(), crate::engine::now());
        for message in ["a", "b", "c", "d", "e", "e"] {
            warnings.add(message, start);
        }
        warnings.add("b", start + KEPT_FOR / 2);
        assert_eq!(warnings.recent(start + KEPT_FOR / 2), ["b", "c", "d", "e"]);
        assert_eq!(warnings.recent(start + KEPT_FOR), ["b"]);
    }
}
