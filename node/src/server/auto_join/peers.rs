//! The requests of `--auto-join` to the other members.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures::future::join_all;
use kuorum_api::http::{CLUSTER_ID, REMOVED, REPLACE, ReplaceRequest};
use kuorum_base::info;
use kuorum_config::{Config, Url};
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::auto_join::PeerState;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};
use serde::{Deserialize, Serialize};

use crate::server::data_dir::identity_from_flags;
use crate::server::join::{JOIN_TIMEOUT, RemoteCluster, send_request, within};
use crate::server::{known_peers, new_runtime, url_texts};

const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start asks whether this member was removed. The others may be starting too.
const REMOVED_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of a founder without data.
#[derive(Serialize, Deserialize)]
pub(super) struct WaitingFounder {
    name: String,
    /// The id that its flags give the cluster.
    cluster: ClusterId,
    restores: bool,
    nonce: u64,
    has_agreed: bool,
}

impl WaitingFounder {
    pub(super) fn answer(config: &Config, nonce: u64, has_agreed: bool) -> String {
        let (name, cluster) = (config.member.name.clone(), identity_from_flags(config).cluster_id);
        let own = Self { name, cluster, restores: config.restore.is_some(), nonce, has_agreed };
        serde_json::to_string(&own).expect("numbers and texts are always JSON")
    }
}

enum PeerAnswer {
    Waiting(WaitingFounder),
    Running(RemoteCluster),
}

/// The error of a request to join, which a later one may not get.
#[derive(Debug)]
pub(super) struct NotAdded(String);

impl fmt::Display for NotAdded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The answers at all known peer URLs.
pub(super) struct Poll(Vec<(Url, Result<PeerAnswer>)>);

impl Poll {
    pub(super) fn run(config: &Config) -> Result<Self> {
        let urls = known_peers::urls(config);
        let responses = send(config, &urls, POLL_TIMEOUT, || Request::get("/members").body(Bytes::new()))?;
        let answers = urls
            .iter()
            .zip(responses)
            .map(|(url, response)| (url.clone(), response.and_then(|it| parse(config, url, &it))));
        Ok(Self(answers.collect()))
    }

    pub(super) fn states(&self, config: &Config) -> Vec<PeerState> {
        let founder = identity_from_flags(config).member_id;
        let state = |(_, answer): &(Url, Result<PeerAnswer>)| match answer {
            Ok(PeerAnswer::Waiting(it)) => PeerState::Waiting { nonce: it.nonce, has_agreed: it.has_agreed },
            Ok(PeerAnswer::Running(cluster)) => PeerState::Running { awaits_founder: cluster.awaits(founder) },
            Err(_) => PeerState::Unknown,
        };
        self.0.iter().map(state).collect()
    }

    /// Names the URLs without a usable answer.
    pub(super) fn failures(&self) -> String {
        let failures = self.0.iter().filter_map(|(url, answer)| Some(format!("{url}: {:#}", answer.as_ref().err()?)));
        Vec::from_iter(failures).join("; ")
    }

    /// Asks the running members in turn to add this one.
    ///
    /// # Errors
    /// [`NotAdded`], with the reason of each.
    pub(super) fn join(&self, config: &Config, wanted: Option<ClusterId>) -> Result<MemberIdentity> {
        let running = self.0.iter().filter_map(|(_, answer)| match answer {
            Ok(PeerAnswer::Running(cluster)) => Some(cluster.cluster_id),
            Ok(PeerAnswer::Waiting(_)) | Err(_) => None,
        });
        let (ids, mut reasons) = (Vec::from_iter(running.chain(wanted)), Vec::new());
        for (url, answer) in &self.0 {
            let added = match answer {
                Ok(PeerAnswer::Running(cluster)) => match ids.iter().find(|id| **id != cluster.cluster_id) {
                    Some(other) => Err(anyhow!(
                        "it is in cluster {}, not in {other}: delete the data of the wrong one",
                        cluster.cluster_id
                    )),
                    None => request_place(config, url, cluster),
                },
                Ok(PeerAnswer::Waiting(_)) => Err(anyhow!("it has no data")),
                Err(error) => Err(anyhow!("{error:#}")),
            };
            match added {
                Ok(identity) => return Ok(identity),
                Err(error) => reasons.push(format!("{url}: {error:#}")),
            }
        }
        bail!(NotAdded(reasons.join("; ")))
    }
}

/// Reads an answer, and checks who gave it. A stale DNS record may lead to any pod.
fn parse(config: &Config, url: &Url, response: &Response<Bytes>) -> Result<PeerAnswer> {
    if response.status() == StatusCode::OK {
        let cluster = RemoteCluster::parse(response)?;
        ensure!(cluster.has_url(url), "it is in cluster {}, and lists no member at this URL", cluster.cluster_id);
        return Ok(PeerAnswer::Running(cluster));
    }
    let founder: WaitingFounder = serde_json::from_slice(response.body()).map_err(|_| refusal(response))?;
    ensure!(
        (founder.cluster, founder.restores) == (identity_from_flags(config).cluster_id, config.restore.is_some()),
        "it has no data, and would found another cluster: give all founders the same --initial-cluster, \
         --initial-cluster-token and --restore-from"
    );
    let is_there = config.cluster.initial.get(&founder.name).is_some_and(|urls| urls.contains(url));
    ensure!(is_there, "{:.100} answers there, unlike what --initial-cluster says", founder.name);
    Ok(PeerAnswer::Waiting(founder))
}

fn refusal(response: &Response<Bytes>) -> anyhow::Error {
    anyhow!("{:.300}", String::from_utf8_lossy(response.body()).trim())
}

fn request_place(config: &Config, url: &Url, cluster: &RemoteCluster) -> Result<MemberIdentity> {
    let (name, cluster_id) = (config.member.name.clone(), cluster.cluster_id);
    let own = &config.cluster.initial[&name];
    // An older build adds a member that it does not list only on a retry.
    let is_again = !own.iter().any(|url| cluster.has_url(url));
    let body = serde_json::to_vec(&ReplaceRequest { name, peer_urls: url_texts(own), is_again, as_learner: true })?;
    let request = || Request::post(REPLACE).header(CLUSTER_ID, cluster_id.to_string()).body(body.clone().into());
    let response = send(config, std::slice::from_ref(url), JOIN_TIMEOUT, request)?.remove(0)?;
    ensure!(response.status() == StatusCode::OK, refusal(&response));
    let member_id: MemberId = serde_json::from_slice(response.body())?;
    info!(
        "auto-join: joined under a new id",
        "local-member-id" = member_id.to_string(),
        "cluster-id" = cluster_id.to_string(),
        by = url.text()
    );
    Ok(MemberIdentity { cluster_id, member_id })
}

/// Whether any member says that this one was removed. A removal is final, so that needs no quorum. One by
/// --force-new-cluster does not count: this member may have the only copy of acknowledged writes.
pub(super) fn was_removed(config: &Config, own: MemberIdentity) -> bool {
    let request = || Request::get(REMOVED).header(CLUSTER_ID, own.cluster_id.to_string()).body(Bytes::new());
    let responses = send(config, &known_peers::urls(config), REMOVED_TIMEOUT, request).unwrap_or_default();
    let lists = Vec::from_iter(
        responses.iter().flatten().flat_map(|it| serde_json::from_slice::<[Vec<MemberId>; 2]>(it.body())),
    );
    lists.iter().any(|[removed, _]| removed.contains(&own.member_id))
        && !lists.iter().any(|[_, forced]| forced.contains(&own.member_id))
}

/// Sends a request to all URLs at once.
fn send(
    config: &Config,
    urls: &[Url],
    timeout: Duration,
    request: impl Fn() -> axum::http::Result<Request<Bytes>>,
) -> Result<Vec<Result<Response<Bytes>>>> {
    let (runtime, credentials) = (new_runtime()?, TlsCredentials::load(&config.tls.peers).map_err(anyhow::Error::msg)?);
    let send = async |url| within(timeout, send_request(url, &credentials, request()?)).await;
    let responses = runtime.block_on(join_all(urls.iter().map(&send)));
    // Do not wait for pending DNS lookups.
    runtime.shutdown_background();
    Ok(responses)
}
