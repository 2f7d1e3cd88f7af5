//! The calls `Keys/Moment`, `Keys/Log` and `Keys/Diff`, and `kuorum keys log`.

use std::time::{Duration, UNIX_EPOCH};

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request::RequestPut;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::{DiffRequest, LogEntry, LogRequest, MomentRequest, MomentResponse};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::login::{add_role, add_user, enable, grant_permission, grant_role, log_in, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, kuorum, run_with};
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tonic::{Code, Request, Status};

const SEEN_WITHIN: Duration = Duration::from_secs(45);

async fn delete(client: &Client, key: &str, range_end: &str) -> i64 {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    let response = client.kv.clone().delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await;
    response.unwrap().into_inner().header.unwrap().revision
}

async fn compact(client: &Client, revision: i64) {
    client.kv.clone().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

async fn moment(client: &Client, at_ms: u64, revision: i64) -> Result<MomentResponse, Status> {
    Ok(KeysClient::new(client.channel.clone()).moment(MomentRequest { at_ms, revision }).await?.into_inner())
}

/// Waits until a time that is after the revision's mark has passed, and returns it.
async fn time_after(client: &Client, revision: i64) -> u64 {
    let deadline = HangDeadline::after(SEEN_WITHIN);
    loop {
        let found = moment(client, 0, revision).await.unwrap();
        if found.at_ms + 1 < found.now_ms {
            return found.at_ms + 1;
        }
        assert!(!deadline.has_passed(), "{found:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn row(entry: &LogEntry) -> String {
    let LogEntry { first_revision, last_revision, created, changed, deleted, .. } = entry;
    format!("{first_revision}-{last_revision} +{created} ~{changed} -{deleted} {}", entry.common_prefix.escape_ascii())
}

fn keys_log(member: &Member, user: Option<&str>, words: &[&str]) -> Printed {
    let variables = Vec::from_iter(user.map(|user| ("KUORUM_USER", user)));
    run_with(&variables, &[&["keys", "log", "--endpoints", &member.endpoint()], words].concat())
}

/// The rows of `keys log --output json`, in the form of [`row`].
fn logged(member: &Member, user: Option<&str>, words: &[&str]) -> Vec<String> {
    let printed = keys_log(member, user, &[words, &["--output", "json"]].concat()).json();
    let row = |entry: &Value| {
        let counts = format!("+{} ~{} -{}", entry["created"], entry["changed"], entry["deleted"]);
        format!(
            "{}-{} {counts} {}",
            entry["first_revision"],
            entry["last_revision"],
            entry["common_prefix"].as_str().unwrap()
        )
    };
    printed["entries"].as_array().unwrap().iter().map(row).collect()
}

#[tokio::test]
async fn a_time_resolves_to_the_revision_just_before_a_delete() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let client = member.client();
    let mut times = vec![time_after(&client, 1).await];
    for value in ["2", "3"] {
        times.push(time_after(&client, client.put("a", value).await.unwrap()).await);
    }
    assert_eq!(delete(&client, "a", "").await, 4);
    for (at_ms, revision) in times.iter().copied().zip(1..).chain([(1, 0), (0, 4), (u64::MAX, 4)]) {
        assert_eq!(moment(&client, at_ms, 0).await.unwrap().revision, revision, "{at_ms} of {times:?}");
    }
    for (at_ms, revision, code) in
        [(0, 5, Code::OutOfRange), (0, -1, Code::InvalidArgument), (1, 1, Code::InvalidArgument)]
    {
        assert_eq!(moment(&client, at_ms, revision).await.unwrap_err().code(), code);
    }
    compact(&client, 3).await;
    let now = moment(&client, 0, 0).await.unwrap();
    assert_eq!((now.compact_revision, now.oldest_ms + 1, now.current_revision), (3, times[2], 4));

    // Only the replicated marks are left.
    let found = moment(&member.restart().await, times[2], 0).await.unwrap();
    assert!(found.revision <= 3 && found.revision.max(found.uncertain_revision) >= 3, "{found:?}");
}

#[tokio::test]
async fn a_member_that_was_suspended_says_what_it_may_have_missed() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let follower = cluster.follower().await;
    let other = cluster.client((follower + 1) % 3);
    // This write gets the replicated mark.
    other.put_for_sure(kv::put("a", "")).await;
    time_after(&other, other.status().await.header.unwrap().revision).await;
    cluster.members[follower].signal("STOP");
    other.put_for_sure(kv::put("a", "")).await;
    let written = moment(&other, 0, 0).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    cluster.members[follower].signal("CONT");
    cluster.aligned_by_status().await;
    let found = moment(&cluster.client(follower), written.now_ms, 0).await.unwrap();
    assert_eq!(found.revision.max(found.uncertain_revision), written.revision, "{found:?}");
}

#[tokio::test]
async fn the_log_shows_a_loop_of_deletes_amid_puts_and_the_command_that_undoes_it() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let client = member.client();
    client.commit((0..10).map(|number| RequestPut(kv::put(format!("/a/k{number}"), "v")))).await;
    let since_ms = time_after(&client, 2).await;
    // Revisions 3 to 32.
    for number in 0..10 {
        client.put("/a/x", "v").await.unwrap();
        delete(&client, &format!("/a/k{number}"), "").await;
        client.put("/b", "v").await.unwrap();
    }
    let since = format!("--since={}", humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(since_ms)));
    assert_eq!(
        logged(&member, None, &["--prefix=/a/", &since]),
        ["4-31 +0 ~0 -10 /a/k", "6-30 +0 ~9 -0 /a/x", "3-3 +1 ~0 -0 /a/x"]
    );
    assert_eq!(logged(&member, None, &["--all", "--deletes"]), ["4-31 +0 ~0 -10 /a/k"]);
    assert_eq!(logged(&member, None, &["/a/k1"]), ["7-7 +0 ~0 -1 /a/k1", "2-2 +1 ~0 -0 /a/k1"]);
    assert_eq!(keys_log(&member, None, &["--all", "--limit=1", "-o", "json"]).json()["more"], json!(true));

    let mut keys = KeysClient::new(client.channel.clone());
    let mut rows = Vec::new();
    let mut request = LogRequest { prefix: "/a/".into(), after_revision: 26, limit: 1, ..Default::default() };
    while rows.is_empty() || request.revision > 0 {
        let page = keys.log(request.clone()).await.unwrap().into_inner();
        rows.extend(page.entries.iter().map(row));
        request.revision = page.next_revision;
    }
    assert_eq!(rows, ["31-31 +0 ~0 -1 /a/k9", "30-30 +0 ~1 -0 /a/x", "28-28 +0 ~0 -1 /a/k8", "27-27 +0 ~1 -0 /a/x"]);
    let future = keys.log(LogRequest { revision: 33, ..request }).await.unwrap_err();
    assert!(future.message().ends_with("future revision"), "{future}");

    compact(&client, 3).await;
    let table = keys_log(&member, None, &["--prefix=/a/"]).out;
    assert!(table.contains("6-30") && table.contains("after revision 3") && table.contains("backups"), "{table}");
    let command = table.lines().find(|line| line.contains("--deletes --revision 3 --through 31")).unwrap();
    let undo = Vec::from_iter(command.split_whitespace().skip(1).chain(["--yes"]));
    kuorum(&undo);
    assert_eq!(client.count(kv::range("/a/k", "/a/l")).await, 10);
    for (flag, advice) in [("--from=/none", "name a directory of backups"), ("--since=2200-01-01T00:00:00Z", "future")]
    {
        let refused = keys_log(&member, None, &["--all", flag]);
        assert!(refused.code != 0 && refused.err.lines().count() == 1 && refused.err.contains(advice), "{refused:?}");
    }
}

#[tokio::test]
async fn the_json_names_the_largest_delete_and_marks_expiries() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let client = member.client();
    client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap();
    // Revisions 2 to 7.
    for (name, count, lease) in [("k", 20, 0), ("lock", 100, 7)] {
        let put = |number| RequestPut(pb::PutRequest { lease, ..kv::put(format!("/y/{name}{number}"), "v") });
        client.commit((0..count).map(put)).await;
    }
    delete(&client, "/y/k", "/y/l").await;
    client.put("/y/a", "v").await.unwrap();
    delete(&client, "/y/a", "").await;
    client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    let log = keys_log(&member, None, &["--prefix=/y/", "--deletes", "-o", "json"]).json();
    assert!(log["command"].as_str().unwrap().contains("--prefix /y/k --deletes --revision 3 --through 4"), "{log}");
    assert_eq!(log["warnings"], json!([]));
    for log in [log, keys_log(&member, None, &["/y/lock1", "-o", "json"]).json()] {
        assert_eq!(
            (&log["entries"][0]["leased"], &log["entries"][0]["command"]),
            (&json!(true), &Value::Null),
            "{log}"
        );
        assert_eq!(log["entries"][1]["leased"], json!(false), "{log}");
    }
}

#[tokio::test]
async fn a_restored_history_and_a_large_revision_are_counted_whole() {
    let member = Member::started(&Subject::kuorum(), &["--max-txn-ops=10000"]).await;
    let client = member.client();
    for count in [3_000, 9_000] {
        client.commit((0..count).map(|number| RequestPut(kv::put(format!("k{number}"), "")))).await;
    }
    delete(&client, "k", "l").await;
    let expected = ["4-4 +0 ~0 -9000 k", "3-3 +6000 ~3000 -0 k", "2-2 +3000 ~0 -0 k"];
    assert_eq!(logged(&member, None, &["--all"]), expected);
    client.put("z", "").await.unwrap();
    let file = member.home().join("snapshot.db").display().to_string();
    kuorum(&["snapshot", "save", &file, "--endpoints", &member.endpoint()]);
    let restored = Member::started(&Subject::kuorum(), &[&format!("--restore-from={file}")]).await;
    assert_eq!(logged(&restored, None, &["--prefix=k"]), expected);
    assert!(keys_log(&restored, None, &["--prefix=k"]).out.contains("unknown"));

    let mut keys = KeysClient::new(restored.client().channel);
    let mut deleted = 0;
    let mut request = DiffRequest { revision: 3, prefix: "k".into(), ..Default::default() };
    while deleted == 0 || !request.start.is_empty() {
        let page = keys.diff(request.clone()).await.unwrap().into_inner();
        assert!(page.keys.len() as u64 == page.deleted.min(100) && page.keys.is_sorted_by_key(|diff| diff.key.clone()));
        (deleted, request.start) = (deleted + page.deleted, page.next);
    }
    assert_eq!(deleted, 9_000);
}

#[tokio::test]
async fn the_log_and_a_diff_show_nothing_of_keys_that_the_user_may_not_read() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    let client = member.client();
    let lease =
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap().into_inner().id;
    // Revisions 2 to 7.
    client.commit(["a", "k1", "k2", "k3", "k5", "k7", "z"].map(|key| RequestPut(kv::put(key, "1")))).await;
    client.commit([("a", "2"), ("k1", "2"), ("k2", "1")].map(|(key, value)| RequestPut(kv::put(key, value)))).await;
    client.commit([RequestPut(pb::PutRequest { lease, ..kv::put("k8", "") })]).await;
    delete(&client, "k3", "k6").await;
    delete(&client, "z", "").await;
    client.put("k6", "").await.unwrap();
    compact(&client, 2).await;
    let setup = [
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("ann", "hers"),
        add_role("a"),
        grant_permission("a", Type::Read, "k1", "k4"),
        grant_permission("a", Type::Write, "k4", "k7"),
        grant_permission("a", Type::Read, "k8", ""),
        grant_role("ann", "a"),
        enable(),
    ];
    make_all(&client.channel, &setup, None).await;
    assert_eq!(logged(&member, Some("ann:hers"), &["--all"]), ["5-5 +0 ~0 -1 k3", "3-4 +1 ~2 -0 k"]);
    assert_eq!(logged(&member, Some("root:secret"), &["--all"]), ["3-7 +2 ~3 -0 ", "5-6 +0 ~0 -3 "]);
    let hers = keys_log(&member, Some("ann:hers"), &["--all"]);
    assert!(hers.out.contains("restore k3 --deletes") && hers.err.contains("only a part of these keys"), "{hers:?}");
    for keys in ["--prefix=k5", "k5"] {
        assert!(keys_log(&member, Some("ann:hers"), &[keys]).refusal().contains("permission"), "{keys}");
    }
    assert_eq!(moment(&client, 0, 0).await.unwrap_err().code(), Code::InvalidArgument, "no user name");

    let token = log_in(&client.channel, "ann", "hers").await.unwrap();
    let mut keys = KeysClient::with_interceptor(client.channel.clone(), move |mut request: Request<()>| {
        request.metadata_mut().insert("token", token.parse().unwrap());
        Ok(request)
    });
    let mut listed = Vec::new();
    let mut counts = [0; 4];
    let mut request = DiffRequest { revision: 2, ..Default::default() };
    while listed.is_empty() || !request.start.is_empty() {
        let page = keys.diff(request.clone()).await.unwrap().into_inner();
        listed.extend(
            page.keys.iter().map(|diff| format!("{} {:?} {}", diff.key.escape_ascii(), diff.kind(), diff.is_leased)),
        );
        counts
            .iter_mut()
            .zip([page.created, page.changed, page.deleted, page.leased])
            .for_each(|(sum, count)| *sum += count);
        request.start = page.next;
    }
    assert_eq!((listed.join(", "), counts), ("k1 Changed false, k3 Deleted false, k8 Created true".to_owned(), [1; 4]));
    let refusals =
        [("", 1, "has been compacted"), ("", 8, "future revision"), ("", 0, "positive"), ("z", 2, "permission denied")];
    for (prefix, revision, text) in refusals {
        let refused =
            keys.diff(DiffRequest { prefix: prefix.into(), revision, ..Default::default() }).await.unwrap_err();
        assert!(refused.message().ends_with(text), "{refused}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_log_of_a_server_without_the_calls_is_refused_with_advice() {
    let member = Member::started(&Subject::etcd(), &[]).await;
    assert!(keys_log(&member, None, &["--all"]).refusal().contains("name an upgraded member"));
}
