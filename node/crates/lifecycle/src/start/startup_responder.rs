//! What a member that does not serve yet answers on its peer URLs, and who has dialled it.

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

/// How long no member must have called before a founder agrees. One that runs dials twice a second.
const QUIET_MIN: Duration = Duration::from_secs(2);
/// How many callers are remembered. The one that has been silent longest makes room.
const CALLERS_MAX: usize = 32;

// Locks, since the thread that accepts connections reads the answer and sees the calls.
pub struct StartupResponder {
    config: Config,
    nonce: u64,
    answer: Mutex<String>,
    last_call: Mutex<LastCall>,
    /// A standby that has called. It is not forgotten, since a failover stops the standby for a while.
    standby: Mutex<Option<(IpAddr, Stopwatch)>>,
    /// The last handshake of each Raft peer.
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

    /// The body of each response.
    pub fn answer(&self) -> String {
        self.answer.lock().clone()
    }

    pub fn record_call(&self, from: IpAddr) {
        *self.last_call.lock() = LastCall { from: Some(from), since: Stopwatch::start() };
    }

    pub fn record_standby(&self, from: IpAddr) {
        *self.standby.lock() = Some((from, Stopwatch::start()));
    }

    pub fn record_handshake(&self, hello: Handshake) {
        let mut handshakes = self.handshakes.lock();
        handshakes.retain(|(known, _)| known.from != hello.from);
        handshakes.truncate(CALLERS_MAX - 1);
        handshakes.push_front((hello, Stopwatch::start()));
    }

    /// The voters that have dialled the member with this data.
    pub(super) fn calling_voters(&self, data: &DataSummary) -> Vec<Caller> {
        let mut callers = Vec::new();
        for (hello, since) in &*self.handshakes.lock() {
            let is_learner = data.members.iter().any(|member| member.id == hello.from && member.is_learner);
            if hello.cluster == data.history.cluster && hello.to == data.member && !is_learner {
                callers.push(Caller {
                    member: hello.from,
                    peer_urls: hello.peer_urls.clone(),
                    silent_ms: since.elapsed_ms(),
                });
            }
        }
        callers
    }

    /// The time since a standby has last called. Its call does not name it.
    pub(super) fn standby_silent_ms(&self) -> Option<u64> {
        self.standby.lock().map(|(_, since)| since.elapsed_ms())
    }

    pub(super) fn recent_caller(&self) -> Option<String> {
        let LastCall { from, since } = *self.last_call.lock();
        let standby = self.standby.lock().map(|(from, _)| format!("{from}, as a standby"));
        standby.or_else(|| from.filter(|_| since.elapsed() < QUIET_MIN).map(|from| from.to_string()))
    }

    /// Whether a running member would have called by now.
    pub(super) fn has_listened(&self) -> bool {
        let LastCall { from, since } = *self.last_call.lock();
        from.is_some() || since.elapsed() >= QUIET_MIN
    }

    pub(super) fn describe(&self, directory: &Directory) {
        *self.answer.lock() = match directory {
            Directory::Empty { .. } if self.config.cluster.joins_existing => {
                "it has no data either, and --initial-cluster-state=existing forbids a new cluster; so does --standby, \
                 so leave a standby out of the founders' --initial-cluster"
                    .to_owned()
            }
            Directory::Empty { has_agreed } => {
                let mut initial_member = WaitingInitialMember::new(&self.config, self.nonce);
                initial_member.has_agreed = *has_agreed;
                serde_json::to_string(&initial_member).expect("numbers and texts are always JSON")
            }
            Directory::InConflict(..) => "its Raft log conflicts with a leader's".to_owned(),
            Directory::Dropped(_) => "--force-new-cluster has dropped it".to_owned(),
            Directory::Intact(_) => "it is starting".to_owned(),
            Directory::RestoreInterrupted => "its restore was cut short".to_owned(),
            _ => "its data is corrupt, or it was removed".to_owned(),
        };
    }
}
