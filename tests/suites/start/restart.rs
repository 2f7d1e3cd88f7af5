//! State that must survive a restart, such as leases, alarms, compactions and members. Also the way in which a member
//! stops.

use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::side::Side;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};

/// A stop that takes longer counts as a hang.
const STOPPED_WITHIN: Duration = Duration::from_secs(60);
const SIGTERM: i32 = 15;
/// A member that needs longer for something counts as hanging.
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// How many puts must fill a quota of 8 MiB at the latest, whatever the store adds to each byte.
const QUOTA_PUTS: usize = 60;

/// Answers to `queries`, one a line.
async fn answers(side: &mut Side, queries: &[&str]) -> Vec<String> {
    let mut answers = Vec::new();
    for query in queries {
        answers.push(format!("{query}: {}", side.answer(query).await));
    }
    answers
}

async fn prepare(side: &mut Side, lines: &[&str]) {
    for line in lines {
        let answer = side.answer(line).await;
        assert!(!answer.starts_with("error"), "{line}: {answer}");
    }
}

/// Waits until the watchers of a stream were told this at the end.
async fn told(side: &mut Side, stream: &str, end: &str) {
    eventually!(side.events(stream).ends_with(end), "{stream} was told {}, not {end}", side.events(stream));
}

/// Runs the queries before and after a kill. The answers must be the same.
async fn same_after_restart(side: &mut Side, queries: &[&str]) {
    let before = answers(side, queries).await;
    side.restart().await;
    let after = answers(side, queries).await;
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before, after, "before and after a restart");
    }
}

#[tokio::test]
async fn leases_survive_with_their_keys() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    prepare(
        &mut side,
        &[
            "grant L1 ttl=600",
            "grant L2 ttl=700",
            "put a 1 lease=L1",
            "put b 1 lease=L1",
            "put c 1 lease=L2",
            "put b 2",
        ],
    )
    .await;
    let queries = ["leases", "ttl L1 keys", "ttl L2 keys", "ttl L3 keys", "range a..d", "keepalive L1"];
    same_after_restart(&mut side, &queries).await;
    assert_eq!(side.answer("revoke L1").await, "revoke rev=r5");
    assert_eq!(side.answer("range a").await, "range rev=r5 count=0 []");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lease_still_expires_after_a_restart() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    // On a busy machine the lease may run out before it has a key.
    let deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        side.answer("grant L1 ttl=3").await;
        let answer = side.answer("put a 1 lease=L1").await;
        if answer == "put rev=r1" {
            break;
        }
        assert!(!deadline.has_passed(), "{answer}");
    }
    side.restart().await;
    prepare(&mut side, &["watch S1 a rev=r2"]).await;
    told(&mut side, "S1", "watch 0 DELETE a m=r2").await;
    assert_eq!(side.events("S1"), "watch 0 DELETE a m=r2");
}

#[tokio::test]
async fn alarms_survive_and_still_refuse() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    prepare(&mut side, &["put a 1", "alarm activate nospace own"]).await;
    let queries = ["alarm get none 0", "put b 1", "range a", "grant L1 ttl=60", "status"];
    same_after_restart(&mut side, &queries).await;
    prepare(&mut side, &["alarm deactivate nospace own", "put b 1"]).await;
    same_after_restart(&mut side, &["alarm get none 0", "range a..c"]).await;
}

#[tokio::test]
async fn compactions_survive() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    prepare(&mut side, &["put a 1", "put b 1", "put a 2", "delete b", "put a 3", "compact r4 physical"]).await;
    let queries = [
        "range a rev=r3",
        "range a..c rev=r4",
        "compact r4",
        "compact r2",
        "compact r99",
        "hashkv",
        "hashkv r4",
        "hashkv r3",
        "range a..c",
    ];
    // Only the process that compacted remembers the hash of the compacted revision itself, in etcd too.
    let kept: Vec<&str> = queries.iter().copied().filter(|line| *line != "hashkv r4").collect();
    same_after_restart(&mut side, &kept).await;
    assert_eq!(side.answer("watch S1 b rev=r4").await, "watch 0 rev=r5 created");
    told(&mut side, "S1", "watch 0 DELETE b m=r4").await;
    assert_eq!(side.events("S1"), "watch 0 DELETE b m=r4");
    assert_eq!(side.answer("watch S1 b rev=r3").await, "watch 1 rev=r5 created");
    told(&mut side, "S1", "watch 1 watch 1 rev=0 canceled compacted=r4").await;
}

/// Case 42. The full quota raises the alarm, the alarm stays, and only disarming frees the store.
#[tokio::test]
async fn a_full_quota_raises_an_alarm_that_only_disarming_clears() {
    const REFUSED: &str = "error ResourceExhausted \"etcdserver: mvcc: database space exceeded\"";
    let mut side = Side::started(&Subject::kuorum(), &["--quota-backend-bytes", "8388608"]).await;
    prepare(&mut side, &["grant L1 ttl=600", "put small s", "put leased x lease=L1"]).await;
    let mut last = String::new();
    for number in 0..QUOTA_PUTS {
        last = side.answer(&format!("put big{} z*400000", number % 4)).await;
        if last.starts_with("error") {
            break;
        }
    }
    assert_eq!(last, REFUSED, "after {QUOTA_PUTS} puts at most");
    assert!(side.answer("alarm get none 0").await.ends_with("[nospace own]"));
    for refused in ["put t 1", "txn then [put q 1]", "txn then [txn then [put q 1]]", "grant L2 ttl=60"] {
        assert_eq!(side.answer(refused).await, REFUSED, "{refused}");
    }
    prepare(
        &mut side,
        &[
            "range small",
            "txn then [range small]",
            "delete small",
            "txn if [version leased > 0] then [delete big3]",
            "keepalive L1",
            "revoke L1",
            "watch S1 a",
            "compact h physical",
            "defragment",
        ],
    )
    .await;
    assert_eq!(side.answer("put t 1").await, REFUSED, "the alarm sticks");
    same_after_restart(&mut side, &["alarm get none 0", "put t 1"]).await;
    prepare(&mut side, &["alarm deactivate nospace own", "put t 1"]).await;
}

#[tokio::test]
async fn a_full_quota_is_free_again_without_a_restart() {
    let mut side = Side::started(&Subject::kuorum(), &["--quota-backend-bytes", "8388608"]).await;
    // The test repeats this, so it uses the freed space again.
    for _ in 0..3 {
        let mut number = 0;
        while !side.answer("put big z*400000").await.starts_with("error") {
            number += 1;
            assert!(number <= QUOTA_PUTS, "no alarm");
        }
        assert!(number > 5, "{number} puts");
        prepare(&mut side, &["compact h physical", "defragment"]).await;
        // The quota sees the new size a moment later.
        let deadline = HangDeadline::after(DONE_WITHIN);
        loop {
            prepare(&mut side, &["alarm deactivate nospace own"]).await;
            let answer = side.answer("put t 1").await;
            if !answer.starts_with("error") {
                break;
            }
            assert!(!deadline.has_passed(), "{answer}");
            tokio::time::sleep(POLL).await;
        }
    }
}

#[tokio::test]
async fn sigterm_stops_cleanly() {
    let mut side = Side::started(&Subject::kuorum(), &[]).await;
    prepare(&mut side, &["put a 1", "watch S1 a"]).await;
    let is_etcd = side.member.subject.is_etcd;
    side.member.signal("TERM");
    let status = side.member.exited_within(STOPPED_WITHIN);
    let status = status.unwrap_or_else(|| panic!("hangs after SIGTERM\n{}", side.member.log_tail()));
    // etcd ends itself with the signal after it has stopped.
    let is_clean = status.success() || (is_etcd && status.signal() == Some(SIGTERM));
    assert!(is_clean, "SIGTERM ended with {status}");
    side.restart().await;
    assert_eq!(side.answer("range a").await, "range rev=r1 count=1 [a=1 c=r1 m=r1 v=1]");
}

#[test]
#[ignore = "slow"]
fn a_member_stops_that_is_told_so_as_soon_as_it_is_ready() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    for starts in 1..=10 {
        member.start();
        let deadline = HangDeadline::after(Duration::from_secs(60));
        while member.log().matches("ready to serve client requests").count() < starts {
            assert!(!deadline.has_passed());
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(member.stop().success());
    }
}

#[tokio::test]
async fn a_signal_stops_a_member_in_order_from_its_first_request_on() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let path = member.home().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    member.wrapper = vec!["env".into(), format!("NOTIFY_SOCKET={}", path.display()).into()];

    // The queue has room only for the member's first message. So `READY=1` blocks, and the member serves before its
    // start has ended.
    let send = || {
        let sender = UnixDatagram::unbound().unwrap();
        sender.set_nonblocking(true).unwrap();
        sender.send_to(b"filler", &path)
    };
    while send().is_ok() {}
    systemd.recv(&mut [0; 8]).unwrap();
    member.start_ready().await.kv.put(kv::put("k", "v")).await.unwrap();

    member.signal("TERM");
    let early_exit = member.exited_within(Duration::from_millis(500));
    drop(systemd);
    assert!(early_exit.or_else(|| member.exited_within(STOPPED_WITHIN)).expect("it stops").success());
    assert!(member.log().contains("received signal; shutting down"), "{}", member.log_tail());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn signals_that_etcd_lives_on_at_end_no_member() {
    for subject in [Subject::etcd(), Subject::kuorum()] {
        let mut side = Side::started(&subject, &[]).await;
        for signal in ["USR1", "USR2", "ALRM"] {
            side.member.signal(signal);
        }
        prepare(&mut side, &["put a 1"]).await;
        assert!(side.member.is_running(), "{}", side.member.log_tail());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_killed_before_its_first_write_starts_again() {
    for round in 0..20 {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        // Each round kills the member at another moment while it makes its directory.
        for kill in 0..3 {
            member.start();
            tokio::time::sleep(Duration::from_millis(3 * round + 10 * kill)).await;
            member.kill();
        }
        member.start_ready().await;
    }
}

/// Holds the port of the first TCP socket, as a process that is still ending would, until five calls of `bind` have
/// failed. Then it releases the port, and creates the directory `RELEASED`.
const HOLDS_PORT: &str = r#"#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
static int calls, holder, on = 1;
int bind(int fd, const struct sockaddr *address, socklen_t length) {
    if (address->sa_family == AF_INET && ++calls == 1) {
        holder = socket(AF_INET, SOCK_STREAM, 0);
        /* Connections to the port may still be in TIME_WAIT. */
        setsockopt(holder, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
        if (syscall(SYS_bind, holder, address, length) || listen(holder, 1)) {
            perror("the test's library cannot hold the port");
            abort();
        }
    } else if (address->sa_family == AF_INET && calls == 6) {
        close(holder);
        mkdir(getenv("RELEASED"), 0700);
    }
    return syscall(SYS_bind, fd, address, length);
}"#;

/// Leaves a connection to the port in `TIME_WAIT`, as the port's last owner would.
fn leave_time_wait(port: u16) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    // The side that closes first waits.
    drop(listener.accept().unwrap());
    drop(client);
}

/// The process that chose a port for a member may still hold it when the member starts, as in case 57.
#[tokio::test]
async fn a_port_is_waited_for_while_its_last_owner_ends() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let library = files::compile_library(member.home(), HOLDS_PORT);
    let released = member.home().join("released");
    member.preload(&library, "RELEASED", &released);
    leave_time_wait(member.client_port);
    leave_time_wait(member.peer_port);
    member.start_ready().await;
    assert!(released.exists(), "the port was never in use");
}
