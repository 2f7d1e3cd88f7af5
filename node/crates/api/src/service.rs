//! From a request to an answer: what clients, pages and other members can ask of this member.
//!
//! The services ([`kv`], [`lease`], [`watch`], [`cluster`], [`maintenance`], [`snapshot`], [`auth`], [`election`], [`lock`],
//! [`health`], [`plugin`], [`quota`]) are functions over messages. They know nothing of connections or framing, so every way in calls the same
//! ones. What a client is told of a refusal is decided in [`status`] alone.
//!
//! [`users`] says who a caller is and what they may do, and [`stream_rights`] whether they still may.
//! [`judged`] has writes judged by policies and proposes them. What takes long
//! is done beside the shards: [`reads`] says how long a read may take where, [`lanes`] has the threads, where clients take turns.
//! [`range_answer`] encodes what a range finds while it is read, [`range_stream`] gives it in several messages, and
//! [`long_answer`] reads those that are too large for memory while they are taken. All of them give [`encoded`] answers.
//! [`places`] are for costly streams, of which only a few may be under way. [`leader`] and [`errands`] are questions between members, and
//! [`full_disk`] refuses writes while this member's disk is full.
//!
//! Nothing here keeps state of its own between two requests but open streams.

pub mod auth;
pub mod backup;
pub(crate) mod caller;
pub mod cluster;
pub mod election;
pub(crate) mod encoded;
pub mod errands;
mod full_disk;
pub mod health;
mod judged;
pub mod jwt;
pub mod kv;
pub mod lanes;
mod large_writes;
pub mod leader;
pub mod lease;
pub mod lock;
mod long_answer;
pub mod maintenance;
mod places;
pub mod plugin;
pub mod quota;
pub mod range_answer;
pub(crate) mod range_stream;
mod reads;
pub mod snapshot;
pub mod status;
pub(crate) mod stream_rights;
mod turns;
pub mod users;
pub mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kuorum_base::budget::{Budget, Use};
use kuorum_maintenance::maintenance::Upkeep;
use kuorum_maintenance::roster::Roster;
use kuorum_proto::etcdserverpb::ResponseHeader;
use kuorum_raft::consensus;
use kuorum_raft::transport::Peers;
use kuorum_state::admission::{Gate, Limits};
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::Reply;
use kuorum_state::cluster::{Facts, Members};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::{Registry, TrustedKeys};
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::Hub;
use kuorum_store::mvcc::{CurrentStore, KvHash, ReadError, Sizes};

pub use self::cluster::{ChangeRules, Unreplaced, others_are_quorum, replace_member};
use self::judged::SlowLane;
pub use self::lanes::Lanes;
pub use self::large_writes::LargeWrites;
pub use self::long_answer::Measures;
use self::places::Places;
pub use self::snapshot::Snapshots;
pub use self::turns::all_have_left;

/// The things that handlers use. The process has one.
pub struct Node {
    pub limits: Limits,
    pub rules: ChangeRules,
    pub facts: Arc<Facts>,
    pub consensus: consensus::Handle,
    pub store: CurrentStore,
    pub leases: Leases,
    pub alarms: Alarms,
    pub members: Members,
    pub users: users::Users,
    pub watch: Hub,
    pub upkeep: Upkeep,
    pub gate: Gate,
    pub peers: Peers,
    pub questions: leader::Questions,
    pub errands: errands::Errands,
    pub plugins: Registry,
    pub backups: kuorum_maintenance::backup::Handle,
    /// The plugins that this member asks.
    pub roster: Roster,
    /// Room for what waits for clients to read it.
    pub budget: Budget,
    /// Uploads that may be under way, each of which holds a piece of its component.
    pub uploads: Places,
    pub measures: Measures,
    /// Where reads are served that may take long.
    pub lanes: Lanes,
    pub snapshots: Snapshots,
    /// Where requests are judged that may take long.
    pub slow_lane: SlowLane,
    pub large_writes: LargeWrites,
    /// Whose signatures this member takes.
    pub trusted_keys: TrustedKeys,
    /// Tells of each change of the plugins, and of each that became ready here.
    pub plugins_changed: tokio::sync::watch::Receiver<()>,
    /// How long a request may take that waits for other members.
    pub patience: Duration,
    /// Where this process' monotonic time starts.
    pub started: Instant,
}

/// Uploads of plugins under way at a time, each with a piece or two in memory.
const UPLOADS_MAX: usize = 16;
/// How long a learner asks the leader whether it still is one. A promotion is written to disk twice on the way.
const PROMOTION_HEARD_WITHIN: Duration = Duration::from_secs(1);

/// Room for uploads.
pub fn uploads() -> Places {
    Places::new(UPLOADS_MAX)
}

/// Room for requests whose policies take long: as many are judged at a time as there are cores.
///
/// # Errors
/// When the system gives no thread.
pub fn slow_lane(cores: u16) -> std::io::Result<SlowLane> {
    SlowLane::start(cores.into())
}

impl Node {
    /// The sizes of the store, with all that is in it.
    pub fn sizes(&self) -> Sizes {
        self.store.get().sizes().and(self.plugins.pieces_bytes())
    }

    /// Waits for room for an answer, as long as a request may take.
    pub async fn room(&self, of: Use) -> Result<(), Refusal> {
        if !self.budget.is_full(of) {
            return Ok(());
        }
        tokio::time::timeout(self.patience, self.budget.wait_for_room(of)).await.map_err(|_| Refusal::NoRoom)
    }

    /// A header at the current revision.
    fn header(&self) -> ResponseHeader {
        self.facts.header(self.store.get().revision().0)
    }

    /// Fills in what every header says beside the revision, and the revision if apply named none.
    fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(if revision == 0 { self.header() } else { self.facts.header(revision) });
    }

    pub fn is_learner(&self) -> bool {
        self.members.is_learner(self.facts.member_id)
    }

    /// Whether this member is a learner, for a client that is refused because of it. The client may know of a promotion
    /// that this member is yet to hear of, so a learner catches up with the leader before it says yes.
    pub(crate) async fn is_still_learner(&self) -> bool {
        if !self.is_learner() || self.consensus.status().leader.is_none() {
            return self.is_learner();
        }
        // Whoever can't reach the leader in this time stays what it was.
        let _caught_up = tokio::time::timeout(PROMOTION_HEARD_WITHIN, self.consensus.read_barrier()).await;
        self.is_learner()
    }

    /// Whether the others have found this member's data to differ from theirs. A member alone has nobody to differ from.
    pub(crate) fn is_distrusted(&self) -> bool {
        self.alarms.names_corrupt(self.facts.member_id.0) && self.members.list().len() > 1
    }

    /// HashKV for other members, who take turns with clients.
    pub(crate) async fn hash_for_members(&self, revision: i64) -> Result<Result<KvHash, ReadError>, Refusal> {
        let store = self.store.get();
        self.lanes.hashes.run(lanes::FOR_ALL, move || store.hash(revision)).await
    }

    /// The quota as Status and metrics show it; -1 when it is off, as in etcd.
    pub fn quota_bytes(&self) -> i64 {
        self.gate.quota_bytes().map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
    }
}

pub(crate) fn refusal_of(error: ReadError) -> Refusal {
    match error {
        ReadError::Refused(refusal) => refusal.into(),
        ReadError::TooLarge => Refusal::AnswerTooLarge,
        error @ (ReadError::Large | ReadError::Storage(_)) => Refusal::Internal(error.to_string()),
    }
}

fn unexpected(request: &str, reply: &Reply) -> Refusal {
    Refusal::Internal(format!("{request} was answered as something else: {reply:?}"))
}
