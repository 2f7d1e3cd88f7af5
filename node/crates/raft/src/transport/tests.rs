//! Tests members that talk over loopback, and other clients of the peer URL.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;

use kuorum_state::cluster::{Change, ClusterId, Member};

use super::*;

const PATIENCE: Duration = Duration::from_secs(30);

/// Records the calls to the handler as text.
struct Heard(Mutex<Vec<String>>, crossbeam_channel::Sender<String>);

impl Heard {
    fn new() -> (Arc<Heard>, crossbeam_channel::Receiver<String>) {
        let (sender, receiver) = crossbeam_channel::unbounded();
        (Arc::new(Heard(Mutex::default(), sender)), receiver)
    }

    fn note(&self, words: String) {
        self.0.lock().unwrap().push(words.clone());
        self.1.send(words).ok();
    }
}

impl Inlet for Heard {
    fn frame(&self, from: MemberId, kind: Kind, payload: &[u8]) -> Result<(), String> {
        if payload == b"nonsense" {
            return Err("nonsense".to_owned());
        }
        self.note(format!("{from} {kind:?} {}", String::from_utf8_lossy(payload)));
        Ok(())
    }

    fn unsent(&self, to: MemberId, kind: Kind, payload: &[u8]) {
        self.note(format!("unsent {to} {kind:?} {}", String::from_utf8_lossy(payload)));
    }

    fn converse(&self, from: MemberId, mut connection: Conversation) {
        while let Ok((kind, payload)) = connection.receive(PATIENCE) {
            self.note(format!("{from} {kind:?} {}", String::from_utf8_lossy(payload)));
            if kind == Kind::End {
                return connection.refuse("no, thank you");
            }
        }
    }

    fn reached(&self, _: MemberId) {}

    fn lost(&self, member: MemberId) {
        self.note(format!("lost {member}"));
    }

    fn gone(&self, member: MemberId) {
        self.note(format!("gone {member}"));
    }

    fn unheard(&self, member: MemberId) {
        self.note(format!("unheard {member}"));
    }

    fn refused(&self, by: MemberId, reason: Reason, _: &str) {
        self.note(format!("refused by {by}: {reason:?}"));
    }
}

/// One member: its transport, its handler's calls, and the thread that accepts for it.
struct End {
    peers: Peers,
    members: Members,
    heard: crossbeam_channel::Receiver<String>,
    all_heard: Arc<Heard>,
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
    }
}

impl End {
    fn new(cluster: u64, id: u64, data_dir: u64, listener: TcpListener, members: &Members) -> End {
        let (inlet, heard) = Heard::new();
        let identity = Identity { cluster_id: ClusterId(cluster), member_id: MemberId(id) };
        let url = format!("http://{}", listener.local_addr().unwrap());
        let all_heard = Arc::clone(&inlet);
        let peers = Peers::new(identity, Own::for_tests(data_dir, vec![url.clone()]), members.clone(), inlet);
        std::thread::spawn({
            let peers = peers.clone();
            // The thread ends with the test process.
            move || listener.incoming().for_each(|connection| peers.accept(connection.unwrap().into(), ()))
        });
        End { peers, members: members.clone(), heard, all_heard, url }
    }

    fn send(&self, to: u64, words: &str) -> bool {
        let write = |out: &mut Vec<u8>| out.extend_from_slice(words.as_bytes());
        self.peers.send(MemberId(to), Stream::Messages, false, Kind::Message, write)
    }

    /// Whether the handler ever got this call.
    fn has_heard(&self, words: &str) -> bool {
        self.all_heard.0.lock().unwrap().iter().any(|heard| heard == words)
    }

    /// Waits until the connection to this member has lasted long enough to be redialled at once when it ends.
    fn is_used_to(&self, member: u64) {
        while self.peers.connected_for(MemberId(member)).is_none_or(|stood| stood < 2 * link::PAUSE_MIN) {
            std::thread::yield_now();
        }
    }

    /// Waits until the handler gets this call.
    fn hears(&self, words: &str) {
        let mut others = Vec::new();
        while let Ok(heard) = self.heard.recv_timeout(PATIENCE) {
            if heard == words {
                return;
            }
            others.push(heard);
        }
        panic!("never heard {words:?}, but {others:?}");
    }
}

fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Members 1 and 2 of one cluster. 2 claims the data directory id `data_dir`, and the member list has 7.
fn pair(clusters: [u64; 2], data_dir: u64) -> [End; 2] {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let members = Members::new(vec![member(1, &first_url, 0), member(2, &second_url, 7)]);
    let ends = [End::new(clusters[0], 1, 6, first, &members), End::new(clusters[1], 2, data_dir, second, &members)];
    for end in &ends {
        end.peers.follow_members().unwrap();
    }
    ends
}

#[test]
fn members_hear_each_other_in_order_and_urgent_words_first() {
    let [first, second] = pair([5, 5], 7);
    for number in 0..1_000 {
        assert!(first.send(2, &number.to_string()));
    }
    for number in 0..1_000 {
        second.hears(&format!("1 Message {number}"));
    }
    second.send(1, "back");
    first.hears("2 Message back");
    assert!(!first.send(3, "nobody"));
}

#[test]
fn a_member_that_comes_back_is_found_again() {
    let [first, second] = pair([5, 5], 7);
    first.send(2, "before");
    second.hears("1 Message before");
    second.peers.stop();
    first.hears("unheard 2");
    first.hears("lost 2");
    // Another process with the same member id.
    let (other, other_url) = listener();
    let second = End::new(5, 2, 7, other, &Members::new(Vec::new()));
    first.members.change(&Change::Update { id: MemberId(2), peer_urls: vec![other_url] }).unwrap();
    first.peers.follow_members().unwrap();
    loop {
        first.send(2, "after");
        if second.heard.recv_timeout(Duration::from_millis(50)).is_ok_and(|heard| heard == "1 Message after") {
            break;
        }
    }
}

#[test]
fn a_member_that_has_moved_is_answered_where_it_says_that_it_is() {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let (_, old_url) = listener();
    // The second was down when the first moved.
    let [now, before] =
        [&first_url, &old_url].map(|url| Members::new(vec![member(1, url, 0), member(2, &second_url, 7)]));
    let ends = [End::new(5, 1, 6, first, &now), End::new(5, 2, 7, second, &before)];
    for end in &ends {
        end.peers.follow_members().unwrap();
    }
    let [first, second] = ends;
    while !first.has_heard("2 Message back") {
        second.send(1, "back");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_member_that_was_started_without_its_urls_tells_those_that_are_known() {
    let tells = |members| {
        let identity = Identity { cluster_id: ClusterId(5), member_id: MemberId(1) };
        let own = Own::for_tests(7, vec![DEFAULT_PEER_URL.to_owned()]);
        Peers::new(identity, own, Members::new(members), Heard::new().0).own_urls()
    };
    assert_eq!(tells(vec![member(1, "http://10.0.0.1:2380", 7)]), ["http://10.0.0.1:2380"]);
    assert_eq!(tells(Vec::new()), [DEFAULT_PEER_URL]);
}

#[test]
fn members_whose_addresses_have_changed_hands_find_each_other() {
    let (listeners, urls): (Vec<_>, Vec<_>) = (0..7).map(|_| listener()).unzip();
    let members = Members::new((1..).zip(&urls).map(|(id, url)| member(id, url, 0)).collect());
    // Each member has the address of the previous one.
    let ends: Vec<End> = (2..=7)
        .chain([1])
        .zip(listeners)
        .map(|(id, listener)| End::new(5, id, 6, listener, &members))
        .inspect(|end| end.peers.follow_members().unwrap())
        .collect();
    for (from, other) in ends.iter().flat_map(|from| ends.iter().map(move |other| (from, other))) {
        let [id, other_id] = [from, other].map(|end| end.peers.0.identity.member_id);
        while id != other_id && !other.has_heard(&format!("{id} Message here")) {
            from.send(other_id.0, "here");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(id == other_id || from.peers.converse(other_id).is_ok(), "its state can be sent");
    }
}

#[test]
fn a_member_whose_process_ends_is_missed_at_once() {
    let [first, second] = pair([5, 5], 7);
    first.is_used_to(2);
    // New connections are closed without a response.
    second.peers.stop();
    first.hears("gone 2");
}

#[test]
fn a_member_that_is_there_is_not_missed_when_a_connection_ends() {
    let [first, second] = pair([5, 5], 7);
    first.is_used_to(2);
    second.is_used_to(1);
    first.peers.0.inbound.end(Some(MemberId(2)));
    second.hears("lost 1");
    while !first.has_heard("2 Message again") {
        second.send(1, "again");
        std::thread::yield_now();
    }
    first.send(2, "still here");
    second.hears("1 Message still here");
    assert!(!first.has_heard("gone 2") && !second.has_heard("gone 1"));
}

/// Performs a handshake as member `from`. Returns the connection and the response.
fn greet(end: &End, from: u64, peer_url: &str) -> (TcpStream, Kind) {
    let mut connection = TcpStream::connect(end.url.strip_prefix("http://").unwrap()).unwrap();
    let (cluster, from, to) = (ClusterId(5), MemberId(from), end.peers.0.identity.member_id);
    let peer_urls = vec![peer_url.to_owned()];
    let hello = Hello { stream: Stream::Messages, cluster, from, to, data_dir: 7, peer_urls };
    let mut greeting = MAGIC.to_vec();
    frame::write(&mut greeting, Kind::Hello, |out| hello.encode(out));
    connection.write_all(&greeting).unwrap();
    let kind = frame::Reader::new(connection.try_clone().unwrap()).next().unwrap().0;
    (connection, kind)
}

#[test]
fn strangers_are_few_and_leave_nothing_behind() {
    let [first, _second] = pair([5, 5], 7);
    let url = "http://127.0.0.1:1";
    let guests = GUESTS_MAX as u64;
    let strangers: Vec<_> = (100..100 + guests).map(|id| greet(&first, id, url)).collect();
    assert!(strangers.iter().all(|(_, answer)| *answer == Kind::Welcome));
    let known = || first.peers.0.links.read().len();
    while known() < GUESTS_MAX + 1 {
        std::thread::yield_now();
    }
    assert_eq!(greet(&first, 99, url).1, Kind::Refused);
    assert_eq!(greet(&first, 2, url).1, Kind::Welcome, "a member is always welcome");
    assert!(first.peers.counts(MemberId(100)).is_none() && first.peers.counts(MemberId(2)).is_some());
    drop(strangers);
    while known() > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn a_member_that_turns_out_to_have_another_directory_is_let_go() {
    let [first, _second] = pair([5, 5], 7);
    let third = |data_dir| first.members.put(member(3, "http://127.0.0.1:1", data_dir));
    third(0);
    let (mut connection, answer) = greet(&first, 3, "http://127.0.0.1:1");
    assert_eq!(answer, Kind::Welcome, "its directory is not known yet");
    let mut say = |words: &str| {
        let mut said = Vec::new();
        frame::write(&mut said, Kind::Message, |out| out.extend_from_slice(words.as_bytes()));
        connection.write_all(&said).unwrap();
    };
    say("before");
    first.hears(&format!("{} Message before", MemberId(3)));
    third(8);
    say("after");
    assert!(matches!(connection.read(&mut [0]), Ok(0) | Err(_)), "the connection ends");
    assert!(!first.has_heard(&format!("{} Message after", MemberId(3))));
}

#[test]
fn whoever_is_silent_makes_room_for_others() {
    let [first, _second] = pair([5, 5], 7);
    let address = first.url.strip_prefix("http://").unwrap();
    let silent: Vec<_> = (0..200).map(|_| TcpStream::connect(address).unwrap()).collect();
    assert_eq!(greet(&first, 2, "http://127.0.0.1:1").1, Kind::Welcome);
    drop(silent);
}

#[test]
fn a_stranger_that_refuses_to_be_called_back_is_not_believed() {
    let [first, _second] = pair([5, 5], 7);
    let (stranger, url) = listener();
    let _connection = greet(&first, 99, &url);
    for connection in stranger.incoming().take(2) {
        let mut refusal = Vec::new();
        frame::write(&mut refusal, Kind::Refused, |out| hello::encode_refusal(Reason::Wiped, "go away", out));
        connection.unwrap().write_all(&refusal).unwrap();
    }
    let id = MemberId(99);
    first.hears(&format!("lost {id}"));
    assert!(!first.has_heard(&format!("refused by {id}: Wiped")));
}

#[test]
fn strangers_and_members_with_another_directory_are_refused_with_a_reason() {
    let [first, second] = pair([5, 6], 7);
    first.hears("refused by 2: Stranger");
    second.hears("refused by 1: Stranger");
    let [_first, second] = pair([5, 5], 8);
    second.hears("refused by 1: Wiped");
}

#[test]
fn a_caller_that_is_not_known_yet_is_answered_where_it_says_that_it_is() {
    let ((first, first_url), (second, second_url)) = (listener(), listener());
    let known = Members::new(vec![member(1, &first_url, 0), member(2, &second_url, 0)]);
    let first = End::new(5, 1, 6, first, &known);
    let second = End::new(5, 2, 7, second, &Members::new(Vec::new()));
    assert!(!second.send(1, "nobody has called yet"));
    first.peers.follow_members().unwrap();
    first.send(2, "welcome");
    second.hears("1 Message welcome");
    second.send(1, "thanks");
    first.hears("2 Message thanks");
    assert!(first.peers.connected_for(MemberId(2)).is_some());
    // Its member list has other members, but not yet the one that dials it.
    second.members.put(member(2, &second.url, 0));
    second.peers.follow_members().unwrap();
    second.send(1, "still here");
    first.hears("2 Message still here");
    second.members.put(member(1, &first.url, 0));
    second.members.change(&Change::Remove(MemberId(1))).unwrap();
    second.peers.follow_members().unwrap();
    second.send(1, "farewell");
    first.hears("2 Message farewell");
    first.hears("refused by 2: Removed");
    assert!(!second.send(1, "gone"));
}

#[test]
fn a_transfer_has_a_connection_of_its_own_and_both_sides_speak_on_it() {
    let [first, second] = pair([5, 5], 7);
    let mut transfer = first.peers.converse(MemberId(2)).unwrap();
    transfer.send(Kind::Rows, |out| out.extend_from_slice(b"row")).unwrap();
    second.hears("1 Rows row");
    first.send(2, "meanwhile");
    second.hears("1 Message meanwhile");
    transfer.send(Kind::End, |_| ()).unwrap();
    assert_eq!(transfer.receive(PATIENCE).unwrap(), (Kind::Refused, &b"no, thank you"[..]));
    assert!(first.peers.converse(MemberId(3)).is_err());
}

#[test]
fn refusals_say_what_to_do() {
    let members = Members::new(vec![member(1, "", 0), member(2, "", 7)]);
    let identity = Identity { cluster_id: ClusterId(5), member_id: MemberId(1) };
    let hello = |cluster, from, to, data_dir| Hello {
        stream: Stream::Messages,
        cluster: ClusterId(cluster),
        from: MemberId(from),
        to: MemberId(to),
        data_dir,
        peer_urls: Vec::new(),
    };
    members.put(member(4, "", 0));
    members.change(&Change::Remove(MemberId(4))).unwrap();
    let says = |hello: &Hello| check(identity, &members, hello).err().map(|(_, sentence)| sentence);
    assert_eq!(says(&hello(5, 2, 1, 7)), None);
    assert_eq!(says(&hello(5, 2, 1, 0)), None, "a directory of an older version");
    assert_eq!(says(&hello(5, 9, 1, 7)), None, "a member that was added while this one was away");
    for (hello, words) in [
        (hello(6, 2, 1, 7), "give all members the same --initial-cluster, --initial-cluster-token and --restore-from"),
        (hello(5, 2, 3, 7), "but here is member 1; correct its peer URL"),
        (hello(5, 1, 1, 7), "here is member 1 itself"),
        (hello(5, 4, 1, 7), "member 4 has been permanently removed from cluster 5"),
        (hello(5, 2, 1, 8), "remove the member from the cluster and add it anew"),
    ] {
        let sentence = says(&hello).unwrap();
        assert!(sentence.contains(words), "{sentence}");
    }
}

#[test]
fn garbage_ends_its_own_connection_and_no_other() {
    let [first, second] = pair([5, 5], 7);
    first.send(2, "before");
    second.hears("1 Message before");
    let address = second.url.strip_prefix("http://").unwrap();
    let mut hello = MAGIC.to_vec();
    frame::write(&mut hello, Kind::Ping, |_| ());
    let mut nonsense = MAGIC.to_vec();
    let (cluster, from, to) = (ClusterId(5), MemberId(1), MemberId(2));
    let greeting = Hello { stream: Stream::Requests, cluster, from, to, data_dir: 6, peer_urls: Vec::new() };
    frame::write(&mut nonsense, Kind::Hello, |out| greeting.encode(out));
    frame::write(&mut nonsense, Kind::Message, |out| out.extend_from_slice(b"nonsense"));
    for bytes in [&MAGIC[..], &[MAGIC, [0xff; 8]].concat(), &hello, &nonsense] {
        let mut connection = TcpStream::connect(address).unwrap();
        connection.write_all(bytes).unwrap();
        let shut = connection.shutdown(std::net::Shutdown::Write);
        // The other side may have closed first.
        assert!(shut.is_ok() || shut.is_err_and(|error| error.kind() == std::io::ErrorKind::NotConnected));
        // Closed by the other side, perhaps after a refusal or a welcome.
        connection.set_read_timeout(Some(PATIENCE)).unwrap();
        let ended = connection.read_to_end(&mut Vec::new());
        assert!(ended.is_ok() || ended.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
    }
    first.send(2, "after");
    second.hears("1 Message after");
}

#[test]
fn a_request_that_can_not_be_sent_is_given_back() {
    let (listener, url) = listener();
    let (gone, gone_url) = (TcpListener::bind("127.0.0.1:0").unwrap(), String::new());
    let gone_url = gone_url + "http://" + &gone.local_addr().unwrap().to_string();
    drop(gone);
    let members = Members::new(vec![member(1, &url, 0), member(2, &gone_url, 7)]);
    let end = End::new(5, 1, 6, listener, &members);
    end.peers.follow_members().unwrap();
    let sent = end.peers.send(MemberId(2), Stream::Requests, false, Kind::Forward, |_| ());
    assert!(!sent, "there is no connection");
    assert!(end.send(2, "raft may lose this"));
    end.hears("unsent 2 Message raft may lose this");
    end.hears("lost 2");
}
