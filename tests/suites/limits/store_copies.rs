//! The quota counts bytes on disk, and bounds every copy of the store. The tests that need a small disk need root.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, kuorum, metrics, quota, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::webdav::WebDav;

const QUOTA: &str = "--quota-backend-bytes=16777216";
/// Three times that quota, and the reserve. The WAL is on another disk.
const VOLUME_MIB: u64 = 78;
/// A member that joins gets a Raft snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
const DONE_WITHIN: Duration = Duration::from_secs(120);

/// Puts the pairs, a hundred in each transaction. Returns the last revision.
pub(crate) async fn put_all(client: &Client, pairs: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> i64 {
    let puts =
        Vec::from_iter(pairs.into_iter().map(|(key, value)| pb::request_op::Request::RequestPut(kv::put(key, value))));
    let mut revision = 0;
    for puts in puts.chunks(100) {
        revision = client.commit(puts.to_vec()).await;
    }
    revision
}

/// Waits until the member has logged `words`. Returns that line.
async fn logged(member: &mut Member, words: &str) -> String {
    let deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        if let Some(line) = member.log().lines().find(|line| line.contains(words)) {
            return line.to_owned();
        }
        assert!(member.is_running() && !deadline.has_passed(), "never logged: {words}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Moves the data directory of a new member to a small disk, and leaves its WAL on the large one.
fn on_small_disk(member: &mut Member, mebibytes: u64) -> SmallDisk {
    let disk = SmallDisk::mount(member.home().join("disk"), mebibytes);
    member.set_data_dir(disk.path().join("data"));
    member.flags.push(format!("--wal-dir={}", member.home().join("wal").display()));
    disk
}

/// Adds a learner to a cluster of one. It is not started.
async fn learner_of(first: &Member, flags: &[&str]) -> Member {
    let mut learner = Member::new(&Subject::kuorum(), flags);
    learner.name = "n2".to_owned();
    learner.flags.push(format!("--initial-cluster=n1={},n2={}", first.peer_url(), learner.peer_url()));
    learner.flags.push("--initial-cluster-state=existing".to_owned());
    let add = pb::MemberAddRequest { peer_ur_ls: vec![learner.peer_url()], is_learner: true };
    first.client().cluster.member_add(add).await.unwrap();
    learner
}

fn saved(member: &Member) -> PathBuf {
    let file = member.home().join("saved.db");
    kuorum(&["snapshot", "save", file.to_str().unwrap(), "--endpoints", &member.endpoint()]);
    file
}

/// Restores a file or a directory of backups at the first start of a member.
async fn restore(member: &mut Member, source: &Path) -> Client {
    member.flags.push(format!("--restore-from={}", source.display()));
    member.start_ready().await
}

async fn hash(member: &Member) -> u32 {
    member.client().hash_kv(0).await.hash
}

async fn db_bytes(member: &Member) -> u64 {
    member.client().status().await.db_size.unsigned_abs()
}

/// Starts a member on a volume for its quota, and writes values of 1 MB that compress a hundredfold.
async fn start_with_compressible_values(member: &mut Member, count: u8) -> SmallDisk {
    let disk = on_small_disk(member, VOLUME_MIB);
    let client = member.start_ready().await;
    let mut random = Random::new(1);
    for key in 0..count {
        let key = vec![key].into();
        let value = random.bytes(5_000).repeat(200).into();
        // A small disk refuses a burst of writes until it is measured again.
        client.put_for_sure(pb::PutRequest { key, value, ..pb::PutRequest::default() }).await;
    }
    disk
}

/// Keys of two hashes each, with small values.
fn hashed_keys(count: usize) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let mut random = Random::new(2);
    (0..count).map(move |_| (random.bytes(256), random.bytes(8)))
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_store_that_compresses_well_is_saved_backed_up_copied_and_restored() {
    let mut first = Member::new(&Subject::kuorum(), &[QUOTA, SHORT_LOG[0], SHORT_LOG[1]]);
    let disk = start_with_compressible_values(&mut first, 80).await;
    let file = saved(&first);
    let beside = disk.path().join("saved.db").display().to_string();
    let refused = run_with(&[], &["snapshot", "save", &beside, "--endpoints", &first.endpoint()]);
    assert!(refused.refusal().contains("another disk") && std::fs::read_dir(disk.path()).unwrap().count() == 1);
    assert!(!first.log().contains("a snapshot takes longer"));

    let mut learner = learner_of(&first, &[QUOTA]).await;
    let _disk = on_small_disk(&mut learner, VOLUME_MIB);
    learner.start();
    logged(&mut learner, "received and saved database snapshot").await;

    let mut restored = Member::new(&Subject::kuorum(), &[QUOTA]);
    let _disk = on_small_disk(&mut restored, VOLUME_MIB);
    restore(&mut restored, &file).await;
    assert_eq!(hash(&restored).await, hash(&first).await);

    let backups = tempfile::tempdir().unwrap();
    first.kill();
    first.flags.push(format!("--backup-dir={}", backups.path().display()));
    first.start();
    let line = logged(&mut first, "verified").await;
    assert!(line.contains("verified backup") && line.contains("\"revision\":81"), "{line}");
}

#[tokio::test]
#[ignore = "needs rclone and the right to mount"]
async fn a_download_from_a_plugin_is_verified_on_a_small_volume() {
    let server = WebDav::started();
    let credentials = format!("--plugin-credentials={}", server.credentials().display());
    let mut member = Member::new(&Subject::kuorum(), &[QUOTA, &credentials]);
    let _disk = start_with_compressible_values(&mut member, 5).await;
    let grant = format!("store={}/backups", server.url());
    let setup = ["--config-json", r#"{"folder": "a"}"#, "--http", &grant, "--credentials", "store=dav"];
    ask(&member, &[&["load", "builtin:backup-webdav"], &setup[..]].concat()).json();
    ask(&member, &["activate", "backup-webdav"]).json();
    let line = logged(&mut member, "verified").await;
    assert!(line.contains("verified backup"), "{line}");
}

/// The versions of a key are equal, and far apart in revision order.
#[tokio::test]
#[ignore = "needs the right to mount"]
async fn versions_that_compress_only_together_are_saved_on_a_full_disk_and_restored() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let disk = on_small_disk(&mut member, 400);
    let client = member.start_ready().await;
    for _ in 0..4 {
        let mut random = Random::new(3);
        put_all(&client, (0..12_000_u32).map(|key| (key.to_be_bytes().to_vec(), random.bytes(1_300)))).await;
    }
    let expected = hash(&member).await;
    disk.fill(1 << 20);
    let file = saved(&member);
    logged(&mut member, "a snapshot takes longer").await;

    let mut restored = Member::new(&Subject::kuorum(), &[]);
    let _disk = on_small_disk(&mut restored, 52);
    restore(&mut restored, &file).await;
    assert_eq!(hash(&restored).await, expected);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_brings_no_compacted_changes_back() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let revision = put_all(&member.client(), hashed_keys(20_000)).await;
    member.client().kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let mut restored = Member::new(&Subject::kuorum(), &[]);
    restore(&mut restored, &saved(&member)).await;
    let bytes = db_bytes(&restored).await;
    assert!(bytes < 20_000 * 400, "{bytes}");
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_restore_from_backups_frees_compacted_history_on_the_way() {
    let backups = tempfile::tempdir().unwrap();
    let member = Member::started(&Subject::kuorum(), &[&format!("--backup-dir={}", backups.path().display())]).await;
    let back_up = || kuorum(&["backup", "now", "--endpoints", &member.endpoint()]);
    back_up();
    let mut client = member.client();
    let value = Random::new(4).bytes(1_000_000);
    for round in 1..=90 {
        let revision = put_all(&client, [(b"k".to_vec(), value.clone())]).await;
        if round % 5 == 0 {
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        }
    }
    assert!(back_up().out.contains("incr"));
    let mut restored = Member::new(&Subject::kuorum(), &[QUOTA]);
    let _disk = on_small_disk(&mut restored, VOLUME_MIB);
    let client = restore(&mut restored, backups.path()).await;
    assert_eq!(put_all(&client, [(b"k".to_vec(), value)]).await, 92);
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_backup_that_does_not_fit_is_not_begun() {
    let home = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(home.path().join("backups"), 1);
    let member = Member::started(&Subject::kuorum(), &[&format!("--backup-dir={}", disk.path().display())]).await;
    put_all(&member.client(), [(b"k".to_vec(), vec![0; 1_200_000])]).await;
    let refused = run_with(&[], &["backup", "now", "--full", "--endpoints", &member.endpoint()]);
    assert!(refused.refusal().contains("No space left for a backup of 2 MiB"), "{refused:?}");
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn an_empty_member_without_space_says_what_helps() {
    let first = Member::started(&Subject::kuorum(), &SHORT_LOG).await;
    let mut random = Random::new(5);
    for key in 0..30_u8 {
        put_all(&first.client(), [(vec![key], random.bytes(1_000_000))]).await;
    }
    let mut learner = learner_of(&first, &[]).await;
    let _disk = on_small_disk(&mut learner, 40);
    learner.start();
    let line = logged(&mut learner, "no room for the leader's store").await;
    assert!(line.contains("enlarge it") && !line.contains("rebuild"), "{line}");
    let names = std::fs::read_dir(learner.data_dir().join("member")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("store")).count(), 1);
}

/// Starts an etcd, and fills it to three quarters of its quota.
async fn etcd_with_hashed_keys() -> Member {
    let etcd = Member::started(&Subject::etcd(), &["--quota-backend-bytes=4194304"]).await;
    put_all(&etcd.client(), hashed_keys(9_000)).await;
    // A snapshot commits the open transaction, so that the size is current.
    saved(&etcd);
    etcd
}

/// Checks that the member takes writes under a raised quota. Returns the quota.
async fn has_raised_quota(member: &mut Member) -> u64 {
    put_all(&member.ready().await, [(b"k".to_vec(), Vec::new())]).await;
    let shown = quota(member, &["show"]).json();
    assert!(shown["is_inherited"] == true && db_bytes(member).await > 4 << 20, "{shown}");
    shown["quota_bytes"].as_u64().unwrap()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn what_fitted_etcds_quota_fits_after_a_takeover() {
    let mut member = etcd_with_hashed_keys().await;
    let etcd_bytes = db_bytes(&member).await;
    member.kill();
    member.subject = Subject::kuorum();
    member.start();
    let raised = has_raised_quota(&mut member).await;
    logged(&mut member, "raised the quota").await;
    let estimate = quota(&member, &["show"]).json()["etcd_bytes"].as_u64().unwrap();
    assert!(estimate.abs_diff(etcd_bytes) < etcd_bytes / 10, "{estimate} for {etcd_bytes}");
    assert!(metrics(&member).contains(&format!("kuorum_etcd_db_size_estimate_bytes {estimate}")));
    kuorum(&["upgrade", "finalize", "--endpoints", &member.endpoint()]);

    let mut learner = learner_of(&member, &["--quota-backend-bytes=4194304"]).await;
    learner.start();
    logged(&mut learner, "ready to serve client requests").await;
    let status = learner.client().status().await;
    assert_eq!(status.db_size_quota.unsigned_abs(), raised);

    let mut quota_after_restart = async |flag: &str| {
        member.kill();
        member.flags.push(flag.to_owned());
        member.start_ready().await;
        quota(&member, &["show"]).json()["quota_bytes"].as_u64().unwrap()
    };
    assert_eq!(quota_after_restart("--quota-backend-bytes=100000000").await, 100_000_000);
    assert_eq!(quota_after_restart("--quota-backend-bytes=4194304").await, raised);
    assert_eq!(quota(&member, &["reset"]).json()["quota_bytes"], 4 << 20);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn what_fitted_etcds_quota_fits_after_a_warm_takeover_and_a_restore() {
    let mut etcd = etcd_with_hashed_keys().await;
    let mut restored = Member::new(&Subject::kuorum(), &[&etcd.flags[0]]);
    restore(&mut restored, &saved(&etcd)).await;
    has_raised_quota(&mut restored).await;

    let mut follower = Member::new(&Subject::kuorum(), &[&etcd.flags[0], "--follow-etcd"]);
    (follower.client_port, follower.peer_port) = (etcd.client_port, etcd.peer_port);
    follower.set_data_dir(etcd.data_dir().to_owned());
    follower.start();
    logged(&mut follower, "\"ready\"").await;
    etcd.kill();
    assert!(logged(&mut follower, "took over the data of etcd").await.contains("\"warm\":true"));
    has_raised_quota(&mut follower).await;
}
