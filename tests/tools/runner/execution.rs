//! Runs tests, each in a session of its own, and measures them.

use std::collections::HashSet;
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kuorum_tests::clock::Stopwatch;
use kuorum_tests::subject::NO_CLOUD_IDENTITY;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions};
use tokio::signal::unix::{SignalKind, signal};

use crate::catalog::{Limits, Test};
use crate::report::Outcome;

/// Runs a command in a user namespace, where anyone may mount a tmpfs and listen on port 53.
const AS_ROOT: [&str; 7] =
    ["--map-root-user", "--mount", "--net", "sh", "-c", "PATH=$PATH:/sbin ip link set lo up && exec \"$@\"", "sh"];
/// The unit of the CPU times in /proc, on every Linux.
const TICK: Duration = Duration::from_millis(10);

pub(crate) struct Runner {
    /// `None` for the fixed seeds.
    seed: Option<String>,
    timeout: Duration,
    /// The tests that have not been reaped, so their ids are still theirs. The workers and the signal thread share it.
    running: Arc<Mutex<HashSet<Pid>>>,
}

impl Runner {
    pub(crate) fn new(seed: Option<String>, timeout: Duration) -> Runner {
        Runner { seed, timeout, running: Arc::default() }
    }

    /// Ctrl-C does not reach the tests, since each has its own process group.
    pub(crate) fn kill_tests_on_signal(&self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let listen = |kind| runtime.block_on(async { signal(kind) });
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let mut hangup = listen(SignalKind::hangup())?;
        let running = Arc::clone(&self.running);
        thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! { _ = interrupt.recv() => {} _ = terminate.recv() => {} _ = hangup.recv() => {} }
            });
            // The lock is held until the exit, so that no further test starts.
            let running = running.lock().expect("no holder panics");
            running.iter().copied().for_each(kill_group);
            eprintln!("interrupted: not all tests ran");
            std::process::exit(1)
        });
        Ok(())
    }

    pub(crate) fn run_all(&self, tests: &[Test], jobs: usize) -> Result<Vec<Outcome>> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut outcomes = Vec::new();
            while let Some(test) = tests.get(next.fetch_add(1, Ordering::Relaxed)) {
                let outcome = self.run(test).with_context(|| test.to_string())?;
                // A failure's output comes at once, since a run that is stopped has no summary.
                print!("{outcome}\n{}", outcome.output);
                outcomes.push(outcome);
            }
            anyhow::Ok(outcomes)
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
            let mut outcomes = Vec::new();
            for worker in workers {
                outcomes.extend(worker.join().expect("no worker panics")?);
            }
            Ok(outcomes)
        })
    }

    fn run(&self, test: &Test) -> Result<Outcome> {
        let mut log = tempfile::tempfile()?;
        let stopwatch = Stopwatch::start();
        let mut child = {
            let mut running = self.running.lock().expect("no holder panics");
            let child = self.command(test, &log)?.spawn()?;
            running.insert(Pid::from_child(&child));
            child
        };
        let process = Pid::from_child(&child);
        let has_timed_out = self.wait_without_reaping(process)?;
        let cpu = cpu_time_of(process)?;
        // A test that has crashed leaves its members behind.
        kill_group(process);
        self.running.lock().expect("no holder panics").remove(&process);
        let status = child.wait()?;

        let mut bytes = Vec::new();
        log.rewind()?;
        log.read_to_end(&mut bytes)?;
        let mut output = String::from_utf8_lossy(&bytes).into_owned();
        // libtest writes its summary in pieces, between which another thread of the test may log. This is one piece.
        let has_passed = status.success() && output.contains(". 1 passed; 0 failed; 0 ignored");
        if has_passed {
            output = String::new();
        } else if has_timed_out {
            output += &format!("\nkilled after {} s\n", self.timeout.as_secs());
        } else {
            output += &format!("\nended with {status}\n");
        }
        Ok(Outcome { test: test.clone(), has_passed, cpu, wall: Duration::from_micros(stopwatch.elapsed_us()), output })
    }

    fn command(&self, test: &Test, log: &File) -> Result<Command> {
        let mounts = test.ignored_because.as_ref().is_some_and(|reason| reason.contains("mount"));
        let mut command = Command::new(&test.executable);
        if mounts && !rustix::process::geteuid().is_root() {
            command = Command::new("unshare");
            command.args(AS_ROOT).arg(&test.executable);
        }
        command.args(["--exact", &test.name, "--include-ignored", "--nocapture"]).current_dir(&test.directory);
        match &self.seed {
            Some(seed) => command.env("KUORUM_SEED", seed).env("PROPTEST_RNG_SEED", seed),
            // Cargo sets the same, from .cargo/config.toml.
            None => command.env_remove("KUORUM_SEED").env("PROPTEST_RNG_SEED", "1"),
        };
        // Unit tests have no flag for it. The harness removes it where priority is the subject.
        command.env("KUORUM_TEST_NORMAL_PRIORITY", "1");
        command.envs(NO_CLOUD_IDENTITY);
        if test.limits == Limits::Small {
            command.env("KUORUM_LIMITS", "small");
        }
        lead_session(&mut command);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        Ok(command)
    }

    /// Waits for the exit, and kills the test at the timeout. Returns whether it has timed out.
    fn wait_without_reaping(&self, process: Pid) -> Result<bool> {
        let (exit, exited) = sync_channel::<()>(0);
        thread::scope(|scope| {
            let watchdog = scope.spawn(move || {
                let has_timed_out = exited.recv_timeout(self.timeout) == Err(RecvTimeoutError::Timeout);
                if has_timed_out {
                    kill_group(process);
                }
                has_timed_out
            });
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let waited = rustix::io::retry_on_intr(|| rustix::process::waitid(WaitId::Pid(process), options));
            drop(exit);
            waited?;
            Ok(watchdog.join().expect("it does not panic"))
        })
    }
}

/// With autogroup scheduling, Linux shares the CPU equally between sessions. So a test with many threads does not starve
/// one whose subject is work at a low priority.
#[expect(unsafe_code, reason = "`Command::setsid` is not stable")]
fn lead_session(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
}

fn kill_group(leader: Pid) {
    // The only error is that the group has ended.
    rustix::process::kill_process_group(leader, Signal::KILL).ok();
}

/// The CPU time of a process that has exited and is not reaped yet, with that of all descendants that it has waited for.
fn cpu_time_of(process: Pid) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()))?;
    let (_, fields) = stat.rsplit_once(')').context("/proc has another format")?;
    // utime, stime, cutime and cstime are the fields 14 to 17. The name was the second.
    let ticks: Result<u32, _> = fields.split_whitespace().skip(11).take(4).map(str::parse::<u32>).sum();
    Ok(TICK * ticks?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
    const LONG: Duration = Duration::from_secs(600);

    /// Runs a shell script as a test. A shell writes it, since a file that this process has had open may be busy.
    fn run(runner: &Runner, script: &str) -> Outcome {
        let directory = tempfile::tempdir().unwrap();
        let executable = directory.path().join("suite");
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod u+x "$0""#;
        assert!(Command::new("sh").args(["-c", write]).arg(&executable).arg(script).status().unwrap().success());
        runner.run(&Test { executable, ..Test::named("suite", "name") }).unwrap()
    }

    fn passes(script: &str) -> bool {
        run(&Runner::new(None, LONG), script).has_passed
    }

    #[test]
    fn only_a_test_that_ran_to_its_end_passes() {
        assert!(passes(PASSED));
        assert!(!passes(&format!("{PASSED}; exit 1")));
        assert!(!passes("exit 0"));
        assert!(!passes("echo 'test result: ok. 0 passed; 0 failed; 1 ignored'"));
        let hung = run(&Runner::new(None, Duration::from_millis(100)), &format!("sleep 600; {PASSED}"));
        assert!(!hung.has_passed && hung.output.contains("killed after"), "{}", hung.output);
    }

    #[test]
    fn a_log_line_inside_the_summary_does_not_fail_a_test() {
        assert!(passes("printf 'test result: '; echo log >&2; echo 'ok. 1 passed; 0 failed; 0 ignored'"));
        assert!(passes("printf 'test result: ok'; echo log >&2; echo '. 1 passed; 0 failed; 0 ignored'"));
    }

    #[test]
    fn each_test_leads_its_own_session() {
        assert!(passes(&format!("[ $(cut -d ' ' -f 6 /proc/$$/stat) = $$ ] && {PASSED}")));
    }

    #[test]
    fn the_seeds_are_fixed_unless_one_is_named() {
        let expects =
            |seeds: &str| format!(r#"[ "${{KUORUM_SEED-none}} $PROPTEST_RNG_SEED" = "{seeds}" ] && {PASSED}"#);
        assert!(passes(&expects("none 1")));
        assert!(run(&Runner::new(Some("7".to_owned()), LONG), &expects("7 7")).has_passed);
    }

    #[test]
    fn the_cost_includes_child_processes() {
        // The kernel ends the loop after a second of CPU time.
        let outcome = run(&Runner::new(None, LONG), "sh -c 'ulimit -t 1; while :; do :; done'; true");
        assert!(outcome.cpu >= Duration::from_millis(500), "{:?}", outcome.cpu);
    }
}
