//! Prints the warnings of a command as one: a headline, and a line for each further fact.
//!
//! ```text
//! warning: keep-day may compact history that keep-week would keep; ...
//!   also: keep-day no longer posts its notices to its webhook
//! ```

use parking_lot::Mutex;

use super::say;

/// The facts that may wait. More are printed at once.
const WAITING_MAX: usize = 256;

/// The warning of this process.
// A lock, since a command may find facts on several threads. It is not held during output.
static WARNING: Mutex<Warning> = Mutex::new(Warning::NONE);

struct Warning {
    /// The facts that wait for the next output. `None` outside a command, where nothing would print them.
    waiting: Option<Vec<String>>,
    has_headline: bool,
}

impl Warning {
    const NONE: Self = Self { waiting: None, has_headline: false };

    /// Returns the lines for these facts, and for those that wait.
    fn lines(&mut self, facts: &[String]) -> Vec<String> {
        let waiting = self.waiting.as_mut().map(std::mem::take).unwrap_or_default();
        let mut lines = Vec::new();
        for fact in facts.iter().chain(waiting.iter().filter(|fact| !facts.contains(fact))) {
            let label = if self.has_headline { "  also" } else { "warning" };
            lines.push(format!("{label}: {fact}"));
            self.has_headline = true;
        }
        lines
    }

    /// Keeps a fact for later. Returns the lines to print now if it can't wait.
    fn put_off(&mut self, fact: String) -> Vec<String> {
        match &mut self.waiting {
            Some(waiting) if waiting.contains(&fact) => Vec::new(),
            Some(waiting) if waiting.len() < WAITING_MAX => {
                waiting.push(fact);
                Vec::new()
            }
            Some(_) | None => self.lines(&[fact]),
        }
    }
}

/// Runs a command, or one round of a command that repeats. Its warning is complete when this returns.
pub fn with_one_warning<T>(command: impl FnOnce() -> T) -> T {
    warn(&[]);
    *WARNING.lock() = Warning { waiting: Some(Vec::new()), has_headline: false };
    let outcome = command();
    warn(&[]);
    outcome
}

/// Prints these facts now, the most important first, and then those that wait.
pub fn warn(facts: &[String]) {
    let lines = WARNING.lock().lines(facts);
    for line in lines {
        say(&line);
    }
}

/// Adds a fact to the next call of [`warn`], or else to the end of the command. It is for what a command finds before
/// its preview or plan.
pub fn warn_later(fact: String) {
    let lines = WARNING.lock().put_off(fact);
    for line in lines {
        say(&line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_has_one_headline_and_loses_no_fact() {
        let mut warning = Warning { waiting: Some(Vec::new()), has_headline: false };
        for early in ["b", "c", "c"] {
            assert!(warning.put_off(early.to_owned()).is_empty());
        }
        assert_eq!(warning.lines(&["a".to_owned(), "b".to_owned()]), ["warning: a", "  also: b", "  also: c"]);
        assert_eq!(warning.lines(&["d".to_owned()]), ["  also: d"]);
        assert!(warning.lines(&[]).is_empty());
    }

    #[test]
    fn nothing_waits_outside_a_command() {
        let mut warning = Warning::NONE;
        assert_eq!(warning.put_off("a".to_owned()), ["warning: a"]);
    }
}
