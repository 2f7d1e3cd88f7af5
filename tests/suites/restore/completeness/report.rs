//! Everything that Kuorum's commands report about a cluster, as a flat list of fields that can be compared.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_with};
use serde_json::Value;

use crate::restore::after_restore::is_caused_by_load;

/// The name of each part of a report, and the command that prints it.
const PARTS: [(&str, &str); 4] =
    [("status", "status"), ("plugins", "plugin list"), ("upgrade", "upgrade status"), ("quota", "quota show")];
/// The fields that identify an element of a list, in order of preference. Other elements go by their position.
const IDENTIFYING_FIELDS: [&str; 3] = ["code", "name", "member"];

pub(super) struct Report {
    /// The values by their paths, such as `status.members.n1.quota_bytes`.
    fields: BTreeMap<String, Value>,
    /// The problems in `status`.
    pub(super) problems: Vec<Value>,
}

/// Runs a command of Kuorum as root.
pub(super) fn run_as_root(words: &[&str]) -> Printed {
    run_with(&[("KUORUM_USER", "root:root")], &[words, &["--output=json", "--timeout=15m"]].concat())
}

impl Report {
    pub(super) fn of(member: &Member) -> Report {
        let endpoints = format!("--endpoints={}", member.endpoint());
        let mut report = Report { fields: BTreeMap::new(), problems: Vec::new() };
        for (part, command) in PARTS {
            let words = Vec::from_iter(command.split(' ').chain([endpoints.as_str()]));
            // The exit code of `status` tells the health, so it may be other than 0.
            let printed = run_as_root(&words);
            let mut json: Value = serde_json::from_str(&printed.out).unwrap_or_else(|_| panic!("{printed:?}"));
            if let Some(Value::Array(problems)) = json.get_mut("problems") {
                problems.retain(|problem| !is_caused_by_load(problem));
                report.problems.clone_from(problems);
            }
            report.add(part.to_owned(), json);
        }
        report
    }

    fn add(&mut self, path: String, value: Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    self.add(format!("{path}.{name}"), field);
                }
            }
            Value::Array(elements) => {
                for (position, element) in elements.into_iter().enumerate() {
                    let identity = IDENTIFYING_FIELDS.iter().find_map(|field| element[field].as_str());
                    let name = identity.map_or_else(|| position.to_string(), str::to_owned);
                    self.add(format!("{path}.{name}"), element);
                }
            }
            value => drop(self.fields.insert(path, value)),
        }
    }

    /// The value at a path. Null if the report has no such field.
    pub(super) fn get(&self, path: &str) -> &Value {
        self.fields.get(path).unwrap_or(&Value::Null)
    }

    /// Returns a line for each field that differs in `restored`, unless one of the `excused` patterns matches it.
    pub(super) fn differences(&self, restored: &Report, excused: &[&str]) -> Vec<String> {
        let paths = BTreeSet::from_iter(self.fields.keys().chain(restored.fields.keys()));
        let mut lines = Vec::new();
        for path in paths {
            let (before, after) = (self.get(path), restored.get(path));
            if before != after && !excused.iter().any(|pattern| matches(pattern, path)) {
                lines.push(format!("{path}: was {before}, is {after}"));
            }
        }
        lines
    }
}

/// Returns true if `pattern` names the field at `path` or one of its parents. A `*` stands for any one name.
fn matches(pattern: &str, path: &str) -> bool {
    let mut names = path.split('.');
    pattern.split('.').all(|wanted| names.next().is_some_and(|name| wanted == "*" || wanted == name))
}
