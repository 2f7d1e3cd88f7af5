//! The outbound link to one peer for one stream: a queue, and a thread that keeps a connection and writes the queue to it.
//!
//! Sending never blocks. A frame that can't be sent is dropped, as on a network: Raft retries, and the sender of a request is
//! notified. Urgent frames overtake bulk frames.
//!
//! The exit of a peer's process is detected at once. The OS closes its connections. The end of the inbound one makes the link
//! probe its own ([`PeerLink::probe`]), and redialling the same address finds nothing listening. A peer that is only slow still
//! accepts the connection, and a partitioned one does not respond at all.

use std::io::{self, Write as _};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kuorum_base::{info, metrics, warn};
use kuorum_state::cluster::Level;
use parking_lot::{Condvar, Mutex};

use super::PeerHandler;
use super::dial::{DialError, DialParams, Dialed, ResolvedPeer};
use super::frame::{self, FrameKind, FrameReader};
use super::handshake::{self, PeerStream};
use super::socket::{PeerSocket, SocketCloser};

/// Bytes that may be queued. Beyond it frames are dropped, and Raft probes until the peer keeps up again.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bytes queued while there is no connection: a few messages to send as soon as there is one.
const UNCONNECTED_BYTES_MAX: usize = 1 << 20;
/// A buffer that grew beyond this is shrunk once it is written.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// Bytes of bulk that are written at a time, or one larger frame.
const BULK_BYTES: usize = 256 << 10;
/// How long requests may take to be written. Their waiters time out soon after.
const REQUEST_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The reconnect backoff. It is short at first, because a member that restarts is soon back.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub const REDIAL_MAX: Duration = Duration::from_millis(500);
/// The longest backoff while nothing listens at the peer's address. It is etcd's rate of dialling. A member that returns without
/// its data learns of that only from a call, and waits for one.
pub const REDIAL_NOT_LISTENING_MAX: Duration = Duration::from_millis(100);
/// The idle time after which a ping is sent. It fits several times into [`super::IO_TIMEOUT`].
const PING_AFTER: Duration = Duration::from_secs(1);
/// How many claimed URLs are tried. Seven members with two URLs each may have swapped addresses.
const CLAIMED_MAX: usize = 12;
/// How long a connection to a claimed URL lasts, unless the member list confirms that URL.
const CLAIMED_FOR: Duration = Duration::from_secs(10);
/// The first interval between probes of a suspect connection. An exiting process closes its connections one after another.
const PROBE_AFTER: Duration = Duration::from_millis(1);

/// A running link. Ends when told to by [`PeerLink::stop`].
pub(super) struct PeerLink {
    stream: PeerStream,
    shared: Arc<LinkShared>,
    thread: JoinHandle<()>,
}

struct LinkShared {
    queue: Mutex<LinkQueue>,
    changed: Condvar,
    /// Set once the peer is a known member. A guest creates no metric series.
    peer_metrics: OnceLock<metrics::PeerMetrics>,
}

#[derive(Default)]
struct LinkQueue {
    urgent: Vec<u8>,
    bulk: Vec<u8>,
    /// Closes the connection when the link stops, which aborts a running write.
    connection: Option<SocketCloser>,
    /// When the connection was established.
    since: Option<Instant>,
    /// The highest feature level that the peer stated on this connection.
    level_max: Option<Level>,
    urls: Vec<String>,
    local_urls: Vec<String>,
    /// URLs that the peer claimed in its handshake, or may have moved to. This member may have missed their ConfChange. But
    /// anyone can connect and make such a claim.
    claimed_urls: Vec<String>,
    /// The connection must be probed.
    should_probe: bool,
    /// The peer has connected to this member since the last dial, so it is up.
    has_connected: bool,
    stopping: bool,
}

impl PeerLink {
    /// Starts a link that dials these URLs.
    pub(super) fn start(params: DialParams, urls: Vec<String>, handler: Arc<dyn PeerHandler>) -> io::Result<Self> {
        let local_urls = params.hello.peer_urls.clone();
        let queue = Mutex::new(LinkQueue { urls, local_urls, ..LinkQueue::default() });
        let shared = Arc::new(LinkShared { queue, changed: Condvar::new(), peer_metrics: OnceLock::new() });
        let stream = params.hello.stream;
        let dialer = Dialer {
            shared: Arc::clone(&shared),
            params,
            handler,
            last_warnings: Default::default(),
            last_peer: None,
            url: String::new(),
            is_claimed: false,
        };
        let thread = std::thread::Builder::new().name("peer-out".into()).spawn(move || dialer.run())?;
        Ok(Self { stream, shared, thread })
    }

    /// Queues a frame. Returns false if it was dropped because the queue is full.
    pub(super) fn send(&self, urgent: bool, kind: FrameKind, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut queue = self.shared.queue.lock();
        let bytes_max = match (&queue.connection, self.stream) {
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

    /// Marks the peer as a known member. From now on its refusals are trusted, and it has metrics.
    pub(super) fn mark_member(&self, peer_metrics: impl FnOnce() -> metrics::PeerMetrics) {
        self.shared.peer_metrics.get_or_init(|| {
            let peer_metrics = peer_metrics();
            peer_metrics.known.set(1.0);
            if self.stream == PeerStream::Messages && self.connected_for().is_some() {
                peer_metrics.active.set(1.0);
            }
            peer_metrics
        });
    }

    /// Has the link probe its connection, which may have ended.
    pub(super) fn probe(&self) {
        self.shared.queue.lock().should_probe = true;
        self.shared.changed.notify_one();
    }

    /// Reports that the peer has connected and advertises these URLs. The link redials without further backoff.
    pub(super) fn dial_back(&self, urls: &[String]) {
        self.set_claimed_urls(urls);
        self.shared.queue.lock().has_connected = true;
        self.shared.changed.notify_one();
    }

    /// Sets the URLs to try if the peer is not at those in the member list.
    pub(super) fn set_claimed_urls(&self, urls: &[String]) {
        let mut queue = self.shared.queue.lock();
        // A peer that is known to use TLS is never dialled without it.
        let is_plain = |url: &String| !url.starts_with("https://") && !url.starts_with("unixs://");
        let may_be_plain = queue.urls.iter().any(is_plain);
        let is_new = |url: &&String| !queue.urls.contains(url) && (may_be_plain || !is_plain(url));
        queue.claimed_urls = urls.iter().filter(is_new).take(CLAIMED_MAX).cloned().collect();
    }

    pub(super) fn connected_for(&self) -> Option<Duration> {
        self.shared.queue.lock().since.map(|since| since.elapsed())
    }

    /// Whether the peer stated a feature level. `None` while there is no connection.
    pub(super) fn knows_levels(&self) -> Option<bool> {
        let queue = self.shared.queue.lock();
        queue.since.map(|_| queue.level_max.is_some())
    }

    /// The URLs at which the peer may be. Those from the member list come first.
    pub(super) fn urls(&self) -> Vec<String> {
        let queue = self.shared.queue.lock();
        queue.urls.iter().chain(&queue.claimed_urls).cloned().collect()
    }

    /// Updates the peer's URLs and this member's. An established connection stays.
    pub(super) fn set_urls(&self, urls: Vec<String>, local_urls: Vec<String>) {
        let mut queue = self.shared.queue.lock();
        (queue.urls, queue.local_urls) = (urls, local_urls);
    }

    /// Stops the link. Queued frames are lost.
    pub(super) fn stop(self) -> JoinHandle<()> {
        let mut queue = self.shared.queue.lock();
        queue.stopping = true;
        if let Some(connection) = &queue.connection {
            connection.close();
        }
        drop(queue);
        self.shared.changed.notify_all();
        self.thread
    }
}

impl LinkQueue {
    /// The URL for a dial attempt, and whether it is a claimed one. After a failure, every second attempt uses a claimed URL.
    fn url(&self, attempt: usize, failed: usize) -> Option<(&String, bool)> {
        let is_claimed = failed % 2 == 1 && !self.claimed_urls.is_empty();
        let urls = if is_claimed { &self.claimed_urls } else { &self.urls };
        let number = if failed == 0 || self.claimed_urls.is_empty() { attempt } else { failed / 2 };
        Some((urls.get(number.checked_rem(urls.len())?)?, is_claimed))
    }
}

impl LinkShared {
    /// Takes the queued frames, waiting up to `timeout` for some. Returns whether the connection must be probed, or `None` when
    /// the link stops.
    fn take(&self, urgent: &mut Vec<u8>, bulk: &mut Vec<u8>, timeout: Duration) -> Option<bool> {
        let mut queue = self.queue.lock();
        if queue.urgent.is_empty() && queue.bulk.is_empty() && !queue.stopping && !queue.should_probe {
            self.changed.wait_for(&mut queue, timeout);
        }
        if queue.stopping {
            return None;
        }
        std::mem::swap(&mut queue.urgent, urgent);
        std::mem::swap(&mut queue.bulk, bulk);
        Some(std::mem::take(&mut queue.should_probe))
    }

    /// Backs off between two attempts. Returns `None` at once when the link stops. An inbound connection from the peer ends the
    /// backoff after [`BACKOFF_MIN`], which still limits the rate if connections keep failing.
    fn backoff(&self, backoff: Duration) -> Option<()> {
        let mut queue = self.queue.lock();
        self.changed.wait_while_for(&mut queue, |queue| !queue.stopping, backoff.min(BACKOFF_MIN));
        let remaining = backoff.saturating_sub(BACKOFF_MIN);
        self.changed.wait_while_for(&mut queue, |queue| !queue.stopping && !queue.has_connected, remaining);
        queue.has_connected = false;
        (!queue.stopping).then_some(())
    }

    /// Records that the connection is gone, and returns the queued frames.
    fn disconnect(&self) -> [Vec<u8>; 2] {
        let mut queue = self.queue.lock();
        queue.connection = None;
        queue.since = None;
        [std::mem::take(&mut queue.urgent), std::mem::take(&mut queue.bulk)]
    }
}

struct Dialer {
    shared: Arc<LinkShared>,
    params: DialParams,
    handler: Arc<dyn PeerHandler>,
    /// The last warnings about this link, so that each is logged once. The second is for claimed URLs, which are dialled in
    /// turn with the others.
    last_warnings: [String; 2],
    /// The address of the last connection, if it should be redialled at once.
    last_peer: Option<ResolvedPeer>,
    /// The URL that was dialled last, and whether it is a claimed one.
    url: String,
    is_claimed: bool,
}

impl Dialer {
    fn run(mut self) {
        let (to, stream) = (self.params.hello.to, self.params.hello.stream);
        let mut backoff = BACKOFF_MIN;
        let (mut attempt, mut failed) = (0, 0);
        loop {
            let last_peer = self.last_peer.take();
            let dialed = self.dial(last_peer.as_ref(), attempt, failed);
            failed = if dialed.is_ok() && !self.is_claimed { 0 } else { failed + 1 };
            if matches!(dialed, Err(DialError::NotListening(_))) {
                backoff = backoff.min(REDIAL_NOT_LISTENING_MAX);
            }
            match dialed {
                Ok((mut connection, peer)) => {
                    self.last_warnings = Default::default();
                    backoff = BACKOFF_MIN;
                    if stream == PeerStream::Messages {
                        self.handler.connected(to);
                    }
                    let Some(error) = self.write_all(&mut connection) else { return };
                    self.ended(peer, &error);
                }
                Err(DialError::Io(error)) => {
                    self.count_failure();
                    self.warn_once(&error);
                }
                Err(DialError::NotListening(error)) => {
                    self.count_failure();
                    self.warn_once(&error);
                    if last_peer.is_some() && stream == PeerStream::Messages {
                        self.handler.exited(to);
                    }
                }
                Err(DialError::Refused(reason, detail)) => {
                    self.warn_once(&detail);
                    // Anyone can make this member dial them, so only a known member at its listed URL is trusted.
                    if self.shared.peer_metrics.get().is_some() && self.is_listed_url() {
                        self.handler.refused(to, reason, &detail);
                    }
                }
            }
            for frames in self.shared.disconnect() {
                self.report_unsent(&frames);
            }
            match stream {
                PeerStream::Messages => self.handler.unreachable(to),
                // Raft messages use another connection.
                PeerStream::Requests | PeerStream::Snapshot => self.handler.requests_lost(to),
            }
            attempt += 1;
            let delay = if self.last_peer.is_some() { Duration::ZERO } else { backoff };
            if self.shared.backoff(delay).is_none() {
                return;
            }
            backoff = (backoff * 2).min(REDIAL_MAX);
        }
    }

    /// Handles the end of a connection. One that lasted a while is redialled at once, at the same address.
    fn ended(&mut self, last_peer: ResolvedPeer, error: &io::Error) {
        self.warn_once(&format!("lost the connection to the member: {error}"));
        let lasted = self.shared.queue.lock().since.map(|since| since.elapsed());
        let should_redial = lasted.is_some_and(|lasted| lasted >= BACKOFF_MIN) && !self.is_claimed;
        self.last_peer = should_redial.then_some(last_peer);
        self.count_failure();
        if let Some(peer_metrics) = self.connection_metrics() {
            peer_metrics.active.set(0.0);
            peer_metrics.disconnected.increment(1);
        }
    }

    /// The peer's metrics, on the one stream that reports whether the peer is connected.
    fn connection_metrics(&self) -> Option<&metrics::PeerMetrics> {
        self.shared.peer_metrics.get().filter(|_| self.params.hello.stream == PeerStream::Messages)
    }

    /// etcd counts each message that it can't send. Alerts check whether the counter grows.
    fn count_failure(&self) {
        if let Some(peer_metrics) = self.shared.peer_metrics.get() {
            peer_metrics.sent_failures.increment(1);
        }
    }

    fn warn_once(&mut self, what: &str) {
        let last_warnings = &mut self.last_warnings[usize::from(self.is_claimed)];
        if *last_warnings != what {
            what.clone_into(last_warnings);
            warn!(
                "a peer can't be reached",
                "remote-peer-id" = self.params.hello.to.to_string(),
                stream = format!("{:?}", self.params.hello.stream),
                error = what
            );
        }
    }

    /// Whether the member list has the URL that was dialled last.
    fn is_listed_url(&self) -> bool {
        self.shared.queue.lock().urls.contains(&self.url)
    }

    /// Dials the peer's last address, or else its URLs in rotation, and performs the handshake.
    fn dial(
        &mut self,
        last_peer: Option<&ResolvedPeer>,
        attempt: usize,
        failed: usize,
    ) -> Result<(PeerSocket, ResolvedPeer), DialError> {
        let Dialed { connection, peer, level_max } = match last_peer {
            Some(peer) => self.params.dial_resolved(peer)?,
            None => {
                let queue = self.shared.queue.lock();
                self.params.hello.peer_urls.clone_from(&queue.local_urls);
                let url = queue.url(attempt, failed).map(|(url, is_claimed)| (url.clone(), is_claimed));
                drop(queue);
                (self.url, self.is_claimed) =
                    url.ok_or_else(|| DialError::Io("the member has no peer URL".to_owned()))?;
                self.params.dial_url(&self.url)?
            }
        };
        // A peer sends nothing after accepting the handshake.
        let connection = connection.into_source();
        let mut queue = self.shared.queue.lock();
        queue.connection = Some(connection.closer());
        queue.since = Some(now());
        queue.level_max = level_max;
        drop(queue);
        if let Some(peer_metrics) = self.connection_metrics() {
            peer_metrics.active.set(1.0);
        }
        info!(
            "established TCP streaming connection with remote peer",
            "remote-peer-id" = self.params.hello.to.to_string(),
            stream = format!("{:?}", self.params.hello.stream)
        );
        Ok((connection, peer))
    }

    /// Writes queued frames until the connection fails or the link stops. Returns the error in the first case.
    fn write_all(&self, connection: &mut PeerSocket) -> Option<io::Error> {
        let (mut urgent, mut bulk) = (Vec::new(), Vec::new());
        let (mut timeout, mut announced) = (PING_AFTER, Level(0));
        let mut claimed_until = self.is_claimed.then(|| now() + CLAIMED_FOR);
        loop {
            if claimed_until.is_some_and(|until| now() > until) {
                claimed_until = None;
                if !self.is_listed_url() {
                    return Some(io::Error::other("the member list does not confirm its claimed URL"));
                }
            }
            let is_suspect = self.shared.take(&mut urgent, &mut bulk, timeout)?;
            timeout = if is_suspect { PROBE_AFTER } else { (timeout * 2).min(PING_AFTER) };
            if let Err(error) = connection.probe().and_then(|()| self.announce_level(connection, &mut announced)) {
                // Frames written now would be lost silently.
                self.report_unsent(&urgent);
                self.report_unsent(&bulk);
                return Some(error);
            }
            if urgent.is_empty() && bulk.is_empty() {
                frame::write(&mut urgent, FrameKind::Ping, |_| ());
            }
            if let Err(error) = self.write(connection, &mut urgent, &bulk) {
                return Some(error);
            }
            bulk.clear();
            bulk.shrink_to(RETAINED_BYTES_MAX);
        }
    }

    /// Tells the peer the cluster's feature level, if that is above `announced`. This precedes every entry of that level, so a
    /// member that joins raises its fence before it stores one. Fails if the peer does not know the level.
    fn announce_level(&self, connection: &mut PeerSocket, announced: &mut Level) -> io::Result<()> {
        let level = self.params.members.level();
        if level <= *announced {
            return Ok(());
        }
        let level_max = self.shared.queue.lock().level_max.unwrap_or_default();
        handshake::check_level(self.params.hello.to, level_max, level).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        frame::write(&mut bytes, FrameKind::Level, |out| out.extend(level.0.to_le_bytes()));
        *announced = level;
        connection.write_all(&bytes)
    }

    /// Writes both buffers, and inserts newly queued urgent frames between bulk frames. Returns requests as unsent if the
    /// connection is too slow: their waiters may have timed out, and they would still be executed.
    fn write(&self, connection: &mut PeerSocket, urgent: &mut Vec<u8>, mut bulk: &[u8]) -> io::Result<()> {
        let begun = now();
        loop {
            if self.params.hello.stream == PeerStream::Requests && begun.elapsed() > REQUEST_WRITE_TIMEOUT {
                self.report_unsent(std::mem::take(&mut bulk));
            }
            let chunk;
            (chunk, bulk) = bulk.split_at(frame::whole_frames_len(bulk, BULK_BYTES));
            if let Err(error) = connection.write_all(urgent).and_then(|()| connection.write_all(chunk)) {
                // How much of that write arrived is unknown. The rest was certainly not sent.
                self.report_unsent(bulk);
                return Err(error);
            }
            if let Some(peer_metrics) = self.shared.peer_metrics.get() {
                peer_metrics.sent_bytes.increment((urgent.len() + chunk.len()) as u64);
            }
            urgent.clear();
            urgent.shrink_to(RETAINED_BYTES_MAX);
            if bulk.is_empty() {
                return Ok(());
            }
            std::mem::swap(&mut self.shared.queue.lock().urgent, urgent);
        }
    }

    /// Reports frames that were never written.
    fn report_unsent(&self, frames: &[u8]) {
        let mut reader = FrameReader::new(frames);
        while let Ok((kind, payload)) = reader.next() {
            self.handler.unsent(self.params.hello.to, kind, payload);
        }
    }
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
        let shared = LinkShared { queue: Mutex::default(), changed: Condvar::new(), peer_metrics: OnceLock::new() };
        shared.queue.lock().has_connected = true;
        let begun = now();
        assert!(shared.backoff(Duration::from_secs(600)).is_some());
        assert!(begun.elapsed() < Duration::from_secs(60));
        assert!(!shared.queue.lock().has_connected, "the next attempt has to fail first");
    }
}
