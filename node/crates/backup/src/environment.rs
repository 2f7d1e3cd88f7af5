//! All that the backup threads take from outside, besides their target: the time, local files, and the member.
//!
//! A server passes its [own](crate::member). The simulation passes others, and so runs the same code.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use kuorum_base::clock;
use kuorum_base::copy::pace::Steps;
use kuorum_proto::kuorum::v1::{BackupCatalog, BackupCatalogCommand};
use kuorum_snapshot::fault::Fault;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;

pub use crate::cluster_view::{Peer, RaftView};
use crate::increment::MemberHash;
use crate::selection::{ChosenTarget, TargetChoice, TargetLabel};
use crate::target::{ListedObject, Target};
use crate::verification::VerifyOutput;
use crate::writer::BackupError;
pub use crate::writer::snapshot::Snapshot;

pub trait Clock: Send + Sync {
    /// Monotonic time since the process started.
    fn now_ms(&self) -> u64;
    fn unix_ms(&self) -> u64;
}

/// The member whose store is backed up.
pub trait Environment: Send + Sync {
    fn random(&self) -> u64;
    fn is_stopping(&self) -> bool;
    /// Runs long work on another thread, and counts its `steps`. Calls `meanwhile` about once a second until it ends.
    fn run_beside(&self, steps: &Steps, work: &mut (dyn FnMut() + Send), meanwhile: &mut dyn FnMut());

    fn raft(&self) -> RaftView;
    /// Returns once this member has applied all entries that were committed at the call.
    fn read_index(&self) -> Result<(), Refusal>;
    fn members(&self) -> Vec<Peer>;
    fn member_names(&self) -> Vec<String>;
    /// False until a new cluster has its `--initial-policies`.
    fn is_bootstrapped(&self) -> bool;
    fn policy_epoch(&self) -> u64;
    /// `None` below the feature level at which the catalog is replicated.
    fn catalog(&self) -> Option<Arc<BackupCatalog>>;
    fn change_catalog(&self, command: BackupCatalogCommand) -> Result<(), Refusal>;

    fn target(&self) -> TargetChoice;
    /// The target of `--backup-to`, even while a plugin overrides it.
    fn flag_target(&self) -> Option<TargetLabel>;
    /// Opens a target that is no longer in force. `None` if its plugin is removed, or is not ready.
    fn reopen_target(&self, label: &TargetLabel) -> Option<Box<dyn Target>>;

    fn start_collecting(&self);
    /// Drops what was collected, too.
    fn stop_collecting(&self) -> io::Result<()>;
    /// Spools the entries applied since the last call.
    fn collect(&self);
    /// Waits some seconds at most for the spool to reach this revision.
    fn await_collected(&self, revision: Revision);

    fn revision(&self) -> Revision;
    fn store_bytes(&self) -> u64;
    /// The current HashKV. `None` if a compaction prevents it.
    fn hash(&self, steps: &Steps) -> Option<MemberHash>;
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, BackupError>;

    /// The free space that the verification of a chain of this size needs, if the disk has less.
    fn lacks_space(&self, chosen: &ChosenTarget, chain_bytes: u64) -> Option<u64>;
    /// Restores a chain into a temporary store.
    fn restore(&self, chosen: &mut ChosenTarget, chain: ChainToVerify<'_>) -> Result<VerifyOutput, Fault>;
}

#[derive(Clone, Copy)]
pub struct ChainToVerify<'a> {
    pub backups: &'a [ExistingBackup],
    /// The target's listing.
    pub objects: &'a [ListedObject],
    /// The file keys of the encrypted backups, one per line.
    pub keys: &'a str,
}

/// The clock of a server that started at this instant.
pub(crate) struct SystemClock(pub(crate) Instant);

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        clock::now_ms(self.0)
    }

    fn unix_ms(&self) -> u64 {
        clock::unix_ms()
    }
}
