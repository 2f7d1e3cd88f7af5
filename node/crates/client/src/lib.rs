//! The client of a cluster: its connection, the flags that describe it, and its output for people.
//!
//! The commands use it. So does an initial member, which applies its policy file over a connection to itself.

pub mod access;
pub mod backups;
pub mod code_cache;
pub mod connection;
pub mod consent;
pub mod flag_values;
pub mod help;
pub mod login;
pub mod output;
pub mod probe;
pub mod race;
pub mod scratch_dir;
pub mod tls;
pub mod units;
pub mod usage;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use kuorum_base::environment;
use kuorum_base::files::misplaced;
use tokio::runtime::Builder;

/// Writes a line to standard error, with control characters escaped. Ignores write errors.
pub fn say(line: &str) {
    let line = kuorum_base::files::pinned::with_names(line);
    let line = kuorum_base::url_secrets::redacted(&line);
    writeln!(io::stderr(), "{}", kuorum_base::logging::escaped_lines(&line)).ok();
}

pub const UNWRITABLE: &str = "standard output can't be written";

/// Writes to standard output, with control characters escaped. A closed pipe is not an error.
pub fn print(text: &str) -> Result<()> {
    match io::stdout().write_all(kuorum_base::logging::escaped_lines(text).as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error).context(UNWRITABLE),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns the exit code of a command that has already printed its result or its error.
pub fn exit_code(has_succeeded: bool) -> ExitCode {
    if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a command's network I/O on a runtime of its own.
pub fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build().context("the async runtime can't be started")?;
    runtime.block_on(work)
}

/// Returns the path in an environment variable, or `None` if the variable is unset or empty. A secret in its place is
/// concealed.
pub fn path_variable(name: &str) -> Option<PathBuf> {
    let path = match environment::variable(name) {
        Some(text) => PathBuf::from(text),
        // A path need not be UTF-8.
        None => PathBuf::from(std::env::var_os(name)?),
    };
    (!path.as_os_str().is_empty()).then(|| misplaced::concealed(&path).to_owned())
}

/// Returns Kuorum's directory in the user's cache directory, or `None` if the user has no home.
pub fn user_cache_dir() -> Option<PathBuf> {
    let caches = path_variable("XDG_CACHE_HOME").or_else(|| Some(path_variable("HOME")?.join(".cache")));
    Some(caches?.join("kuorum"))
}
