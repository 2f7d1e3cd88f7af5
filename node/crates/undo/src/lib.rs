//! `kuorum keys`: reads keys as they were, and writes them back while the cluster serves.
//!
//! ```text
//! live history, backups or a snapshot --copy--> spool --merge with the live keys--> plan --compare-and-swap--> cluster
//! ```
//!
//! It is an ordinary client, so permissions, policies, the quota and the audit log apply. A command runs on a worker
//! thread and blocks. The main thread drives the connections, and handles the signals.

mod archive;
mod arguments;
mod backups_hint;
mod changes;
mod cluster;
mod command;
mod cursor;
mod deletions;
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
    /// List the keys of a prefix, now or at an earlier moment.
    List(show::ListArgs),
    /// Print values, now or at an earlier moment.
    Get(show::GetArgs),
    /// List the keys that were deleted, changed or created since a moment.
    Diff(show::DiffArgs),
    /// List the changes of keys by time and prefix, each with the command that undoes it.
    Log(log::LogArgs),
    /// Write keys back as they were. Prints the plan, and writes only with --yes.
    ///
    /// With --through it undoes a row of `kuorum keys log`. Otherwise it creates the keys that are missing. It skips
    /// keys with a lease, and never overwrites a write that came after its plan. The restore as a whole is not atomic:
    /// run it again to continue. The exit code is 1 if a key had a conflict or was refused.
    Restore(restore::RestoreArgs),
}

/// The surroundings of a running command.
struct Invocation {
    runtime: Handle,
    line: CommandLine,
    interrupt: Interrupt,
}

/// An error has not been printed yet. With an exit code, the command has printed all.
pub fn execute(KeysArgs { command, words }: KeysArgs) -> Result<ExitCode> {
    let line = CommandLine::of(&words);
    interrupt::run_on_worker(move |runtime, interrupt| {
        let invocation = Invocation { runtime, line, interrupt };
        match command {
            KeysCommand::List(arguments) => show::list(&arguments, &invocation)?,
            KeysCommand::Get(arguments) => show::get(&arguments, &invocation)?,
            KeysCommand::Diff(arguments) => show::diff(&arguments, &invocation)?,
            KeysCommand::Log(arguments) => log::execute(&arguments, &invocation)?,
            KeysCommand::Restore(arguments) => return restore::execute(&arguments, &invocation),
        }
        Ok(ExitCode::SUCCESS)
    })
}
