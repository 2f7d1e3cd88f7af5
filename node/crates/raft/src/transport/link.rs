//! The outbound link to one peer for one stream: a queue, and the connection to which it is written.
//!
//! Sending never blocks. A frame that can't be sent is dropped, as on a network: Raft retries, and the sender of a
//! request is notified. Urgent frames overtake bulk frames.
//!
//! - [`dialer`]: the link's thread, which dials the peer
//! - [`reversed`]: connections that the peer offers
//! - [`writer`]: writing to either kind

mod dialer;
mod reversed;
mod writer;

use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use kuorum_base::metrics;
use kuorum_state::cluster::Level;
use parking_lot::{Condvar, Mutex};

use self::dialer::Dialer;
pub(super) use self::writer::LinkWriter;
use super::PeerHandler;
use super::dial::{DialParams, OfferTarget};
use super::frame::{self, FrameKind};
use super::handshake::PeerStream;
use super::inbound::InboundConnections;
use super::route::Route;
use super::socket::{PeerSocket, SocketCloser};

/// Bytes that may be queued. Beyond it frames are dropped, and Raft probes until the peer keeps up again.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bytes queued while there is no connection: a few messages to send as soon as there is one.
const UNCONNECTED_BYTES_MAX: usize = 1 << 20;
/// The reconnect backoff. It is short at first, because a member that restarts is soon back.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub const REDIAL_MAX: Duration = Duration::from_millis(500);
/// The longest backoff while nothing listens at the peer's address. It is etcd's rate of dialling. A member that
/// returns without its data learns of that only from a call, and waits for one.
pub const REDIAL_NOT_LISTENING_MAX: Duration = Duration::from_millis(100);
/// How many claimed URLs are tried. Seven members with two URLs each may have swapped addresses.
const CLAIMED_MAX: usize = 12;
/// How long a connection to a claimed URL lasts, unless the member list confirms that URL.
const CLAIMED_FOR: Duration = Duration::from_secs(10);

/// A running link. It runs until [`PeerLink::stop`].
pub(super) struct PeerLink {
    pub(super) writer: LinkWriter,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct LinkShared {
    queue: Mutex<LinkQueue>,
    /// Wakes the thread that writes.
    changed: Condvar,
    /// Wakes the dialer from its backoff.
    redial: Condvar,
    /// Set once the peer is a known member. A guest creates no metric series.
    peer_metrics: OnceLock<metrics::PeerMetrics>,
}

#[derive(Default)]
struct LinkQueue {
    urgent: Vec<u8>,
    bulk: Vec<u8>,
    connection: Option<Connection>,
    /// How many connections there have been.
    connections: u64,
    /// Why the last dial of a listed URL failed. `None` once this member has connected to one.
    dial_error: Option<String>,
    /// When this member last connected to a claimed URL.
    claimed_at: Option<Instant>,
    /// Where the peer takes offers, while there is a direct connection to it.
    offer_target: Option<OfferTarget>,
    /// A snapshot transfer that waits for the peer to offer a connection.
    awaited_transfer: Option<Sender<PeerSocket>>,
    urls: Vec<String>,
    local_urls: Vec<String>,
    /// URLs that the peer claimed in its handshake, or may have moved to. This member may have missed their ConfChange.
    /// But anyone can connect and make such a claim.
    claimed_urls: Vec<String>,
    /// The connection must be probed.
    should_probe: bool,
    /// The peer has connected to this member since the last dial, so it is up.
    has_connected: bool,
    stopping: bool,
}

/// The connection that carries a link's queue.
struct Connection {
    serial: u64,
    route: Route,
    /// Closes it when the link stops, which aborts a running write.
    closer: SocketCloser,
    since: Instant,
    /// The highest feature level that the peer stated on it.
    level_max: Option<Level>,
}

/// The outcome of a writer's wait for frames.
enum Taken {
    Frames,
    /// The connection must be probed again soon.
    Suspect,
    Replaced,
    Stopped,
}

impl LinkWriter {
    /// Queues a frame. Returns false if it was dropped because the queue is full.
    pub(super) fn send(&self, urgent: bool, kind: FrameKind, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut queue = self.shared.queue.lock();
        let bytes_max = match (&queue.connection, self.params.hello.stream) {
            (Some(_), _) => QUEUE_BYTES_MAX,
            // Raft messages may be lost, but a request has a waiter and must fail at once.
            (None, PeerStream::Messages) => UNCONNECTED_BYTES_MAX,
            (None, PeerStream::Requests | PeerStream::Snapshot) => return false,
        };
        let waiting = queue.urgent.len() + queue.bulk.len();
        if waiting > bytes_max {
            return false;
        }
        let buffer = if urgent { &mut queue.urgent } else { &mut queue.bulk };
        frame::write(buffer, kind, write);
        drop(queue);
        if waiting == 0 {
            self.shared.changed.notify_one();
        }
        true
    }
}

impl PeerLink {
    /// Starts a link that dials these URLs.
    pub(super) fn start(
        params: DialParams,
        urls: Vec<String>,
        handler: Arc<dyn PeerHandler>,
        inbound: Arc<InboundConnections>,
    ) -> io::Result<Self> {
        let local_urls = params.hello.peer_urls.clone();
        let queue = Mutex::new(LinkQueue { urls, local_urls, ..LinkQueue::default() });
        let writer = LinkWriter { shared: Arc::new(LinkShared { queue, ..LinkShared::default() }), params, handler };
        let dialer = Dialer::new(writer.clone(), inbound);
        let thread = std::thread::Builder::new().name("peer-out".into()).spawn(move || dialer.run())?;
        Ok(Self { writer, thread })
    }

    /// Marks the peer as a known member. From now on its refusals are trusted, and it has metrics.
    pub(super) fn mark_member(&self, peer_metrics: impl FnOnce() -> metrics::PeerMetrics) {
        self.writer.shared.peer_metrics.get_or_init(|| {
            let peer_metrics = peer_metrics();
            peer_metrics.known.set(1.0);
            if self.writer.params.hello.stream == PeerStream::Messages && self.connected_for().is_some() {
                peer_metrics.active.set(1.0);
            }
            peer_metrics
        });
    }

    /// Has the link probe its connection, which may have ended.
    pub(super) fn probe(&self) {
        self.writer.shared.queue.lock().should_probe = true;
        self.writer.shared.changed.notify_one();
    }

    /// Reports that the peer has connected and advertises these URLs. The link redials without further backoff.
    pub(super) fn dial_back(&self, urls: &[String]) {
        self.set_claimed_urls(urls);
        self.writer.shared.queue.lock().has_connected = true;
        self.writer.shared.redial.notify_one();
    }

    /// Sets the URLs to try if the peer is not at those in the member list.
    pub(super) fn set_claimed_urls(&self, urls: &[String]) {
        let mut queue = self.writer.shared.queue.lock();
        // A peer that is known to use TLS is never dialled without it.
        let may_be_plain = queue.urls.iter().any(|url| is_plain(url));
        let is_new = |url: &&String| !queue.urls.contains(url) && (may_be_plain || !is_plain(url));
        queue.claimed_urls = urls.iter().filter(is_new).take(CLAIMED_MAX).cloned().collect();
    }

    pub(super) fn connected_for(&self) -> Option<Duration> {
        self.writer.shared.queue.lock().connection.as_ref().map(|connection| connection.since.elapsed())
    }

    /// Why the peer's listed URL can't be dialled, while the link writes to an offered connection or to a claimed URL.
    pub(super) fn blocked_because(&self) -> Option<String> {
        let queue = self.writer.shared.queue.lock();
        // The listed URL is tried between two connections to a claimed one, and the report must outlast that gap.
        let uses_claim = queue.claimed_at.is_some_and(|at| at.elapsed() < 2 * CLAIMED_FOR);
        queue.dial_error.clone().filter(|_| uses_claim || queue.route() == Some(Route::Reversed))
    }

    pub(super) fn offer_target(&self) -> Option<OfferTarget> {
        self.writer.shared.queue.lock().offer_target.clone()
    }

    /// Whether the peer stated a feature level. `None` while there is no connection.
    pub(super) fn knows_levels(&self) -> Option<bool> {
        self.writer.shared.queue.lock().connection.as_ref().map(|connection| connection.level_max.is_some())
    }

    /// The URLs at which the peer may be. Those from the member list come first.
    pub(super) fn urls(&self) -> Vec<String> {
        let queue = self.writer.shared.queue.lock();
        queue.urls.iter().chain(&queue.claimed_urls).cloned().collect()
    }

    /// Updates the peer's URLs and this member's. An established connection stays.
    pub(super) fn set_urls(&self, urls: Vec<String>, local_urls: Vec<String>) {
        let mut queue = self.writer.shared.queue.lock();
        (queue.urls, queue.local_urls) = (urls, local_urls);
    }

    /// Stops the link. Queued frames are lost.
    pub(super) fn stop(self) -> JoinHandle<()> {
        let mut queue = self.writer.shared.queue.lock();
        queue.stopping = true;
        if let Some(connection) = &queue.connection {
            connection.closer.close();
        }
        drop(queue);
        self.writer.shared.changed.notify_all();
        self.writer.shared.redial.notify_one();
        self.thread
    }
}

impl LinkQueue {
    fn route(&self) -> Option<Route> {
        self.connection.as_ref().map(|connection| connection.route)
    }

    fn serial(&self) -> Option<u64> {
        self.connection.as_ref().map(|connection| connection.serial)
    }

    /// The URL for a dial attempt, and whether it is a claimed one. After a failure, every second attempt uses a
    /// claimed URL.
    fn url(&self, attempt: usize, failed: usize) -> Option<(&String, bool)> {
        let is_claimed = failed % 2 == 1 && !self.claimed_urls.is_empty();
        let urls = if is_claimed { &self.claimed_urls } else { &self.urls };
        let number = if failed == 0 || self.claimed_urls.is_empty() { attempt } else { failed / 2 };
        Some((urls.get(number.checked_rem(urls.len())?)?, is_claimed))
    }
}

impl LinkShared {
    /// Takes the queued frames for the connection with this serial, waiting up to `timeout` for some.
    fn take(&self, serial: u64, [urgent, bulk]: [&mut Vec<u8>; 2], timeout: Duration) -> Taken {
        let mut queue = self.queue.lock();
        let is_idle = queue.urgent.is_empty() && queue.bulk.is_empty() && !queue.should_probe;
        if is_idle && !queue.stopping && queue.serial() == Some(serial) {
            self.changed.wait_for(&mut queue, timeout);
        }
        if queue.stopping {
            return Taken::Stopped;
        }
        if queue.serial() != Some(serial) {
            return Taken::Replaced;
        }
        std::mem::swap(&mut queue.urgent, urgent);
        std::mem::swap(&mut queue.bulk, bulk);
        if std::mem::take(&mut queue.should_probe) { Taken::Suspect } else { Taken::Frames }
    }

    /// Backs off between two attempts. Returns `None` at once when the link stops. An inbound connection from the peer
    /// ends the backoff after [`BACKOFF_MIN`], which still limits the rate if connections keep failing.
    fn backoff(&self, backoff: Duration) -> Option<()> {
        let mut queue = self.queue.lock();
        self.redial.wait_while_for(&mut queue, |queue| !queue.stopping, backoff.min(BACKOFF_MIN));
        let remaining = backoff.saturating_sub(BACKOFF_MIN);
        self.redial.wait_while_for(&mut queue, |queue| !queue.stopping && !queue.has_connected, remaining);
        queue.has_connected = false;
        (!queue.stopping).then_some(())
    }
}

fn is_plain(url: &str) -> bool {
    !url.starts_with("https://") && !url.starts_with("unixs://")
}

#[expect(clippy::disallowed_methods, reason = "the clock seam of connections: how long each has stood")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inbound_connection_ends_the_backoff() {
        let shared = LinkShared::default();
        shared.queue.lock().has_connected = true;
        let begun = now();
        assert!(shared.backoff(Duration::from_secs(600)).is_some());
        assert!(begun.elapsed() < Duration::from_secs(60));
        assert!(!shared.queue.lock().has_connected, "the next attempt has to fail first");
    }
}
