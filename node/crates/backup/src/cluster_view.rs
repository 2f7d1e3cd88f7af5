//! The state of the cluster, as one member sees it.

use kuorum_state::cluster::MemberId;
use kuorum_wal::Index;

/// This member's position in the Raft log, and the leader that it knows.
#[derive(Clone, Copy)]
pub struct RaftView {
    pub committed: Index,
    pub applied: Index,
    pub leader: Option<MemberId>,
}

/// A member of the cluster, this one included.
#[derive(Clone, Copy)]
pub struct Peer {
    pub id: MemberId,
    pub is_learner: bool,
    /// The random id of its data directory. It is 0 until the member has published that id.
    pub data_dir: u64,
}
