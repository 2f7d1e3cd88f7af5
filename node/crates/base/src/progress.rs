//! Progress of long work: a bar on a terminal, and otherwise a line now and then. Short work shows nothing.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;

use crate::clock::{Stopwatch, duration};

const BAR_AFTER: Duration = Duration::from_millis(300);
const FIRST_LINE_AFTER: Duration = Duration::from_secs(2);
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter time says too little about the rate.
const ESTIMATE_AFTER: Duration = Duration::from_secs(1);

/// Where progress goes when standard error is no terminal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LineOutput {
    /// Plain text on standard error, for commands.
    Stderr,
    /// The log, for a member that restores a snapshot or takes over from etcd.
    Log,
}

/// The timing that all steps share, so that a run of short steps shows progress too.
#[derive(Clone, Copy)]
struct Schedule {
    lines: LineOutput,
    started: Stopwatch,
    next_line: Duration,
}

static SCHEDULE: Mutex<Option<Schedule>> = Mutex::new(None);

/// Turns progress on or off for the steps that begin from here on. It is off at first.
pub fn show(lines: Option<LineOutput>) {
    *SCHEDULE.lock() = lines.map(|lines| Schedule { lines, started: Stopwatch::start(), next_line: FIRST_LINE_AFTER });
}

/// Counts the time anew, and shows no line for `quiet`. Call it if the time so far says nothing about the next step.
pub fn restart(quiet: Duration) {
    if let Some(schedule) = &mut *SCHEDULE.lock() {
        schedule.started = Stopwatch::start();
        schedule.next_line = quiet;
    }
}

/// The time that `remaining` takes, at the rate of `done` in `elapsed`. In whole seconds, and one at least.
pub fn time_left(done: u64, remaining: u64, elapsed: Duration) -> Option<Duration> {
    let millis = elapsed.as_millis().saturating_mul(remaining.into()).checked_div(done.into())?;
    let seconds = u32::try_from(millis.div_ceil(1_000).max(1)).unwrap_or(u32::MAX);
    (elapsed >= ESTIMATE_AFTER).then(|| Duration::from_secs(seconds.into()))
}

/// The text for a result of [`time_left`].
pub fn left_text(left: Duration) -> String {
    format!("about {} left", duration::text(left.as_nanos().try_into().unwrap_or(i64::MAX)))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Bytes,
    Items,
}

/// One step that works through bytes, or through other items. Its bar is cleared when it is dropped.
pub struct Progress {
    step: &'static str,
    unit: Unit,
    /// An upper bound, or 0 if none is known.
    total: u64,
    done: u64,
    /// The first amount that was reported, and the time since. The work may have begun earlier.
    first: Option<(u64, Stopwatch)>,
    schedule: Option<Schedule>,
    is_terminal: bool,
    bar: Option<ProgressBar>,
}

impl Progress {
    pub fn new(step: &'static str, total_bytes: u64) -> Self {
        let (unit, total) = (Unit::Bytes, total_bytes);
        Self {
            step,
            unit,
            total,
            done: 0,
            first: None,
            schedule: *SCHEDULE.lock(),
            is_terminal: draws_bars(),
            bar: None,
        }
    }

    /// A step that counts the items that its name says, in place of bytes.
    pub fn of_items(step: &'static str, total: u64) -> Self {
        Self { unit: Unit::Items, ..Self::new(step, total) }
    }

    pub fn add(&mut self, bytes: u64) {
        self.set(self.done.saturating_add(bytes));
    }

    pub fn set(&mut self, done: u64) {
        self.done = done;
        self.first.get_or_insert_with(|| (done, Stopwatch::start()));
        let Some(schedule) = &mut self.schedule else { return };
        let (step, unit, total, elapsed) = (self.step, self.unit, self.total, schedule.started.elapsed());
        if self.is_terminal && elapsed >= BAR_AFTER {
            self.bar.get_or_insert_with(|| bar(step, unit, total, done)).set_position(done);
        }
        if elapsed < schedule.next_line {
            return;
        }
        schedule.next_line = elapsed + LINE_INTERVAL;
        *SCHEDULE.lock() = Some(*schedule);
        match schedule.lines {
            LineOutput::Stderr if self.is_terminal => {}
            LineOutput::Stderr => drop(writeln!(io::stderr(), "{}", self.line())),
            LineOutput::Log => {
                let at_most = total.max(done);
                let log =
                    || crate::info!("restoring a snapshot", step = step, done_bytes = done, bytes_at_most = at_most);
                self.bar.as_ref().map_or_else(log, |bar| bar.suspend(|| (log(), crate::logging::flush()).0));
            }
        }
    }

    fn line(&self) -> String {
        let Self { step, unit, total, done, .. } = *self;
        let text = |amount: u64| match unit {
            Unit::Bytes => HumanBytes(amount).to_string(),
            Unit::Items => amount.to_string(),
        };
        if total == 0 {
            return format!("{step}: {}", text(done));
        }
        let left = self.first.and_then(|(first, since)| {
            time_left(done.saturating_sub(first), total.saturating_sub(done), since.elapsed())
        });
        let left = left.map(|left| format!(", {}", left_text(left))).unwrap_or_default();
        format!("{step}: {} of {}{left}", text(done), text(total.max(done)))
    }
}

/// Whether stderr is a terminal with a usable `TERM`, which indicatif requires.
fn draws_bars() -> bool {
    io::stderr().is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb")
}

fn bar(step: &'static str, unit: Unit, total: u64, done: u64) -> ProgressBar {
    let template = match (unit, total) {
        (Unit::Items, 0) => "{msg} {spinner} {pos}, {elapsed}",
        (Unit::Items, _) => "{msg} [{wide_bar}] {pos} of {len}, {eta} left",
        (Unit::Bytes, 0) => "{msg} {spinner} {bytes}, {elapsed}",
        (Unit::Bytes, _) => "{msg} [{wide_bar}] {bytes} of {total_bytes}, {eta} left",
    };
    let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
    let bar = ProgressBar::new(total).with_style(style).with_message(step).with_position(done);
    bar.reset_eta();
    bar.with_finish(ProgressFinish::AndClear)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_rate_so_far() {
        let left = |done, remaining, millis| time_left(done, remaining, Duration::from_millis(millis)).map(left_text);
        assert_eq!([left(0, 9, 5_000), left(1, 9, 999)], [None, None]);
        assert_eq!([left(1, 9, 10_000).unwrap(), left(9, 0, 2_000).unwrap()], ["about 1m30s left", "about 1s left"]);
    }

    #[test]
    fn a_line_never_shows_more_than_the_total() {
        let line = |total| {
            let mut progress = Progress::new("saving", total);
            (0..3).for_each(|_| progress.add(1 << 20));
            progress.first = None;
            progress.line()
        };
        assert_eq!(line(1 << 30), "saving: 3.00 MiB of 1.00 GiB");
        assert_eq!(line(1 << 20), "saving: 3.00 MiB of 3.00 MiB");
        assert_eq!(line(0), "saving: 3.00 MiB");
        assert_eq!(Progress::of_items("reading revisions", 2_048).line(), "reading revisions: 0 of 2048");
    }
}
