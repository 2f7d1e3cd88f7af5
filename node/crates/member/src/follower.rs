//! What a process reports while it follows a running etcd (`--follow-etcd`), and where `kuorum status` finds it.
//!
//! A follower has no port and no login. It answers on an abstract Unix socket, which ends with the process and needs no
//! access to etcd's data directory. The socket is visible in the follower's network namespace, so also from the host
//! of a static pod. Its name has etcd's client ports, so that a command asks only the followers that concern it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

const SOCKET_PREFIX: &str = "kuorum-follower/";
/// The name of a socket may have 107 bytes.
const SOCKET_PORTS_MAX: usize = 8;

/// The content of the follower's status file, and the answer on its socket.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct FollowerStatus {
    pub state: State,
    #[serde(flatten)]
    pub position: Position,
    pub hashes: Hashes,
    pub hash_revision: i64,
    /// The number of new copies.
    pub restarts: u64,
    /// The reason for the last new copy.
    pub restart_reason: String,
    pub unreachable_peers: Vec<UnreachablePeer>,
    pub client_warnings: Vec<ClientWarning>,
    pub updated: String,
    #[serde(flatten)]
    pub followed: Followed,
    /// Whether it runs with `--follow-only`, and so never takes over.
    pub is_follow_only: bool,
}

/// The etcd member that is followed.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Followed {
    pub name: String,
    /// The advertised URLs, and those on which it listens.
    pub client_urls: Vec<String>,
    /// In hex. `None` until the first copy is made.
    pub cluster_id: Option<String>,
    /// In hex. `None` until the first copy is made.
    pub member_id: Option<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    #[default]
    Copying,
    CatchingUp,
    Ready,
    /// etcd has stopped, and another process has one of its ports.
    Blocked,
}

/// The result of the last comparison with etcd's hash.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hashes {
    #[default]
    Unchecked,
    Agree,
    Differ,
    Unavailable,
}

/// How far the copy is.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub struct Position {
    pub applied_index: u64,
    pub revision: i64,
    /// The entries that etcd's database has, and the copy lacks.
    pub lag_entries: u64,
}

/// Another member, whose peer URLs do not answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnreachablePeer {
    pub id: String,
    pub name: String,
    pub error: String,
}

/// A way in which etcd's clients may fail after the takeover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientWarning {
    pub code: Cow<'static, str>,
    pub text: Cow<'static, str>,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::CatchingUp => "catching-up",
            Self::Ready => "ready",
            Self::Blocked => "blocked",
        }
    }
}

impl Hashes {
    pub fn name(self) -> &'static str {
        match self {
            Self::Unchecked => "unchecked",
            Self::Agree => "agree",
            Self::Differ => "differ",
            Self::Unavailable => "unavailable",
        }
    }
}

/// Returns the name of a follower's socket. `nonce` is random, since several etcd members may share a port number.
pub fn socket_name(client_ports: &BTreeSet<u16>, nonce: u64) -> String {
    let ports = Vec::from_iter(client_ports.iter().take(SOCKET_PORTS_MAX).map(u16::to_string));
    format!("{SOCKET_PREFIX}{}/{nonce:x}", ports.join(","))
}

/// Returns the client ports in the name of a follower's socket, or `None` for any other name.
pub fn ports_of_socket(name: &str) -> Option<Vec<u16>> {
    let (ports, _nonce) = name.strip_prefix(SOCKET_PREFIX)?.split_once('/')?;
    ports.split(',').map(|port| port.parse().ok()).collect()
}
