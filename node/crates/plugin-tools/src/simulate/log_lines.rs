//! Shows the first lines that a plugin logs or prints in a simulation, which may have a million calls.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use kuorum_base::logging::Level;
use kuorum_client::output;
use kuorum_plugin_host::PluginLogListener;
use parking_lot::Mutex;

/// The number of different errors that are shown.
const ERRORS_MAX: usize = 5;
/// The number of other lines that are shown. It is half of the host's limit for one second, so that these lines never
/// displace the message of a panic.
const LINES_MAX: usize = 50;

#[derive(Default)]
pub(super) struct LogLines {
    // A lock, since the host shares its listener between threads.
    errors: Mutex<BTreeSet<String>>,
    other_lines: AtomicUsize,
}

impl PluginLogListener for LogLines {
    /// Listens for one line more than it shows, to learn whether any is left out.
    fn is_listening(&self) -> bool {
        self.other_lines.load(Ordering::Relaxed) <= LINES_MAX
    }

    fn wants(&self, level: Level) -> bool {
        if level == Level::Error { self.errors.lock().len() < ERRORS_MAX } else { self.is_listening() }
    }

    fn on_line(&self, plugin: &str, _: u64, level: &'static str, text: String) {
        if level == "error" {
            if self.errors.lock().insert(text.clone()) {
                output::say(&format!("{plugin} logs an error: {text}"));
            }
            return;
        }
        if self.other_lines.fetch_add(1, Ordering::Relaxed) < LINES_MAX {
            output::say(&format!("{plugin} logs: {text}"));
        } else {
            output::say(&format!("{plugin} has logged {LINES_MAX} lines; from here on, only its errors are shown"));
        }
    }
}
