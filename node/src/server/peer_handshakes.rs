//! Tests whether this member could connect to its peers again.
//!
//! Peer connections last for months, and certificates are verified only when a connection is opened. A CA rotation that
//! misses a machine would therefore go unnoticed until a restart cuts that member off. This job makes a new TLS
//! connection to each connected peer, and passes the refusals to the member's report. It never touches the open
//! connections.
//!
//! The test is an HTTP request, which members of every build answer. A handshake alone would not do, because a TLS 1.3
//! client finishes it before the server has verified the client's certificate.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use hyper::Request;
use kuorum_api::service::Node;
use kuorum_base::{info, warn};
use kuorum_config::{Scheme, Url};
use kuorum_lifecycle::peers::http::{send_request, within};
use kuorum_net::tls::CertificateRefusal;
use kuorum_proto::kuorum::v1::RefusedHandshake;
use kuorum_state::cluster::{Member, MemberId};

/// The pause between two tests while all peers accept. Each test costs both sides one signature.
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a refusal. Both sides reload their files within this time.
const REFUSED_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Tests the peers for as long as the member runs.
pub(super) async fn run(node: &Node) {
    let mut refused_before = BTreeSet::new();
    loop {
        tokio::time::sleep(if refused_before.is_empty() { INTERVAL } else { REFUSED_INTERVAL }).await;

        // A peer without a direct connection is reported already, as unreachable or as blocked.
        let mut peers = node.members.list();
        peers.retain(|peer| node.peers.transport.is_dialled(peer.id));
        let results = join_all(peers.iter().map(|peer| test_peer(node, peer))).await;
        let mut refused: Vec<RefusedHandshake> = results.into_iter().flatten().collect();

        // A single refusal may be a peer that is stopping, or files that are being replaced on both sides.
        let refused_now = refused.iter().map(|refusal| refusal.id).collect();
        refused.retain(|refusal| refused_before.contains(&refusal.id));
        refused_before = refused_now;

        let reported_before = node.monitor.set_refused_handshakes(refused.clone());
        log_changes(&reported_before, &refused);
    }
}

/// Returns the first refusal, unless the peer can be reached at another of its URLs.
async fn test_peer(node: &Node, peer: &Member) -> Option<RefusedHandshake> {
    let urls: Vec<Url> = peer.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    let uses_tls = |url: &Url| matches!(url.scheme(), Scheme::Https | Scheme::Unixs);
    if !urls.iter().all(uses_tls) {
        return None;
    }

    let mut first_refusal = None;
    for url in &urls {
        let request = Request::get("/version").body(Bytes::new()).expect("the path is valid");
        let Err(error) = within(TIMEOUT, send_request(url, &node.own.tls.peers, request)).await else { return None };
        if first_refusal.is_none() {
            first_refusal = refusal_in(&error);
        }
    }

    let (is_refused_by_peer, reason) = match first_refusal? {
        CertificateRefusal::ByClient(reason) => (false, reason),
        CertificateRefusal::ByServer(reason) => (true, reason),
    };
    Some(RefusedHandshake { id: peer.id.0, is_refused_by_peer, reason })
}

/// Returns `None` for an error that says nothing about certificates, such as one of the network.
fn refusal_in(error: &anyhow::Error) -> Option<CertificateRefusal> {
    if let Some(refusal) = CertificateRefusal::of(error) {
        return Some(refusal);
    }
    // A member compares the source address with the certificate after the handshake, and then sends no alert.
    let is_after_handshake = error.is::<hyper::Error>();
    is_after_handshake.then(|| CertificateRefusal::ByServer("it closes the connection after the handshake".to_owned()))
}

/// Logs each refusal that has begun or ended.
fn log_changes(before: &[RefusedHandshake], now: &[RefusedHandshake]) {
    let lists = |refusals: &[RefusedHandshake], id: u64| refusals.iter().any(|refusal| refusal.id == id);
    for refusal in now {
        if !lists(before, refusal.id) {
            warn!(
                "a peer is still connected, but new connections to it fail because a certificate is refused",
                "remote-peer-id" = MemberId(refusal.id).to_string(),
                "refused-by" = if refusal.is_refused_by_peer { "the peer" } else { "this member" },
                reason = refusal.reason.as_str()
            );
        }
    }
    for refusal in before {
        if !lists(now, refusal.id) {
            info!("the refusal of new peer connections has ended", "remote-peer-id" = MemberId(refusal.id).to_string());
        }
    }
}
