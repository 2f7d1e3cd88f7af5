//! Verifies a backup by restoring it into a temporary directory.
//!
//! The restore runs in a child process, `kuorum backup verify`. So it uses none of this member's memory, does not count
//! in its metrics, and can't crash it. The child dies with this member.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::Output;

use kuorum_base::child;
use kuorum_base::clock::throttle;
use kuorum_base::files::removal;
use kuorum_snapshot::fault::{Fault, FaultKind};
use serde::Deserialize;

use crate::increment::MemberHash;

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

/// The output of `kuorum backup verify` if the verification fails.
#[derive(Deserialize)]
struct FailureOutput {
    verdict: FaultKind,
    reason: String,
}

/// Restores backup `id` from `dir` into `work_dir`. `keys` has the file keys of encrypted backups, one per line.
pub(crate) fn restore(dir: &Path, id: &str, work_dir: &Path, keys: &str) -> Result<VerifyOutput, Fault> {
    let mut command = child::command();
    command.args(["backup", "verify", "--output=json", CHILD_FLAG, id]);
    command.arg("--work-dir").arg(work_dir).arg(dir);
    let mut child = command.spawn().map_err(Fault::could_not_check)?;

    // If the child exits before reading the keys, its stderr says why.
    child.stdin.take().expect("stdin is piped").write_all(keys.as_bytes()).ok();

    let output = child::wait_paced(child).map_err(Fault::could_not_check)?;
    parse_outcome(&output)
}

/// Reads the outcome of a test restore from the output of its child process.
fn parse_outcome(output: &Output) -> Result<VerifyOutput, Fault> {
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).map_err(Fault::could_not_check);
    }
    if let Ok(FailureOutput { verdict, reason }) = serde_json::from_slice(&output.stdout) {
        return Err(Fault { kind: verdict, text: reason });
    }

    // A child that ends without a verdict proves nothing about the backup. The OOM killer may have ended it.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let text = format!("the process that test-restores the backup ended with {} {}", output.status, stderr.trim());
    Err(Fault::could_not_check(text.trim_end()))
}

/// Prepares the child process: it dies with the member, runs at a lower priority, and leaves the member's reserve of
/// disk space at `work_dir` free. Call it on the thread that does the work.
pub fn prepare_child(work_dir: &Path) -> io::Result<()> {
    child::attach()?;
    child::inherit_disk_reserve(work_dir);
    throttle::lower_priority_by(throttle::NICENESS)?;
    // Yielding keeps the work on one thread. The member paces the work by pausing the whole process.
    throttle::enable_yielding();
    Ok(())
}

/// Returns true if a restored backup is proven to match the member's data, and false if a compaction prevented the
/// comparison.
///
/// # Errors
/// A corruption fault if the hashes differ.
pub(crate) fn is_equal(restored: &VerifyOutput, expected: Option<MemberHash>) -> Result<bool, Fault> {
    if let Some(expected) = expected
        && expected.revision.0 == restored.revision
        && expected.compacted.0 == restored.compacted
    {
        if expected.hash != restored.hash {
            return Err(Fault::corrupt(format!(
                "backup {} differs from this member's data: a test restore has another hash at revision {}, so either \
                 the backup or the member's data may be damaged",
                restored.id, restored.revision
            )));
        }
        return Ok(true);
    }

    // The restore itself compares the hashes that the increments carry.
    Ok(restored.verified_revision > 0)
}

/// The directory for the restore, below this member's backup state directory.
pub(crate) const WORK_DIR: &str = "work";

/// Deletes the directory of a test restore, with all that is in it. A missing directory is not an error.
pub(crate) fn remove_work_dir(work_dir: &Path) -> io::Result<()> {
    assert!(work_dir.ends_with(WORK_DIR), "{} is not the directory of a test restore", work_dir.display());
    crate::ignore_not_found(removal::remove_dir_all(work_dir))
}
