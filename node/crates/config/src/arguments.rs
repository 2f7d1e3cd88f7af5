//! Parses the command line as Go's `flag` package does.
//!
//! `-x`, `--x`, `--x=v` and `--x v` are equivalent. A boolean takes its value only after `=`. The last of a repeated
//! flag wins, except that feature gates are merged, and that an empty value keeps earlier URLs. `--` or the first
//! positional argument ends the flags, and etcd accepts no positional arguments. Parsing stops at the first error, or
//! at `-h`.

use std::ffi::OsString;

use kuorum_base::error_text::UNDEFINED_FLAG;
use kuorum_base::files::misplaced;

use super::error::{ConfigError, Result, refused};
use super::flags::{self, Flag, FlagKind};
use super::legacy::{self, Successor};
use super::settings::{self, FlagValue, Settings};
use super::url;

pub(super) enum ParsedArguments {
    Version,
    Help,
    Settings(Box<Settings>),
}

pub(super) fn read(arguments: impl Iterator<Item = OsString>) -> Result<ParsedArguments> {
    let mut arguments = arguments.map(|argument| argument.into_string()).peekable();
    refuse_subcommands(arguments.peek())?;
    let mut settings = Settings::default();
    let mut legacy_gates = Vec::new();
    while let Some(argument) = arguments.next() {
        let argument = utf8(argument)?;
        let word = match argument.strip_prefix('-') {
            None | Some("") => return Err(not_a_flag(&argument)),
            Some("-") => match arguments.next() {
                Some(word) => return Err(not_a_flag(&utf8(word)?)),
                None => break,
            },
            Some(word) => word.strip_prefix('-').unwrap_or(word),
        };
        let (name, text) = word.split_once('=').map_or((word, None), |(name, text)| (name, Some(text.to_owned())));
        if name.is_empty() || name.starts_with('-') {
            return Err(ConfigError::Usage(format!("bad flag syntax: {}", without_secret(&argument))));
        }
        if matches!(name, "h" | "help") {
            return Ok(ParsedArguments::Help);
        }
        if flags::REMOVED.contains(&name) {
            settings.warn("flag is no longer supported - ignoring", vec![("flag-name", name.to_owned())]);
            continue;
        }
        let found = flags::find(name).map(Successor::Flag);
        let flag = match found.or_else(|| legacy::successor(name)) {
            Some(Successor::Flag(flag)) => flag,
            Some(Successor::Gate(gate)) => {
                let text = text.unwrap_or_else(|| "true".to_owned());
                legacy_gates.push((name.to_owned(), gate, text));
                continue;
            }
            None => return Err(ConfigError::Usage(format!("{UNDEFINED_FLAG}{name}"))),
        };
        let text = match text {
            None if !matches!(flag.kind, FlagKind::Bool) => arguments.next().map(utf8).transpose()?,
            text => text,
        };
        put(&mut settings, flag, text)?;
    }
    // Legacy gate flags override --feature-gates, regardless of their order.
    for (name, gate, text) in legacy_gates {
        legacy::override_gate(&mut settings, gate, &text)
            .map_err(|reason| ConfigError::Usage(format!("invalid value {text:?} for -{name}: {reason}")))?;
    }
    if settings.bool("version") {
        return Ok(ParsedArguments::Version);
    }
    Ok(ParsedArguments::Settings(Box::new(settings)))
}

fn put(settings: &mut Settings, flag: &'static Flag, text: Option<String>) -> Result<()> {
    if flag.kind == FlagKind::Urls && settings.is_set(flag.name) {
        settings.emptied_urls.retain(|emptied| *emptied != flag);
        if text.as_deref() == Some("") {
            settings.emptied_urls.push(flag);
            return Ok(());
        }
        // etcd skips a single URL that it has already. Following it would open listeners that the last flag leaves out.
        let earlier = settings.urls(flag.name);
        if earlier.len() > 1 && earlier.iter().any(|url| Some(url.text()) == text.as_deref()) {
            let fields = vec![("flag-name", flag.name.to_owned()), ("earlier-urls", url::join(&earlier))];
            settings
                .warn("a repeated flag replaces its earlier URLs with one of them; etcd would keep them all", fields);
        }
    }
    settings.put(flag, value(flag, text)?);
    Ok(())
}

fn value(flag: &'static Flag, text: Option<String>) -> Result<FlagValue> {
    let name = flag.name;
    let Some(text) = text else {
        return match flag.kind {
            FlagKind::Bool => Ok(FlagValue::Bool(true)),
            _ => Err(ConfigError::Usage(format!("flag needs an argument: -{name}"))),
        };
    };
    settings::parse(flag, &text).map_err(|reason| {
        ConfigError::Usage(match flag.kind {
            FlagKind::Bool => format!("invalid boolean value {text:?} for -{name}: {reason}"),
            _ => format!("invalid value {text:?} for flag -{name}: {reason}"),
        })
    })
}

/// Says which values a flag takes, since etcd's error does not. `name` has no leading dashes.
pub fn value_advice(name: &str) -> Option<String> {
    let flag = flags::find(name)?;
    let default = flag.default;
    let expected = match flag.kind {
        FlagKind::Unsigned | FlagKind::Signed if name.ends_with("-bytes") => {
            "a whole number of bytes without a unit: 1 MiB is 1048576, and 1 GiB is 1073741824".to_owned()
        }
        FlagKind::Unsigned => format!("a whole number of 0 or more, without a unit; the default is {default}"),
        FlagKind::Signed => format!("a whole number without a unit; the default is {default}"),
        FlagKind::Duration => "a duration with a unit, such as 500ms, 30s, 10m or 24h".to_owned(),
        FlagKind::OneOf(choices) => format!("one of: {}", choices.join(", ")),
        _ => return None,
    };
    Some(format!("--{name} takes {expected}"))
}

fn not_a_flag(word: &str) -> ConfigError {
    refused(format!("{:?} is not a valid flag", without_secret(word)))
}

/// A key may have lost its flag, for example to a space after the `=`.
fn without_secret(argument: &str) -> &str {
    if misplaced::is_content(argument) { misplaced::PLACEHOLDER } else { argument }
}

fn utf8(argument: Result<String, OsString>) -> Result<String> {
    argument.map_err(|bytes| ConfigError::Usage(format!("argument {bytes:?} is not UTF-8")))
}

/// Refuses etcd's proxy subcommands, which are separate programs in etcd's binary.
fn refuse_subcommands(first: Option<&Result<String, OsString>>) -> Result<()> {
    match first {
        Some(Ok(word)) if matches!(word.as_str(), "gateway" | "grpc-proxy") => {
            Err(refused(format!("etcd's {word} is not available in this release; run the one that comes with etcd")))
        }
        _ => Ok(()),
    }
}
