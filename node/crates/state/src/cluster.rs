//! The members of the cluster, and the identity of this member.
//!
//! This module owns the member list, the ids, and the member's fields of every response header. Only applied entries
//! change the list, and readers get copies. The ids are computed exactly like etcd's, so that a data directory or a
//! backup keeps its identity on either side.

mod change;
mod fence;
mod level;
mod version;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_proto::etcdserverpb;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};

pub use change::{
    BOOTSTRAP_TERM, MalformedChange, MemberChange, MembershipError, RESTORED_TERM, Reconfiguration, bootstrap_entries,
};
pub use fence::Fence;
pub(crate) use level::check_confirmed;
pub use level::{Feature, LEVEL_KEY, Level, LevelError};
pub use version::{ClusterVersions, EtcdVersion, VERSIONS_KEY, VersionChange};

use kuorum_wal::{Index, SnapshotMark, Term};

/// The id of a member. Shown in hexadecimal, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct MemberId(pub u64);

/// The id of a cluster. Shown in hexadecimal, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The key of the member list in the store's `sys` keyspace.
pub const MEMBERS_KEY: &[u8] = b"members";
/// The key of the ids of removed members. The record is missing until the first removal.
pub const REMOVED_KEY: &[u8] = b"removed";
/// The key of the store's [`MemberIdentity`]. It is written with the first member list and never changed.
pub const IDENTITY_KEY: &[u8] = b"identity";

/// The owner of a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberIdentity {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
}

impl MemberIdentity {
    pub fn to_record(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("ids are always JSON")
    }
}

/// etcd's id function. It takes the first eight bytes of a SHA-1 digest, big-endian.
fn id_of(bytes: &[u8]) -> u64 {
    let digest = Sha1::digest(bytes);
    let head: [u8; 8] = digest[..8].try_into().expect("a SHA-1 digest has twenty bytes");
    u64::from_be_bytes(head)
}

impl MemberId {
    /// The id of a member known at bootstrap. It comes from the sorted peer URLs and the cluster token.
    pub fn at_bootstrap(peer_urls: &[String], token: &str) -> Self {
        let mut sorted = peer_urls.to_vec();
        sorted.sort();
        Self(id_of((sorted.concat() + token).as_bytes()))
    }

    /// The id of a member added to a running cluster at this time.
    pub fn when_added(peer_urls: &[String], unix_seconds: u64) -> Self {
        // etcd hashes the time in place of the cluster token here.
        Self::at_bootstrap(peer_urls, &unix_seconds.to_string())
    }
}

impl ClusterId {
    /// The id of a new cluster. It comes from the sorted ids of its first members.
    pub fn of(members: &[MemberId]) -> Self {
        let mut sorted = members.to_vec();
        sorted.sort();
        let bytes: Vec<u8> = sorted.iter().flat_map(|member| member.0.to_be_bytes()).collect();
        Self(id_of(&bytes))
    }

    /// The id of a cluster restored from a snapshot, which `fingerprint` identifies. A member restored from another
    /// snapshot, or from none, gets another cluster id and is refused.
    pub fn restored(self, fingerprint: [u64; 3]) -> Self {
        let bytes: Vec<u8> = [self.0].into_iter().chain(fingerprint).flat_map(u64::to_be_bytes).collect();
        Self(id_of(&bytes))
    }
}

/// One member as the cluster knows it. The name is empty until the member has started.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
    /// The id of the data directory that the member started with. 0 before its first start.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub data_dir: u64,
    /// Whether it last ran with `--standby`. After a failover, a voter has it. Never below feature level 8.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_standby_flag: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Member {
    /// Makes a member that has not published its name and client URLs yet.
    pub fn unstarted(id: MemberId, peer_urls: Vec<String>, is_learner: bool) -> Self {
        Self {
            id,
            name: String::new(),
            peer_urls,
            client_urls: Vec::new(),
            is_learner,
            data_dir: 0,
            has_standby_flag: false,
        }
    }

    pub fn is_standby(&self) -> bool {
        self.is_learner && self.has_standby_flag
    }

    /// Whether the member has published its name, as every member does at startup.
    pub fn has_started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The members as of the last applied entry, and the removed ones. Cheap to clone. Only the apply thread changes
/// them.
// A lock, because I/O workers read the list while the apply thread replaces it. It is held for one small clone.
#[derive(Clone)]
pub struct Members(Arc<RwLock<MemberList>>);

#[derive(Clone, Default)]
struct MemberList {
    /// Sorted by id.
    members: Vec<Member>,
    /// Removed members. Their ids never come back.
    removed: BTreeSet<MemberId>,
    versions: ClusterVersions,
    level: Level,
}

impl MemberList {
    /// Adds the member, or replaces it if its id is known.
    fn put(&mut self, member: Member) {
        self.members.retain(|known| known.id != member.id);
        self.members.push(member);
        self.members.sort_by_key(|member| member.id);
    }
}

impl Members {
    pub fn new(mut members: Vec<Member>) -> Self {
        members.sort_by_key(|member| member.id);
        Self(Arc::new(RwLock::new(MemberList { members, ..MemberList::default() })))
    }

    pub fn with_removed(members: Vec<Member>, removed: Vec<MemberId>) -> Self {
        let list = Self::new(members);
        list.0.write().removed = removed.into_iter().collect();
        list
    }

    pub fn from_records(members: &[u8], removed: Option<&[u8]>) -> serde_json::Result<Self> {
        let list = Self::new(serde_json::from_slice(members)?);
        if let Some(record) = removed {
            list.0.write().removed = serde_json::from_slice(record)?;
        }
        Ok(list)
    }

    /// Loads the versions from their record, if there is one.
    pub fn recover_versions(&self, record: Option<&[u8]>) -> serde_json::Result<()> {
        self.0.write().versions = record.map_or(Ok(ClusterVersions::default()), serde_json::from_slice)?;
        Ok(())
    }

    /// Whether any member has started. None does before `--initial-policies` are in force.
    pub fn is_bootstrapped(&self) -> bool {
        self.0.read().members.iter().any(Member::has_started)
    }

    pub fn versions(&self) -> ClusterVersions {
        self.0.read().versions
    }

    /// The cluster's feature level as of the last applied entry.
    pub fn level(&self) -> Level {
        self.0.read().level
    }

    pub fn set_level(&self, level: Level) {
        self.0.write().level = level;
    }

    /// Changes the versions, and returns their record.
    pub fn change_version(&self, change: VersionChange) -> Vec<u8> {
        let versions = &mut self.0.write().versions;
        versions.change(change);
        versions.to_record()
    }

    /// Encodes the members as keys and values for the store's `sys` keyspace.
    pub fn to_records(&self) -> [(&'static [u8], Vec<u8>); 2] {
        let list = self.0.read();
        let always = "member ids and texts are always JSON";
        let members = serde_json::to_vec(&list.members).expect(always);
        let removed = serde_json::to_vec(&list.removed).expect(always);
        [(MEMBERS_KEY, members), (REMOVED_KEY, removed)]
    }

    /// Every member, sorted by id.
    pub fn list(&self) -> Vec<Member> {
        self.0.read().members.clone()
    }

    pub fn count(&self) -> usize {
        self.0.read().members.len()
    }

    /// The ids of members that were removed, sorted.
    pub fn removed(&self) -> Vec<MemberId> {
        self.0.read().removed.iter().copied().collect()
    }

    /// Makes the Raft snapshot metadata for a store that has these members at this entry.
    pub fn snapshot_mark(&self, index: Index, term: Term) -> SnapshotMark {
        let list = self.0.read();
        let ids = |is_learner: bool| {
            let members = list.members.iter().filter(|member| member.is_learner == is_learner);
            members.map(|member| member.id.0).collect()
        };
        SnapshotMark { index, term, voters: ids(false), learners: ids(true) }
    }

    /// Replaces everything here by the content of another list.
    pub(crate) fn replace(&self, other: &Self) {
        *self.0.write() = other.0.read().clone();
    }

    pub fn get(&self, id: MemberId) -> Option<Member> {
        self.0.read().members.iter().find(|member| member.id == id).cloned()
    }

    pub fn is_learner(&self, id: MemberId) -> bool {
        self.0.read().members.iter().any(|member| member.id == id && member.is_learner)
    }

    pub fn is_standby(&self, id: MemberId) -> bool {
        self.0.read().members.iter().any(|member| member.id == id && member.is_standby())
    }

    /// The members whose disks and health may hold up the cluster: all but the standbys.
    pub fn without_standbys(&self) -> Vec<MemberId> {
        self.0.read().members.iter().filter(|member| !member.is_standby()).map(|member| member.id).collect()
    }

    pub fn was_removed(&self, id: MemberId) -> bool {
        self.0.read().removed.contains(&id)
    }

    /// Removes all other members and makes this one the only voter. Returns false when there was no other.
    pub fn keep_only(&self, id: MemberId) -> bool {
        let mut list = self.0.write();
        let (this_member, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut list.members).into_iter().partition(|member| member.id == id);
        list.members = this_member;
        list.members.iter_mut().for_each(|member| member.is_learner = false);
        list.removed.extend(others.iter().map(|member| member.id));
        !others.is_empty()
    }

    /// Adds the member, or replaces it if its id is known.
    pub fn put(&self, member: Member) {
        self.0.write().put(member);
    }

    /// Applies a change, or refuses an invalid one. Every member decides alike.
    pub fn change(&self, change: &MemberChange) -> Result<Reconfiguration, MembershipError> {
        self.0.write().change(change)
    }
}

/// This member's fields of every response header.
pub struct HeaderFields {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The current term. The raft thread writes it, and everyone reads it.
    raft_term: AtomicU64,
}

impl HeaderFields {
    pub fn new(cluster_id: ClusterId, member_id: MemberId) -> Self {
        Self { cluster_id, member_id, raft_term: AtomicU64::new(0) }
    }

    pub fn set_raft_term(&self, term: Term) {
        self.raft_term.store(term.get(), Ordering::Release);
    }

    pub fn header(&self, revision: i64) -> etcdserverpb::ResponseHeader {
        etcdserverpb::ResponseHeader {
            cluster_id: self.cluster_id.0,
            member_id: self.member_id.0,
            revision,
            raft_term: self.raft_term.load(Ordering::Acquire),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_those_of_etcd() {
        // These ids come from a running etcd 3.7.3 with its defaults, `--name default` and token etcd-cluster.
        let member = MemberId::at_bootstrap(&["http://localhost:2380".into()], "etcd-cluster");
        assert_eq!(member.to_string(), "8e9e05c52164694d");
        assert_eq!(ClusterId::of(&[member]).to_string(), "cdf818194e3a8c32");
        // etcd computes this one as SHA-1 of the sorted URLs and the decimal seconds.
        let added = MemberId::when_added(&["http://b:1".into(), "http://a:1".into()], 1_700_000_000);
        assert_eq!(added.to_string(), "7b97771442acae57");
    }
}
