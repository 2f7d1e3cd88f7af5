//! The flags of the member on which a command works.
//!
//! `kubectl exec` passes a container's variables on, but not its arguments. So without flags, a command takes those of
//! process 1, if that is a member.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use clap::Args;
use kuorum_client::usage::UsageError;
use kuorum_config::{Command, Config, Options};

use crate::cli::mistyped::flag_hint;

#[derive(Args, Debug)]
pub(in crate::cli) struct ServerFlags {
    /// The flags that the member is started with. ETCD_* variables and --config-file work as for the server. In a
    /// container, the default is the flags of the member that runs there.
    #[arg(value_name = "SERVER_FLAGS")]
    flags: Vec<OsString>,
}

impl ServerFlags {
    /// Returns true if no flags were given, and those of the member that runs as process 1 are used.
    pub(super) fn are_of_first_process(&self) -> bool {
        self.flags.is_empty() && flags_of_first_process().is_some()
    }

    /// Parses the flags as the server does. Returns `None` if they ask for help or for the version.
    pub(super) fn parse(
        self,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Result<Option<(Box<Config>, Options)>, UsageError> {
        let flags = if self.flags.is_empty() { flags_of_first_process().unwrap_or_default() } else { self.flags };
        match kuorum_config::parse_with_options(flags.into_iter(), environment) {
            Ok((Command::Serve(config, _), options)) => Ok(Some((config, options))),
            Ok((Command::PrintHelp(_) | Command::PrintVersion, _)) => Ok(None),
            Err(error) => match flag_hint(&error) {
                Some(hint) => Err(UsageError(format!("{error} ({hint})"))),
                None => Err(UsageError(error.to_string())),
            },
        }
    }
}

/// Returns the arguments of process 1. Returns `None` unless that is this binary, and was started as a member.
fn flags_of_first_process() -> Option<Vec<OsString>> {
    if fs::read_link("/proc/1/exe").ok()? != fs::read_link("/proc/self/exe").ok()? {
        return None;
    }
    let line = fs::read("/proc/1/cmdline").ok()?;
    let words = line.strip_suffix(b"\0")?.split(|byte| *byte == 0).skip(1);
    let flags = Vec::from_iter(words.map(|word| OsStr::from_bytes(word).to_owned()));
    flags.first()?.as_bytes().starts_with(b"-").then_some(flags)
}
