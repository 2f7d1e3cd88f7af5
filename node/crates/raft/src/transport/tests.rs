//! Tests members that talk over loopback, and other clients of the peer URL.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Mutex;

use kuorum_state::cluster::{ClusterId, Member, MemberChange};
use socket2::{Domain, Socket, Type};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Records the calls to the handler as text.
struct RecordingHandler(Mutex<Vec<String>>, crossbeam_channel::Sender<String>);

impl RecordingHandler {
    fn new() -> (Arc<Self>, crossbeam_channel::Receiver<String>) {
        let (sender, receiver) = crossbeam_channel::unbounded();
        (Arc::new(Self(Mutex::default(), sender)), receiver)
    }

    fn note(&self, text: String) {
        self.0.lock().unwrap().push(text.clone());
        self.1.send(text).ok();
    }
}

impl PeerHandler for RecordingHandler {
    fn frame(&self, from: MemberId, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
        if payload == b"nonsense" {
            return Err("nonsense".to_owned());
        }
        self.note(format!("{from} {kind:?} {}", String::from_utf8_lossy(payload)));
        Ok(())
    }

    fn unsent(&self, to: MemberId, kind: FrameKind, payload: &[u8]) {
        self.note(format!("unsent {to} {kind:?} {}", String::from_utf8_lossy(payload)));
    }

    fn receive_snapshot(&self, from: MemberId, mut connection: TransferConnection) {
        while let Ok((kind, payload)) = connection.receive(TIMEOUT) {
            self.note(format!("{from} {kind:?} {}", String::from_utf8_lossy(payload)));
            if kind == FrameKind::End {
                return connection.refuse("no, thank you");
            }
        }
    }

    fn connected(&self, _: MemberId) {}

    fn unreachable(&self, member: MemberId) {
        self.note(format!("lost {member}"));
    }

    fn exited(&self, member: MemberId) {
        self.note(format!("gone {member}"));
    }

    fn requests_lost(&self, member: MemberId) {
        self.note(format!("unheard {member}"));
    }

    fn refused(&self, by: MemberId, reason: RefusalReason, _: &str) {
        self.note(format!("refused by {by}: {reason:?}"));
    }
}

/// One member: its transport, its handler's calls, and the thread that accepts for it.
struct TestPeer {
    peers: Peers,
    members: Members,
    events: crossbeam_channel::Receiver<String>,
    recorder: Arc<RecordingHandler>,
    url: String,
}

fn member(id: u64, url: &str, data_dir: u64) -> Member {
    Member {
        id: MemberId(id),
        name: String::new(),
        peer_urls: vec![url.to_owned()],
        client_urls: Vec::new(),
        is_learner: false,
        data_dir,
        has_standby_flag: false,
    }
}

impl TestPeer {
    fn new(cluster: u64, id: u64, data_dir: u64, listener: TcpListener, members: &Members) -> Self {
        Self::advertising(
            format!("http://{}", listener.local_addr().unwrap()),
            [cluster, id, data_dir],
            listener,
            members,
        )
    }

    fn advertising(url: String, [cluster, id, data_dir]: [u64; 3], listener: TcpListener, members: &Members) -> Self {
        let (handler, events) = RecordingHandler::new();
        let identity = MemberIdentity { cluster_id: ClusterId(cluster), member_id: MemberId(id) };
        let recorder = Arc::clone(&handler);
        let peers = Peers::new(identity, LocalMember::for_tests(data_dir, vec![url.clone()]), members.clone(), handler);
        // The server keeps this order too. A member that called earlier would be a guest, and be dialled at its claimed
        // URL.
        peers.sync_members().unwrap();
        std::thread::spawn({
            let peers = peers.clone();
            // The thread ends with the test process.
            move || listener.incoming().for_each(|connection| peers.accept(connection.unwrap().into(), ()))
        });
        Self { peers, members: members.clone(), events, recorder, url }
    }

    fn send(&self, to: u64, text: &str) -> bool {
        let write = |out: &mut Vec<u8>| out.extend_from_slice(text.as_bytes());
        self.peers.send(MemberId(to), PeerStream::Messages, false, FrameKind::Message, write)
    }

    /// Whether the handler ever got this call.
    fn has_seen(&self, text: &str) -> bool {
        self.recorder.0.lock().unwrap().iter().any(|events| events == text)
    }

    /// Waits until the connection to this member has lasted long enough to be redialled at once when it ends.
    fn wait_until_stable(&self, member: u64) {
        while self.peers.connected_for(MemberId(member)).is_none_or(|stood| stood < 2 * link::BACKOFF_MIN) {
            std::thread::yield_now();
        }
    }

    /// Waits until the handler gets this call.
    fn wait_for(&self, text: &str) {
        let mut others = Vec::new();
        while let Ok(events) = self.events.recv_timeout(TIMEOUT) {
            if events == text {
                return;
            }
            others.push(events);
        }
        panic!("never heard {text:?}, but {others:?}");
    }
}

impl Drop for TestPeer {
    /// Its links would otherwise go on dialling ports that later tests may get.
    fn drop(&mut self) {
        self.peers.stop();
    }
}

/// A port that refuses connections. No other test gets it while the socket is open.
fn closed_port() -> (Socket, String) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap().as_socket().unwrap());
    (socket, url)
}

fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Members 1 and 2 of one cluster. 2 claims the data directory id `data_dir`, and the member list has 7.
fn pair(clusters: [u64; 2], data_dir: u64) -> [TestPeer; 2] {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let members = Members::new(vec![member(1, &first_url, 0), member(2, &second_url, 7)]);
    [TestPeer::new(clusters[0], 1, 6, first, &members), TestPeer::new(clusters[1], 2, data_dir, second, &members)]
}

#[test]
fn frames_arrive_in_order() {
    let [first, second] = pair([5, 5], 7);
    for number in 0..1_000 {
        assert!(first.send(2, &number.to_string()));
    }
    for number in 0..1_000 {
        second.wait_for(&format!("1 Message {number}"));
    }
    second.send(1, "back");
    first.wait_for("2 Message back");
    assert!(!first.send(3, "nobody"));
}

#[test]
fn a_member_that_comes_back_is_found_again() {
    let [first, second] = pair([5, 5], 7);
    first.send(2, "before");
    second.wait_for("1 Message before");
    second.peers.stop();
    first.wait_for("unheard 2");
    first.wait_for("lost 2");
    // Another process with the same member id.
    let (other, other_url) = listener();
    let second = TestPeer::new(5, 2, 7, other, &Members::new(Vec::new()));
    first.members.change(&MemberChange::Update { id: MemberId(2), peer_urls: vec![other_url] }).unwrap();
    first.peers.sync_members().unwrap();
    loop {
        first.send(2, "after");
        if second.events.recv_timeout(Duration::from_millis(50)).is_ok_and(|events| events == "1 Message after") {
            break;
        }
    }
}

#[test]
fn a_member_that_has_moved_is_answered_where_it_says_that_it_is() {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let (_old, old_url) = closed_port();
    // The second was down when the first moved.
    let [now, before] =
        [&first_url, &old_url].map(|url| Members::new(vec![member(1, url, 0), member(2, &second_url, 7)]));
    let (first, second) = (TestPeer::new(5, 1, 6, first, &now), TestPeer::new(5, 2, 7, second, &before));
    while !first.has_seen("2 Message back") {
        second.send(1, "back");
        std::thread::sleep(Duration::from_millis(10));
    }
    wait_until(|| second.peers.blocked_because(MemberId(1)).is_some_and(|error| error.contains(&old_url)));
    second.members.change(&MemberChange::Update { id: MemberId(1), peer_urls: vec![first_url] }).unwrap();
    second.peers.sync_members().unwrap();
    wait_until(|| second.peers.blocked_because(MemberId(1)).is_none());
}

#[test]
fn a_member_that_was_started_without_its_urls_tells_those_that_are_known() {
    let tells = |members| {
        let identity = MemberIdentity { cluster_id: ClusterId(5), member_id: MemberId(1) };
        let own = LocalMember::for_tests(7, vec![DEFAULT_PEER_URL.to_owned()]);
        Peers::new(identity, own, Members::new(members), RecordingHandler::new().0).local_urls()
    };
    assert_eq!(tells(vec![member(1, "http://10.0.0.1:2380", 7)]), ["http://10.0.0.1:2380"]);
    assert_eq!(tells(Vec::new()), [DEFAULT_PEER_URL]);
}

#[test]
fn members_that_swapped_addresses_find_each_other() {
    let (listeners, urls): (Vec<_>, Vec<_>) = (0..7).map(|_| listener()).unzip();
    let members = Members::new((1..).zip(&urls).map(|(id, url)| member(id, url, 0)).collect());
    // Each member has the address of the previous one.
    let ends: Vec<TestPeer> =
        (2..=7).chain([1]).zip(listeners).map(|(id, listener)| TestPeer::new(5, id, 6, listener, &members)).collect();
    for (from, other) in ends.iter().flat_map(|from| ends.iter().map(move |other| (from, other))) {
        let [id, other_id] = [from, other].map(|end| end.peers.0.identity.member_id);
        while id != other_id && !other.has_seen(&format!("{id} Message here")) {
            from.send(other_id.0, "here");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(id == other_id || from.peers.open_transfer(other_id).is_ok(), "its state can be sent");
    }
}

#[test]
fn a_peers_exit_is_detected_at_once() {
    let [first, second] = pair([5, 5], 7);
    first.wait_until_stable(2);
    // New connections are closed without a response.
    second.peers.stop();
    first.wait_for("gone 2");
}

#[test]
fn a_closed_connection_is_not_taken_for_an_exit() {
    let [first, second] = pair([5, 5], 7);
    first.wait_until_stable(2);
    second.wait_until_stable(1);
    first.peers.0.inbound.close(Some(MemberId(2)));
    second.wait_for("lost 1");
    while !first.has_seen("2 Message again") {
        second.send(1, "again");
        std::thread::yield_now();
    }
    first.send(2, "still here");
    second.wait_for("1 Message still here");
    assert!(!first.has_seen("gone 2") && !second.has_seen("gone 1"));
}

/// Performs a handshake as member `from`. Returns the connection and the response.
fn handshake(end: &TestPeer, from: u64, peer_url: &str) -> (TcpStream, FrameKind) {
    let mut connection = TcpStream::connect(end.url.strip_prefix("http://").unwrap()).unwrap();
    let (cluster, from, to) = (ClusterId(5), MemberId(from), end.peers.0.identity.member_id);
    let peer_urls = vec![peer_url.to_owned()];
    let hello =
        Handshake { stream: PeerStream::Messages, cluster, from, to, data_dir: 7, peer_urls, level_max: Level(0) };
    let mut handshake = MAGIC.to_vec();
    frame::write(&mut handshake, FrameKind::Hello, |out| hello.encode(out));
    connection.write_all(&handshake).unwrap();
    let kind = frame::FrameReader::new(connection.try_clone().unwrap()).next().unwrap().0;
    (connection, kind)
}

#[test]
fn guests_are_bounded_and_leave_nothing_behind() {
    let [first, _second] = pair([5, 5], 7);
    let url = "http://127.0.0.1:1";
    let guests = GUESTS_MAX as u64;
    let non_members: Vec<_> = (100..100 + guests).map(|id| handshake(&first, id, url)).collect();
    assert!(non_members.iter().all(|(_, answer)| *answer == FrameKind::Welcome));
    let known = || first.peers.0.links.read().len();
    while known() < GUESTS_MAX + 1 {
        std::thread::yield_now();
    }
    assert_eq!(handshake(&first, 99, url).1, FrameKind::Refused);
    assert_eq!(handshake(&first, 2, url).1, FrameKind::Welcome, "a member is always welcome");
    assert!(first.peers.member_metrics(MemberId(100)).is_none() && first.peers.member_metrics(MemberId(2)).is_some());
    drop(non_members);
    while known() > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn a_peer_with_another_data_directory_is_disconnected() {
    let [first, _second] = pair([5, 5], 7);
    let third = |data_dir| first.members.put(member(3, "http://127.0.0.1:1", data_dir));
    third(0);
    let (mut connection, answer) = handshake(&first, 3, "http://127.0.0.1:1");
    assert_eq!(answer, FrameKind::Welcome, "its directory is not known yet");
    let mut say = |text: &str| {
        let mut said = Vec::new();
        frame::write(&mut said, FrameKind::Message, |out| out.extend_from_slice(text.as_bytes()));
        connection.write_all(&said).unwrap();
    };
    say("before");
    first.wait_for(&format!("{} Message before", MemberId(3)));
    third(8);
    say("after");
    assert!(matches!(connection.read(&mut [0]), Ok(0) | Err(_)), "the connection ends");
    assert!(!first.has_seen(&format!("{} Message after", MemberId(3))));
}

#[test]
fn silent_connections_lose_their_handshake_slots() {
    let [first, _second] = pair([5, 5], 7);
    let address = first.url.strip_prefix("http://").unwrap();
    let silent: Vec<_> = (0..200).map(|_| TcpStream::connect(address).unwrap()).collect();
    assert_eq!(handshake(&first, 2, "http://127.0.0.1:1").1, FrameKind::Welcome);
    drop(silent);
}

#[test]
fn a_guests_refusal_is_not_trusted() {
    let [first, _second] = pair([5, 5], 7);
    let (non_member, url) = listener();
    let _connection = handshake(&first, 99, &url);
    for connection in non_member.incoming().take(2) {
        let mut refusal = Vec::new();
        frame::write(&mut refusal, FrameKind::Refused, |out| {
            handshake::encode_refusal(RefusalReason::Wiped, "go away", out)
        });
        connection.unwrap().write_all(&refusal).unwrap();
    }
    let id = MemberId(99);
    first.wait_for(&format!("lost {id}"));
    assert!(!first.has_seen(&format!("refused by {id}: Wiped")));
}

#[test]
fn non_members_and_members_with_another_directory_are_refused_with_a_reason() {
    let [first, second] = pair([5, 6], 7);
    first.wait_for("refused by 2: UnknownMember");
    second.wait_for("refused by 1: UnknownMember");
    let [_first, second] = pair([5, 5], 8);
    second.wait_for("refused by 1: Wiped");
}

#[test]
fn a_guest_is_dialled_at_its_claimed_url() {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let known = Members::new(vec![member(1, &first_url, 0), member(2, &second_url, 0)]);
    let second = TestPeer::new(5, 2, 7, second, &Members::new(Vec::new()));
    assert!(!second.send(1, "nobody has called yet"));
    let first = TestPeer::new(5, 1, 6, first, &known);
    first.send(2, "welcome");
    second.wait_for("1 Message welcome");
    second.send(1, "thanks");
    first.wait_for("2 Message thanks");
    assert!(first.peers.connected_for(MemberId(2)).is_some());
    // Its member list has other members, but not yet the one that dials it.
    second.members.put(member(2, &second.url, 0));
    second.peers.sync_members().unwrap();
    second.send(1, "still here");
    first.wait_for("2 Message still here");
    second.members.put(member(1, &first.url, 0));
    second.members.change(&MemberChange::Remove(MemberId(1))).unwrap();
    second.peers.sync_members().unwrap();
    second.send(1, "farewell");
    first.wait_for("2 Message farewell");
    first.wait_for("refused by 2: Removed");
    // A handshake is refused at once, but the links stay until `REMOVAL_GRACE` has passed.
    let is_dropped = (0..TIMEOUT.as_millis()).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        !second.send(1, "gone")
    });
    assert!(is_dropped, "the links to a removed guest stay open");
}

#[test]
fn a_transfer_has_a_connection_of_its_own_and_both_sides_speak_on_it() {
    let [first, second] = pair([5, 5], 7);
    let mut transfer = first.peers.open_transfer(MemberId(2)).unwrap();
    transfer.send(FrameKind::Rows, |out| out.extend_from_slice(b"row")).unwrap();
    second.wait_for("1 Rows row");
    first.send(2, "meanwhile");
    second.wait_for("1 Message meanwhile");
    transfer.send(FrameKind::End, |_| ()).unwrap();
    assert_eq!(transfer.receive(TIMEOUT).unwrap(), (FrameKind::Refused, &b"no, thank you"[..]));
    assert!(first.peers.open_transfer(MemberId(3)).is_err());
}

#[test]
fn refusals_say_what_to_do() {
    let members = Members::new(vec![member(1, "", 0), member(2, "", 7)]);
    let identity = MemberIdentity { cluster_id: ClusterId(5), member_id: MemberId(1) };
    let hello = |cluster, from, to, data_dir| Handshake {
        stream: PeerStream::Messages,
        cluster: ClusterId(cluster),
        from: MemberId(from),
        to: MemberId(to),
        data_dir,
        peer_urls: Vec::new(),
        level_max: Level(0),
    };
    members.put(member(4, "", 0));
    members.change(&MemberChange::Remove(MemberId(4))).unwrap();
    let says = |hello: &Handshake| check(identity, &members, hello).err().map(|(_, detail)| detail);
    assert_eq!(says(&hello(5, 2, 1, 7)), None);
    assert_eq!(says(&hello(5, 2, 1, 0)), None, "a directory of an older version");
    assert_eq!(says(&hello(5, 9, 1, 7)), None, "a member that was added while this one was away");
    for (hello, text) in [
        (hello(6, 2, 1, 7), "give all members the same --initial-cluster, --initial-cluster-token and --restore-from"),
        (hello(5, 2, 3, 7), "but reached member 1; correct the peer URL of the dialled member"),
        (hello(5, 1, 1, 7), "reached member 1 itself"),
        (hello(5, 4, 1, 7), "member 4 has been permanently removed from cluster 5"),
        (hello(5, 2, 1, 8), "remove the member from the cluster and add it anew"),
    ] {
        let detail = says(&hello).unwrap();
        assert!(detail.contains(text), "{detail}");
    }
}

#[test]
fn garbage_ends_its_own_connection_and_no_other() {
    let [first, second] = pair([5, 5], 7);
    first.send(2, "before");
    second.wait_for("1 Message before");
    let address = second.url.strip_prefix("http://").unwrap();
    let mut hello = MAGIC.to_vec();
    frame::write(&mut hello, FrameKind::Ping, |_| ());
    let mut nonsense = MAGIC.to_vec();
    let (cluster, from, to) = (ClusterId(5), MemberId(1), MemberId(2));
    let handshake = Handshake {
        stream: PeerStream::Requests,
        cluster,
        from,
        to,
        data_dir: 6,
        peer_urls: Vec::new(),
        level_max: Level(0),
    };
    frame::write(&mut nonsense, FrameKind::Hello, |out| handshake.encode(out));
    frame::write(&mut nonsense, FrameKind::Message, |out| out.extend_from_slice(b"nonsense"));
    for bytes in [&MAGIC[..], &[MAGIC, [0xff; 8]].concat(), &hello, &nonsense] {
        let mut connection = TcpStream::connect(address).unwrap();
        connection.write_all(bytes).unwrap();
        let shut = connection.shutdown(std::net::Shutdown::Write);
        // The other side may have closed first.
        assert!(shut.is_ok() || shut.is_err_and(|error| error.kind() == std::io::ErrorKind::NotConnected));
        // Closed by the other side, perhaps after a refusal or a welcome.
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        let ended = connection.read_to_end(&mut Vec::new());
        assert!(ended.is_ok() || ended.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
    }
    first.send(2, "after");
    second.wait_for("1 Message after");
}

#[test]
fn a_request_that_can_not_be_sent_is_given_back() {
    let (listener, url) = listener();
    let (_gone, gone_url) = closed_port();
    let members = Members::new(vec![member(1, &url, 0), member(2, &gone_url, 7)]);
    let end = TestPeer::new(5, 1, 6, listener, &members);
    let sent = end.peers.send(MemberId(2), PeerStream::Requests, false, FrameKind::Forward, |_| ());
    assert!(!sent, "there is no connection");
    assert!(end.send(2, "raft may lose this"));
    end.wait_for("unsent 2 Message raft may lose this");
    end.wait_for("lost 2");
}

#[test]
fn a_higher_level_fences_peers_on_their_open_connections_and_refuses_old_builds() {
    let [first, second] = pair([5, 5], 7);
    first.send(2, "before");
    second.wait_for("1 Message before");
    let (mut old, answer) = handshake(&first, 100, "http://127.0.0.1:1");
    assert_eq!((answer, second.peers.0.local.fence.marked()), (FrameKind::Welcome, Level(0)));

    first.members.set_level(Level(1));
    first.send(2, "after");
    second.wait_for("1 Message after");
    assert_eq!(second.peers.0.local.fence.marked(), Level(1));
    assert_eq!(handshake(&first, 101, "http://127.0.0.1:1").1, FrameKind::Refused);
    let mut message = Vec::new();
    frame::write(&mut message, FrameKind::Message, |out| out.extend_from_slice(b"old"));
    // The member may have closed the connection already.
    old.write_all(&message).ok();
    old.read_to_end(&mut Vec::new()).ok();
    assert!(!first.has_seen("64 Message old"));
}

/// Members 1 and 2, of which the others know 2 at a port where nothing answers yet. Returns that port's listener too.
fn pair_with_blocked_port(data_dirs: [u64; 2]) -> ([TestPeer; 2], TcpListener) {
    let ((first, first_url), (second, _), (blocked, blocked_url)) = (listener(), listener(), listener());
    let members = Members::new(vec![member(1, &first_url, 6), member(2, &blocked_url, 7)]);
    let first = TestPeer::new(5, 1, data_dirs[0], first, &members);
    let second = TestPeer::advertising(blocked_url, [5, 2, data_dirs[1]], second, &members);
    ([first, second], blocked)
}

#[track_caller]
fn wait_until(is_so: impl Fn() -> bool) {
    let waited = kuorum_base::clock::Stopwatch::start();
    while !is_so() {
        assert!(waited.elapsed() < TIMEOUT, "it never came to pass");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_member_that_can_not_be_dialled_gets_frames_and_snapshots_and_loses_none_when_its_port_opens() {
    let ([first, second], blocked) = pair_with_blocked_port([6, 7]);
    wait_until(|| {
        first.peers.blocked_because(MemberId(2)).is_some() && first.peers.knows_levels(MemberId(2)).is_some()
    });
    wait_until(|| first.peers.connected_for(MemberId(2)).is_some());
    assert_eq!(second.peers.blocked_because(MemberId(1)), None);
    assert!(first.peers.send(MemberId(2), PeerStream::Requests, false, FrameKind::Forward, |out| out.push(b'x')));
    second.wait_for("1 Forward x");

    let mut transfer = first.peers.open_transfer(MemberId(2)).unwrap();
    transfer.send(FrameKind::End, |out| out.extend_from_slice(b"all")).unwrap();
    assert_eq!(transfer.receive(TIMEOUT).unwrap(), (FrameKind::Refused, &b"no, thank you"[..]));

    // The dials that have timed out are still in the port's queue.
    blocked.set_nonblocking(true).unwrap();
    while blocked.accept().is_ok() {}
    blocked.set_nonblocking(false).unwrap();
    let peers = second.peers.clone();
    std::thread::spawn(move || blocked.incoming().for_each(|connection| peers.accept(connection.unwrap().into(), ())));
    let (mut sent, mut sent_directly) = (0, 0);
    while sent_directly < 100 {
        assert!(first.send(2, &sent.to_string()));
        let route = second.peers.0.inbound.route_from(MemberId(1), PeerStream::Messages);
        (sent, sent_directly) = (sent + 1, sent_directly + usize::from(route == Some(route::Route::Direct)));
        std::thread::sleep(Duration::from_micros(200));
    }
    (0..sent).for_each(|number| second.wait_for(&format!("1 Message {number}")));
    wait_until(|| first.peers.blocked_because(MemberId(2)).is_none());
}

#[test]
fn a_member_that_has_lost_its_data_is_refused_on_an_offered_connection_too() {
    let ([wiped, second], _blocked) = pair_with_blocked_port([9, 7]);
    let target = || second.peers.0.links.read()[&MemberId(1)].streams[0].offer_target();
    wait_until(|| target().is_some());
    let mut offered = frame::FrameReader::new(target().unwrap().offer().unwrap());
    offered.source().set_read_timeout(TIMEOUT).unwrap();
    offered.source().read_exact(&mut [0; MAGIC.len()]).unwrap();
    let hello = Handshake::decode(offered.next().unwrap().1).unwrap();
    assert_eq!(second.peers.admit(&hello).unwrap_err().0, RefusalReason::Wiped);

    // Anyone can make an offer, so its refusal must not stop a member.
    let mut refusal = Vec::new();
    frame::write(&mut refusal, FrameKind::Refused, |out| handshake::encode_refusal(RefusalReason::Removed, "go", out));
    offered.source().write_all(&refusal).unwrap();
    assert!(offered.next().is_err());
    assert!(!wiped.has_seen("refused by 2: Removed") && wiped.peers.connected_for(MemberId(2)).is_none());
}

#[test]
fn an_offer_is_declined_beside_a_direct_connection_and_without_the_tls_of_the_peer() {
    let is_declined = |from: &TestPeer| {
        let target = || from.peers.0.links.read()[&MemberId(1)].streams[0].offer_target();
        wait_until(|| target().is_some());
        let mut offered = target().unwrap().offer().unwrap();
        offered.set_read_timeout(TIMEOUT).unwrap();
        offered.read(&mut [0]).unwrap() == 0
    };
    let [first, second] = pair([5, 5], 7);
    first.wait_until_stable(2);
    assert!(is_declined(&second));

    let ((first, first_url), (second, _), (_blocked, blocked_url)) = (listener(), listener(), listener());
    let secure_url = blocked_url.replace("http:", "https:");
    let members = Members::new(vec![member(1, &first_url, 6), member(2, &secure_url, 7)]);
    let ends =
        [TestPeer::new(5, 1, 6, first, &members), TestPeer::advertising(secure_url, [5, 2, 7], second, &members)];
    assert!(is_declined(&ends[1]));
}
