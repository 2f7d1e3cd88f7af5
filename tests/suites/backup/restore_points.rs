//! Backups are what they claim: no restore point is lost silently, and no two histories are mixed up.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::auth_client::AuthClient;
use kuorum_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthUserListRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest, request_op,
};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::Printed;
use kuorum_tests::login::{self, make_all};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{metrics, run_with};
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::automatic::{hash_at, restored};
use crate::restore::snapshots::{done, kuorum, restore_flags, words};

/// Kills of a run; a full run takes 30.
const KILLS_VARIABLE: &str = "KUORUM_BACKUP_KILLS";
const KILLS: usize = 2;
pub(crate) const POLL: Duration = Duration::from_millis(100);

/// A directory for backups.
pub(crate) struct Target {
    pub(crate) home: TempDir,
    pub(crate) dir: PathBuf,
    pub(crate) flag: String,
}

impl Target {
    pub(crate) fn new() -> Target {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("backups");
        std::fs::create_dir(&dir).unwrap();
        Target { flag: format!("--backup-dir={}", dir.display()), home, dir }
    }

    /// Starts a member, and has it take its first backup.
    pub(crate) async fn member(&self) -> Member {
        let member = Member::started(&Subject::kuorum(), &[&self.flag, "--bcrypt-cost=4"]).await;
        now(&member, &[]);
        member
    }

    /// Restores into the data directory of a member that does not run.
    pub(crate) fn restore(&self, member: &Member, moment: &[&str]) -> Printed {
        std::fs::remove_dir_all(member.data_dir()).ok();
        kuorum(&[&words(&restore_flags(member, &self.dir))[..], moment].concat())
    }

    pub(crate) fn list(&self) -> Value {
        serde_json::from_str(&done(kuorum(&["backup", "list", "-o", "json", self.dir.to_str().unwrap()]))).unwrap()
    }

    /// The value of `key` at a moment.
    pub(crate) async fn value(&self, moment: &[&str]) -> String {
        let (_member, mut client) = restored(&self.dir, moment).await;
        let found = client.kv.range(kv::get("key")).await.unwrap();
        String::from_utf8(found.into_inner().kvs[0].value.to_vec()).unwrap()
    }
}

pub(crate) fn now(member: &Member, flags: &[&str]) -> String {
    done(kuorum(&[&["backup", "now", "--endpoints", &member.endpoint()], flags].concat()))
}

pub(crate) fn list(member: &Member) -> Value {
    serde_json::from_str(&done(kuorum(&["backup", "list", "-o", "json", "--endpoints", &member.endpoint()]))).unwrap()
}

fn has_metric(member: &Member, line: &str) -> bool {
    metrics(member).lines().any(|found| found == line)
}

/// Puts `key`, and returns the revision.
pub(crate) async fn put(member: &Member, value: &str) -> i64 {
    let mut client = member.client();
    client.put_for_sure(kv::put("key", value.to_owned())).await;
    let read = client.kv.range(kv::get("key")).await.unwrap();
    read.into_inner().header.unwrap().revision
}

/// A put that gets into the Raft log, and that apply refuses.
fn refused_put() -> PutRequest {
    PutRequest { key: "refused".into(), lease: 0xdead, ..Default::default() }
}

async fn users(client: &Client) -> BTreeSet<String> {
    let listed = AuthClient::new(client.channel.clone()).user_list(AuthUserListRequest {}).await.unwrap();
    listed.into_inner().users.into_iter().collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_revision_comes_back_with_all_that_happened_before_the_next() {
    let target = Target::new();
    let member = target.member().await;
    let mut client = member.client();
    let revision = put(&member, "wanted").await.to_string();
    // The revision spans a full backup and two increments, with writes that change no key.
    now(&member, &["--full"]);
    make_all(&member.client().channel, &[login::add_user("early", "")], None).await;
    now(&member, &[]);
    let nothing = DeleteRangeRequest { key: "none".into(), range_end: "nonf".into(), ..Default::default() };
    let in_txn = |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
    client.kv.delete_range(nothing.clone()).await.unwrap();
    client.kv.txn(in_txn(request_op::Request::RequestDeleteRange(nothing))).await.unwrap();
    for id in [1, 2] {
        client.lease.lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    }
    client.lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    client.maintenance.alarm(AlarmRequest { action, member_id: 7, alarm }).await.unwrap();
    let key = DeleteRangeRequest { key: "key".into(), ..Default::default() };
    client.kv.txn(in_txn(request_op::Request::RequestDeleteRange(key))).await.unwrap();
    make_all(&member.client().channel, &[login::add_user("root", "secret")], None).await;
    for change in [login::add_role("root"), login::grant_role("root", "root"), login::enable()] {
        make_all(&member.client().channel, &[change], None).await;
    }
    let mut take = Command::new(Subject::kuorum().binary);
    take.args(["backup", "now", "--endpoints", &member.endpoint()]).env("KUORUM_USER", "root:secret");
    assert!(take.output().unwrap().status.success());

    let (_restored, mut client) = restored(&target.dir, &["--revision", &revision]).await;
    let leases = client.lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner();
    let ids: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    assert_eq!((leases.header.unwrap().revision.to_string(), ids), (revision.clone(), vec![2]));
    assert_eq!(client.maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms.len(), 1);
    assert_eq!(users(&client).await, ["early".to_owned()].into());

    let next = (revision.parse::<i64>().unwrap() + 1).to_string();
    let mut other = Member::new(&Subject::kuorum(), &[]);
    for (revision, auth) in [(&revision, "off"), (&next, "on")] {
        let said = target.restore(&other, &["--revision", revision]).stderr;
        assert!(said.starts_with(&format!("Restored revision {revision} as of 2")), "{said}");
        assert!(said.contains(&format!("Z. Authentication is {auth}.")) && !said.contains("missing"), "{said}");
    }
    for backup in target.list()["backups"].as_array().unwrap() {
        let at = done(target.restore(&other, &["--time", backup["taken"].as_str().unwrap(), "-w", "json"]));
        assert_eq!(serde_json::from_str::<Value>(&at).unwrap()["revision"], backup["revision"], "{backup}");
    }
    std::fs::remove_dir_all(other.data_dir()).unwrap();
    other.flags = vec![format!("--restore-from={}", target.dir.display()), format!("--restore-revision={next}")];
    let refused = other.start_ready().await.kv.range(kv::get("key")).await;
    assert!(refused.unwrap_err().message().ends_with("user name is empty"));
    assert!(other.log().contains(r#"Z","auth-enabled":true"#), "{}", other.log_tail());
}

/// Writes until it is stopped. Apply refuses each fifth put.
async fn load(mut client: Client, key: String, stop: Arc<AtomicBool>) {
    for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let put = kv::put(key.clone(), number.to_string());
        let put = if number % 5 == 0 { refused_put() } else { put };
        // The member may be down.
        if !matches!(tokio::time::timeout(Duration::from_secs(1), client.kv.put(put)).await, Ok(Ok(_))) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Kills a member under load, and starts it again. Returns the revision of a moment before the kill.
async fn kill_under_load(cluster: &mut Cluster, random: &mut Random, has_burst: bool) -> i64 {
    let count = cluster.members.len();
    let stop = Arc::new(AtomicBool::new(false));
    let writer =
        |number: usize| tokio::spawn(load(cluster.client(number % count), format!("load{number}"), stop.clone()));
    let writers: Vec<_> = (0..4).map(writer).collect();
    tokio::time::sleep(Duration::from_millis(random.between(100, 400))).await;
    let large = |number: usize| {
        let mut client = cluster.client(number % count);
        let put = kv::put("large", vec![7; 1 << 20]);
        async move { client.kv.put(put).await.is_ok() }
    };
    futures::future::join_all((0..if has_burst { 24 } else { 0 }).map(large)).await;
    let victim = usize::try_from(random.below(count as u64)).unwrap();
    let revision = put(&cluster.members[victim], "before the kill").await;
    cluster.members[victim].restart().await;
    stop.store(true, Ordering::Relaxed);
    futures::future::join_all(writers).await;
    revision
}

/// The hash of a restored revision covers all revisions since the last compaction. So one restore before each compaction checks
/// every revision. Those just before the kills are restored as well.
async fn every_revision_outlives_kills_and_bursts(count: usize) {
    let mut random = Random::new(random::seed("backup kills"));
    let target = Target::new();
    // The WAL is released early, and a member that was down may get a snapshot.
    let flags = [target.flag.as_str(), "--snapshot-count=100", "--snapshot-catchup-entries=10"];
    let mut cluster = Cluster::started(&Subject::kuorum(), count, &flags).await;
    now(&cluster.members[0], &[]);
    let mut moments = Vec::new();
    let mut known = BTreeSet::new();
    for round in 0..random::count(KILLS_VARIABLE, KILLS) {
        let has_burst = round % 3 == 0;
        let killed_at = kill_under_load(&mut cluster, &mut random, has_burst).await;
        let member = random.pick(&cluster.members);
        let mut client = member.client();
        put(member, "after the kill").await;
        moments.push((hash_at(&mut client, killed_at).await, known.clone()));
        let user = format!("user{round}");
        make_all(&member.client().channel, &[login::add_user(&user, "")], None).await;
        known.insert(user);
        moments.push((hash_at(&mut client, 0).await, known.clone()));
        let next = put(member, "next").await;
        now(member, &[]);
        eventually!(every = POLL, list(member)["gaps"] == json!([]), "a gap stays");
        if has_burst {
            // Keeps the restores short.
            client.kv.compact(CompactionRequest { revision: next, physical: true }).await.unwrap();
            now(member, &["--full"]);
        }
    }
    drop(cluster);
    assert_eq!(target.list()["gaps"], json!([]));
    for (hash, known) in moments {
        let (_member, mut client) = restored(&target.dir, &["--revision", &hash.hash_revision.to_string()]).await;
        assert_eq!((hash_at(&mut client, 0).await, users(&client).await), (hash, known));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_revision_of_one_member_outlives_kills_and_bursts() {
    every_revision_outlives_kills_and_bursts(1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_revision_of_three_members_outlives_kills_and_bursts() {
    every_revision_outlives_kills_and_bursts(3).await;
}

/// The files of a member's spool, the oldest first, and its list of refused entries.
fn spool(member: &Member) -> (Vec<PathBuf>, PathBuf) {
    let dir = member.data_dir().join("member/backup/spool");
    let refused = dir.join("refused.spool");
    let files: BTreeSet<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    (files.into_iter().filter(|file| *file != refused).collect(), refused)
}

/// Writes `before`, and then `lost`. Takes the second from the spool, as a power cut does. Returns both revisions.
async fn lose_the_end_of_the_spool(member: &mut Member) -> [String; 2] {
    let before = put(member, "before").await;
    member.stop();
    let files = spool(member).0;
    member.restart().await;
    member.client().kv.put(refused_put()).await.unwrap_err();
    let lost = put(member, "lost").await;
    put(member, "lost too").await;
    member.stop();
    spool(member).0.iter().filter(|file| !files.contains(file)).for_each(|file| std::fs::remove_file(file).unwrap());
    [before, lost].map(|revision| revision.to_string())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_gap_is_filled_from_the_wal_or_else_reported() {
    let target = Target::new();
    let mut member = target.member().await;
    let [_, lost] = lose_the_end_of_the_spool(&mut member).await;
    member.restart().await;
    assert!(now(&member, &[]).contains("(incremental, "), "{}", member.log_tail());
    assert_eq!(target.value(&["--revision", &lost]).await, "lost");
    assert!(has_metric(&member, "kuorum_backup_gaps_total 0"));

    let [before, lost] = lose_the_end_of_the_spool(&mut member).await;
    std::fs::remove_file(spool(&member).1).unwrap();
    member.restart().await;
    // Long before the interval is over.
    eventually!(every = POLL, has_metric(&member, "kuorum_backup_gaps_total 1"), "no gap is counted");
    eventually!(every = POLL, member.log().contains("there is a gap in the backups"), "no gap is logged");
    let said = kuorum(&["backup", "list", "--endpoints", &member.endpoint()]).stderr;
    assert!(said.contains(&format!("There is a gap: no point in time between revision {before} at ")), "{said}");
    assert_eq!(target.value(&["--revision", &before]).await, "before");
    assert!(!target.restore(&Member::new(&Subject::kuorum(), &[]), &["--revision", &lost]).success);
}

#[tokio::test]
#[ignore = "slow"]
async fn other_members_fill_a_gap_or_show_it() {
    let target = Target::new();
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    // The third takes no backups.
    cluster.members[..2].iter_mut().for_each(|member| member.flags.push(target.flag.clone()));
    cluster.start().await;
    now(&cluster.members[0], &[]);
    for (forgetful, gaps) in [(1, 0), (2, 1)] {
        let lost = put(&cluster.members[0], "lost").await.to_string();
        put(&cluster.members[0], "later").await;
        cluster.aligned().await;
        for member in &mut cluster.members[..forgetful] {
            member.stop();
            std::fs::remove_dir_all(member.data_dir().join("member/backup/spool")).unwrap();
            member.restart().await;
        }
        put(&cluster.members[0], "last").await;
        now(&cluster.members[0], &[]);
        for member in &cluster.members {
            eventually!(every = POLL, list(member)["gaps"].as_array().unwrap().len() == gaps, "the gaps are others");
            assert_ne!(list(member)["backups"], json!([]));
        }
        let restored = target.restore(&Member::new(&Subject::kuorum(), &[]), &["--revision", &lost]);
        assert_eq!(restored.success, gaps == 0, "{restored:?}");
        if gaps == 0 {
            assert!(has_metric(&cluster.members[0], "kuorum_backup_gaps_total 0"), "a filled gap is counted");
        }
    }

    // A restart does not hide the gap. The short interval shortens the wait for another member to fill it.
    cluster.members[1].stop();
    cluster.members[1].flags.push("--backup-interval=5s".to_owned());
    cluster.members[1].restart().await;
    eventually!(every = POLL, has_metric(&cluster.members[1], "kuorum_backup_gaps_total 1"), "no gap is counted");
    std::fs::rename(&target.dir, target.home.path().join("away")).unwrap();
    eventually!(every = POLL, list(&cluster.members[2])["trouble"].to_string().contains("member n1: "), "no trouble");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_target_that_has_lost_its_backups_is_reported_until_they_are_back() {
    let target = Target::new();
    let mut member = target.member().await;
    let away = target.home.path().join("away");
    let is_lost = async |member: &Member, is_lost: bool| {
        eventually!(every = POLL, list(member)["targetLost"] == is_lost, "the list says otherwise");
        assert!(has_metric(member, &format!("kuorum_backup_target_lost {}", u8::from(is_lost))));
    };
    let unmount = || std::fs::rename(&target.dir, &away).and_then(|()| std::fs::create_dir(&target.dir)).unwrap();
    is_lost(&member, false).await;
    member.kill();
    unmount();
    member.restart().await;
    is_lost(&member, true).await;
    let is_error = |line: &str| line.contains(r#""level":"error""#) && line.contains("the target has lost backups");
    eventually!(every = POLL, member.log().lines().any(is_error), "no error is logged");
    // Neither a new backup nor a restart ends it.
    now(&member, &["--full"]);
    member.restart().await;
    is_lost(&member, true).await;
    member.kill();
    std::fs::remove_dir_all(&target.dir).and_then(|()| std::fs::rename(&away, &target.dir)).unwrap();
    member.restart().await;
    now(&member, &[]);
    is_lost(&member, false).await;
    unmount();
    is_lost(&member, true).await;
    now(&member, &["--accept-loss"]);
    is_lost(&member, false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn backups_are_not_shown_as_verified_while_they_are_gone() {
    let target = Target::new();
    let member = Member::started(&Subject::kuorum(), &[&target.flag]).await;
    now(&member, &[]);
    put(&member, "value").await;
    now(&member, &[]);
    // What `backup list`, the metrics and `status` claim. The list comes first, since it has the target listed.
    let claims = || {
        let is_listed = list(&member)["backups"].as_array().unwrap().iter().any(|backup| backup["verified"] == true);
        let has_gauge = !has_metric(&member, r#"kuorum_backup_revision{state="verified"} 0"#);
        let status = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]).out;
        let status: Value = serde_json::from_str(&status).unwrap();
        let [has_backup, is_read] = ["last_verified_backup", "backups_last_read_ms"].map(|key| !status[key].is_null());
        // The member's own entries may come after the last backup, so a lag of 0 can only be ruled out.
        assert!(status["unsaved_age_ms"] != 0 || !status["last_backup"].is_null(), "{status}");
        [is_listed, has_gauge, has_backup, is_read]
    };
    eventually!(every = POLL, claims() == [true; 4], "{:?}", claims());
    let ids = || Vec::from_iter(list(&member)["backups"].as_array().unwrap().iter().map(|backup| backup["id"].clone()));
    let before = ids();

    let away = target.home.path().join("away");
    std::fs::rename(&target.dir, &away).unwrap();
    eventually!(every = POLL, claims() == [false; 4], "{:?}", claims());
    std::fs::rename(&away, &target.dir).unwrap();
    eventually!(every = POLL, claims() == [true; 4], "{:?}", claims());
    assert_eq!((ids(), &list(&member)["targetLost"]), (before, &json!(false)));
    let lag_after_backup = || {
        now(&member, &[]);
        run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]).json()["unsaved_age_ms"].clone()
    };
    eventually!(every = POLL, lag_after_backup() == 0, "the time without backups still counts as a lag");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_has_lost_its_backup_state_knows_its_backups() {
    let target = Target::new();
    let mut member = target.member().await;
    put(&member, "value").await;
    now(&member, &[]);
    member.stop();
    std::fs::remove_dir_all(member.data_dir().join("member/backup")).unwrap();
    member.restart().await;
    // Only the listings after the first can take the backups for those of a copy.
    for _ in 0..2 {
        now(&member, &[]);
    }
    let status = run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]);
    assert!(status.code == 0 && !status.out.contains("backup-ahead"), "{status:?}");

    // A copy that lacks the same records is still found to be behind the backups.
    member.stop();
    let copy = target.home.path().join("copy");
    kuorum_tests::files::copy(member.data_dir(), &copy);
    std::fs::remove_dir_all(copy.join("member/backup")).unwrap();
    member.restart().await;
    put(&member, "undone").await;
    now(&member, &[]);
    member.stop();
    member.set_data_dir(copy);
    member.restart().await;
    let status = || run_with(&[], &["status", "--endpoints", &member.endpoint(), "--output=json"]).out;
    eventually!(every = POLL, status().contains("backup-ahead"), "{}", status());
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_backups_are_reported_without_a_quorum() {
    let target = Target::new();
    let mut cluster = Cluster::started(&Subject::kuorum(), 2, &[&target.flag]).await;
    put(&cluster.members[0], "value").await;
    now(&cluster.members[0], &["--full"]);
    cluster.members[1].kill();
    std::fs::rename(&target.dir, target.home.path().join("away")).unwrap();
    std::fs::create_dir(&target.dir).unwrap();
    eventually!(
        every = POLL,
        has_metric(&cluster.members[0], "kuorum_backup_target_lost 1"),
        "the loss is not reported"
    );
}

/// Checks that a revision is refused, and that each name in the refusal leads to one of these values.
async fn check_two_histories(target: &Target, revision: i64, values: [&str; 2]) {
    let revision = revision.to_string();
    let refused = target.restore(&Member::new(&Subject::kuorum(), &[]), &["--revision", &revision]);
    let names = refused
        .stderr
        .trim()
        .split_once("Choose one: --cluster ")
        .and_then(|(_, names)| names.split_once(", or --cluster "));
    let Some((one, other)) = names.filter(|_| !refused.success) else { panic!("{refused:?}") };
    for (label, value) in [one, other].into_iter().zip(values) {
        let (name, _) = label.split_once(" (members ").unwrap();
        assert_eq!(target.value(&["--revision", &revision, "--cluster", name]).await, value);
    }
}

/// Writes a value some times, and takes a backup.
pub(crate) async fn live(member: &Member, value: &str, times: usize) -> i64 {
    let mut revision = 0;
    for _ in 0..times {
        revision = put(member, value).await;
    }
    now(member, &[]);
    revision
}

#[tokio::test]
#[ignore = "slow"]
async fn two_restores_of_one_revision_are_two_histories() {
    let target = Target::new();
    let mut member = target.member().await;
    let first = live(&member, "first", 1).await;
    let cluster = target.list()["backups"][0]["cluster"].as_str().unwrap().to_owned();
    for (value, times) in [("second", 2), ("third", 4)] {
        member.kill();
        done(target.restore(&member, &["--revision", &first.to_string(), "--cluster", &cluster]));
        member.restart().await;
        now(&member, &[]);
        live(&member, value, times).await;
    }
    let listed = target.list();
    let distinct =
        |field: &'static str| listed["backups"].as_array().unwrap().iter().map(move |backup| backup[field].to_string());
    assert_eq!(["cluster", "history"].map(|field| distinct(field).collect::<BTreeSet<_>>().len()), [2, 3]);
    check_two_histories(&target, first + 2, ["second", "third"]).await;
    assert_eq!(target.value(&[]).await, "third");
    let said = |flags| target.restore(&Member::new(&Subject::kuorum(), &[]), flags).stderr;
    assert!(said(&[]).contains("there are backups of several clusters; name another one"));
    assert!(said(&["--cluster", "abc"]).contains("there is no backup of cluster abc"));
}

#[tokio::test]
async fn a_corrupt_full_backup_is_named_and_the_chain_before_it_restores() {
    let target = Target::new();
    let mut member = target.member().await;
    let before = live(&member, "before", 1).await;
    put(&member, "behind").await;
    now(&member, &["--full"]);
    // The previous chain reaches the full backup's own revision too.
    let after = live(&member, "after", 1).await;
    member.kill();
    let listed = target.list();
    let ids = listed["backups"].as_array().unwrap().iter().map(|backup| backup["id"].as_str().unwrap());
    let full = ids.filter(|id| id.ends_with("-full")).max().unwrap();
    let file = target.dir.join(full).join("backup");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[9_000] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let said = target.restore(&member, &["--revision", &after.to_string()]).stderr;
    assert!(said.contains(&format!("Passed over: backup {full}")), "{said}");
    assert_eq!(target.value(&["--revision", &after.to_string()]).await, "after");
    assert_eq!(target.value(&["--revision", &before.to_string()]).await, "before");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_copied_data_directory_is_another_history() {
    // The copy is behind the original's backup when it looks, or has come further.
    for (flags, times) in [(&[][..], 2), (&[][..], 9), (&["--force-new-cluster"][..], 9)] {
        let target = Target::new();
        let mut member = target.member().await;
        let shared = live(&member, "shared", 1).await;
        member.kill();
        let copied = target.home.path().join("copy");
        files::copy(member.data_dir(), &copied);
        member.restart().await;
        live(&member, "original", 4).await;
        member.kill();
        member.set_data_dir(copied);
        member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        member.restart().await;
        live(&member, "copy", times).await;
        let listed = target.list();
        let last = listed["backups"].as_array().unwrap().last().unwrap();
        assert_ne!(last["history"], listed["backups"][0]["history"], "{listed}");
        let refused = target.restore(&Member::new(&Subject::kuorum(), &[]), &["--revision", &(shared + 2).to_string()]);
        assert!(refused.stderr.contains("several clusters"), "{refused:?}");
    }
}

/// Moves the time of day ahead by half an hour while the file in the variable AHEAD exists.
const CLOCK: &str = "
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    const char *mark = clock == CLOCK_REALTIME ? getenv(\"AHEAD\") : NULL;
    if (mark && access(mark, F_OK) == 0) time->tv_sec += 1800;
    return failed;
}";

#[tokio::test]
#[ignore = "slow"]
async fn backups_go_on_after_the_clock_was_set_back() {
    let target = Target::new();
    let ahead = target.home.path().join("ahead");
    let mut member = Member::new(&Subject::kuorum(), &[&target.flag, "--backup-interval=1s"]);
    member.preload(&files::compile_library(target.home.path(), CLOCK), "AHEAD", &ahead);
    member.restart().await;
    now(&member, &[]);
    std::fs::write(&ahead, "").unwrap();
    put(&member, "ahead").await;
    now(&member, &["--full"]);
    std::fs::remove_file(&ahead).unwrap();
    let between = put(&member, "between").await;
    for value in ["right", "last"] {
        let revision = put(&member, value).await;
        let has_it =
            || target.list()["backups"].as_array().unwrap().iter().any(|backup| backup["revision"] == revision);
        eventually!(every = POLL, has_it(), "backups have stopped");
    }
    assert_eq!(target.value(&[]).await, "last");
    assert_eq!(target.value(&["--revision", &between.to_string()]).await, "between");
}
