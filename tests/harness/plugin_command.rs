//! Runs `kuorum plugin` the way an operator's script would.

use std::fs::Permissions;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{ChildStderr, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use serde_json::Value;

use crate::http1::Answer;
use crate::member::Member;
use crate::process::{KillOnDrop, output_unless_hung, signal};
use crate::subject::{Subject, isolated};

/// How many unread lines of a `tail` may wait.
const LINES_MAX: usize = 10_000;
/// Replaces the default of 20 seconds, which a busy machine may outlast. The same timeout ends a stream whose member
/// does not answer a ping.
const LONG_TIMEOUT: &str = "--timeout=15m";

/// The output of a command, and its exit code.
#[derive(Debug)]
pub struct Printed {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Printed {
    /// The JSON output of a command that succeeded.
    pub fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The one error line of a command that failed.
    pub fn refusal(&self) -> &str {
        assert_eq!((self.code, self.err.lines().count()), (1, 1), "{self:?}");
        self.err.trim_end()
    }
}

/// Runs `kuorum plugin` with only these arguments.
pub fn plugin(words: &[&str]) -> Printed {
    run("plugin", words)
}

/// Runs `kuorum quota` against one member, with JSON output.
pub fn quota(member: &Member, words: &[&str]) -> Printed {
    let endpoint = member.endpoint();
    run("quota", &[words, &["--endpoints", &endpoint, "--output", "json"]].concat())
}

/// Runs `kuorum backup` with only these arguments.
pub fn backup(words: &[&str]) -> Printed {
    run("backup", words)
}

/// Runs `kuorum`, which must succeed.
pub fn kuorum(words: &[&str]) -> Printed {
    let printed = run_with(&[], words);
    assert_eq!(printed.code, 0, "{words:?}: {printed:?}");
    printed
}

fn run(command: &str, words: &[&str]) -> Printed {
    run_with(&[], &[&[command], words].concat())
}

/// Runs `kuorum` with these arguments and environment variables.
pub fn run_with(variables: &[(&str, &str)], words: &[&str]) -> Printed {
    printed_by(isolated(Subject::kuorum().binary).envs(variables.iter().copied()).args(words))
}

fn printed_by(command: &mut Command) -> Printed {
    printed_through(command, |command| command.stdin(Stdio::null()).output().expect("the binary runs"))
}

fn printed_through(command: &mut Command, run: fn(&mut Command) -> Output) -> Printed {
    // No test fills the user's cache of compiled code, or depends on it.
    let cache = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let cache = cache.expect("the temporary directory is writable");
    if !command.get_envs().any(|(name, _)| name == "XDG_CACHE_HOME") {
        command.env("XDG_CACHE_HOME", cache.path());
    }
    let output = run(command);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Printed {
        code: output.status.code().expect("it ends by itself"),
        out: text(&output.stdout),
        err: text(&output.stderr),
    }
}

/// Runs a shell line on a new terminal in a member's home, and types `typed` there. `$KUORUM` is the binary. `out` has
/// the whole screen. This needs `script` of util-linux.
pub fn on_terminal(member: &Member, line: &str, typed: &str) -> Printed {
    let keyboard = member.home().join("typed");
    std::fs::write(&keyboard, typed).expect("the home is writable");
    let mut script = isolated("script");
    script.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    script.env("KUORUM", &member.subject.binary).env("SHELL", "/bin/sh").current_dir(member.home());
    script.stdin(std::fs::File::open(keyboard).expect("it was just written"));
    printed_through(&mut script, |script| script.output().expect("this machine has script"))
}

/// Has a shell run the `kuorum keys` command that ends the error of a command.
pub fn run_printed_keys_command(refused: &Printed) -> Printed {
    let (_, rest) = refused.refusal().rsplit_once(": kuorum keys ").unwrap_or_else(|| panic!("{refused:?}"));
    let mut shell = isolated("sh");
    printed_by(shell.args(["-c", &format!("exec \"$0\" keys {rest}")]).arg(Subject::kuorum().binary))
}

/// Runs `kuorum plugin` against one member, with JSON output. Without a `--timeout`, it may run until it hangs.
pub fn ask(member: &Member, words: &[&str]) -> Printed {
    let endpoint = member.endpoint();
    let mut words = [words, &["--endpoints", &endpoint, "--output", "json"]].concat();
    // The command's own timeouts are fixed times, which a busy machine may outlast.
    if words[0] == "load" && !words.iter().any(|word| word.starts_with("--wait")) {
        words.push("--wait=600");
    }
    let mut command = isolated(Subject::kuorum().binary);
    command.arg("plugin").args(&words);
    if words.iter().any(|word| word.starts_with("--timeout")) {
        return printed_by(&mut command);
    }
    printed_through(command.arg(LONG_TIMEOUT), output_unless_hung)
}

/// A running `kuorum plugin tail` and its output. It ends when dropped.
pub struct Tail {
    _child: KillOnDrop,
    lines: Receiver<Value>,
}

impl Tail {
    pub fn of(member: &Member, plugin: &str) -> Tail {
        let endpoint = member.endpoint();
        let mut child = isolated(Subject::kuorum().binary)
            .args(["plugin", "tail", plugin, LONG_TIMEOUT, "--output", "json", "--endpoints", &endpoint])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let out = BufReader::new(child.stdout.take().expect("it is a pipe"));
        let (sender, lines) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                let line = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line}"));
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Tail { _child: KillOnDrop(child), lines }
    }

    /// The next line, if it comes in time.
    pub fn next_within(&self, wait: Duration) -> Option<Value> {
        self.lines.recv_timeout(wait).ok()
    }
}

/// A running `kuorum plugin record`. It ends when dropped.
pub struct Recorder {
    child: KillOnDrop,
    /// Kept open, since a process can't write to a closed one.
    _errors: BufReader<ChildStderr>,
}

impl Recorder {
    /// Starts a recording of all members, and waits until they are recorded.
    pub fn of(members: &[Member], file: &Path, words: &[&str]) -> Recorder {
        let endpoints: Vec<String> = members.iter().map(Member::endpoint).collect();
        let mut child = isolated(Subject::kuorum().binary)
            .args(["plugin", "record", LONG_TIMEOUT, "--output", "json", "--endpoints", &endpoints.join(",")])
            .arg("--out")
            .arg(file)
            .args(words)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let mut begun = String::new();
        let mut errors = BufReader::new(child.stderr.take().expect("it is a pipe"));
        errors.read_line(&mut begun).expect("a pipe can be read");
        assert!(begun.starts_with("recording "), "{begun}");
        Recorder { child: KillOnDrop(child), _errors: errors }
    }

    /// Ends the recording as an operator does at the keyboard. Returns its summary.
    pub fn ended(mut self) -> Value {
        signal(self.child.0.id(), "INT");
        let out = self.child.0.stdout.take().expect("it is a pipe");
        serde_json::from_reader(out).expect("a recording ends with a report")
    }
}

/// Scrapes the member's metrics endpoint.
pub fn metrics(member: &Member) -> String {
    Answer::ask(member.client_port, "GET", "/metrics", "Connection: close\r\n", b"").text() + "\n"
}

/// The sum of the member's samples whose lines begin with `prefix`.
pub fn metric_sum(member: &Member, prefix: &str) -> f64 {
    let value = |line: &str| line.strip_prefix(prefix)?.rsplit(' ').next()?.parse::<f64>().ok();
    metrics(member).lines().filter_map(value).reduce(|a, b| a + b).expect("the member has this metric")
}
