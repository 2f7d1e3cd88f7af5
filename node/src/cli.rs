//! The subcommands of `kuorum`, as one clap tree. The server's Go-style flags are parsed by `kuorum_config` instead.
//!
//! A command writes its result to standard output, as a table or as JSON. Progress and errors go to standard error. The
//! exit code is 0 on success, 1 on failure, and 2 after a usage error.
//!
//! The doc comments of types that derive clap's traits are the help texts. `docs/reference/cli.md` is generated from
//! them.

#[cfg(test)]
mod advice_tests;
pub mod backup;
mod check;
mod console;
mod help_layout;
mod job_login;
mod manual;
pub mod member;
mod mistyped;
pub mod plugin;
pub mod quota;
mod rollout;
pub mod snapshot;
mod status;
mod syntax;
#[cfg(test)]
mod tests;
mod top;
mod upgrade;

use std::ffi::OsString;
use std::iter;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{FromArgMatches as _, Parser};
use kuorum_base::progress::{self, LineOutput};
pub use kuorum_client::say;
use kuorum_client::usage::UsageError;
use kuorum_client::{UNWRITABLE, output, print};

#[doc(hidden)]
pub use self::manual::with_commands;
pub use self::mistyped::server_flag_hint;

/// A replicated key-value store that speaks the etcd v3.7 API.
///
/// Without a command, kuorum starts a server. `--help` shows the common options of the server or of a command.
/// `kuorum help server` and `kuorum help COMMAND` show all options.
#[derive(Parser, Debug)]
#[command(name = "kuorum", bin_name = "kuorum", no_binary_name = true, disable_help_subcommand = true)]
enum Cli {
    /// Show the health of a running cluster, and what to do about each problem.
    ///
    /// The exit code is 0 if the cluster is healthy, and 1 if it has a problem or does not answer. With authentication
    /// on, this needs root or the role kuorum-monitor.
    ///
    /// During a migration from etcd, it shows the followers on this machine, and exits with 0 if they are ready to take
    /// over.
    Status(Box<status::StatusArgs>),
    /// Show which prefixes are largest and busiest, and who calls most.
    ///
    /// A prefix includes those below it. Sizes count keys and their current values. Calls are estimated from a sample
    /// on each member. A user who is not root sees only the keys that they may read.
    Top(Box<top::TopArgs>),
    /// Serve the web console on this machine, for any cluster that the command can reach.
    ///
    /// The members need no flag. The console uses the command's client certificate and user, and prints a link that
    /// works once.
    Console(Box<console::ConsoleArgs>),
    /// Check whether a machine is suitable for a member.
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Write, test and operate plugins.
    Plugin(Box<kuorum_plugin_tools::arguments::PluginArgs>),
    /// Show and set the storage quota of a running cluster.
    Quota(Box<quota::QuotaArgs>),
    /// Save, inspect, verify and restore snapshots in etcd's format.
    #[command(subcommand)]
    Snapshot(Box<snapshot::SnapshotCommand>),
    /// Take, list, verify, copy and restore backups.
    #[command(subcommand)]
    Backup(Box<backup::BackupCommand>),
    /// Read and write keys, see them as they were, and undo a mistake.
    Keys(Box<kuorum_undo::KeysArgs>),
    /// Replace or repair a member, or recover from a lost quorum in a pod.
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Show the members' builds, and finalize a rolling upgrade.
    Upgrade(Box<upgrade::UpgradeArgs>),
    /// Print the version.
    Version,
    /// Print a completion script for a shell.
    ///
    /// For bash, add this line to ~/.bashrc: `source <(kuorum completions bash)`
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command. kuorum.1 also has the server's flags.
    Man {
        /// The directory for the pages, such as /usr/local/share/man/man1. It is created if it is missing.
        dir: PathBuf,
    },
    /// List the commands, or show all options of one.
    Help {
        /// The command, such as `snapshot restore`. With `server`, the flags of the server.
        command: Vec<OsString>,
    },
}

/// Runs the command that the first argument names or resembles. Returns `None` if the arguments are for the server.
pub fn run(arguments: &[OsString], environment: impl Iterator<Item = (String, String)>) -> Option<ExitCode> {
    let (first, rest) = arguments.split_first()?;
    let name = first.to_str().filter(|name| !name.starts_with('-') && mistyped::resembles_command(name))?;
    if let Ok(json) = std::env::var(rollout::VARIABLE) {
        return Some(rollout::run(&json));
    }
    if let Some(code) = job_login::check() {
        return Some(code);
    }
    Some(run_command(name, rest.iter().cloned(), environment))
}

fn run_command(
    name: &str,
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (String, String)>,
) -> ExitCode {
    let (path, outcome) = output::with_one_warning(|| {
        let (path, parsed) = parse(name, arguments.collect());
        progress::show(Some(LineOutput::Stderr));
        (path, parsed.and_then(|cli| execute(cli, environment)))
    });
    let error = match outcome.and_then(|code| output::check_written().context(UNWRITABLE).map(|()| code)) {
        Ok(code) => return code,
        Err(error) => error,
    };
    if error.is::<clap::Error>() {
        print(&short_help(&path)).ok();
        return ExitCode::SUCCESS;
    }
    if error.is::<UsageError>() {
        output::say(&format!("kuorum{path}: {error}; see kuorum help{}", path.trim_start_matches(" help")));
        return ExitCode::from(2);
    }
    match (name, path.as_str()) {
        ("quota", _) => output::say(&format!("kuorum quota: {error:#}")),
        ("snapshot" | "member", _) | (_, " backup restore") => say(&format!("kuorum{path}: {error:#}")),
        _ => output::say(&format!("kuorum{path}: {error:#}")),
    }
    // For `replay`, 1 means that verdicts differ.
    ExitCode::from(if path == " plugin replay" { 2 } else { 1 })
}

/// Parses a command line. Also returns the names of the commands that it recognized, each with a leading space.
/// The error is a [`UsageError`], or a `clap::Error` if help was requested.
fn parse(name: &str, arguments: Vec<OsString>) -> (String, Result<Cli>) {
    let mut tree = syntax::tree();
    tree.build();
    let arguments = match syntax::normalize(&tree, name, arguments) {
        Ok(arguments) => arguments,
        Err(error) => return (format!(" {name}"), Err(error.into())),
    };
    let mut command = &tree;
    let mut path = String::new();
    for argument in &arguments {
        let Some(subcommand) = command.find_subcommand(argument) else { break };
        command = subcommand;
        path = format!("{path} {}", command.get_name());
    }
    let mut parsed = tree.try_get_matches_from(&arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    if let Ok(Cli::Keys(keys)) = &mut parsed {
        keys.words = arguments;
    }
    let parsed: Result<Cli> = match parsed {
        Ok(cli) => Ok(cli),
        Err(error) if error.use_stderr() => Err(mistyped::usage_error(&path, error).into()),
        Err(help) => Err(help.into()),
    };
    (path, parsed)
}

/// Runs a parsed command. The caller must print an error. After `Ok`, nothing is left to print.
fn execute(cli: Cli, environment: impl Iterator<Item = (String, String)>) -> Result<ExitCode> {
    match cli {
        Cli::Status(arguments) => return status::execute(*arguments),
        Cli::Top(arguments) => top::execute(*arguments)?,
        Cli::Console(arguments) => console::execute(*arguments)?,
        Cli::Check(command) => return check::execute(command),
        Cli::Plugin(arguments) => return kuorum_plugin_tools::execute(*arguments),
        Cli::Quota(arguments) => quota::execute(*arguments)?,
        Cli::Snapshot(command) => snapshot::execute(*command)?,
        Cli::Backup(command) => backup::execute(*command)?,
        Cli::Keys(arguments) => return kuorum_undo::execute(*arguments),
        Cli::Member(command) => member::execute(command, environment)?,
        Cli::Upgrade(arguments) => upgrade::execute(*arguments)?,
        Cli::Version => print(&crate::config::version_text())?,
        Cli::Completions { shell } => print(&manual::completions(shell))?,
        Cli::Man { dir } => manual::write_pages(&dir)?,
        Cli::Help { command } => print_help(command)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the answer to `-h` and `--help`. `path` has the names of a command, each with a leading space.
fn short_help(path: &str) -> String {
    let mut tree = syntax::tree();
    tree.build();
    let mut command = &tree;
    for name in path.split_whitespace() {
        command = command.find_subcommand(name).expect("the path has only recognized commands");
    }
    help_layout::short(command.clone(), path)
}

/// Prints the help with all options of a command, or with all flags of the server.
fn print_help(command: Vec<OsString>) -> Result<()> {
    if command == ["server"] {
        return print(&with_commands(&kuorum_config::all_flags_text()));
    }
    match syntax::tree().try_get_matches_from(command.into_iter().chain(iter::once("--help".into()))) {
        Err(error) if error.use_stderr() => Err(UsageError::from(error).into()),
        Err(help) => print(&help.to_string()),
        Ok(_) => Err(UsageError("too many arguments".to_owned()).into()),
    }
}
