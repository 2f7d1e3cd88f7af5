//! The backups, snapshots and transfers that are under way, as `kuorum status` shows them.

use std::time::Duration;

use kuorum_base::progress::left_text;
use kuorum_client::units::{size_text, time_text};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, CopyProgress};
use serde_json::{Value, json};

/// Returns a line for each copy that any member is making.
pub(super) fn copy_lines(status: &ClusterStatusResponse) -> Vec<String> {
    let mut lines = Vec::new();
    for member in &status.members {
        let Some(report) = &member.report else { continue };
        for copy in &report.copies {
            lines.push(format!("{} {}: {}", member.name, action_text(copy, status), progress_text(copy)));
        }
    }
    lines
}

/// Returns one copy as JSON. A receiver or a total size that the copy does not have is null.
pub(super) fn copy_json(copy: &CopyProgress) -> Value {
    json!({
        "kind": copy.kind,
        "receiver": (copy.receiver != 0).then(|| format!("{:x}", copy.receiver)),
        "done_bytes": copy.done_bytes,
        "total_bytes": (copy.total_bytes > 0).then_some(copy.total_bytes),
        "elapsed_ms": copy.elapsed_ms,
        "left_ms": copy.left_ms
    })
}

/// Says what the member is doing. A copy without a total size is still being prepared.
fn action_text(copy: &CopyProgress, status: &ClusterStatusResponse) -> String {
    match copy.kind.as_str() {
        "full-backup" if copy.total_bytes == 0 => "prepares a full backup".to_owned(),
        "full-backup" => "takes a full backup".to_owned(),
        "increment" => "takes an incremental backup".to_owned(),
        "verification" => "verifies a backup".to_owned(),
        "read-back" => "reads a backup back".to_owned(),
        "snapshot" if copy.total_bytes == 0 => "prepares a snapshot for a client".to_owned(),
        "snapshot" => "sends a snapshot to a client".to_owned(),
        "transfer" => format!("sends its store to {}", member_name(status, copy.receiver)),
        // A later build may know more kinds.
        _ => "makes a copy".to_owned(),
    }
}

/// Returns the name of a member, or its ID in hex if it has no name or is not listed.
fn member_name(status: &ClusterStatusResponse, id: u64) -> String {
    match status.members.iter().find(|member| member.id == id) {
        Some(member) if !member.name.is_empty() => member.name.clone(),
        Some(_) | None => format!("{id:x}"),
    }
}

/// Says how far a copy is and how long it will take. Without a total size, says how long it has been running.
fn progress_text(copy: &CopyProgress) -> String {
    if copy.total_bytes == 0 {
        return format!("for {}", time_text(copy.elapsed_ms / 1_000));
    }

    let mut text = format!("{} of {}", size_text(copy.done_bytes), size_text(copy.total_bytes));
    if let Some(left_ms) = copy.left_ms {
        text += &format!(", {}", left_text(Duration::from_millis(left_ms)));
    }
    text
}
