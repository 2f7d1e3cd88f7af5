//! The YAML file of `--config-file`.
//!
//! Its keys are the flags' names, except for TLS, discovery and socket options, which are in sections. The types are
//! etcd's: a duration is whole nanoseconds (Kuorum also accepts `10m`), a list of URLs is one comma-separated string,
//! and other lists are YAML lists. As in etcd, keys are case-insensitive. A key without effect gets a warning. If it
//! concerns security the start is refused, since the member would be less protected than the file says.

use std::path::Path;

use kuorum_base::{clock, files};

use super::error::{ConfigError, Result, refused};
use super::flags::{self, Flag, FlagKind};
use super::legacy::{self, EXPERIMENTAL, Successor};
use super::settings::{self, FlagValue, Settings};
use super::yaml::{self, DroppedKey, Yaml, YamlNode};

/// The sections, with the flag that each key sets. A nested section has a dotted name. The TLS sections come first.
pub(super) const SECTIONS: [(&str, &[(&str, &str)]); 7] = [
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("auto-tls", "auto-tls"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
        ],
    ),
    ("discovery-config", &[("token", "discovery-token")]),
    (
        "discovery-config.client",
        &[
            ("endpoints", "discovery-endpoints"),
            ("dial-timeout", "discovery-dial-timeout"),
            ("request-timeout", "discovery-request-timeout"),
            ("keepalive-time", "discovery-keepalive-time"),
            ("keepalive-timeout", "discovery-keepalive-timeout"),
        ],
    ),
    (
        "discovery-config.client.secure",
        &[
            ("cert", "discovery-cert"),
            ("key", "discovery-key"),
            ("cacert", "discovery-cacert"),
            ("insecure-transport", "discovery-insecure-transport"),
            ("insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
        ],
    ),
    ("discovery-config.client.auth", &[("username", "discovery-user"), ("password", "discovery-password")]),
    ("socket-options", &[("reuse-port", "socket-reuse-port"), ("reuse-address", "socket-reuse-address")]),
];

/// Flags that have no YAML key in etcd.
pub(super) const FLAGS_WITHOUT_KEY: [&str; 5] =
    ["raft-read-timeout", "raft-write-timeout", "config-file", "version", "discovery-fallback"];

const TLS_SECTIONS: &str = "client-transport-security or peer-transport-security";
/// Sections in which an unknown key is an error.
const SECURITY_SECTIONS: [&str; 4] = [
    "client-transport-security",
    "peer-transport-security",
    "discovery-config.client.secure",
    "discovery-config.client.auth",
];

/// Keys that have no effect in etcd either, but appear in its sample file.
const SAMPLE_KEYS: [&str; 4] = ["discovery", "discovery-proxy", "discovery-fallback", "proxy"];

/// A smaller number was meant as seconds, not nanoseconds: this many seconds are three years.
const DURATION_NS_MIN: i64 = 100_000_000;
/// The smallest duration without a unit for etcd's keys. For some of them, a few milliseconds are a sensible value.
const ETCD_DURATION_NS_MIN: i64 = 1_000_000;

pub(super) fn read(path: &str) -> Result<Settings> {
    let text = files::named::read_text(Path::new(path)).map_err(|error| {
        let path = files::misplaced::concealed(Path::new(path)).display();
        refused(format!("config file {path} cannot be read: {}; name a readable YAML file", os_message(&error)))
    })?;
    let mut reader = ConfigFileReader { path, settings: Settings::for_file(), unknown: Vec::new() };
    let document =
        yaml::parse(&text).map_err(|error| reader.refuse(error.line, &format!("this is not YAML: {}", error.cause)))?;
    document.dropped.iter().try_for_each(|dropped| reader.dropped(dropped))?;
    match document.root.filter(|root| !root.is_null()) {
        Some(root) => reader.root(&root)?,
        None => {
            reader.settings.warn("the config file is empty, so all defaults apply", vec![("path", path.to_owned())])
        }
    }
    Ok(reader.settings)
}

struct ConfigFileReader<'a> {
    path: &'a str,
    settings: Settings,
    /// Keys outside of the security sections that set nothing.
    unknown: Vec<(String, YamlNode)>,
}

impl ConfigFileReader<'_> {
    fn root(&mut self, root: &YamlNode) -> Result<()> {
        let Some(entries) = root.mapping() else {
            let cause = format!("the file holds {root} instead of keys; write one `flag-name: value` a line");
            return Err(self.refuse(root.line, &cause));
        };
        let entries: Vec<(String, &YamlNode)> =
            entries.iter().map(|(key, value)| (key.to_lowercase(), value)).collect();
        // Legacy keys are read last, so that the current key wins if a file has both.
        let (legacy, current): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|(key, _)| key.starts_with(EXPERIMENTAL));
        current.into_iter().chain(legacy).try_for_each(|(key, value)| self.top_level(&key, value))?;
        std::mem::take(&mut self.unknown).iter().try_for_each(|(key, value)| self.unknown_key(key, value))
    }

    fn top_level(&mut self, key: &str, value: &YamlNode) -> Result<()> {
        if let Some((section, flags)) = SECTIONS.iter().find(|(section, _)| *section == key) {
            return self.section(section, flags, value);
        }
        let is_sectioned = SECTIONS.iter().any(|(_, flags)| flags.iter().any(|(_, flag)| *flag == key));
        match flags::all().find(|flag| flag.name == key) {
            Some(flag) if !is_sectioned && !FLAGS_WITHOUT_KEY.contains(&key) => self.put(flag, key, value),
            _ if SAMPLE_KEYS.contains(&key) => Ok(()),
            _ => self.legacy(key, value),
        }
    }

    /// Reads a legacy key of etcd 3.6 or older, or records an unknown key.
    fn legacy(&mut self, key: &str, value: &YamlNode) -> Result<()> {
        match legacy::successor(key) {
            Some(Successor::Flag(flag)) if self.settings.is_set(flag.name) => Ok(()),
            Some(Successor::Flag(flag)) => self.put(flag, key, value),
            Some(Successor::Gate(gate)) if value.is_null() || self.settings.names_gate(gate) => Ok(()),
            Some(Successor::Gate(gate)) => {
                let on = value.boolean().ok_or_else(|| self.type_error(key, value, "true or false"))?;
                legacy::preset_gate(&mut self.settings, gate, &on.to_string())
                    .map_err(|reason| self.refuse(value.line, &format!("invalid {key}: {reason}")))
            }
            None => {
                self.unknown.push((key.to_owned(), value.clone()));
                Ok(())
            }
        }
    }

    fn section(&mut self, section: &str, flags: &[(&str, &str)], value: &YamlNode) -> Result<()> {
        if value.is_null() {
            return Ok(());
        }
        for (key, value) in value.mapping().ok_or_else(|| self.type_error(section, value, "a section of keys"))? {
            let key = key.to_lowercase();
            let inner = format!("{section}.{key}");
            if let Some((section, flags)) = SECTIONS.iter().find(|(section, _)| *section == inner) {
                self.section(section, flags, value)?;
            } else if let Some((_, flag)) = flags.iter().find(|(name, _)| *name == key) {
                self.put(flags::find(flag).expect("sections name flags of the table"), &inner, value)?;
            } else if inner == "client-transport-security.skip-client-san-verification" {
                // etcd has this key, and checks the address only of peers.
                self.warn("a key in the config file has no effect", &inner, value.line);
            } else if SECURITY_SECTIONS.contains(&section) {
                let known = flags.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                let cause = format!("{section} has the unknown key {key:?}; remove it, or write one of {known}");
                return Err(self.refuse(value.line, &cause));
            } else {
                self.unknown.push((inner, value.clone()));
            }
        }
        Ok(())
    }

    fn put(&mut self, flag: &'static Flag, key: &str, value: &YamlNode) -> Result<()> {
        // In Go a null leaves the field unchanged.
        if value.is_null() {
            return Ok(());
        }
        let type_error = |wanted: &str| self.type_error(key, value, wanted);
        let wanted_number = if value.text().is_some() { "a number" } else { "a whole number" };
        let number = || value.integer().ok_or_else(|| type_error(wanted_number));
        let parsed = match flag.kind {
            FlagKind::Bool => FlagValue::Bool(value.boolean().ok_or_else(|| type_error("true or false"))?),
            FlagKind::Unsigned | FlagKind::Unsigned32 => match u64::try_from(number()?) {
                Ok(number) if flag.kind == FlagKind::Unsigned || u32::try_from(number).is_ok() => {
                    FlagValue::Unsigned(number)
                }
                Ok(_) => return Err(type_error("4294967295 at most")),
                Err(_) => return Err(type_error("a whole number that is not negative")),
            },
            FlagKind::Signed => {
                FlagValue::Signed(i64::try_from(number()?).map_err(|_| type_error("a smaller number"))?)
            }
            FlagKind::Duration => FlagValue::Duration(self.duration(flag, key, value)?),
            FlagKind::List if flag.name != "host-whitelist" => FlagValue::List(self.list(key, value)?),
            _ => return self.put_text(flag, key, value),
        };
        // etcd takes this 0 for a missing key.
        if flag.name != "self-signed-cert-validity" || parsed != FlagValue::Unsigned(0) {
            self.settings.put(flag, parsed);
        }
        Ok(())
    }

    fn duration(&mut self, flag: &Flag, key: &str, value: &YamlNode) -> Result<i64> {
        let type_error = || self.type_error(key, value, "a duration such as 10m, or whole nanoseconds");
        let Some(number) = value.integer() else {
            return value.text().and_then(|text| clock::duration::parse(text).ok()).ok_or_else(type_error);
        };
        let nanoseconds = i64::try_from(number).map_err(|_| type_error())?;
        let cause = format!("{key} is {nanoseconds} nanoseconds; give it a unit, as in {nanoseconds}s");
        if flag.name.starts_with("backup-") && (1..DURATION_NS_MIN).contains(&nanoseconds) {
            return Err(self.refuse(value.line, &cause));
        }
        if (1..ETCD_DURATION_NS_MIN).contains(&nanoseconds) {
            self.warn(&format!("in the config file, {cause}"), key, value.line);
        }
        Ok(nanoseconds)
    }

    /// Reads a string value. An empty one keeps the default, except for free-form text.
    fn put_text(&mut self, flag: &'static Flag, key: &str, value: &YamlNode) -> Result<()> {
        let number = value.integer().filter(|_| flag.name == "leader-priority").map(|number| number.to_string());
        let text = number.as_deref().or(value.text());
        let text = text.ok_or_else(|| self.type_error(key, value, "a string; put it in quotes"))?;
        let refuse = |cause: String| self.refuse(value.line, &cause);
        let parsed = match flag.kind {
            FlagKind::Text => FlagValue::Text(text.to_owned()),
            _ if text.is_empty() => return Ok(()),
            // etcd overrides whatever a file says here.
            FlagKind::SomeOf(_) => FlagValue::Text(text.to_owned()),
            FlagKind::OneOf(choices) if !choices.contains(&text) => {
                return Err(refuse(match key {
                    "initial-cluster-state" => format!("unexpected clusterState {text:?}"),
                    _ => format!("{key} has the invalid value {text:?}"),
                }));
            }
            _ => settings::parse(flag, text).map_err(|reason| {
                let verb = if flag.kind == FlagKind::Urls { "unexpected error setting up" } else { "invalid" };
                refuse(format!("{verb} {key}: {reason}"))
            })?,
        };
        self.settings.replace(flag, parsed);
        Ok(())
    }

    fn list(&self, key: &str, value: &YamlNode) -> Result<Vec<String>> {
        let Yaml::List(items) = &*value.value else {
            return Err(self.type_error(key, value, "a YAML list of strings, for example [stderr]"));
        };
        let type_error =
            |item: &YamlNode| self.type_error(&format!("an item of {key}"), item, "a string; put it in quotes");
        items.iter().map(|item| item.text().map(str::to_owned).ok_or_else(|| type_error(item))).collect()
    }

    /// Warns of an unknown key, or refuses it if it holds a security setting. A section with an anchor is only a merge
    /// source.
    fn unknown_key(&mut self, key: &str, value: &YamlNode) -> Result<()> {
        let name = normalize_key(key.rsplit('.').next().unwrap_or(key));
        let is_misspelt = ["client-", "peer-"].iter().any(|side| name.starts_with(side))
            && (name.contains("transport") || name.contains("security"));
        if (!value.has_anchor || is_misspelt)
            && let Some(inner) = tls_keys(value).next()
        {
            let cause =
                format!("{key:?} is not a section, and {inner} in it would have no effect; write {TLS_SECTIONS}");
            return Err(self.refuse(value.line, &cause));
        }
        // Ignoring a skip flag makes a member stricter, so it is not an error.
        let flag = tls_flag(&name).filter(|flag| !flag.contains("skip-"));
        if flag.is_some_and(|flag| is_enabled(value) && !self.settings.is_changed(flag)) {
            return Err(self.refuse(value.line, &format!("{key} has no effect here; put it below {TLS_SECTIONS}")));
        }
        if flag.is_none() && is_security_flag(&name) && is_enabled(value) && !self.settings.is_set(&name) {
            return Err(self.refuse(value.line, &format!("{key:?} has no effect; write {name} at the start of a line")));
        }
        self.warn("unknown key in the config file is ignored", key, value.line);
        Ok(())
    }

    /// Refuses a file in which a TLS setting is lost together with its section.
    fn dropped(&mut self, DroppedKey { key, node, replaced_by }: &DroppedKey) -> Result<()> {
        let why = match replaced_by {
            Some(replaced_by) if replaced_by.is_same(node) => return Ok(()),
            Some(replaced_by) => format!("line {} replaces it", replaced_by.line),
            None => "only the first YAML document counts, and --- begins another".to_owned(),
        };
        let kept: Vec<String> = replaced_by.iter().flat_map(tls_keys).collect();
        let is_tls = SECURITY_SECTIONS.contains(&key.to_lowercase().as_str());
        if let Some(lost) = tls_keys(node).find(|inner| is_tls && !kept.contains(inner)) {
            let cause = format!("{lost} of this {key} would have no effect: {why}; write the section once");
            return Err(self.refuse(node.line, &cause));
        }
        self.warn(&format!("a key in the config file is ignored: {why}"), key, node.line);
        Ok(())
    }

    fn type_error(&self, key: &str, value: &YamlNode, wanted: &str) -> ConfigError {
        self.refuse(value.line, &format!("{key} is {value}, must be {wanted}"))
    }

    fn refuse(&self, line: u64, cause: &str) -> ConfigError {
        refused(format!("config file {}, line {line}: {cause}", self.path))
    }

    fn warn(&mut self, message: &str, key: &str, line: u64) {
        let fields = vec![("key", key.to_owned()), ("path", self.path.to_owned()), ("line", line.to_string())];
        self.settings.warn(message, fields);
    }
}

/// Normalizes a key: removes the dashes, underscores and prefixes that people copy from flags, variables and web pages.
fn normalize_key(key: &str) -> String {
    let name = key.to_lowercase().replace('_', "-");
    name.trim_start_matches(|letter: char| !letter.is_alphanumeric()).trim_start_matches("etcd-").to_owned()
}

/// Returns true if ignoring this flag would weaken security or auditing.
fn is_security_flag(name: &str) -> bool {
    let groups = flags::GROUPS.iter().filter(|group| matches!(group.title, "Security" | "Auth" | "Audit"));
    let is_in_group = groups.flat_map(|group| group.flags).any(|flag| flag.name == name && !name.contains("skip-"));
    is_in_group || matches!(name, "plugin-trusted-keys" | "initial-policies" | "backup-recipients")
}

/// The flag of a TLS section that has this name, as a key or as a flag.
fn tls_flag(name: &str) -> Option<&'static str> {
    let mut keys = SECTIONS[..2].iter().flat_map(|(_, keys)| *keys);
    keys.find(|(key, flag)| *key == name || *flag == name).map(|(_, flag)| *flag)
}

/// The TLS settings enabled in a section, or in a direct subsection without an anchor.
fn tls_keys(section: &YamlNode) -> impl Iterator<Item = String> {
    let direct = section.mapping().into_iter().flatten();
    let below =
        direct.clone().filter(|(_, inner)| !inner.has_anchor).filter_map(|(_, inner)| inner.mapping()).flatten();
    direct
        .chain(below)
        .filter(|(_, value)| is_enabled(value))
        .map(|(key, _)| normalize_key(key))
        .filter(|key| tls_flag(key).is_some())
}

fn is_enabled(value: &YamlNode) -> bool {
    let is_empty = matches!(&*value.value, Yaml::List(items) if items.is_empty()) || value.text() == Some("");
    !value.is_null() && !is_empty && value.boolean() != Some(false)
}

/// The OS's error message without Rust's error number.
fn os_message(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split_once(" (os error").map_or(text.clone(), |(message, _)| message.to_lowercase())
}
