//! Captures a plugin's metrics. A series is named as it is scraped: `refusals{reason="size"}`.

use std::{cell::RefCell, collections::BTreeMap};

thread_local! {
    static COUNTERS: RefCell<BTreeMap<String, u64>> = const { RefCell::new(BTreeMap::new()) };
    static GAUGES: RefCell<BTreeMap<String, i64>> = const { RefCell::new(BTreeMap::new()) };
    static OBSERVED: RefCell<BTreeMap<String, Vec<u64>>> = const { RefCell::new(BTreeMap::new()) };
}

/// The value of a counter. 0 if it was never incremented.
pub fn counter(series: &str) -> u64 {
    COUNTERS.with_borrow(|all| all.get(series).copied().unwrap_or(0))
}

/// The last value of a gauge. `None` if it was never set.
pub fn gauge_value(series: &str) -> Option<i64> {
    GAUGES.with_borrow(|all| all.get(series).copied())
}

/// The durations that went into a histogram, in microseconds.
pub fn observed_us(series: &str) -> Vec<u64> {
    OBSERVED.with_borrow(|all| all.get(series).cloned().unwrap_or_default())
}

pub(super) fn reset() {
    COUNTERS.set(BTreeMap::new());
    GAUGES.set(BTreeMap::new());
    OBSERVED.set(BTreeMap::new());
}

pub(crate) fn count(name: &str, labels: &[(&str, &str)], by: u64) {
    COUNTERS.with_borrow_mut(|all| *all.entry(series(name, labels)).or_default() += by);
}

pub(crate) fn gauge(name: &str, labels: &[(&str, &str)], value: i64) {
    GAUGES.with_borrow_mut(|all| all.insert(series(name, labels), value));
}

pub(crate) fn observe_us(name: &str, labels: &[(&str, &str)], value: u64) {
    OBSERVED.with_borrow_mut(|all| all.entry(series(name, labels)).or_default().push(value));
}

/// The series as it is scraped.
///
/// # Panics
/// If the host would drop the series because of its name or a label.
fn series(name: &str, labels: &[(&str, &str)]) -> String {
    let is_name = |name: &str| {
        name.len() <= 64
            && name.starts_with(|letter: char| letter.is_ascii_lowercase() || letter == '_')
            && name.bytes().all(|letter| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    };
    let has_ending = ["_bucket", "_count", "_sum"].iter().any(|ending| name.ends_with(ending));
    assert!(is_name(name) && !has_ending, "a member keeps no series named {name:?}: see Host calls in REFERENCE.md");
    let is_label = |at: usize| {
        let (label, value) = labels[at];
        let is_taken = label.starts_with("__") || ["plugin", "le", "quantile"].contains(&label);
        let is_twice = labels[..at].iter().any(|(other, _)| *other == label);
        at < 8 && is_name(label) && !is_taken && !is_twice && value.len() <= 128
    };
    let wrong = (0..labels.len()).find(|at| !is_label(*at)).map(|at| labels[at]);
    assert!(wrong.is_none(), "a member keeps no series with this label: {wrong:?}");
    let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    if labels.is_empty() { name.into() } else { format!("{name}{{{}}}", labels.join(",")) }
}
