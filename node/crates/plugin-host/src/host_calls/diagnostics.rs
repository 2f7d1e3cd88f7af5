//! `diagnostics`: likely mistakes in a plugin, which its runtime or the host has found.

use kuorum_base::text::one_line;
use kuorum_base::warn;
use parking_lot::Mutex;

use crate::bindings::kuorum::policy::diagnostics::Host;
use crate::instance::HostState;

const WARNINGS_MAX: usize = 16;

#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Warning {
    /// The line of the script, or 0 for none.
    pub(crate) line: u32,
    pub(crate) text: String,
}

/// The warnings of a revision, at most one for each line.
// A lock, since instances on several threads report.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<Vec<Warning>>);

impl Warnings {
    /// Adds a warning. Returns false if it is known, or if the list is full.
    pub(crate) fn add(&self, new: Warning) -> bool {
        let mut all = self.0.lock();
        let is_known = all.iter().any(|known| known.line == new.line && (new.line > 0 || known.text == new.text));
        let is_added = !is_known && all.len() < WARNINGS_MAX;
        if is_added {
            all.push(Warning { text: one_line(&new.text), ..new });
            all.sort();
        }
        is_added
    }

    pub(crate) fn texts(&self) -> Vec<String> {
        let text =
            |Warning { line, text }: &Warning| if *line == 0 { text.clone() } else { format!("line {line}: {text}") };
        self.0.lock().iter().map(text).collect()
    }
}

impl Host for HostState {
    fn warn(&mut self, line: u32, text: String) -> wasmtime::Result<()> {
        self.count_host_call(text.len())?;
        let (plugin, text) = (&self.plugin, one_line(&text));
        // Without a listener this is a command, which shows the warnings itself.
        if plugin.warnings.add(Warning { line, text: text.clone() }) && plugin.listener.is_some() {
            warn!(
                "a plugin has a likely mistake",
                plugin = plugin.name.as_str(),
                revision = plugin.number,
                line = u64::from(line),
                text = text
            );
        }
        Ok(())
    }
}
