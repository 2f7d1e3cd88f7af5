//! Helpers for tests, also for those of higher crates.

use kuorum_config::{Command, Config};

/// Parses these command-line arguments.
pub fn config(arguments: &[&str]) -> Config {
    match kuorum_config::parse(arguments.iter().map(Into::into), std::iter::empty()) {
        Ok(Command::Serve(config, _)) => *config,
        other => panic!("{arguments:?} gave {other:?}"),
    }
}
