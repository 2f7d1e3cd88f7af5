//! `kuorum keys`: reads and writes keys, also as they were, and writes those back while the cluster serves.
//!
//! ```text
//! live history, backups or a snapshot --copy--> spool --merge with the live keys--> plan --compare-and-swap--> cluster
//! ```
//!
//! - The *source* has the past keys: the live history of the cluster, backups or a snapshot.
//! - A *spool* is a scratch file of records, for data that does not fit into memory.
//! - A *span* is a range of revisions whose writes are undone. A *row* of `kuorum keys log` describes one.
//! - The *reverse* of a restore takes back the writes of that restore.
//!
//! `kuorum keys` is an ordinary client, so permissions, policies, the quota and the audit log apply. A command runs
//! on a worker thread and blocks. The main thread drives the connections, and handles the signals.

mod archive;
mod arguments;
mod backups_hint;
mod changes;
mod cluster;
mod command;
mod cursor;
mod deletions;
mod edit;
mod interrupt;
mod journal;
mod kept_keys;
mod kubernetes;
mod log;
mod origin;
mod plan;
mod printer;
mod report;
mod restore;
mod resume;
mod show;
mod source;
mod spool;
mod summary;
mod watch;
mod write;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use tokio::runtime::Handle;

use self::command::CommandLine;
use self::interrupt::Interrupt;

#[derive(Args, Debug)]
pub struct KeysArgs {
    #[command(subcommand)]
    command: KeysCommand,
    /// The normalized command line, from which further commands are derived.
    #[arg(skip)]
    pub words: Vec<OsString>,
}

#[derive(Subcommand, Debug)]
enum KeysCommand {
    /// List the keys of a prefix, now or at an earlier time or revision.
    List(show::ListArgs),
    /// Print values, now or at an earlier time or revision.
    Get(show::GetArgs),
    /// Write a value to a key.
    ///
    /// The write is sent once. If its outcome is unknown, the error says so.
    Put(edit::PutArgs),
    /// Delete a key, or the keys of a prefix, and print their number.
    ///
    /// `del` is an alias. The delete is atomic, and is sent once. `kuorum keys log` lists the command that undoes it.
    #[command(alias = "del")]
    Delete(edit::DeleteArgs),
    /// List the keys that were deleted, changed or created since a time or revision.
    Diff(show::DiffArgs),
    /// List the changes of keys by time and prefix, each with the command that undoes it.
    Log(log::LogArgs),
    /// Write keys back as they were. Prints the plan, and writes only with --yes.
    ///
    /// By default, the command creates the keys that are missing. With --through, it undoes a row of `kuorum keys log`.
    /// It skips keys with a lease, and never overwrites a write that came after its plan. A restore is not atomic: if
    /// it is interrupted, run it again to continue. The exit code is 1 if a key had a conflict or was refused.
    Restore(restore::RestoreArgs),
}

/// The context of a running `keys` command: the runtime, its own command line, and its signal state.
struct Invocation {
    runtime: Handle,
    line: CommandLine,
    interrupt: Interrupt,
}

/// Runs a `kuorum keys` command. The caller must print an error. With an exit code, all output is already printed.
pub fn execute(KeysArgs { command, words }: KeysArgs) -> Result<ExitCode> {
    let line = CommandLine::of(&words);
    interrupt::run_on_worker(move |runtime, interrupt| {
        let invocation = Invocation { runtime, line, interrupt };
        match command {
            KeysCommand::List(arguments) => show::list(&arguments, &invocation)?,
            KeysCommand::Get(arguments) => show::get(&arguments, &invocation)?,
            KeysCommand::Put(arguments) => edit::put(arguments)?,
            KeysCommand::Delete(arguments) => edit::delete(&arguments)?,
            KeysCommand::Diff(arguments) => show::diff(&arguments, &invocation)?,
            KeysCommand::Log(arguments) => log::execute(&arguments, &invocation)?,
            KeysCommand::Restore(arguments) => return restore::execute(&arguments, &invocation),
        }
        Ok(ExitCode::SUCCESS)
    })
}
