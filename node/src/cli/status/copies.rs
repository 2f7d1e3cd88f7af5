//! The backups, snapshots and transfers that are under way, as `kuorum status` shows them.

use std::time::Duration;

use kuorum_base::progress::left_text;
use kuorum_client::units::{size_text, time_text};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, CopyProgress, MemberStatus};
use serde_json::{Value, json};

/// A line for each copy.
pub(super) fn copies_text(status: &ClusterStatusResponse) -> Vec<String> {
    let of_member = |member: &MemberStatus| {
        let copies = member.report.iter().flat_map(|report| &report.copies);
        Vec::from_iter(copies.map(|copy| format!("{} {}: {}", member.name, action(copy, status), progress(copy))))
    };
    status.members.iter().flat_map(of_member).collect()
}

pub(super) fn copy_json(copy: &CopyProgress) -> Value {
    json!({
        "kind": copy.kind,
        "receiver": Some(copy.receiver).filter(|id| *id != 0).map(|id| format!("{id:x}")),
        "done_bytes": copy.done_bytes,
        "total_bytes": Some(copy.total_bytes).filter(|bytes| *bytes > 0),
        "elapsed_ms": copy.elapsed_ms,
        "left_ms": copy.left_ms
    })
}

fn action(copy: &CopyProgress, status: &ClusterStatusResponse) -> String {
    match copy.kind.as_str() {
        "full-backup" if copy.total_bytes == 0 => "prepares a full backup".to_owned(),
        "full-backup" => "takes a full backup".to_owned(),
        "increment" => "takes an incremental backup".to_owned(),
        "verification" => "verifies a backup".to_owned(),
        "read-back" => "reads a backup back".to_owned(),
        "snapshot" if copy.total_bytes == 0 => "prepares a snapshot for a client".to_owned(),
        "snapshot" => "sends a snapshot to a client".to_owned(),
        "transfer" => {
            let receiver = status.members.iter().find(|member| member.id == copy.receiver && !member.name.is_empty());
            format!("sends its store to {}", receiver.map_or(format!("{:x}", copy.receiver), |to| to.name.clone()))
        }
        _ => "makes a copy".to_owned(),
    }
}

fn progress(copy: &CopyProgress) -> String {
    if copy.total_bytes == 0 {
        return format!("for {}", time_text(copy.elapsed_ms / 1_000));
    }
    let left = copy.left_ms.map(|left_ms| format!(", {}", left_text(Duration::from_millis(left_ms))));
    format!("{} of {}{}", size_text(copy.done_bytes), size_text(copy.total_bytes), left.unwrap_or_default())
}
