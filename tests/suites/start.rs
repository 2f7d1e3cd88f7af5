//! Starting, restarting and stopping a member, and the checks of its flags and its data directory.

pub(crate) mod member_directory;
mod misplaced_secrets;
mod network_file_system;
mod power_cut;
mod refusals;
mod restart;
mod scripts;
mod volumes;

use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;

/// A refusal that takes longer counts as a hang.
const REFUSED_WITHIN: Duration = Duration::from_secs(60);

/// The result of a refused start.
struct Refusal {
    status: ExitStatus,
    stderr: String,
}

/// Starts the member's binary with `arguments`. It must end by itself.
fn refused(member: &Member, arguments: &[std::ffi::OsString]) -> Refusal {
    let stderr_path = member.home().join("stderr");
    let stderr = std::fs::File::create(&stderr_path).expect("the member's home is writable");
    let mut child = Command::new(&member.subject.binary)
        .args(arguments)
        .current_dir(member.home())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr)
        .spawn()
        .expect("the binary under test runs");
    let deadline = HangDeadline::after(REFUSED_WITHIN);
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            break status;
        }
        if deadline.has_passed() {
            child.kill().expect("a child can be killed");
            child.wait().expect("a killed child can be waited for");
            panic!("not refused within {} s: {arguments:?}\n{}", REFUSED_WITHIN.as_secs(), read(&stderr_path));
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    Refusal { status, stderr: read(&stderr_path) }
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

impl Refusal {
    /// Checks that one line on standard error holds every one of `words`.
    fn says(&self, words: &[&str]) {
        assert!(!self.status.success(), "ended with {}", self.status);
        let is_said = self.stderr.lines().any(|line| words.iter().all(|word| line.contains(word)));
        assert!(is_said, "no line holds {words:?}:\n{}", self.stderr);
        assert!(!self.stderr.contains("panicked"), "{}", self.stderr);
    }
}
