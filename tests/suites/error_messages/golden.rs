//! Runs mistaken commands, and compares their transcripts with golden files.
//!
//! A transcript has the command, its exit code, and all that it printed. A group is the directory with the golden
//! files of one test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kuorum_tests::clock::POLL;
use kuorum_tests::files;
use kuorum_tests::hang::{HANG_TIMEOUT, HangDeadline};
use kuorum_tests::member::Member;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::{Subject, isolated};

use super::placeholders;
use crate::start::read;

/// The source of the tests, which shows the groups that exist.
const TESTS: &str = include_str!("../error_messages.rs");
/// The prefixes of the variables that would configure a command. `KUORUM_TEST_` variables are kept.
const CONFIGURING_PREFIXES: [&str; 5] = ["ETCD_", "ETCDCTL_", "KUORUM_", "KUBERNETES_", "SSL_CERT_"];

/// The mistakes of one test.
pub(super) struct Group {
    name: &'static str,
    /// The working directory of the commands.
    dir: PathBuf,
    variables: Vec<(&'static str, String)>,
    used_files: BTreeSet<PathBuf>,
    differences: Vec<String>,
}

impl Group {
    /// Makes a group whose commands run in the home of `member`.
    pub(super) fn new(name: &'static str, member: &Member) -> Group {
        Group {
            name,
            dir: member.home().to_owned(),
            variables: Vec::new(),
            used_files: BTreeSet::new(),
            differences: Vec::new(),
        }
    }

    /// Writes a file into the working directory.
    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.join(name), content).unwrap();
    }

    /// Sets an environment variable for all later commands.
    pub(super) fn set_variable(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
    }

    /// Runs a command that prepares a mistake, and must succeed.
    pub(super) fn prepare(&self, arguments: &str) {
        let transcript = self.run(arguments);
        assert!(transcript.contains("\nexit code 0\n"), "{transcript}");
    }

    /// Runs a mistaken command, and compares its transcript with the golden file of `mistake`.
    pub(super) fn check(&mut self, mistake: &str, arguments: &str) {
        let transcript = self.run(arguments);
        self.compare(mistake, &transcript);
    }

    /// Runs `kuorum`, and returns the transcript. Spaces separate the arguments, except between single quotes.
    pub(super) fn run(&self, arguments: &str) -> String {
        let stdout_path = self.dir.join("stdout");
        let stderr_path = self.dir.join("stderr");
        let mut command = self.command(arguments);
        command.stdin(Stdio::null());
        command.stdout(fs::File::create(&stdout_path).unwrap());
        command.stderr(fs::File::create(&stderr_path).unwrap());
        let mut child = KillOnDrop(command.spawn().expect("the binary under test runs"));

        let deadline = HangDeadline::after(HANG_TIMEOUT);
        let status = loop {
            if let Some(status) = child.0.try_wait().unwrap() {
                break status;
            }
            assert!(!deadline.has_passed(), "`kuorum {arguments}` hangs:\n{}", read(&stderr_path));
            std::thread::sleep(POLL);
        };

        let code = status.code().unwrap_or_else(|| panic!("`kuorum {arguments}` ended with {status}"));
        let stdout = fs::read_to_string(stdout_path).unwrap();
        let stderr = fs::read_to_string(stderr_path).unwrap();
        let transcript = format!("$ kuorum {arguments}\nexit code {code}\n--- stdout\n{stdout}--- stderr\n{stderr}");
        placeholders::insert(&transcript, &self.dir)
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = isolated(Subject::kuorum().binary);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let is_configuring = CONFIGURING_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
            if is_configuring && !text.starts_with("KUORUM_TEST_") {
                command.env_remove(&name);
            }
        }
        command.current_dir(&self.dir).env("XDG_CACHE_HOME", &self.dir).envs(self.variables.clone());

        for (index, part) in arguments.split('\'').enumerate() {
            let is_quoted = index % 2 == 1;
            if is_quoted {
                command.arg(part);
            } else {
                command.args(part.split_whitespace());
            }
        }
        command
    }

    /// Compares a transcript with the golden file of `mistake`. [`Group::finish`] reports a difference.
    pub(super) fn compare(&mut self, mistake: &str, transcript: &str) {
        let group_dir = golden_dir().join(self.name);
        let path = group_dir.join(format!("{mistake}.txt"));
        assert!(self.used_files.insert(path.clone()), "two mistakes are named {mistake}");

        if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
            fs::create_dir_all(group_dir).unwrap();
            fs::write(&path, transcript).unwrap();
        }

        let expected = read(&path);
        if expected != transcript {
            self.differences.push(format!("{} has:\n{expected}\nbut the output is:\n{transcript}", path.display()));
        }
    }

    /// Fails if an output differed, or if a golden file belongs to no mistake.
    pub(super) fn finish(self) {
        let differences = self.differences.join("\n");
        assert!(differences.is_empty(), "{differences}\nIf the output is right, rerun with UPDATE_GOLDENFILES=1.");

        for path in files::below(&golden_dir()) {
            if path.extension().is_none_or(|extension| extension != "txt") {
                continue;
            }
            let group = path.parent().unwrap().file_name().unwrap().to_string_lossy();
            // Each other group checks its own files.
            let is_of_other_group = group != self.name && TESTS.contains(&format!("Group::new(\"{group}\""));
            assert!(is_of_other_group || self.used_files.contains(&path), "no mistake uses {}", path.display());
        }
    }
}

fn golden_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/error_messages")
}
