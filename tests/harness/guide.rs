//! Follows a page of the documentation. Runs its commands in order in one shell, and compares their output with the
//! page.
//!
//! There are two kinds of blocks with commands:
//! - In `console` blocks ([`sessions`]), `$ ` begins a command and `> ` continues it. All other lines are its output.
//! - In `sh` blocks ([`blocks`]), each line is a command, or continues one that ends with `\`. The end of the last
//!   one's output may stand in the next block, `text`.
//!
//! In the output on a page, `...` stands for anything within a line. A line with only `...` stands for any number of
//! lines. Empty lines do not count. Neighbouring lines that begin with two spaces may come in any order, because
//! members become ready in any order. A command may fail only where the last line on the page is an error.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use crate::clock::POLL;
use crate::etcdctl::TIMEOUTS;
use crate::hang::{CHECK_INTERVAL, HANG_TIMEOUT, HangDeadline};
use crate::random::SEED_VARIABLE;
use crate::subject::{
    CODE_CACHE_VARIABLE, NO_CLOUD_IDENTITY, NORMAL_PRIORITY_VARIABLE, Subject, code_cache_dir, oracle, target_dir,
    workspace,
};

/// The longest wait for a command. On a slow machine the first build of a plugin takes minutes, and so does Rust's
/// standard library where it must be built.
const ANSWERED_WITHIN: Duration = Duration::from_secs(900);
/// The mark behind each command's output. The exit code follows it.
const END: &str = "== that was it:";
/// The line that machines print once if they build the library themselves.
const ONCE: &str = "building Rust's standard library";
/// The line with which bash reports a job that a page has killed. It may come during any later command.
const KILLED_JOB: &str = "bash: line ... Killed ...";
const LINES_MAX: usize = 10_000;
/// Stands for text that a page leaves out.
const ANYTHING: &str = "...";
/// The parts of a source clone that the pages mention.
const CLONED: [&str; 5] = ["Makefile", "node/packaging/packages.mk", "tests/long.mk", "tests/parts.mk", "plugin-sdk"];

/// Gives a new Rust project the workspace's versions of its dependencies. So a gate does not change when a crate is published,
/// and the project shares its compiled macros with the built-in plugins. With a fresh seed, Cargo chooses the newest versions.
///
/// # Panics
/// Panics when the project can't be written to.
pub fn pin_dependencies(project: &Path) {
    if std::env::var_os(SEED_VARIABLE).is_none() {
        std::fs::copy(workspace().join("Cargo.lock"), project.join("Cargo.lock")).expect("the project exists");
    }
}

/// A command on a page, with its expected output.
#[derive(PartialEq, Eq, Debug)]
pub struct Step {
    line: usize,
    pub command: String,
    printed: Vec<String>,
}

impl Step {
    fn is_report(&self) -> bool {
        ["kuorum status", "kuorum backup list", "kuorum plugin inspect"]
            .iter()
            .any(|report| self.command.starts_with(report))
    }
}

/// Reads the commands in blocks marked `console`.
///
/// # Panics
/// Panics when a block does not begin with a command.
pub fn sessions(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut in_block = false;
    for (index, line) in page.lines().enumerate() {
        if line.starts_with("```") {
            in_block = line == "```console";
        } else if in_block && let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { line: index + 1, command: command.to_owned(), printed: Vec::new() });
        } else if in_block {
            let step = steps.last_mut().expect("a block begins with a command");
            match line.strip_prefix("> ") {
                Some(more) => step.command = format!("{}\n{more}", step.command),
                None => step.printed.push(line.to_owned()),
            }
        }
    }
    steps
}

/// Reads all blocks of a tutorial, in their order. One marked `sh` is a step that prints nothing. One marked `js` is a
/// file, whose name is the last code in the text before it.
///
/// # Panics
/// Panics at any other block but those marked `console`, since nothing would check it.
pub fn tutorial(page: &str) -> Vec<Step> {
    let mut steps = sessions(page);
    let parts = Vec::from_iter(page.split("```"));
    let mut line = 1;
    for &[prose, block] in parts.as_chunks::<2>().0 {
        line += prose.matches('\n').count();
        let command = match block.split_once('\n').expect("a block has lines") {
            ("console", _) => None,
            ("sh", script) => Some(script.trim_end().to_owned()),
            ("js", text) => {
                let name = prose.rsplit('`').nth(1).expect("the text names the file");
                Some(format!("cat >{name} <<'END'\n{text}END"))
            }
            (mark, _) => panic!("line {line}: no test runs a block marked {mark:?}"),
        };
        steps.extend(command.map(|command| Step { line, command, printed: Vec::new() }));
        line += block.matches('\n').count();
    }
    steps.sort_by_key(|step| step.line);
    steps
}

/// The part of a page from this heading up to the next one.
///
/// # Panics
/// Panics when there is no such heading.
pub fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("\n{heading}\n")).unwrap_or_else(|| panic!("no heading {heading:?}"));
    rest.split("\n#").next().unwrap_or(rest)
}

/// Reads the commands in blocks marked `sh`.
pub fn blocks(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut block = "";
    for (index, line) in page.lines().enumerate() {
        match (line.strip_prefix("```"), block) {
            (Some(opened), "") => block = opened,
            (Some(_), _) => block = "",
            (None, "sh") if steps.last().is_some_and(|step| step.command.ends_with('\\')) => {
                let step = steps.last_mut().expect("there is one");
                step.command = format!("{}\n{line}", step.command);
            }
            (None, "sh") => {
                let printed = vec![ANYTHING.to_owned()];
                steps.push(Step { line: index + 1, command: line.to_owned(), printed });
            }
            (None, "text") => {
                if let Some(step) = steps.last_mut() {
                    step.printed.push(line.to_owned());
                }
            }
            _ => {}
        }
    }
    steps
}

/// Returns true when a printed line fits the line on the page.
fn line_matches(said: &str, printed: &str) -> bool {
    let mut parts = said.split(ANYTHING);
    let Some(mut rest) = printed.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let parts: Vec<&str> = parts.collect();
    let Some((last, middle)) = parts.split_last() else { return rest.is_empty() };
    for part in middle {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

fn matches(said: &[&str], printed: &[&str]) -> bool {
    let Some((first, rest)) = said.split_first() else { return printed.is_empty() };
    if *first == ANYTHING {
        return (0..=printed.len()).any(|skipped| matches(rest, &printed[skipped..]));
    }
    if first.starts_with("  ") {
        // The lines of this run have no order, so any printed line of the run may fit first.
        let run = printed.iter().take_while(|line| line.starts_with("  ")).count();
        return (0..run).any(|at| {
            let mut others = printed.to_vec();
            line_matches(first, others.remove(at)) && matches(rest, &others)
        });
    }
    printed.split_first().is_some_and(|(line, others)| line_matches(first, line) && matches(rest, others))
}

/// Returns true when the shell gets this variable of the environment. Variables for a store must come from the page.
/// The cargo that runs this test sets variables for this package, and another cargo would compile differently with
/// them.
fn is_kept(variable: &str) -> bool {
    const OF_THE_MACHINE: [&str; 3] = ["CARGO_HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"];
    let of_others =
        ["ETCD", "KUORUM_", "CARGO", "RUST", "MAKE", "AWS_", "AZURE_"].iter().any(|of| variable.starts_with(of));
    OF_THE_MACHINE.contains(&variable) || (!of_others && variable != "LD_LIBRARY_PATH")
}

/// A shell in a directory that looks like a source clone after `make run` and `make build`.
pub struct Shell {
    child: Child,
    input: ChildStdin,
    output: Receiver<String>,
    /// Ports on a page, with the free ports used in their place. They are replaced in commands and put back in the
    /// output.
    ports: Vec<(String, String)>,
}

impl Shell {
    /// Starts the shell in `clone`.
    ///
    /// # Panics
    /// Panics when the directory can't be filled, or this machine has no bash.
    pub fn start(clone: &Path, ports: Vec<(String, String)>) -> Shell {
        let link = |from: &Path, to: &str| {
            let from = from.canonicalize().expect("what is linked is there");
            let to = clone.join(to);
            std::fs::create_dir_all(to.parent().expect("it is below the clone")).expect("the clone can be written to");
            symlink(from, to).expect("the clone can be written to");
        };
        for profile in ["debug", "release"] {
            link(&Subject::kuorum().binary, &format!("target/{profile}/kuorum"));
        }
        link(&oracle("etcdctl"), ".programs/etcdctl");
        for name in CLONED {
            link(&workspace().join(name), name);
        }
        let mut path = OsString::from(clone.join(".programs"));
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_default());

        let mut command = Command::new("bash");
        command.args(["--noprofile", "--norc"]).current_dir(clone).env("PATH", path);
        for (name, _) in std::env::vars_os() {
            if !is_kept(&name.to_string_lossy()) {
                command.env_remove(name);
            }
        }
        command.envs(NO_CLOUD_IDENTITY);
        for (flag, time) in TIMEOUTS {
            command.env(format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_")), time);
        }
        // Keeps the builds from run to run, because the first build of a plugin takes a minute.
        command.env("CARGO_TARGET_DIR", target_dir().join("guide"));
        command.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
        command.env(CODE_CACHE_VARIABLE, code_cache_dir()).env(NORMAL_PRIORITY_VARIABLE, "1");
        // Gives the shell its own process group, so that its background processes end with it.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("this machine has bash");
        let mut input = child.stdin.take().expect("it is a pipe");
        writeln!(input, "exec 2>&1").expect("the shell runs");
        let lines = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        let (sender, output) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Shell { child, input, output, ports }
    }

    /// Runs a command. Returns its output and its exit code.
    ///
    /// # Panics
    /// Panics when the command hangs or ends the shell.
    pub fn run(&mut self, command: &str) -> (Vec<String>, i32) {
        let command = self.ports.iter().fold(command.to_owned(), |text, (said, free)| text.replace(said, free));
        writeln!(self.input, "{command}\nprintf '\\n{END} %s\\n' $?").expect("the shell runs");
        let mut printed = Vec::new();
        let mut deadline = HangDeadline::after(ANSWERED_WITHIN);
        loop {
            deadline.observe(printed.len() as u64);
            match self.output.recv_timeout(CHECK_INTERVAL) {
                Ok(line) => match line.strip_prefix(END) {
                    Some(status) => return (printed, status.trim().parse().expect("a shell tells numbers")),
                    None => {
                        let line = self.ports.iter().fold(line, |text, (said, free)| text.replace(free, said));
                        printed.push(line);
                    }
                },
                Err(RecvTimeoutError::Timeout) => {
                    assert!(!deadline.has_passed(), "{command}\nhangs; it printed {printed:#?}")
                }
                Err(RecvTimeoutError::Disconnected) => panic!("{command}\nended the shell; it printed {printed:#?}"),
            }
        }
    }

    /// Waits until the member that etcdctl's variables name is healthy. Returns what etcdctl printed.
    ///
    /// # Panics
    /// Panics with the file `log` when it never is.
    pub fn wait_until_healthy(&mut self, log: &str) -> Vec<String> {
        let deadline = HangDeadline::after(HANG_TIMEOUT);
        loop {
            if let (printed, 0) =
                self.run("ETCDCTL_DIAL_TIMEOUT=10s ETCDCTL_COMMAND_TIMEOUT=10s etcdctl endpoint health")
            {
                return printed;
            }
            assert!(!deadline.has_passed(), "no member is healthy: {:#?}", self.run(&format!("cat {log}")).0);
            std::thread::sleep(POLL);
        }
    }

    /// Runs the commands of a page. One that only reports a state is repeated until the cluster has reached that state.
    ///
    /// # Panics
    /// Panics when a command fails, or when its output differs from the page.
    pub fn follow(&mut self, page: &str, steps: &[Step]) {
        for step in steps {
            let deadline = HangDeadline::after(HANG_TIMEOUT);
            while let Err(difference) = self.take(step) {
                assert!(step.is_report() && !deadline.has_passed(), "{page}:{}: {difference}", step.line);
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
    }

    fn take(&mut self, step: &Step) -> Result<(), String> {
        let (printed, status) = self.run(&step.command);
        let said: Vec<&str> = step.printed.iter().map(String::as_str).filter(|line| !line.is_empty()).collect();
        let counts = |line: &&str| !line.is_empty() && !line.starts_with(ONCE) && !line_matches(KILLED_JOB, line);
        let printed: Vec<&str> = printed.iter().map(String::as_str).filter(counts).collect();
        let last = said.last().copied().unwrap_or_default();
        let is_error = ["Error: ", "kuorum plugin ", "kuorum keys put: "].iter().any(|start| last.starts_with(start));
        let may_fail = step.is_report() || is_error;
        if matches(&said, &printed) && (status == 0 || may_fail) {
            return Ok(());
        }
        let (said, printed) = (said.join("\n"), printed.join("\n"));
        Err(format!("{}\n--- said\n{said}\n--- printed, with exit code {status}\n{printed}\n---", step.command))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The group holds only the shell and the processes that it started.
        let group = format!("-{}", self.child.id());
        let killed = Command::new("kill").args(["-KILL", "--", &group]).status();
        assert!(killed.is_ok(), "{killed:?}");
        self.child.wait().expect("a killed child can be waited for");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lie_is_noticed() {
        let guide = "text\n```console\n$ a \\\n> b\nx ... z\n\n$ c\n```\n```sh\n$ d\n```\n";
        let steps = sessions(guide);
        assert_eq!(steps.iter().map(|step| step.command.as_str()).collect::<Vec<_>>(), ["a \\\nb", "c"]);
        assert_eq!(steps[0].printed, ["x ... z", ""]);
        assert!(line_matches("x ... z", "x y z") && line_matches("...", "") && line_matches("a...a", "aa"));
        assert!(!line_matches("x ... z", "x y z.") && !line_matches("a...a", "a") && !line_matches("", "a"));
        assert!(matches(&["a", "...", "d"], &["a", "b", "c", "d"]) && matches(&["...", "d"], &["d"]));
        assert!(matches(&["h", "  b", "  a", "e"], &["h", "  a", "  b", "e"]));
        assert!(!matches(&["h", "  b", "  a", "e"], &["h", "  a", "  a", "e"]));
        assert!(!matches(&["a"], &["a", "b"]) && !matches(&["a", "b"], &["a"]) && !matches(&["b", "a"], &["a", "b"]));
        assert!(is_kept("PATH") && is_kept("CARGO_HOME") && !is_kept("CARGO") && !is_kept("RUSTC"));
        assert!(!is_kept("ETCDCTL_API") && !is_kept("MAKEFLAGS"));
    }

    #[test]
    fn each_line_of_a_block_is_a_command_and_the_last_prints_the_text() {
        let page = "a\n```sh\nb\nc \\\n  d\n```\ne\n```text\nf\n```\n```json\ng\n```\n";
        let step = |line, command: &str, printed: &[&str]| Step {
            line,
            command: command.to_owned(),
            printed: printed.iter().map(|line| (*line).to_owned()).collect(),
        };
        assert_eq!(blocks(page), [step(3, "b", &["..."]), step(4, "c \\\n  d", &["...", "f"])]);
    }

    #[test]
    fn each_block_of_a_tutorial_is_a_step() {
        let page = "```sh\na\nb\n```\nSave `c.js`:\n```js\nd\n```\n```console\n$ e\nf\n```\n```sh\ng\n```\n";
        let commands = Vec::from_iter(tutorial(page).into_iter().map(|step| step.command));
        assert_eq!(commands, ["a\nb", "cat >c.js <<'END'\nd\nEND", "e", "g"]);
    }
}
