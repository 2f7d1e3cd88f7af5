//! Finds the store and the WAL in a data directory, and checks that they belong together. It trusts no marker file.

use std::fmt;
use std::fs::{self, File, TryLockError};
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

const FIRST_STORE: &str = "store";

/// The directories of a stopped member, or of a set-aside copy.
pub struct SalvageSource {
    data_dir: PathBuf,
    /// `None` if the WAL is known to be lost.
    wal_dir: Option<PathBuf>,
}

/// The reason why the WAL may lack the newest writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WalFault {
    Missing,
    LostEnd(WalCorruption),
    EndsEarly {
        applied: Index,
        reached: Index,
    },
    /// The WAL does not continue the store, and was not used.
    Foreign,
}

pub(super) struct Remains {
    pub(super) store: CorruptStore,
    pub(super) store_dir: Option<PathBuf>,
    pub(super) other_stores: Vec<PathBuf>,
    pub(super) wal: WalRemains,
    pub(super) wal_fault: Option<WalFault>,
    /// Keeps a member from starting meanwhile.
    _lock: Option<File>,
}

impl SalvageSource {
    /// `wal_dir` is the member's --wal-dir.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, SalvageError> {
        let name = fs::canonicalize(data_dir).ok().and_then(|dir| Some(dir.file_name()?.to_str()?.to_owned()));
        let (is_copy, own_wal) = (name.is_some_and(|name| name.starts_with("set-aside-")), data_dir.join("member/wal"));
        let is_other = |named| fs::canonicalize(&own_wal).is_ok_and(|own| fs::canonicalize(named).ok() != Some(own));
        match wal_dir {
            None if is_copy => Ok(Self::set_aside(data_dir)),
            Some(named) if is_copy && is_other(named) => Err(SalvageError::HasOwnWal(own_wal)),
            named => Ok(Self { data_dir: data_dir.to_owned(), wal_dir: Some(named.map_or(own_wal, Path::to_owned)) }),
        }
    }

    /// A set-aside copy has its WAL or a link to it, unless the member had lost it.
    pub fn set_aside(copy: &Path) -> Self {
        let wal_dir = copy.join("member/wal");
        let is_lost = fs::symlink_metadata(&wal_dir).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        Self { data_dir: copy.to_owned(), wal_dir: (!is_lost).then_some(wal_dir) }
    }

    /// The revision of the store, and the number of entries in the WAL that it has not applied.
    pub(crate) fn extent(&self) -> Result<(Revision, u64), SalvageError> {
        let Remains { store, wal, .. } = self.read()?;
        let applied = store.applied(Base::Recorded).unwrap_or_default().index;
        Ok((store.last_revision(), last_index(&wal).get().saturating_sub(applied.get())))
    }

    pub(super) fn read(&self) -> Result<Remains, SalvageError> {
        let member_dir = self.data_dir.join("member");
        // A restored directory has no lock yet.
        let lock = File::open(member_dir.join("lock")).ok();
        if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
            return Err(SalvageError::InUse(self.data_dir.clone()));
        }
        let mut stores = store_names(&member_dir)?;
        if stores.is_empty() && member_dir.join("snap/db").is_file() {
            return Err(SalvageError::EtcdData(self.data_dir.clone()));
        }
        let disk: Arc<dyn Disk> = match &self.wal_dir {
            Some(dir) if dir.is_dir() => Arc::new(FileDisk::open_to_read(dir).map_err(SalvageError::io(dir))?),
            Some(dir) if !stores.is_empty() || dir.is_symlink() => return Err(SalvageError::NoWal(dir.clone())),
            Some(_) | None => Arc::new(MemDisk::new()),
        };
        let mut wal = WalRemains::read(disk)?;
        if stores.is_empty() && !wal.has_segments() {
            return Err(SalvageError::NoData(self.data_dir.clone()));
        }
        let (name, store) = newest_store(&member_dir, &stores)?;
        let has_store = stores.extract_if(.., |(_, other)| *other == name).count() > 0;
        let mut wal_fault = judge_wal(&store, &wal)?;
        if wal_fault == Some(WalFault::Foreign) {
            wal = WalRemains::read(Arc::new(MemDisk::new()))?;
        }
        // A crash may come between the arrival of a Raft snapshot and its mark in the WAL.
        let is_just_received =
            store.applied(Base::Recorded).is_some_and(|applied| Some(applied.index) == received_at(&name));
        wal_fault.take_if(|fault| is_just_received && matches!(fault, WalFault::EndsEarly { .. }));
        Ok(Remains {
            store,
            store_dir: has_store.then(|| member_dir.join(name)),
            other_stores: stores.iter().map(|(_, name)| member_dir.join(name)).collect(),
            wal,
            wal_fault,
            _lock: lock,
        })
    }
}

impl Remains {
    /// The fingerprint of the entries that the member knew to be committed.
    pub(super) fn fingerprint(&self) -> Result<LogFingerprint, SalvageError> {
        let applied = self.store.applied(Base::Recorded).unwrap_or_default();
        let mut log = LogFingerprint::new(self.store.sys_get(fingerprint::RECORD_KEY)?, applied);
        self.wal.visit::<SalvageError>(applied.index.next()..=self.wal.commit, &mut |entry| {
            log.add(&entry);
            Ok(())
        })?;
        Ok(log)
    }

    /// Whether the WAL has all entries from the one after `applied` to its end, and all that the store has applied.
    pub(super) fn has_all_entries_after(&self, applied: Index) -> bool {
        let needed = self.store.applied(Base::Recorded).map_or(applied, |recorded| recorded.index);
        self.wal.runs().last().is_some_and(|run| *run.start() <= applied.next() && *run.end() >= needed)
    }
}

/// The index of the Raft snapshot that a store of this name was made from. 0 for a member's first store.
fn received_at(name: &str) -> Option<Index> {
    let index = if name == FIRST_STORE { 0 } else { u64::from_str_radix(name.strip_prefix("store-")?, 16).ok()? };
    Some(Index::new(index))
}

/// The stores in a directory, each with [`received_at`], newest first.
fn store_names(member_dir: &Path) -> Result<Vec<(Index, String)>, SalvageError> {
    let entries = match fs::read_dir(member_dir) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(Vec::new()),
        entries => entries.map_err(SalvageError::io(member_dir))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(SalvageError::io(member_dir))?.file_name().to_string_lossy().into_owned();
        names.extend(received_at(&name).map(|index| (index, name)));
    }
    names.sort_by(|one, other| other.cmp(one));
    Ok(names)
}

/// The newest store that has a state record, or else the newest. One that is still being received has none.
fn newest_store(member_dir: &Path, stores: &[(Index, String)]) -> Result<(String, CorruptStore), SalvageError> {
    let read = |name: &str| {
        let store = CorruptStore::read(&member_dir.join(name), &member_dir.join(checkpoint_name(name)))?;
        Ok::<_, SalvageError>((name.to_owned(), store))
    };
    let mut newest = None;
    for (_, name) in stores {
        let found = read(name)?;
        if found.1.applied(Base::Recorded).is_some() {
            return Ok(found);
        }
        newest.get_or_insert(found);
    }
    newest.map_or_else(|| read(FIRST_STORE), Ok)
}

fn last_index(wal: &WalRemains) -> Index {
    wal.runs().last().map_or(wal.reached, |run| wal.reached.max(*run.end()))
}

fn judge_wal(store: &CorruptStore, wal: &WalRemains) -> Result<Option<WalFault>, SalvageError> {
    let identity = store.sys_get(cluster::IDENTITY_KEY)?.and_then(|record| serde_json::from_slice(&record).ok());
    let is_of_another = identity.zip(wal.metadata).is_some_and(|(identity, metadata): (MemberIdentity, _)| {
        (identity.cluster_id.0, identity.member_id.0) != (metadata.cluster_id, metadata.node_id)
    });
    let applied = store.applied(Base::Recorded).unwrap_or_default();
    let reached = last_index(wal);
    let has_other_log = wal.term(applied.index).is_some_and(|term| term != applied.term) && reached > applied.index;
    Ok(match &wal.lost_end {
        _ if !wal.has_segments() => Some(WalFault::Missing),
        _ if is_of_another || (has_other_log && wal.term(reached) < Some(applied.term)) => Some(WalFault::Foreign),
        Some(corruption) => Some(WalFault::LostEnd(corruption.clone())),
        None => (reached < applied.index).then_some(WalFault::EndsEarly { applied: applied.index, reached }),
    })
}

impl fmt::Display for WalFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => write!(f, "it has no segment"),
            Self::LostEnd(corruption) => corruption.fmt(f),
            Self::EndsEarly { applied, reached } => {
                write!(f, "the store ends with entry {applied}, and the WAL with entry {reached}")
            }
            Self::Foreign => {
                write!(f, "it does not continue this store, and was not used; salvage it without the store too")
            }
        }
    }
}
