//! The settings and handles that the `backup` and `tail` threads share.

use std::sync::Arc;

use kuorum_config::age::Recipient;
use kuorum_member::history::lower_half;
use kuorum_proto::kuorum::v1::HistoryRecord;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::{ClusterId, MemberId};
use kuorum_state::policy::backup::BuiltinBackupSchedule;
use kuorum_wal::Index;
use parking_lot::Mutex;

use crate::environment::Environment;
use crate::history::record::Founding;
use crate::spool::Spool;
use crate::status::BackupHandle;
use crate::survey::InitialMembers;

/// The member's identity, and its flags.
pub struct BackupSettings {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The age recipients that backups are encrypted to.
    pub recipients: Vec<Recipient>,
    pub schedule: BuiltinBackupSchedule,
    /// The value of `--backup-tail-interval`.
    pub tail_interval_ms: Option<u64>,
    /// `None` unless this member has restored the cluster itself.
    pub restored_from: Option<Parent>,
    /// `None` unless a build with history records has made this member as an initial member.
    pub founding: Option<Founding>,
    /// The ids of the data directories that the cluster is known to have had when this member started.
    pub known_directories: Vec<u64>,
    /// True if `--restore-from` is set.
    pub has_restore_flag: bool,
    /// The initial members that this member's flags name.
    pub initial_members: InitialMembers,
    /// True if these flags would bootstrap a new cluster, should the data directory be lost.
    pub may_bootstrap: bool,
    /// The last index of the Raft log when the data directory was opened.
    pub wal_end: Index,
}

pub(crate) struct Context {
    pub(crate) settings: BackupSettings,
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) handle: BackupHandle,
    // A lock, since the backup and tail threads read what the collect thread writes. They read no file under it.
    pub(crate) spool: Arc<Mutex<Spool>>,
}

impl Context {
    pub(crate) fn now_ms(&self) -> u64 {
        self.handle.clock.now_ms()
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.handle.clock.unix_ms()
    }

    /// Returns true if this member is the cluster's only member.
    pub(crate) fn is_alone(&self) -> bool {
        self.env.members().len() == 1
    }

    /// Returns the checksum of the last change up to this Raft index. `None` if the spool does not have that change.
    pub(crate) fn checksum_at(&self, index: Index) -> Option<u32> {
        // On a busy machine the collect thread may not have run since the entry was applied.
        self.env.collect();

        // The file is read after the lock is released.
        let location = self.spool.lock().checksum_at(index)?;
        location.read()
    }

    /// Returns the random ids of the members' data directories, ordered by member id. Skips members that have not
    /// published theirs.
    pub(crate) fn data_dirs(&self) -> Vec<u64> {
        let mut members = self.env.members();
        members.sort_by_key(|member| member.id);
        members.iter().map(|member| member.data_dir).filter(|id| *id != 0).collect()
    }

    /// Returns the ids of the members' data directories in the short form that a backup's origin stores.
    pub(crate) fn members(&self) -> Vec<u32> {
        self.data_dirs().into_iter().map(lower_half).collect()
    }

    /// Returns the same for the present members, and for all former ones that this member knows of.
    pub(crate) fn known_directories(&self) -> Vec<u32> {
        let mut directories = self.members();
        directories.extend(self.settings.known_directories.iter().copied().map(lower_half));
        directories
    }

    /// Returns the cluster's history record as of the last applied entry. `None` until it has one.
    pub(crate) fn history(&self) -> Option<HistoryRecord> {
        self.env.catalog()?.history.clone()
    }
}
