//! Records of unfinished restores, so that the same command continues with the same revision and the same plan.
//!
//! Without a record, `--time '10m ago'` would mean a later point in time, and `--overwrite` would replace what others
//! wrote during the first attempt. A record is a file in the user's cache directory, and holds no key. The command that
//! a restore prints needs no record, since it has `--revision` and `--planned-at`.
//!
//! A second file has the hashes of the keys that the run has seen deleted, 8 bytes each. It stays until it expires,
//! since the printed command may be run again.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use kuorum_base::clock::unix_ms;
use kuorum_base::{files, hex};
use kuorum_client::scratch_dir::has_expired;
use kuorum_client::{output, user_cache_dir};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::command::CommandLine;

/// After this time, the same command is more likely about a new mistake.
const AGE_MS_MAX: u64 = 3_600_000;
/// The flags that do not change what a restore writes.
const NEUTRAL_FLAGS: [&str; 8] =
    ["--yes", "--output", "--limit", "--timeout", "--endpoints", "--work-dir", "--other-cluster", "--over-quota"];

/// The identity of a restore, which all of its attempts share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) cluster_id: u64,
    /// The revision whose keys are restored.
    pub(super) revision: i64,
    /// The revision at which the plan was made. Later writes are conflicts.
    pub(super) planned_at: i64,
}

#[derive(Serialize, Deserialize)]
struct Record {
    run: Run,
    saved_ms: u64,
}

/// Returns the unfinished run of this command line, or `None` if it has no record from the last hour.
pub(super) fn find(cluster_id: u64, line: &CommandLine) -> Option<Run> {
    read_record(&record_path(cluster_id, line)?)
}

/// Records `run` as the unfinished run of this command line. A failure only causes a note.
pub(super) fn save(run: Run, line: &CommandLine) {
    if let Err(error) = write_record(run, line) {
        output::say(&format!(
            "note: this restore can't be recorded in the cache directory ({error}). If it is interrupted, continue \
             with the printed command, not with the one that you typed"
        ));
    }
}

/// Writes the record of `run` for this command line, atomically.
fn write_record(run: Run, line: &CommandLine) -> io::Result<()> {
    let path = create_parent_dir(record_path(run.cluster_id, line))?;
    let record = serde_json::to_vec(&Record { run, saved_ms: unix_ms() })?;
    files::replace(&path, &path.with_extension("tmp"), &record, false)?;
    Ok(())
}

/// Removes the record of this command line's unfinished run, if `run` is another run and so supersedes it.
pub(super) fn finish_superseded(run: Run, line: &CommandLine) {
    if let Some(unfinished) = find(run.cluster_id, line)
        && unfinished != run
    {
        finish(unfinished);
    }
}

/// Returns the hashes of the keys that earlier attempts of a run have seen deleted.
pub(super) fn deleted_keys(run: Run) -> Vec<u64> {
    match deletions_path(run) {
        Some(path) => read_hashes(&path),
        None => Vec::new(),
    }
}

/// Reads a file of hashes, 8 bytes each. Returns no hashes if the file can't be read.
pub(super) fn read_hashes(path: &Path) -> Vec<u64> {
    let bytes = fs::read(path).unwrap_or_default();
    let (hashes, _truncated_rest) = bytes.as_chunks();
    hashes.iter().copied().map(u64::from_le_bytes).collect()
}

/// Encodes hashes in the format that [`read_hashes`] reads.
pub(super) fn encode_hashes(hashes: impl Iterator<Item = u64>) -> Vec<u8> {
    hashes.flat_map(u64::to_le_bytes).collect()
}

/// The file with the hashes of the keys that a run has seen deleted.
///
/// A failure to write it is not reported: a rerun reads the deletes from the history, and warns if they are compacted.
pub(super) struct DeletionLog(File);

impl DeletionLog {
    /// Creates or replaces the file of a run, with these hashes. Returns `None` if it can't be written.
    pub(super) fn create(run: Run, hashes: impl Iterator<Item = u64>) -> Option<Self> {
        let path = create_parent_dir(deletions_path(run)).ok()?;
        let file = files::replace(&path, &path.with_extension("tmp"), &encode_hashes(hashes), false).ok()?;
        Some(Self(file))
    }

    /// Appends hashes. After an error, the file may end within a hash, so nothing more may be appended.
    pub(super) fn append(&mut self, hashes: &[u64]) -> io::Result<()> {
        self.0.write_all(&encode_hashes(hashes.iter().copied()))
    }
}

/// Removes the records of a run, whichever command line has made them. Also removes the records that are expired or
/// unreadable, and all other files of restores that have expired.
pub(super) fn finish(run: Run) {
    let Some(dir) = dir() else { return };

    for path in files() {
        let is_record = path.extension().is_some_and(|extension| extension == "json");
        let is_obsolete = if is_record {
            read_record(&path).is_none_or(|recorded| recorded == run)
        } else {
            has_expired(&path).unwrap_or(false)
        };

        if is_obsolete {
            assert!(path.starts_with(&dir), "{} is not in {}", path.display(), dir.display());
            // A file that stays only makes a rerun more careful.
            fs::remove_file(path).ok();
        }
    }
}

/// Lists the files of all restores of this user. What can't be listed is left out.
pub(super) fn files() -> Vec<PathBuf> {
    let Some(dir) = dir() else { return Vec::new() };
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Returns the hash that stands for a key in the files of restores, so that they reveal no key.
pub(super) fn key_hash(key: &[u8]) -> u64 {
    u64::from_le_bytes(*Sha256::digest(key).first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Creates the directory of the file `path`, for this user only, and returns `path`. Fails if `path` is `None`, which
/// means that the user has no cache directory.
pub(super) fn create_parent_dir(path: Option<PathBuf>) -> io::Result<PathBuf> {
    let path = path.ok_or_else(|| io::Error::other("HOME is not set"))?;
    let parent = path.parent().expect("the file is in a directory");
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    Ok(path)
}

/// Returns the path of a run's [`DeletionLog`], or `None` if the user has no cache directory.
fn deletions_path(run: Run) -> Option<PathBuf> {
    let Run { cluster_id, revision, planned_at } = run;
    Some(dir()?.join(format!("{cluster_id:x}-{revision}-{planned_at}.deleted")))
}

/// Returns the run in a record file, or `None` if the record is missing, invalid or expired.
fn read_record(path: &Path) -> Option<Run> {
    let bytes = fs::read(path).ok()?;
    let record: Record = serde_json::from_slice(&bytes).ok()?;

    let age_ms = unix_ms().abs_diff(record.saved_ms);
    if age_ms > AGE_MS_MAX {
        return None;
    }
    Some(record.run)
}

/// Returns the directory for the files of restores, or `None` if the user has no cache directory.
pub(super) fn dir() -> Option<PathBuf> {
    Some(user_cache_dir()?.join("restores"))
}

/// Returns the path of the record for a command line, or `None` if the user has no cache directory. Command lines that
/// differ only in [`NEUTRAL_FLAGS`] or in the order of their flags have the same path.
fn record_path(cluster_id: u64, line: &CommandLine) -> Option<PathBuf> {
    let command = line.without(&NEUTRAL_FLAGS).canonical();
    let digest = Sha256::digest(format!("{cluster_id} {command}"));
    Some(dir()?.join(format!("{}.json", hex(&digest[..16]))))
}
