//! `ETCD_*` environment variables, which set the flags that the command line does not.
//!
//! A variable's name is `ETCD_` and the flag's name in upper case, with `_` for `-`. An empty value counts as unset. A
//! variable that names no flag gets a warning, so that a typo is found. A trailing carriage return is dropped, so that
//! an environment file may be saved with CRLF.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kuorum_base::environment::without_carriage_return;
use kuorum_base::files::named::is_directory_in_use;

use super::error::{Result, refused};
use super::flags::{self, FlagKind};
use super::legacy::{self, Successor};
use super::settings::{self, Settings};
use super::validate::default_data_dir;

/// Variables that set no flag but are ignored without a warning. etcd's builds and tests use most of them.
const IGNORED: [&str; 4] = ["ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY", "ETCD_CONFIG_FILE"];

/// A variable that sets a flag.
struct Variable<'a> {
    name: &'a str,
    text: &'a str,
    /// True if the value only adds to the gates of another source.
    is_optional: bool,
}

/// Collects the variables, each without a trailing carriage return.
///
/// Earlier releases kept that character, so a member may have its data in a directory whose name ends with it. Such a
/// variable keeps its value, because the member would otherwise start empty beside its data.
pub(super) fn collect(
    settings: &mut Settings,
    variables: impl Iterator<Item = (String, String)>,
) -> BTreeMap<String, String> {
    let mut environment = BTreeMap::new();
    for (name, text) in variables {
        let clean = without_carriage_return(&text);
        let directory = directory_of(&name, &text).filter(|dir| clean != text && is_directory_in_use(dir));
        let Some(directory) = directory else {
            environment.insert(name, clean.to_owned());
            continue;
        };
        let message = "a variable keeps its carriage return, because a directory with that name has data; to drop it, \
                       stop the member and rename the directory";
        settings.warn(message, vec![("environment-variable", name.clone()), ("path", directory.display().to_string())]);
        environment.insert(name, text);
    }
    environment
}

/// The directory that a member creates for this variable, if there is one.
fn directory_of(variable: &str, text: &str) -> Option<PathBuf> {
    match variable {
        "ETCD_DATA_DIR" | "ETCD_WAL_DIR" | "ETCD_BACKUP_DIR" | "ETCD_BACKUP_TO" => Some(text.into()),
        "ETCD_NAME" => Some(default_data_dir(text)),
        _ => None,
    }
}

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
                let is_optional = flag.kind == FlagKind::Gates && settings.gate_sources > 0;
                let filled = settings::parse(flag, text).map(|value| settings.put(flag, value));
                check(settings, &Variable { name: &variable, text, is_optional }, filled)?;
            }
        }
        known.insert(variable);
    }
    let has_gates = settings.gate_sources > 0;
    for (variable, text) in environment.iter().filter(|(name, _)| name.starts_with("ETCD_") && !known.contains(*name)) {
        let name = variable.trim_start_matches("ETCD_").to_lowercase().replace('_', "-");
        if let Some(successor) = legacy::successor(&name) {
            let filled = legacy::fill(settings, successor, text);
            let is_optional = has_gates && matches!(successor, Successor::Gate(_));
            check(settings, &Variable { name: variable, text, is_optional }, filled)?;
        } else if !IGNORED.contains(&variable.as_str()) && !is_removed(variable) {
            // The value is not logged, since it may be a password: some images take root's from ETCD_ROOT_PASSWORD.
            let mut fields = vec![("environment-variable", variable.clone())];
            fields.extend(legacy::dropped_flag_advice(&name).map(|advice| ("reason", advice)));
            settings.warn("unrecognized environment variable", fields);
        }
    }
    Ok(())
}

/// Refuses an invalid value. An optional variable gets a warning instead, since members that run with such a value must
/// start again.
fn check(settings: &mut Settings, variable: &Variable<'_>, filled: anyhow::Result<()>) -> Result<()> {
    let Variable { name, text, is_optional } = *variable;
    let Err(reason) = filled else { return Ok(()) };
    if !is_optional {
        return Err(refused(format!("invalid value {text:?} for {name}: {reason}")));
    }
    let fields = vec![("environment-variable", name.to_owned()), ("reason", reason.to_string())];
    settings.warn("invalid environment variable is ignored", fields);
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
