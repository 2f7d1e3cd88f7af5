//! Finds the store and the WAL in a data directory, and checks that they belong together. It trusts no marker file.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_raft::snapshot_transfer::checkpoint_name;
use kuorum_state::cluster::{self, MemberIdentity};
use kuorum_state::fingerprint::{self, LogFingerprint};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::salvage::{Base, CorruptStore};
use kuorum_wal::{Disk, FileDisk, Index, MemDisk, WalCorruption, WalRemains};

use super::SalvageError;
use crate::dir::{DirLock, MemberDir};

const FIRST_STORE: &str = "store";

/// The directories of a stopped member, or of a set-aside copy.
pub struct SalvageSource {
    data_dir: PathBuf,
    /// `None` if the WAL is known to be lost.
    wal_dir: Option<PathBuf>,
}

/// The reason why the WAL may be missing the newest writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WalFault {
    /// The WAL has no segment file.
    Missing,
    /// The last records of the WAL can't be read.
    LostEnd(WalCorruption),
    /// The WAL ends before the last entry that the store has applied.
    EndsEarly { applied: Index, reached: Index },
    /// The WAL does not continue the store, and was not used.
    Foreign,
}

/// The readable parts of a member's store and WAL.
pub(super) struct Remains {
    pub(super) store: CorruptStore,
    /// `None` if the data directory has no store.
    pub(super) store_dir: Option<PathBuf>,
    pub(super) other_stores: Vec<PathBuf>,
    pub(super) wal: WalRemains,
    pub(super) wal_fault: Option<WalFault>,
    /// Keeps a member from starting meanwhile.
    _lock: DirLock,
}

impl SalvageSource {
    /// Selects the directories to salvage. `wal_dir` is the member's --wal-dir.
    ///
    /// # Errors
    /// If `data_dir` is a set-aside copy with its own WAL, and `wal_dir` names another one.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, SalvageError> {
        let is_copy = is_set_aside_copy(data_dir);
        let own_wal = data_dir.join("member/wal");
        let Some(wal_dir) = wal_dir else {
            if is_copy {
                return Ok(Self::set_aside(data_dir));
            }
            return Ok(Self { data_dir: data_dir.to_owned(), wal_dir: Some(own_wal) });
        };

        // After a rebuild, the member's --wal-dir holds a new WAL, which does not belong to the copy.
        if is_copy && let Ok(resolved_own_wal) = fs::canonicalize(&own_wal) {
            let names_own_wal = fs::canonicalize(wal_dir).is_ok_and(|named| named == resolved_own_wal);
            if !names_own_wal {
                return Err(SalvageError::HasOwnWal(own_wal));
            }
        }
        Ok(Self { data_dir: data_dir.to_owned(), wal_dir: Some(wal_dir.to_owned()) })
    }

    /// Selects a set-aside copy. The copy has its WAL or a link to it, unless the member had lost the WAL.
    pub fn set_aside(copy: &Path) -> Self {
        let wal_dir = copy.join("member/wal");
        let is_lost = fs::symlink_metadata(&wal_dir).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        Self { data_dir: copy.to_owned(), wal_dir: (!is_lost).then_some(wal_dir) }
    }

    /// Returns the revision of the store, and the number of WAL entries that the store has not applied.
    pub(crate) fn extent(&self) -> Result<(Revision, u64), SalvageError> {
        let Remains { store, wal, .. } = self.read()?;
        let applied = store.applied(Base::Recorded).unwrap_or_default().index;
        let unapplied_entries = last_index(&wal).get().saturating_sub(applied.get());
        Ok((store.last_revision(), unapplied_entries))
    }

    /// Locks the data directory, and reads what is readable of its newest store and its WAL.
    ///
    /// # Errors
    /// If a member runs there, the directory has no data of Kuorum, or the WAL directory is missing.
    pub(super) fn read(&self) -> Result<Remains, SalvageError> {
        let member_dir = self.data_dir.join("member");
        let Some(lock) = MemberDir::within(&self.data_dir).lock_for_reading() else {
            return Err(SalvageError::InUse(self.data_dir.clone()));
        };

        let stores = store_names(&member_dir)?;
        if stores.is_empty() && member_dir.join("snap/db").is_file() {
            return Err(SalvageError::EtcdData(self.data_dir.clone()));
        }

        let disk: Arc<dyn Disk> = match &self.wal_dir {
            Some(dir) if dir.is_dir() => Arc::new(FileDisk::open_to_read(dir).map_err(SalvageError::io(dir))?),
            // The WAL may be elsewhere, or on a disk that is not mounted.
            Some(dir) if !stores.is_empty() || dir.is_symlink() => return Err(SalvageError::NoWal(dir.clone())),
            Some(_) | None => Arc::new(MemDisk::new()),
        };
        let mut wal = WalRemains::read(disk)?;
        if stores.is_empty() && !wal.has_segments() {
            return Err(SalvageError::NoData(self.data_dir.clone()));
        }

        let (store_name, store) = newest_store(&member_dir, &stores)?;
        let mut store_dir = None;
        let mut other_stores = Vec::new();
        for (_, name) in &stores {
            if *name == store_name {
                store_dir = Some(member_dir.join(name));
            } else {
                other_stores.push(member_dir.join(name));
            }
        }

        let mut wal_fault = find_wal_fault(&store, &wal)?;
        if wal_fault == Some(WalFault::Foreign) {
            wal = WalRemains::read(Arc::new(MemDisk::new()))?;
        }
        // A crash may come between the arrival of a Raft snapshot and its mark in the WAL. No write is lost then.
        let is_just_received =
            store.applied(Base::Recorded).is_some_and(|applied| Some(applied.index) == snapshot_index_of(&store_name));
        if is_just_received && matches!(wal_fault, Some(WalFault::EndsEarly { .. })) {
            wal_fault = None;
        }

        Ok(Remains { store, store_dir, other_stores, wal, wal_fault, _lock: lock })
    }
}

impl Remains {
    /// Returns the fingerprint of the Raft entries that the member knew to be committed.
    pub(super) fn fingerprint(&self) -> Result<LogFingerprint, SalvageError> {
        let applied = self.store.applied(Base::Recorded).unwrap_or_default();
        let mut log = LogFingerprint::new(self.store.sys_get(fingerprint::RECORD_KEY)?, applied);
        self.wal.visit::<SalvageError>(applied.index.next()..=self.wal.commit, &mut |entry| {
            log.add(&entry);
            Ok(())
        })?;
        Ok(log)
    }

    /// Returns true if the WAL has no gap after entry `applied`, and reaches the last entry that the store has applied.
    pub(super) fn has_all_entries_after(&self, applied: Index) -> bool {
        let needed_through = self.store.applied(Base::Recorded).map_or(applied, |recorded| recorded.index);
        self.wal.runs().last().is_some_and(|run| *run.start() <= applied.next() && *run.end() >= needed_through)
    }
}

/// Returns true if the directory's name, with links resolved, is that of a set-aside copy.
fn is_set_aside_copy(data_dir: &Path) -> bool {
    let Ok(resolved) = fs::canonicalize(data_dir) else { return false };
    let name = resolved.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with("set-aside-"))
}

/// Returns the index of the Raft snapshot that a store of this name was made from, or 0 for a member's first store.
/// Returns `None` if the name is not that of a store.
fn snapshot_index_of(name: &str) -> Option<Index> {
    if name == FIRST_STORE {
        return Some(Index::new(0));
    }
    let hex = name.strip_prefix("store-")?;
    u64::from_str_radix(hex, 16).ok().map(Index::new)
}

/// Lists the stores in a directory, newest first, each with the index of its Raft snapshot. A missing directory has
/// no stores.
fn store_names(member_dir: &Path) -> Result<Vec<(Index, String)>, SalvageError> {
    let entries = match fs::read_dir(member_dir) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(Vec::new()),
        entries => entries.map_err(SalvageError::io(member_dir))?,
    };

    let mut stores = Vec::new();
    for entry in entries {
        let entry = entry.map_err(SalvageError::io(member_dir))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(index) = snapshot_index_of(&name) {
            stores.push((index, name));
        }
    }
    stores.sort_by(|one, other| other.cmp(one));
    Ok(stores)
}

/// Reads the newest store that has recorded its applied index, and returns it with its name. A store that was still
/// being received has no such record. Falls back to the newest store, and then to an empty one.
fn newest_store(member_dir: &Path, stores: &[(Index, String)]) -> Result<(String, CorruptStore), SalvageError> {
    let mut fallback = None;
    for (_, name) in stores {
        let store = read_store(member_dir, name)?;
        if store.applied(Base::Recorded).is_some() {
            return Ok((name.clone(), store));
        }
        if fallback.is_none() {
            fallback = Some((name.clone(), store));
        }
    }

    match fallback {
        Some(newest) => Ok(newest),
        None => Ok((FIRST_STORE.to_owned(), read_store(member_dir, FIRST_STORE)?)),
    }
}

/// Reads what is readable of the store with this name, and of its index checkpoint.
fn read_store(member_dir: &Path, name: &str) -> Result<CorruptStore, SalvageError> {
    Ok(CorruptStore::read(&member_dir.join(name), &member_dir.join(checkpoint_name(name)))?)
}

/// Returns the highest index that the WAL is known to have reached, whether or not that entry is readable.
fn last_index(wal: &WalRemains) -> Index {
    match wal.runs().last() {
        Some(last_run) => wal.reached.max(*last_run.end()),
        None => wal.reached,
    }
}

/// Returns why the WAL may be missing the newest writes. `None` means that it continues the store, and ends cleanly.
fn find_wal_fault(store: &CorruptStore, wal: &WalRemains) -> Result<Option<WalFault>, SalvageError> {
    let identity_record = store.sys_get(cluster::IDENTITY_KEY)?;
    let identity: Option<MemberIdentity> = identity_record.and_then(|record| serde_json::from_slice(&record).ok());
    if !wal.has_segments() {
        return Ok(Some(WalFault::Missing));
    }

    if let Some(identity) = identity
        && let Some(metadata) = wal.metadata
        && (identity.cluster_id.0 != metadata.cluster_id || identity.member_id.0 != metadata.node_id)
    {
        return Ok(Some(WalFault::Foreign));
    }

    // A WAL that disagrees with the store, and ends in an earlier term, has entries that a later leader replaced.
    let applied = store.applied(Base::Recorded).unwrap_or_default();
    let reached = last_index(wal);
    let has_other_term = wal.term(applied.index).is_some_and(|term| term != applied.term);
    if has_other_term && reached > applied.index && wal.term(reached) < Some(applied.term) {
        return Ok(Some(WalFault::Foreign));
    }

    if let Some(corruption) = &wal.lost_end {
        return Ok(Some(WalFault::LostEnd(corruption.clone())));
    }
    if reached < applied.index {
        return Ok(Some(WalFault::EndsEarly { applied: applied.index, reached }));
    }
    Ok(None)
}

impl fmt::Display for WalFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => write!(f, "it has no segment file"),
            Self::LostEnd(corruption) => corruption.fmt(f),
            Self::EndsEarly { applied, reached } => {
                write!(f, "the store ends with entry {applied}, and the WAL with entry {reached}")
            }
            Self::Foreign => f.write_str(
                "it does not belong to this store, and was not used. To read the WAL, salvage a copy of it without \
                     the store",
            ),
        }
    }
}
