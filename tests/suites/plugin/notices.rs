//! Notices at a webhook, and at a real Alertmanager.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::http1::Answer;
use kuorum_tests::plugin_command::{Tail, ask, backup, metrics, quota};
use kuorum_tests::ports::free_ports;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::random::Random;
use kuorum_tests::subject::{Subject, target_dir};
use serde_json::{Value, json};

use crate::docs::cookbook::recipe;
use crate::plugin::{PREPARED_WITHIN, inspected, load_script, put};

/// A cluster with 2% of its quota in use, and with the credentials `hook` for a server.
async fn cluster_with(members: usize, home: &Path, server: &str) -> Cluster {
    let file = tempfile::NamedTempFile::new_in(home).unwrap().keep().unwrap().1;
    fs::write(&file, format!("[hook]\nserver = '{server}'\nbearer = 'secret'\ntimeout_seconds = 600")).unwrap();
    let flags = [&format!("--plugin-credentials={}", file.display()), "--quota-backend-bytes=50000000"];
    let cluster = Cluster::started(&Subject::kuorum(), members, &flags).await;
    let mut random = Random::new(1);
    put(&cluster, 0, "k", random.bytes(1 << 20)).await.unwrap();
    cluster
}

const NO_RECEIVER: &str = "route: {receiver: nobody}\nreceivers: [{name: nobody}]";

pub(crate) async fn start_alertmanager(home: &Path, port: u16, config: &str) -> KillOnDrop {
    fs::write(home.join("config.yml"), config).unwrap();
    // Debian's build reads its templates from /usr/share.
    let script = r#"mount --bind "$0/share" /usr/share && exec "$0/bin/prometheus-alertmanager" "$@""#;
    let child = Command::new("unshare")
        .args(["--mount", "sh", "-c", script])
        .arg(target_dir().join("tools/alertmanager/usr"))
        .args(["--config.file=config.yml", "--storage.path=data", "--cluster.listen-address=", "--log.level=error"])
        .arg(format!("--web.listen-address=127.0.0.1:{port}"))
        .current_dir(home)
        .spawn();
    let child = KillOnDrop(child.unwrap());
    eventually!(TcpStream::connect(("127.0.0.1", port)).is_ok(), "Alertmanager does not start; run `make setup`");
    child
}

#[tokio::test]
#[ignore = "needs Alertmanager and a mount"]
async fn alertmanager_gets_a_warning_and_its_end_across_a_failover_while_a_webhook_hangs() {
    let home = tempfile::tempdir().unwrap();
    let (port, _) = free_ports();
    let _alertmanager = start_alertmanager(home.path(), port, NO_RECEIVER).await;
    let alerts = || -> Vec<Value> {
        serde_json::from_str(&Answer::ask(port, "GET", "/api/v2/alerts", "Connection: close\r\n", b"").text()).unwrap()
    };
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let webhook = format!("http://{}", hanging.local_addr().unwrap());
    let mut cluster = cluster_with(3, home.path(), &webhook).await;
    let words = [
        &format!("--http=webhook={webhook}"),
        "--credentials=webhook=hook",
        &format!("--http=alertmanager=http://127.0.0.1:{port}"),
        r#"--config-json={"percent": 1}"#,
    ];
    load_script(&cluster, 0, recipe("quota-warning"), &words).json();
    ask(&cluster.members[0], &["activate", "quota-warning"]).json();
    eventually!(!alerts().is_empty(), "no alert");
    let alert = alerts().remove(0);
    assert_eq!(alert["labels"]["alertname"], "quota-warning");
    assert_eq!(alert["annotations"]["summary"], "1% of the quota is in use");

    let leader = cluster.leader().await;
    put(&cluster, leader, "after", "the outbox").await.unwrap();
    cluster.members[leader].kill();
    let leader = cluster.leader().await;
    assert_eq!(alerts().len(), 1);
    quota(&cluster.members[leader], &["set", "2GiB"]).json();
    eventually!(alerts().is_empty(), "the alert never ends");
    assert!(cluster.members[leader].stop().code().is_none_or(|code| code == 0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_webhook_gets_each_change_of_quota_forecast_once() {
    let home = tempfile::tempdir().unwrap();
    let status = Arc::new(AtomicU16::new(500));
    let answer = status.clone();
    let mock = Mock::start(move |_| Reply::new(answer.load(Ordering::SeqCst), ""));
    let mut cluster = cluster_with(1, home.path(), &mock.url()).await;
    let run = |cluster: &Cluster, verb: &str| ask(&cluster.members[0], &[verb, "quota-forecast"]).json();
    let await_calls = |cluster: &Cluster| {
        let tail = Tail::of(&cluster.members[0], "quota-forecast");
        (0..3).for_each(|_| drop(tail.next_within(PREPARED_WITHIN).unwrap()));
    };
    let config = r#"--config-json={"warn": {"quota_percent": 1}, "check_seconds": 1}"#;
    let grant = format!("--http=webhook={}/hook", mock.url());
    ask(&cluster.members[0], &["load", "builtin:quota-forecast", config, &grant, "--credentials=webhook=hook"]).json();
    run(&cluster, "shadow");
    await_calls(&cluster);
    assert!(mock.asked().is_empty());

    run(&cluster, "activate");
    eventually!(metrics(&cluster.members[0]).contains(r#"kind="notices""#), "the failure is hidden");
    assert!(inspected(&cluster, 0, "quota-forecast").to_string().contains("it answers with the status 500"));
    status.store(204, Ordering::SeqCst);
    cluster.members[0].wait_for_log("posted a notice");
    let posts = mock.asked().len();
    await_calls(&cluster);
    cluster.members[0].restart().await;
    await_calls(&cluster);
    run(&cluster, "off");
    cluster.members[0].wait_for_log("posted the end of a notice");
    let asked = mock.asked().split_off(posts - 1);
    let states = asked.iter().map(|asked| serde_json::from_slice::<Value>(&asked.body).unwrap()["status"].take());
    assert_eq!(Value::from_iter(states), json!(["firing", "resolved"]));
    assert_eq!((asked[0].target.as_str(), asked[0].header("authorization")), ("/hook", "Bearer secret"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_schedule_without_its_target_or_its_credentials_is_not_silent() {
    let home = tempfile::tempdir().unwrap();
    let mock = Mock::start(|_| Reply::new(204, ""));
    let mut cluster = cluster_with(1, home.path(), &mock.url()).await;
    let backups = home.path().join("backups");
    let grant = format!("--http=webhook={}", mock.url());
    fs::create_dir(&backups).unwrap();
    cluster.members[0].flags.push(format!("--backup-dir={}", backups.display()));
    cluster.members[0].restart().await;
    let misspelled = load_script(&cluster, 0, recipe("hourly"), &[&grant, "--credentials=webhook=hoook"]);
    assert!(misspelled.code == 1 && misspelled.err.contains("hoook"), "{misspelled:?}");
    load_script(&cluster, 0, recipe("hourly"), &[&grant, "--credentials=webhook=hook"]).json();
    ask(&cluster.members[0], &["activate", "hourly"]).json();
    // An update keeps the grant.
    load_script(&cluster, 0, &recipe("hourly").replace("26", "25"), &[]).json();
    ask(&cluster.members[0], &["activate", "hourly"]).json();
    backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();

    cluster.members[0].kill();
    fs::rename(&backups, home.path().join("moved")).unwrap();
    cluster.members[0].start_ready().await;
    let is_told = || mock.asked().iter().any(|asked| String::from_utf8_lossy(&asked.body).contains("can't be listed"));
    eventually!(is_told(), "the webhook hears nothing");

    cluster.members[0].flags.retain(|flag| !flag.starts_with("--plugin-credentials"));
    cluster.members[0].restart().await;
    let status = || inspected(&cluster, 0, "hourly").to_string();
    eventually!(status().contains("can't be listed"), "the schedule waits for its webhook");
}

#[tokio::test]
#[ignore = "slow"]
async fn nospace_reaches_each_alertmanager_and_a_webhook_with_a_secret_url() {
    let home = tempfile::tempdir().unwrap();
    let mock = Mock::start(|_| Reply::new(200, ""));
    let file = tempfile::NamedTempFile::new_in(home.path()).unwrap();
    let secrets = "secret_path = '/T0/hush?sig=a%2Fb'\nquery = { key = 'hush' }";
    fs::write(&file, format!("[chat]\nserver = '{}'\n{secrets}", mock.url())).unwrap();
    let cluster =
        Cluster::started(&Subject::kuorum(), 1, &[&format!("--plugin-credentials={}", file.path().display())]).await;
    let grants = [("webhook", "services"), ("alertmanager", "a"), ("alertmanager-2", "b")];
    let [hook, first, second] = grants.map(|(name, path)| format!("--http={name}={}/{path}", mock.url()));
    let script = recipe("quota-warning").replace("'none'", "'nospace'");
    load_script(&cluster, 0, &script, &[&hook, &first, &second, "--credentials=webhook=chat"]).json();
    ask(&cluster.members[0], &["activate", "quota-warning"]).json();
    for target in ["/services/T0/hush?key=hush&sig=a%2Fb", "/a/api/v2/alerts", "/b/api/v2/alerts"] {
        let has_alarm = |body: &[u8]| String::from_utf8_lossy(body).contains("puts are refused");
        eventually!(mock.asked().iter().any(|asked| asked.target == target && has_alarm(&asked.body)), "{target}");
    }
    assert!(!(inspected(&cluster, 0, "quota-warning").to_string() + &cluster.members[0].log()).contains("hush"));
}
