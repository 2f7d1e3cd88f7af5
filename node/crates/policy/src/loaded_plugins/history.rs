//! The recent decisions and log lines of each plugin on this member. They are only in memory.
//!
//! Plans, verdicts and log lines have a bound each, so that a flood of one sort does not push out the others. Writes
//! that a guard allows are not kept.

use std::collections::{BTreeMap, VecDeque};

use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{PluginHistory, PluginTailLine, PluginTailWhat};
use kuorum_state::policy::plugins::PLUGINS_MAX;
use parking_lot::Mutex;
use prost::Message;

/// The bounds on one sort of lines of one plugin. They hold ten days of hourly plans.
const LINES_MAX: usize = 256;
const BYTES_MAX: usize = 128 << 10;
/// Removed plugins stay until there are this many in all.
const NAMES_MAX: usize = 2 * PLUGINS_MAX;

// A lock, since every I/O worker adds refusals. An allowed write does not take it.
#[derive(Default)]
pub struct PluginLogHistory(Mutex<BTreeMap<String, PluginLines>>);

#[derive(Default)]
struct PluginLines {
    plans: Lines,
    verdicts: Lines,
    logs: Lines,
    last_ms: i64,
}

#[derive(Default)]
struct Lines {
    /// The lines, oldest first.
    kept: VecDeque<PluginTailLine>,
    bytes: usize,
    /// The time of the newest line that was dropped.
    dropped_ms: Option<i64>,
}

impl PluginLogHistory {
    pub(super) fn add(&self, line: PluginTailLine) {
        let mut plugins = self.0.lock();
        if plugins.len() >= NAMES_MAX && !plugins.contains_key(&line.plugin) {
            let oldest = plugins.iter().min_by_key(|(_, lines)| lines.last_ms).map(|(name, _)| name.clone());
            plugins.remove(&oldest.unwrap_or_default());
        }
        let lines = plugins.entry(line.plugin.clone()).or_default();
        lines.last_ms = line.unix_ms;
        match line.what() {
            PluginTailWhat::Log => lines.logs.add(line),
            _ if line.kind == PolicyKind::Admission.as_str() => lines.verdicts.add(line),
            PluginTailWhat::Verdict | PluginTailWhat::Plan | PluginTailWhat::Failure => lines.plans.add(line),
        }
    }

    /// Returns the lines from a Unix time on. With `lines_max`, only that many of each sort, and no word of dropped
    /// ones.
    pub fn since(&self, plugin: &str, since_ms: i64, lines_max: Option<usize>) -> PluginHistory {
        let (plugins, mut history) = (self.0.lock(), PluginHistory::default());
        let Some(PluginLines { plans, verdicts, logs, .. }) = plugins.get(plugin) else { return history };
        for (sort, lines) in [("plans", plans), ("verdicts", verdicts), ("log lines", logs)] {
            let older = lines.kept.len().saturating_sub(lines_max.unwrap_or(LINES_MAX));
            history.lines.extend(lines.kept.iter().skip(older).filter(|line| line.unix_ms >= since_ms).cloned());
            if lines_max.is_none() && lines.dropped_ms.is_some_and(|dropped_ms| dropped_ms >= since_ms) {
                history.gaps.push(format!("keeps only its last {} {sort}", lines.kept.len()));
            }
        }
        history
    }
}

impl Lines {
    /// Adds a line. A repetition takes the place of its predecessor.
    fn add(&mut self, mut line: PluginTailLine) {
        line.first_ms = line.unix_ms;
        if let Some(last) = self.kept.pop_back_if(|last| says_the_same(last, &line)) {
            self.bytes -= last.encoded_len();
            (line.repeats, line.first_ms) = (last.repeats + 1, last.first_ms);
        }
        self.bytes += line.encoded_len();
        self.kept.push_back(line);
        while self.kept.len() > LINES_MAX || self.bytes > BYTES_MAX {
            let oldest = self.kept.pop_front().expect("only lines have bytes");
            self.bytes -= oldest.encoded_len();
            self.dropped_ms = Some(oldest.unix_ms);
        }
    }
}

fn says_the_same(one: &PluginTailLine, other: &PluginTailLine) -> bool {
    (&one.text, &one.key, &one.operation, &one.verdict) == (&other.text, &other.key, &other.operation, &other.verdict)
        && (one.revision, one.mode, one.what, &one.level) == (other.revision, other.mode, other.what, &other.level)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(what: PluginTailWhat, unix_ms: i64, text: &str) -> PluginTailLine {
        PluginTailLine { plugin: "p".into(), what: what.into(), unix_ms, text: text.into(), ..Default::default() }
    }

    #[test]
    fn a_flood_of_log_lines_is_bounded_and_told_and_spares_the_plans() {
        let history = PluginLogHistory::default();
        (1..4).for_each(|at_ms| history.add(line(PluginTailWhat::Plan, at_ms, "nothing")));
        (4..1_000).for_each(|at_ms| history.add(line(PluginTailWhat::Log, at_ms, &format!("{at_ms:4000}"))));
        let PluginHistory { lines, gaps } = history.since("p", 0, None);
        assert_eq!(lines[0], PluginTailLine { repeats: 2, first_ms: 1, ..line(PluginTailWhat::Plan, 3, "nothing") });
        assert_eq!((lines.len(), gaps), (33, vec!["keeps only its last 32 log lines".to_owned()]));
        let recent = history.since("p", 998, None);
        assert_eq!((recent.lines.len(), recent.gaps.len(), history.since("p", 0, Some(1)).lines.len()), (2, 0, 2));
    }

    #[test]
    fn the_plugins_that_are_silent_for_longest_are_forgotten() {
        let history = PluginLogHistory::default();
        for at_ms in 0..1_000 {
            history.add(PluginTailLine { plugin: format!("p{at_ms}"), ..line(PluginTailWhat::Log, at_ms, "") });
        }
        assert_eq!(history.0.lock().len(), NAMES_MAX);
        assert_eq!(history.since("p999", 0, None).lines.len(), 1);
    }
}
