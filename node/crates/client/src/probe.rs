//! Asks client URLs for the members' own states. That needs neither a login nor a quorum, and a member that waits
//! answers too.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::join_all;
use http_body_util::Full;
use hyper::{Request, Response, StatusCode, Uri, Version};
use kuorum_member::member_state::{self, MemberState};
use kuorum_net::http1;
use kuorum_net::tls::{self, HandshakeFailure, TlsCredentials};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::connection::ClusterEndpoints;
use super::tls::handshake_advice;

/// A member may need a second to find that its leader has no quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// The most URLs to ask that are not in `--endpoints`, and that only the answers name.
const UNNAMED_MAX: usize = 32;

pub struct Probe {
    pub url: String,
    pub answer: Answer,
}

pub enum Answer {
    Serves(MemberState),
    /// The member waits to start, and leaves all other requests unanswered.
    Waits(MemberState),
    /// No response came in time. The member may be paused, cut off, or waiting to start with an older build.
    Silent,
    /// The member listens, but TLS fails. The text names the endpoint, the reason and the remedy.
    TlsFailed(String),
    /// The member is down, or does not know the request.
    Failed,
}

impl Probe {
    pub fn state(&self) -> Option<&MemberState> {
        match &self.answer {
            Answer::Serves(state) | Answer::Waits(state) => Some(state),
            Answer::Silent | Answer::TlsFailed(_) | Answer::Failed => None,
        }
    }
}

pub async fn ask_one(members: &ClusterEndpoints, url: &str) -> Answer {
    timeout(ANSWER_TIMEOUT, ask(members, url)).await.unwrap_or(Answer::Silent)
}

pub async fn ask_all(members: &ClusterEndpoints, urls: &[String]) -> Vec<Probe> {
    join_all(urls.iter().map(|url| async move { Probe { url: url.clone(), answer: ask_one(members, url).await } }))
        .await
}

/// Asks the members that the answers list, and that have not been asked.
pub async fn ask_unnamed(members: &ClusterEndpoints, probes: &[Probe]) -> Vec<Probe> {
    let states = Vec::from_iter(probes.iter().filter_map(Probe::state));
    let listed = states.iter().flat_map(|state| &state.data).flat_map(|data| &data.members);
    let unheard = listed.filter(|member| !states.iter().any(|state| state.is_of(member)));
    let urls = Vec::from_iter(unheard.flat_map(|member| members.usable(&member.client_urls)));
    ask_further(members, probes, urls).await
}

/// Asks the pods that the answers name as siblings, but not as members. Such a pod may wait to join.
pub async fn ask_unlisted_pods(members: &ClusterEndpoints, probes: &[Probe]) -> Vec<Probe> {
    let states = Vec::from_iter(probes.iter().filter_map(Probe::state));
    let listed = Vec::from_iter(states.iter().flat_map(|state| &state.data).flat_map(|data| &data.members));
    let pods = states.iter().flat_map(|state| &state.pod);
    let mut urls = Vec::from_iter(pods.flat_map(|pod| members.usable(&pod.sibling_urls)));
    urls.retain(|url| listed.iter().all(|member| !member.client_urls.contains(url)));
    ask_further(members, probes, urls).await
}

async fn ask_further(members: &ClusterEndpoints, probes: &[Probe], mut urls: Vec<String>) -> Vec<Probe> {
    urls.retain(|url| probes.iter().all(|probe| probe.url != *url));
    urls.sort();
    urls.dedup();
    urls.truncate(UNNAMED_MAX);
    ask_all(members, &urls).await
}

/// Returns the state of each member once, since several URLs may lead to it.
pub fn states(probes: &[Probe]) -> Vec<MemberState> {
    let mut states: Vec<MemberState> = Vec::new();
    for state in probes.iter().filter_map(Probe::state) {
        if !states.iter().any(|known| known.is_same_member(state)) {
            states.push(state.clone());
        }
    }
    states
}

async fn ask(members: &ClusterEndpoints, url: &str) -> Answer {
    let response = match send(members, url).await {
        Ok(response) => response,
        Err(error) => return tls_failure(members, url, &error).await.map_or(Answer::Failed, Answer::TlsFailed),
    };
    let Ok(state) = serde_json::from_slice(response.body()) else { return Answer::Failed };
    match response.status() {
        StatusCode::OK => Answer::Serves(state),
        StatusCode::SERVICE_UNAVAILABLE => Answer::Waits(state),
        _ => Answer::Failed,
    }
}

/// Explains a failed request, if TLS is its cause. A TLS port closes a plain connection without a response, so only
/// a handshake shows that the port needs TLS.
async fn tls_failure(members: &ClusterEndpoints, url: &str, error: &anyhow::Error) -> Option<String> {
    let Some(address) = url.strip_prefix("http://") else {
        let reason = tls::failure_in(error)?;
        let advice = handshake_advice(HandshakeFailure::of(error));
        return Some(format!("cannot connect to {url}: {reason}; {advice}"));
    };
    let serves_tls = match send(members, &format!("https://{address}")).await {
        Ok(_) => true,
        Err(error) => tls::failure_in(&error).is_some(),
    };
    serves_tls.then(|| format!("{url} serves only TLS: call https://{address}, with --cacert, --cert and --key"))
}

async fn send(members: &ClusterEndpoints, url: &str) -> Result<Response<Bytes>> {
    let request = Request::get(member_state::ROUTE).version(Version::HTTP_10).body(Full::default())?;
    if let Some(path) = url.strip_prefix("unix://") {
        return http1::exchange(UnixStream::connect(path).await?, request, ANSWER_BYTES_MAX).await;
    }
    let uri: Uri = url.parse()?;
    if uri.scheme_str() != Some("https") {
        let address = (uri.host().unwrap_or_default().trim_matches(['[', ']']), uri.port_u16().unwrap_or(80));
        return http1::exchange(TcpStream::connect(address).await?, request, ANSWER_BYTES_MAX).await;
    }
    let credentials = TlsCredentials::load(&members.access.tls)?;
    // An older build would log a rejected connection if it knew none of the protocols.
    let connector = TlsConnector::from(credentials.for_outgoing(&[member_state::PROTOCOL, b"http/1.1"]));
    let socket = kuorum_net::channel::connect_tls(uri, connector).await?.into_inner();
    http1::exchange(socket, request, ANSWER_BYTES_MAX).await
}
