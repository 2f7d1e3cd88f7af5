//! The entry point of `kuorum plugin`. The commands are in the crate `kuorum-plugin-tools`.

use std::ffi::OsString;
use std::process::ExitCode;

pub use super::quota;

/// Runs `kuorum plugin` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    super::run_command("plugin", arguments, std::iter::empty())
}
