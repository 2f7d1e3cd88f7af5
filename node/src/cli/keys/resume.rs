//! Records of unfinished restores, so that the same command continues with the same moment and the same plan.
//!
//! Without one, `--time '10m ago'` would mean a later moment, and `--overwrite` would replace what others wrote during the first
//! run. A record is a file in the user's cache directory, and holds no key. The printed command does without it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use kuorum_base::clock::unix_ms;
use kuorum_base::{files, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::command::CommandLine;
use crate::client::{output, user_cache_dir};

/// After this time, the same command is more likely about a new mistake.
const AGE_MS_MAX: u64 = 3_600_000;
/// The flags that do not change what a restore writes.
const NEUTRAL_FLAGS: [&str; 7] =
    ["--yes", "--output", "--limit", "--timeout", "--endpoints", "--work-dir", "--other-cluster"];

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
        let path = path(run.cluster_id, line).ok_or_else(|| io::Error::other("HOME is not set"))?;
        DirBuilder::new().recursive(true).mode(0o700).create(path.parent().expect("the file is in a directory"))?;
        let record = serde_json::to_vec(&Record { run, saved_ms: unix_ms() })?;
        files::replace(&path, &path.with_extension("tmp"), &record, false)
    };
    if let Err(error) = save() {
        output::say(&format!("note: this run can't be recorded ({error}), so only the printed command continues it"));
    }
}

/// Removes the records of a run, whichever command has made them, and those that have expired.
pub(super) fn finish(run: Run) {
    let entries = dir().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    for path in entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|it| it == "json")) {
        if read(&path).is_none_or(|found| found == run) {
            // A record that stays only makes a rerun more careful.
            fs::remove_file(path).ok();
        }
    }
}

fn read(path: &std::path::Path) -> Option<Run> {
    let record: Record = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    (unix_ms().abs_diff(record.saved_ms) <= AGE_MS_MAX).then_some(record.run)
}

fn dir() -> Option<PathBuf> {
    Some(user_cache_dir()?.join("restores"))
}

fn path(cluster_id: u64, line: &CommandLine) -> Option<PathBuf> {
    let name = Sha256::digest(format!("{cluster_id} {}", line.without(&NEUTRAL_FLAGS).canonical()));
    Some(dir()?.join(format!("{}.json", hex(&name[..16]))))
}
