//! The backup RPCs to a running member.

use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::future::join_all;
use kuorum_base::progress::Progress;
use kuorum_proto::etcdserverpb::MemberListRequest;
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::kuorum::v1::backups_client::BackupsClient;
use kuorum_proto::kuorum::v1::{
    BackupListRequest, BackupListResponse, BackupTakeRequest, BackupTakeResponse, BackupTarget, CopyProgress,
};

use crate::connection::{ClusterEndpoints, MemberConnection};
use crate::{block_on, output};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for calls to the other members.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long [`take`] waits for the name of the target, which it needs only for the output.
const TARGET_TIMEOUT: Duration = Duration::from_secs(2);

pub struct MemberBackupLists {
    /// The response of the member that the command has connected to.
    pub own: BackupListResponse,
    /// The names of the others, each with its response or error.
    pub others: Vec<(String, Result<BackupListResponse>)>,
}

/// The result of [`take`].
pub struct TakenBackup {
    pub response: BackupTakeResponse,
    /// The member's backup target. `None` if the member did not report it in time.
    pub target: Option<BackupTarget>,
}

/// Asks a member to take a backup, and waits until it is stored. Shows progress on standard error.
pub fn take(members: &ClusterEndpoints, request: BackupTakeRequest) -> Result<TakenBackup> {
    block_on(async {
        let connection = MemberConnection::open(members).await?;
        let mut client = BackupsClient::new(connection.service.clone());
        let call = client.take(request);
        tokio::pin!(call);

        let mut progress = TakeProgress::default();
        let mut target = None;
        let response = loop {
            tokio::select! {
                response = &mut call => break response.map_err(|status| connection.error_of(&status))?.into_inner(),
                () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                    if let Ok(listed) = list_at(&connection).await {
                        progress.show(&listed);
                        target = listed.target;
                    }
                }
            }
        };

        if response.backup.as_ref().is_some_and(|backup| backup.id.ends_with("-full")) {
            // The member may have missed entries. Listing makes the others see the gap, and fill it if they have them.
            list_others(members, &connection).await;
        }
        // The backup is stored, so a failure of this call must not fail the command.
        if target.is_none()
            && let Ok(Ok(listed)) = tokio::time::timeout(TARGET_TIMEOUT, list_at(&connection)).await
        {
            target = listed.target;
        }
        Ok(TakenBackup { response, target })
    })
}

/// Shows what the member does while `take` waits.
#[derive(Default)]
struct TakeProgress {
    /// The kind of the work, and its size.
    shown: Option<(String, u64)>,
    bytes: Option<Progress>,
}

impl TakeProgress {
    fn show(&mut self, listed: &BackupListResponse) {
        // An older build reports only these bytes.
        let of_older_build = CopyProgress { done_bytes: listed.under_way_bytes, ..CopyProgress::default() };
        let copy = listed.copies.first().unwrap_or(&of_older_build);
        let work = (copy.kind.clone(), copy.total_bytes);
        if self.shown.as_ref() != Some(&work) {
            self.bytes = None;
            match (copy.kind.as_str(), copy.total_bytes) {
                ("verification", _) => output::say("waiting: the member is verifying an earlier backup"),
                ("full-backup", 0) => output::say("waiting: the member is sorting its keys for a full backup"),
                ("read-back", total) => {
                    self.bytes = Some(Progress::new("waiting: reading back an earlier backup", total))
                }
                (_, total) => self.bytes = Some(Progress::new("backing up", total)),
            }
            self.shown = Some(work);
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.set(copy.done_bytes);
        }
    }
}

/// Calls the member and the others of its cluster: any of them may be the one that takes the backups.
pub fn list(members: &ClusterEndpoints) -> Result<MemberBackupLists> {
    block_on(async {
        let connection = MemberConnection::open(members).await?;
        // The others come first, so that this member's list includes the backups that they add.
        let others = list_others(members, &connection).await;
        Ok(MemberBackupLists { own: list_at(&connection).await?, others })
    })
}

async fn list_at(connection: &MemberConnection) -> Result<BackupListResponse> {
    let mut client = BackupsClient::new(connection.service.clone()).max_decoding_message_size(usize::MAX);
    Ok(connection
        .in_time(client.list(BackupListRequest {}))
        .await?
        .map_err(|status| connection.error_of(&status))?
        .into_inner())
}

/// Calls the other members at their client URLs. Uses only URLs with the endpoint's scheme, so that no password leaves
/// TLS.
async fn list_others(
    members: &ClusterEndpoints,
    connection: &MemberConnection,
) -> Vec<(String, Result<BackupListResponse>)> {
    let mut cluster = ClusterClient::new(connection.service.clone());
    // A member that refuses this refuses the list of backups too, with the reason.
    let Ok(listed) = cluster.member_list(MemberListRequest { linearizable: false }).await else { return Vec::new() };
    let listed = listed.into_inner();
    let own = listed.header.map(|header| header.member_id);
    let others = listed.members.into_iter().filter(|other| Some(other.id) != own && !other.is_learner);
    let responses = others.map(|other| async move {
        let call = async {
            let urls = members.usable(&other.client_ur_ls);
            let is_tls = |url: &str| url.starts_with("https://");
            let url = urls.iter().find(|url| is_tls(url) == is_tls(&connection.endpoint));
            let url = url.ok_or_else(|| match urls.first() {
                Some(first) => anyhow!(
                    "none of its client URLs has the same scheme (http or https) as --endpoints, so it was not asked; \
                     run the command again with {first} as --endpoints, and with the TLS flags for https"
                ),
                None => anyhow!(
                    "none of its client URLs has the same scheme (http or https) as --endpoints, so it was not asked; \
                     `etcdctl member list` shows its URLs"
                ),
            })?;
            list_at(&MemberConnection::to(members, url).await?).await
        };
        let response = tokio::time::timeout(OTHERS_TIMEOUT, call).await;
        (other.name, response.unwrap_or_else(|_| Err(anyhow!("no response within {} s", OTHERS_TIMEOUT.as_secs()))))
    });
    join_all(responses).await
}
