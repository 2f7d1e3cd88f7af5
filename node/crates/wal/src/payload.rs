//! What WAL records carry: entries, hard states, snapshot marks and the member's metadata. `record` encodes them.

use bytes::Bytes;
use kuorum_proto::raftpb::{ConfChange, ConfChangeType};
use prost::Message as _;

use super::{Index, Term};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryKind {
    Normal = 0,
    ConfChange = 1,
    ConfChangeV2 = 2,
}

impl EntryKind {
    pub(super) fn from_number(number: u64) -> Option<Self> {
        [Self::Normal, Self::ConfChange, Self::ConfChangeV2].into_iter().find(|kind| *kind as u64 == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub term: Term,
    pub index: Index,
    pub kind: EntryKind,
    pub data: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    pub vote: u64,
    pub commit: Index,
}

/// A snapshot record of the WAL. The state machine durably holds everything up to `index`, and has these members there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    pub index: Index,
    pub term: Term,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

impl SnapshotMark {
    /// Applies a later conf change to the members. Does nothing if the mark has no conf state, as in etcd before 3.5.
    pub fn follow(&mut self, entry: &LogEntry) {
        let is_known = self.index == Index::new(0) || !self.voters.is_empty();
        if entry.kind != EntryKind::ConfChange || !is_known {
            return;
        }
        let Ok(change) = ConfChange::decode(entry.data.clone()) else { return };
        let (id, kind) = (change.node_id(), change.r#type());
        if kind == ConfChangeType::ConfChangeUpdateNode {
            return;
        }
        for ids in [&mut self.voters, &mut self.learners] {
            ids.retain(|known| *known != id);
        }
        match kind {
            ConfChangeType::ConfChangeAddNode => self.voters.push(id),
            ConfChangeType::ConfChangeAddLearnerNode => self.learners.push(id),
            ConfChangeType::ConfChangeRemoveNode | ConfChangeType::ConfChangeUpdateNode => {}
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub node_id: u64,
    pub cluster_id: u64,
    /// A random id of the data directory. It distinguishes a member that lost its directory from its former self. 0 in
    /// a WAL without one, such as etcd's.
    pub data_dir: u64,
}
