//! The state of the cluster, as one member sees it.

use kuorum_state::cluster::MemberId;
use kuorum_wal::Index;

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
    /// The random id of its data directory. 0 until it has published that.
    pub data_dir: u64,
}
