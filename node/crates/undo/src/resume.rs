//! Records of unfinished restores, so that the same command continues with the same moment and the same plan.
//!
//! Without one, `--time '10m ago'` would mean a later moment, and `--overwrite` would replace what others wrote during
//! the first run. A record is a file in the user's cache directory, and holds no key. The printed command does without
//! it.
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

/// The identity of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) planned_at: i64,
}

#[derive(Serialize, Deserialize)]
struct Record {
    run: Run,
    saved_ms: u64,
}

/// The unfinished run of this command.
pub(super) fn find(cluster_id: u64, line: &CommandLine) -> Option<Run> {
    read(&path(cluster_id, line)?)
}

pub(super) fn save(run: Run, line: &CommandLine) {
    let save = || {
        let path = with_dir(path(run.cluster_id, line))?;
        let record = serde_json::to_vec(&Record { run, saved_ms: unix_ms() })?;
        files::replace(&path, &path.with_extension("tmp"), &record, false)
    };
    if let Err(error) = save() {
        output::say(&format!("note: this run can't be recorded ({error}), so only the printed command continues it"));
    }
}

/// Ends the unfinished run of this command, if `run` has a new plan.
pub(super) fn replace(run: Run, line: &CommandLine) {
    find(run.cluster_id, line).filter(|unfinished| *unfinished != run).into_iter().for_each(finish);
}

/// The hashes of the keys that earlier attempts of a run have seen deleted.
pub(super) fn deleted_keys(run: Run) -> Vec<u64> {
    deletions_path(run).map(|path| read_hashes(&path)).unwrap_or_default()
}

/// Empty if the file can't be read.
pub(super) fn read_hashes(path: &Path) -> Vec<u64> {
    let bytes = fs::read(path).unwrap_or_default();
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

/// A failure to write it is not reported: a rerun reads the deletes from the history, and warns if they are compacted.
pub(super) struct DeletionLog(File);

impl DeletionLog {
    pub(super) fn create(run: Run, hashes: impl Iterator<Item = u64>) -> Option<Self> {
        let path = with_dir(deletions_path(run)).ok()?;
        let bytes: Vec<u8> = hashes.flat_map(u64::to_le_bytes).collect();
        files::replace(&path, &path.with_extension("tmp"), &bytes, false).ok().map(Self)
    }

    /// Returns false if the file is of no further use.
    pub(super) fn append(&mut self, hashes: Vec<u64>) -> bool {
        self.0.write_all(&hashes.into_iter().flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).is_ok()
    }
}

/// Removes the records of a run, whichever command has made them, and all files that have expired.
pub(super) fn finish(run: Run) {
    for path in files() {
        let is_over = match path.extension().is_some_and(|extension| extension == "json") {
            true => read(&path).is_none_or(|found| found == run),
            false => has_expired(&path).unwrap_or(false),
        };
        if is_over {
            // A file that stays only makes a rerun more careful.
            fs::remove_file(path).ok();
        }
    }
}

/// The files of all restores of this user.
pub(super) fn files() -> impl Iterator<Item = PathBuf> {
    let entries = dir().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Stands for a key in these files.
pub(super) fn key_hash(key: &[u8]) -> u64 {
    u64::from_le_bytes(*Sha256::digest(key).first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Creates the directory of a file.
pub(super) fn with_dir(path: Option<PathBuf>) -> io::Result<PathBuf> {
    let path = path.ok_or_else(|| io::Error::other("HOME is not set"))?;
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().expect("the file is in a directory"))?;
    Ok(path)
}

fn deletions_path(Run { cluster_id, revision, planned_at }: Run) -> Option<PathBuf> {
    Some(dir()?.join(format!("{cluster_id:x}-{revision}-{planned_at}.deleted")))
}

fn read(path: &Path) -> Option<Run> {
    let record: Record = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    (unix_ms().abs_diff(record.saved_ms) <= AGE_MS_MAX).then_some(record.run)
}

pub(super) fn dir() -> Option<PathBuf> {
    Some(user_cache_dir()?.join("restores"))
}

fn path(cluster_id: u64, line: &CommandLine) -> Option<PathBuf> {
    let name = Sha256::digest(format!("{cluster_id} {}", line.without(&NEUTRAL_FLAGS).canonical()));
    Some(dir()?.join(format!("{}.json", hex(&name[..16]))))
}
