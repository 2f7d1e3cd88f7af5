//! Recognizes a mistyped command or server flag.

use clap::Command;
use kuorum_base::error_text::FlagFailure;
use kuorum_client::usage::suggestion;
use kuorum_config::ConfigError;

use super::{manual, syntax};

/// Returns true if an argument is a command, or similar to one.
pub(super) fn resembles_command(argument: &str) -> bool {
    let tree = syntax::tree();
    tree.find_subcommand(argument).is_some()
        || tree.try_get_matches_from([argument]).is_err_and(|error| suggestion(&error).is_some())
}

/// Says what became of an unknown server flag that etcd once had, or suggests one if it is mistyped.
pub fn server_flag_hint(error: &ConfigError) -> Option<String> {
    let message = error.to_string();
    let FlagFailure::Undefined { name } = FlagFailure::classify(&message) else { return None };
    if let Some(advice) = kuorum_config::dropped_flag_advice(name) {
        return Some(advice);
    }
    let flag = format!("--{name}");
    let server = Command::new("kuorum").args(manual::server_flags());
    Some(format!("did you mean '{}'?", suggestion(&server.try_get_matches_from(["kuorum", &flag]).err()?)?))
}
