//! The names of the files in a data directory. The crate `lifecycle` writes and deletes them.

pub const MEMBER: &str = "member";
pub const WAL: &str = "wal";
/// The name of a member's first store.
pub const FIRST: &str = "store";
/// The name of a store until it is complete. A leftover one is discarded.
pub const STORE_TEMPORARY: &str = "store.new";

/// The small files in `member` that record a step of the member's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Marker {
    /// With `--auto-join`: this member has seen all initial members without data, and has not started since.
    Agreement,
    /// This is an initial member. Holds the highest feature level of the build that made it, and then `etcd` if that
    /// build has taken over etcd's data.
    InitialMember,
    /// A restore has made the directory, and no member has started on it.
    NeverStarted,
    /// A restore runs, so the store and the WAL are unusable. Holds the new WAL's data directory id.
    Restoring,
    /// Holds the id of the cluster that this member has restored, and its parent.
    RestoredFrom,
    /// Holds the progress of a rebuild.
    Rebuilding,
    /// The data is corrupt. Holds the finding.
    Corrupt,
    /// The Raft log conflicts with a leader's. For a fork, holds that leader's id in hex.
    Conflict,
    /// Holds the index of the entry that this member has given up.
    GivenUp,
    /// This member has bootstrapped a second cluster. Holds the real cluster's peer URLs, and on a second line the
    /// finding.
    SecondCluster,
    /// Holds the cluster id in hex, and then the others' peer URLs, one per line.
    Peers,
    /// `--force-new-cluster` has begun to change the store and the WAL. Holds its decision.
    Forcing,
    /// `--force-new-cluster` was used or refused, and every start since has had that flag. Holds which.
    ForceFlag,
    /// `kuorum member force-new-cluster` has asked for a forced start. Holds the progress of that request.
    ForceRequest,
    /// Holds the highest revision and generation of any recovery that this member knows of. It outlasts a rebuild.
    HighWater,
    /// Holds the ids of the members that `--force-new-cluster` has dropped.
    ForcedOut,
    /// `--force-new-cluster` on another member has dropped this one. Holds whether it stays in Raft.
    Dropped,
    /// Holds a Unix time in milliseconds. This standby has every write that was acknowledged before it.
    Standby,
    /// `--force-new-cluster` has made this standby the cluster. Holds the members that it has dropped.
    FailedOver,
    /// Holds the identity of the data's history.
    History,
    /// Holds the absolute path of the last start's `--wal-dir`.
    WalDir,
    /// Names the store in use.
    Current,
    /// Names a store that has writes which are missing from the Raft snapshot that replaced it.
    Diverged,
    /// Holds the members that discovery has found.
    Discovered,
    /// The cluster has yet to get its `--initial-policies`.
    InitialPolicies,
    /// Holds the size of the etcd database that the store was made from, until a start has served.
    FromEtcd,
    /// Holds the fingerprint of etcd's database at the takeover.
    Predecessor,
    /// In the staging directory of a takeover: the store in `member` is a copy of a running etcd, and has never served.
    Following,
    /// In the source of a move into `member`: the WAL directory there has etcd's segments, or Kuorum's.
    Moving,
    MovingWal,
}

/// The file name of each marker. The first two are named like index checkpoints of no store, because builds before
/// feature levels remove those at a start.
const MARKER_NAMES: [(Marker, &str); 30] = [
    (Marker::NeverStarted, "index-0"),
    (Marker::InitialMember, "index-00"),
    (Marker::Agreement, "founding"),
    (Marker::Restoring, "restoring"),
    (Marker::RestoredFrom, "restored-from"),
    (Marker::Rebuilding, "rebuilding"),
    (Marker::Corrupt, "damaged"),
    (Marker::Conflict, "conflict"),
    (Marker::GivenUp, "given-up"),
    (Marker::SecondCluster, "second-cluster"),
    (Marker::Peers, "peers"),
    (Marker::Forcing, "forcing"),
    (Marker::ForceFlag, "force-flag"),
    (Marker::ForceRequest, "force-request"),
    (Marker::HighWater, "high-water"),
    (Marker::ForcedOut, "forced-out"),
    (Marker::Dropped, "dropped"),
    (Marker::Standby, "standby"),
    (Marker::FailedOver, "failed-over"),
    (Marker::History, "history"),
    (Marker::WalDir, "last-wal-dir"),
    (Marker::Current, "current"),
    (Marker::Diverged, "diverged"),
    (Marker::Discovered, "discovered"),
    (Marker::InitialPolicies, "initial-policies"),
    (Marker::FromEtcd, "from-etcd"),
    (Marker::Predecessor, "predecessor"),
    (Marker::Following, "following"),
    (Marker::Moving, "moving"),
    (Marker::MovingWal, "moving-wal"),
];

impl Marker {
    /// Returns the marker's file name.
    pub fn name(self) -> &'static str {
        let (_, name) = MARKER_NAMES.iter().find(|(marker, _)| *marker == self).expect("every marker has a name");
        name
    }

    /// Returns true if any marker has this file name.
    pub fn is_name(name: &str) -> bool {
        MARKER_NAMES.iter().any(|(_, known)| *known == name)
    }
}

/// Returns true for the name of a store's directory: `store`, or `store-` and a Raft index in hex.
pub fn is_store(name: &str) -> bool {
    name == FIRST || name.strip_prefix("store-").is_some_and(|index| u64::from_str_radix(index, 16).is_ok())
}
