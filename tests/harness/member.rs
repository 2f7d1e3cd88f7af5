//! One server process of a test, with its directory, ports and log.
//!
//! A dropped member is killed by its own process id. Its log lies beside the data, and a failing test prints the end
//! of it.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::certificates::Secured;
use crate::client::Client;
use crate::clock::POLL;
use crate::hang::{HANG_TIMEOUT, HangDeadline};
use crate::ports::free_ports;
use crate::process::{allow_many_files, signal};
use crate::subject::{
    CODE_CACHE_VARIABLE, Compilation, NORMAL_PRIORITY, NORMAL_PRIORITY_VARIABLE, Priority, SMALL_LIMITS, Subject,
    isolated,
};

/// How many lines of the log a failure prints.
const LOG_TAIL_LINES: usize = 30;
/// Raises the request timeout to a minute: it is 5 s and two election timeouts. Only for a lone Kuorum member, which elects
/// itself at once.
pub const LONG_REQUEST_TIMEOUT: &str = "--election-timeout=27500";

pub struct Member {
    pub subject: Subject,
    pub client_port: u16,
    pub peer_port: u16,
    /// The port for other members, if it is not `peer_port`.
    pub advertised_peer_port: Option<u16>,
    pub name: String,
    /// The flags beyond the addresses, in order.
    pub flags: Vec<String>,
    /// The command in front of the binary (`prlimit` and the like).
    pub wrapper: Vec<OsString>,
    /// With it, all URLs begin with https://.
    pub secured: Option<Secured>,
    data_dir: PathBuf,
    home: TempDir,
    child: Option<Child>,
}

impl Member {
    /// Makes a member with an empty directory and free ports. It is not started yet.
    pub fn new(subject: &Subject, flags: &[&str]) -> Member {
        allow_many_files();
        let home = tempfile::Builder::new()
            .prefix(&format!("{}-test-", subject.name))
            .tempdir()
            .expect("the temporary directory is writable");
        let (client_port, peer_port) = free_ports();
        Member {
            subject: subject.clone(),
            client_port,
            peer_port,
            advertised_peer_port: None,
            name: "n1".to_owned(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            wrapper: Vec::new(),
            secured: None,
            data_dir: home.path().join("data"),
            home,
            child: None,
        }
    }

    /// Makes a member and starts it. Waits until it answers.
    pub async fn started(subject: &Subject, flags: &[&str]) -> Member {
        let mut member = Member::new(subject, flags);
        member.start_ready().await;
        member
    }

    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    pub fn client_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.endpoint())
    }

    pub fn peer_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme(), self.peer_port)
    }

    pub fn advertised_peer_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme(), self.advertised_peer_port.unwrap_or(self.peer_port))
    }

    fn scheme(&self) -> &'static str {
        if self.secured.is_some() { "https" } else { "http" }
    }

    /// Connects at the first call.
    pub fn client(&self) -> Client {
        match &self.secured {
            None => Client::new(&self.endpoint()),
            Some(secured) => Client::over(secured.channel(&self.endpoint())),
        }
    }

    /// The id of the running process.
    pub fn id(&self) -> u32 {
        self.child.as_ref().expect("the member is running").id()
    }

    /// The memory of the running process.
    pub fn resident_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// A size in the process's status file, such as `VmData:`.
    pub fn status_bytes(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).expect("the member is running");
        let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a process has memory");
        let kibibytes: u64 = line.split_whitespace().next().and_then(|number| number.parse().ok()).expect("a number");
        kibibytes << 10
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// A directory for the test's own files. It is removed with the member.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    pub fn set_data_dir(&mut self, path: PathBuf) {
        self.data_dir = path;
    }

    /// Preloads a library into the process from its next start on. `variable` passes a path to the library.
    pub fn preload(&mut self, library: &Path, variable: &str, path: &Path) {
        let preload = format!("LD_PRELOAD={}", library.display());
        let variable = format!("{variable}={}", path.display());
        self.wrapper = vec!["env".into(), preload.into(), variable.into()];
    }

    pub fn log_path(&self) -> PathBuf {
        self.home.path().join("log")
    }

    pub fn log(&self) -> String {
        std::fs::read(self.log_path()).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
    }

    /// Blocks the thread until the log has `words`.
    #[track_caller]
    pub fn wait_for_log(&self, words: &str) {
        let deadline = HangDeadline::after(HANG_TIMEOUT);
        while !self.log().contains(words) {
            assert!(!deadline.has_passed(), "{} never logs {words:?}", self.name);
            std::thread::sleep(POLL);
        }
    }

    /// The arguments of the member. They describe a one-member cluster at its addresses, and `flags` follow.
    pub fn arguments(&self) -> Vec<OsString> {
        let client = self.client_url();
        let advertised = self.advertised_peer_url();
        let mut arguments: Vec<OsString> = [
            ("--name", self.name.clone()),
            ("--listen-client-urls", client.clone()),
            ("--advertise-client-urls", client),
            ("--listen-peer-urls", self.peer_url()),
            ("--initial-advertise-peer-urls", advertised.clone()),
            ("--initial-cluster", format!("{}={advertised}", self.name)),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [OsString::from(flag), OsString::from(value)])
        .collect();
        arguments.push("--data-dir".into());
        arguments.push(self.data_dir.clone().into());
        arguments.extend(self.secured.iter().flat_map(Secured::flags).map(OsString::from));
        arguments.extend((self.subject.has_small_limits && !self.subject.is_etcd).then(|| SMALL_LIMITS.into()));
        arguments.extend(self.flags.iter().map(OsString::from));
        arguments
    }

    /// Starts the process without waiting for it to answer.
    pub fn start(&mut self) {
        let arguments = self.arguments();
        self.start_with(&arguments);
    }

    /// Starts the process, and waits until it is [ready](Member::ready).
    pub async fn start_ready(&mut self) -> Client {
        self.start();
        self.ready().await
    }

    /// Kills the process, starts it again, and waits until it is ready.
    pub async fn restart(&mut self) -> Client {
        self.kill();
        self.start_ready().await
    }

    pub fn start_with(&mut self, arguments: &[OsString]) {
        assert!(self.child.is_none(), "member {} is started already", self.name);
        let log = File::options().create(true).append(true).open(self.log_path()).expect("the log file can be opened");
        let stderr = log.try_clone().expect("a file handle can be cloned");
        let mut command = match self.wrapper.split_first() {
            None => isolated(&self.subject.binary),
            Some((program, rest)) => {
                let mut command = isolated(program);
                command.args(rest).arg(&self.subject.binary);
                command
            }
        };
        if self.subject.compilation == Compilation::Own {
            command.env_remove(CODE_CACHE_VARIABLE);
        }
        let child = command
            .env_remove(NORMAL_PRIORITY_VARIABLE)
            .args((self.subject.priority == Priority::Normal).then_some(NORMAL_PRIORITY))
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(stderr)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", self.subject.binary.display()));
        self.child = Some(child);
    }

    /// Waits until the member answers Status with a leader. Panics with the reason if it exits or hangs instead.
    pub async fn ready(&mut self) -> Client {
        match self.ready_within(HANG_TIMEOUT).await {
            Ok(client) => client,
            Err(problem) => panic!("{problem}\n{}", self.log_tail()),
        }
    }

    pub async fn ready_within(&mut self, wait: Duration) -> Result<Client, String> {
        let deadline = HangDeadline::after(wait);
        let client = self.client();
        loop {
            if let Some(status) = self.exit_status() {
                return Err(format!("{} ended with {status} before it answered", self.subject.name));
            }
            if client.has_leader().await {
                return Ok(client);
            }
            if deadline.has_passed() {
                return Err(format!(
                    "{} hangs at start: no answer to Status within {} s",
                    self.subject.name,
                    wait.as_secs()
                ));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.exit_status().is_none()
    }

    /// The exit status, if the process has ended by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut()?;
        child.try_wait().expect("a child can be waited for")
    }

    /// Waits for the process to end by itself. `None` if it does not end in time.
    pub fn exited_within(&mut self, wait: Duration) -> Option<ExitStatus> {
        let deadline = HangDeadline::after(wait);
        loop {
            if let Some(status) = self.exit_status() {
                self.child = None;
                return Some(status);
            }
            if deadline.has_passed() {
                return None;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends SIGTERM and waits for the end.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.exited_within(HANG_TIMEOUT).expect("the member stops after SIGTERM")
    }

    /// Sends SIGKILL and waits for the end.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("a child can be killed");
            child.wait().expect("a killed child can be waited for");
        }
    }

    /// Sends a signal by name ("TERM", "STOP", "CONT") to this process alone.
    pub fn signal(&self, name: &str) {
        signal(self.id(), name);
    }

    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let from = lines.len().saturating_sub(LOG_TAIL_LINES);
        format!(
            "--- end of the log of {} at {} ---\n{}\n---",
            self.subject.name,
            self.endpoint(),
            lines[from..].join("\n")
        )
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // An instrumented binary writes its profile when it exits, and so not after SIGKILL.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() && self.is_running() {
            self.signal("TERM");
            self.exited_within(HANG_TIMEOUT);
        }
        if let Some(mut child) = self.child.take() {
            // A member that has ended already can't be killed, and needs no wait.
            if child.kill().is_ok() {
                drop(child.wait());
            }
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
    }
}
