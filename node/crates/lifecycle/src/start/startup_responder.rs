//! Holds the answer that a member gives on its peer URLs while it does not serve yet, and records who has dialled it.
//!
//! A *call* is a connection from a Raft peer or a standby. It shows that a cluster runs and counts on this member.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_config::Config;
use kuorum_member::member_state::DataSummary;
use kuorum_raft::transport::handshake::Handshake;
use parking_lot::Mutex;

use crate::peers::poll::WaitingInitialMember;
use crate::plan::{Caller, Directory};

/// How long no member must have called before this one agrees to a bootstrap. A running member dials twice a second.
const QUIET_MIN: Duration = Duration::from_secs(2);
/// How many callers are remembered. The one that has been silent longest is forgotten first.
const CALLERS_MAX: usize = 32;

/// The state that a start shares with the thread that accepts its connections.
// Locks, since the thread that accepts connections reads the answer and sees the calls.
pub struct StartupResponder {
    config: Config,
    /// Identifies this process to the peers that poll it.
    nonce: u64,
    answer: Mutex<String>,
    last_call: Mutex<LastCall>,
    /// A standby that has called. It is not forgotten, since a failover stops the standby for a while.
    standby: Mutex<Option<(IpAddr, Stopwatch)>>,
    /// The last handshake of each Raft peer, the newest first.
    handshakes: Mutex<VecDeque<(Handshake, Stopwatch)>>,
}

/// The last call of a Raft peer, or the start of this process.
#[derive(Clone, Copy)]
struct LastCall {
    /// `None` until a peer has called.
    from: Option<IpAddr>,
    since: Stopwatch,
}

impl StartupResponder {
    pub(super) fn new(config: &Config) -> Self {
        let last_call = Mutex::new(LastCall { from: None, since: Stopwatch::start() });
        Self {
            config: config.clone(),
            nonce: rand::random(),
            answer: Mutex::default(),
            last_call,
            standby: Mutex::default(),
            handshakes: Mutex::default(),
        }
    }

    /// Returns the responder of a member that only reports its failed start. Its peers treat it as one that is down.
    pub fn after_failure(config: &Config) -> Self {
        Self { answer: Mutex::new("its start has failed".to_owned()), ..Self::new(config) }
    }

    /// Returns the body of the response to a poll.
    pub fn answer(&self) -> String {
        self.answer.lock().clone()
    }

    /// Records that a Raft peer has just called from this address.
    pub fn record_call(&self, from: IpAddr) {
        *self.last_call.lock() = LastCall { from: Some(from), since: Stopwatch::start() };
    }

    /// Records that a standby has just called from this address.
    pub fn record_standby(&self, from: IpAddr) {
        *self.standby.lock() = Some((from, Stopwatch::start()));
    }

    /// Records the handshake of a Raft peer, in place of that peer's earlier one.
    pub fn record_handshake(&self, handshake: Handshake) {
        let mut handshakes = self.handshakes.lock();
        handshakes.retain(|(known, _)| known.from != handshake.from);
        handshakes.truncate(CALLERS_MAX - 1);
        handshakes.push_front((handshake, Stopwatch::start()));
    }

    /// Returns the voters that still count on this member, so that `--force-new-cluster` does not split a live cluster.
    /// They are the peers, other than known learners, that have dialled this process and asked for the member and the
    /// cluster of `data`.
    pub(super) fn calling_voters(&self, data: &DataSummary) -> Vec<Caller> {
        let mut callers = Vec::new();
        for (handshake, since) in &*self.handshakes.lock() {
            let is_for_this_member = handshake.cluster == data.history.cluster && handshake.to == data.member;
            let is_from_learner = data.members.iter().any(|member| member.id == handshake.from && member.is_learner);

            if is_for_this_member && !is_from_learner {
                callers.push(Caller {
                    member: handshake.from,
                    peer_urls: handshake.peer_urls.clone(),
                    silent_ms: since.elapsed_ms(),
                });
            }
        }
        callers
    }

    /// Returns the time since any standby last called, or `None` if none has. A call does not say which standby it is.
    pub(super) fn standby_silent_ms(&self) -> Option<u64> {
        self.standby.lock().map(|(_, since)| since.elapsed_ms())
    }

    /// Returns the address, for a message, of a standby that has ever called, or else of a Raft peer that has called
    /// within [`QUIET_MIN`]. Returns `None` if there is neither.
    pub(super) fn recent_caller(&self) -> Option<String> {
        let LastCall { from, since } = *self.last_call.lock();
        if let Some((standby, _)) = *self.standby.lock() {
            return Some(format!("{standby}, as a standby"));
        }

        if since.elapsed() >= QUIET_MIN {
            return None;
        }
        from.map(|address| address.to_string())
    }

    /// Returns whether this process has had a call, or has listened so long that a running member would have called.
    pub(super) fn has_listened(&self) -> bool {
        let LastCall { from, since } = *self.last_call.lock();
        from.is_some() || since.elapsed() >= QUIET_MIN
    }

    /// Sets the answer to polls for a directory in this state. A member that may bootstrap answers with JSON. Any other
    /// answers with a text, which the peer shows after this member's URL as the reason for its own wait.
    pub(super) fn describe(&self, directory: &Directory) {
        let answer = match directory {
            Directory::Empty { .. } if self.config.cluster.joins_existing => {
                "it has no data either, and may not bootstrap a cluster, since it has --initial-cluster-state=existing \
                 or --standby; leave a standby out of the initial members' --initial-cluster"
                    .to_owned()
            }
            Directory::Empty { has_agreed } => {
                let mut initial_member = WaitingInitialMember::new(&self.config, self.nonce);
                initial_member.has_agreed = *has_agreed;
                serde_json::to_string(&initial_member).expect("numbers and texts are always JSON")
            }
            Directory::InConflict(..) => "its Raft log conflicts with a leader's".to_owned(),
            Directory::Dropped(_) => "--force-new-cluster on another member has dropped it".to_owned(),
            Directory::Intact(_) => "it is starting".to_owned(),
            Directory::RestoreInterrupted => "its restore was interrupted".to_owned(),
            _ => "its data is corrupt, or it was removed".to_owned(),
        };
        *self.answer.lock() = answer;
    }
}
