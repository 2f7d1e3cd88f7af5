//! A cluster as its backups see it: a log of committed entries, and members that apply it.

use std::collections::BTreeSet;
use std::sync::Arc;

use kuorum_backup::Founding;
use kuorum_proto::kuorum::v1::BackupCatalog;
use kuorum_state::cluster::{ClusterId, MemberId};

use super::disk::Disk;
use super::{CALM_MS, EPOCH_MS, STORM_MS, State, TICK_MS};

/// The clients stop this long before the end, so that a schedule without a tail catches up.
const QUIET_MS: u64 = 200_000;

/// The data of a store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Content {
    /// A hash of all changes, in their order.
    pub(super) digest: u64,
    pub(super) revision: i64,
}

#[derive(Clone)]
pub(super) struct Entry {
    /// A random number. An odd one makes a revision, and an even one changes users or leases. `None` changes nothing.
    pub(super) change: Option<u64>,
    pub(super) committed_ms: u64,
    /// The store and the catalog after it.
    pub(super) content: Content,
    pub(super) catalog: Arc<BackupCatalog>,
}

pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) data_dir: u64,
    /// The data directories that the cluster had had when this one was made.
    pub(super) known_directories: Vec<u64>,
    pub(super) founding: Option<Founding>,
    pub(super) applied: u64,
    /// The entries up to this one came in a Raft snapshot.
    pub(super) snapshot_index: u64,
    pub(super) disk: Disk,
    /// An index into the keyring. `None` for no encryption.
    pub(super) key: Option<usize>,
    pub(super) is_up: bool,
    /// It is started again then. `None` while it runs.
    pub(super) down_until_ms: Option<u64>,
    pub(super) cut_off_until_ms: u64,
    /// Until then it knows the leader although it is cut off, like a member that waits for a Raft snapshot.
    pub(super) lags_until_ms: u64,
    /// Its clock is always off by this much, and by `jump_ms` until `jump_until_ms`.
    pub(super) skew_ms: i64,
    pub(super) jump_ms: i64,
    pub(super) jump_until_ms: u64,
}

pub(super) struct Cluster {
    pub(super) id: ClusterId,
    /// The entry at position N has the index N.
    pub(super) log: Vec<Entry>,
    pub(super) members: Vec<Member>,
    pub(super) bucket: usize,
    /// The time of the last change of target.
    pub(super) moved_ms: u64,
    /// The time at which a member last lost its data directory.
    pub(super) rebuilt_ms: Option<u64>,
    /// It ends at this time, with all its data.
    pub(super) end_ms: u64,
    /// The cluster whose data directory this one began with, without `--force-new-cluster`.
    pub(super) twin: Option<usize>,
    /// True until a fault hits it, or its target.
    pub(super) is_spared: bool,
}

impl Content {
    pub(super) const EMPTY: Self = Self { digest: 0, revision: 1 };

    pub(super) fn after(self, change: u64) -> Self {
        let digest = (self.digest ^ change).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        Self { digest, revision: self.revision + i64::from(change % 2 == 1) }
    }
}

impl Member {
    pub(super) fn new(id: MemberId, data_dir: u64, applied: u64, key: Option<usize>) -> Self {
        Self {
            id,
            data_dir,
            known_directories: Vec::new(),
            founding: None,
            applied,
            snapshot_index: applied,
            disk: Disk::default(),
            key,
            is_up: false,
            down_until_ms: None,
            cut_off_until_ms: 0,
            lags_until_ms: 0,
            skew_ms: (data_dir % 41).cast_signed() - 20,
            jump_ms: 0,
            jump_until_ms: 0,
        }
    }

    pub(super) fn has_wrong_clock(&self, now_ms: u64) -> bool {
        now_ms < self.jump_until_ms
    }

    pub(super) fn unix_ms(&self, now_ms: u64) -> u64 {
        let jump_ms = if self.has_wrong_clock(now_ms) { self.jump_ms } else { 0 };
        (EPOCH_MS + now_ms).saturating_add_signed(self.skew_ms + jump_ms)
    }

    fn is_connected(&self, now_ms: u64) -> bool {
        self.is_up && now_ms >= self.cut_off_until_ms
    }
}

impl Cluster {
    pub(super) fn committed(&self) -> u64 {
        self.log.len() as u64 - 1
    }

    /// The data directories that its members have, or know of.
    pub(super) fn directories(&self) -> Vec<u64> {
        let known = self.members.iter().flat_map(|member| member.known_directories.iter().chain([&member.data_dir]));
        Vec::from_iter(BTreeSet::from_iter(known.copied()))
    }

    pub(super) fn entry(&self, index: u64) -> &Entry {
        &self.log[usize::try_from(index).expect("an index of the log")]
    }

    pub(super) fn last(&self) -> &Entry {
        self.entry(self.committed())
    }

    /// The last entry up to this one that has changed anything.
    pub(super) fn last_change(&self, index: u64) -> u64 {
        (0..=index).rfind(|index| self.entry(*index).change.is_some()).unwrap_or(0)
    }

    /// `None` without a quorum.
    pub(super) fn leader(&self, now_ms: u64) -> Option<MemberId> {
        let mut connected = self.members.iter().filter(|member| member.is_connected(now_ms));
        let has_quorum = connected.clone().count() > self.members.len() / 2;
        connected.next().map(|leader| leader.id).filter(|_| has_quorum)
    }

    /// Whether a member is a part of a quorum.
    pub(super) fn is_current(&self, member: usize, now_ms: u64) -> bool {
        self.members[member].is_connected(now_ms) && self.leader(now_ms).is_some()
    }

    /// Commits an entry, and lets the quorum apply it.
    pub(super) fn commit(&mut self, entry: Entry, now_ms: u64) {
        self.log.push(Entry { committed_ms: now_ms, ..entry });
        self.replicate(now_ms);
    }

    pub(super) fn replicate(&mut self, now_ms: u64) {
        let committed = self.leader(now_ms).map(|_| self.committed());
        for member in self.members.iter_mut().filter(|member| member.is_connected(now_ms)) {
            member.applied = committed.unwrap_or(member.applied);
        }
    }
}

impl State {
    /// Lets a second pass, in which clients write.
    pub(super) fn advance(&mut self) {
        self.now_ms += TICK_MS;
        let now_ms = self.now_ms;
        let write_permille = match now_ms {
            ..STORM_MS => self.params.write_permille,
            _ if now_ms < STORM_MS + CALM_MS - QUIET_MS => self.params.write_permille.min(50),
            _ => 0,
        };
        for cluster in self.clusters.iter_mut().filter(|cluster| cluster.leader(now_ms).is_some()) {
            cluster.replicate(now_ms);
            while self.random.permille(write_permille) {
                let change = self.random.next() & !1 | u64::from(self.random.permille(850));
                let content = cluster.last().content.after(change);
                cluster.commit(Entry { change: Some(change), content, ..cluster.last().clone() }, now_ms);
                self.contents.insert(content);
            }
        }
    }
}
