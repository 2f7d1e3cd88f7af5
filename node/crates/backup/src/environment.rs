//! The interface through which the backup threads reach the clock and their member.
//!
//! A server passes its [own implementation](crate::member). The simulation passes another, and so runs the same code.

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

use crate::cluster_view::{Peer, RaftView};
use crate::increment::MemberHash;
use crate::selection::{ChosenTarget, TargetChoice, TargetLabel};
use crate::target::{ListedObject, Target};
use crate::verification::VerifyOutput;
use crate::writer::BackupError;
use crate::writer::snapshot::Snapshot;

pub trait Clock: Send + Sync {
    /// Returns the monotonic time since the process started.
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
    /// Returns false until a new cluster has its `--initial-policies`.
    fn is_bootstrapped(&self) -> bool;
    /// Returns a number that changes whenever the enforced policies change.
    fn policy_epoch(&self) -> u64;
    /// Returns the replicated catalog of backups. `None` below the feature level at which it is replicated.
    fn catalog(&self) -> Option<Arc<BackupCatalog>>;
    /// Returns false below the feature level at which the catalog has a history record.
    fn may_record_history(&self) -> bool;
    /// Proposes a change of the catalog, and waits until it is applied.
    fn change_catalog(&self, command: BackupCatalogCommand) -> Result<(), Refusal>;

    /// Returns the target that backups go to now.
    fn target(&self) -> TargetChoice;
    /// Returns the target of `--backup-to`, even while a plugin overrides it.
    fn flag_target(&self) -> Option<TargetLabel>;
    /// Opens a target that is no longer in force. `None` if its plugin is removed, or is not ready.
    fn reopen_target(&self, label: &TargetLabel) -> Option<Box<dyn Target>>;

    /// Starts to collect applied entries in the spool.
    fn start_collecting(&self);
    /// Stops collecting entries, and drops those that were collected.
    fn stop_collecting(&self) -> io::Result<()>;
    /// Spools the entries applied since the last call.
    fn collect(&self);
    /// Waits for the spool to reach this revision, but only for a few seconds.
    fn await_collected(&self, revision: Revision);

    fn revision(&self) -> Revision;
    fn store_bytes(&self) -> u64;
    /// Returns the current HashKV. `None` if a compaction prevents it.
    fn hash(&self, steps: &Steps) -> Option<MemberHash>;
    /// Prepares a snapshot of the store at its current revision.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, BackupError>;

    /// Returns the disk space that verifying a chain of `chain_bytes` needs, if less is free. `None` if there is
    /// enough.
    fn lacks_space(&self, chosen: &ChosenTarget, chain_bytes: u64) -> Option<u64>;
    /// Restores a chain into a temporary store.
    fn restore(&self, chosen: &mut ChosenTarget, chain: ChainToVerify<'_>) -> Result<VerifyOutput, Fault>;
}

/// A chain of backups, with all that a test restore needs to read it.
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
