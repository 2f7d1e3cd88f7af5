//! Commands beside the server. Those for authors of plugins run on this machine alone. The others speak to a running
//! cluster, over the same port and protocol as any client.
//!
//! Each command writes its result to standard output, as a table for people or as JSON for programs. Progress and
//! errors go to standard error. The exit code is 0 if the command did what it was asked to, 1 if it did not, and 2 if
//! its words were not understood.

mod access;
pub mod backup;
mod login;
pub mod member;
pub mod plugin;
pub mod snapshot;

use std::io::{self, Write as _};

use anyhow::Context as _;
use tokio::runtime::Builder;

/// Writes a line to standard error, with control characters escaped. A reader that has gone away ends no command.
pub fn say(line: &str) {
    writeln!(io::stderr(), "{}", kuorum_base::trace::escaped_lines(line)).ok();
}

/// Does the work of a command that speaks to others.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build().context("the system gives no runtime")?;
    runtime.block_on(work)
}
