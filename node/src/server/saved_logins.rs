//! Keeps the hashes of simple tokens across a restart.
//!
//! ```text
//! member/logins    the SHA-256 of the rest, and a `SavedLogins` in protobuf
//! ```
//!
//! The file is no part of the store, so no snapshot or backup has it. It is not synced: a stale one revives no token,
//! and the other members make up for a lost one.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_api::service::{self, Node};
use kuorum_base::clock::{Stopwatch, now_ms, unix_ms};
use kuorum_base::{fatal, files, warn};
use kuorum_lifecycle::dir;
use kuorum_proto::kuorum::v1::SavedLogins;
use kuorum_state::auth::Auth;
use kuorum_state::auth::token::SimpleTokens;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::handles::SharedHandles;
use super::new_runtime;

/// How soon a login is saved.
const POLL: Duration = Duration::from_millis(100);
/// The same for the first logins after authentication is enabled.
const DISABLED_POLL: Duration = Duration::from_millis(500);
/// A large file is saved less often.
const WRITTEN_BYTES_PER_MS_MAX: u64 = 200;

struct LoginsFile {
    path: PathBuf,
    data_dir: u64,
    tokens: SimpleTokens,
    auth: Auth,
    started: Instant,
    /// The size of the last save.
    bytes: u64,
    is_failing: bool,
}

/// Reads the file, and starts the thread that saves it. Call it before apply starts. The thread saves once more, and
/// ends, when `stop` is closed.
pub(super) fn start(handles: &SharedHandles, data_dir: u64, stop: Receiver<()>) -> io::Result<Option<JoinHandle<()>>> {
    let Some(tokens) = handles.state.logins.tokens().cloned() else { return Ok(None) };
    let path = handles.member_dir.join(dir::LOGINS);
    let auth = handles.state.auth.clone();
    let file = LoginsFile { path, data_dir, tokens, auth, started: handles.started, bytes: 0, is_failing: false };
    if let Err(error) = file.restore() {
        warn!(
            "the saved logins can't be read; unless another member has them, clients must log in again",
            path = file.path,
            error = format!("{error:#}")
        );
    }
    std::thread::Builder::new().name("logins".into()).spawn(move || file.run(&stop)).map(Some)
}

/// Decides which tokens are valid. Call it once the member has caught up, and before it serves clients.
pub(super) fn settle(node: &Node) {
    let Some(tokens) = node.users.token_provider.tokens() else { return };
    tokens.settle(node.consensus.status().applied);
    let runtime = new_runtime().unwrap_or_else(|error| fatal!("a runtime can't be started", error = error.to_string()));
    runtime.block_on(service::logins::fetch_all(node, tokens));
}

impl LoginsFile {
    fn restore(&self) -> Result<()> {
        let content = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            read => read?,
        };
        let (checksum, encoded) = content.split_first_chunk::<32>().context("the file is truncated")?;
        ensure!(Sha256::digest(encoded)[..] == checksum[..], "the file fails its checksum");
        let saved = SavedLogins::decode(encoded)?;
        if saved.data_dir == self.data_dir {
            // A clock that was set back must not keep tokens alive either.
            let age_ms = unix_ms().abs_diff(saved.saved_ms);
            self.tokens.restore(saved, age_ms, now_ms(self.started));
        }
        Ok(())
    }

    fn run(mut self, stop: &Receiver<()>) {
        let mut saved_version = None;
        let mut since_save = Stopwatch::start();
        loop {
            let poll = if self.auth.is_enabled() { POLL } else { DISABLED_POLL };
            let is_stopping = stop.recv_timeout(poll) == Err(RecvTimeoutError::Disconnected);
            let version = self.tokens.version().filter(|_| self.auth.is_enabled());
            let is_outdated = version != saved_version || since_save.elapsed_ms() >= self.tokens.share_interval_ms();
            let is_due = is_outdated && since_save.elapsed_ms() >= self.bytes / WRITTEN_BYTES_PER_MS_MAX;
            if version.is_some() && (is_due || is_stopping) {
                self.save();
                saved_version = version;
                since_save = Stopwatch::start();
            }
            if is_stopping {
                return;
            }
        }
    }

    fn save(&mut self) {
        let saved_ms = unix_ms();
        let saved = self.tokens.save(now_ms(self.started));
        let encoded = SavedLogins { data_dir: self.data_dir, saved_ms, ..saved }.encode_to_vec();
        let content = [&Sha256::digest(&encoded)[..], &encoded].concat();
        let saved = files::replace(&self.path, &self.path.with_extension("tmp"), &content, false);
        if let Err(error) = &saved
            && !self.is_failing
        {
            warn!("the logins can't be saved, so a restart may end them", path = self.path, error = error.to_string());
        }
        self.is_failing = saved.is_err();
        self.bytes = content.len() as u64;
    }
}
