//! Requests the other members' hashes from their peer HTTP endpoints, and runs the initial corruption check.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Url};
use kuorum_maintenance::background::corruption::{
    HashComparison, HashReply, PeerHashes, compare_hashes, reply_of_error,
};
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{ClusterId, Member, MemberId, Members};
use kuorum_store::mvcc::revision::Revision;
use serde::Deserialize;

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
pub struct PeerHashClient {
    members: Members,
    member_id: MemberId,
    cluster: ClusterId,
    timeout: Duration,
    credentials: TlsCredentials,
}

impl PeerHashClient {
    pub fn new(members: Members, member_id: MemberId, cluster: ClusterId, credentials: TlsCredentials) -> Self {
        Self { members, member_id, cluster, timeout: HASH_TIMEOUT, credentials }
    }

    /// Tries each of a member's peer URLs until one answers.
    async fn request_from(&self, member: &Member, revision: Revision) -> Result<HashReply> {
        let mut last = anyhow!("it has no peer URL");
        for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            match request_at(&url, &self.credentials, self.cluster, revision).await {
                Ok(reply) => return Ok(reply),
                Err(error) => last = error.context(url.text().to_owned()),
            }
        }
        Err(last)
    }
}

impl PeerHashes for PeerHashClient {
    async fn request_hashes(&self, revision: Revision) -> Vec<(MemberId, HashReply)> {
        let others = self.members.list().into_iter().filter(|member| member.id != self.member_id);
        let request = async |member: Member| {
            let response = tokio::time::timeout(self.timeout, self.request_from(&member, revision)).await;
            let reply = response.context("no answer in time").and_then(|response| response).unwrap_or_else(|error| {
                warn!(
                    "failed hash kv request",
                    "remote-peer-id" = member.id.to_string(),
                    "requested-revision" = revision.0,
                    error = format!("{error:#}")
                );
                HashReply::Nothing
            });
            (member.id, reply)
        };
        futures::future::join_all(others.map(request)).await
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

async fn request_at(
    url: &Url,
    credentials: &TlsCredentials,
    cluster: ClusterId,
    revision: Revision,
) -> Result<HashReply> {
    let probe = send_request(url, credentials, Request::get("/version").body(Bytes::new())?);
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.context("it does not serve")??;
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
            StatusCode::BAD_REQUEST if text.contains("future revision") => tokio::time::sleep(BEHIND_RETRY_DELAY).await,
            StatusCode::INTERNAL_SERVER_ERROR => return Ok(HashReply::Damaged(text.trim().to_owned())),
            _ => bail!("{}", text.trim()),
        }
    }
    bail!("it is behind")
}

/// Compares this member's hash with the others' before it serves (gate InitialCorruptCheck).
///
/// # Errors
/// If the hash differs from another member's, and no quorum shares it.
pub(crate) fn check_at_start(config: &Config, data: &DataDir, timeout: Duration) -> Result<()> {
    let (member_id, revision) = (data.identity.member_id, data.store.revision());
    if !config.gates.initial_corrupt_check || data.members.list().len() < 2 || revision <= Revision::INITIAL {
        return Ok(());
    }
    info!("starting initial corruption check", "local-member-id" = member_id.to_string(), timeout = timeout);
    let reply = match data.store.hash(0) {
        Ok(hash) => HashReply::Hash { hash: hash.hash, compacted: hash.compact_revision },
        Err(error) => reply_of_error(&error),
    };
    let credentials = TlsCredentials::load(&config.tls.peers).map_err(anyhow::Error::msg)?;
    let others = PeerHashClient::new(data.members.clone(), member_id, data.identity.cluster_id, credentials);
    let others = PeerHashClient { timeout, ..others };
    let runtime = new_runtime()?;
    let mut all = runtime.block_on(others.request_hashes(revision));
    all.push((member_id, reply));
    // etcd's wording.
    let found = || format!("{:016x} found data inconsistency with peers", member_id.0);
    match compare_hashes(&all) {
        HashComparison::Wrong(members) if members.contains(&member_id) => {
            return Err(CorruptionError(found()).into());
        }
        // This member's data may be the right one.
        HashComparison::Unclear if all.iter().any(|(_, reply)| *reply == HashReply::Nothing) => {
            bail!("{}, and no quorum has the same data: start the other members first", found())
        }
        HashComparison::Unclear => bail!(
            "{}, and no quorum has the same data: decide which member is right, start it with --force-new-cluster, and add \
             the others anew",
            found()
        ),
        HashComparison::Agree { .. } | HashComparison::Wrong(_) => {}
    }
    info!("initial corruption checking passed; no corruption", "local-member-id" = member_id.to_string());
    Ok(())
}
