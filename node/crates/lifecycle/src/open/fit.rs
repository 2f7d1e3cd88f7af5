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

pub(super) struct StoreFit<'a> {
    pub(super) dir: &'a MemberDir,
    /// The name of the store's directory.
    pub(super) store: &'a str,
    pub(super) wal: &'a Recovered,
    /// The Raft snapshot that the store was made from, if the WAL has not recorded it.
    pub(super) received: Option<&'a SnapshotMark>,
}

impl StoreFit<'_> {
    /// Runs both checks on the files, if opening the store would delete some.
    pub(super) fn check_before_deletion(&self) -> Result<()> {
        let names = [cluster::IDENTITY_KEY, cluster::MEMBERS_KEY, cluster::REMOVED_KEY];
        let Some(preview) = StorePreview::before_deletion(&self.store_dir(), &names)? else { return Ok(()) };
        let listed = preview.sys_get(cluster::MEMBERS_KEY);
        let members = listed.and_then(|list| Members::from_records(list, preview.sys_get(cluster::REMOVED_KEY)).ok());
        let members = members.unwrap_or_else(|| Members::new(Vec::new()));
        if let Some(record) = preview.sys_get(cluster::IDENTITY_KEY) {
            self.check_identity(record, &members)?;
        }
        self.check_position(preview.applied, &members)
    }

    pub(super) fn check_identity(&self, record: &[u8], members: &Members) -> Result<()> {
        let store_dir = self.store_dir();
        let unreadable = |_| CorruptionError(format!("{}: the store's identity can't be read", store_dir.display()));
        let stored: MemberIdentity = serde_json::from_slice(record).map_err(unreadable)?;
        let Metadata { node_id, cluster_id, data_dir } = self.wal.metadata;
        let of_wal = MemberIdentity { cluster_id: ClusterId(cluster_id), member_id: MemberId(node_id) };
        if stored == of_wal {
            // Two foundings with the same flags have the same ids. Older builds and etcd give a directory none.
            let published = members.get(of_wal.member_id).map_or(0, |own| own.data_dir);
            if ![0, data_dir].contains(&published) && data_dir != 0 {
                bail!(
                    "{}: the store and the WAL in {} come from two starts of this member on empty directories, as \
                     after a boot without a volume. Nothing was changed: put the directories back that belong \
                     together, or else rebuild the member or restore a backup",
                    store_dir.display(),
                    self.dir.wal_dir().display()
                );
            }
            return Ok(());
        }
        let found = format!(
            "{}: the store belongs to member {} of cluster {}, the WAL to member {} of cluster {}",
            store_dir.display(),
            stored.member_id,
            stored.cluster_id,
            of_wal.member_id,
            of_wal.cluster_id
        );
        // This member was rebuilt while one of its two volumes was not mounted.
        if stored.cluster_id == of_wal.cluster_id && members.get(of_wal.member_id).is_none() {
            return Err(CorruptionError(found).into());
        }
        bail!("{found}: put the directories back that belong together, or check --data-dir and --wal-dir")
    }

    /// Checks that the store's applied index lies within the WAL. A gap means lost data.
    pub(super) fn check_position(&self, applied: LastApplied, members: &Members) -> Result<()> {
        if let Some(mark) = self.received {
            return self.check_is_as_received(mark, applied);
        }
        let first = self.wal.snapshot.index;
        let last = self.wal.entries.last().map_or(first, |entry| entry.index);
        if (first..=last).contains(&applied.index) || members.was_removed(MemberId(self.wal.metadata.node_id)) {
            return Ok(());
        }
        let found = format!(
            "{}: the store is at applied index {}, and the WAL holds entries {} to {last}: one of them has lost data",
            self.store_dir().display(),
            applied.index,
            first + 1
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
            "{}: names {}, which is at applied index {} and does not fit the WAL: one of them has lost data, or an \
             archive was unpacked over a used directory. Unpack an archive into an empty one",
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
