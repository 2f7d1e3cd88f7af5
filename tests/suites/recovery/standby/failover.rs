//! "Fail over" and "Come back", by the steps that `kuorum status` prints, while a client writes.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::subject::{isolated, oracle};
use kuorum_tests::{clock, etcdctl, eventually, hang, kv};
use serde_json::Value;

use super::{POLL, STANDBY, is_recorded, listed, problem, two_sites, until};
use crate::cluster::get;

struct Acknowledged {
    key: String,
    /// In RFC 3339, which sorts by time.
    at: String,
    revision: i64,
}

/// A client that writes new keys, on a thread of its own, until it is stopped.
struct Writer {
    shared: Arc<Mutex<Shared>>,
    thread: std::thread::JoinHandle<()>,
}

struct Shared {
    /// `None` stops the writer.
    endpoint: Option<String>,
    acknowledged: Vec<Acknowledged>,
}

impl Writer {
    fn start(prefix: &'static str, member: &Member) -> Writer {
        let shared = Arc::new(Mutex::new(Shared { endpoint: Some(member.endpoint()), acknowledged: Vec::new() }));
        let own = Arc::clone(&shared);
        let write = async move {
            for number in 0.. {
                let Some(endpoint) = own.lock().unwrap().endpoint.clone() else { return };
                let (client, key) = (Client::new(&endpoint), format!("{prefix}{number}"));
                if let Ok(Ok(revision)) = tokio::time::timeout(Duration::from_secs(2), client.put(&key, "v")).await {
                    own.lock().unwrap().acknowledged.push(Acknowledged {
                        key,
                        at: clock::date_before(Duration::ZERO),
                        revision,
                    });
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        Writer { shared, thread: std::thread::spawn(move || kuorum_tests::block_on(write)) }
    }

    fn move_to(&self, member: &Member) {
        self.shared.lock().unwrap().endpoint = Some(member.endpoint());
    }

    async fn writes_some(&self) {
        let count = || self.shared.lock().unwrap().acknowledged.len();
        let before = count();
        eventually!(count() >= before + 40, "writes have stopped");
    }

    fn stop(self) -> Vec<Acknowledged> {
        self.shared.lock().unwrap().endpoint = None;
        self.thread.join().unwrap();
        std::mem::take(&mut self.shared.lock().unwrap().acknowledged)
    }
}

pub(super) fn shell(member: &Member, script: &str) -> etcdctl::Printed {
    let programs = [member.subject.binary.clone(), oracle("etcdctl")];
    let dirs = programs.iter().filter_map(|program| program.parent()).map(Path::to_owned);
    let path = std::env::join_paths(dirs.chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())));
    etcdctl::run(isolated("sh").args(["-ec", script]).env("PATH", path.unwrap()))
}

pub(super) fn spans(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

fn steps(problem: &Value) -> Vec<&str> {
    problem["steps"].as_array().unwrap().iter().map(|step| step.as_str().unwrap()).collect()
}

/// The word after these words.
fn after<'a>(text: &'a str, words: &str) -> &'a str {
    text.split_once(words).unwrap_or_else(|| panic!("no {words:?} in {text}")).1.split([',', ';', ' ']).next().unwrap()
}

async fn check_has(member: &Member, writes: impl Iterator<Item = &Acknowledged>) {
    let mut client = member.client();
    for write in writes {
        assert_eq!(get(&mut client, &write.key, true).await.unwrap(), "v", "{} is lost", write.key);
    }
}

/// Takes the steps of `no-quorum`, and returns its advice.
pub(super) async fn fail_over(standby: &mut Member) -> String {
    let found = until(standby, |status| problem(status, "no-quorum")["steps"][0].is_string()).await;
    let found = problem(&found, "no-quorum");
    let usual = standby.flags.clone();
    for step in steps(found) {
        match step.split(' ').next().unwrap() {
            "make" => assert!(step.contains("no client writes to n1"), "{step}"),
            "stop" => assert!(standby.stop().success()),
            "keep" => assert!(shell(standby, spans(step)[0]).success, "{step}"),
            "start" => {
                standby.flags.extend(spans(step)[0].split(' ').map(str::to_owned));
                standby.start_ready().await;
            }
            "when" => {
                eventually!(every = POLL, shell(standby, spans(step)[0]).stdout.contains("leader"), "{step}");
                standby.flags.clone_from(&usual);
            }
            "give" => assert!(step.contains(&standby.client_url()), "{step}"),
            _ => panic!("no operator knows this step: {step}"),
        }
    }
    found["advice"].as_str().unwrap().to_owned()
}

/// Takes the steps of `failed-over`.
async fn come_back(cluster: &mut Cluster, writer: &Writer) {
    let found = until(&cluster.members[STANDBY], |status| !problem(status, "failed-over").is_null()).await;
    for step in steps(problem(&found, "failed-over")) {
        match step.split(' ').next().unwrap() {
            "stop" => {
                let member = cluster.members.iter_mut().find(|member| member.name == after(step, "stop ")).unwrap();
                member.kill();
                member.flags.extend(spans(step)[1].split(' ').map(str::to_owned));
                let flags = Vec::from_iter(member.arguments().into_iter().map(|flag| flag.into_string().unwrap()));
                let words = Vec::from_iter(["member", "rebuild"].into_iter().chain(flags.iter().map(String::as_str)));
                let mut printed;
                eventually!(
                    {
                        printed = run_with(&[], &words);
                        printed.code == 0
                    },
                    "{step}: {printed:?}"
                );
                // The new member is no voter yet, so writes go on.
                writer.writes_some().await;
                member.start_ready().await;
            }
            "wait" => {
                let votes = |status: &Value, name| listed(status, name)["is_learner"] == false;
                until(&cluster.members[STANDBY], |status| ["n1", "n2", "n3"].iter().all(|name| votes(status, name)))
                    .await;
            }
            "give" => writer.move_to(&cluster.members[0]),
            "run" => {
                let standby = &mut cluster.members[STANDBY];
                eventually!(every = POLL, shell(standby, spans(step)[0]).success || !standby.is_running(), "{step}");
            }
            _ => panic!("no operator knows this step: {step}"),
        }
    }
}

/// Resumes a watch that has seen this revision.
pub(super) async fn check_watch_ends(member: &Member, seen: i64) {
    let resumed = pb::WatchCreateRequest { start_revision: seen + 1, ..kv::watch("a", "z") };
    let mut responses = member.client().open_watch(resumed).await;
    while hang::timeout(Duration::from_secs(60), responses.message()).await.unwrap().unwrap().unwrap().compact_revision
        == 0
    {}
}

pub(super) async fn check_stay_out(members: &[Member]) {
    for member in members {
        member.wait_for_log("stays out of Raft");
        let client = member.client();
        let put = tokio::time::timeout(Duration::from_secs(1), client.put("old site", "v")).await;
        assert!(!matches!(put, Ok(Ok(_))), "{} takes writes", member.name);
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_printed_steps_lead_to_the_standby_and_back() {
    let (mut cluster, _relay) = two_sites(&[], &[]).await;
    is_recorded(&cluster).await;
    let writer = Writer::start("first/", &cluster.members[0]);
    writer.writes_some().await;
    cluster.members[STANDBY].kill();
    cluster.members[STANDBY].start_ready().await;
    writer.writes_some().await;
    // These writes reach only the first site.
    cluster.members[STANDBY].kill();
    writer.writes_some().await;
    cluster.members[..STANDBY].iter_mut().for_each(Member::kill);
    let first = writer.stop();
    cluster.members[STANDBY].start();

    let advice = fail_over(&mut cluster.members[STANDBY]).await;
    let standby = &cluster.members[STANDBY];
    let revision: i64 = after(&advice, "it has revision ").parse().unwrap();
    // A whole second is printed without a fraction.
    let time = after(&advice, "acknowledged before ").trim_end_matches('Z');
    check_has(standby, first.iter().filter(|write| *write.at < *time || write.revision <= revision)).await;
    let last = first.last().unwrap();
    assert!(*time < *last.at && get(&mut standby.client(), &last.key, true).await.unwrap().is_empty());

    check_watch_ends(standby, last.revision).await;

    let writer = Writer::start("second/", standby);
    writer.writes_some().await;
    cluster.members[..STANDBY].iter_mut().for_each(Member::start);
    check_stay_out(&cluster.members[..STANDBY]).await;
    // They remember it while the former standby is down.
    cluster.kill();
    cluster.members[..STANDBY].iter_mut().for_each(Member::start);
    let found = until(&cluster.members[0], |status| {
        problem(status, "member-waiting").to_string().contains("stays out of Raft")
            && listed(status, "n1")["state"] == "excluded"
    })
    .await;
    let found = problem(&found, "no-quorum");
    assert!(found["advice"].as_str().unwrap().starts_with("force none") && steps(found).is_empty(), "{found}");
    cluster.members[STANDBY].start_ready().await;
    // This machine has not survived.
    cluster.members[2].kill();
    std::fs::remove_dir_all(cluster.members[2].data_dir()).unwrap();

    come_back(&mut cluster, &writer).await;
    writer.writes_some().await;
    let second = writer.stop();
    cluster.client(1).put_for_sure(kv::put("barrier", "v")).await;
    check_has(&cluster.members[1], second.iter()).await;
    let back = until(&cluster.members[0], |status| {
        listed(status, "standby")["standby_lag_ms"].is_u64() && problem(status, "set-aside")["severity"] != "note"
    })
    .await;
    assert!(problem(&back, "failed-over").is_null() && problem(&back, "even-voters").is_null(), "{back}");
    let kept = listed(&back, "n1")["set_aside"][0]["path"].as_str().unwrap_or_else(|| panic!("{back}"));
    let file = cluster.members[0].home().join("kept.db");
    let salvaged = run_with(&[], &["snapshot", "salvage", file.to_str().unwrap(), "--data-dir", kept]);
    assert!(after(&salvaged.out, "of revision ").parse::<i64>().unwrap() >= last.revision, "{salvaged:?}");
}

/// The first site never went down, and still has its leader when it reaches the standby again.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_site_that_was_only_cut_off_stops_taking_writes() {
    let (mut cluster, _relay) = two_sites(&[], &[]).await;
    is_recorded(&cluster).await;
    for number in 0..STANDBY {
        cluster.client(number).put_for_sure(kv::put("barrier", "v")).await;
    }
    cluster.members[..STANDBY].iter().for_each(|member| member.signal("STOP"));
    fail_over(&mut cluster.members[STANDBY]).await;
    cluster.members[..STANDBY].iter().for_each(|member| member.signal("CONT"));
    check_stay_out(&cluster.members[..STANDBY]).await;
    cluster.client(STANDBY).put_for_sure(kv::put("k", "second site")).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn voters_that_return_empty_found_no_second_cluster() {
    let (mut cluster, _relay) = two_sites(&["--auto-join"], &[]).await;
    until(&cluster.members[0], |status| problem(status, "may-found").to_string().contains("n1, n2, n3")).await;
    for member in &mut cluster.members[..STANDBY] {
        member.kill();
        std::fs::remove_dir_all(member.data_dir()).unwrap();
    }
    fail_over(&mut cluster.members[STANDBY]).await;
    // One at a time, so that no pause of the machine lets them found before the call.
    for member in &mut cluster.members[..STANDBY] {
        member.start();
        member.wait_for_log("as a standby");
    }
    cluster.members[STANDBY].kill();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.members.iter().all(|member| member.log().matches("bootstrapping a new cluster").count() <= 1));
    assert!(!cluster.client(0).has_leader().await);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_with_the_flag_is_no_surplus() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("members");
    let desired = format!("--desired-members={}", file.display());
    let mut cluster = Cluster::new(&kuorum_tests::subject::Subject::kuorum(), 3, &["--auto-join", &desired]);
    let list = |members: &[Member]| String::from_iter(members.iter().map(|m| format!("{}={}\n", m.name, m.peer_url())));
    std::fs::write(&file, list(&cluster.members)).unwrap();
    cluster.start().await;
    until(&cluster.members[2], |status| listed(status, "n3")["level"].as_u64() > Some(0)).await;
    cluster.members[2].flags.push("--standby".to_owned());
    cluster.members[2].restart().await;
    cluster.members[2].kill();
    std::fs::write(&file, list(&cluster.members[..2])).unwrap();
    // The leader reads the file every second, and relies on members that have been connected for five.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(!listed(&until(&cluster.members[0], Value::is_object).await, "n3").is_null());
}
