//! The source of a full backup.

use std::io::Write;

use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use super::BackupError;
use crate::increment::MemberHash;

/// The store at one revision, for a full backup.
pub trait Snapshot: Send {
    fn revision(&self) -> Revision;
    fn index(&self) -> Index;
    fn file_bytes(&self) -> u64;
    /// The HashKV at its revision. `None` if a compaction prevents it.
    fn hash(&self) -> Option<MemberHash>;
    fn write(self: Box<Self>, out: &mut dyn Write) -> Result<(), BackupError>;
}
