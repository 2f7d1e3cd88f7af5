//! Logs rejected connections, at a bounded rate. The message and the field names are etcd's.

use std::cell::RefCell;
use std::net::IpAddr;
use std::time::Duration;

use kuorum_base::warn;
use kuorum_net::tls::ClientCertificate;
use tokio::time::Instant;

use super::client::ClientState;
use super::listener::ListenerRole;

/// Log lines about rejected connections, per I/O worker and second.
const LOG_LINES_MAX: u32 = 20;
/// A peer dials several times a second. Its rejections would bury the line that says why this member waits.
const PEER_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// How many rejections of peers an I/O worker remembers. Further ones are logged each time.
const PEER_REJECTIONS_MAX: usize = 32;

/// The details that are logged about a rejected client.
#[derive(Default)]
pub(super) struct HandshakeDetails {
    /// The SNI name.
    pub(super) server_name: String,
    pub(super) presented: ClientCertificate,
}

#[derive(PartialEq, Eq)]
struct PeerRejection {
    from: IpAddr,
    subject: Option<String>,
    error: String,
}

/// The lines that one I/O worker has logged lately.
#[derive(Default)]
struct RateLimit {
    second_began: Option<Instant>,
    lines_in_second: u32,
    peers: Vec<(PeerRejection, Instant)>,
}

thread_local! {
    static RATE_LIMIT: RefCell<RateLimit> = RefCell::default();
}

impl RateLimit {
    /// Whether to log a rejection. `peer` is `None` for that of a client.
    fn admits(&mut self, peer: Option<PeerRejection>, now: Instant) -> bool {
        self.peers.retain(|(_, logged)| now - *logged < PEER_REPEAT_INTERVAL);
        if self.peers.iter().any(|(logged, _)| Some(logged) == peer.as_ref()) {
            return false;
        }

        if self.second_began.is_none_or(|began| now - began >= Duration::from_secs(1)) {
            self.second_began = Some(now);
            self.lines_in_second = 0;
        }
        if self.lines_in_second == LOG_LINES_MAX {
            return false;
        }

        self.lines_in_second += 1;
        if let Some(peer) = peer
            && self.peers.len() < PEER_REJECTIONS_MAX
        {
            self.peers.push((peer, now));
        }
        true
    }
}

pub(super) fn log_rejection(client: &ClientState, details: &HandshakeDetails, error: &str) {
    let certificate = details.presented.certificate();
    let is_peer = client.role == ListenerRole::Peer;
    let peer = is_peer.then(|| PeerRejection {
        from: client.address.ip(),
        subject: certificate.map(|certificate| certificate.subject.text.clone()),
        error: error.to_owned(),
    });
    if !RATE_LIMIT.with_borrow_mut(|limit| limit.admits(peer, Instant::now())) {
        return;
    }

    let message =
        if is_peer { "rejected connection on peer endpoint" } else { "rejected connection on client endpoint" };
    let address = client.address.to_string();
    match certificate {
        None => warn!(message, "remote-addr" = address, "server-name" = details.server_name, error = error),
        Some(certificate) => warn!(
            message,
            "remote-addr" = address,
            "server-name" = details.server_name,
            subject = certificate.subject.text,
            "not-after" = certificate.not_after(),
            "ip-addresses" = certificate.names().ips.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "dns-names" = certificate.names().dns,
            error = error
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(error: &str) -> Option<PeerRejection> {
        Some(PeerRejection { from: IpAddr::from([127, 0, 0, 1]), subject: None, error: error.to_owned() })
    }

    #[test]
    fn a_peer_is_logged_again_only_for_another_reason_or_after_a_while() {
        let (mut limit, now) = (RateLimit::default(), Instant::now());
        assert!(limit.admits(peer("expired"), now));
        assert!(!limit.admits(peer("expired"), now + Duration::from_secs(29)));
        assert!(limit.admits(peer("unknown CA"), now + Duration::from_secs(29)));
        assert!(limit.admits(peer("expired"), now + PEER_REPEAT_INTERVAL));
    }

    #[test]
    fn clients_are_logged_up_to_a_limit_in_each_second() {
        let (mut limit, now) = (RateLimit::default(), Instant::now());
        assert!((0..LOG_LINES_MAX).all(|_| limit.admits(None, now)));
        assert!(!limit.admits(None, now));
        assert!(limit.admits(None, now + Duration::from_secs(1)));
    }
}
