//! `kuorum status`, `kuorum top` and `kuorum check disk`, and the edges of the console's calls. A browser drives the console
//! itself, in `tests/suites/console/console.py`.

use std::io::Read as _;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use flate2::read::GzDecoder;
use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::{ChildrenRequest, ClusterStatusRequest, HistoryRequest, SearchRequest};
use kuorum_tests::certificates::{self, Authority, Holder, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http1::Answer;
use kuorum_tests::kv;
use kuorum_tests::login::{
    Call, add_role, add_user, enable, grant_permission, grant_role, log_in, make_all, revoke_role, told,
};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_with};
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::{Code, Request};

use crate::recovery::only_copy::force_beside_the_others;

const SEEN_WITHIN: Duration = Duration::from_secs(45);

fn run(member: &Member, user: Option<&str>, words: &[&str]) -> Printed {
    let variables = Vec::from_iter(user.map(|user| ("KUORUM_USER", user)));
    run_with(&variables, &[words, &["--endpoints", &member.endpoint()]].concat())
}

/// The values of a field in a list of objects.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    rows.as_array().unwrap().iter().map(|row| row[field].as_str().unwrap()).collect()
}

/// Waits until the status has this problem, and returns it with the exit code. A slow machine may add others for a moment.
fn becomes(member: &Member, health: &str, problem: &str) -> (i32, Value) {
    let deadline = HangDeadline::after(SEEN_WITHIN);
    loop {
        let printed = run(member, None, &["status", "--output", "json"]);
        let status: Value = serde_json::from_str(&printed.out).unwrap_or_else(|_| panic!("{}", printed.err));
        if status["health"] == health && column(&status["problems"], "code").contains(&problem) {
            return (printed.code, status);
        }
        assert!(!deadline.has_passed(), "{status}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn status_names_each_fault_and_works_without_a_quorum() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let (code, status) = becomes(&cluster.members[0], "ok", "no-backups");
    let mut roles = column(&status["members"], "role");
    roles.sort_unstable();
    assert_eq!((code, roles), (0, vec!["follower", "follower", "leader"]));

    let alarm = pb::AlarmRequest { action: 1, member_id: cluster.ids().await[1], alarm: 1 };
    cluster.client(0).maintenance.alarm(alarm).await.unwrap();
    assert_eq!(becomes(&cluster.members[0], "critical", "alarm-nospace").0, 1);
    etcdctl(&cluster.members[0].endpoint(), &["alarm", "disarm"]);

    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.members[follower].kill();
    let (code, status) = becomes(&cluster.members[leader], "warning", "member-unreachable");
    let down = status["members"].as_array().unwrap().iter().find(|member| member["role"] == "unreachable").unwrap();
    assert_eq!((code, &down["name"], &down["lag"]), (1, &json!(cluster.members[follower].name), &Value::Null));
    let table = run(&cluster.members[leader], None, &["status", "--fail-on", "critical"]);
    assert!(table.code == 0 && table.out.contains("  fix: start n"), "{}", table.out);

    let shows_history = |words: &[&str]| run(&cluster.members[leader], None, words).out.contains("is unreachable, or");
    kuorum_tests::eventually!(shows_history(&["status", "--events", "100"]), "the problem has no event");
    assert!(!shows_history(&["status"]));

    cluster.members[leader].kill();
    assert_eq!(becomes(&cluster.members[3 - leader - follower], "critical", "no-quorum").0, 1);
    assert_eq!(run(&cluster.members[leader], None, &["status"]).code, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn status_sees_a_split_brain_from_the_forced_side() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    force_beside_the_others(&mut cluster.members[follower]).await;
    let endpoints = [follower, leader].map(|member| cluster.members[member].endpoint()).join(",");
    let is_seen = || {
        let printed = run_with(&[], &["status", "--endpoints", &endpoints]);
        printed.code == 1 && printed.out.contains("both sides take writes")
    };
    kuorum_tests::eventually!(is_seen(), "the status does not name the other side");
}

#[tokio::test]
async fn status_reports_a_member_without_fsync_and_a_restart_repeats_no_event() {
    let mut member = Member::started(&Subject::kuorum(), &["--unsafe-no-fsync"]).await;
    let (code, status) = becomes(&member, "warning", "no-fsync");
    assert_eq!((code, &status["members"][0]["skips_fsync"]), (1, &json!(true)));
    let events = member.data_dir().join("member/events");
    let is_saved = || String::from_utf8_lossy(&std::fs::read(&events).unwrap_or_default()).contains("no-fsync began");
    kuorum_tests::eventually!(is_saved(), "the event is not saved");
    member.kill();
    member.start_ready().await;
    becomes(&member, "warning", "no-fsync");
    let table = run(&member, None, &["status", "--events=100"]).out;
    let sentence = format!("Member {} runs with --unsafe-no-fsync.", member.name);
    assert!(table.matches(&sentence).count() == 1 && !table.contains("began on"), "{table}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shared_certificate_gets_one_warning_in_the_last_fifth_of_its_lifetime() {
    let home = tempfile::tempdir().unwrap();
    let authority = Authority::new(home.path(), "ca");
    let now = authority.file.metadata().unwrap().modified().unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let of_a_day = |name, age_s| authority.sign(name, Holder::MemberBetween(now - age_s, now - age_s + 86_400));
    let secured = Secured { member: of_a_day("new", 60), ..Secured::by(&authority) };
    let mut cluster = Cluster::secured(&Subject::kuorum(), 3, &secured);
    cluster.start().await;
    let files = [("cacert", &secured.authorities), ("cert", &secured.client.certificate), ("key", &secured.client.key)];
    let [ca, certificate, key] = files.map(|(flag, file)| format!("--{flag}={}", file.display()));
    let endpoint = cluster.members[0].client_url();
    let status = || run_with(&[], &["status", "--endpoints", &endpoint, &ca, &certificate, &key]).out;
    let table = status();
    assert!(table.contains("the first ends at") && !table.contains("expires"), "{table}");

    let old = of_a_day("old", 72_000);
    certificates::replace(&secured.member.certificate, &[&old.certificate]);
    certificates::replace(&secured.member.key, &[&old.key]);
    let line = "warning: a certificate expires soon (members n1, n2, n3)\n  the client port's and peer port's \
        certificate (CN=old) expires within a day";
    kuorum_tests::eventually!(status().contains(line), "the members share no warning");
    assert_eq!(status().matches("a certificate expires").count(), 1);
}

#[tokio::test]
async fn metrics_are_compressed_for_those_who_accept_gzip() {
    let (port, _) = free_ports();
    let member =
        Member::started(&Subject::kuorum(), &[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]).await;
    let gzip = ["gzip", "br, GZIP ; Q=0.5", "*", "x-gzip", "identity;q=0, gzip;q=0.001", "br\r\nAccept-Encoding: gzip"];
    let plain = ["", "br", "gzipped", "gzip;q=0", "*, gzip;q=0.000", "*;q=0", "gzip;q=0.5, identity", "gzip;q=x"];
    for (accepted, port) in
        gzip.iter().chain(&plain).flat_map(|accepted| [(accepted, port), (accepted, member.client_port)])
    {
        let answer = Answer::ask(port, "GET", "/metrics", &format!("Accept-Encoding: {accepted}\r\n"), b"");
        let has = |name: &str, value: &str| answer.headers.contains(&(name.to_owned(), value.to_owned()));
        let is_gzip = has("content-encoding", "gzip");
        assert!(
            is_gzip == gzip.contains(accepted) && has("vary", "Accept-Encoding"),
            "{accepted}: {:?}",
            answer.headers
        );
        let body = answer.body();
        let mut page = String::new();
        if is_gzip {
            GzDecoder::new(&body[..]).read_to_string(&mut page).unwrap();
            assert!(body.len() < page.len() / 5, "{} of {} bytes", body.len(), page.len());
        } else {
            page = String::from_utf8(body).unwrap();
        }
        assert!(page.contains("\netcd_server_has_leader 1\n"), "{accepted}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refused_stream_counts_as_a_request() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[]).await;
    cluster.members[1].kill();
    let has_no_leader = || kuorum_tests::plugin_command::metrics(&cluster.members[0]).contains("has_leader 0");
    kuorum_tests::eventually!(has_no_leader(), "the member keeps its leader");
    let channel = cluster.client(0).channel.clone();
    for _ in 0..10 {
        let method = "/etcdserverpb.Watch/Watch";
        let opened = kuorum_tests::raw::open(&channel, method, tokio_stream::pending(), Some(("hasleader", "true")));
        assert_eq!(opened.await.err().map(|status| status.code()), Some(Code::Unavailable));
    }
    let top = run(&cluster.members[0], None, &["top", "--output=json"]).json();
    assert!(top["total"]["errors"] == 10 && top["total"]["calls"].as_u64() >= Some(10), "{top}");
}

#[tokio::test]
async fn status_looks_at_the_backup_target() {
    let target = tempfile::tempdir().unwrap();
    let member = Member::started(&Subject::kuorum(), &[&format!("--backup-dir={}", target.path().display())]).await;
    member.client().put("a", "v").await.unwrap();
    let taken = run(&member, None, &["backup", "now", "--output=json"]).json();
    std::fs::remove_dir_all(target.path().join(taken["id"].as_str().unwrap())).unwrap();
    let (code, status) = becomes(&member, "warning", "backup-lost");
    assert_eq!(code, 1);
    assert_ne!(status["last_backup"]["id"], taken["id"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn top_adds_up_all_members_and_keeps_to_the_users_rights() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &["--bcrypt-cost=4"]).await;
    for number in 0..30 {
        cluster.client(number % 3).put(&format!("/a/hot/{}", number % 2), "v").await.unwrap();
    }
    cluster.client(1).put("/b/\u{1b}[2J/x", &"v".repeat(1_000)).await.unwrap();
    let top = run(&cluster.members[0], None, &["top", "--output=json"]).json();
    assert_eq!(column(&top["largest"], "name"), ["/b/", "hex:2f622f1b5b324a2f", "/a/", "/a/hot/"]);
    assert_eq!(column(&top["busiest"], "name")[..2], ["/a/", "/a/hot/"]);
    assert_eq!((&top["busiest"][1]["writes"], &top["callers"][0]["writes"]), (&json!(30), &json!(31)));
    let below = run(&cluster.members[2], None, &["top", "/a/hot/", "--limit=1", "--output=json"]).json();
    assert_eq!((column(&below["busiest"], "name"), &below["keys"]), (vec!["/a/hot/0"], &json!(2)));

    let setup = [
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("ann", "hers"),
        add_role("a"),
        grant_permission("a", Type::Read, "/a/hot/1", ""),
        grant_role("ann", "a"),
        enable(),
    ];
    make_all(&cluster.client(0).channel, &setup, None).await;
    let own = run(&cluster.members[0], Some("ann:hers"), &["top", "--output=json"]).json();
    assert_eq!((column(&own["largest"], "name"), &own["keys"]), (vec!["/a/", "/a/hot/"], &json!(1)));
    assert_eq!(own["busiest"][0]["writes"], 15);
    assert!(column(&own["callers"], "user").iter().all(|user| *user == "ann"), "{own}");
    for (user, words) in [(Some("ann:hers"), &["top", "/b/"][..]), (Some("ann:hers"), &["status"]), (None, &["top"])] {
        let refused = run(&cluster.members[0], user, words);
        assert_eq!((refused.code, refused.out.as_str()), (1, ""), "{words:?}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_commands_of_a_refusal_open_the_status_and_nothing_else() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let channel = member.client().channel;
    let users = [add_user("root", "secret"), grant_role("root", "root"), add_user("ann", "a"), add_user("-bob", "a")];
    make_all(&channel, &users, None).await;
    make_all(&channel, &[enable()], None).await;

    // The second user needs no `role add`, which would fail.
    for (login, command_count) in [("ann:a", 2), ("-bob:a", 1)] {
        let refused = run(&member, Some(login), &["status"]);
        let commands = Vec::from_iter(refused.err.split('`').skip(1).step_by(2));
        assert_eq!((refused.code, commands.len()), (1, command_count), "{}", refused.err);
        for command in commands {
            let words =
                Vec::from_iter(command.replacen("etcdctl", "--user=root:secret", 1).split(' ').map(str::to_owned));
            let printed = etcdctl(&member.endpoint(), &Vec::from_iter(words.iter().map(String::as_str)));
            assert!(printed.success, "{command}: {printed:?}");
        }
        let status = run(&member, Some(login), &["status", "--output=json", "--fail-on=critical"]).json();
        assert_eq!(column(&status["members"], "role"), ["leader"]);
    }

    for words in
        [&["plugin", "list"][..], &["backup", "list"], &["quota", "show"], &["upgrade", "status"], &["top", "/a/"]]
    {
        let refused = run(&member, Some("ann:a"), words);
        assert!(refused.code == 1 && refused.err.contains("permission denied"), "{words:?}: {}", refused.err);
    }

    // The role can't run the advised commands, so they name root.
    let as_root = |words: &[&str]| assert_eq!(run(&member, Some("root:secret"), words).code, 0, "{words:?}");
    for key in 0..20 {
        as_root(&["keys", "put", &key.to_string(), &"v".repeat(60_000)]);
    }
    as_root(&["quota", "set", "1MiB"]);
    let status = || run(&member, Some("ann:a"), &["status"]).out;
    kuorum_tests::eventually!(status().contains("fix: kuorum quota set"), "{}", status());
    assert!(status().contains("--user=root"), "{}", status());

    // A token from before the revocation no longer opens the status.
    let ann = log_in(&channel, "ann", "a").await.unwrap();
    let root = log_in(&channel, "root", "secret").await.unwrap();
    let status = Call::new("/kuorum.v1.Monitor/Status", &ClusterStatusRequest::default());
    make_all(&channel, std::slice::from_ref(&status), Some(&ann)).await;
    make_all(&channel, &[revoke_role("ann", "kuorum-monitor")], Some(&root)).await;
    let refusal = told(&channel, &status, Some(&ann)).await;
    assert!(refusal.contains("etcdctl user grant-role ann kuorum-monitor"), "{refusal}");
}

#[tokio::test]
async fn bytes_count_for_the_key_that_took_them_and_a_refused_put_is_an_error() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let put = |key: &'static str, bytes| kv::put(key, vec![0; bytes]);
    let op = |put| kv::op(pb::request_op::Request::RequestPut(put));
    let success = vec![op(put("/a/k", 1)), op(put("/b/k", 7_000))];
    let failure = vec![op(put("/c/k", 500))];
    member.client().kv.txn(pb::TxnRequest { compare: Vec::new(), success, failure }).await.unwrap();
    member.client().kv.put(pb::PutRequest { lease: 9, ..put("/d/k", 500) }).await.unwrap_err();
    let top = run(&member, None, &["top", "--output=json"]).json();
    let row = |name| top["busiest"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap();
    let counts =
        ["/a/", "/b/", "/c/", "/d/"].map(|name| ["written_bytes", "writes", "errors"].map(|field| &row(name)[field]));
    assert_eq!(json!(counts), json!([[5, 1, 0], [7_004, 1, 0], [0, 0, 0], [0, 0, 1]]));
    assert!(
        top["methods"]
            .as_array()
            .unwrap()
            .contains(&json!({ "method": "KV/Put", "calls": 1, "errors": { "NotFound": 1 } }))
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn without_a_quorum_a_user_with_a_password_is_told_so() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &["--bcrypt-cost=4"]).await;
    make_all(&cluster.client(0).channel, &[add_user("root", "secret"), grant_role("root", "root"), enable()], None)
        .await;
    cluster.members[1].kill();
    let endpoints = format!("--endpoints={},{}", cluster.members[0].endpoint(), cluster.members[1].endpoint());
    for command in ["status", "top"] {
        let printed = run_with(&[("KUORUM_USER", "root:secret")], &[command, &endpoints]);
        let said = printed.out + &printed.err;
        assert!(
            printed.code == 1 && said.contains("is up, but has no leader") && said.contains("cannot connect to"),
            "{said}"
        );
    }
}

#[tokio::test]
async fn pages_of_a_level_and_of_a_search_have_each_readable_key_once() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let client = member.client();
    for number in 0..40 {
        client.put(&format!("k{number:02}"), &format!("{}Needle", "x".repeat(100_000))).await.unwrap();
    }
    let setup = [
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("ann", "hers"),
        add_role("a"),
        grant_permission("a", Type::Read, "k03", "k20"),
        grant_permission("a", Type::Read, "k25", ""),
        grant_permission("a", Type::Write, "k26", "k30"),
        grant_permission("a", Type::Readwrite, "k38", "\0"),
        grant_role("ann", "a"),
        enable(),
    ];
    make_all(&client.channel, &setup, None).await;
    let token = log_in(&client.channel, "ann", "hers").await.unwrap();
    let mut keys = KeysClient::with_interceptor(client.channel.clone(), move |mut request: Request<()>| {
        request.metadata_mut().insert("token", token.parse().unwrap());
        Ok(request)
    });
    let expected = Vec::from_iter((3..20).chain([25, 38, 39]).map(|number| Bytes::from(format!("k{number:02}"))));
    let mut listed = Vec::new();
    let mut level = ChildrenRequest { limit: 3, ..Default::default() };
    while listed.is_empty() || !level.start.is_empty() {
        let page = keys.children(level.clone()).await.unwrap().into_inner();
        assert_eq!(page.keys, 20);
        listed.extend(page.children.into_iter().map(|child| child.name));
        level.start = page.next;
    }
    let search = SearchRequest { text: "needle".into(), in_values: true, ignore_case: true, ..Default::default() };
    let mut found = Vec::new();
    let mut search = SearchRequest { limit: 9, ..search };
    while found.is_empty() || !search.start.is_empty() {
        let page = keys.search(search.clone()).await.unwrap().into_inner();
        assert!(page.matches.len() <= 9 && page.matches.iter().all(|found| found.excerpt.ends_with(b"xNeedle")));
        found.extend(page.matches.into_iter().map(|found| found.key));
        search.start = page.next;
    }
    assert_eq!((&listed, &found), (&expected, &expected));
    let history = HistoryRequest { key: "k26".into(), ..Default::default() };
    assert_eq!(keys.history(history).await.unwrap_err().code(), Code::PermissionDenied);
    let astray = ChildrenRequest { prefix: "k0".into(), start: "k1".into(), ..Default::default() };
    assert_eq!(keys.children(astray).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(keys.search(SearchRequest::default()).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn a_history_is_paged_and_ends_at_the_compaction() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let mut client = member.client();
    // Revisions 2 to 8. An empty value stands for a delete.
    for (key, value) in [("a", "1"), ("a", "2"), ("a\0", "x"), ("a", ""), ("a", "3"), ("b", "x"), ("a", "4")] {
        let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
        match value {
            "" => drop(client.kv.delete_range(delete).await.unwrap()),
            value => drop(client.put(key, value).await.unwrap()),
        }
    }
    let mut keys = KeysClient::new(client.channel.clone());
    for (compaction, expected) in [(1, "8=4 6=3 5= 3=2 2=1"), (4, "8=4 6=3 5= 3=2"), (5, "8=4 6=3"), (7, "8=4 6=3")] {
        client.kv.compact(pb::CompactionRequest { revision: compaction, physical: false }).await.unwrap();
        let mut versions = Vec::new();
        let mut revision = 0;
        while versions.is_empty() || revision > 0 {
            let page = keys.history(HistoryRequest { key: "a".into(), revision, limit: 1 }).await.unwrap().into_inner();
            let kvs = page.events.into_iter().filter_map(|event| event.kv);
            versions.extend(kvs.map(|kv| format!("{}={}", kv.mod_revision, kv.value.escape_ascii())));
            revision = page.next_revision;
        }
        assert_eq!(versions.join(" "), expected);
    }
    for revision in [6, 9] {
        let refused = keys.history(HistoryRequest { key: "a".into(), revision, limit: 0 }).await.unwrap_err();
        assert_eq!(refused.code(), Code::OutOfRange);
    }
    let off = Answer::ask(member.client_port, "POST", "/console/api/Keys/Children", "", b"{}");
    assert!(off.status == 404 && off.text().contains("--enable-console"));
}

#[test]
fn a_disk_check_measures_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let check = |dir: &str| run_with(&[], &["check", "disk", dir, "--duration=1", "--output=json"]);
    let printed = check(dir.path().to_str().unwrap());
    let result: Value = serde_json::from_str(&printed.out).unwrap();
    let [syncs, p50, p99] = ["syncs", "p50_us", "p99_us"].map(|name| result[name].as_u64().unwrap());
    assert!(syncs > 0 && p50 <= p99 && (printed.code == 0) == result["problem"].is_null(), "{result}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    assert!(check(dir.path().join("missing").to_str().unwrap()).refusal().contains("is not a directory"));
}
