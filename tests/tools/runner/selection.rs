//! Chooses the tests of a run, and their order.

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use serde::Deserialize;

use crate::catalog::{Limits, Test};

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum Scope {
    /// The tests that plain `cargo test` runs.
    Quick,
    /// All others: the ignored tests, and the runs with small limits.
    Long,
    /// The black-box tests.
    BlackBox,
    /// The tests that start no member.
    Unit,
    /// The tests that may draw from a seed.
    Random,
    /// The tests that have a bound on a latency.
    Latency,
    /// Every test.
    All,
}

/// The lists of `groups.toml`, which explains them.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Groups {
    small_limits: Vec<String>,
    fresh_seeds: Vec<String>,
    long: Vec<String>,
    alone: Vec<String>,
    latency: Vec<String>,
}

pub(crate) struct Queues {
    pub(crate) together: Vec<Test>,
    /// These run last, one at a time.
    pub(crate) alone: Vec<Test>,
}

impl Queues {
    pub(crate) fn len(&self) -> usize {
        self.together.len() + self.alone.len()
    }
}

impl Groups {
    pub(crate) fn read() -> Result<Groups> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/runner/groups.toml");
        toml::from_str(&std::fs::read_to_string(path).context(path)?).context(path)
    }

    pub(crate) fn select(&self, known: &[Test], scope: Scope, filters: &[String]) -> Result<Queues> {
        for group in [&self.small_limits, &self.fresh_seeds, &self.long, &self.alone, &self.latency] {
            require_matches(known, group)?;
        }
        let repeated = known.iter().filter(|test| matches(test, &self.small_limits));
        let repeated = repeated.map(|test| Test { limits: Limits::Small, ..test.clone() });
        let mut tests: Vec<Test> = known.iter().cloned().chain(repeated).filter(|test| self.has(scope, test)).collect();
        require_matches(&tests, filters)?;
        tests.retain(|test| filters.is_empty() || matches(test, filters));
        ensure!(!tests.is_empty(), "the build has no such tests");
        // The order of the last letters mixes the suites, so that tests that wait run beside tests that compute.
        tests.sort_by_cached_key(|test| (!matches(test, &self.long), test.name.chars().rev().collect::<String>()));
        let (alone, together) = tests.into_iter().partition(|test| matches(test, &self.alone));
        Ok(Queues { together, alone })
    }

    fn has(&self, scope: Scope, test: &Test) -> bool {
        let is_quick = test.ignored_because.is_none() && test.limits == Limits::Shipped;
        match scope {
            Scope::Quick => is_quick,
            Scope::Long => !is_quick,
            Scope::BlackBox => test.is_black_box(),
            Scope::Unit => !test.is_black_box(),
            Scope::Random => test.is_black_box() || !is_quick || matches(test, &self.fresh_seeds),
            Scope::Latency => matches(test, &self.latency),
            Scope::All => true,
        }
    }
}

fn matches(test: &Test, patterns: &[String]) -> bool {
    let name = test.to_string();
    patterns.iter().any(|pattern| name.contains(pattern))
}

/// Fails if a pattern matches nothing, so that a renamed test does not leave its group in silence.
fn require_matches(tests: &[Test], patterns: &[String]) -> Result<()> {
    for pattern in patterns {
        ensure!(
            tests.iter().any(|test| test.to_string().contains(pattern)),
            "no test has {pattern:?} in its name: correct the filter, or tests/tools/runner/groups.toml"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(scope: Scope, filters: &[&str]) -> Result<Vec<String>> {
        let slow = Test { ignored_because: Some("slow".to_owned()), ..Test::named("suites", "b") };
        let known = [Test::named("suites", "a"), slow, Test::named("unit", "c"), Test::named("unit", "d")];
        let groups = Groups { small_limits: vec!["a".into()], fresh_seeds: vec!["d".into()], ..Groups::default() };
        let filters: Vec<String> = filters.iter().map(ToString::to_string).collect();
        Ok(groups.select(&known, scope, &filters)?.together.iter().map(Test::to_string).collect())
    }

    #[test]
    fn the_quick_and_the_long_run_have_each_test_once() {
        assert_eq!(selected(Scope::Quick, &[]).unwrap(), ["a", "unit c", "unit d"]);
        assert_eq!(selected(Scope::Long, &[]).unwrap(), ["a (small limits)", "b"]);
    }

    #[test]
    fn fresh_seeds_repeat_no_unit_test_without_a_seed() {
        assert_eq!(selected(Scope::Random, &[]).unwrap(), ["a", "a (small limits)", "b", "unit d"]);
    }

    #[test]
    fn a_pattern_without_a_test_fails() {
        assert_eq!(selected(Scope::All, &["unit c"]).unwrap(), ["unit c"]);
        assert!(selected(Scope::All, &["unit c", "renamed"]).unwrap_err().to_string().contains("renamed"));
    }
}
