//! Asks all known peer URLs who is there, for the planner.

use std::time::Duration;

use anyhow::{Result, ensure};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures::future::{join, join_all};
use kuorum_config::{Config, Url};
use kuorum_member::flags::{identity_from_flags, url_texts};
use kuorum_member::history::History;
use kuorum_member::member_state::{self, MemberState, Phase};
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{ClusterId, MemberId};
use serde::{Deserialize, Serialize};

use super::http::{self, refusal, send_request, within};
use super::members::RemoteCluster;
use super::{CLUSTER_ID, FORCED, ForcedNotice, QUICK_TIMEOUT, REMOVED, STANDBY_CALL};
use crate::dir::known_peers;
use crate::plan::{ClusterView, InitialSlot, Peer, PeerAnswer};

/// How many URLs are asked that only the answers name.
const LEARNED_URLS_MAX: usize = 16;
/// A member may take a second more to find out whether it has a quorum.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The answer of a founder without data.
#[derive(Serialize, Deserialize)]
pub(crate) struct WaitingInitialMember {
    name: String,
    /// The id that its flags give the cluster.
    cluster: ClusterId,
    restores: bool,
    nonce: u64,
    pub(crate) has_agreed: bool,
}

impl WaitingInitialMember {
    pub(crate) fn new(config: &Config, nonce: u64) -> Self {
        let (name, cluster) = (config.member.name.clone(), identity_from_flags(config).cluster_id);
        Self { name, cluster, restores: config.restore.is_some(), nonce, has_agreed: false }
    }
}

/// Asks the known peers, and then the further members that they list: the leader may be one of those.
pub(crate) fn poll(config: &Config, timeout: Duration) -> Result<Vec<Peer>> {
    poll_at(config, &known_peers::urls(config), timeout)
}

/// Tells the members at these URLs that their cluster has a standby. The answers do not matter.
pub(crate) fn call_as_standby(config: &Config, urls: &[Url]) -> Result<()> {
    http::run(config, async |credentials| {
        let asker = Asker { config, credentials, timeout: QUICK_TIMEOUT };
        join_all(urls.iter().map(|url| asker.send(url, Request::get(STANDBY_CALL)))).await;
    })
}

/// Tells the members at these URLs that they were dropped. The next poll shows whether they have stopped.
pub(crate) fn send_notice(config: &Config, urls: &[Url], notice: &ForcedNotice) -> Result<()> {
    let body = Bytes::from(serde_json::to_vec(notice)?);
    http::run(config, async |credentials| {
        let post = async |url| {
            let request = Request::post(FORCED).header(CLUSTER_ID, notice.history.cluster.to_string());
            within(QUICK_TIMEOUT, send_request(url, credentials, request.body(body.clone())?)).await
        };
        join_all(urls.iter().map(post)).await;
    })
}

/// The states that this member and its known peers tell, each once. Its own comes first.
pub(crate) fn states(config: &Config) -> Result<Vec<MemberState>> {
    let urls = [config.cluster.advertise_peer_urls.clone(), known_peers::urls(config)].concat();
    let responses = http::run(config, async |credentials| {
        let asker = Asker { config, credentials, timeout: STATE_TIMEOUT };
        join_all(urls.iter().map(|url| asker.send(url, Request::get(member_state::ROUTE)))).await
    })?;
    let mut states: Vec<MemberState> = Vec::new();
    for response in responses.into_iter().flatten() {
        let Ok(state) = serde_json::from_slice::<MemberState>(response.body()) else { continue };
        if !states.iter().any(|known| known.is_same_member(&state)) {
            states.push(state);
        }
    }
    Ok(states)
}

/// Asks only these URLs.
pub(crate) fn ask_only(config: &Config, urls: &[Url], timeout: Duration) -> Result<Vec<Peer>> {
    http::run(config, async |credentials| {
        let asker = Asker { config, credentials, timeout };
        join_all(urls.iter().map(|url| asker.ask(url))).await
    })
}

/// Like [`poll`], beginning with these URLs.
pub(crate) fn poll_at(config: &Config, known: &[Url], timeout: Duration) -> Result<Vec<Peer>> {
    http::run(config, async |credentials| {
        let asker = Asker { config, credentials, timeout };
        let mut peers = join_all(known.iter().map(|url| asker.ask(url))).await;
        let own = || config.cluster.initial[&config.member.name].iter().chain(&config.cluster.advertise_peer_urls);
        let listed = peers.iter().filter_map(Peer::cluster).flat_map(|cluster| &cluster.peer_urls);
        let mut learned: Vec<Url> = listed.filter_map(|text| Url::parse(text).ok()).collect();
        learned.retain(|url| !known.iter().chain(own()).any(|asked| asked.is_same_endpoint(url)));
        learned.sort();
        learned.dedup();
        let further = join_all(learned.iter().take(LEARNED_URLS_MAX).map(|url| asker.ask(url))).await;
        peers.extend(further.into_iter().filter(|peer| peer.cluster().is_some()));
        peers
    })
}

struct Asker<'a> {
    config: &'a Config,
    credentials: &'a TlsCredentials,
    timeout: Duration,
}

impl Asker<'_> {
    async fn ask(&self, url: &Url) -> Peer {
        let answer = self.answer(url).await.unwrap_or_else(|error| PeerAnswer::Silent(format!("{error:#}")));
        Peer { url: url.text().to_owned(), answer }
    }

    async fn answer(&self, url: &Url) -> Result<PeerAnswer> {
        let response = self.send(url, Request::get("/members")).await?;
        if response.status() != StatusCode::OK {
            return match self.waiting(url, &response) {
                Err(error) => self.holding(url).await.ok_or(error),
                waiting => waiting,
            };
        }
        let listed = RemoteCluster::parse(&response)?;
        let removals = Request::get(REMOVED).header(CLUSTER_ID, listed.cluster_id.to_string());
        let patient = Asker { timeout: STATE_TIMEOUT, ..*self };
        let (state, removals) =
            join(patient.send(url, Request::get(member_state::ROUTE)), self.send(url, removals)).await;
        // Older builds lack these routes. But a request that gets no answer must not pass for that.
        let state: MemberState = serde_json::from_slice(state?.body()).unwrap_or_default();
        let [removed, forced_out]: [Vec<MemberId>; 2] = serde_json::from_slice(removals?.body()).unwrap_or_default();
        // An older build stays up when it is excluded.
        if state.phase == Phase::Excluded {
            let lists_it = self.config.cluster.advertise_peer_urls.iter().any(|own| listed.has_url(own));
            ensure!(lists_it, "it stays out of Raft");
            return Ok(PeerAnswer::Holding(listed.cluster_id, state.high_water));
        }
        let told = state.data.filter(|data| data.history.cluster == listed.cluster_id);
        let (member, revision) = told.as_ref().map(|data| (data.member, data.revision)).unzip();
        let history = told.map_or_else(|| History::new(listed.cluster_id), |data| data.history);
        let initial_member = identity_from_flags(self.config).member_id;
        let initial_member = match listed.members.iter().find(|member| member.id == initial_member.0) {
            None => InitialSlot::Absent,
            Some(member) if member.client_urls.is_empty() => InitialSlot::Unstarted,
            Some(_) => InitialSlot::Started,
        };
        let own_urls = url_texts(&self.config.cluster.advertise_peer_urls);
        let former_voters = state.failed_over_from.iter().filter(|former| !former.is_learner);
        let has_failed_over_from_own_url =
            former_voters.flat_map(|former| &former.peer_urls).any(|url| own_urls.contains(url));
        Ok(PeerAnswer::Member(ClusterView {
            member,
            history: History { removed, forced_out, ..history },
            initial_member,
            has_served: listed.members.iter().any(|member| !member.client_urls.is_empty()),
            has_quorum: state.phase == Phase::Running,
            lists_asked_url: listed.has_url(url),
            lists_own_url: self.config.cluster.advertise_peer_urls.iter().any(|own| listed.has_url(own)),
            has_failed_over_from_own_url,
            revision,
            peer_urls: listed.members.into_iter().flat_map(|member| member.peer_urls).collect(),
        }))
    }

    /// Asks a member that does not serve whether its data lists this one.
    async fn holding(&self, url: &Url) -> Option<PeerAnswer> {
        let response = self.send(url, Request::get(member_state::ROUTE)).await.ok()?;
        let state: MemberState = serde_json::from_slice(response.body()).ok()?;
        let data = state.data.filter(|_| state.phase == Phase::Excluded)?;
        let is_own = |text: &String| self.config.cluster.advertise_peer_urls.iter().any(|own| own.text() == text);
        let lists_it = data.members.iter().flat_map(|member| &member.peer_urls).any(is_own);
        // A forced start needs its revision in any case. After a crash, its store may lack the newest members.
        (lists_it || self.config.cluster.force_new)
            .then_some(PeerAnswer::Holding(data.history.cluster, state.high_water))
    }

    /// Reads the answer of a member without data, and checks who gave it. A stale DNS record may lead to any pod.
    fn waiting(&self, url: &Url, response: &Response<Bytes>) -> Result<PeerAnswer> {
        let initial_member: WaitingInitialMember =
            serde_json::from_slice(response.body()).map_err(|_| refusal(response))?;
        let own = WaitingInitialMember::new(self.config, 0);
        ensure!(
            initial_member.cluster == own.cluster && initial_member.restores == own.restores,
            "it has no data, and would found another cluster: give all founders the same --initial-cluster, \
             --initial-cluster-token and --restore-from"
        );
        let is_there = self.config.cluster.initial.get(&initial_member.name).is_some_and(|urls| urls.contains(url));
        ensure!(is_there, "{:.100} answers there, unlike what --initial-cluster says", initial_member.name);
        Ok(PeerAnswer::Waiting { nonce: initial_member.nonce, has_agreed: initial_member.has_agreed })
    }

    async fn send(&self, url: &Url, request: axum::http::request::Builder) -> Result<Response<Bytes>> {
        within(self.timeout, send_request(url, self.credentials, request.body(Bytes::new())?)).await
    }
}
