//! Members as the Helm chart runs them, without Kubernetes. `make pods-test` has the real pods.

use std::fs::{self, File};
use std::time::Duration;

use kuorum_tests::certificates::{self, Authority, Holder, Secured};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http1::Answer;
use kuorum_tests::login::{add_user, enable, grant_role, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, kuorum, run_with};
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::{Subject, isolated};
use kuorum_tests::{eventually, kv};
use serde_json::json;

use crate::cluster::get;
use crate::cluster::second_cluster::wipe;

const EXITS_WITHIN: Duration = Duration::from_secs(60);

async fn in_pods(size: usize) -> Cluster {
    let mut cluster = Cluster::new(&Subject::kuorum(), size, &["--auto-join"]);
    for member in &mut cluster.members {
        member.wrapper = vec!["env".into(), format!("POD_NAME={}", member.name).into()];
    }
    cluster.start().await;
    cluster
}

fn force(member: &Member) -> Printed {
    with_flags_of(member, "force-new-cluster")
}

/// Runs a subcommand of `kuorum member`.
fn with_flags_of(member: &Member, command: &str) -> Printed {
    let flags = Vec::from_iter(member.arguments().into_iter().map(|flag| flag.into_string().unwrap()));
    let words = ["member", command].into_iter().chain(flags.iter().map(String::as_str));
    run_with(&[], &Vec::from_iter(words))
}

/// Asks for the status until its output has these words.
async fn status_with(member: &Member, flags: &[&str], words: &str) -> String {
    let mut said;
    eventually!(
        {
            let printed = run_with(&[], &[&["status", "--verbose", "--endpoints", &member.endpoint()], flags].concat());
            said = printed.out + &printed.err;
            said.contains(words)
        },
        "status never says {words}: {said}"
    );
    said
}

#[tokio::test]
#[ignore = "slow"]
async fn the_best_survivor_goes_on_alone_by_one_command_and_no_other_does() {
    let mut cluster = in_pods(3).await;
    cluster.client(2).kv.put(kv::put("k", "v")).await.unwrap();
    assert!(force(&cluster.members[2]).refusal().contains("has a leader with a quorum"));

    cluster.members[..2].iter_mut().for_each(Member::kill);
    for member in &mut cluster.members[..2] {
        wipe(member);
        member.start();
    }
    let step = "1. run `kubectl exec n3 -- kuorum member force-new-cluster`";
    let advice = status_with(&cluster.members[2], &[], "n1, n2 run without data").await;
    assert!(advice.contains(step) && !advice.contains("cp -a") && !advice.contains("delete"), "{advice}");
    assert!(force(&cluster.members[0]).refusal().contains("the best survivor is n3"));

    let forced = force(&cluster.members[2]);
    assert!(forced.code == 0 && forced.out.contains("n3 is now a cluster of one"), "{forced:?}");
    for member in &mut cluster.members {
        member.ready().await;
    }
    eventually!(get(&mut cluster.client(0), "k", false).await.is_ok_and(|value| value == "v"), "n1 does not join");

    // Neither a restart nor an old request forces it again.
    let request = cluster.members[2].data_dir().join("member/force-request");
    cluster.members[2].kill();
    fs::write(&request, r#"{"made_ms": 1, "progress": "requested"}"#).unwrap();
    cluster.members[2].start_ready().await;
    let log = cluster.members[2].log();
    assert!(log.contains("has expired") && log.matches("forgot all other members").count() == 1 && !request.exists());
}

#[tokio::test]
#[ignore = "slow"]
async fn the_steps_for_two_survivors_need_no_pause_between_them() {
    let mut cluster = in_pods(5).await;
    cluster.client(0).put_for_sure(kv::put("k", "v")).await;
    for survivor in 0..2 {
        eventually!(get(&mut cluster.client(survivor), "k", false).await.is_ok(), "it has no quorum");
    }
    cluster.members[2..].iter_mut().for_each(Member::kill);
    let advice = status_with(&cluster.members[0], &[], "-- kuorum member rebuild`").await;
    let best = usize::from(advice.contains("n2 -- kuorum member force-new-cluster"));
    let (best, other) = (&cluster.members[best], &cluster.members[1 - best]);
    assert!(with_flags_of(other, "rebuild").refusal().contains("no member that answers has dropped it"));

    let forced = force(best);
    assert_eq!(forced.code, 0, "{forced:?}");
    let rebuilt = with_flags_of(other, "rebuild");
    assert_eq!(rebuilt.code, 0, "{rebuilt:?}");
    eventually!(get(&mut other.client(), "k", false).await.is_ok_and(|value| value == "v"), "it does not join");
}

#[tokio::test]
#[ignore = "slow"]
async fn either_of_two_sides_that_serve_is_rebuilt_while_it_runs() {
    for (wrong, right) in [(1..3, "forced"), (0..1, "majority")] {
        let mut cluster = in_pods(3).await;
        assert!(with_flags_of(&cluster.members[1], "rebuild").refusal().contains("takes part in its cluster"));
        cluster.members[1..].iter_mut().for_each(Member::kill);
        assert_eq!(force(&cluster.members[0]).code, 0);
        cluster.members[0].ready().await.kv.put(kv::put("side", "forced")).await.unwrap();
        cluster.members[0].kill();
        cluster.members[1..].iter_mut().for_each(Member::start);
        cluster.members[1].ready().await.kv.put(kv::put("side", "majority")).await.unwrap();
        cluster.members[2].ready().await;
        cluster.members[0].start_ready().await;

        for member in &cluster.members[wrong] {
            member.wait_for_log("this member's data differs from that of its peers");
            status_with(member, &[], "\"Two histories\"").await;
            let rebuilt = with_flags_of(member, "rebuild");
            assert_eq!(rebuilt.code, 0, "{rebuilt:?}");
            assert!(member.data_dir().join("member/set-aside-1").exists());
        }
        for member in &mut cluster.members {
            member.ready().await;
            eventually!(get(&mut member.client(), "side", false).await.is_ok_and(|side| side == right), "two sides");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_request_that_meets_a_quorum_is_refused_and_the_member_serves_on() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--auto-join"]).await;
    let follower = cluster.follower().await;
    let member = &mut cluster.members[follower];
    let path = member.data_dir().join("member/force-request");
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
    fs::write(&path, format!(r#"{{"made_ms": {now_ms}, "progress": "requested"}}"#)).unwrap();
    eventually!(fs::read_to_string(&path).unwrap().contains("the cluster has a quorum"), "it is not refused");
    member.ready().await.kv.put(kv::put("k", "v")).await.unwrap();
    assert!(
        !member.log().contains("forgot all other members") && !member.data_dir().join("member/force-flag").exists()
    );
}

#[tokio::test]
async fn founders_that_wait_take_a_corrected_certificate_and_status_names_a_wrong_one() {
    let home = tempfile::tempdir().unwrap();
    let (ours, foreign) = (Authority::new(home.path(), "ours"), Authority::new(home.path(), "foreign"));
    let right = Secured::by(&ours);
    let wrong = Secured { member: foreign.sign("member", Holder::Member), ..right.clone() };
    let mut cluster = Cluster::with_only(&Subject::kuorum(), 3, &["--auto-join"], Some(&wrong));
    cluster.members.iter_mut().for_each(Member::start);
    let first = &cluster.members[0];
    first.wait_for_log("waiting for a running member");

    let [ca, certificate, key] =
        [&right.authorities, &right.client.certificate, &right.client.key].map(|file| file.to_str().unwrap());
    let flags = ["--cacert", ca, "--cert", certificate, "--key", key];
    status_with(first, &flags, "no trusted CA has signed its certificate").await;
    let said = status_with(first, &[], "serves only TLS").await;
    assert!(!said.contains("may have been done"), "{said}");

    certificates::replace(&wrong.member.key, &[&right.member.key]);
    certificates::replace(&wrong.member.certificate, &[&right.member.certificate]);
    for member in &mut cluster.members {
        member.ready().await;
    }
}

/// Runs the chart's job for a release of one pod, which must fail for good. Returns its error.
fn failure_of_job(pod: &Member) -> String {
    let pods = json!([{ "name": pod.name, "client_url": pod.client_url() }]);
    let rollout = json!({ "namespace": "shop", "checksum": "new", "pods": pods, "restores": true });
    let printed = run_with(&[("KUORUM_CHART_ROLLOUT", &rollout.to_string())], &["version"]);
    assert_eq!(printed.code, 3, "{printed:?}");
    printed.err
}

#[tokio::test]
async fn a_pod_that_cannot_start_says_why_fails_the_job_and_tries_again() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &["--auto-join"]);
    let member = &mut cluster.members[0];
    let backups = member.home().join("mistyped");
    member.flags.push(format!("--restore-from={}", backups.display()));
    member.start();
    assert_eq!(member.exited_within(EXITS_WITHIN).unwrap().code(), Some(1), "outside a pod it exits");

    member.wrapper = ["env", "POD_NAME=n1", "KUORUM_POD_CHECKSUM=new"].map(Into::into).into();
    member.start();
    status_with(member, &[], "mistyped").await;
    let failure = failure_of_job(member);
    assert!(failure.contains("n1 can't start") && failure.contains("mistyped"), "{failure}");
    assert!(member.stop().success());

    // Nobody has logged in, so nobody learns where the backups are.
    *member.flags.last_mut().unwrap() = "--backup-to=/proc/private/backups".to_owned();
    member.start();
    status_with(member, &[], "the backup target can't be read").await;
    let status = run_with(&[], &["status", "--output=json", "--endpoints", &member.endpoint()]);
    assert!(!status.out.contains("private"), "{status:?}");
    assert!(member.stop().success());

    *member.flags.last_mut().unwrap() = "--heartbeat-interval=60000".to_owned();
    member.start();
    status_with(member, &[], "--heartbeat-interval").await;
    assert!(failure_of_job(member).contains("--heartbeat-interval"));
    assert!(member.stop().success());

    let desired = member.home().join("late-file");
    *member.flags.last_mut().unwrap() = format!("--desired-members={}", desired.display());
    member.start();
    status_with(member, &[], "late-file").await;
    fs::write(&desired, "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2").unwrap();
    member.ready().await;
    let status = run_with(&[], &["status", "--output=json", "--endpoints", &member.endpoint()]);
    assert!(status.code == 1 && status.out.contains("member-missing"), "{status:?}");
    assert!(!status.out.contains("can't start"), "{status:?}");
}

#[tokio::test]
async fn readiness_fails_without_a_wait_for_a_leader() {
    for (flags, reason) in [(&[][..], "failed: etcdserver: no leader"), (&["--auto-join"], "the member waits")] {
        let (port, _) = free_ports();
        let mut cluster = Cluster::new(&Subject::kuorum(), 3, flags);
        let alone = &mut cluster.members[0];
        alone.flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{port}"));
        alone.start();
        eventually!(std::net::TcpStream::connect(("127.0.0.1", port)).is_ok(), "it does not listen");
        // A read that has waited would say "request timed out".
        let answer = Answer::ask(port, "GET", "/readyz", "Connection: close\r\n", b"");
        assert_eq!(answer.status, 503);
        assert!(answer.text().contains(reason));
    }
}

#[tokio::test]
async fn a_command_logs_in_by_flags_and_saves_a_snapshot_to_a_pipe() {
    let member = Member::started(&Subject::kuorum(), &["--bcrypt-cost=4"]).await;
    make_all(&member.client().channel, &[add_user("root", "secret"), grant_role("root", "root"), enable()], None).await;
    let endpoints = format!("--endpoints={}", member.endpoint());
    let show =
        |flags: &[&str]| run_with(&[("KUORUM_USER", "root:old")], &[&["quota", "show", &endpoints], flags].concat());
    assert!(show(&[]).refusal().contains("can't log in"));
    assert!(show(&["--user="]).refusal().contains("--user"));
    assert_eq!([show(&["--user", "root:secret"]).code, show(&["--user=root", "--password=secret"]).code], [0, 0]);

    // A job of the chart gives up at once, with the chart's advice.
    let url = member.client_url();
    let job = |user: &[(&str, &str)]| {
        let chart = [("KUORUM_ENDPOINTS", url.as_str()), ("KUORUM_CHART_LOGIN_ADVICE", "Correct the Secret")];
        run_with(&[&chart, user].concat(), &["quota", "show"])
    };
    for refused in [job(&[("KUORUM_USER", "root:old")]), job(&[])] {
        assert!(refused.code == 3 && refused.err.contains("Correct the Secret"), "{refused:?}");
    }
    assert_eq!(job(&[("KUORUM_USER", "root:secret")]).code, 0);

    let (password, snapshot) = (member.home().join("password"), member.home().join("snapshot.db"));
    fs::write(&password, "\u{feff}secret\r\n").unwrap();
    let mut save = isolated(&member.subject.binary);
    save.args(["snapshot", "save", "-", "--user=root", &endpoints]).current_dir(member.home());
    let saved = save.stdin(File::open(&password).unwrap()).output().unwrap();
    assert!(saved.status.success() && !member.home().join("-").exists(), "{}", String::from_utf8_lossy(&saved.stderr));
    fs::write(&snapshot, saved.stdout).unwrap();
    assert_eq!(kuorum(&["snapshot", "verify", snapshot.to_str().unwrap()]).code, 0);
}
