//! Requests the other members' hashes from their peer HTTP endpoints, and runs the initial corruption check.

use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use kuorum_api::http::{CLUSTER_ID, HASH_KV};
use kuorum_base::{info, warn};
use kuorum_config::{Config, Url};
use kuorum_maintenance::maintenance::corruption::{Finding, Others, Told, judge, told_of};
use kuorum_net::tls::Credentials;
use kuorum_state::cluster::{ClusterId, Member, MemberId, Members};
use kuorum_store::mvcc::revision::Revision;
use serde::Deserialize;

use super::data_dir::DataDir;
use super::{damage, join};

/// The timeout of a hash request to a running member, which reads its whole store.
const PATIENCE: Duration = Duration::from_secs(120);
/// The delay and the number of retries for a member that has not reached the revision yet.
const BEHIND_PAUSE: Duration = Duration::from_millis(100);
const BEHIND_RETRIES_MAX: u32 = 20;
/// The timeout of the liveness probe that precedes a hash request. At startup, the others may still be starting too.
const THERE_PATIENCE: Duration = Duration::from_secs(1);

/// The other members of this one's cluster.
pub(super) struct OtherMembers {
    pub(super) members: Members,
    pub(super) own: MemberId,
    pub(super) cluster: ClusterId,
    pub(super) patience: Duration,
    pub(super) credentials: Credentials,
}

impl OtherMembers {
    pub(super) fn new(members: Members, own: MemberId, cluster: ClusterId, credentials: Credentials) -> OtherMembers {
        OtherMembers { members, own, cluster, patience: PATIENCE, credentials }
    }
}

impl Others for OtherMembers {
    async fn request_hashes(&self, revision: Revision) -> Vec<(MemberId, Told)> {
        let others: Vec<Member> = self.members.list().into_iter().filter(|member| member.id != self.own).collect();
        let ask = async |member: Member| {
            let answer = tokio::time::timeout(self.patience, self.ask_one(&member, revision)).await;
            let told = answer.context("no answer in time").and_then(|answer| answer).unwrap_or_else(|error| {
                warn!(
                    "failed hash kv request",
                    "remote-peer-id" = member.id.to_string(),
                    "requested-revision" = revision.0,
                    error = format!("{error:#}")
                );
                Told::Nothing
            });
            (member.id, told)
        };
        futures::future::join_all(others.into_iter().map(ask)).await
    }
}

impl OtherMembers {
    /// Tries each of a member's peer URLs until one answers.
    async fn ask_one(&self, member: &Member, revision: Revision) -> anyhow::Result<Told> {
        let mut last = anyhow::anyhow!("it has no peer URL");
        for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            match ask_at(&url, &self.credentials, self.cluster, revision).await {
                Ok(told) => return Ok(told),
                Err(error) => last = error.context(url.text().to_owned()),
            }
        }
        Err(last)
    }
}

/// The endpoint's response, in etcd's format.
#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
}

async fn ask_at(url: &Url, credentials: &Credentials, cluster: ClusterId, revision: Revision) -> anyhow::Result<Told> {
    tokio::time::timeout(THERE_PATIENCE, join::page(url, credentials, Request::get("/version").body(Body::empty())?))
        .await
        .context("it does not serve")??;
    for _ in 0..BEHIND_RETRIES_MAX {
        let body = format!(r#"{{"revision":{}}}"#, revision.0);
        let request = Request::get(HASH_KV).header(CLUSTER_ID, cluster.to_string()).body(Body::from(body))?;
        let response = join::page(url, credentials, request).await?;
        let text = String::from_utf8_lossy(response.body());
        match response.status() {
            StatusCode::OK => {
                let Page { hash, compact_revision } = serde_json::from_slice(response.body())?;
                return Ok(Told::Hash { hash, compacted: compact_revision });
            }
            StatusCode::BAD_REQUEST if text.contains("future revision") => tokio::time::sleep(BEHIND_PAUSE).await,
            StatusCode::INTERNAL_SERVER_ERROR => return Ok(Told::Damaged(text.trim().to_owned())),
            _ => bail!("{}", text.trim()),
        }
    }
    bail!("it is behind")
}

/// Compares this member's hash with the others' before it serves (gate InitialCorruptCheck).
///
/// # Errors
/// If the hash differs from another member's, and no quorum shares it.
pub(super) fn check_at_start(config: &Config, data: &DataDir, patience: Duration) -> anyhow::Result<()> {
    let (own, revision) = (data.identity.member_id, data.store.revision());
    if !config.gates.initial_corrupt_check || data.members.list().len() < 2 || revision <= Revision::INITIAL {
        return Ok(());
    }
    info!("starting initial corruption check", "local-member-id" = own.to_string(), timeout = patience);
    let told = match data.store.hash(0) {
        Ok(hash) => Told::Hash { hash: hash.hash, compacted: hash.compact_revision },
        Err(error) => told_of(&error),
    };
    let credentials = Credentials::load(&config.tls.peers).map_err(anyhow::Error::msg)?;
    let others = OtherMembers::new(data.members.clone(), own, data.identity.cluster_id, credentials);
    let others = OtherMembers { patience, ..others };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut all = runtime.block_on(others.request_hashes(revision));
    all.push((own, told));
    // etcd's wording.
    let found = || format!("{:016x} found data inconsistency with peers", own.0);
    match judge(&all) {
        Finding::Wrong(members) if members.contains(&own) => return Err(damage::Damage(found()).into()),
        // This member's data may be the right one.
        Finding::Unclear if all.iter().any(|(_, told)| *told == Told::Nothing) => {
            bail!("{}, and no quorum has the same data: start the other members first", found())
        }
        Finding::Unclear => bail!(
            "{}, and no quorum has the same data: decide which member is right, start it with --force-new-cluster, and add \
             the others anew",
            found()
        ),
        Finding::Agree { .. } | Finding::Wrong(_) => {}
    }
    info!("initial corruption checking passed; no corruption", "local-member-id" = own.to_string());
    Ok(())
}
