//! Runs the node's own binary as a child process, for work that must not crash the member or use its memory.
//!
//! The member starts the child with [`command`], and the child first calls [`attach`]. Its priority, its further limits
//! and the meaning of its output are up to the caller.

use std::io::{self, Read};
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::thread;
use std::time::Duration;

use rustix::process::{
    Pid, Resource, Rlimit, Signal, getrlimit, kill_process, set_parent_process_death_signal, setrlimit,
};

use crate::clock::{Stopwatch, throttle};
use crate::copy::pace;
use crate::files::disk_reserve;
use crate::machine;

/// The path of the running binary. It works even after the file was replaced.
pub const OWN_BINARY: &str = "/proc/self/exe";
/// The variable that tells the child which process has started it.
const MEMBER_PID: &str = "MEMBER_PID";
/// The variable that tells the child how much of the disk only client writes may use.
const RESERVED_BYTES: &str = "RESERVED_BYTES";

/// How often a paced child is looked after.
const PACE_POLL: Duration = Duration::from_millis(5);
/// A child is not stopped before this time, in which it calls [`attach`].
const PACED_AFTER: Duration = Duration::from_secs(1);

/// A command for this binary, with all three streams piped. The child gets none of the member's environment, which may
/// hold credentials.
pub fn command() -> Command {
    command_of(Path::new(OWN_BINARY))
}

/// Like [`command`], with another program in place of this binary.
pub fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg0("kuorum").env_clear().envs(throttle::child_environment()).envs(machine::child_environment());
    command.env(MEMBER_PID, std::process::id().to_string());
    command.env(RESERVED_BYTES, disk_reserve::reserved_bytes().to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Waits for a child, and stops it during each rest of the [`pace`].
pub fn wait_paced(mut child: Child) -> io::Result<Output> {
    fn read_all(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        pipe.map(|mut pipe| pipe.read_to_end(&mut bytes)).transpose().map(|_| bytes)
    }
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    drop(child.stdin.take());
    thread::scope(|scope| {
        let reader = || thread::Builder::new().name("child-output".into());
        let readers =
            [reader().spawn_scoped(scope, || read_all(stdout)), reader().spawn_scoped(scope, || read_all(stderr))];
        // Only its end lets the readers end.
        let status = pace_until_exit(&mut child).inspect_err(|_| drop(child.kill().and_then(|()| child.wait())))?;
        let [stdout, stderr] = readers.map(|reader| reader?.join().expect("reading does not panic"));
        Ok(Output { status, stdout: stdout?, stderr: stderr? })
    })
}

fn pace_until_exit(child: &mut Child) -> io::Result<ExitStatus> {
    let (id, started) = (Pid::from_child(child), Stopwatch::start());
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        thread::sleep(PACE_POLL);
        if let Some(rest) = pace::rest_of_child(PACE_POLL).filter(|_| started.elapsed() >= PACED_AFTER) {
            kill_process(id, Signal::STOP)?;
            thread::sleep(rest);
            pace::rest_of_child(Duration::ZERO);
            kill_process(id, Signal::CONT)?;
        }
    }
}

/// Makes the calling child die with the thread that has started it, and makes the OOM killer pick it first.
pub fn attach() -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // The signal does not come if the member is dead already.
    if std::env::var(MEMBER_PID).is_ok_and(|pid| pid != parent_id().to_string()) {
        return Err(io::Error::other("the member that started this process has exited"));
    }
    machine::prefer_oom_kill();
    Ok(())
}

/// Makes the calling child leave the member's reserve on the disk of `work_dir` alone.
pub fn inherit_disk_reserve(work_dir: &Path) {
    if let Some(bytes) = std::env::var(RESERVED_BYTES).ok().and_then(|bytes| bytes.parse().ok()) {
        disk_reserve::inherit(work_dir, bytes);
    }
}

/// Sets a soft limit of the calling child. The hard limit stays, so that a later call can raise the soft one.
pub fn limit(resource: Resource, max: u64) -> io::Result<()> {
    let hard = getrlimit(resource).maximum;
    let current = hard.map_or(max, |hard| hard.min(max));
    Ok(setrlimit(resource, Rlimit { current: Some(current), maximum: hard })?)
}
