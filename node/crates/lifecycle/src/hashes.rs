//! Requests the other members' hashes from their peer HTTP endpoints, and runs the initial corruption check.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use kuorum_base::error_text::HashRefusal;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Url};
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{ClusterId, Member, MemberId};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{KvHash, ReadError};
use serde::Deserialize;

use crate::divergence::{Agreement, HashReply, compare_hashes};
use crate::error::CorruptionError;
use crate::open::DataDir;
use crate::peers::http::{new_runtime, send_request};
use crate::peers::{CLUSTER_ID, HASH_KV};

/// The timeout of a hash request to a running member, which reads its whole store.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay and the number of retries for a member that has not reached the revision yet.
const BEHIND_RETRY_DELAY: Duration = Duration::from_millis(100);
const BEHIND_RETRIES_MAX: u32 = 20;
/// The timeout of the liveness probe that precedes a hash request. At startup, the others may still be starting too.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests hashes from the other members of this one's cluster.
pub(crate) struct PeerHashClient {
    cluster: ClusterId,
    timeout: Duration,
    credentials: TlsCredentials,
}

impl PeerHashClient {
    pub(crate) fn new(cluster: ClusterId, credentials: TlsCredentials) -> Self {
        Self { cluster, timeout: HASH_TIMEOUT, credentials }
    }

    /// Requests a member's hash at each of its peer URLs, until one answers. The error is that of the last URL.
    async fn request_from(&self, member: &Member, revision: Revision) -> Result<HashReply> {
        let mut last_error = anyhow!("the member has no peer URL");
        for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            match request_at(&url, &self.credentials, self.cluster, revision).await {
                Ok(reply) => return Ok(reply),
                Err(error) => last_error = error.context(url.text().to_owned()),
            }
        }
        Err(last_error)
    }

    /// Requests the hash up to a revision from all these members at once. A failed request yields
    /// [`HashReply::Nothing`].
    pub(crate) async fn request_hashes(&self, members: &[Member], revision: Revision) -> Vec<(MemberId, HashReply)> {
        let requests = members.iter().map(async |member| (member.id, self.request_or_log(member, revision).await));
        futures::future::join_all(requests).await
    }

    /// Requests one member's hash within the timeout. A failure is logged, and yields [`HashReply::Nothing`].
    async fn request_or_log(&self, member: &Member, revision: Revision) -> HashReply {
        let response = tokio::time::timeout(self.timeout, self.request_from(member, revision)).await;
        let error = match response.context("the member did not answer in time") {
            Ok(Ok(reply)) => return reply,
            Ok(Err(error)) | Err(error) => error,
        };

        warn!(
            "failed hash kv request",
            "remote-peer-id" = member.id.to_string(),
            "requested-revision" = revision.0,
            error = format!("{error:#}")
        );
        HashReply::Nothing
    }
}

/// The endpoint's response, in etcd's format.
#[derive(Deserialize)]
struct HashResponse {
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
}

/// Requests the hash up to a revision at one peer URL. It retries for a short while if the member has not reached that
/// revision. A member that can't read its data yields [`HashReply::Corrupt`].
async fn request_at(
    url: &Url,
    credentials: &TlsCredentials,
    cluster: ClusterId,
    revision: Revision,
) -> Result<HashReply> {
    // A hash may take minutes, so a quick probe first finds a member that does not serve at all.
    let probe = send_request(url, credentials, Request::get("/version").body(Bytes::new())?);
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.context("the member does not answer on its peer URL")??;

    for _ in 0..BEHIND_RETRIES_MAX {
        let body = format!(r#"{{"revision":{}}}"#, revision.0);
        let request = Request::get(HASH_KV).header(CLUSTER_ID, cluster.to_string()).body(Bytes::from(body))?;
        let response = send_request(url, credentials, request).await?;
        let text = String::from_utf8_lossy(response.body());

        match response.status() {
            StatusCode::OK => {
                let HashResponse { hash, compact_revision } = serde_json::from_slice(response.body())?;
                return Ok(HashReply::Hash { hash, compacted: compact_revision });
            }
            StatusCode::BAD_REQUEST if HashRefusal::classify(&text) == HashRefusal::FutureRevision => {
                tokio::time::sleep(BEHIND_RETRY_DELAY).await;
            }
            StatusCode::INTERNAL_SERVER_ERROR => return Ok(HashReply::Corrupt(text.trim().to_owned())),
            _ => bail!("{}", text.trim()),
        }
    }
    bail!("the member has not reached revision {} yet", revision.0)
}

/// Turns the result of hashing this member's own store into a reply.
pub(crate) fn reply_of(hash: Result<KvHash, ReadError>) -> HashReply {
    match hash {
        Ok(hash) => HashReply::Hash { hash: hash.hash, compacted: hash.compact_revision },
        // A read error may pass.
        Err(ReadError::Storage(error)) if error.is_corruption() && !error.is_unreadable() => {
            HashReply::Corrupt(error.to_string())
        }
        Err(_) => HashReply::Nothing,
    }
}

/// Returns the finding of the initial corruption check, in etcd's wording.
pub(crate) fn inconsistency(member: MemberId) -> String {
    format!("{:016x} found data inconsistency with peers", member.0)
}

/// Compares this member's hash with the others' before it serves (gate InitialCorruptCheck).
///
/// # Errors
/// If the hash differs from another member's, and no quorum shares it.
pub(crate) fn check_at_start(config: &Config, data: &DataDir, timeout: Duration) -> Result<()> {
    let member_id = data.identity.member_id;
    let revision = data.store.revision();
    if !config.gates.initial_corrupt_check || data.members.list().len() < 2 || revision <= Revision::INITIAL {
        return Ok(());
    }

    info!("starting initial corruption check", "local-member-id" = member_id.to_string(), timeout = timeout);
    let own_reply = reply_of(data.store.hash(0));

    let credentials = TlsCredentials::load(&config.tls.peers)?;
    let client = PeerHashClient { timeout, ..PeerHashClient::new(data.identity.cluster_id, credentials) };
    let mut others = data.members.list();
    others.retain(|member| member.id != member_id);
    let mut replies = new_runtime()?.block_on(client.request_hashes(&others, revision));
    replies.push((member_id, own_reply));

    let finding = inconsistency(member_id);
    match compare_hashes(&replies) {
        Agreement::Minority(members) if members.contains(&member_id) => {
            return Err(CorruptionError(finding).into());
        }
        // This member's data may be the right one.
        Agreement::Unclear if replies.iter().any(|(_, reply)| *reply == HashReply::Nothing) => {
            bail!("{finding}, and no quorum has the same data: start the other members first")
        }
        Agreement::Unclear => bail!(
            "{finding}, and no quorum has the same data: decide which member is right, start that member with \
             --force-new-cluster, and add the others again"
        ),
        Agreement::Agree { .. } | Agreement::Minority(_) => {}
    }

    info!("initial corruption checking passed; no corruption", "local-member-id" = member_id.to_string());
    Ok(())
}
