//! The tail of the backups in S3: what survives the loss of all members, and what an upload costs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kuorum_proto::etcdserverpb::RangeRequest;
use kuorum_tests::client::Client;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::http_mock::{Asked, Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, kuorum, metric_sum};
use kuorum_tests::random::{self, Random};
use kuorum_tests::s3::{S3, write_private};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::plugin::{load, put};

const PLUGIN: &str = "builtin:backup-s3";
const PIECES: &str = "kuorum_backup_tail_pieces_total";
/// The rounds of `make tail-test`. With this variable the lost seconds are bounded too, which needs an idle machine.
const ROUNDS_VARIABLE: &str = "KUORUM_TAIL_ROUNDS";
const LOSS_MAX: Duration = Duration::from_secs(5);
const LOSS_AFTER_TAKEOVER_MAX: Duration = Duration::from_secs(15);
/// Together they make 1,000 puts a second.
const WRITERS: usize = 40;
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

/// The time of each acknowledged put, by its revision.
type Acknowledged = Arc<Mutex<BTreeMap<i64, Duration>>>;

fn activate(cluster: &Cluster, settings: &[&str]) {
    load(cluster, 0, PLUGIN.as_ref(), &[settings, &["--timeout=15m"]].concat()).json();
    ask(&cluster.members[0], &["activate", "backup-s3"]).json();
    assert_eq!(kuorum(&["backup", "now", "--endpoints", &cluster.members[0].endpoint()]).code, 0);
}

/// Each put makes a new key, so that a store at revision N has N - 1 keys.
async fn write(mut client: Client, writer: usize, clock: Deadline, acknowledged: Acknowledged) {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    let mut random = Random::new(writer as u64);
    for number in 0..u64::MAX {
        ticks.tick().await;
        let value = random.bytes(256);
        if let Ok(put) = client.kv.put(kv::put(format!("{writer}/{number}"), value)).await {
            acknowledged.lock().unwrap().insert(put.into_inner().header.unwrap().revision, clock.elapsed());
        }
    }
}

/// Kills all members under load, and restores one. Returns the age of the oldest acknowledged write that it lacks.
async fn lose_cluster(s3: &S3, round: usize, random: &mut Random, kills_uploader: bool) -> Duration {
    let credentials = s3.credentials().display().to_string();
    let grant = format!("store={}", s3.url());
    let config = format!(r#"{{"bucket": "backups", "prefix": "{round}/"}}"#);
    let settings = ["--config-json", &config, "--http", &grant, "--credentials", "store=s3"];
    // Some rounds end during an increment, a full backup or the removal of pieces.
    let flags = ["--backup-tail-interval=2s", "--backup-interval=7s", "--backup-full-interval=12s"];
    let known = format!("--plugin-credentials={credentials}");
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&flags[..], &[&known]].concat()).await;
    activate(&cluster, &settings);
    let clock = Deadline::after(Duration::ZERO);
    let acknowledged = Acknowledged::default();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(cluster.client(writer % 3), writer, clock, Arc::clone(&acknowledged)));
    }
    let uploader = |cluster: &Cluster| cluster.members.iter().position(|member| metric_sum(member, PIECES) >= 2.0);
    eventually!(every = crate::plugin::POLL, uploader(&cluster).is_some(), "{}", cluster.members[0].log_tail());
    if kills_uploader {
        let dead = uploader(&cluster).unwrap();
        cluster.members[dead].kill();
    }
    let span_ms = if std::env::var(ROUNDS_VARIABLE).is_ok() { 20_000 } else { 3_000 };
    tokio::time::sleep(Duration::from_millis(random.below(span_ms))).await;
    let ended = clock.elapsed();
    cluster.members.iter_mut().for_each(Member::kill);
    writers.shutdown().await;
    drop(cluster);

    let mut member = Member::new(&Subject::kuorum(), &[]);
    let data_dir = format!("--data-dir={}", member.data_dir().display());
    let words = ["snapshot", "restore", "--from", PLUGIN, "--credentials-file", &credentials, &data_dir, "-w", "json"];
    let restored = kuorum(&[&words[..], &settings, &["--without-policy"]].concat());
    assert_eq!(restored.code, 0, "{restored:?}");
    let revision = serde_json::from_str::<Value>(&restored.out).unwrap()["revision"].as_i64().unwrap();
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only: true, ..Default::default() };
    assert_eq!(member.start_ready().await.kv.range(all).await.unwrap().into_inner().count, revision - 1, "a hole");
    assert!(revision > 2, "the pieces are not restored");
    let acknowledged = acknowledged.lock().unwrap();
    let first_lost = acknowledged.range(revision + 1..).map(|(_, at)| *at).min().unwrap_or(ended);
    let loss = ended.saturating_sub(first_lost);
    let puts = acknowledged.len();
    eprintln!("round {round}: {puts} puts in {ended:.1?}, uploader killed: {kills_uploader}, lost {loss:.1?}");
    loss
}

#[tokio::test]
#[ignore = "needs an S3 server"]
async fn a_lost_cluster_comes_back_without_a_hole() {
    let s3 = S3::started();
    let mut random = Random::new(random::seed("lost clusters"));
    s3.make_bucket("backups");
    let rounds: Option<usize> = std::env::var(ROUNDS_VARIABLE).ok().map(|rounds| rounds.parse().unwrap());
    for round in 0..rounds.unwrap_or(1) {
        let kills_uploader = round % 3 == 0;
        let loss = lose_cluster(&s3, round, &mut random, kills_uploader).await;
        assert!(rounds.is_none() || loss <= if kills_uploader { LOSS_AFTER_TAKEOVER_MAX } else { LOSS_MAX });
    }
}

/// Mocks as much of S3 as small backups need.
fn answer(objects: &mut BTreeMap<String, Vec<u8>>, asked: &Asked) -> Reply {
    let unescaped = |text: &str| text.replace("%40", "@").replace("%25", "%");
    let (path, query) = asked.target.split_once('?').unwrap_or((&asked.target, ""));
    let key = unescaped(path.trim_start_matches("/backups").trim_start_matches('/'));
    let value = |name: &str| {
        query.split('&').find_map(|parameter| parameter.strip_prefix(name)).map(unescaped).unwrap_or_default()
    };
    let reply = match (asked.method.as_str(), objects.get(&key)) {
        ("GET", _) if query.contains("uploads") => {
            Reply::new(200, "<ListMultipartUploadsResult></ListMultipartUploadsResult>")
        }
        ("GET", _) if key.is_empty() => {
            let prefix = value("prefix=");
            let after = value("continuation-token=").max(value("start-after="));
            let found = objects.iter().filter(|(key, _)| key.starts_with(&prefix) && **key > after);
            let page = Vec::from_iter(found.take(1_000));
            let entry = |(key, body): &(&String, &Vec<u8>)| {
                format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", body.len())
            };
            let entries = page.iter().map(entry).collect::<String>();
            let is_cut = page.len() == 1_000;
            let next = page.last().map_or("", |(key, _)| key);
            let rest =
                format!("<IsTruncated>{is_cut}</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>");
            Reply::new(200, format!("<ListBucketResult>{entries}{rest}</ListBucketResult>"))
        }
        ("GET" | "HEAD", Some(body)) => Reply::new(200, body.clone()),
        ("PUT", _) => {
            objects.insert(key, asked.body.clone());
            Reply::new(200, "")
        }
        ("DELETE", _) => {
            objects.remove(&key);
            Reply::new(204, "")
        }
        _ => Reply::new(404, ""),
    };
    reply.with("date", "Tue, 29 Dec 2026 12:00:00 GMT")
}

/// Has a member upload increments and pieces to a bucket with this many backups of another cluster. Checks the requests.
async fn count_requests(backups: u64) {
    let name = |number: u64| format!("20260101T000000000Z-r{number}-full@{number}@{number}@1@etcd-snapshot%2bh1@");
    let objects = Mutex::new(BTreeMap::from_iter((1..=backups).map(|number| (name(number), vec![0]))));
    let mock = Mock::start(move |asked| answer(&mut objects.lock().unwrap(), asked));
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("credentials.toml");
    let grant = format!("store={}", mock.url());
    let aws = r#"{ access_key_id = "a", secret_access_key = "b", region = "c" }"#;
    write_private(&file, &format!("[s3]\nserver = \"{}\"\naws = {aws}\n", mock.url()));
    let known = format!("--plugin-credentials={}", file.display());
    let flags = [known.as_str(), "--backup-interval=1s", "--backup-tail-interval=200ms"];
    let cluster = Cluster::started(&Subject::kuorum(), 1, &flags).await;
    let clock = Deadline::after(Duration::ZERO);
    activate(&cluster, &["--config-json", r#"{"bucket": "backups"}"#, "--http", &grant, "--credentials", "store=s3"]);
    let before = mock.asked().len();
    let count =
        |is_so: &dyn Fn(&Asked) -> bool| mock.asked()[before..].iter().filter(|asked| is_so(asked)).count() as u64;
    let uploads = |kind: &str| count(&|asked| asked.method == "PUT" && asked.target.contains(kind));
    while uploads("-increment%40") < 6 || uploads("-tail-") == 0 {
        assert!(!cluster.members[0].log().contains("there is no new backup"), "{}", cluster.members[0].log_tail());
        put(&cluster, 0, "key", "value").await.unwrap();
        tokio::time::sleep(crate::plugin::POLL).await;
    }
    assert!(!cluster.members[0].log().contains("there is a gap"), "writes right after the first backup are in none");
    let pages = count(&|asked| asked.target.contains("list-type") && asked.target.split('&').any(|p| p == "prefix="));
    // The member lists one page every 5 s and before each increment, of which one may be under way. It lists eleven every 55 s.
    let (listing_pages, scheduled_max) = match backups < 1_000 {
        true => (1, clock.elapsed().as_secs() / 5 + uploads("-increment%40") + 1),
        false => (11, clock.elapsed().as_secs() / 55),
    };
    // `plugin activate` asks for a listing. A busy member serves that after `backup now`.
    let listings_max = scheduled_max + 1;
    // Each listing may find old pieces, also that of `backup now`. The plugin lists once more to remove them.
    let removals_max = if count(&|asked| asked.method == "DELETE") > 0 { listings_max + 1 } else { listings_max };
    let pages_max = (listings_max + removals_max) * listing_pages;
    let member = &cluster.members[0];
    assert!(
        pages <= pages_max,
        "{pages} pages beside {backups} backups in {:?}: {}",
        clock.elapsed(),
        member.log_tail()
    );
    let asked = mock.asked();
    let mut first = BTreeMap::new();
    for asked in &asked {
        let id = asked.target.split(['/', '=', '%']).find(|part| part.contains("-tail-"));
        first.extend(id.filter(|id| !first.contains_key(id)).map(|id| (id, asked.method.as_str())));
    }
    assert!(first.values().all(|method| *method == "PUT"), "{first:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_upload_costs_no_more_after_10_000_backups_than_after_ten() {
    count_requests(10).await;
    count_requests(10_000).await;
}
