//! The output of a run: a line for each test, and at the end the failures, the costliest tests and the counts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::catalog::Test;

/// The number of tests whose cost the summary shows.
const COSTLIEST: usize = 20;

pub(crate) struct Outcome {
    pub(crate) test: Test,
    pub(crate) has_passed: bool,
    /// The CPU time of the test and of the processes that it started.
    pub(crate) cpu: Duration,
    pub(crate) wall: Duration,
    /// The output of a test that has failed.
    pub(crate) output: String,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:6} {:6.1} s  {}",
            if self.has_passed { "ok" } else { "FAILED" },
            self.wall.as_secs_f64(),
            self.test
        )
    }
}

/// A heading, and a line for each test in descending order of CPU time.
pub(crate) fn cost_table(outcomes: &[Outcome]) -> String {
    let mut sorted: Vec<&Outcome> = outcomes.iter().collect();
    sorted.sort_by_key(|outcome| Reverse(outcome.cpu));
    let row = |Outcome { cpu, wall, test, .. }: &Outcome| {
        format!("{:7.1} {:7.1}  {test}\n", cpu.as_secs_f64(), wall.as_secs_f64())
    };
    "  CPU s  wall s  test\n".to_owned() + &sorted.into_iter().map(row).collect::<String>()
}

/// The end of a run's output. `ignored` has the tests that are left to `make test-all`.
pub(crate) fn summary(outcomes: &[Outcome], ignored: &[&Test], seed: Option<&str>) -> String {
    let failures: Vec<&Outcome> = outcomes.iter().filter(|outcome| !outcome.has_passed).collect();
    let mut text = String::new();
    for Outcome { test, output, .. } in &failures {
        text += &format!("\n---- {test} ----\n{output}");
    }
    if !ignored.is_empty() {
        text += "\nIgnored tests, by reason. `make test-all` installs what they need, and runs them:\n";
        text += &counts_by_reason(ignored);
    }
    let cpu: Duration = outcomes.iter().map(|outcome| outcome.cpu).sum();
    text += &format!("\nThe tests took {:.0} s of CPU. These took the most:\n", cpu.as_secs_f64());
    text.extend(cost_table(outcomes).split_inclusive('\n').take(1 + COSTLIEST));
    text += "\n";
    let seed = seed.map(|seed| format!(" KUORUM_SEED={seed}")).unwrap_or_default();
    let target = if ignored.is_empty() { "long-test" } else { "test" };
    for Outcome { test, .. } in &failures {
        text += &format!("failed: make {target}{seed} TESTS={}\n", test.name);
    }
    text + &format!(
        "{} passed, {} failed, {} skipped\n",
        outcomes.len() - failures.len(),
        failures.len(),
        ignored.len()
    )
}

fn counts_by_reason(ignored: &[&Test]) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    for reason in ignored.iter().filter_map(|test| test.ignored_because.as_deref()) {
        *counts.entry(reason).or_default() += 1;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().map(|(reason, count)| format!("{count:7}  {reason}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_with_the_twenty_costliest_tests_and_its_failures() {
        let outcome = |number: u64| Outcome {
            test: Test::named("suites", &format!("t{number}")),
            has_passed: number != 3,
            cpu: Duration::from_secs(number),
            wall: Duration::from_secs(100 - number),
            output: String::new(),
        };
        let summary = summary(&Vec::from_iter((1..=25).map(outcome)), &[], Some("7"));
        let end: Vec<&str> = summary.lines().skip_while(|line| !line.starts_with("The tests took 325 s")).collect();
        assert_eq!(end[2], "   25.0    75.0  t25");
        assert_eq!(end[21], "    6.0    94.0  t6");
        assert_eq!(end[22..], ["", "failed: make long-test KUORUM_SEED=7 TESTS=t3", "24 passed, 1 failed, 0 skipped"]);
    }
}
