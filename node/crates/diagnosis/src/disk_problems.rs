//! The problems of a member's disk: it hangs, is slow or is full, or the member does not sync it.

use kuorum_base::size::mebibytes;
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{MemberReport, MemberStatus, Problem};

use crate::codes::{ProblemCode, problem};
use crate::remedies::{MIB, check_disk_advice};

/// A disk hangs if an fsync of the WAL takes this long.
pub(crate) const WAL_WAIT_MS_MAX: u64 = 2_000;
/// A disk also hangs if a flush of the store takes this long. A flush writes up to a hundred megabytes.
const FLUSH_WAIT_MS_MAX: u64 = 30_000;
/// One slow fsync decides the p99 of an idle member, so a p99 this high is only a note.
const FSYNC_NOTE_US: u32 = 100_000;
/// From this p99 on, elections are at risk.
const FSYNC_WARNING_US: u32 = 500_000;

/// Returns the problems of one member's disk, without the member's name.
pub(crate) fn find(member: &MemberStatus, report: &MemberReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    // A disk that hangs is not also reported as slow.
    problems.extend(find_hanging_disk(report).or_else(|| find_slow_disk(member, report)));

    if report.skips_fsync() {
        let text = "runs with --unsafe-no-fsync: a crash of its machine loses acknowledged writes";
        let advice = "unless the data is disposable, remove that flag or ETCD_UNSAFE_NO_FSYNC, and restart the member";
        let fix = "remove --unsafe-no-fsync or ETCD_UNSAFE_NO_FSYNC, and restart the member";
        let found = problem(Warning, ProblemCode::NoFsync, text, advice);
        problems.push(found.summary("fsync is off, so a crash loses acknowledged writes", &[], fix));
    }

    if report.is_disk_full {
        let free = mebibytes(report.disk_free_bytes);
        let advice = match report.disk_lacking_bytes.div_ceil(MIB) {
            0 => "free space on that disk, or enlarge it".to_owned(),
            // The reserve of a small disk grows with its size.
            mib => format!("free at least {mib} MiB on that disk, or enlarge it by {} MiB", 2 * mib),
        };
        let found =
            problem(Critical, ProblemCode::DiskFull, format!("refuses writes: its disk has {free} left"), &advice);
        let fact = format!("the disk of the data directory has {free} left");
        let fix = format!("{advice}; writes then resume by themselves");
        problems.push(found.summary("the disk is nearly full, and writes are refused", &[&fact], fix));
    }
    problems
}

/// Returns a warning if an fsync of the WAL or a flush of the store has been running for too long.
fn find_hanging_disk(report: &MemberReport) -> Option<Problem> {
    let (operation, wait_ms) = if report.wal_wait_ms >= WAL_WAIT_MS_MAX {
        ("an fsync of the WAL", report.wal_wait_ms)
    } else if report.flush_wait_ms >= FLUSH_WAIT_MS_MAX {
        ("a flush of the store", report.flush_wait_ms)
    } else {
        return None;
    };

    let fact = format!("{operation} has been running for {} s", wait_ms / 1_000);
    let advice = "check that volume and the kernel's log; a restart does not help, since it waits for the disk too";
    let found = problem(Warning, ProblemCode::DiskHung, format!("has a disk that hangs: {fact}"), advice);
    Some(found.summary("the disk hangs", &[&fact], "check the volume and the kernel's log; a restart does not help"))
}

/// Returns a note or a warning if the fsyncs of the last minute were slow.
fn find_slow_disk(member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    if report.fsync_p99_us < FSYNC_NOTE_US {
        return None;
    }

    let severity = if report.fsync_p99_us >= FSYNC_WARNING_US { Warning } else { Note };
    let fact = format!("the p99 of fsyncs was {} ms in the last minute", report.fsync_p99_us / 1_000);
    let check = check_disk_advice(member);
    let advice = format!("{check}, and give the WAL a disk of its own");
    let found = problem(severity, ProblemCode::SlowDisk, format!("has a slow disk: {fact}"), advice);
    Some(found.summary("the disk is slow", &[&fact], check))
}
