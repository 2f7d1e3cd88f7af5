//! Replaces the process of a member with a new one. An excluded member then waits with its data, and one that was asked
//! for a forced start makes it. A pod whose start has failed reports that, and tries again.
//!
//! `exec` ends every thread and closes every connection at once, as a crash does. So no request is answered afterwards,
//! and no half-running state exists. The process keeps its id, and needs no supervisor.

use std::os::unix::process::CommandExt as _;
use std::process::{self, Command};
use std::{env, io};

use kuorum_base::child::OWN_BINARY;
use kuorum_base::{fatal, logging, warn};
use kuorum_config::Config;
use kuorum_lifecycle::dir::{Marker, MemberDir};
use parking_lot::Mutex;

use super::signals;

const EXITS: &str = "the member can't restart by itself, and exits; start it again";

/// Gives the new process the failure of the start that it replaces.
pub(super) const FAILURE_VARIABLE: &str = "KUORUM_START_FAILURE";

/// Held during `exec`.
static EXEC: Mutex<()> = Mutex::new(());

pub(super) fn in_place(config: &Config) -> ! {
    logging::flush();
    if signals::is_stop_requested() {
        process::exit(0);
    }
    if !starts_same_member(config) {
        fatal!(EXITS, reason = "its configuration has changed since its start");
    }
    fatal!(EXITS, error = exec(None).to_string())
}

/// Replaces the process with one that has `failure` in [`FAILURE_VARIABLE`]. Returns if that is not possible, or if the
/// member was told to stop.
pub(super) fn after_failure(config: &Config, failure: &str) {
    logging::flush();
    if !signals::is_stop_requested() && starts_same_member(config) {
        warn!(EXITS, error = exec(Some(failure)).to_string());
    }
}

fn exec(failure: Option<&str>) -> io::Error {
    // The path gives the process its name. It is gone if the binary was replaced.
    let program = env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| OWN_BINARY.into());
    let mut arguments = env::args_os();
    let mut command = Command::new(program);
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    match failure {
        Some(failure) => command.env(FAILURE_VARIABLE, failure),
        None => command.env_remove(FAILURE_VARIABLE),
    };

    let _under_way = EXEC.lock();
    command.exec()
}

/// Call it before a failure ends the process. Linux refuses new threads with `EAGAIN` while `exec` is under way, so the
/// restart itself may have caused the failure. This does not return then, unless `exec` fails.
pub(super) fn wait_if_under_way() {
    drop(EXEC.lock());
}

/// A configuration file may have been edited, and a program that embeds the server has arguments of its own.
fn starts_same_member(running: &Config) -> bool {
    let variables = env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let Ok((kuorum_config::Command::Serve(next, _), _)) =
        kuorum_config::parse_with_options(env::args_os().skip(1), variables)
    else {
        return false;
    };
    let would_force = next.cluster.force_new && !MemberDir::of(running).has(Marker::ForceFlag);
    next.member == running.member && !would_force
}
