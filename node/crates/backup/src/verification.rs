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

/// The output of that command if it fails.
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
    outcome_of(&child::wait_paced(child).map_err(Fault::could_not_check)?)
}

/// A child that ends without a verdict has proved nothing. The OOM killer may have ended it.
fn outcome_of(output: &Output) -> Result<VerifyOutput, Fault> {
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).map_err(Fault::could_not_check);
    }
    if let Ok(FailureOutput { verdict, reason }) = serde_json::from_slice(&output.stdout) {
        return Err(Fault { kind: verdict, text: reason });
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let text = format!("the process of the test restore has ended with {} {}", output.status, stderr.trim());
    Err(Fault::could_not_check(text.trim_end()))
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
pub(crate) fn is_equal(restored: &VerifyOutput, expected: Option<MemberHash>) -> Result<bool, Fault> {
    let position = (restored.revision, restored.compacted);
    let comparable = expected.filter(|expected| (expected.revision.0, expected.compacted.0) == position);
    if comparable.is_some_and(|expected| expected.hash != restored.hash) {
        return Err(Fault::corrupt(format!("backup {} differs from this member's data", restored.id)));
    }
    Ok(comparable.is_some() || restored.verified_revision > 0)
}

/// The directory for the restore, below this member's backup state directory.
pub(crate) const WORK_DIR: &str = "work";

pub(crate) fn remove_work_dir(work_dir: &Path) -> io::Result<()> {
    crate::ignore_not_found(removal::remove_dir_all(work_dir))
}
