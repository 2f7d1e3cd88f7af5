//! The tests of a build: Cargo names the test binaries, and each binary lists its tests.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

/// The test binary of the black-box suites.
const SUITES: &str = "suites";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Limits {
    Shipped,
    Small,
}

#[derive(Clone, Debug)]
pub(crate) struct Test {
    /// The name of its binary's Cargo target.
    pub(crate) target: String,
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    /// The directory of its package, in which Cargo would run it.
    pub(crate) directory: PathBuf,
    /// `None` if plain `cargo test` runs it.
    pub(crate) ignored_because: Option<String>,
    pub(crate) limits: Limits,
}

impl Test {
    pub(crate) fn is_black_box(&self) -> bool {
        self.target == SUITES
    }
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.is_black_box() {
            write!(f, "{} ", self.target)?;
        }
        write!(f, "{}{}", self.name, if self.limits == Limits::Small { " (small limits)" } else { "" })
    }
}

pub(crate) fn tests_of_build(cargo_output: &str) -> Result<Vec<Test>> {
    let messages: Vec<Value> = cargo_output.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    ensure!(messages.last().is_some_and(|last| last["success"] == true), "the build failed");
    let mut tests = Vec::new();
    for message in messages.iter().filter(|message| message["profile"]["test"] == true) {
        let text = |pointer: &str| message.pointer(pointer).and_then(Value::as_str).context("Cargo's output is new");
        let directory = Path::new(text("/manifest_path")?).parent().context("a manifest has no directory")?;
        // A microbenchmark has no libtest. Cargo builds it for the lints.
        if text("/target/kind/0")? != "bench" {
            tests.extend(tests_of_binary(text("/target/name")?, Path::new(text("/executable")?), directory)?);
        }
    }
    Ok(tests)
}

fn tests_of_binary(target: &str, executable: &Path, directory: &Path) -> Result<Vec<Test>> {
    let ignored = listed(executable, &["--ignored"])?;
    // libtest prints a reason only when it is asked to run the test.
    let exact: Vec<&str> = ["--exact"].into_iter().chain(ignored.iter().map(String::as_str)).collect();
    let refusals = if ignored.is_empty() { String::new() } else { output_of(executable, &exact)? };
    let reason_of = |name: &str| {
        let line = refusals.lines().find(|line| line.starts_with(&format!("test {name} ")));
        line.and_then(|line| line.split_once("ignored, ")).map_or("no reason given", |(_, reason)| reason).to_owned()
    };
    let test = |name: String| Test {
        target: target.to_owned(),
        executable: executable.to_owned(),
        directory: directory.to_owned(),
        ignored_because: ignored.contains(&name).then(|| reason_of(&name)),
        limits: Limits::Shipped,
        name,
    };
    Ok(listed(executable, &[])?.into_iter().map(test).collect())
}

fn listed(executable: &Path, flags: &[&str]) -> Result<Vec<String>> {
    let lines = output_of(executable, &[&["--list", "--format=terse"], flags].concat())?;
    Ok(lines.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

fn output_of(executable: &Path, arguments: &[&str]) -> Result<String> {
    let shown = executable.display();
    let output = Command::new(executable).args(arguments).output().with_context(|| shown.to_string())?;
    ensure!(output.status.success(), "{shown} does not list its tests: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
impl Test {
    pub(crate) fn named(target: &str, name: &str) -> Test {
        Test {
            target: target.to_owned(),
            name: name.to_owned(),
            executable: PathBuf::new(),
            directory: PathBuf::from("/"),
            ignored_because: None,
            limits: Limits::Shipped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_build_fails() {
        for output in ["", r#"{"reason": "build-finished", "success": false}"#] {
            assert_eq!(tests_of_build(output).unwrap_err().to_string(), "the build failed");
        }
    }
}
