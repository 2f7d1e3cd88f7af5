//! All that the planner knows, as plain data.

use kuorum_member::high_water::HighWater;
use kuorum_member::history::{History, Relation};
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use super::forcing::ForceAttempt;

/// The input of [`super::plan`].
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub directory: &'a Directory,
    pub flags: &'a Flags,
    /// The answers at the peer URLs of all known members. If [`super::needs_peers`] is false, only the other site of a
    /// cluster with a standby is asked.
    pub peers: &'a [Peer],
    /// The poll that ended before `peers` began.
    pub earlier_peers: Option<&'a [Peer]>,
    /// The address of a member that has dialled this one just now. It may be missing in the flags.
    pub caller: Option<&'a str>,
    /// The backups in the backup target. This is [`Backups::None`] if [`super::needs_backups`] is false.
    pub backups: &'a Backups,
    /// Set if the disk can't hold the cluster's data beside this member's.
    pub shortage: Option<&'a Shortage>,
    /// The state of a forced start. It is ignored without `--force-new-cluster`.
    pub force: &'a ForceAttempt,
}

/// The state of the data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Directory {
    /// It has neither a store nor a WAL.
    Empty {
        /// Whether the member has recorded that no initial member had data.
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
    /// A rebuild got this new id, and was then interrupted.
    Replaced(MemberIdentity),
    /// A restore was interrupted, and the flags name no source.
    RestoreInterrupted,
    /// It has a second cluster, which a member bootstrapped after it had lost its data.
    SecondCluster {
        finding: String,
    },
}

impl Directory {
    /// Returns the history of the data, or the last known one if the data is corrupt. Returns `None` if none is known.
    pub(super) fn history(&self) -> Option<&History> {
        match self {
            Self::Corrupt { history, .. } | Self::Unreadable { history, .. } => history.as_ref(),
            other => other.own_data().map(|own| &own.history),
        }
    }

    /// Returns what the data says about this member. Returns `None` if there is no data that can be opened.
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

/// The facts about a member that its intact data records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnData {
    pub member: MemberId,
    pub history: History,
    /// The other members that are standbys.
    pub standbys: Vec<MemberId>,
}

/// The flags on which a plan depends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Flags {
    pub auto_join: bool,
    pub rebuild_if_damaged: bool,
    pub force_new: bool,
    /// `--initial-cluster-state=existing`.
    pub joins_existing: bool,
    /// Whether `--restore-from` is set.
    pub restores: bool,
    /// Whether `--restore-from` names backups (a directory of them, or a plugin), and not a snapshot file.
    pub restores_backups: bool,
    /// The ids that this member would have as an initial member.
    pub initial_member: MemberIdentity,
    /// The number of members in `--initial-cluster`.
    pub initial_member_count: usize,
    /// Whether the flags or the directory name another member.
    pub has_others: bool,
    /// Whether `--desired-members` lists this member.
    pub is_desired: bool,
}

impl Flags {
    /// Returns whether `--auto-join` is in effect. `--force-new-cluster` overrides it, since that flag asks to continue
    /// with this member's own data.
    pub fn joins_by_itself(&self) -> bool {
        self.auto_join && !self.force_new
    }

    /// Returns whether the member may replace its data with that of the other members, without an operator.
    pub(super) fn allows_rebuild(&self) -> bool {
        (self.auto_join || self.rebuild_if_damaged) && !self.force_new
    }
}

/// A peer URL, and the answer to a poll there.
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
    /// Returns the peer's view of its cluster. Returns `None` if the peer does not take part in Raft.
    pub fn cluster(&self) -> Option<&ClusterView> {
        match &self.answer {
            PeerAnswer::Member(cluster) => Some(cluster),
            PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } | PeerAnswer::Holding(..) => None,
        }
    }

    /// Returns the peer's view of its cluster, if that cluster has a member at the URL that was asked. A stale DNS
    /// record may lead to any pod, whose answer must not count.
    pub fn member(&self) -> Option<&ClusterView> {
        self.cluster().filter(|cluster| cluster.lists_asked_url)
    }
}

/// A cluster, as one of its members sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterView {
    /// The member that answers. `None` for an older build, which does not report it.
    pub member: Option<MemberId>,
    /// The history of its data. An older build reports no directories in it.
    pub history: History,
    pub initial_member: InitialSlot,
    /// Whether any member has started, which takes a quorum.
    pub has_served: bool,
    /// Whether it knows a leader now. False for an older build, which does not report that.
    pub has_quorum: bool,
    /// Whether the cluster has a member at the URL that was asked.
    pub lists_asked_url: bool,
    /// Whether the cluster has a member at a peer URL of the asking member.
    pub lists_own_url: bool,
    /// Whether it was a standby, and took over from a voter at a peer URL of the asking member. False again once the
    /// cluster has moved back.
    pub has_failed_over_from_own_url: bool,
    pub revision: Option<i64>,
    /// The peer URLs of all members of the cluster.
    pub peer_urls: Vec<String>,
}

impl ClusterView {
    /// Returns whether the two views are of separate clusters. Either their histories differ, or both have a quorum
    /// although a forced start in `self` has dropped members that `other` still has.
    pub(super) fn is_apart_from(&self, other: &Self) -> bool {
        let is_other_history = self.history.relation(&other.history) == Relation::Other;
        let is_split_brain = self.has_quorum && other.has_quorum && self.history.has_forced_out_more(&other.history);

        is_other_history || is_split_brain
    }
}

/// How a cluster lists the id that the asking member would have as an initial member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialSlot {
    Absent,
    Unstarted,
    Started,
}

/// The backups of the cluster that the flags would bootstrap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Backups {
    None,
    /// A cluster with the same flags has run before, and has left backups.
    Own(FoundBackups),
    /// The cluster was restored before, and has later backups than `--restore-from`.
    AheadOfRestore(FoundBackups),
    /// `--backup-to` has later writes than `--restore-from`. `revision` is the newest revision of that source, or
    /// `None` if the source is a snapshot.
    AheadOfSource {
        found: FoundBackups,
        revision: Option<i64>,
    },
    /// The backup target can't be read. The text names the target and the error.
    Unreadable(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FoundBackups {
    /// Names the backup target.
    pub place: String,
    /// Names the newest backup.
    pub newest: String,
}

/// A directory that has too little free disk space for a rebuild.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shortage {
    pub dir: String,
    pub needed_bytes: u64,
    pub free_bytes: u64,
}
