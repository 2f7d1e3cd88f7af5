//! Connections that the peer URL refuses, and what the member logs about them.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metrics;
use kuorum_tests::subject::Subject;

const SAID_WITHIN: Duration = Duration::from_secs(60);

/// The kinds of frames, numbered as in `transport/frame`.
const MESSAGE: u8 = 1;
pub(crate) const FORWARD: u8 = 2;
const HELLO: u8 = 6;
const WELCOME: u8 = 7;
const REFUSED: u8 = 8;
/// The kind of a message, numbered as in `consensus/wire`.
const HEARTBEAT: u8 = 6;
/// The refusal reason that stops a member permanently: its data directory is not the one that it joined with.
const WIPED: u8 = 2;

/// Encodes one frame as members do.
pub(crate) fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let body = [&[kind], payload].concat();
    let length = u32::try_from(body.len()).unwrap();
    [&length.to_le_bytes()[..], &crc32c(&body).to_le_bytes(), &body].concat()
}

fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32, _| if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step))
}

/// Opens a connection to a member in the name of `from`. `url` is the address for its answers.
pub(crate) fn greet(member: &Member, cluster: u64, from: u64, to: u64, url: &str) -> TcpStream {
    let mut connection = TcpStream::connect(format!("127.0.0.1:{}", member.peer_port)).unwrap();
    let mut hello = vec![2, 0, 0];
    hello.extend([cluster, from, to, 0].iter().flat_map(|number| number.to_le_bytes()));
    // One comma for each feature level that the caller knows.
    hello.extend(format!(",,,,,,,,,,,,,{url}").as_bytes());
    connection.write_all(&[b"kuorum\0\x01", &frame(HELLO, &hello)[..]].concat()).unwrap();
    let mut answer = [0; 9];
    connection.read_exact(&mut answer).unwrap();
    assert_eq!(answer[8], WELCOME);
    connection
}

/// A leader's heartbeat with this commit index.
fn heartbeat(from: u64, to: u64, term: u64, commit: u64) -> Vec<u8> {
    let numbers = [to, from, term, 0, 0, commit, 0, 0, 0, 0];
    let mut message = vec![HEARTBEAT, 0];
    message.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    message.extend([0; 6]);
    frame(MESSAGE, &message)
}

#[tokio::test]
#[ignore = "slow"]
async fn words_in_a_members_name_end_nobody() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let ids = cluster.ids().await;
    let status = cluster.client(0).status().await;
    let cluster_id = status.header.unwrap().cluster_id;
    let term = status.raft_term;
    for (number, to) in ids.iter().enumerate() {
        let from = ids[(number + 1) % 3];
        let call = || greet(&cluster.members[number], cluster_id, from, *to, "http://127.0.0.1:1");
        let mut connection = call();
        for (term, commit) in [(term, u64::MAX), (u64::MAX, 0), (u64::MAX - 1, 1 << 40), (term + 9, u64::MAX)] {
            // It ends when the member of that name calls again.
            while connection.write_all(&heartbeat(from, *to, term, commit)).is_err() {
                connection = call();
            }
        }
        cluster.members[number].wait_for_log("dropped a Raft message from another member");
    }
    for number in 0..3 {
        cluster.client(number).put("k", "v").await.unwrap();
    }
    for member in &mut cluster.members {
        assert!(member.is_running());
        member.kill();
    }
    cluster.start().await;
    cluster.client(0).put("k", "and again").await.unwrap();
    cluster.aligned().await;
}

#[tokio::test]
async fn an_unknown_peer_can_send_no_member_away_and_leaves_no_trace() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let status = cluster.client(0).status().await;
    let header = status.header.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let connection = greet(&cluster.members[0], header.cluster_id, 0xabcd_0123, header.member_id, &url);
    for call in listener.incoming().take(4) {
        call.unwrap().write_all(&frame(REFUSED, &[WIPED])).unwrap();
    }
    cluster.client(0).put("k", "v").await.unwrap();
    assert!(cluster.members[0].is_running());
    let page = metrics(&cluster.members[0]);
    assert!(page.contains("etcd_server_has_leader") && !page.contains("abcd0123"), "{page}");
    drop(connection);
}

/// Three founders, of which the last has another token.
fn with_another_token() -> Cluster {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    cluster.members[2].flags.push("--initial-cluster-token=another".to_owned());
    cluster
}

async fn start_first_two(cluster: &mut Cluster) {
    cluster.members[..2].iter_mut().for_each(Member::start);
    for member in &mut cluster.members[..2] {
        member.ready().await;
    }
}

async fn check_last_is_kept_out(cluster: &mut Cluster) {
    cluster.members[2].wait_for_log("cluster ID mismatch");
    cluster.members[2]
        .wait_for_log("give all members the same --initial-cluster, --initial-cluster-token and --restore-from");
    cluster.client(0).put("k", "v").await.unwrap();
    assert!(cluster.members[2].is_running());
}

#[tokio::test]
async fn a_member_with_another_token_is_kept_out_and_told_why() {
    let mut cluster = with_another_token();
    cluster.members[2].start();
    cluster.members[2].wait_for_log("a peer can't be reached");
    // Founders that see a member of another cluster wait. Those that start at the same time do not see it.
    cluster.members[2].signal("STOP");
    start_first_two(&mut cluster).await;
    cluster.members[2].signal("CONT");
    check_last_is_kept_out(&mut cluster).await;
}

#[tokio::test]
async fn a_late_founder_with_another_token_is_told_why_and_joins_with_the_right_one() {
    let mut cluster = with_another_token();
    start_first_two(&mut cluster).await;
    cluster.members[2].start();
    check_last_is_kept_out(&mut cluster).await;
    cluster.members[2].flags.pop();
    cluster.members[2].restart().await;
    cluster.aligned().await;
}

/// A member whose data was wiped could cast a vote that loses writes which it has acknowledged.
#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_lost_its_directory_is_sent_away() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let follower = cluster.follower().await;
    for number in 0..3 {
        // A member has introduced itself once the others know its name.
        cluster.client(number).put("k", "v").await.unwrap();
    }
    cluster.aligned().await;
    cluster.kill();
    std::fs::remove_dir_all(cluster.members[follower].data_dir()).unwrap();
    // It starts alone first, because the others would tell it at once that they know it. Its old log does not
    // count, because it saw the others end.
    let said = cluster.members[follower].log().len();
    cluster.members[follower].start();
    eventually!(cluster.members[follower].log()[said..].contains("a peer can't be reached"), "it is never logged");
    for number in (0..3).filter(|number| *number != follower) {
        cluster.members[number].start();
    }
    let member = &mut cluster.members[follower];
    let exit = member.exited_within(SAID_WITHIN).expect("it gives up");
    assert!(!exit.success());
    let log = member.log();
    assert!(log.contains("another data directory than the one it joined with"), "{log}");
    assert!(log.contains("remove the member from the cluster and add it anew"), "{log}");
    let leader = cluster.leader().await;
    cluster.client(leader).put("k", "without it").await.unwrap();
}

#[tokio::test]
async fn garbage_and_silence_on_the_peer_port_harm_nobody() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let address = |cluster: &Cluster, number: usize| format!("127.0.0.1:{}", cluster.members[number].peer_port);
    let mut silent = Vec::new();
    for number in 0..3 {
        for bytes in [
            &b"kuorum\0\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff"[..],
            b"kuorum\0\x01\x02\0\0\0\0\0\0\0\0\0",
            b"kuorum\0\x02",
            b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03",
            b"GET /members HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            &[0xa5; 4096],
        ] {
            let mut connection = TcpStream::connect(address(&cluster, number)).unwrap();
            connection.write_all(bytes).unwrap();
            // The member ends the connection whatever it answers. It may have ended it by now.
            drop(connection.shutdown(std::net::Shutdown::Write));
            connection.set_read_timeout(Some(SAID_WITHIN)).unwrap();
            drop(connection.read_to_end(&mut Vec::new()));
        }
        for beginning in [&b""[..], b"kuo", b"kuorum\0\x01", b"kuorum\0\x01\x24\0\0\0"] {
            let mut connection = TcpStream::connect(address(&cluster, number)).unwrap();
            connection.write_all(beginning).unwrap();
            silent.push(connection);
        }
    }
    for number in 0..3 {
        cluster.client(number).put("k", "v").await.unwrap();
    }
    cluster.aligned().await;
    drop(silent);
    for member in &mut cluster.members {
        assert!(member.is_running());
    }
}

#[tokio::test]
async fn a_directory_of_another_member_is_refused_at_start() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    cluster.kill();
    let theirs = cluster.members[1].data_dir().to_path_buf();
    cluster.members[0].set_data_dir(theirs);
    cluster.members[0].start();
    let exit = cluster.members[0].exited_within(SAID_WITHIN).expect("it refuses to start");
    assert!(!exit.success());
    let log = cluster.members[0].log();
    assert!(log.contains("is that of another member"), "{log}");
}
