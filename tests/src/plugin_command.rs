//! Runs `kuorum plugin` the way an operator's script would.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use serde_json::Value;

use crate::member::Member;
use crate::subject::{Subject, isolated};

/// How many unread lines of a `tail` may wait.
const LINES_MAX: usize = 10_000;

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

fn run(command: &str, words: &[&str]) -> Printed {
    run_with(&[], &[&[command], words].concat())
}

/// Runs `kuorum` with these arguments and environment variables.
pub fn run_with(variables: &[(&str, &str)], words: &[&str]) -> Printed {
    let output =
        isolated(Subject::kuorum().binary).envs(variables.iter().copied()).args(words).stdin(Stdio::null()).output();
    let output = output.expect("the binary runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Printed {
        code: output.status.code().expect("it ends by itself"),
        out: text(&output.stdout),
        err: text(&output.stderr),
    }
}

/// Runs `kuorum plugin` against one member, with JSON output.
pub fn ask(member: &Member, words: &[&str]) -> Printed {
    let endpoint = member.endpoint();
    plugin(&[words, &["--endpoints", &endpoint, "--output", "json"]].concat())
}

/// A running `kuorum plugin tail` and its output. It ends when dropped.
pub struct Tail {
    child: Child,
    lines: Receiver<Value>,
}

impl Tail {
    pub fn of(member: &Member, plugin: &str) -> Tail {
        let endpoint = member.endpoint();
        let mut child = Command::new(Subject::kuorum().binary)
            .args(["plugin", "tail", plugin, "--output", "json", "--endpoints", &endpoint])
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
        Tail { child, lines }
    }

    /// The next line, if it comes in time.
    pub fn next_within(&self, wait: Duration) -> Option<Value> {
        self.lines.recv_timeout(wait).ok()
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        // The process may have ended by itself, with its member.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// A running `kuorum plugin record`. It ends when dropped.
pub struct Recorder {
    child: Child,
    /// Kept open, since a process can't write to a closed one.
    _errors: BufReader<ChildStderr>,
}

impl Recorder {
    /// Starts a recording of all members, and waits until they are recorded.
    pub fn of(members: &[Member], file: &Path, words: &[&str]) -> Recorder {
        let endpoints: Vec<String> = members.iter().map(Member::endpoint).collect();
        let mut child = Command::new(Subject::kuorum().binary)
            .args(["plugin", "record", "--output", "json", "--endpoints", &endpoints.join(",")])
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
        Recorder { child, _errors: errors }
    }

    /// Ends the recording as an operator does at the keyboard. Returns its summary.
    pub fn ended(mut self) -> Value {
        let status = Command::new("kill").args(["-INT", &self.child.id().to_string()]).status().expect("kill(1) runs");
        assert!(status.success(), "the recording has ended by itself");
        let out = self.child.stdout.take().expect("it is a pipe");
        serde_json::from_reader(out).expect("a recording ends with a report")
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // The process may have ended by itself.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Scrapes the member's metrics endpoint.
pub fn metrics(member: &Member) -> String {
    let mut stream = TcpStream::connect(member.endpoint()).expect("the port takes connections");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket takes a timeout");
    write!(stream, "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("a member reads what it is sent");
    let mut page = String::new();
    stream.read_to_string(&mut page).expect("a page is text");
    page
}
