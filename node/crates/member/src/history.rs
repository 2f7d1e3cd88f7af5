//! Distinguishes histories. A history is all that follows from one bootstrap or one restore.
//!
//! etcd's ids derive from the flags, so two bootstraps with the same flags have the same ids. But each member draws a
//! random id for its data directory, and publishes it through Raft before it serves. These ids are the identity of the
//! history: no other bootstrap has any of them. Every release replicates them, so this needs no feature level.
//!
//! Members of one history can still differ, as after a rollback of machines. So the identity never justifies a
//! deletion.

use kuorum_state::cluster::{ClusterId, MemberId, Members};
use serde::{Deserialize, Serialize};

/// How many directories a history remembers. The oldest half stays, and the rest is the newest.
const DIRECTORIES_MAX: usize = 64;
/// How many ids an [`Ancestry`] has. Members send it to each other with each report.
const ANCESTRY_IDS_MAX: usize = 128;

/// The part of its history that one member knows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct History {
    pub cluster: ClusterId,
    /// The data directories that have served, oldest first. Empty until the cluster has had a quorum.
    pub directories: Vec<DirectoryId>,
    pub removed: Vec<MemberId>,
    /// The removed members that `--force-new-cluster` has dropped. They may have writes that the others lack.
    pub forced_out: Vec<MemberId>,
    /// `None` if it was never forced, or only by an older build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_force: Option<ForcedStart>,
    /// `None` unless a restore has begun this history, and has found out which cluster its source came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestry: Option<Ancestry>,
}

/// Identifies the cluster whose data a restore has brought back.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ancestry {
    /// The data directories that its backups name, each by the [lower half](lower_half) of its id.
    Directories(Vec<u32>),
    /// The present and the removed members in its snapshot, which names no data directories.
    Members(Vec<MemberId>),
}

impl Ancestry {
    /// Returns the ancestry with these data directories. A long list keeps its first ones.
    pub fn of_directories(mut directories: Vec<u32>) -> Self {
        directories.truncate(ANCESTRY_IDS_MAX);
        Self::Directories(directories)
    }

    /// Returns the ancestry with these members. A long list keeps its first ones.
    pub fn of_members(mut members: Vec<MemberId>) -> Self {
        members.truncate(ANCESTRY_IDS_MAX);
        Self::Members(members)
    }

    /// Returns true if the data of `member`, which has this history, belongs to that cluster.
    pub fn includes(&self, member: MemberId, history: &History) -> bool {
        match self {
            Self::Directories(named) => history.directories.iter().any(|own| named.contains(&lower_half(own.random))),
            Self::Members(named) => named.contains(&member),
        }
    }
}

/// Returns the lower 32 bits of a random id or a hash. That is its short form in a backup.
#[expect(clippy::cast_possible_truncation, reason = "half of a random number is enough")]
pub fn lower_half(number: u64) -> u32 {
    number as u32
}

/// A start with `--force-new-cluster` that has dropped other members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ForcedStart {
    /// Orders the forced starts of a history. It is above that of each one that the survivor knew of. It is also at
    /// least the Unix time in milliseconds, which orders two starts that knew nothing of each other.
    pub generation: u64,
    pub survivor: MemberId,
    /// Whether the other side stops even if it has a quorum: the survivor was a standby, or had been excluded.
    pub fences: bool,
}

/// The random id that a member drew for its data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryId {
    pub member: MemberId,
    pub random: u64,
}

/// Whether two members are of the same history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Relation {
    Same,
    Other,
    /// One side has not served yet, or runs a build that does not report its history.
    Unknown,
}

impl History {
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            directories: Vec::new(),
            removed: Vec::new(),
            forced_out: Vec::new(),
            last_force: None,
            ancestry: None,
        }
    }

    /// Returns the generation of the last forced start, or 0 if there was none.
    pub fn generation(&self) -> u64 {
        self.last_force.map_or(0, |force| force.generation)
    }

    /// Records the data directories and the removed members of the replicated member list.
    pub fn observe(&mut self, members: &Members) {
        for member in members.list() {
            // A member has the directory id 0 until it has published its own.
            if member.data_dir != 0 {
                self.remember(DirectoryId { member: member.id, random: member.data_dir });
            }
        }
        self.removed = members.removed();
    }

    /// Merges the histories that several members report. Returns `None` if there is no report, or if the members are of
    /// different histories.
    pub fn agreed<'a>(reported: impl IntoIterator<Item = &'a Self>) -> Option<Self> {
        let mut reported = reported.into_iter();
        let mut merged = reported.next()?.clone();
        for other in reported {
            if merged.relation(other) == Relation::Other {
                return None;
            }
            for directory in &other.directories {
                merged.remember(*directory);
            }
            merged.forced_out.extend(&other.forced_out);
            merged.last_force = merged.last_force.max(other.last_force);
            if merged.ancestry.is_none() {
                merged.ancestry.clone_from(&other.ancestry);
            }
        }

        merged.forced_out.sort();
        merged.forced_out.dedup();
        Some(merged)
    }

    /// Returns true if `--force-new-cluster` has dropped a member in this history that `other` has not removed.
    pub fn has_forced_out_more(&self, other: &Self) -> bool {
        self.forced_out.iter().any(|id| !other.removed.contains(id))
    }

    /// Returns true if `--force-new-cluster` has dropped a member in this history, and `other` knows nothing of that.
    /// Both lists of `other` count, since a member that has just joined knows only the dropped ids.
    pub fn has_left_behind(&self, other: &Self) -> bool {
        self.forced_out.iter().any(|id| !other.removed.contains(id) && !other.forced_out.contains(id))
    }

    /// Returns whether `other` is the same history, as far as the cluster ids and the data directories show.
    pub fn relation(&self, other: &Self) -> Relation {
        if self.cluster != other.cluster {
            return Relation::Other;
        }
        if self.directories.iter().any(|own| other.directories.contains(own)) {
            return Relation::Same;
        }

        // No directory is shared. So a member id on both sides has served from two directories, after two bootstraps.
        for own in &self.directories {
            if other.directories.iter().any(|theirs| theirs.member == own.member) {
                return Relation::Other;
            }
        }
        Relation::Unknown
    }

    /// Adds a data directory, unless it is known. A full list drops the one in its middle, and keeps the oldest and
    /// newest.
    pub fn remember(&mut self, directory: DirectoryId) {
        if self.directories.contains(&directory) {
            return;
        }
        if self.directories.len() >= DIRECTORIES_MAX {
            self.directories.remove(DIRECTORIES_MAX / 2);
        }
        self.directories.push(directory);
    }
}
