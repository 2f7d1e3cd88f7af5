//! `kuorum member`: what is done with a member that does not run.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use kuorum_config::{self as config, Command};

use crate::server;

const USAGE: &str = "\
Usage: kuorum member rebuild [the flags that the member is started with]

Gives a member whose data is damaged the data of the others. Stop the member first. The others remove it and take it in
again under a new id, its own data is removed, and it gets theirs when you start it again with the same flags. ETCD_*
variables and --config-file work as for the server.
";

/// Carries out `kuorum member` with these arguments.
pub fn run(
    mut arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (String, String)>,
) -> ExitCode {
    let word = arguments.next().unwrap_or_default();
    let flags: Vec<OsString> = arguments.collect();
    let asks_for_help = |word: &OsString| word == "--help" || word == "-h" || word == "help";
    if asks_for_help(&word) || flags.iter().any(asks_for_help) {
        return print(USAGE);
    }
    if word != "rebuild" {
        super::say(&format!("kuorum member: there is no command {word:?}; see kuorum member --help"));
        return ExitCode::from(2);
    }
    let config = match config::parse(flags.into_iter(), environment) {
        Ok(Command::Serve(config, _)) => config,
        Ok(Command::PrintVersion | Command::PrintHelp(_)) => return print(USAGE),
        Err(error) => {
            super::say(&format!("kuorum member rebuild: {error}"));
            return ExitCode::from(2);
        }
    };
    match server::rebuild(&config) {
        Ok(member) => print(&format!(
            "Member {} is now member {member} and has no data. Start it with the same flags, and it gets that of the others.\n",
            config.member.name
        )),
        Err(error) => {
            super::say(&format!("kuorum member rebuild: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn print(text: &str) -> ExitCode {
    // A reader that has closed the pipe has seen enough.
    io::stdout().write_all(kuorum_base::trace::escaped_lines(text).as_bytes()).ok();
    ExitCode::SUCCESS
}
