//! All that the planner knows, as plain data.

use kuorum_member::high_water::HighWater;
use kuorum_member::history::{History, Relation};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use super::forcing::ForceAttempt;

#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub directory: &'a Directory,
    pub flags: &'a Flags,
    /// The answers at the peer URLs of all known members. Only those of the other site unless [`super::needs_peers`].
    pub peers: &'a [Peer],
    /// The poll that ended before `peers` began.
    pub earlier_peers: Option<&'a [Peer]>,
    /// The address of a member that has dialled this one just now. It may be missing in the flags.
    pub caller: Option<&'a str>,
    /// [`Backups::None`] unless [`super::needs_backups`].
    pub backups: &'a Backups,
    /// Set if the disk can't hold the cluster's data beside this member's.
    pub shortage: Option<&'a Shortage>,
    /// It counts only with `--force-new-cluster`.
    pub force: &'a ForceAttempt,
}

/// The state of the data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Directory {
    /// It has neither a store nor a WAL.
    Empty {
        has_agreed: bool,
    },
    Intact(OwnData),
    /// Its data is intact, and is that of a member at other peer URLs. That member has moved, or the volume is attached
    /// to the wrong machine.
    Moved(OwnData),
    /// Its data is intact, and the last process has exited for this conflict.
    InConflict(OwnData, LogConflict),
    /// `--force-new-cluster` was interrupted. The store and the WAL may disagree about the members.
    ForceInterrupted(OwnData),
    /// Its data is intact. `--force-new-cluster` on another member has excluded it.
    Dropped(OwnData),
    /// Its data is intact, and says that this member was removed.
    Removed(OwnData),
    Corrupt {
        finding: String,
        history: Option<History>,
    },
    /// The disk has returned a read error, in this many attempts in a row.
    Unreadable {
        finding: String,
        history: Option<History>,
        attempts: u32,
    },
    /// A rebuild has got this id, and was interrupted.
    Replaced(MemberIdentity),
    /// A restore was interrupted, and the flags name no source.
    RestoreInterrupted,
    /// It was founded by a member that had lost its data.
    SecondCluster {
        finding: String,
    },
}

impl Directory {
    /// `None` unless its data opens.
    pub(crate) fn own_data(&self) -> Option<&OwnData> {
        match self {
            Self::Intact(own)
            | Self::Moved(own)
            | Self::InConflict(own, _)
            | Self::ForceInterrupted(own)
            | Self::Dropped(own)
            | Self::Removed(own) => Some(own),
            Self::Empty { .. }
            | Self::Corrupt { .. }
            | Self::Unreadable { .. }
            | Self::Replaced(_)
            | Self::RestoreInterrupted
            | Self::SecondCluster { .. } => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnData {
    pub member: MemberId,
    pub history: History,
    /// The other members that are standbys.
    pub standbys: Vec<MemberId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Flags {
    pub auto_join: bool,
    pub rebuild_if_damaged: bool,
    pub force_new: bool,
    /// `--initial-cluster-state=existing`.
    pub joins_existing: bool,
    /// Whether `--restore-from` is set, and whether it names backups: a directory of them, or a plugin.
    pub restores: bool,
    pub restores_backups: bool,
    /// The ids that this member would have as a founder.
    pub initial_member: MemberIdentity,
    /// The members in `--initial-cluster`.
    pub initial_member_count: usize,
    /// Whether the flags or the directory name another member.
    pub has_others: bool,
    /// Whether `--desired-members` lists this member.
    pub is_desired: bool,
}

impl Flags {
    /// `--force-new-cluster` means to go on with this member's own data, so it overrides `--auto-join`.
    pub fn joins_by_itself(&self) -> bool {
        self.auto_join && !self.force_new
    }

    pub(super) fn heals(&self) -> bool {
        (self.auto_join || self.rebuild_if_damaged) && !self.force_new
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    pub url: String,
    pub answer: PeerAnswer,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerAnswer {
    /// The text says why there is no usable answer.
    Silent(String),
    /// It has no data, and the same flags for a new cluster. `nonce` identifies its process.
    Waiting { nonce: u64, has_agreed: bool },
    /// It waits outside Raft, with data whose member list has a peer URL of the asking member.
    Holding(ClusterId, HighWater),
    /// It takes part in Raft.
    Member(ClusterView),
}

impl Peer {
    pub fn cluster(&self) -> Option<&ClusterView> {
        match &self.answer {
            PeerAnswer::Member(cluster) => Some(cluster),
            PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } | PeerAnswer::Holding(..) => None,
        }
    }

    /// Like [`Peer::cluster`], if that cluster has a member at this URL. A stale DNS record may lead to any pod.
    pub fn member(&self) -> Option<&ClusterView> {
        self.cluster().filter(|cluster| cluster.lists_asked_url)
    }
}

/// A cluster, as one of its members sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterView {
    /// The member that answers. An older build does not tell.
    pub member: Option<MemberId>,
    /// An older build tells no directories.
    pub history: History,
    pub initial_member: InitialSlot,
    /// Whether any member has started, which takes a quorum.
    pub has_served: bool,
    /// Whether it knows a leader now. An older build does not tell.
    pub has_quorum: bool,
    pub lists_asked_url: bool,
    /// Whether it has a member at a peer URL of the asking one.
    pub lists_own_url: bool,
    /// Whether it was the standby of a voter at such a URL, and the cluster has not come back yet.
    pub has_failed_over_from_own_url: bool,
    pub revision: Option<i64>,
    /// Those of all its members.
    pub peer_urls: Vec<String>,
}

impl ClusterView {
    /// Whether the two are of different histories, or one has been forced away from the other while both have a quorum.
    pub(super) fn is_apart_from(&self, other: &Self) -> bool {
        let is_split = self.has_quorum && other.has_quorum && self.history.has_forced_out_more(&other.history);
        self.history.relation(&other.history) == Relation::Other || is_split
    }
}

/// How a cluster lists the id that the asking member would have as a founder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialSlot {
    Absent,
    Unstarted,
    Started,
}

/// The backups of the cluster that the flags would found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Backups {
    None,
    Own(FoundBackups),
    /// The cluster was restored before, and has later backups than `--restore-from`.
    AheadOfRestore(FoundBackups),
    /// The text names the place, and the error.
    Unreadable(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FoundBackups {
    pub place: String,
    /// Names the newest backup.
    pub newest: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shortage {
    pub dir: String,
    pub needed_bytes: u64,
    pub free_bytes: u64,
}
