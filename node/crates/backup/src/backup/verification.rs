//! Verifies a backup by restoring it into a temporary directory.
//!
//! The restore runs in a child process, `kuorum backup verify`. So it uses none of this member's memory, does not count
//! in its metrics, and can't crash it. The child dies with this member.

use std::io::{self, Write as _};
use std::path::Path;

use kuorum_base::child;
use kuorum_base::clock::throttle;
use kuorum_base::files::removal;
use serde::Deserialize;

use super::increment::MemberHash;
use super::writer::BackupError;

/// The hidden flag that marks the child process. Its value is the backup to restore.
pub const CHILD_FLAG: &str = "--for-member";

/// The output of `kuorum backup verify`, as far as it is needed.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct VerifyOutput {
    /// The last backup that was restored.
    pub id: String,
    pub revision: i64,
    #[serde(rename = "compactRevision")]
    pub compacted: i64,
    pub hash: u32,
    /// The newest revision at which the restored store was equal to the member's. 0 for none.
    #[serde(rename = "provenRevision")]
    pub verified_revision: i64,
}

/// Whether a verification has failed for lack of disk space, which says nothing about the backup. The child reports
/// only text.
pub(super) fn lacked_space(failure: &BackupError) -> bool {
    let text = failure.to_string();
    ["kept free for writes", "No space left", "Disk quota exceeded", "MiB are free"]
        .iter()
        .any(|words| text.contains(words))
}

/// Restores backup `id` from `dir` into `work_dir`. `keys` has the file keys of encrypted backups, one per line.
pub(super) fn restore(dir: &Path, id: &str, work_dir: &Path, keys: &str) -> Result<VerifyOutput, BackupError> {
    let mut command = child::command();
    command.args(["backup", "verify", "--output=json", CHILD_FLAG, id]);
    command.arg("--work-dir").arg(work_dir).arg(dir);
    let mut child = command.spawn()?;
    // If the child exits before reading the keys, its stderr says why.
    child.stdin.take().expect("stdin is piped").write_all(keys.as_bytes()).ok();
    let output = child::wait_paced(child)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr = stderr.trim().strip_prefix("kuorum backup verify: ").unwrap_or(&stderr).trim();
        let stderr = if stderr.is_empty() { output.status.to_string() } else { stderr.to_owned() };
        return Err(BackupError::new(format!("the newest backup can't be restored: {stderr}")));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| BackupError::new(error.to_string()))
}

/// Lowers the child process's priority and makes it die with the member. It leaves the member's reserve on the disk of
/// `work_dir` alone. Call it on the thread that does the work.
pub fn prepare_child(work_dir: &Path) -> io::Result<()> {
    child::attach()?;
    child::inherit_disk_reserve(work_dir);
    throttle::lower_priority_by(throttle::NICENESS)?;
    // That keeps the work on one thread. The member stops the whole process for each rest.
    throttle::enable_yielding();
    Ok(())
}

/// Whether a restored backup is known to match the member's data. False if a compaction prevented the comparison.
pub(super) fn is_equal(restored: &VerifyOutput, expected: MemberHash) -> Result<bool, BackupError> {
    let is_comparable = (expected.revision.0, expected.compacted.0) == (restored.revision, restored.compacted);
    if is_comparable && expected.hash != restored.hash {
        return Err(BackupError::new(format!("backup {} differs from this member's data", restored.id)));
    }
    Ok(is_comparable || restored.verified_revision > 0)
}

/// The directory for the restore, below this member's backup state directory.
pub(super) const WORK_DIR: &str = "work";

pub(super) fn remove_work_dir(work_dir: &Path) -> io::Result<()> {
    super::ignore_not_found(removal::remove_dir_all(work_dir))
}
