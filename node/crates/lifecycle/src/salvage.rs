//! Rebuilds the state of a stopped member from whatever its files still hold. It changes none of them, and opens no
//! store there.
//!
//! - A *base* is the state of the old store from which the WAL is replayed.
//! - A *placeholder* is a random value that stands in for a lost one.
//! - *Settings* are the records that are not keys: members, users, leases, plugins and the quota.
//!
//! The readable records go into a new store, with placeholders for lost values. The WAL fills those in where it can,
//! and then its later entries are applied. A WAL that reaches back far enough repeats a lost flush exactly. So the
//! bases are tried from the oldest. The first one whose replay reaches the newest readable version is used.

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

/// A member's salvaged state, with a report of what is missing from it.
pub struct Salvage {
    pub store: Store,
    /// A value that begins with these bytes is lost.
    pub placeholder: Bytes,
    pub findings: Findings,
}

/// The corruption and the losses that a salvage found.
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
    /// Whether the put was the key's newest version.
    pub is_current: bool,
}

/// Salvages a member's files into a new store in `work_dir`. That directory must be empty, and outlive the result.
pub fn salvage(source: &SalvageSource, work_dir: &Path) -> Result<Salvage, SalvageError> {
    std::thread::scope(|scope| {
        // Applying nested transactions needs a large stack.
        let builder = std::thread::Builder::new().name("salvage".into()).stack_size(TXN_STACK_BYTES);
        let worker = builder.spawn_scoped(scope, || try_bases(&source.read()?, work_dir));
        let worker = worker.map_err(SalvageError::io(work_dir))?;

        match worker.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Rebuilds the store from each usable base, oldest first. Returns the first result that has the newest readable
/// version of the old store. If none has it, rebuilds from all readable versions.
fn try_bases(remains: &Remains, work_dir: &Path) -> Result<Salvage, SalvageError> {
    let store_bytes = remains.store_dir.as_deref().map_or(0, files::tree_bytes);
    let needed_bytes = 2 * store_bytes;
    let free_bytes = disk_reserve::available_bytes(work_dir);
    if needed_bytes > free_bytes {
        return Err(SalvageError::NoSpace { dir: work_dir.to_owned(), needed_bytes, free_bytes });
    }

    let old_store = &remains.store;
    let rebuilt_dir = work_dir.join("rebuilt");
    let is_corrupt = old_store.has_lost_versions() || old_store.has_lost_sys_records();
    for base in [Base::Empty, Base::Earlier, Base::Recorded] {
        let Some(applied) = old_store.applied(base) else { continue };
        // An older base helps only if the store has lost something, and the WAL can repeat all that followed.
        let is_usable = base == Base::Recorded || (is_corrupt && remains.has_all_entries_after(applied.index));
        if !is_usable {
            continue;
        }

        match rebuild(remains, base, applied, &rebuilt_dir) {
            Ok(salvage) if old_store.is_reached_by(&salvage.store)? => return Ok(salvage),
            Ok(_) => {}
            // A later base replays less, so it may fit.
            Err(error) if error.is_no_space() && base != Base::Recorded => {}
            Err(error) => return Err(error),
        }

        let is_old_store = remains.store_dir.as_ref() == Some(&rebuilt_dir);
        assert!(!is_old_store, "the salvage would delete the store that it reads, {}", rebuilt_dir.display());
        files::removal::remove_dir_all(&rebuilt_dir).map_err(SalvageError::io(&rebuilt_dir))?;
    }

    let applied = estimate_entry_of_newest_put(remains)?;
    rebuild(remains, Base::Newest, applied, &rebuilt_dir)
}

/// Estimates which WAL entry wrote the newest readable version. An estimate that is too early only repeats writes.
fn estimate_entry_of_newest_put(remains: &Remains) -> Result<LastApplied, SalvageError> {
    let recorded = remains.store.applied(Base::Recorded).unwrap_or_default();
    let Some((key, put)) = remains.store.newest_put() else { return Ok(recorded) };

    let matching_entry = fill::first_entry_with(&remains.wal, recorded.index.next(), &key, &put)?;
    let before_wal = match remains.wal.runs().first() {
        Some(first_run) => *first_run.start() - 1,
        None => Index::new(0),
    };
    let index = matching_entry.unwrap_or(recorded.index.max(before_wal));
    let term = remains.wal.term(index).unwrap_or(recorded.term);
    Ok(LastApplied { index, term })
}

/// Builds a new store in `dir`: copies what is readable of `base`, and replays the WAL entries after `applied`.
fn rebuild(remains: &Remains, base: Base, applied: LastApplied, dir: &Path) -> Result<Salvage, SalvageError> {
    let old_store = &remains.store;
    let wal = &remains.wal;

    // Copy the readable records, and take lost values from the WAL where it has them.
    std::fs::create_dir(dir).map_err(SalvageError::io(dir))?;
    let placeholder = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let options = MvccOptions::new(dir.join("index"), COMPACTION_RECORDS_MAX);
    let draft = old_store.draft(base, &dir.join("store"), options, &placeholder)?;
    let restored = fill::from_wal(&draft, wal, applied.index)?;
    let has_read_errors =
        draft.has_read_errors || wal.has_read_errors() || old_store.corruption().any(FileCorruption::is_read_error);
    let has_placeholders = draft.lost.len() > restored.count;
    let (store, mut writer) = draft.open()?;
    let unnamed = old_store.unnamed(base);

    // Repair the settings, since the replay has to load them.
    let may_have_lost_settings = match base {
        Base::Empty | Base::Earlier => false,
        Base::Recorded => old_store.has_lost_sys_records(),
        Base::Newest => true,
    };
    let mut lost_settings = may_have_lost_settings.then(LostSettings::default);
    settings::make_loadable(&mut writer, applied, lost_settings.as_mut())?;

    // Replay the later entries.
    let mut replay = Replay::new(writer, applied, dir)?;
    if let Some(lost) = &mut lost_settings {
        replay = replay.repeat_settings(wal, lost)?;
    }
    if unnamed == Unnamed::Keys || base == Base::Newest {
        replay.expect_other_outcomes();
    }
    let remaining_placeholder = has_placeholders.then_some(&placeholder[..]);
    let replay = replay.run(wal, remaining_placeholder, lost_settings.as_mut())?;

    // A store that is missing altogether is not reported as corrupt.
    let mut ranges = Vec::new();
    let mut other_corruption = Vec::new();
    if remains.store_dir.is_some() {
        ranges = old_store.unreadable_ranges();
        // The list of corruption begins with that of the ranges.
        other_corruption = old_store.corruption().skip(ranges.len()).cloned().collect();
    }

    let log = remains.fingerprint()?;
    let users = AuthState::from_records(store.sys_scan(auth::RECORD_PREFIX)?);
    let findings = Findings {
        revision: store.revision(),
        store: remains.store_dir.clone(),
        other_stores: remains.other_stores.clone(),
        base,
        other_corruption,
        ranges,
        unnamed,
        is_stale: old_store.is_stale(),
        restored,
        replay,
        log,
        wal_corruption: wal.corruption.clone(),
        wal_fault: remains.wal_fault.clone(),
        lost_settings,
        is_auth_enabled: users.is_some_and(|users| users.is_enabled()),
        has_read_errors,
    };
    Ok(Salvage { store, placeholder, findings })
}

impl Salvage {
    /// Returns the puts whose value is still a placeholder, except those that a compaction has removed.
    pub fn left_out(&self) -> Result<Vec<LeftOut>, StorageError> {
        let export = self.store.export()?;
        let mut left_out = Vec::new();
        let mut previous_key = Vec::new();
        export.visit_versions::<StorageError>(export.compacted, &mut |version| {
            // Each key's newest version comes first.
            let is_current = previous_key != version.key;
            version.key.clone_into(&mut previous_key);

            let is_lost = version.value.is_some_and(|record| record.value.starts_with(&self.placeholder));
            if is_lost {
                left_out.push(LeftOut { key: version.key.to_vec(), revision: version.id.main, is_current });
            }
            Ok(())
        })?;
        Ok(left_out)
    }
}

impl Findings {
    /// Returns true if versions may be missing that [`Salvage::left_out`] does not list.
    pub fn has_unnamed_losses(&self) -> bool {
        self.unnamed != Unnamed::Nothing
            || self.base == Base::Newest
            || self.wal_fault.is_some()
            || !self.replay.gaps.is_empty()
            || !self.replay.doubts.is_empty()
    }

    /// Returns true if the store has a version or a placeholder for each write, up to the first entry that is lost or
    /// in doubt.
    pub fn has_all_versions(&self) -> bool {
        self.unnamed == Unnamed::Nothing && self.lost_settings.is_none()
    }

    /// Returns true if authentication is off in the new store, but a lost record or entry may have turned it on.
    pub fn may_have_lost_auth(&self) -> bool {
        let has_lost_entries = !self.replay.gaps.is_empty() || self.wal_fault.is_some();
        !self.is_auth_enabled && (self.lost_settings.is_some() || has_lost_entries)
    }
}
