//! The values that were set, by flag name, before validation.
//!
//! Every source (command line, variables, file) stores typed values here under the names of the flag table. An unset
//! flag reads as the table's default.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use kuorum_base::clock::duration;
use kuorum_base::files::misplaced;

use super::Warning;
use super::flags::{self, Flag, FlagKind};
use super::gates::{FeatureGates, GateChoices};
use super::number::{self, NumberError};
use super::url::{self, Url};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum FlagValue {
    Text(String),
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    /// Nanoseconds; may be negative as Go's may.
    Duration(i64),
    Urls(Vec<Url>),
    /// In the order given.
    List(Vec<String>),
    Gates(GateChoices),
}

/// The values of one start, and the warnings about them.
#[derive(Debug, Default)]
pub(super) struct Settings {
    values: BTreeMap<&'static str, FlagValue>,
    /// The gates of legacy flags, which win over `--feature-gates`.
    pub(super) gate_overrides: GateChoices,
    /// The gates of legacy variables and keys, which `--feature-gates` wins over.
    pub(super) gate_fallbacks: GateChoices,
    /// How many flags, variables and keys have set gates.
    pub(super) gate_sources: usize,
    /// The flags whose URLs were followed by an empty value.
    pub(super) emptied_urls: Vec<&'static Flag>,
    /// Some of etcd's rules apply only to the command line and variables.
    pub(super) from_file: bool,
    pub(super) warnings: Vec<Warning>,
}

impl Settings {
    pub(super) fn for_file() -> Self {
        Self { from_file: true, ..Self::default() }
    }

    /// A later value replaces an earlier one. Feature gates are merged instead, as in etcd.
    pub(super) fn put(&mut self, flag: &'static Flag, mut value: FlagValue) {
        if flag.names_input_file() {
            self.conceal_secrets(flag, &mut value);
        }
        self.gate_sources += usize::from(flag.kind == FlagKind::Gates);
        match (self.values.get_mut(flag.name), value) {
            (Some(FlagValue::Gates(earlier)), FlagValue::Gates(later)) => earlier.merge(&later),
            (_, value) => drop(self.values.insert(flag.name, value)),
        }
    }

    /// Replaces each secret that stands in place of a file name. That is no error yet, since the member may never read
    /// the file.
    fn conceal_secrets(&mut self, flag: &Flag, value: &mut FlagValue) {
        let names = match value {
            FlagValue::Text(name) => std::slice::from_mut(name),
            FlagValue::List(names) => names.as_mut_slice(),
            other => wrong_kind(flag.name, other),
        };
        for name in names {
            if misplaced::is_content(name.as_str()) {
                misplaced::PLACEHOLDER.clone_into(name);
                let message = "a flag expects a file name, but has a key or the content of a file";
                self.warn(message, vec![("flag-name", flag.name.to_owned())]);
            }
        }
    }

    /// Replaces any earlier value, as a repeated YAML key does.
    pub(super) fn replace(&mut self, flag: &'static Flag, value: FlagValue) {
        self.values.remove(flag.name);
        self.put(flag, value);
    }

    /// Returns true if `--feature-gates` names this gate.
    pub(super) fn names_gate(&self, gate: &str) -> bool {
        matches!(self.values.get("feature-gates"), Some(FlagValue::Gates(named)) if named.has(gate))
    }

    pub(super) fn warn(&mut self, message: impl Into<String>, fields: Vec<(&'static str, String)>) {
        self.warnings.push(Warning { message: message.into(), fields });
    }

    /// Returns true if the flag was set, even to its default.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns true if the flag was set to something other than its default.
    pub(super) fn is_changed(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| *value != default(find_flag(name)))
    }

    /// The flags that were set, in the order of their names.
    pub(super) fn set_flags(&self) -> impl Iterator<Item = &'static Flag> {
        self.values.keys().map(|name| find_flag(name))
    }

    pub(super) fn text(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(FlagValue::Text(text)) => text,
            Some(other) => wrong_kind(name, other),
            None => find_flag(name).default,
        }
    }

    /// `None` if the text is empty.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    pub(super) fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            FlagValue::Bool(on) => on,
            other => wrong_kind(name, &other),
        }
    }

    pub(super) fn unsigned(&self, name: &str) -> u64 {
        match self.value(name) {
            FlagValue::Unsigned(count) => count,
            other => wrong_kind(name, &other),
        }
    }

    pub(super) fn signed(&self, name: &str) -> i64 {
        match self.value(name) {
            FlagValue::Signed(count) => count,
            other => wrong_kind(name, &other),
        }
    }

    /// In nanoseconds.
    pub(super) fn duration(&self, name: &str) -> i64 {
        match self.value(name) {
            FlagValue::Duration(nanoseconds) => nanoseconds,
            other => wrong_kind(name, &other),
        }
    }

    /// `None` for 0 and less.
    pub(super) fn positive(&self, name: &str) -> Option<Duration> {
        u64::try_from(self.duration(name)).ok().filter(|nanoseconds| *nanoseconds > 0).map(Duration::from_nanos)
    }

    pub(super) fn urls(&self, name: &str) -> Vec<Url> {
        match self.value(name) {
            FlagValue::Urls(urls) => urls,
            other => wrong_kind(name, &other),
        }
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        match self.value(name) {
            FlagValue::List(list) => list,
            other => wrong_kind(name, &other),
        }
    }

    pub(super) fn gates(&self) -> FeatureGates {
        let mut choices = self.gate_fallbacks.clone();
        match self.value("feature-gates") {
            FlagValue::Gates(named) => choices.merge(&named),
            other => wrong_kind("feature-gates", &other),
        }
        choices.merge(&self.gate_overrides);
        choices.gates()
    }

    fn value(&self, name: &str) -> FlagValue {
        self.values.get(name).cloned().unwrap_or_else(|| default(find_flag(name)))
    }
}

pub(super) fn default(flag: &Flag) -> FlagValue {
    parse(flag, flag.default).expect("the table's defaults are values of their kind")
}

/// The default of a flag, in command-line syntax.
pub(super) fn default_text(name: &str) -> &'static str {
    find_flag(name).default
}

fn find_flag(name: &str) -> &'static Flag {
    flags::find(name).expect("settings are asked for by names of the flag table")
}

fn wrong_kind(name: &str, value: &FlagValue) -> ! {
    panic!("flag {name} holds {value:?}, which is not of the kind asked for")
}

/// Parses a value as Go's flag package and etcd's own flag types do. The error is what follows
/// `invalid value "x" for flag -name: `.
pub(super) fn parse(flag: &Flag, text: &str) -> Result<FlagValue> {
    let message = |error: NumberError| anyhow!(error.flag_message());
    match flag.kind {
        FlagKind::Text => Ok(FlagValue::Text(text.to_owned())),
        FlagKind::Bool => number::boolean(text).map(FlagValue::Bool).ok_or_else(|| message(NumberError::Syntax)),
        FlagKind::Unsigned => number::unsigned(text).map(FlagValue::Unsigned).map_err(message),
        FlagKind::Unsigned32 => parse_unsigned_32(text),
        FlagKind::Signed => number::signed(text).map(FlagValue::Signed).map_err(message),
        // Go's flag package gives no more detail for durations either.
        FlagKind::Duration => duration::parse(text).map(FlagValue::Duration).map_err(|_| message(NumberError::Syntax)),
        // In etcd an empty value keeps the default.
        FlagKind::Urls if text.is_empty() && flag.default.is_empty() => Ok(FlagValue::Urls(Vec::new())),
        FlagKind::Urls if text.is_empty() => Ok(FlagValue::Urls(url::parse_list(flag.default)?)),
        FlagKind::Urls => Ok(FlagValue::Urls(url::parse_list(text)?)),
        FlagKind::Origins => parse_origins(text),
        FlagKind::List if text.is_empty() => Ok(FlagValue::List(Vec::new())),
        FlagKind::List => Ok(FlagValue::List(text.split(',').map(str::to_owned).collect())),
        FlagKind::OneOf(choices) if choices.contains(&text) => Ok(FlagValue::Text(text.to_owned())),
        FlagKind::OneOf(_) => bail!("invalid value"),
        FlagKind::SomeOf(choices) => match text.split(',').find(|word| !choices.contains(word)) {
            Some(word) => bail!("invalid value {word:?}"),
            None => Ok(FlagValue::Text(text.to_owned())),
        },
        FlagKind::Gates => GateChoices::parse(text).map(FlagValue::Gates),
    }
}

/// etcd has its own type for its only 32-bit flag, with `strconv`'s messages.
fn parse_unsigned_32(text: &str) -> Result<FlagValue> {
    let number = number::unsigned(text)
        .and_then(|number| u32::try_from(number).map_err(|_| NumberError::Range))
        .map_err(|error| anyhow!("strconv.ParseUint: parsing {text:?}: {}", error.strconv_message()))?;
    Ok(FlagValue::Unsigned(number.into()))
}

/// Parses `*`, or URLs, which are kept as written.
fn parse_origins(text: &str) -> Result<FlagValue> {
    if text == "*" {
        return Ok(FlagValue::List(vec![text.to_owned()]));
    }
    let urls = url::parse_list(text)?;
    Ok(FlagValue::List(urls.iter().map(|url| url.text().to_owned()).collect()))
}
