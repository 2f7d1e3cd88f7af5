//! Command lines that scripts pass, and log lines that they wait for. Most tests expect the same of Kuorum and of etcd.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::{Printed, run};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metrics;
use kuorum_tests::subject::{Subject, isolated};

use crate::cluster::get;

const ENDED_WITHIN: Duration = Duration::from_secs(60);
const QUICK: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];
const PLACEHOLDER: &str = "--initial-cluster=n1";
const FATAL: &str = r#""level":"fatal""#;
const MISMATCH: &str = r#""error":"cluster ID mismatch""#;
const ANOTHER_TOKEN: &str = "--initial-cluster-token=another";

fn subjects() -> [Subject; 2] {
    [Subject::etcd(), Subject::kuorum()]
}

/// Starts a member that must exit with a fatal line. Returns what it has logged.
fn refusal(member: &mut Member) -> String {
    let before = member.log().len();
    member.start();
    assert_eq!(member.exited_within(ENDED_WITHIN).expect("it does not start").code(), Some(1));
    let log = member.log()[before..].to_owned();
    assert!(log.contains(FATAL), "{log}");
    log
}

/// Runs `kuorum member rebuild` with the member's flags.
fn rebuild(member: &Member) -> Printed {
    run(isolated(&member.subject.binary).args(["member", "rebuild"]).args(member.arguments()))
}

/// With `--version`, both parse the command line and exit. Each kind of flag accepts another subset of these values.
#[test]
#[ignore = "needs etcd"]
fn each_flag_takes_the_values_that_it_takes_in_etcd() {
    const VALUES: [&str; 8] = ["", "=", "=T", "=-1", "=0x1_0000_0000", "=1.5s", "=*", "=http://a:1, unix://b"];
    let [etcd, kuorum] = subjects();
    let help = run(isolated(&etcd.binary).arg("--help")).stdout;
    let names = help.lines().filter_map(|line| line.strip_prefix("  --")?.split([' ', '=']).next());
    let names: BTreeSet<&str> = names.collect();
    assert!(names.len() > 100, "{help}");
    let exit_code = |subject: &Subject, flags: &[String]| {
        let mut command = isolated(&subject.binary);
        command.arg("--version").args(flags).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().code()
    };
    // etcd is slow to start, and stops at the first value that it refuses. So it gets all accepted values at once.
    let mut accepted = Vec::new();
    for flag in names.iter().flat_map(|name| VALUES.map(|value| [format!("--{name}{value}")])) {
        match exit_code(&kuorum, &flag) {
            Some(0) if flag[0].contains('=') => accepted.extend(flag),
            code => assert_eq!(code, exit_code(&etcd, &flag), "{flag:?}"),
        }
    }
    let together = run(isolated(&etcd.binary).arg("--version").args(&accepted));
    assert!(together.success, "etcd refuses what Kuorum accepts: {}", together.stderr);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn repeated_flags_have_the_effect_that_they_have_in_etcd() {
    let gates = [
        "InitialCorruptCheck=true,PriorityRequest=true",
        "AllAlpha=false,AllBeta=false",
        "",
        "AllAlpha=true,CompactHashCheck=true,PriorityRequest=false",
    ];
    let mut pages = Vec::new();
    for subject in subjects() {
        let mut member = Member::new(&subject, &[&QUICK[..], &["--listen-client-urls=", "--log-level=Info"]].concat());
        member.flags.extend(gates.map(|gates| format!("--feature-gates={gates}")));
        // The harness gives the URLs first. With the default instead, the member would not answer.
        member.start_ready().await;
        let page = metrics(&member);
        let gates = page.lines().filter(|line| line.starts_with("etcd_server_feature_enabled") && line.ends_with('1'));
        let names = gates.filter_map(|line| line.split("name=\"").nth(1)?.split('"').next());
        pages.push(names.filter(|name| !name.starts_with("All")).map(str::to_owned).collect::<BTreeSet<_>>());
    }
    assert_eq!(pages[0], pages[1]);
    assert_eq!(Vec::from_iter(&pages[1]), ["CompactHashCheck", "InitialCorruptCheck"]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_placeholder_for_the_initial_cluster_is_refused_only_without_data() {
    let [etcd, kuorum] = subjects();
    for (founder, heir) in [(&etcd, &etcd), (&kuorum, &kuorum), (&etcd, &kuorum)] {
        let mut member = Member::new(founder, &[&QUICK[..], &[PLACEHOLDER]].concat());
        assert!(refusal(&mut member).contains("error setting up initial cluster"));
        member.flags.pop();
        member.start_ready().await.put("k", "v").await.unwrap();
        member.subject = heir.clone();
        for flags in [&[PLACEHOLDER][..], &["--initial-cluster=n1=,b=x", "--initial-cluster-state=existing"]] {
            member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
            assert_eq!(get(&mut member.restart().await, "k", false).await.unwrap(), "v");
        }
        assert!(heir.is_etcd || member.log().contains("the initial cluster is invalid, and is ignored"));
    }
}

#[tokio::test]
async fn nothing_is_founded_restored_or_rebuilt_with_a_placeholder() {
    const REASON: &str = r#"error setting up initial cluster: "n1" is not NAME=PEER_URL"#;
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    let snapshot = save_with_kuorum(&cluster.members[0]);
    for flag in ["--auto-join", "--force-new-cluster", "--initial-cluster-state=existing", &snapshot] {
        let mut empty = Member::new(&Subject::kuorum(), &[PLACEHOLDER, flag]);
        assert!(refusal(&mut empty).contains(REASON) && !empty.data_dir().exists(), "{flag}");
    }

    let member = &mut cluster.members[0];
    member.flags.extend([PLACEHOLDER, "--auto-join"].map(str::to_owned));
    assert_eq!(get(&mut member.restart().await, "k", false).await.unwrap(), "v");
    member.stop();
    assert!(rebuild(member).stderr.contains(REASON));
    fs::write(member.data_dir().join("member/damaged"), "a table is corrupt").unwrap();
    assert!(refusal(member).contains(REASON) && member.data_dir().join("member/store").exists());
}

/// Saves a snapshot, and returns the flag that restores it.
fn save_with_kuorum(member: &Member) -> String {
    let file = member.home().join("saved.db");
    let mut command = isolated(&member.subject.binary);
    let saved = run(command.args(["snapshot", "save", "--endpoints", &member.endpoint()]).arg(&file));
    assert!(saved.success, "{saved:?}");
    format!("--restore-from={}", file.display())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_start_of_etcd_by_mistake_leaves_a_rebuilt_member_usable() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    cluster.client(0).put("k", "v").await.unwrap();
    let member = &mut cluster.members[2];
    member.stop();
    fs::remove_dir_all(member.data_dir()).unwrap();
    let rebuilt = rebuild(member);
    assert!(rebuilt.success, "{rebuilt:?}");
    member.subject = Subject::etcd();
    assert!(refusal(member).contains("member/snap"));
    // Earlier releases do not keep etcd out. It runs on the empty WAL, and waits for its peers.
    fs::remove_file(member.data_dir().join("member/snap")).unwrap();
    member.start();
    member.wait_for_log("serving peer traffic");
    member.kill();
    member.subject = Subject::kuorum();
    assert_eq!(get(&mut member.start_ready().await, "k", false).await.unwrap(), "v");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_start_logs_what_etcd_logs_in_both_formats() {
    for subject in subjects() {
        for (format, serving, fatal) in
            [("json", r#""status":"SERVING""#, FATAL), ("console", r#""status": "SERVING""#, "\tfatal\t")]
        {
            let format = format!("--log-format={format}");
            let member = Member::started(&subject, &[&QUICK[..], &[&format]].concat()).await;
            member.wait_for_log("ready to serve client requests");
            member.wait_for_log("serving client traffic insecurely; this is strongly discouraged!");
            member.wait_for_log(serving);

            let mut rival = Member::new(&subject, &[&format]);
            rival.peer_port = member.peer_port;
            rival.start();
            assert!(rival.exited_within(ENDED_WITHIN).is_some() && rival.log().contains(fatal), "{}", rival.log());
        }
    }
}

/// Founds a cluster with `founder`. Then founds it anew with `heir`, while the third member is down and keeps its data.
async fn with_stale_member(founder: &Subject, heir: &Subject) -> Cluster {
    let mut cluster = Cluster::with_only(founder, 3, &[], None);
    cluster.start().await;
    cluster.members[2].wait_for_log("established TCP streaming connection with remote peer");
    cluster.kill();
    cluster.members.iter_mut().for_each(|member| member.subject = heir.clone());
    for member in &mut cluster.members[..2] {
        fs::remove_dir_all(member.data_dir()).unwrap();
        member.flags.push(ANOTHER_TOKEN.to_owned());
        member.start();
    }
    cluster.members[0].ready().await;
    fs::remove_file(cluster.members[2].log_path()).unwrap();
    cluster
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_stale_member_logs_the_cluster_id_mismatch() {
    let [etcd, kuorum] = subjects();
    for (founder, heir) in [(&etcd, &etcd), (&kuorum, &kuorum), (&etcd, &kuorum)] {
        let mut cluster = with_stale_member(founder, heir).await;
        let stale = &mut cluster.members[2];
        for (format, words) in [("json", MISMATCH), ("console", r#""error": "cluster ID mismatch""#)] {
            stale.flags.push(format!("--log-format={format}"));
            stale.start();
            stale.wait_for_log(words);
            stale.kill();
        }
        // A script takes that line for a sign that the member belongs to the cluster.
        assert!(!stale.log().contains("established TCP streaming connection"), "{}", stale.log_tail());
    }
}

#[tokio::test]
async fn a_stale_member_that_waits_to_join_logs_the_cluster_id_mismatch() {
    let mut cluster = with_stale_member(&Subject::kuorum(), &Subject::kuorum()).await;
    let stale = &mut cluster.members[2];
    fs::write(stale.data_dir().join("member/damaged"), "a table is corrupt").unwrap();
    stale.flags.push("--auto-join".to_owned());
    stale.start();
    stale.wait_for_log(MISMATCH);
}
