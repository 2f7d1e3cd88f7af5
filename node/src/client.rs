//! The client of a cluster: its connection, and its output for people.
//!
//! The commands use it. So does a founding member, which applies its policy file over a connection to itself.

pub(crate) mod code_cache;
pub(crate) mod connection;
pub(crate) mod login;
pub(crate) mod output;
pub(crate) mod probe;
pub(crate) mod race;
pub(crate) mod scratch_dir;
pub(crate) mod tls;
pub(crate) mod units;

use std::io::{self, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use tokio::runtime::Builder;

/// Writes a line to standard error, with control characters escaped. Ignores write errors.
pub fn say(line: &str) {
    writeln!(io::stderr(), "{}", kuorum_base::logging::escaped_lines(line)).ok();
}

/// Runs a command's network I/O on a runtime of its own.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build().context("the async runtime can't be started")?;
    runtime.block_on(work)
}

pub(crate) fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Kuorum's directory among the user's caches. `None` if the user has no home.
pub(crate) fn user_cache_dir() -> Option<PathBuf> {
    let caches = path_variable("XDG_CACHE_HOME").or_else(|| Some(path_variable("HOME")?.join(".cache")));
    Some(caches?.join("kuorum"))
}
