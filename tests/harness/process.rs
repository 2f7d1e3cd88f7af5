//! Child processes: signals, cleanup, and their CPU time, memory and disk writes from /proc.

use std::fs;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};

use crate::clock::now;
use crate::hang::{CHECK_INTERVAL, HANG_TIMEOUT, HangDeadline};

/// The number of ticks in a second in /proc/PID/stat. USER_HZ is 100 on every Linux.
const TICKS_PER_SECOND: u64 = 100;
/// The field with the user time in /proc/PID/stat. It counts from behind the name in parentheses.
const USER_TICKS_FIELD: usize = 11;
/// The field with the system time, counted in the same way.
const SYSTEM_TICKS_FIELD: usize = 12;
/// The fields with these two times of the children that the process has waited for.
const CHILDREN_TICKS_FIELDS: [usize; 2] = [13, 14];

/// A child process that ends with its test.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have ended by itself.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Like [`Command::output`] without input, for a command that only waits for a member.
///
/// # Panics
/// Panics with the command's output when it hangs.
pub(crate) fn output_unless_hung(command: &mut Command) -> Output {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.expect("the program runs");
    let id = child.id();
    let (sender, ended) = sync_channel(1);
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let deadline = HangDeadline::after(HANG_TIMEOUT);
    while !deadline.has_passed() {
        if let Ok(output) = ended.recv_timeout(CHECK_INTERVAL) {
            return output.expect("a child can be waited for");
        }
    }
    signal(id, "KILL");
    panic!("{command:?} hangs: {:?}", ended.recv_timeout(HANG_TIMEOUT));
}

/// Sends a signal by name ("TERM", "STOP", "CONT") to one process, which must exist.
pub fn signal(id: u32, name: &str) {
    let signal = match name {
        "ALRM" => Signal::ALARM,
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        _ => panic!("the signal {name} is unknown"),
    };
    let process = Pid::from_raw(id.cast_signed()).expect("a process id is positive");
    kill_process(process, signal).unwrap_or_else(|error| panic!("signal {name} to {id}: {error}"));
    if signal == Signal::STOP {
        wait_until_stopped(id);
    }
}

/// SIGSTOP takes effect only once the thread that receives it gets the CPU. Until then, the other threads serve.
fn wait_until_stopped(id: u32) {
    let deadline = HangDeadline::after(HANG_TIMEOUT);
    let state = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    };
    loop {
        let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
        let states = String::from_iter(threads.filter_map(state));
        // A thread that waits for the disk stops on its return, if another one has begun the stop.
        if !states.contains(['R', 'S']) && (states.contains(['T', 't']) || !states.contains('D')) {
            return;
        }
        assert!(!deadline.has_passed(), "process {id} does not stop: its threads are in the states {states}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Raises this process's limit of open files. Tests of many connections exceed the usual soft limit of 1,024.
pub(crate) fn allow_many_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a soft limit may rise to the hard one");
}

/// The cores of this machine, which the members share with the tests.
#[expect(clippy::disallowed_methods, reason = "black-box tests can't ask the node's crates")]
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A process by its id.
#[derive(Clone, Copy, Debug)]
pub struct Process(pub u32);

impl Process {
    /// The CPU time so far. Zero for a process that has ended, whose row fails anyway.
    fn cpu(self) -> Duration {
        self.sum_of_times([USER_TICKS_FIELD, SYSTEM_TICKS_FIELD])
    }

    fn sum_of_times(self, wanted: [usize; 2]) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0)).unwrap_or_default();
        let fields: Vec<&str> =
            stat.rsplit_once(')').map_or(Vec::new(), |(_, fields)| fields.split_whitespace().collect());
        let ticks = |field: usize| fields.get(field).and_then(|ticks| ticks.parse::<u64>().ok()).unwrap_or(0);
        let ticks = wanted.into_iter().map(ticks).sum::<u64>();
        Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND)
    }

    fn resident_bytes(self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    fn status_bytes(self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0)).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default();
        let kibibytes = line.split_whitespace().next().and_then(|number| number.parse::<u64>().ok());
        kibibytes.unwrap_or(0) * 1_024
    }
}

/// The CPU time of all children that this process has waited for.
pub fn ended_children_cpu() -> Duration {
    Process(std::process::id()).sum_of_times(CHILDREN_TICKS_FIELDS)
}

/// The most memory that a running process has had so far.
pub fn peak_bytes(process: Process) -> u64 {
    process.status_bytes("VmHWM:")
}

/// The bytes that the processes have written to disks, without those that were deleted while still in the page cache.
fn written_bytes(processes: &[Process]) -> u64 {
    let of = |process: &Process| {
        let counters = fs::read_to_string(format!("/proc/{}/io", process.0)).unwrap_or_default();
        let counter = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        counter("write_bytes: ").unwrap_or(0).saturating_sub(counter("cancelled_write_bytes: ").unwrap_or(0))
    };
    processes.iter().map(of).sum()
}

/// The memory of all processes of a server.
pub fn resident_bytes(processes: &[Process]) -> u64 {
    processes.iter().map(|process| process.resident_bytes()).sum()
}

fn cpu(processes: &[Process]) -> Duration {
    processes.iter().map(|process| process.cpu()).sum()
}

/// The start of a measurement. A server is one process or all members of a cluster.
pub struct Mark {
    cpu: Duration,
    written_bytes: u64,
    at: Instant,
}

/// The time and CPU time since a mark.
#[derive(Clone, Copy, Debug)]
pub struct Taken {
    /// The CPU time of all processes together.
    pub cpu: Duration,
    pub time: Duration,
    pub written_bytes: u64,
}

impl Mark {
    pub fn new(processes: &[Process]) -> Mark {
        Mark { cpu: cpu(processes), written_bytes: written_bytes(processes), at: now() }
    }

    pub fn taken(&self, processes: &[Process]) -> Taken {
        Taken {
            cpu: cpu(processes).saturating_sub(self.cpu),
            time: now() - self.at,
            written_bytes: written_bytes(processes).saturating_sub(self.written_bytes),
        }
    }
}
