//! Checks that a store and a WAL belong together, and that nothing is missing between them.
//!
//! Together they are then the member's whole state. That is the proof that any other file of the store is a leftover.

use std::path::PathBuf;

use anyhow::{Result, bail};
use kuorum_state::cluster::{self, ClusterId, MemberId, MemberIdentity, Members};
use kuorum_store::mvcc::{LastApplied, StorePreview};
use kuorum_wal::{Metadata, Recovered, SnapshotMark};

use crate::dir::{Marker, MemberDir};
use crate::error::CorruptionError;

/// A store and the WAL that it must fit.
pub(super) struct StoreFit<'a> {
    pub(super) dir: &'a MemberDir,
    /// The name of the store's directory.
    pub(super) store: &'a str,
    pub(super) wal: &'a Recovered,
    /// The Raft snapshot that the store was made from, if the WAL has not recorded it.
    pub(super) received: Option<&'a SnapshotMark>,
}

impl StoreFit<'_> {
    /// Checks the store's identity and position without opening it, if opening it would delete some of its files.
    pub(super) fn check_before_deletion(&self) -> Result<()> {
        let keys = [cluster::IDENTITY_KEY, cluster::MEMBERS_KEY, cluster::REMOVED_KEY];
        let Some(preview) = StorePreview::before_deletion(&self.store_dir(), &keys)? else { return Ok(()) };

        // A member list that is missing or corrupt counts as empty.
        let mut members = Members::new(Vec::new());
        if let Some(list) = preview.sys_get(cluster::MEMBERS_KEY)
            && let Ok(stored) = Members::from_records(list, preview.sys_get(cluster::REMOVED_KEY))
        {
            members = stored;
        }

        if let Some(record) = preview.sys_get(cluster::IDENTITY_KEY) {
            self.check_identity(record, &members)?;
        }
        self.check_position(preview.applied, &members)
    }

    /// Checks that the store and the WAL belong to the same member and cluster. `record` is the store's identity, and
    /// `members` its member list.
    pub(super) fn check_identity(&self, record: &[u8], members: &Members) -> Result<()> {
        let store_dir = self.store_dir();
        let Ok(of_store) = serde_json::from_slice::<MemberIdentity>(record) else {
            return Err(CorruptionError(format!("{}: the store's identity can't be read", store_dir.display())).into());
        };
        let Metadata { node_id, cluster_id, .. } = self.wal.metadata;
        let of_wal = MemberIdentity { cluster_id: ClusterId(cluster_id), member_id: MemberId(node_id) };
        if of_store == of_wal {
            return self.check_same_directory_id(members);
        }

        let finding = format!(
            "{}: the store belongs to member {} of cluster {}, the WAL to member {} of cluster {}",
            store_dir.display(),
            of_store.member_id,
            of_store.cluster_id,
            of_wal.member_id,
            of_wal.cluster_id
        );
        // This member was rebuilt while one of its two volumes was not mounted.
        if of_store.cluster_id == of_wal.cluster_id && members.get(of_wal.member_id).is_none() {
            return Err(CorruptionError(finding).into());
        }
        bail!("{finding}: put the directories back that belong together, or check --data-dir and --wal-dir")
    }

    /// Checks that the store's member list has the WAL's random directory id for this member. Two bootstraps with the
    /// same flags have the same member and cluster ids, so only this id distinguishes them.
    fn check_same_directory_id(&self, members: &Members) -> Result<()> {
        let id_in_wal = self.wal.metadata.data_dir;
        let id_in_store = members.get(MemberId(self.wal.metadata.node_id)).map_or(0, |own| own.data_dir);

        // Older builds and etcd give a directory no id, which reads as 0.
        if id_in_wal == 0 || id_in_store == 0 || id_in_wal == id_in_store {
            return Ok(());
        }
        bail!(
            "{}: the store and the WAL in {} come from two starts of this member on empty directories, as after a boot \
             without a volume. Nothing was changed: put the directories back that belong together, or else rebuild the \
             member or restore a backup",
            self.store_dir().display(),
            self.dir.wal_dir().display()
        )
    }

    /// Checks that the store's applied index lies within the WAL. A gap means lost data.
    pub(super) fn check_position(&self, applied: LastApplied, members: &Members) -> Result<()> {
        if let Some(mark) = self.received {
            return self.check_is_as_received(mark, applied);
        }

        let snapshot_index = self.wal.snapshot.index;
        let last = self.wal.entries.last().map_or(snapshot_index, |entry| entry.index);
        let is_within_wal = (snapshot_index..=last).contains(&applied.index);
        if is_within_wal || members.was_removed(MemberId(self.wal.metadata.node_id)) {
            return Ok(());
        }

        let found = format!(
            "{}: the store is at applied index {}, and the WAL holds entries {} to {last}: one of them has lost data",
            self.store_dir().display(),
            applied.index,
            snapshot_index + 1
        );
        Err(CorruptionError(found).into())
    }

    /// Checks that a store has applied nothing after a Raft snapshot that the WAL has not recorded. Only a crash during
    /// the install leaves that. Otherwise the WAL is of another time, and must not be changed to fit.
    fn check_is_as_received(&self, mark: &SnapshotMark, applied: LastApplied) -> Result<()> {
        if applied.index == mark.index {
            return Ok(());
        }
        let found = format!(
            "{}: names {}, which is at applied index {} and does not fit the WAL: the store or the WAL has lost data, \
             or an archive was unpacked over a used directory. If you unpacked an archive, unpack it again into an \
             empty directory",
            self.dir.marker_path(Marker::Current).display(),
            self.store,
            applied.index
        );
        Err(CorruptionError(found).into())
    }

    fn store_dir(&self) -> PathBuf {
        self.dir.path().join(self.store)
    }
}
