//! mTLS between members, and between clients and members.

use std::cell::{Cell, RefCell};
use std::process::Command;
use std::time::Duration;

use kuorum_tests::certificates::{Authority, Holder, Secured, replace};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;

use crate::cluster::get;

/// Clients that write while certificates change.
const CLIENTS: usize = 8;
/// A member polls its certificate files each second.
const SEEN_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

#[tokio::test]
#[ignore = "slow"]
async fn members_with_certificates_elect_fail_over_and_serve() {
    let home = tempfile::tempdir().unwrap();
    let secured = Secured::by(&Authority::new(home.path(), "ca"));
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &secured);
    cluster.start().await;
    cluster.client(0).put("a", "1").await.unwrap();
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    let heir = cluster.leader().await;
    assert_ne!(heir, leader);
    cluster.client(heir).put("a", "2").await.unwrap();
    cluster.members[leader].start_ready().await;
    assert_eq!(get(&mut cluster.client(leader), "a", false).await.unwrap(), "2");
    cluster.aligned().await;
}

#[tokio::test]
async fn members_with_certificates_of_their_own_making_find_each_other() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--peer-auto-tls"]);
    for member in &mut cluster.members {
        let url = member.peer_url().replace("http://", "https://");
        member.flags.push(format!("--listen-peer-urls={url}"));
        member.flags.push(format!("--initial-advertise-peer-urls={url}"));
        let list = member.flags.iter_mut().find(|flag| flag.starts_with("--initial-cluster=")).unwrap();
        *list = list.replace("http://", "https://");
    }
    cluster.start().await;
    cluster.client(0).put("a", "1").await.unwrap();
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_of_another_authority_is_kept_out_and_named() {
    let home = tempfile::tempdir().unwrap();
    let [ours, other] = ["ours", "other"].map(|name| Authority::new(home.path(), name));
    let secured = Secured::by(&ours);
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &secured);
    // This member trusts the others, but they do not trust it.
    let untrusted = Secured { member: other.sign("stranger", Holder::Member), ..secured.clone() };
    cluster.members[2].secured = Some(untrusted);
    for member in &mut cluster.members {
        member.start();
    }
    cluster.members[0].ready().await;
    cluster.members[1].ready().await;
    cluster.client(0).put("a", "1").await.unwrap();
    let leader = cluster.leader().await;
    cluster.members[leader].wait_for_log("rejected connection on peer endpoint");
    cluster.members[leader].wait_for_log("CN=stranger");
    cluster.members[2].wait_for_log("refuses the connection: remote error: tls: unknown certificate authority");
}

/// A client that writes without pause, over one long-lived connection and over new ones. Counts its rounds, and stops when
/// told to; panics when a request fails.
async fn writes(endpoint: &str, shown: &RefCell<Secured>, number: usize, rounds: &Cell<u32>, ends: &Cell<bool>) {
    let connect = || Client::over(shown.borrow().channel(endpoint));
    let mut standing = connect();
    while !ends.get() {
        let mut new = connect();
        for client in [&mut standing, &mut new] {
            let outcome = client.put(&format!("key-{number}"), &rounds.get().to_string()).await;
            outcome.unwrap_or_else(|status| panic!("round {} of client {number}: {status}", rounds.get()));
        }
        rounds.set(rounds.get() + 1);
    }
}

/// Waits until each client has begun and ended a round.
async fn all_write(rounds: &[Cell<u32>]) {
    let before: Vec<u32> = rounds.iter().map(Cell::get).collect();
    while rounds.iter().zip(&before).any(|(rounds, before)| rounds.get() < before + 2) {
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until every port of these members accepts this certificate, or none does.
async fn all_look_again(members: &[Member], shown: &Secured, lets_in: bool) {
    let deadline = HangDeadline::after(SEEN_WITHIN);
    for port in members.iter().flat_map(|member| [member.client_port, member.peer_port]) {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--http1.1", "--output", "/dev/null", &format!("https://127.0.0.1:{port}/version")]);
        curl.arg("--cacert").arg(&shown.authorities);
        curl.arg("--cert").arg(&shown.client.certificate).arg("--key").arg(&shown.client.key);
        while curl.status().expect("curl is installed").success() != lets_in {
            assert!(!deadline.has_passed(), "port {port} has not looked at its files again");
            tokio::time::sleep(POLL).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn certificates_and_authorities_change_and_no_request_fails() {
    let home = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| Authority::new(home.path(), name));
    let by_old = Secured::by(&old);
    let by_new = Secured::by(&new);
    // The files that the members are told of.
    let in_use = Secured::by(&Authority::new(home.path(), "in-use"));
    let use_member = |secured: &Secured| {
        replace(&in_use.member.certificate, &[&secured.member.certificate]);
        replace(&in_use.member.key, &[&secured.member.key]);
    };
    replace(&in_use.authorities, &[&old.file]);
    use_member(&by_old);
    // The CAs that clients trust, and the certificates that they present.
    let both = home.path().join("both.pem");
    replace(&both, &[&old.file, &new.file]);
    let of_clients = |secured: &Secured| Secured { authorities: both.clone(), ..secured.clone() };
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &in_use);
    for member in &mut cluster.members {
        member.start();
    }
    let endpoints: Vec<String> = cluster.members.iter().map(Member::endpoint).collect();
    for endpoint in &endpoints {
        let client = Client::over(of_clients(&by_old).channel(endpoint));
        while !client.has_leader().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    let shown = RefCell::new(of_clients(&by_old));
    let ends = Cell::new(false);
    let rounds = [const { Cell::new(0) }; CLIENTS];
    let clients = rounds
        .iter()
        .enumerate()
        .map(|(number, rounds)| writes(&endpoints[number % endpoints.len()], &shown, number, rounds, &ends));
    let renewal = async {
        all_write(&rounds).await;
        replace(&in_use.authorities, &[&old.file, &new.file]);
        all_look_again(&cluster.members, &of_clients(&by_new), true).await;
        all_write(&rounds).await;
        use_member(&by_new);
        shown.replace(of_clients(&by_new));
        // This client trusts only the new CA.
        all_look_again(&cluster.members, &by_new, true).await;
        all_write(&rounds).await;
        replace(&in_use.authorities, &[&new.file]);
        all_look_again(&cluster.members, &of_clients(&by_old), false).await;
        all_write(&rounds).await;
        ends.set(true);
    };
    tokio::join!(futures::future::join_all(clients), renewal);
    // The old CA is no longer accepted, and members authenticate each other with the new one.
    assert!(Client::over(of_clients(&by_old).channel(&endpoints[0])).put("a", "1").await.is_err());
    for member in &mut cluster.members {
        member.secured = Some(Secured { client: by_new.client.clone(), ..in_use.clone() });
    }
    let leader = cluster.leader().await;
    cluster.members[leader].restart().await;
    cluster.aligned().await;
}
