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

const ENTRY_BYTES: usize = 24;
/// A larger journal, of over five million keys, is not read into memory. The reverse then compares with the source.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    key: u64,
    /// 0 while the outcome is unknown.
    revision: i64,
    checksum: u32,
    /// `Unchanged` for a key that was not written after all, or is taken back.
    action: KeyAction,
}

impl Entry {
    pub(super) fn new(key: &[u8], action: KeyAction, value: &[u8], revision: i64) -> Self {
        Self { key: key_hash(key), revision, checksum: crc32c::crc32c(value), action }
    }

    pub(super) fn unwritten(key: &[u8]) -> Self {
        Self::new(key, KeyAction::Unchanged, &[], 0)
    }

    fn encode(self, to: &mut Vec<u8>) {
        to.put_u64_le(self.key);
        to.put_i64_le(self.revision);
        to.put_u32_le(self.checksum);
        to.put_i32_le(self.action.into());
    }

    /// Returns `None` for the zeros that a power cut may leave.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let key = bytes.get_u64_le();
        let revision = bytes.get_i64_le();
        let checksum = bytes.get_u32_le();
        let action = KeyAction::try_from(bytes.get_i32_le()).ok()?;
        (key != 0).then_some(Self { key, revision, checksum, action })
    }
}

/// Decides how to take back a key, of which the journal has `entry`. `before` is the key at `planned_at`, the revision
/// of the plan. It is needed only if the restore has overwritten or deleted keys.
pub(super) fn decide_reverse(
    entry: Option<Entry>,
    before: Option<&KeyValue>,
    live: Option<&KeyValue>,
    planned_at: i64,
) -> KeyAction {
    let Some(entry) = entry.filter(|entry| entry.action.is_write()) else {
        let is_written = live.is_some_and(|live| live.mod_revision > planned_at);
        return if is_written { KeyAction::Foreign } else { KeyAction::Unchanged };
    };
    let version = before.map_or(0, |before| before.version) + 1;
    let is_as_written = |live: &KeyValue| {
        let is_same_key = before.is_none_or(|before| before.create_revision == live.create_revision);
        let is_same_write = is_same_key && live.version == version && [0, live.mod_revision].contains(&entry.revision);
        is_same_write && live.lease == 0 && crc32c::crc32c(&live.value) == entry.checksum
    };
    match (entry.action, live) {
        _ if before.map(|before| &before.value) == live.map(|live| &live.value) => KeyAction::Unchanged,
        (KeyAction::Create, Some(live)) if is_as_written(live) => KeyAction::Delete,
        (KeyAction::Overwrite, Some(live)) if before.is_some() && is_as_written(live) => KeyAction::Overwrite,
        (KeyAction::Delete, None) => KeyAction::Create,
        (_, _) => KeyAction::Conflict,
    }
}

pub(super) struct Journal {
    pub(super) path: PathBuf,
    /// The last entry of each key, sorted.
    entries: Vec<Entry>,
}

impl Journal {
    /// Returns `None` if this user has none of the run. `subject` names the keys and the mode.
    pub(super) fn read(run: Run, subject: &str) -> Option<Self> {
        let path = path(run, subject)?;
        let bytes = (fs::metadata(&path).ok()?.len() <= FILE_BYTES_MAX).then(|| fs::read(&path))?.ok()?;
        let mut entries: Vec<Entry> = bytes.chunks_exact(ENTRY_BYTES).rev().filter_map(Entry::decode).collect();
        entries.sort_by_key(|entry| entry.key);
        entries.dedup_by_key(|entry| entry.key);
        Some(Self { path, entries })
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.entries.binary_search_by_key(&key_hash(key), |entry| entry.key).ok().map(|index| self.entries[index])
    }

    /// Whether the restore may have overwritten or deleted a key.
    pub(super) fn has_replaced(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.action, KeyAction::Overwrite | KeyAction::Delete))
    }
}

pub(super) struct JournalWriter {
    path: PathBuf,
    /// `None` after a failure.
    file: Option<File>,
    /// A reverse only notes the keys that it has taken back, so that a second one leaves them alone.
    is_reverse: bool,
}

impl JournalWriter {
    /// Continues the journal of a run. Returns `None` if there is no place for it.
    pub(super) fn open(run: Run, subject: &str, is_reverse: bool) -> Option<Self> {
        let open = || {
            let path = resume::with_dir(path(run, subject))?;
            let file = File::options().create(true).append(true).open(&path)?;
            // A killed run may have left a part of an entry.
            file.set_len(file.metadata()?.len() / ENTRY_BYTES as u64 * ENTRY_BYTES as u64)?;
            io::Result::Ok(Self { path, file: Some(file), is_reverse })
        };
        open().inspect_err(|error| output::say(&format!("note: this run has no journal for its reverse: {error}"))).ok()
    }

    /// Notes writes that are about to be sent, or keys that were not written after all.
    pub(super) fn attempt(&mut self, entries: impl Iterator<Item = Entry>) {
        if !self.is_reverse {
            self.append(entries);
        }
    }

    pub(super) fn confirm(&mut self, entries: impl Iterator<Item = Entry>) {
        let is_reverse = self.is_reverse;
        self.append(
            entries.map(|entry| if is_reverse { Entry { action: KeyAction::Unchanged, ..entry } } else { entry }),
        );
    }

    fn append(&mut self, entries: impl Iterator<Item = Entry>) {
        let mut bytes = Vec::new();
        entries.for_each(|entry| entry.encode(&mut bytes));
        if let Some(Err(error)) = self.file.as_mut().map(|file| file.write_all(&bytes)) {
            self.give_up(&error);
        }
    }

    /// With an incomplete journal, the reverse would leave keys.
    fn give_up(&mut self, error: &io::Error) {
        self.file = None;
        let rest = if fs::remove_file(&self.path).is_ok() { "" } else { "; delete that file" };
        output::warn(&[format!("{}: {error}, so the reverse will need the source{rest}", self.path.display())]);
    }
}

fn path(Run { cluster_id, revision, planned_at }: Run, subject: &str) -> Option<PathBuf> {
    let subject = key_hash(subject.as_bytes());
    Some(resume::dir()?.join(format!("{cluster_id:x}-{revision}-{planned_at}-{subject:016x}.journal")))
}
