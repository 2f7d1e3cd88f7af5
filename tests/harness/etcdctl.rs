//! Runs the real etcdctl and etcdutl.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::process::output_unless_hung;
use crate::subject::oracle;

/// The output of a command, and whether it succeeded.
#[derive(Debug)]
pub struct Printed {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// By default etcdctl gives up after two seconds without a connection, and after five without an answer. That is too soon
/// on a busy machine, so the harness detects hangs itself. Arguments of a test may say otherwise.
pub(crate) const TIMEOUTS: [(&str, &str); 2] = [("dial-timeout", "15m"), ("command-timeout", "15m")];

/// Runs etcdctl against `endpoint` (host:port). It may run until it hangs.
pub fn etcdctl(endpoint: &str, arguments: &[&str]) -> Printed {
    let mut command = Command::new(oracle("etcdctl"));
    command.args(TIMEOUTS.map(|(flag, time)| format!("--{flag}={time}")));
    command.arg("--endpoints").arg(endpoint).args(arguments);
    run_through(&mut command, output_unless_hung)
}

/// Saves a snapshot with etcdctl, and returns its path.
pub fn save(endpoint: &str, directory: &Path, name: &str) -> PathBuf {
    let file = directory.join(name);
    let printed = etcdctl(endpoint, &["snapshot", "save", &file.to_string_lossy()]);
    assert!(printed.success, "{printed:?}");
    file
}

/// Runs etcdutl in `directory`. It works on files only.
pub fn etcdutl(directory: &Path, arguments: &[&str]) -> Printed {
    let mut command = Command::new(oracle("etcdutl"));
    command.current_dir(directory).args(arguments);
    run(&mut command)
}

/// Runs a command to its end.
pub fn run(command: &mut Command) -> Printed {
    run_through(command, |command| command.stdin(Stdio::null()).output().expect("the program runs"))
}

fn run_through(command: &mut Command, run: fn(&mut Command) -> Output) -> Printed {
    // Variables ETCDCTL_* of the caller's shell must not change the result.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCDCTL_") {
            command.env_remove(name);
        }
    }
    let output = run(command);
    Printed {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
