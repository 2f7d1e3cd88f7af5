//! Rebuilds the state of a stopped member from whatever its files still hold. It changes none of them, and opens no
//! store there.
//!
//! The readable records go into a new store, with placeholders for lost values. The WAL fills those in where it can,
//! and then its later entries are applied. A WAL that reaches back far enough repeats a lost flush exactly. So the
//! bases are tried from the oldest, and the first counts from which the replay arrives at the newest readable version.

mod error;
mod fill;
mod replay;
mod settings;
mod source;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kuorum_base::files::{self, disk_reserve};
use kuorum_state::auth::{self, AuthState};
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::salvage::{Base, Unnamed, UnreadableRange};
use kuorum_store::mvcc::{LastApplied, MvccOptions, Store};
use kuorum_store::storage::{FileCorruption, StorageError};
use kuorum_wal::{Index, WalCorruption};

pub use self::error::SalvageError;
pub use self::fill::Restored;
use self::replay::Replay;
pub use self::replay::{Doubt, Gap, WalReplay};
pub use self::settings::LostSettings;
use self::source::Remains;
pub use self::source::{SalvageSource, WalFault};

/// The new store is never compacted, so any number serves.
const COMPACTION_RECORDS_MAX: usize = 1_000;

/// A member's state, and all that it lacks.
pub struct Salvage {
    pub store: Store,
    /// A value that begins with these bytes is lost.
    pub placeholder: Bytes,
    pub findings: Findings,
}

pub struct Findings {
    pub revision: Revision,
    /// The directory of the store that was read, and those of other stores.
    pub store: Option<PathBuf>,
    pub other_stores: Vec<PathBuf>,
    pub base: Base,
    pub ranges: Vec<UnreadableRange>,
    /// The corruption in tables that have no versions.
    pub other_corruption: Vec<FileCorruption>,
    pub unnamed: Unnamed,
    /// Whether the tables are from different times.
    pub is_stale: bool,
    pub restored: Restored,
    pub replay: WalReplay,
    pub log: LogFingerprint,
    pub wal_corruption: Vec<WalCorruption>,
    /// The reason why later entries may be missing.
    pub wal_fault: Option<WalFault>,
    /// `Some` if records of users, leases or plugins may be lost.
    pub lost_settings: Option<LostSettings>,
    pub is_auth_enabled: bool,
    /// Whether the disk has failed a read, which may succeed later.
    pub has_read_errors: bool,
}

/// A put whose value is lost or in doubt.
pub struct LeftOut {
    pub key: Vec<u8>,
    pub revision: Revision,
    /// Whether it was the key's newest version.
    pub is_current: bool,
}

/// Builds the new store in `work_dir`, which must be empty, and outlive the result.
pub fn salvage(source: &SalvageSource, work_dir: &Path) -> Result<Salvage, SalvageError> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("salvage".into()).stack_size(TXN_STACK_BYTES);
        let worker = builder.spawn_scoped(scope, || try_bases(&source.read()?, work_dir));
        worker.map_err(SalvageError::io(work_dir))?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn try_bases(remains: &Remains, work_dir: &Path) -> Result<Salvage, SalvageError> {
    let needed_bytes = 2 * remains.store_dir.as_deref().map_or(0, files::tree_bytes);
    let free_bytes = disk_reserve::available_bytes(work_dir);
    if needed_bytes > free_bytes {
        return Err(SalvageError::NoSpace { dir: work_dir.to_owned(), needed_bytes, free_bytes });
    }
    let (store, dir) = (&remains.store, work_dir.join("rebuilt"));
    let is_corrupt = store.has_lost_versions() || store.has_lost_sys_records();
    for base in [Base::Empty, Base::Earlier, Base::Recorded] {
        let is_replayable = |applied: &LastApplied| is_corrupt && remains.has_all_entries_after(applied.index);
        let Some(applied) = store.applied(base).filter(|applied| base == Base::Recorded || is_replayable(applied))
        else {
            continue;
        };
        match rebuild(remains, base, applied, &dir) {
            Ok(salvage) if store.is_reached_by(&salvage.store)? => return Ok(salvage),
            Ok(_) => {}
            // A later base replays less.
            Err(error) if error.is_no_space() && base != Base::Recorded => {}
            Err(error) => return Err(error),
        }
        files::removal::remove_dir_all(&dir).map_err(SalvageError::io(&dir))?;
    }
    rebuild(remains, Base::Newest, place_of_newest(remains)?, &dir)
}

/// Estimates the entry that wrote the newest readable version. One that is too early only repeats writes.
fn place_of_newest(remains: &Remains) -> Result<LastApplied, SalvageError> {
    let recorded = remains.store.applied(Base::Recorded).unwrap_or_default();
    let Some((key, put)) = remains.store.newest_put() else { return Ok(recorded) };
    let found = fill::first_entry_with(&remains.wal, recorded.index.next(), &key, &put)?;
    let before_wal = remains.wal.runs().first().map_or(Index::new(0), |run| *run.start() - 1);
    let index = found.unwrap_or(recorded.index.max(before_wal));
    Ok(LastApplied { index, term: remains.wal.term(index).unwrap_or(recorded.term) })
}

fn rebuild(remains: &Remains, base: Base, applied: LastApplied, dir: &Path) -> Result<Salvage, SalvageError> {
    let (corrupt_store, wal) = (&remains.store, &remains.wal);
    std::fs::create_dir(dir).map_err(SalvageError::io(dir))?;
    let placeholder = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let options = MvccOptions::new(dir.join("index"), COMPACTION_RECORDS_MAX);
    let draft = corrupt_store.draft(base, &dir.join("store"), options, &placeholder)?;
    let restored = fill::from_wal(&draft, wal, applied.index)?;
    let has_read_errors =
        draft.has_read_errors || wal.has_read_errors() || corrupt_store.corruption().any(FileCorruption::is_read_error);
    let has_placeholders = draft.lost.len() > restored.count;
    let ((store, mut writer), unnamed) = (draft.open()?, corrupt_store.unnamed(base));
    let mut lost_settings = match base {
        Base::Empty | Base::Earlier => None,
        Base::Recorded => corrupt_store.has_lost_sys_records().then(LostSettings::default),
        Base::Newest => Some(LostSettings::default()),
    };
    settings::make_loadable(&mut writer, applied, lost_settings.as_mut())?;
    let mut replay = Replay::new(writer, applied, dir)?;
    if let Some(lost) = &mut lost_settings {
        replay = replay.repeat_settings(wal, lost)?;
    }
    if unnamed == Unnamed::Keys || base == Base::Newest {
        replay.expect_other_outcomes();
    }
    let replay = replay.run(wal, has_placeholders.then_some(&placeholder[..]), lost_settings.as_mut())?;
    let (ranges, has_store) = (corrupt_store.unreadable_ranges(), remains.store_dir.is_some());
    let findings = Findings {
        revision: store.revision(),
        store: remains.store_dir.clone(),
        other_stores: remains.other_stores.clone(),
        base,
        other_corruption: corrupt_store.corruption().skip(ranges.len()).filter(|_| has_store).cloned().collect(),
        ranges: if has_store { ranges } else { Vec::new() },
        unnamed,
        is_stale: corrupt_store.is_stale(),
        restored,
        replay,
        log: remains.fingerprint()?,
        wal_corruption: wal.corruption.clone(),
        wal_fault: remains.wal_fault.clone(),
        lost_settings,
        is_auth_enabled: AuthState::from_records(store.sys_scan(auth::RECORD_PREFIX)?)
            .is_some_and(|users| users.is_enabled()),
        has_read_errors,
    };
    Ok(Salvage { store, placeholder, findings })
}

impl Salvage {
    /// The puts that still have a placeholder, and that no compaction has removed.
    pub fn left_out(&self) -> Result<Vec<LeftOut>, StorageError> {
        let (export, mut left_out, mut last_key) = (self.store.export()?, Vec::new(), Vec::new());
        export.visit_versions::<StorageError>(export.compacted, &mut |version| {
            let is_current = last_key != version.key;
            version.key.clone_into(&mut last_key);
            if version.value.is_some_and(|record| record.value.starts_with(&self.placeholder)) {
                left_out.push(LeftOut { key: version.key.to_vec(), revision: version.id.main, is_current });
            }
            Ok(())
        })?;
        Ok(left_out)
    }
}

impl Findings {
    /// Whether versions may be missing that [`Salvage::left_out`] does not list.
    pub fn has_unnamed_losses(&self) -> bool {
        self.unnamed != Unnamed::Nothing
            || self.base == Base::Newest
            || self.wal_fault.is_some()
            || !(self.replay.gaps.is_empty() && self.replay.doubts.is_empty())
    }

    /// Whether the store has a version or a placeholder for each write, up to the first entry that is lost or in doubt.
    pub fn has_all_versions(&self) -> bool {
        self.unnamed == Unnamed::Nothing && self.lost_settings.is_none()
    }

    /// Whether authentication is off, and a lost record or entry may have turned it on.
    pub fn may_have_lost_auth(&self) -> bool {
        let has_lost_entries = !self.replay.gaps.is_empty() || self.wal_fault.is_some();
        !self.is_auth_enabled && (self.lost_settings.is_some() || has_lost_entries)
    }
}
