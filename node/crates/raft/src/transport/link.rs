//! The way to one member for one stream: a queue, and a thread that keeps a connection and writes the queue to it.
//!
//! Sending never waits. What can't be sent is dropped, as a network drops it: Raft asks again, and whoever forwards a
//! request is told. Frames that may not wait go ahead of bulk.
//!
//! A member's process that ends is noticed at once. The system closes its connections; the one from it ends, which makes
//! the link look at its own ([`Link::look`]), and where that led to nobody answers any more. A member that is only slow
//! or cut off still takes the connection, or nobody says anything.

use std::io::{self, Write as _};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kuorum_base::{info, metrics, warn};
use parking_lot::{Condvar, Mutex};

use super::Inlet;
use super::call::{Call, Failure, Place};
use super::frame::{self, Kind, Reader};
use super::hello::Stream;
use super::socket::{Closer, Socket};

/// Bytes that may wait to be written. Beyond it frames are dropped and Raft probes until the member keeps up again.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bytes kept while there is no connection: a few messages for the first moment after it is there.
const UNCONNECTED_BYTES_MAX: usize = 1 << 20;
/// A buffer that grew beyond this is given back once written.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Bytes of bulk that are written at a time, or one larger frame.
const BULK_BYTES: usize = 256 << 10;
/// How long requests may take to be written. Whoever waits for them gives up soon after.
const REQUESTS_WITHIN: Duration = Duration::from_secs(5);
/// Pause after a connection failed: short at first, since a member that restarts is soon back.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A ping is sent when nothing else was for so long, several times in [`super::DEAD_AFTER`].
const PING_AFTER: Duration = Duration::from_secs(1);
/// Claimed places that are tried. Seven members with two URLs each may have changed places.
const CLAIMED_MAX: usize = 12;
/// How long a connection to such a place lasts, unless the members learn that the member is there.
const CLAIMED_FOR: Duration = Duration::from_secs(10);
/// The first of these pauses when there is reason to look at the connection: a process that ends closes one after another.
const LOOK_AFTER: Duration = Duration::from_millis(1);

/// A running link. Ends when told to by [`Link::stop`].
pub(super) struct Link {
    stream: Stream,
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
    /// There once the other side is known to be a member: a stranger leaves no series.
    counts: OnceLock<metrics::Peer>,
}

#[derive(Default)]
struct Queue {
    urgent: Vec<u8>,
    bulk: Vec<u8>,
    /// Ends the connection when the link stops, and with it a write under way.
    connection: Option<Closer>,
    /// Since when there is one.
    since: Option<Instant>,
    urls: Vec<String>,
    own_urls: Vec<String>,
    /// The URLs at which the member said that it is when it called, or may be. This member may have been away when that was agreed on.
    /// But anybody can call and say so.
    claimed_urls: Vec<String>,
    /// The connection is to be looked at.
    look: bool,
    /// The member has called since the last attempt to call it, so somebody is there.
    has_called: bool,
    stopping: bool,
}

impl Link {
    /// Starts a link that calls whoever is at these URLs.
    pub(super) fn start(call: Call, urls: Vec<String>, inlet: Arc<dyn Inlet>) -> io::Result<Link> {
        let own_urls = call.hello.peer_urls.clone();
        let queue = Mutex::new(Queue { urls, own_urls, ..Queue::default() });
        let shared = Arc::new(Shared { queue, changed: Condvar::new(), counts: OnceLock::new() });
        let stream = call.hello.stream;
        let dialer = Dialer {
            shared: Arc::clone(&shared),
            call,
            inlet,
            said: Default::default(),
            led_to: None,
            url: String::new(),
            is_claimed: false,
        };
        let thread = std::thread::Builder::new().name("peer-out".into()).spawn(move || dialer.run())?;
        Ok(Link { stream, shared, thread })
    }

    /// Puts a frame in the queue. Returns false when it was dropped, since too much waits already.
    pub(super) fn send(&self, urgent: bool, kind: Kind, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut queue = self.shared.queue.lock();
        let room = match (&queue.connection, self.stream) {
            (Some(_), _) => QUEUE_BYTES_MAX,
            // Raft's messages may be lost; of a request somebody would wait for the answer.
            (None, Stream::Messages) => UNCONNECTED_BYTES_MAX,
            (None, Stream::Requests | Stream::Snapshot) => return false,
        };
        let waiting = queue.urgent.len() + queue.bulk.len();
        if waiting > room {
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

    /// The other side is a member. What it says counts from now on, and is counted.
    pub(super) fn is_to_member(&self, counts: impl FnOnce() -> metrics::Peer) {
        self.shared.counts.get_or_init(|| {
            let counts = counts();
            counts.known.set(1.0);
            if self.stream == Stream::Messages && self.connected_for().is_some() {
                counts.active.set(1.0);
            }
            counts
        });
    }

    /// There is reason to believe that the connection has ended.
    pub(super) fn look(&self) {
        self.shared.queue.lock().look = true;
        self.shared.changed.notify_one();
    }

    /// The member is connected to this one, and says where it is. If it could not be called before, it can be now.
    pub(super) fn call_back(&self, urls: &[String]) {
        self.may_be_at(urls);
        self.shared.queue.lock().has_called = true;
        self.shared.changed.notify_one();
    }

    /// The member may be at these URLs if it is not where the members know it to be.
    pub(super) fn may_be_at(&self, urls: &[String]) {
        let mut queue = self.shared.queue.lock();
        // Whoever is known to speak TLS is never called without.
        let is_plain = |url: &String| !url.starts_with("https://") && !url.starts_with("unixs://");
        let may_be_plain = queue.urls.iter().any(is_plain);
        let is_new = |url: &&String| !queue.urls.contains(url) && (may_be_plain || !is_plain(url));
        queue.claimed_urls = urls.iter().filter(is_new).take(CLAIMED_MAX).cloned().collect();
    }

    /// For how long there has been a connection.
    pub(super) fn connected_for(&self) -> Option<Duration> {
        self.shared.queue.lock().since.map(|since| since.elapsed())
    }

    /// The URLs at which the member may be. Those that the members know come first.
    pub(super) fn urls(&self) -> Vec<String> {
        let queue = self.shared.queue.lock();
        queue.urls.iter().chain(&queue.claimed_urls).cloned().collect()
    }

    /// Where the member is from now on, and where this one is. A connection that stands stays.
    pub(super) fn set_urls(&self, urls: Vec<String>, own_urls: Vec<String>) {
        let mut queue = self.shared.queue.lock();
        (queue.urls, queue.own_urls) = (urls, own_urls);
    }

    /// Tells the link to end. What waits is lost.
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

impl Queue {
    /// The URL to call at an attempt, and whether the member was only said to be there. Once an attempt has failed, every second one
    /// is at such a place.
    fn url(&self, attempt: usize, failed: usize) -> Option<(&String, bool)> {
        let is_claimed = failed % 2 == 1 && !self.claimed_urls.is_empty();
        let urls = if is_claimed { &self.claimed_urls } else { &self.urls };
        let number = if failed == 0 || self.claimed_urls.is_empty() { attempt } else { failed / 2 };
        Some((urls.get(number.checked_rem(urls.len())?)?, is_claimed))
    }
}

impl Shared {
    /// Takes what waits, urgent first, waiting up to `patience` for something. Returns whether there is reason to look at the
    /// connection, and `None` when the link stops.
    fn take(&self, urgent: &mut Vec<u8>, bulk: &mut Vec<u8>, patience: Duration) -> Option<bool> {
        let mut queue = self.queue.lock();
        if queue.urgent.is_empty() && queue.bulk.is_empty() && !queue.stopping && !queue.look {
            self.changed.wait_for(&mut queue, patience);
        }
        if queue.stopping {
            return None;
        }
        std::mem::swap(&mut queue.urgent, urgent);
        std::mem::swap(&mut queue.bulk, bulk);
        Some(std::mem::take(&mut queue.look))
    }

    /// Waits between two attempts, or returns `None` at once when the link stops. A call of the member ends the wait after
    /// [`PAUSE_MIN`], which still sets the pace where connections break off one after the other.
    fn pause(&self, pause: Duration) -> Option<()> {
        let mut queue = self.queue.lock();
        self.changed.wait_while_for(&mut queue, |queue| !queue.stopping, pause.min(PAUSE_MIN));
        let rest = pause.saturating_sub(PAUSE_MIN);
        self.changed.wait_while_for(&mut queue, |queue| !queue.stopping && !queue.has_called, rest);
        queue.has_called = false;
        (!queue.stopping).then_some(())
    }

    /// Notes that there is no connection, and returns what waited for it.
    fn disconnect(&self) -> [Vec<u8>; 2] {
        let mut queue = self.queue.lock();
        queue.connection = None;
        queue.since = None;
        [std::mem::take(&mut queue.urgent), std::mem::take(&mut queue.bulk)]
    }
}

struct Dialer {
    shared: Arc<Shared>,
    call: Call,
    inlet: Arc<dyn Inlet>,
    /// The last lines in the log about this link, so that each is logged once. The second is about places where the member was only
    /// said to be, which are called in turn with the others.
    said: [String; 2],
    /// Where the last connection led, if that is worth another try at once.
    led_to: Option<Place>,
    /// The URL that was called last, and whether the member was only said to be there.
    url: String,
    is_claimed: bool,
}

impl Dialer {
    fn run(mut self) {
        let mut pause = PAUSE_MIN;
        let (mut attempt, mut failed) = (0, 0);
        loop {
            let led_to = self.led_to.take();
            let dialed = self.dial(led_to.as_ref(), attempt, failed);
            failed = if dialed.is_ok() && !self.is_claimed { 0 } else { failed + 1 };
            match dialed {
                Ok((mut connection, leads_to)) => {
                    self.said = Default::default();
                    pause = PAUSE_MIN;
                    if self.call.hello.stream == Stream::Messages {
                        self.inlet.reached(self.call.hello.to);
                    }
                    let ended = self.write_all(&mut connection);
                    let Some(error) = ended else { return };
                    self.ended(leads_to, &error);
                }
                Err(Failure::Io(error)) => {
                    self.count_failure();
                    self.say(&error);
                }
                Err(Failure::Nobody(error)) => {
                    self.count_failure();
                    self.say(&error);
                    if led_to.is_some() && self.call.hello.stream == Stream::Messages {
                        self.inlet.gone(self.call.hello.to);
                    }
                }
                Err(Failure::Refused(reason, sentence)) => {
                    self.say(&sentence);
                    // Anyone can have this member call, and say anything.
                    if self.shared.counts.get().is_some() && self.is_agreed() {
                        self.inlet.refused(self.call.hello.to, reason, &sentence);
                    }
                }
            }
            for frames in self.shared.disconnect() {
                self.give_back(&frames);
            }
            match self.call.hello.stream {
                Stream::Messages => self.inlet.lost(self.call.hello.to),
                // What raft has sent goes over another connection.
                Stream::Requests | Stream::Snapshot => self.inlet.unheard(self.call.hello.to),
            }
            attempt += 1;
            let pause_now = if self.led_to.is_some() { Duration::ZERO } else { pause };
            if self.shared.pause(pause_now).is_none() {
                return;
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// A connection has ended. One that stood for a while is opened again at once, where it led to.
    fn ended(&mut self, led_to: Place, error: &io::Error) {
        self.say(&format!("lost the connection to the member: {error}"));
        let stood_for = self.shared.queue.lock().since.map(|since| since.elapsed());
        let is_worth_it = stood_for.is_some_and(|stood_for| stood_for >= PAUSE_MIN) && !self.is_claimed;
        self.led_to = is_worth_it.then_some(led_to);
        if let Some(counts) = self.shared.counts.get() {
            counts.sent_failures.increment(1);
            if self.call.hello.stream == Stream::Messages {
                counts.active.set(0.0);
                counts.disconnected.increment(1);
            }
        }
    }

    /// etcd counts each message that it can't send. Alerts look whether the number grows.
    fn count_failure(&self) {
        if let Some(counts) = self.shared.counts.get() {
            counts.sent_failures.increment(1);
        }
    }

    fn say(&mut self, what: &str) {
        let said = &mut self.said[usize::from(self.is_claimed)];
        if *said != what {
            what.clone_into(said);
            warn!(
                "a peer can't be reached",
                "remote-peer-id" = self.call.hello.to.to_string(),
                stream = format!("{:?}", self.call.hello.stream),
                error = what
            );
        }
    }

    /// Whether the members know that this one is at the URL that was called last.
    fn is_agreed(&self) -> bool {
        self.shared.queue.lock().urls.contains(&self.url)
    }

    /// Connects to where the member was a moment ago, or else to one of its URLs, another at each attempt, and greets it.
    fn dial(&mut self, led_to: Option<&Place>, attempt: usize, failed: usize) -> Result<(Socket, Place), Failure> {
        let (connection, place) = match led_to {
            Some(place) => (self.call.place(place)?, place.clone()),
            None => {
                let queue = self.shared.queue.lock();
                self.call.hello.peer_urls.clone_from(&queue.own_urls);
                let url = queue.url(attempt, failed).map(|(url, is_claimed)| (url.clone(), is_claimed));
                drop(queue);
                (self.url, self.is_claimed) =
                    url.ok_or_else(|| Failure::Io("the member has no peer URL".to_owned()))?;
                self.call.url(&self.url)?
            }
        };
        // A member says nothing behind its welcome.
        let connection = connection.into_source();
        let mut queue = self.shared.queue.lock();
        queue.connection = Some(connection.closer());
        queue.since = Some(now());
        drop(queue);
        if let Some(counts) = self.shared.counts.get().filter(|_| self.call.hello.stream == Stream::Messages) {
            counts.active.set(1.0);
        }
        info!(
            "established TCP streaming connection with remote peer",
            "remote-peer-id" = self.call.hello.to.to_string(),
            stream = format!("{:?}", self.call.hello.stream)
        );
        Ok((connection, place))
    }

    /// Writes what comes until the connection breaks, which is returned, or the link stops.
    fn write_all(&self, connection: &mut Socket) -> Option<io::Error> {
        let (mut urgent, mut bulk) = (Vec::new(), Vec::new());
        let mut patience = PING_AFTER;
        let mut claimed_until = self.is_claimed.then(|| now() + CLAIMED_FOR);
        loop {
            if claimed_until.is_some_and(|until| now() > until) {
                claimed_until = None;
                if !self.is_agreed() {
                    return Some(io::Error::other("the members do not know that it is there"));
                }
            }
            let is_doubtful = self.shared.take(&mut urgent, &mut bulk, patience)?;
            patience = if is_doubtful { LOOK_AFTER } else { (patience * 2).min(PING_AFTER) };
            if let Err(error) = connection.is_silent() {
                // Written now, it would be lost without a word.
                self.give_back(&urgent);
                self.give_back(&bulk);
                return Some(error);
            }
            if urgent.is_empty() && bulk.is_empty() {
                frame::write(&mut urgent, Kind::Ping, |_| ());
            }
            if let Err(error) = self.write(connection, &mut urgent, &bulk) {
                return Some(error);
            }
            bulk.clear();
            bulk.shrink_to(KEPT_BYTES_MAX);
        }
    }

    /// Writes both. What becomes urgent meanwhile goes between two frames of the bulk. Gives requests back that a slow connection did not
    /// take in time: nobody may wait for them any more, and they would be carried out all the same.
    fn write(&self, connection: &mut Socket, urgent: &mut Vec<u8>, mut bulk: &[u8]) -> io::Result<()> {
        let begun = now();
        loop {
            if self.call.hello.stream == Stream::Requests && begun.elapsed() > REQUESTS_WITHIN {
                self.give_back(std::mem::take(&mut bulk));
            }
            let now;
            (now, bulk) = bulk.split_at(frame::whole_bytes(bulk, BULK_BYTES));
            if let Err(error) = connection.write_all(urgent).and_then(|()| connection.write_all(now)) {
                // Nobody can know how much of that arrived. The rest was not begun.
                self.give_back(bulk);
                return Err(error);
            }
            if let Some(counts) = self.shared.counts.get() {
                counts.sent_bytes.increment((urgent.len() + now.len()) as u64);
            }
            urgent.clear();
            urgent.shrink_to(KEPT_BYTES_MAX);
            if bulk.is_empty() {
                return Ok(());
            }
            std::mem::swap(&mut self.shared.queue.lock().urgent, urgent);
        }
    }

    /// Tells of frames that were never written.
    fn give_back(&self, frames: &[u8]) {
        let mut reader = Reader::new(frames);
        while let Ok((kind, payload)) = reader.next() {
            self.inlet.unsent(self.call.hello.to, kind, payload);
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
    fn a_member_that_has_called_is_called_back_soon() {
        let shared = Shared { queue: Mutex::default(), changed: Condvar::new(), counts: OnceLock::new() };
        shared.queue.lock().has_called = true;
        let begun = now();
        assert!(shared.pause(Duration::from_secs(600)).is_some());
        assert!(begun.elapsed() < Duration::from_secs(60));
        assert!(!shared.queue.lock().has_called, "the next attempt has to fail first");
    }
}
