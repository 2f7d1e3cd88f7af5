//! Asks all known peer URLs who is there. The planner decides from the answers how this member starts.
//!
//! A peer either serves a cluster, waits without data to bootstrap one, holds data while it is excluded from Raft, or
//! is silent. See [`PeerAnswer`].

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

/// The most URLs that are asked in addition, because the known peers list them.
const LEARNED_URLS_MAX: usize = 16;
/// A member may take a second more to find out whether it has a quorum.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The answer of an initial member without data.
#[derive(Serialize, Deserialize)]
pub(crate) struct WaitingInitialMember {
    name: String,
    /// The cluster id that follows from the member's flags.
    cluster: ClusterId,
    /// Whether the member has `--restore-from`.
    restores: bool,
    nonce: u64,
    pub(crate) has_agreed: bool,
}

impl WaitingInitialMember {
    /// Returns this member's own answer, before it has agreed to bootstrap.
    pub(crate) fn new(config: &Config, nonce: u64) -> Self {
        Self {
            name: config.member.name.clone(),
            cluster: identity_from_flags(config).cluster_id,
            restores: config.restore.is_some(),
            nonce,
            has_agreed: false,
        }
    }
}

/// Asks the known peers, and then the further members that they list: the leader may be one of those.
pub(crate) fn poll(config: &Config, timeout: Duration) -> Result<Vec<Peer>> {
    poll_at(config, &known_peers::urls(config), timeout)
}

/// Notifies the members at these URLs that their cluster has a standby. The answers do not matter.
pub(crate) fn call_as_standby(config: &Config, urls: &[Url]) -> Result<()> {
    http::run(config, async |credentials| {
        let client = PeerClient { config, credentials, timeout: QUICK_TIMEOUT };
        join_all(urls.iter().map(|url| client.send(url, Request::get(STANDBY_CALL)))).await;
    })
}

/// Notifies the members at these URLs that they were dropped. The next poll shows whether they have stopped.
pub(crate) fn send_notice(config: &Config, urls: &[Url], notice: &ForcedNotice) -> Result<()> {
    let body = Bytes::from(serde_json::to_vec(notice)?);
    http::run(config, async |credentials| {
        let posts = urls.iter().map(async |url| {
            let request = Request::post(FORCED).header(CLUSTER_ID, notice.history.cluster.to_string());
            within(QUICK_TIMEOUT, send_request(url, credentials, request.body(body.clone())?)).await
        });
        join_all(posts).await;
    })
}

/// Fetches the states of this member and its known peers. Each member that answers is listed once, and this one first.
pub(crate) fn states(config: &Config) -> Result<Vec<MemberState>> {
    let urls = [config.cluster.advertise_peer_urls.clone(), known_peers::urls(config)].concat();
    let responses = http::run(config, async |credentials| {
        let client = PeerClient { config, credentials, timeout: STATE_TIMEOUT };
        join_all(urls.iter().map(|url| client.send(url, Request::get(member_state::ROUTE)))).await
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

/// Asks who is at each of these URLs, and does not follow the member lists in the answers.
pub(crate) fn ask_only(config: &Config, urls: &[Url], timeout: Duration) -> Result<Vec<Peer>> {
    http::run(config, async |credentials| {
        let client = PeerClient { config, credentials, timeout };
        join_all(urls.iter().map(|url| client.ask(url))).await
    })
}

/// Asks who is at each of the `known` URLs, and then at the further URLs in their member lists. A further peer is
/// returned only if it serves a cluster.
pub(crate) fn poll_at(config: &Config, known: &[Url], timeout: Duration) -> Result<Vec<Peer>> {
    http::run(config, async |credentials| {
        let client = PeerClient { config, credentials, timeout };
        let mut peers = join_all(known.iter().map(|url| client.ask(url))).await;

        let learned = learned_urls(config, known, &peers);
        let further_peers = join_all(learned.iter().take(LEARNED_URLS_MAX).map(|url| client.ask(url))).await;
        peers.extend(further_peers.into_iter().filter(|peer| peer.cluster().is_some()));
        peers
    })
}

/// Returns the peer URLs that `peers` list, sorted, without the `known` ones and this member's own.
fn learned_urls(config: &Config, known: &[Url], peers: &[Peer]) -> Vec<Url> {
    let mut learned = Vec::new();
    for cluster in peers.iter().filter_map(Peer::cluster) {
        for text in &cluster.peer_urls {
            let Ok(url) = Url::parse(text) else { continue };
            let own_initial = &config.cluster.initial[&config.member.name];
            let mut excluded = known.iter().chain(own_initial).chain(&config.cluster.advertise_peer_urls);
            if !excluded.any(|other| other.is_same_endpoint(&url)) {
                learned.push(url);
            }
        }
    }
    learned.sort();
    learned.dedup();
    learned
}

/// Sends requests to peer URLs, each with a timeout.
struct PeerClient<'a> {
    config: &'a Config,
    credentials: &'a TlsCredentials,
    timeout: Duration,
}

impl PeerClient<'_> {
    /// Asks who is at `url`. Any failure gives a silent peer, with the error as its reason.
    async fn ask(&self, url: &Url) -> Peer {
        let answer = self.answer(url).await.unwrap_or_else(|error| PeerAnswer::Silent(format!("{error:#}")));
        Peer { url: url.text().to_owned(), answer }
    }

    /// Fetches the member list at `url`, and classifies the peer by it. An error means that the answer is of no use.
    async fn answer(&self, url: &Url) -> Result<PeerAnswer> {
        let response = self.send(url, Request::get("/members")).await?;
        if response.status() != StatusCode::OK {
            // The peer does not serve. It either has no data, or has data and is excluded from Raft.
            return match self.waiting_answer(url, &response) {
                Ok(waiting) => Ok(waiting),
                Err(error) => self.holding_answer(url).await.ok_or(error),
            };
        }
        let listed = RemoteCluster::parse(&response)?;

        let slow_client = PeerClient { timeout: STATE_TIMEOUT, ..*self };
        let state_request = slow_client.send(url, Request::get(member_state::ROUTE));
        let removals_request = self.send(url, Request::get(REMOVED).header(CLUSTER_ID, listed.cluster_id.to_string()));
        let (state, removals) = join(state_request, removals_request).await;
        // Older builds do not have these routes, so an invalid body counts as empty. A request without an answer fails.
        let state: MemberState = serde_json::from_slice(state?.body()).unwrap_or_default();
        let [removed, forced_out]: [Vec<MemberId>; 2] = serde_json::from_slice(removals?.body()).unwrap_or_default();

        let lists_own_url = self.config.cluster.advertise_peer_urls.iter().any(|own| listed.has_url(own));
        // An older build keeps serving its member list when it is excluded.
        if state.phase == Phase::Excluded {
            ensure!(lists_own_url, "that member stays out of Raft, and does not list this member");
            return Ok(PeerAnswer::Holding(listed.cluster_id, state.high_water));
        }

        let has_failed_over_from_own_url = self.was_dropped_in_failover(&state);
        let data = state.data.filter(|data| data.history.cluster == listed.cluster_id);
        let member = data.as_ref().map(|data| data.member);
        let revision = data.as_ref().map(|data| data.revision);
        let history = match data {
            Some(data) => data.history,
            None => History::new(listed.cluster_id),
        };
        Ok(PeerAnswer::Member(ClusterView {
            member,
            history: History { removed, forced_out, ..history },
            initial_member: self.initial_slot_in(&listed),
            has_served: listed.members.iter().any(|member| !member.client_urls.is_empty()),
            has_quorum: state.phase == Phase::Running,
            lists_asked_url: listed.has_url(url),
            lists_own_url,
            has_failed_over_from_own_url,
            revision,
            peer_urls: listed.members.into_iter().flat_map(|member| member.peer_urls).collect(),
        }))
    }

    /// Returns whether a cluster lists the id that this member's flags give it, and whether that id has ever started.
    fn initial_slot_in(&self, listed: &RemoteCluster) -> InitialSlot {
        let initial_id = identity_from_flags(self.config).member_id;
        match listed.members.iter().find(|member| member.id == initial_id.0) {
            None => InitialSlot::Absent,
            Some(member) if member.client_urls.is_empty() => InitialSlot::Unstarted,
            Some(_) => InitialSlot::Started,
        }
    }

    /// Returns true if the peer is a former standby, whose failover dropped a voter at one of this member's peer URLs.
    fn was_dropped_in_failover(&self, peer: &MemberState) -> bool {
        let own_urls = url_texts(&self.config.cluster.advertise_peer_urls);
        let former_voters = peer.failed_over_from.iter().filter(|former| !former.is_learner);
        former_voters.flat_map(|former| &former.peer_urls).any(|url| own_urls.contains(url))
    }

    /// Asks a peer that does not serve for its state. Returns an answer only if the peer is excluded from Raft, and has
    /// data that concerns this member: the data lists this member, or this start has `--force-new-cluster`.
    async fn holding_answer(&self, url: &Url) -> Option<PeerAnswer> {
        let response = self.send(url, Request::get(member_state::ROUTE)).await.ok()?;
        let state: MemberState = serde_json::from_slice(response.body()).ok()?;
        if state.phase != Phase::Excluded {
            return None;
        }
        let data = state.data?;

        let own_urls = url_texts(&self.config.cluster.advertise_peer_urls);
        let lists_own_url = data.members.iter().flat_map(|member| &member.peer_urls).any(|url| own_urls.contains(url));
        // A forced start needs the peer's revision in any case. After a crash, a store may be missing the newest
        // members.
        if !lists_own_url && !self.config.cluster.force_new {
            return None;
        }
        Some(PeerAnswer::Holding(data.history.cluster, state.high_water))
    }

    /// Parses the answer of an initial member without data. Fails if it is another answer, if the peer has other
    /// bootstrap flags, or if the peer is not the member that --initial-cluster puts at `url`.
    fn waiting_answer(&self, url: &Url, response: &Response<Bytes>) -> Result<PeerAnswer> {
        let peer: WaitingInitialMember = serde_json::from_slice(response.body()).map_err(|_| refusal(response))?;

        let own = WaitingInitialMember::new(self.config, 0);
        ensure!(
            peer.cluster == own.cluster && peer.restores == own.restores,
            "that member has no data, and its flags would bootstrap another cluster: give all initial members the same \
             --initial-cluster, --initial-cluster-token and --restore-from"
        );

        // A stale DNS record may lead to any pod.
        let is_expected = self.config.cluster.initial.get(&peer.name).is_some_and(|urls| urls.contains(url));
        ensure!(
            is_expected,
            "member {:.100} answers at this URL, but --initial-cluster does not give it this URL: check that flag \
             and DNS",
            peer.name
        );
        Ok(PeerAnswer::Waiting { nonce: peer.nonce, has_agreed: peer.has_agreed })
    }

    /// Sends a request without a body. Fails if no response comes within the timeout.
    async fn send(&self, url: &Url, request: axum::http::request::Builder) -> Result<Response<Bytes>> {
        within(self.timeout, send_request(url, self.credentials, request.body(Bytes::new())?)).await
    }
}
