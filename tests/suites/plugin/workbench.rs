//! Runs `plugin test` and `plugin simulate` many times, with one cache of compiled code.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kuorum_tests::plugin_command::{Printed, run_with};
use serde_json::Value;
use tempfile::TempDir;

use crate::plugin::FAR_DEADLINE;

pub(crate) struct Workbench(TempDir);

impl Workbench {
    pub(crate) fn new() -> Self {
        Self(tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Returns the file's path.
    pub(crate) fn save(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    pub(crate) fn test(&self, file: &str, config: &Value, questions: &Value) -> Printed {
        let questions = self.save("questions.json", questions.to_string());
        self.run(&["test", file, "--questions", &questions, "--config-json", &config.to_string()])
    }

    pub(crate) fn simulate(&self, file: &str, load: &str, words: &[&str]) -> Printed {
        self.run(&[&["simulate", file, "--load", &self.save("load.toml", load)], words].concat())
    }

    pub(crate) fn run(&self, words: &[&str]) -> Printed {
        let words = [&["plugin"], words, &FAR_DEADLINE, &["--output=json"]].concat();
        run_with(&[("XDG_CACHE_HOME", &self.path("cache"))], &words)
    }
}

pub(crate) fn answers(tested: &Printed) -> Vec<String> {
    tested.json()["questions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["answer"].as_str().unwrap().to_owned())
        .collect()
}

pub(crate) fn events<'a>(report: &'a Value, what: &'a str) -> impl Iterator<Item = &'a Value> {
    report["events"].as_array().unwrap().iter().filter(move |event| event["what"] == what)
}
