//! Reports to the operator how following goes: in the log, in a file, to systemd, and to `kuorum status` on this
//! machine. A follower has no port to answer on.

use std::fs;
use std::io::{self, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date, unix_ms};
use kuorum_base::{info, warn};
use kuorum_config::{Config, FollowMode, Url};
use kuorum_member::flags::url_texts;
use kuorum_member::follower::{
    self, ClientWarning, Followed, FollowerStatus, Hashes, Position, State, UnreachablePeer,
};
use kuorum_state::cluster::MemberIdentity;
use kuorum_store::mvcc::revision::Revision;

use super::BeginAgain;
use crate::server::signals::notify_systemd;

const FILE: &str = "status.json";
const TEMPORARY: &str = "status.tmp";
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a status is logged while its state and its hashes stay the same.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a copy that has caught up may lag, and still count as ready.
const READY_LAG_MAX: Duration = Duration::from_secs(1);
/// The most connections that are answered between two steps of following, so that no local user can stall it.
const ANSWERS_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct HashComparison {
    pub(super) hashes: Hashes,
    pub(super) revision: Revision,
}

impl HashComparison {
    const UNCHECKED: Self = Self { hashes: Hashes::Unchecked, revision: Revision(0) };
}

pub(super) struct StatusReport {
    dir: PathBuf,
    /// `None` if the system has refused the socket.
    listener: Option<UnixListener>,
    followed: Followed,
    is_follow_only: bool,
    state: State,
    position: Position,
    /// The time since the copy last had no lag.
    level: Option<Stopwatch>,
    comparison: HashComparison,
    differences: u32,
    /// The number of new copies.
    restarts: u64,
    /// The reason for the last new copy.
    restart_reason: String,
    unreachable_peers: Vec<UnreachablePeer>,
    client_warnings: Vec<ClientWarning>,
    published: Option<Published>,
}

/// The last status that was published.
#[derive(Clone, Copy)]
struct Published {
    state: State,
    hashes: Hashes,
    since_written: Stopwatch,
    since_logged: Stopwatch,
}

impl StatusReport {
    pub(super) fn new(config: &Config, dir: &Path) -> Self {
        let mut urls = [&config.cluster.advertise_client_urls[..], &config.listen.client].concat();
        urls.dedup();
        let listener = listen(&urls).inspect_err(|error| {
            warn!(
                "`kuorum status` will not show this follower: read its status file instead",
                error = error.to_string()
            );
        });
        let followed =
            Followed { name: config.member.name.clone(), client_urls: url_texts(&urls), ..Followed::default() };

        Self {
            dir: dir.to_owned(),
            listener: listener.ok(),
            followed,
            is_follow_only: config.member.follow_etcd == Some(FollowMode::FollowOnly),
            state: State::Copying,
            position: Position::default(),
            level: None,
            comparison: HashComparison::UNCHECKED,
            differences: 0,
            restarts: 0,
            restart_reason: String::new(),
            unreachable_peers: Vec::new(),
            client_warnings: Vec::new(),
            published: None,
        }
    }

    pub(super) fn state(&self) -> State {
        self.state
    }

    pub(super) fn set_state(&mut self, state: State) {
        self.state = state;
    }

    pub(super) fn hashes(&self) -> Hashes {
        self.comparison.hashes
    }

    pub(super) fn record_identity(&mut self, identity: MemberIdentity) {
        self.followed.cluster_id = Some(format!("{:x}", identity.cluster_id.0));
        self.followed.member_id = Some(format!("{:x}", identity.member_id.0));
    }

    pub(super) fn record_position(&mut self, position: Position) {
        self.position = position;
        if position.lag_entries == 0 {
            self.level = Some(Stopwatch::start());
        }
        let is_ready = self.level.is_some_and(|since| since.elapsed() < READY_LAG_MAX);
        self.state = if is_ready { State::Ready } else { State::CatchingUp };
    }

    /// Records a new comparison, if there is one.
    ///
    /// # Errors
    /// If the hashes of this copy have differed more than `differences_max` times since they last agreed.
    pub(super) fn record_hashes(
        &mut self,
        found: Option<HashComparison>,
        differences_max: u32,
    ) -> Result<(), BeginAgain> {
        match found.map(|found| found.hashes) {
            Some(Hashes::Agree) => self.differences = 0,
            Some(Hashes::Differ) => self.differences += 1,
            Some(Hashes::Unchecked | Hashes::Unavailable) | None => {}
        }
        self.comparison = found.unwrap_or(self.comparison);
        if self.differences > differences_max {
            return Err(BeginAgain(format!("the hashes differ at revision {}", self.comparison.revision)));
        }
        Ok(())
    }

    /// Records the members that can't be dialled, and warns of each new one.
    pub(super) fn record_peers(&mut self, unreachable: Vec<UnreachablePeer>) {
        let is_new = |peer: &&UnreachablePeer| self.unreachable_peers.iter().all(|known| known.id != peer.id);
        for UnreachablePeer { id, name, error } in unreachable.iter().filter(is_new) {
            warn!(
                "a member's peer URL does not answer: start it, or open its port, before the takeover. While it can't \
                 be dialled its hashes are not compared, and if it can't dial this member either, the two can't \
                 replicate to each other",
                "remote-peer-id" = id.as_str(),
                name = name.as_str(),
                error = error.as_str()
            );
        }
        self.unreachable_peers = unreachable;
    }

    /// Records the warnings about etcd's clients, and logs each new one.
    pub(super) fn record_clients(&mut self, warnings: Vec<ClientWarning>) {
        for ClientWarning { code, text } in warnings.iter().filter(|warning| !self.client_warnings.contains(warning)) {
            warn!(
                "clients may fail after the takeover; read \"Clients of an older etcd\" in the migration guide",
                code = &**code,
                reason = &**text
            );
        }
        self.client_warnings = warnings;
    }

    pub(super) fn begin_again(&mut self, reason: String) {
        (self.state, self.position, self.level) = (State::Copying, Position::default(), None);
        self.restarts += 1;
        self.restart_reason = reason;
        self.differences = 0;
        // A difference stays on show until a new copy agrees.
        if self.hashes() != Hashes::Differ {
            self.comparison = HashComparison::UNCHECKED;
        }
    }

    /// Answers on the socket. Also writes and logs the status, if it has changed or is old.
    pub(super) fn publish(&mut self) {
        self.answer_callers();
        let unchanged = self.published.filter(|last| last.state == self.state && last.hashes == self.hashes());
        if unchanged.is_some_and(|last| last.since_written.elapsed() < WRITE_INTERVAL) {
            return;
        }
        let (state, hashes, Position { applied_index, revision, lag_entries }) =
            (self.state.name(), self.hashes().name(), self.position);
        let written = self.write();
        let unreachable = Vec::from_iter(self.unreachable_peers.iter().map(|peer| peer.name.as_str())).join(",");
        let mut remark = if unreachable.is_empty() { String::new() } else { format!(", can't dial {unreachable}") };
        let client_warnings = Vec::from_iter(self.client_warnings.iter().map(|warning| &*warning.code)).join(",");
        if !client_warnings.is_empty() {
            remark += &format!(", check the clients for {client_warnings}");
        }
        notify_systemd(&format!("STATUS=following etcd: {state}, lag {lag_entries} entries, hashes {hashes}{remark}"));
        let logged = unchanged.map(|last| last.since_logged).filter(|logged| logged.elapsed() < LOG_INTERVAL);
        self.published = Some(Published {
            state: self.state,
            hashes: self.hashes(),
            since_written: Stopwatch::start(),
            since_logged: logged.unwrap_or_else(Stopwatch::start),
        });
        if logged.is_some() {
            return;
        }
        info!(
            "following etcd",
            state = state,
            "applied-index" = applied_index,
            revision = revision,
            "lag-entries" = lag_entries,
            hashes = hashes,
            "hash-revision" = self.comparison.revision.0,
            "unreachable-peers" = unreachable,
            "client-warnings" = client_warnings
        );
        if let Err(error) = written {
            warn!("the status file can't be written", path = self.dir.join(FILE), error = error.to_string());
        }
    }

    /// Sends the status to those who have connected. It reads nothing from them, and never waits.
    fn answer_callers(&self) {
        let Some(listener) = &self.listener else { return };
        for _ in 0..ANSWERS_MAX {
            let Ok((mut caller, _)) = listener.accept() else { return };
            // The caller may have gone. The answer fits into the socket's buffer.
            caller.set_nonblocking(true).and_then(|()| caller.write_all(self.json()?.as_bytes())).ok();
        }
    }

    fn write(&self) -> io::Result<()> {
        let text = self.json()?;
        kuorum_base::files::replace(&self.dir.join(FILE), &self.dir.join(TEMPORARY), text.as_bytes(), false).map(drop)
    }

    fn json(&self) -> io::Result<String> {
        let content = FollowerStatus {
            state: self.state,
            position: self.position,
            hashes: self.hashes(),
            hash_revision: self.comparison.revision.0,
            restarts: self.restarts,
            restart_reason: self.restart_reason.clone(),
            unreachable_peers: self.unreachable_peers.clone(),
            client_warnings: self.client_warnings.clone(),
            updated: date::exact(unix_ms()),
            followed: self.followed.clone(),
            is_follow_only: self.is_follow_only,
        };
        Ok(serde_json::to_string_pretty(&content)? + "\n")
    }

    /// Removes the file. Best effort: the next start removes the directory.
    pub(super) fn remove(&self) {
        fs::remove_file(self.dir.join(FILE)).ok();
    }
}

/// Opens the socket on which `kuorum status` asks for the follower of the etcd with these client URLs.
fn listen(client_urls: &[Url]) -> io::Result<UnixListener> {
    let name = follower::socket_name(&client_urls.iter().map(Url::port).collect(), rand::random());
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
