//! The service `kuorum.v1.Backups`: takes and lists a member's backups.

use std::sync::Arc;
use std::time::Duration;

use kuorum_maintenance::backup::{BackupId, BackupRequest, TakenBackup};
use kuorum_proto::kuorum::v1::{Backup, BackupListRequest, BackupListResponse, BackupTakeRequest, BackupTakeResponse};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_state::refusal::Refusal;
use tokio::sync::oneshot;

use super::caller::Caller;
use super::{Node, Result};

/// How long `list` waits for a fresh listing of the backup target.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Takes a backup. It continues if the caller cancels.
pub(crate) async fn take(node: Arc<Node>, _: Arc<Caller>, request: BackupTakeRequest) -> Result<BackupTakeResponse> {
    if node.consensus.status().leader.is_some() {
        // The backup must include every acknowledged write. Without a leader, a surviving member backs up what it has.
        node.consensus.read_barrier().await?;
    }
    let (done, outcome) = oneshot::channel();
    // The caller may have gone.
    let done = Box::new(move |taken| drop(done.send(taken)));
    let request = BackupRequest { is_full: request.full, accepts_loss: request.accept_loss, done };
    node.backups.request(request).map_err(|_| Refusal::TooManyRequests)?;
    let taken = outcome.await.map_err(|_| Refusal::Stopped)?.map_err(Refusal::Invalid)?;
    let TakenBackup { id, revision, bytes, location, .. } = taken;
    let taken_ms = BackupId::parse(&id).map_or(0, |name| name.taken_ms);
    let backup = Backup { id, revision, taken_ms, bytes, ..Backup::default() };
    Ok(BackupTakeResponse { backup: Some(backup), location })
}

pub(crate) async fn list(node: Arc<Node>, _: Arc<Caller>, _: BackupListRequest) -> Result<BackupListResponse> {
    let (listed, is_listed) = oneshot::channel();
    // The caller may have gone.
    node.backups.refresh(Box::new(move || listed.send(()).unwrap_or(())));
    // After a timeout the previous listing is returned.
    tokio::time::timeout(LIST_TIMEOUT, is_listed).await.ok();
    let status = node.backups.status();
    let backup = |backup: ExistingBackup| Backup {
        id: backup.id,
        base: backup.base.unwrap_or_default(),
        revision: backup.revision,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        verified: backup.is_verified,
        raft_index: backup.index,
    };
    Ok(BackupListResponse {
        backups: status.backups.into_iter().map(backup).collect(),
        trouble: status.problem.or(status.loss.clone()).unwrap_or_default(),
        loss: status.loss.unwrap_or_default(),
        under_way_bytes: status.progress_bytes.unwrap_or(0),
    })
}
