//! The journal of a restore: which keys it has written. `--reverse` takes back those and no others, and needs no
//! source.
//!
//! ```text
//! entry   the key's hash u64, the revision i64, the value's CRC-32C u32, the kind u32
//! ```
//!
//! An entry is appended before its batch is sent, since the outcome may never be known, and again with the batch's
//! revision. The last entry of a key counts. The file is beside the records of [`super::resume`], and expires like
//! them.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use bytes::{Buf as _, BufMut as _};
use kuorum_client::output;
use kuorum_proto::mvccpb::KeyValue;

use super::plan::KeyAction;
use super::resume::{self, Run, key_hash};

const EXTENSION: &str = "journal";
const ENTRY_BYTES: usize = 24;
/// A larger journal, of over five million keys, is not read into memory. The reverse then compares with the source.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The record of what a restore has done to one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    key_hash: u64,
    /// The revision of the write. 0 while the outcome is unknown.
    revision: i64,
    /// The CRC-32C of the written value.
    checksum: u32,
    /// `Unchanged` for a key that was not written after all, or is taken back.
    action: KeyAction,
}

impl Entry {
    pub(super) fn new(key: &[u8], action: KeyAction, value: &[u8], revision: i64) -> Self {
        Self { key_hash: key_hash(key), revision, checksum: crc32c::crc32c(value), action }
    }

    /// Returns the entry that cancels the earlier entries of a key, because the key was not written after all.
    pub(super) fn unwritten(key: &[u8]) -> Self {
        Self::new(key, KeyAction::Unchanged, &[], 0)
    }

    fn encode(self, to: &mut Vec<u8>) {
        to.put_u64_le(self.key_hash);
        to.put_i64_le(self.revision);
        to.put_u32_le(self.checksum);
        to.put_i32_le(self.action.into());
    }

    /// Decodes one entry. Returns `None` for an unknown action, and for the zeros that a power cut may leave.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let key_hash = bytes.get_u64_le();
        let revision = bytes.get_i64_le();
        let checksum = bytes.get_u32_le();
        let action = KeyAction::try_from(bytes.get_i32_le()).ok()?;
        if key_hash == 0 {
            return None;
        }
        Some(Self { key_hash, revision, checksum, action })
    }

    /// Returns true if `live` is exactly the version that this entry's put has made. `before` is the version that the
    /// put replaced, if any.
    fn has_written(self, live: &KeyValue, before: Option<&KeyValue>) -> bool {
        let was_not_recreated = before.is_none_or(|before| before.create_revision == live.create_revision);
        let version_before = before.map_or(0, |before| before.version);
        let is_next_version = live.version == version_before + 1;
        let revision_matches = self.revision == 0 || self.revision == live.mod_revision;

        was_not_recreated
            && is_next_version
            && revision_matches
            && live.lease == 0
            && crc32c::crc32c(&live.value) == self.checksum
    }
}

/// Decides how `--reverse` takes back the restore of one key, of which the journal has `entry`. A key that somebody has
/// changed since the restore is a conflict.
///
/// `before` is the key at `planned_at`, the revision of the restore's plan. It is needed only if the restore has
/// overwritten or deleted keys.
pub(super) fn decide_reverse(
    entry: Option<Entry>,
    before: Option<&KeyValue>,
    live: Option<&KeyValue>,
    planned_at: i64,
) -> KeyAction {
    let Some(entry) = entry.filter(|entry| entry.action.is_write()) else {
        // The restore did not write this key.
        let is_written_since_plan = live.is_some_and(|live| live.mod_revision > planned_at);
        return if is_written_since_plan { KeyAction::Foreign } else { KeyAction::Unchanged };
    };

    let value_before = before.map(|before| &before.value);
    let live_value = live.map(|live| &live.value);
    if live_value == value_before {
        return KeyAction::Unchanged;
    }

    match (entry.action, live) {
        (KeyAction::Create, Some(live)) if entry.has_written(live, before) => KeyAction::Delete,
        (KeyAction::Overwrite, Some(live)) if before.is_some() && entry.has_written(live, before) => {
            KeyAction::Overwrite
        }
        (KeyAction::Delete, None) => KeyAction::Create,
        (_, _) => KeyAction::Conflict,
    }
}

/// The journal of an earlier restore, read into memory.
pub(super) struct Journal {
    pub(super) path: PathBuf,
    /// The last entry of each key, sorted by the key's hash.
    entries: Vec<Entry>,
}

impl Journal {
    /// Reads this user's journal of a run. `identity` names the keys and the mode of the restore. Returns `None` if the
    /// file is missing, unreadable or too large.
    pub(super) fn read(run: Run, identity: &str) -> Option<Self> {
        let path = path(run, identity)?;
        if fs::metadata(&path).ok()?.len() > FILE_BYTES_MAX {
            return None;
        }
        let bytes = fs::read(&path).ok()?;

        // The newest entries come first, and the sort is stable. So `dedup` keeps the last entry of each key.
        let mut entries: Vec<Entry> =
            bytes.as_chunks::<ENTRY_BYTES>().0.iter().rev().filter_map(|entry| Entry::decode(entry)).collect();
        entries.sort_by_key(|entry| entry.key_hash);
        entries.dedup_by_key(|entry| entry.key_hash);
        Some(Self { path, entries })
    }

    /// Returns the last entry of a key, or `None` if the restore never tried to write it.
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        let index = self.entries.binary_search_by_key(&key_hash(key), |entry| entry.key_hash).ok()?;
        Some(self.entries[index])
    }

    /// Returns true if the restore may have overwritten or deleted a key.
    pub(super) fn has_replaced(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.action, KeyAction::Overwrite | KeyAction::Delete))
    }
}

/// Appends entries to the journal of a run. A failure does not stop the restore.
pub(super) struct JournalWriter {
    path: PathBuf,
    /// `None` after a failure.
    file: Option<File>,
    /// A reverse only notes the keys that it has taken back, so that a second one leaves them alone.
    is_reverse: bool,
}

impl JournalWriter {
    /// Creates or continues the journal of a run. If the file can't be opened, it prints a note and returns `None`.
    pub(super) fn open(run: Run, identity: &str, is_reverse: bool) -> Option<Self> {
        match Self::try_open(run, identity, is_reverse) {
            Ok(writer) => Some(writer),
            Err(error) => {
                output::say(&format!(
                    "note: this restore has no journal, because the cache directory can't be written ({error}). A \
                     later --reverse must guess the restored keys by their values"
                ));
                None
            }
        }
    }

    /// Opens the journal file for appending, and truncates it to whole entries.
    fn try_open(run: Run, identity: &str, is_reverse: bool) -> io::Result<Self> {
        let path = resume::create_parent_dir(path(run, identity))?;
        let file = File::options().create(true).append(true).open(&path)?;

        // A killed run may have left a part of an entry.
        let whole_entries = file.metadata()?.len() / ENTRY_BYTES as u64;
        file.set_len(whole_entries * ENTRY_BYTES as u64)?;

        Ok(Self { path, file: Some(file), is_reverse })
    }

    /// Notes writes that are about to be sent, or keys that were not written after all. A reverse notes neither.
    pub(super) fn attempt(&mut self, entries: impl Iterator<Item = Entry>) {
        if !self.is_reverse {
            self.append(entries);
        }
    }

    /// Notes writes that the cluster has applied. A reverse notes their keys as taken back.
    pub(super) fn confirm(&mut self, entries: impl Iterator<Item = Entry>) {
        if self.is_reverse {
            self.append(entries.map(|entry| Entry { action: KeyAction::Unchanged, ..entry }));
        } else {
            self.append(entries);
        }
    }

    /// Appends entries to the file. After the first failure, the journal is deleted and nothing more is written.
    fn append(&mut self, entries: impl Iterator<Item = Entry>) {
        let Some(file) = &mut self.file else { return };

        let mut bytes = Vec::new();
        for entry in entries {
            entry.encode(&mut bytes);
        }
        if let Err(error) = file.write_all(&bytes) {
            self.delete_after_failure(&error);
        }
    }

    /// Deletes the journal after a failed write, and warns. With an incomplete journal, the reverse would miss keys.
    fn delete_after_failure(&mut self, error: &io::Error) {
        self.file = None;

        let path = self.path.display();
        assert!(self.path.extension().is_some_and(|extension| extension == EXTENSION), "{path} is not a journal");
        let is_deleted = fs::remove_file(&self.path).is_ok();

        let advice = if is_deleted { "" } else { ". Delete that file, because it is incomplete" };
        output::warn(&[format!(
            "the journal {path} can't be written ({error}), so a later --reverse will need the source of this \
             restore{advice}"
        )]);
    }
}

/// Returns the path of a run's journal, or `None` if the user has no cache directory.
fn path(run: Run, identity: &str) -> Option<PathBuf> {
    let Run { cluster_id, revision, planned_at } = run;
    let identity_hash = key_hash(identity.as_bytes());
    let name = format!("{cluster_id:x}-{revision}-{planned_at}-{identity_hash:016x}.{EXTENSION}");
    Some(resume::dir()?.join(name))
}
