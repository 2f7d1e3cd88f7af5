//! Usage errors. Each is one line, with a hint where one is known and without anything that could be a password.

use std::fmt;

use bytes::Bytes;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use kuorum_base::files::misplaced;
use kuorum_plugin_host::ManifestKey;

use crate::output;

/// The most characters of an argument that an error repeats.
const REPEATED_CHARS_MAX: usize = 40;

/// A mistake on the command line. The exit code is 2.
#[derive(Debug)]
pub struct UsageError(pub String);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

impl From<clap::Error> for UsageError {
    fn from(mut error: clap::Error) -> Self {
        let typed = match error.kind() {
            ErrorKind::UnknownArgument => ContextKind::InvalidArg,
            ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
            _ => ContextKind::InvalidValue,
        };
        let hint = suggestion(&error).map(|similar| format!(" (did you mean '{similar}'?)")).unwrap_or_default();
        if let Some(text) = error.get(typed).map(ToString::to_string) {
            error.insert(typed, ContextValue::String(redact(&text)));
        }
        // The list of all subcommands is too long for one line.
        error.remove(ContextKind::ValidSubcommand);
        // The paragraphs after the first hold clap's tips and the usage.
        let text = error.to_string();
        let lines: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        Self(format!("{}{hint}", lines.join(" ").trim_start_matches("error: ")))
    }
}

/// Prepares an argument for an error: escapes it, and cuts it where a password could begin, as in `root:secret`.
/// Hides all of a key.
pub fn redact(text: &str) -> String {
    // The name of an unknown flag is what the user needs to see. Its value is cut below.
    let is_flag = text.strip_prefix("--").is_some_and(|name| name.starts_with(char::is_alphabetic));
    if !is_flag && misplaced::is_content(text) {
        return misplaced::PLACEHOLDER.to_owned();
    }
    let head = text.split_inclusive([':', '=', '@']).next().unwrap_or_default();
    let head: String = head.chars().take(REPEATED_CHARS_MAX).collect();
    format!("{}{}", kuorum_base::logging::escaped(&head), if head == text { "" } else { "..." })
}

/// Returns the command, flag or value that is most similar to the mistyped one.
pub fn suggestion(error: &clap::Error) -> Option<String> {
    let kinds = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
    match kinds.into_iter().find_map(|kind| error.get(kind))? {
        ContextValue::Strings(ascending) => ascending.last().cloned(),
        single => Some(single.to_string()),
    }
}

/// Parses a key prefix, and warns if it looks like a glob.
pub fn prefix(flag: &str, text: &str) -> Result<Bytes, String> {
    warn_of_wildcard(flag, text.as_bytes());
    Ok(ManifestKey::parse(text).map_err(|error| error.to_string())?.0.into())
}

/// Warns about a prefix such as `/config/*`. A `*` is a literal character, so it matches next to nothing.
pub fn warn_of_wildcard(origin: &str, prefix: &[u8]) {
    if prefix.contains(&b'*') {
        let text = String::from_utf8_lossy(prefix);
        let meant = text.split('*').next().unwrap_or_default();
        output::warn_later(format!(
            "{origin}: * is not a wildcard in {text:?}; to match all such keys, use the prefix {meant:?}"
        ));
    }
}

/// Parses the value of a flag that names a cluster.
pub fn cluster_id(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).map_err(|_| "expected a cluster id, such as cdf818194e3a8c32")
}
