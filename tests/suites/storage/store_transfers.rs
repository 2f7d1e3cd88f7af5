//! Copies of a store: large values on their way to a new member or a client, and backups that take long.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::clock::{POLL, now};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{kuorum, metric_sum, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::s3::{self, S3};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use serde_json::Value;

use crate::cluster::get;
use crate::cluster::snapshot_transfer::{SHORT_LOG, fill};
use crate::restore::snapshots::{restore_flags, words};
use crate::storage::value_repair;

const KEYS: usize = 300;
const VALUE_BYTES: usize = 4_096;

/// An S3 server that holds back the full backups of one member.
struct HeldBucket {
    server: S3,
    /// While it is set, the next member that uploads a full backup takes it, and waits for `is_released`.
    holds_next: Arc<AtomicBool>,
    is_released: Arc<AtomicBool>,
    /// While it is set, the connection of each full backup is closed.
    refuses: Arc<AtomicBool>,
}

impl HeldBucket {
    fn new() -> Self {
        let server = S3::started();
        server.curl("/backups", &["-X", "PUT"]);
        Self { server, holds_next: Arc::default(), is_released: Arc::default(), refuses: Arc::default() }
    }

    fn give_to(&self, member: &mut Member) {
        let (holds_next, is_released) = (Arc::clone(&self.holds_next), Arc::clone(&self.is_released));
        let (is_held, refuses) = (AtomicBool::new(false), Arc::clone(&self.refuses));
        let relay = self.server.relay(move |line| {
            // The name of an increment or a marker ends with that of its base.
            if !line.starts_with("PUT ") || !line.contains("-full") || line.contains("-incr") || line.contains("-proof")
            {
                return true;
            }
            is_held.fetch_or(holds_next.swap(false, Ordering::Relaxed), Ordering::Relaxed);
            while is_held.load(Ordering::Relaxed) && !is_released.load(Ordering::Relaxed) {
                std::thread::sleep(POLL);
            }
            !refuses.load(Ordering::Relaxed)
        });
        back_up_to(&relay, member);
    }

    /// Restores the newest state, and returns the value of `last`.
    async fn restored_value(&self) -> String {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        let mut flags = restore_flags(&member, member.home());
        flags[2] = format!("--from=s3://backups?endpoint={}", self.server.url());
        let printed = run_with(&s3::VARIABLES, &words(&flags));
        assert_eq!(printed.code, 0, "{printed:?}");
        get(&mut member.start_ready().await, "last", false).await.unwrap()
    }
}

fn back_up_to(url: &str, member: &mut Member) {
    member.flags.extend([format!("--backup-to=s3://backups?endpoint={url}"), "--backup-tail-interval=0s".to_owned()]);
    let variables = s3::VARIABLES.iter().map(|(name, value)| format!("{name}={value}").into());
    member.wrapper = std::iter::once("env".into()).chain(variables).collect();
}

fn is_download(request_line: &str) -> bool {
    request_line.starts_with("GET /backups/") && !request_line.contains("list-type")
}

fn put_steadily(client: Client) {
    tokio::spawn(async move {
        while client.put("last", "value").await.is_ok() {
            tokio::time::sleep(POLL).await;
        }
    });
}

fn status(member: &Member, format: &str) -> String {
    run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output", format]).out
}

fn has_backed_up(member: &Member) -> bool {
    member.log().contains("backed up")
}

fn increments(member: &Member) -> usize {
    member.log().lines().filter(|line| line.contains("backed up") && line.contains("-incr")).count()
}

/// Adds a learner, and starts it.
async fn join(cluster: &mut Cluster, flags: &[&str]) -> usize {
    let joins = cluster.joining(&Subject::kuorum(), flags);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[joins].peer_url()], is_learner: true };
    eventually!(cluster.client(0).cluster.member_add(request.clone()).await.is_ok(), "no learner is added");
    cluster.members[joins].start();
    joins
}

async fn values(cluster: &Cluster, number: usize) -> Vec<bytes::Bytes> {
    let all = pb::RangeRequest { serializable: true, ..kv::range("k", "l") };
    let found = cluster.client(number).kv.range(all).await.map(|found| found.into_inner().kvs).unwrap_or_default();
    found.into_iter().map(|kv| kv.value).collect()
}

#[tokio::test]
async fn a_new_member_gets_compressed_values_as_they_are_stored_from_level_6_on() {
    for (level, is_packed) in [("--max-feature-level=5", false), ("--max-feature-level=6", true)] {
        let flags = [&SHORT_LOG[..], &[level]].concat();
        let mut cluster = Cluster::new(&Subject::kuorum(), 1, &flags);
        value_repair::fill(&mut cluster, 1, VALUE_BYTES).await;
        cluster.start().await;
        fill(&cluster.client(0), "k", KEYS, VALUE_BYTES).await;
        // A restart leaves the Raft log as short as it gets.
        cluster.members[0].stop();
        cluster.start().await;
        let joins = join(&mut cluster, &flags).await;
        let expected = values(&cluster, 0).await;
        eventually!(values(&cluster, joins).await == expected, "{}", cluster.members[joins].log_tail());
        cluster.members[0].wait_for_log("sent database snapshot");
        let log = cluster.members[0].log();
        let sent = log.lines().find(|line| line.contains("sent database snapshot")).unwrap();
        let sent_bytes = serde_json::from_str::<Value>(sent).unwrap()["bytes"].as_u64().unwrap();
        assert_eq!(sent_bytes < (KEYS * VALUE_BYTES / 10) as u64, is_packed, "{sent}");
    }
}

#[tokio::test]
async fn a_flipped_byte_at_the_sender_never_reaches_a_new_member() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &SHORT_LOG);
    value_repair::fill(&mut cluster, KEYS, VALUE_BYTES).await;
    let place = value_repair::place(&cluster.members[0], 7);
    value_repair::flip(&place);
    cluster.start().await;
    let joins = join(&mut cluster, &SHORT_LOG).await;
    cluster.members[0].wait_for_log("failed to send database snapshot");
    assert!(cluster.members[0].log().contains(r#"key \"k007\""#), "{}", cluster.members[0].log_tail());
    assert!(!cluster.members[joins].log().contains("received and saved"));
    value_repair::flip(&place);
    eventually!(values(&cluster, joins).await.len() == KEYS, "{}", cluster.members[joins].log_tail());
    assert!(values(&cluster, joins).await == values(&cluster, 0).await);
}

#[tokio::test]
async fn a_stalled_snapshot_keeps_its_values_and_shows_its_progress() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    value_repair::fill(&mut cluster, 1, VALUE_BYTES).await;
    cluster.start().await;
    let (member, mut client, mut random) = (&cluster.members[0], cluster.client(0), Random::new(1));
    for number in 0..40 {
        client.put_for_sure(kv::put(format!("k{number}"), random.bytes(1 << 20))).await;
    }
    let mut parts = client.maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut file = parts.message().await.unwrap().unwrap().blob.to_vec();
    let shown = status(member, "table");
    assert!(shown.contains("n1 sends a snapshot to a client: ") && shown.contains(" of 40"), "{shown}");
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut other = member.client();
    other.kv.delete_range(delete).await.unwrap();
    let revision = other.put("last", "1").await.unwrap();
    other.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    other.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    while let Some(part) = parts.message().await.unwrap() {
        file.extend_from_slice(&part.blob);
    }
    let value_files = || files::below(&member.data_dir().join("member/store/values"));
    let bytes = || value_files().iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum::<u64>();
    eventually!(bytes() < 1 << 20, "the files stay: {:?}", value_files());
    let (path, mut restored) = (member.home().join("snapshot"), Member::new(&Subject::kuorum(), &[]));
    std::fs::write(&path, file).unwrap();
    let printed = run_with(&[], &words(&restore_flags(&restored, &path)));
    assert!(printed.code == 0 && !printed.err.contains('{'), "{printed:?}");
    let has = |name: &str| restored.data_dir().join("member").join(name).exists();
    assert!(has("store/values/converted") && has("lock/level-3"), "the values are moved once, behind a fence");
    assert_eq!(restored.start_ready().await.count(kv::range("k", "l")).await, 41);

    let mut older = Member::new(&Subject::kuorum(), &["--max-feature-level=2"]);
    let printed = run_with(&[("ETCD_MAX_FEATURE_LEVEL", "2")], &words(&restore_flags(&older, &path)));
    assert!(printed.code == 0 && !older.data_dir().join("member/store/values").exists(), "{printed:?}");
    assert_eq!(older.start_ready().await.count(kv::range("k", "l")).await, 41);
}

#[tokio::test]
#[ignore = "slow"]
async fn increments_go_on_while_a_full_backup_hangs() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &["--backup-interval=1s"]));
    bucket.give_to(&mut member);
    let client = member.start_ready().await;
    client.put("last", "before").await.unwrap();
    eventually!(has_backed_up(&member), "no first backup: {}", member.log_tail());
    bucket.holds_next.store(true, Ordering::Relaxed);
    let endpoint = member.endpoint();
    let command = std::thread::spawn(move || run_with(&[], &["backup", "now", "--full", "--endpoints", &endpoint]));
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins");
    for value in ["one", "two"] {
        let before = increments(&member);
        client.put("last", value).await.unwrap();
        eventually!(increments(&member) > before, "no increment: {}", member.log_tail());
    }
    client.put("last", "asked").await.unwrap();
    kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);
    let report: Value = serde_json::from_str(&status(&member, "json")).unwrap();
    let copy = &report["members"][0]["copies"][0];
    assert!(copy["kind"] == "full-backup" && copy["total_bytes"].as_u64() > Some(0), "{report}");
    assert_eq!(bucket.restored_value().await, "asked");

    let before = increments(&member);
    bucket.is_released.store(true, Ordering::Relaxed);
    let printed = command.join().unwrap();
    assert_eq!(printed.code, 0, "{printed:?}");
    eventually!(increments(&member) > before, "the new chain does not catch up: {}", member.log_tail());
    assert_eq!(bucket.restored_value().await, "asked");
    assert_eq!(metric_sum(&member, "kuorum_backup_gaps_total"), 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn another_member_takes_over_from_one_that_makes_no_progress() {
    let (bucket, mut cluster) = (HeldBucket::new(), Cluster::new(&Subject::kuorum(), 3, &[]));
    cluster.members.iter_mut().for_each(|member| bucket.give_to(member));
    bucket.holds_next.store(true, Ordering::Relaxed);
    cluster.start().await;
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins");
    eventually!(cluster.members.iter().any(has_backed_up), "nobody takes over");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_increment_does_not_hide_that_full_backups_fail() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &["--backup-full-interval=2s"]));
    member.flags.push("--backup-interval=1s".to_owned());
    bucket.give_to(&mut member);
    let client = member.start_ready().await;
    eventually!(has_backed_up(&member), "no first backup: {}", member.log_tail());
    bucket.refuses.store(true, Ordering::Relaxed);
    // With steady writes, the full backup stays due.
    put_steadily(client);
    eventually!(member.log().contains("there is no new backup"), "no full backup fails: {}", member.log_tail());
    bucket.holds_next.store(true, Ordering::Relaxed);
    eventually!(!bucket.holds_next.load(Ordering::Relaxed), "no full backup begins: {}", member.log_tail());
    bucket.refuses.store(false, Ordering::Relaxed);
    let resumptions = || member.log().matches("backups have resumed").count();
    let (resumed, before) = (resumptions(), increments(&member));
    eventually!(increments(&member) > before + 1, "no increment: {}", member.log_tail());
    assert_eq!(resumptions(), resumed, "{}", member.log_tail());
    bucket.is_released.store(true, Ordering::Relaxed);
    eventually!(resumptions() > resumed, "the problem stays: {}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn old_backups_go_although_an_increment_interrupts_each_read_back() {
    let flags = ["--backup-interval=1s", "--backup-full-interval=2s", "--backup-keep=1s"];
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &flags));
    let uploads = AtomicUsize::new(0);
    let relay = bucket.server.relay(move |line| {
        uploads.fetch_add(usize::from(line.starts_with("PUT ") && line.contains("-incr")), Ordering::Relaxed);
        if is_download(line) {
            // No increment follows while the backup thread itself reads.
            let (wanted, deadline) = (uploads.load(Ordering::Relaxed) + 2, now() + Duration::from_secs(5));
            while uploads.load(Ordering::Relaxed) < wanted && now() < deadline {
                std::thread::sleep(POLL);
            }
        }
        true
    });
    back_up_to(&relay, &mut member);
    put_steadily(member.start_ready().await);
    eventually!(member.log().contains("deleted old backups"), "all backups stay: {}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_download_that_breaks_off_ends_no_chain() {
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &[]));
    let is_down = Arc::new(AtomicBool::new(true));
    let fails = Arc::clone(&is_down);
    back_up_to(&bucket.server.relay(move |line| !is_download(line) || !fails.load(Ordering::Relaxed)), &mut member);
    member.start_ready().await;
    eventually!(member.log().contains("its download failed"), "nobody is told: {}", member.log_tail());
    eventually!(status(&member, "json").contains("backup-unverified"), "{}", status(&member, "table"));
    is_down.store(false, Ordering::Relaxed);
    eventually!(member.log().contains("verified backup"), "it is not repeated: {}", member.log_tail());
    eventually!(!status(&member, "json").contains("backup-unverified"), "the note stays");
    assert_eq!(member.log().matches("backed up").count(), 1, "{}", member.log_tail());
}

#[tokio::test]
#[ignore = "slow"]
async fn status_tells_of_backups_that_the_target_does_not_delete() {
    let flags = ["--backup-interval=1s", "--backup-full-interval=2s", "--backup-keep=1s"];
    let (bucket, mut member) = (HeldBucket::new(), Member::new(&Subject::kuorum(), &flags));
    back_up_to(&bucket.server.relay(|line| !line.starts_with("DELETE ")), &mut member);
    put_steadily(member.start_ready().await);
    eventually!(member.log().contains("old backups can't be deleted"), "none expires: {}", member.log_tail());
    eventually!(status(&member, "json").contains("backup-undeleted"), "{}", status(&member, "table"));
}
