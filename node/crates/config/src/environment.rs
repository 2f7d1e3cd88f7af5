//! `ETCD_*` environment variables, which set the flags that the command line does not.
//!
//! A variable's name is `ETCD_` and the flag's name in upper case, with `_` for `-`. An empty value counts as unset. A
//! variable that names no flag gets a warning, so that a typo is found.

use std::collections::{BTreeMap, BTreeSet};

use super::error::{Result, refused};
use super::settings::{self, Settings};
use super::{flags, legacy};

/// Variables that set no flag but are ignored without a warning. etcd's builds and tests use most of them.
const IGNORED: [&str; 4] = ["ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_CONFIG_FILE"];

pub(super) fn fill(settings: &mut Settings, environment: &BTreeMap<String, String>) -> Result<()> {
    let mut known = BTreeSet::new();
    for flag in flags::all().filter(|flag| !matches!(flag.name, "version" | "config-file")) {
        let variable = variable_name(flag.name);
        if let Some(text) = environment.get(&variable).filter(|text| !text.is_empty()) {
            if settings.is_set(flag.name) {
                // etcd 3.7 refuses to start here. The command line wins instead, because scripts written
                // for older etcd releases rely on it.
                let message = "environment variable is shadowed by corresponding command-line flag";
                settings.warn(message, vec![("environment-variable", variable.clone())]);
            } else {
                let value = settings::parse(flag, text)
                    .map_err(|reason| refused(format!("invalid value {text:?} for {variable}: {reason}")))?;
                settings.put(flag, value);
            }
        }
        known.insert(variable);
    }
    let has_gates = settings.is_set("feature-gates");
    for (variable, text) in environment.iter().filter(|(name, _)| name.starts_with("ETCD_") && !known.contains(*name)) {
        let is_legacy = legacy::fill(settings, variable, text, has_gates)?;
        if !is_legacy && !IGNORED.contains(&variable.as_str()) && !is_removed(variable) {
            // The value is not logged, since it may be a password: some images take root's from ETCD_ROOT_PASSWORD.
            settings.warn("unrecognized environment variable", vec![("environment-variable", variable.clone())]);
        }
    }
    Ok(())
}

/// The names of the variables that would set a flag.
pub(super) fn flag_variables(environment: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    let names = flags::all().map(|flag| variable_name(flag.name)).filter(|name| !IGNORED.contains(&name.as_str()));
    names.filter(|name| environment.get(name).is_some_and(|text| !text.is_empty()))
}

/// `some-flag` -> `ETCD_SOME_FLAG`.
pub(super) fn variable_name(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

fn is_removed(variable: &str) -> bool {
    flags::REMOVED.iter().any(|flag| variable_name(flag) == variable)
}
