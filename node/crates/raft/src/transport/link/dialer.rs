//! The thread of a link: it dials the peer, writes to the connection, and dials again.
//!
//! The exit of a peer's process is detected at once. The OS closes its connections. The end of the inbound one makes
//! the link probe its own ([`super::PeerLink::probe`]), and redialling the same address finds nothing listening. A peer
//! that is only slow still accepts the connection, and a partitioned one does not respond at all.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kuorum_base::backoff::Backoff;
use kuorum_base::clock::now_ms;
use kuorum_base::error_text::CLUSTER_MISMATCH;
use kuorum_base::warn;

use super::writer::{LinkWriter, WriteEnd};
use super::{BACKOFF_MIN, CLAIMED_FOR, REDIAL_MAX, REDIAL_NOT_LISTENING_MAX, now};
use crate::transport::LinkFailure;
use crate::transport::dial::{DialError, Dialed, OfferTarget, ResolvedPeer};
use crate::transport::handshake::PeerStream;
use crate::transport::inbound::InboundConnections;
use crate::transport::route::{DialBack, Route};

/// How often a connected link looks whether the peer has dialled back. It limits the rate of offers.
const DIAL_BACK_CHECK: Duration = Duration::from_millis(250);
/// The time after a start within which the members of the same cluster have called.
const CALLED_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Dialer {
    writer: LinkWriter,
    inbound: Arc<InboundConnections>,
    started: Instant,
    /// The last warnings about this link, so that each is logged once. The second is for claimed URLs, which are
    /// dialled in turn with the others.
    last_warnings: [String; 2],
    /// The address of the last connection, if it should be redialled at once.
    last_peer: Option<ResolvedPeer>,
    /// The URL that was dialled last, and whether it is a claimed one.
    url: String,
    is_claimed: bool,
}

impl Dialer {
    pub(super) fn new(writer: LinkWriter, inbound: Arc<InboundConnections>) -> Self {
        Self {
            writer,
            inbound,
            started: now(),
            last_warnings: Default::default(),
            last_peer: None,
            url: String::new(),
            is_claimed: false,
        }
    }

    pub(super) fn run(mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, REDIAL_MAX);
        let mut attempt = 0;
        let mut failed = 0;
        loop {
            let last_peer = self.last_peer.take();
            let dialed = self.dial(last_peer.as_ref(), attempt, failed);
            failed = if dialed.is_ok() && !self.is_claimed { 0 } else { failed + 1 };
            if matches!(dialed, Err(DialError::NotListening(_))) {
                backoff.shorten_to(REDIAL_NOT_LISTENING_MAX);
            }
            match dialed {
                Ok((dialed, peer)) => {
                    backoff.reset();
                    if self.write_all(dialed, peer).is_none() {
                        return;
                    }
                }
                Err(error) => self.dial_failed(&error, last_peer.as_ref()),
            }
            attempt += 1;
            let delay = if self.last_peer.is_some() { Duration::ZERO } else { backoff.delay() };
            if self.writer.shared.backoff(delay).is_none() {
                return;
            }
            backoff.advance();
        }
    }

    /// Dials the peer's last address, or else its URLs in rotation, and performs the handshake.
    fn dial(
        &mut self,
        last_peer: Option<&ResolvedPeer>,
        attempt: usize,
        failed: usize,
    ) -> Result<(Dialed, ResolvedPeer), DialError> {
        let LinkWriter { shared, params, .. } = &mut self.writer;
        if let Some(peer) = last_peer {
            return Ok((params.dial_resolved(peer)?, peer.clone()));
        }
        let queue = shared.queue.lock();
        params.hello.peer_urls.clone_from(&queue.local_urls);
        let url = queue.url(attempt, failed).map(|(url, is_claimed)| (url.clone(), is_claimed));
        drop(queue);
        (self.url, self.is_claimed) = url.ok_or_else(|| DialError::Io("the member has no peer URL".to_owned()))?;
        params.dial_url(&self.url)
    }

    fn dial_failed(&mut self, error: &DialError, last_peer: Option<&ResolvedPeer>) {
        let (DialError::Io(text) | DialError::NotListening(text) | DialError::Refused(_, text)) = error;
        self.warn_once(match error {
            DialError::Refused(..) => LinkFailure::from_refusal(text),
            DialError::Io(_) | DialError::NotListening(_) => LinkFailure::Other(text),
        });
        let LinkWriter { shared, params, handler } = &self.writer;
        if !self.is_claimed {
            shared.queue.lock().dial_error = Some(text.clone());
        }
        match error {
            DialError::NotListening(_) if last_peer.is_some() && params.hello.stream == PeerStream::Messages => {
                handler.exited(params.hello.to);
            }
            // Anyone can make this member dial them, so only a known member at its listed URL is trusted.
            DialError::Refused(reason, detail) if shared.peer_metrics.get().is_some() && self.is_listed_url() => {
                handler.refused(params.hello.to, *reason, detail);
            }
            DialError::Io(_) | DialError::NotListening(_) | DialError::Refused(..) => {}
        }
        self.writer.disconnect(None);
    }

    /// Writes to a connection until it ends. One that lasted a while is redialled at once, at the same address. Returns
    /// `None` when the link stops.
    fn write_all(&mut self, dialed: Dialed, peer: ResolvedPeer) -> Option<()> {
        let begun = now();
        let takes_offers = dialed.welcome.takes_offers;
        let target = OfferTarget { params: self.writer.params.clone(), peer: peer.clone() };
        let attached = self.writer.attach(dialed, Route::Direct).expect("a direct connection replaces any other");
        self.last_warnings = Default::default();
        let mut queue = self.writer.shared.queue.lock();
        queue.offer_target = takes_offers.then(|| target.clone());
        queue.claimed_at = self.is_claimed.then_some(begun);
        queue.dial_error.take_if(|_| !self.is_claimed);
        drop(queue);
        let mut offers = Offers { target, takes_offers, dial_back: DialBack::new(0), has_warned: false };
        let mut checked = Duration::ZERO;
        let mut is_confirmed = !self.is_claimed;
        let end = self.writer.write_all(attached, || {
            let age = begun.elapsed();
            if age < checked + DIAL_BACK_CHECK {
                return Ok(());
            }
            checked = age;
            if !is_confirmed && self.is_listed_url() {
                is_confirmed = true;
                self.writer.shared.queue.lock().dial_error = None;
            }
            if is_confirmed {
                offers.check(&self.inbound, now_ms(begun));
            } else if age > CLAIMED_FOR {
                return Err(io::Error::other("the URL that the peer advertises is not in the member list"));
            }
            Ok(())
        });
        self.writer.shared.queue.lock().offer_target = None;
        let WriteEnd::Failed(error) = end else { return None };
        self.warn_once(LinkFailure::Other(&format!("lost the connection to the member: {error}")));
        self.last_peer = (begun.elapsed() >= BACKOFF_MIN && !self.is_claimed).then_some(peer);
        Some(())
    }

    fn warn_once(&mut self, failure: LinkFailure<'_>) {
        let hello = &self.writer.params.hello;
        // Start scripts empty a member whose log has exactly this error. One that other members call is not the stale
        // one.
        let is_stale = || self.started.elapsed() >= CALLED_WITHIN && self.inbound.is_empty();
        let (what, detail) = match failure {
            LinkFailure::ClusterMismatch { message, detail } if is_stale() => (message, Some(detail)),
            LinkFailure::ClusterMismatch { message, .. } | LinkFailure::Other(message) => (message, None),
        };
        let last_warning = &mut self.last_warnings[usize::from(self.is_claimed)];
        if last_warning == detail.unwrap_or(what) {
            return;
        }
        detail.unwrap_or(what).clone_into(last_warning);
        let peer = hello.to.to_string();
        let stream = format!("{:?}", hello.stream);
        match detail {
            Some(detail) => warn!(
                "request sent was ignored by remote peer due to cluster ID mismatch",
                "remote-peer-id" = peer,
                detail = detail,
                error = CLUSTER_MISMATCH
            ),
            None => warn!("a peer can't be reached", "remote-peer-id" = peer, stream = stream, error = what),
        }
    }

    /// Whether the member list has the URL that was dialled last.
    fn is_listed_url(&self) -> bool {
        self.writer.shared.queue.lock().urls.contains(&self.url)
    }
}

/// Offers connections to a connected peer that does not dial back.
struct Offers {
    target: OfferTarget,
    takes_offers: bool,
    dial_back: DialBack,
    has_warned: bool,
}

impl Offers {
    /// `age_ms` is that of this member's connection to the peer.
    fn check(&mut self, inbound: &Arc<InboundConnections>, age_ms: u64) {
        let hello = &self.target.params.hello;
        let route = inbound.route_from(hello.to, hello.stream);
        let needs_offer = self.dial_back.needs_offer(route, age_ms);
        if needs_offer && self.takes_offers {
            inbound.offer(self.target.clone());
        }
        // A peer that only hangs does not dial back either, but takes no offer.
        let is_blocked = if self.takes_offers { route == Some(Route::Reversed) } else { needs_offer };
        if is_blocked && hello.stream == PeerStream::Messages && !std::mem::replace(&mut self.has_warned, true) {
            let consequence = match self.takes_offers {
                true => "the peer answers over connections that this member opens",
                false => "the peer can't answer this member: it runs an older build, or it hangs",
            };
            warn!(
                "this member reaches a peer that does not reach it; open this member's peer URLs to that peer",
                "remote-peer-id" = hello.to.to_string(),
                "local-peer-urls" = hello.peer_urls.join(","),
                consequence = consequence
            );
        }
    }
}
