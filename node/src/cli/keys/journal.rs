//! The journal of a restore: which keys it has written. `--reverse` takes back those and no others, and needs no source.
//!
//! ```text
//! entry   the key's hash u64, the value's CRC-32C u32, the kind u32
//! ```
//!
//! An entry is appended before its batch is sent, since the outcome may never be known. The last entry of a key counts.
//! The file is beside the records of [`super::resume`], and expires like them.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use kuorum_proto::mvccpb::KeyValue;

use super::plan::Verdict;
use super::resume::{self, Run, key_hash};
use crate::client::output;

const ENTRY_BYTES: usize = 16;
/// A journal of more than 16 million keys is not read into memory. The reverse then compares with the source.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    key: u64,
    checksum: u32,
    /// `Conflict` for a key that was not written after all.
    verdict: Verdict,
}

impl Entry {
    pub(super) fn new(key: &[u8], verdict: Verdict, value: &[u8]) -> Self {
        Self { key: key_hash(key), checksum: crc32c::crc32c(value), verdict }
    }

    fn to_bytes(self) -> [u8; ENTRY_BYTES] {
        let kind = u128::from(i32::from(self.verdict).cast_unsigned());
        (kind << 96 | u128::from(self.checksum) << 64 | u128::from(self.key)).to_le_bytes()
    }

    /// Returns `None` for the zeros that a power cut may leave.
    fn from_bytes(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let (key, rest) = bytes.split_first_chunk()?;
        let (checksum, kind) = rest.split_first_chunk()?;
        let verdict = Verdict::try_from(i32::from_le_bytes(*kind.first_chunk()?)).ok()?;
        let entry = Self { key: u64::from_le_bytes(*key), checksum: u32::from_le_bytes(*checksum), verdict };
        (entry.key != 0).then_some(entry)
    }
}

/// Decides how to take back a key, of which the journal has `entry`. `before` is the key at `planned_at`, the revision of the
/// plan. It is needed only if the restore has overwritten or deleted keys.
pub(super) fn decide_reverse(
    entry: Option<Entry>,
    before: Option<&KeyValue>,
    live: Option<&KeyValue>,
    planned_at: i64,
) -> Verdict {
    let Some(entry) = entry.filter(|entry| entry.verdict.is_write()) else {
        let is_written = live.is_some_and(|live| live.mod_revision > planned_at);
        return if is_written { Verdict::Foreign } else { Verdict::Unchanged };
    };
    let version = before.map_or(0, |before| before.version) + 1;
    let is_as_written = |live: &KeyValue| {
        let is_same_key = before.is_none_or(|before| before.create_revision == live.create_revision);
        is_same_key && live.version == version && live.lease == 0 && crc32c::crc32c(&live.value) == entry.checksum
    };
    match (entry.verdict, live) {
        _ if before.map(|before| &before.value) == live.map(|live| &live.value) => Verdict::Unchanged,
        (Verdict::Create, Some(live)) if is_as_written(live) => Verdict::Delete,
        (Verdict::Overwrite, Some(live)) if before.is_some() && is_as_written(live) => Verdict::Overwrite,
        (Verdict::Delete, None) => Verdict::Create,
        (_, _) => Verdict::Conflict,
    }
}

/// The entries, sorted by key. Those of one key are in the order in which they were written.
pub(super) struct Journal(Vec<Entry>);

impl Journal {
    /// Returns `None` if this user has none of the run. `subject` names the keys.
    pub(super) fn read(run: Run, subject: &str) -> Option<Self> {
        let path = path(run, subject)?;
        let bytes = (fs::metadata(&path).ok()?.len() <= FILE_BYTES_MAX).then(|| fs::read(path))?.ok()?;
        let mut entries: Vec<Entry> = bytes.as_chunks().0.iter().filter_map(Entry::from_bytes).collect();
        entries.sort_by_key(|entry| entry.key);
        Some(Self(entries))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        let hash = key_hash(key);
        self.0[..self.0.partition_point(|entry| entry.key <= hash)].last().copied().filter(|entry| entry.key == hash)
    }

    /// Whether the restore may have overwritten or deleted a key.
    pub(super) fn has_replaced(&self) -> bool {
        self.0.iter().any(|entry| matches!(entry.verdict, Verdict::Overwrite | Verdict::Delete))
    }
}

pub(super) struct JournalWriter {
    path: PathBuf,
    /// `None` after a failure.
    file: Option<File>,
}

impl JournalWriter {
    /// Continues the journal of a run. Returns `None` if there is no place for it.
    pub(super) fn open(run: Run, subject: &str) -> Option<Self> {
        let path = resume::with_dir(path(run, subject)).ok()?;
        let file = File::options().create(true).append(true).open(&path).ok()?;
        // A killed run may have left a part of an entry.
        file.set_len(file.metadata().ok()?.len() / ENTRY_BYTES as u64 * ENTRY_BYTES as u64).ok()?;
        Some(Self { path, file: Some(file) })
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        let bytes: Vec<u8> = entries.iter().flat_map(|entry| entry.to_bytes()).collect();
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
