//! What `kuorum status` says of members that wait, of a lost quorum, and of histories that differ.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::login::{add_user, enable, grant_role, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};

use crate::cluster::second_cluster::wipe;
use crate::storage::corrupt_members;

const SEEN_WITHIN: Duration = Duration::from_secs(90);
/// Keeps the alarm CORRUPT from coming first.
pub(crate) const NO_HASH_CHECK: &str = "--feature-gates=CompactHashCheck=false";

fn endpoints<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    format!("--endpoints={}", Vec::from_iter(members.into_iter().map(Member::client_url)).join(","))
}

/// Asks for the status until `is_so` holds.
fn status_when(variables: &[(&str, &str)], endpoints: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    let deadline = HangDeadline::after(SEEN_WITHIN);
    loop {
        let printed = run_with(variables, &["status", "--output=json", endpoints]);
        let status = serde_json::from_str(&printed.out).unwrap_or_default();
        if is_so(&status) {
            return status;
        }
        assert!(!deadline.has_passed(), "{status} {}", printed.err);
    }
}

fn states(status: &Value) -> Value {
    Value::from_iter(status["members"].as_array().into_iter().flatten().map(|member| member["state"].clone()))
}

fn problem<'a>(status: &'a Value, code: &str) -> Option<&'a Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["code"] == code)
}

fn says(value: &Value, words: &str) -> bool {
    value.to_string().contains(words)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lost_majority_is_explained_without_a_login_and_after_a_restart() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join", "--bcrypt-cost=4"]).await;
    make_all(&cluster.client(1).channel, &[add_user("root", "secret"), grant_role("root", "root"), enable()], None)
        .await;
    let root = [("KUORUM_USER", "root:secret")];
    let all = endpoints(&cluster.members);
    cluster.members[2].kill();
    wipe(&mut cluster.members[0]);
    cluster.members[0].start();
    let status = status_when(&root, &all, |status| states(status) == json!(["no_data", "no_leader", null]));
    let advice = &problem(&status, "no-quorum").unwrap()["advice"];
    assert!(says(advice, "start n3, or") && says(advice, "may have later writes than n2"), "{advice}");

    wipe(&mut cluster.members[2]);
    cluster.members[2].start();
    cluster.members[1].kill();
    cluster.members[1].start();
    let survivor = endpoints([&cluster.members[1]]);
    let status = status_when(&[], &survivor, |status| states(status) == json!(["no_data", "no_leader", "no_data"]));
    let lost = problem(&status, "no-quorum").unwrap();
    assert!(says(&lost["text"], "n1, n3 run without data") && says(&lost["advice"], "continue with n2"), "{lost}");
    assert!(status["members"][1]["last_index"].as_u64() > Some(6) && problem(&status, "member-unreachable").is_none());

    let table = run_with(&root, &["status", "--verbose", &all]);
    let copy =
        format!("2. keep a copy of the data of n2; on its machine: `cp -a {}", cluster.members[1].data_dir().display());
    assert!(table.code == 1 && table.out.contains(&copy) && table.out.contains("LAST INDEX"), "{}", table.out);

    let force = lost["steps"][2].as_str().unwrap().split('`').nth(1).unwrap();
    cluster.members[1].kill();
    cluster.members[1].flags.extend(force.split(' ').map(str::to_owned));
    cluster.members[1].start();
    let has_healed = |status: &Value| states(status) == json!(["running", "running", "running"]);
    assert!(status_when(&root, &all, has_healed)["members"][0]["revision"].as_u64() > Some(1_000_000_000));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_hears_nothing_until_the_member_serves_and_keeps_its_connection() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 2, &[]);
    cluster.members[0].start();
    let first = endpoints([&cluster.members[0]]);
    let mut client = loop {
        match TcpStream::connect(cluster.members[0].endpoint()) {
            Ok(client) => break client,
            Err(_) => assert!(cluster.members[0].is_running()),
        }
    };
    client.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    status_when(&[], &first, |status| says(&states(status), "no_leader"));
    client.set_nonblocking(true).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);

    cluster.members[1].start();
    client.set_nonblocking(false).and_then(|()| client.set_read_timeout(Some(SEEN_WITHIN))).unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("etcdserver"), "{answer}");
    status_when(&[], &first, |status| {
        problem(status, "two-voters").is_some_and(|found| found["severity"] == "warning")
    });
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_member_tells_its_state_only_to_a_trusted_certificate() {
    let home = tempfile::tempdir().unwrap();
    let secured = Secured::by(&Authority::new(home.path(), "ca"));
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &secured);
    // The client URL then serves only gRPC.
    cluster.members[0].flags.push(format!("--listen-client-http-urls=https://127.0.0.1:{}", free_ports().0));
    cluster.members[0].start();
    let files =
        [&secured.authorities, &secured.client.certificate, &secured.client.key].map(|path| path.to_str().unwrap());
    let variables = [("KUORUM_CACERT", files[0]), ("KUORUM_CERT", files[1]), ("KUORUM_KEY", files[2])];
    let first = endpoints([&cluster.members[0]]);
    status_when(&variables, &first, |status| says(&states(status), "no_leader"));
    let stranger = run_with(&variables[..1], &["status", "--timeout=3", &first]);
    assert!(stranger.code == 1 && stranger.out.is_empty(), "{}", stranger.out);
}

#[tokio::test]
#[ignore = "slow"]
async fn with_a_quorum_a_member_that_waits_is_not_called_down() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    mislead(&mut cluster.members[2]);
    let is_seen =
        |status: &Value| problem(status, "member-waiting").is_some_and(|found| says(&found["text"], "without data"));
    let status =
        status_when(&[], &endpoints([&cluster.members[0]]), |status| is_seen(status) && status["health"] == "warning");
    assert!(problem(&status, "member-unreachable").is_none(), "{status}");
}

/// Restarts a member without its data, and with a list of peers that do not run. With --auto-join it waits.
pub(crate) fn mislead(member: &mut Member) {
    wipe(member);
    let peers = format!("{}={},other=http://127.0.0.1:{}", member.name, member.peer_url(), free_ports().0);
    member.flags.push(format!("--initial-cluster={peers}"));
    member.start();
}

#[tokio::test]
async fn two_foundings_with_one_cluster_id_are_critical() {
    let mut first = Member::new(&Subject::kuorum(), &[]);
    let mut second = Member::new(&Subject::kuorum(), &[]);
    second.advertised_peer_port = Some(first.peer_port);
    second.name.clone_from(&first.name);
    first.start_ready().await.put_for_sure(kv::put("k", "v")).await;
    second.start_ready().await;
    let [one, other] =
        [&first, &second].map(|member| status_when(&[], &endpoints([member]), |status| !status.is_null()));
    assert_eq!(one["cluster_id"], other["cluster_id"]);
    let status = status_when(&[], &endpoints([&first, &second]), |status| problem(status, "split-brain").is_some());
    let text = &problem(&status, "split-brain").unwrap()["text"];
    assert!(status["health"] == "critical" && says(text, "at revision 2") && says(text, "at revision 1"), "{status}");
}

#[tokio::test]
#[ignore = "slow"]
async fn other_revisions_at_one_raft_index_are_critical() {
    let (cluster, _home) = corrupt_members::one_differs(&[NO_HASH_CHECK]).await;
    write_only_on_the_odd_one(&cluster).await;
    let status = status_when(&[], &endpoints(&cluster.members), |status| problem(status, "diverged").is_some());
    assert!(status["health"] == "critical" && says(&status["problems"], "n3 has revision 5"), "{status}");
}

/// Sends a transaction that succeeds only on the last member of [`corrupt_members::one_differs`].
pub(crate) async fn write_only_on_the_odd_one(cluster: &Cluster) {
    let target = CompareTarget::Value.into();
    let target_union = Some(TargetUnion::Value("wrong".into()));
    let compare = vec![pb::Compare { key: "b".into(), target, target_union, ..Default::default() }];
    let txn = pb::TxnRequest { compare, ..kv::txn([pb::request_op::Request::RequestPut(kv::put("odd", "v"))]) };
    assert!(!cluster.client(0).kv.txn(txn).await.unwrap().into_inner().succeeded);
}
