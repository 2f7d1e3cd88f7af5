//! Recognizes a mistyped command or server flag, and a command of etcdctl.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};
use kuorum_base::error_text::FlagFailure;
use kuorum_client::usage::{UsageError, suggestion};
use kuorum_config::ConfigError;

use super::{manual, syntax};

/// The commands that Kuorum leaves to etcdctl.
const ETCDCTL_COMMANDS: &[&str] = &[
    "alarm",
    "auth",
    "compaction",
    "defrag",
    "elect",
    "endpoint",
    "lease",
    "lock",
    "make-mirror",
    "member add",
    "member list",
    "member promote",
    "member remove",
    "member update",
    "move-leader",
    "role",
    "txn",
    "user",
    "watch",
];
/// The commands of etcdctl that `kuorum keys` has too.
const KEYS_COMMANDS: &[&str] = &["del", "get", "put"];
const COMMAND_FIRST: &str = "the command comes first, as in `kuorum status --endpoints=127.0.0.1:2379`";

/// Returns true if an argument is a command, or similar to one.
pub(super) fn resembles_command(argument: &str) -> bool {
    let tree = syntax::tree();
    tree.find_subcommand(argument).is_some()
        || tree.try_get_matches_from([argument]).is_err_and(|error| suggestion(&error).is_some())
}

/// Converts clap's error. `path` has the commands that were recognized, each with a leading space.
pub(super) fn usage_error(path: &str, error: clap::Error) -> UsageError {
    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(word) = error.get(ContextKind::InvalidSubcommand)
        && let Some(hint) = etcdctl_hint(format!("{path} {word}").trim_start())
    {
        return UsageError(format!("unrecognized subcommand '{word}' ({hint})"));
    }
    UsageError::from(error)
}

/// Says what to do about a command line that the server refuses: a flag or its value is wrong, or a command was meant.
pub fn server_flag_hint(error: &ConfigError) -> Option<String> {
    flag_hint(error).or_else(|| command_hint(error))
}

/// Says what became of an unknown server flag that etcd once had, or suggests one if it is mistyped. For an invalid
/// value, says what the flag takes.
pub(super) fn flag_hint(error: &ConfigError) -> Option<String> {
    let message = error.to_string();
    let name = match FlagFailure::classify(&message) {
        FlagFailure::Undefined { name } => name,
        FlagFailure::BadValue { name } => return kuorum_config::value_advice(name),
        FlagFailure::NotAFlag { .. } | FlagFailure::Other => return None,
    };
    if let Some(advice) = kuorum_config::dropped_flag_advice(name) {
        return Some(advice);
    }
    let flag = format!("--{name}");
    let server = Command::new("kuorum").args(manual::server_flags());
    Some(format!("did you mean '{}'?", suggestion(&server.try_get_matches_from(["kuorum", &flag]).err()?)?))
}

/// Recognizes arguments that reached the server, but were meant for a command of Kuorum or of etcdctl.
fn command_hint(error: &ConfigError) -> Option<String> {
    let message = error.to_string();
    let tree = syntax::tree();
    match FlagFailure::classify(&message) {
        FlagFailure::Undefined { name } => {
            // `status` has the connection flags, which etcdctl also takes before its command.
            let is_known = tree.find_subcommand("status")?.get_arguments().any(|flag| flag.get_long() == Some(name));
            is_known.then(|| format!("--{name} is a flag of a command, not of the server: {COMMAND_FIRST}"))
        }
        FlagFailure::NotAFlag { word } if tree.find_subcommand(word).is_some() => {
            Some(format!("'{word}' is a command: {COMMAND_FIRST}"))
        }
        FlagFailure::NotAFlag { word } => etcdctl_hint(word),
        FlagFailure::BadValue { .. } | FlagFailure::Other => None,
    }
}

fn etcdctl_hint(command: &str) -> Option<String> {
    if KEYS_COMMANDS.contains(&command) {
        return Some(format!("did you mean 'kuorum keys {command}'?"));
    }
    let is_known = ETCDCTL_COMMANDS.contains(&command);
    is_known.then(|| format!("'{command}' is a command of etcdctl: run it with etcdctl, which works with Kuorum"))
}
