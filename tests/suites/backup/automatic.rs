//! Automatic backups: point-in-time restore works, partial backups never count, and corruption is detected.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kuorum_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvResponse, LeaseGrantRequest, PutRequest, RangeRequest,
};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_tests::client::Client;
use kuorum_tests::clock::{Deadline, date_before};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::random::{self, Random};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

use crate::restore::snapshots::{done, kuorum, restore_flags, words};

/// The time without a write around a point that is restored by timestamp. Members record times to a twentieth of a second.
const QUIET: Duration = Duration::from_millis(300);
/// A member that needs longer for something counts as hanging.
pub(crate) const DONE_WITHIN: Duration = Duration::from_secs(120);

/// Revisions that are restored in a run, and a fifth as many times; a full run takes 100.
const MOMENTS_VARIABLE: &str = "KUORUM_BACKUP_MOMENTS";
const MOMENTS: usize = 5;

/// An age key pair.
pub(crate) const PUBLIC_KEY: &str = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5";
pub(crate) const SECRET_KEY: &str = "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW";

/// The store at one revision, as a client saw it.
struct Seen {
    hash: HashKvResponse,
    keys: Vec<KeyValue>,
    /// A time at which this was the newest revision. `None` if there were writes all the while.
    at: Option<String>,
}

async fn keys_at(client: &mut Client, revision: i64) -> Vec<KeyValue> {
    let all = RangeRequest { revision, ..kv::range("\0", "\0") };
    client.kv.range(all).await.unwrap().into_inner().kvs
}

pub(crate) async fn hash_at(client: &mut Client, revision: i64) -> HashKvResponse {
    let hash = client.hash_kv(revision).await;
    HashKvResponse { header: None, ..hash }
}

async fn see(client: &mut Client, random: &mut Random) -> Seen {
    let hash = hash_at(client, 0).await;
    let keys = keys_at(client, hash.hash_revision).await;
    let mut at = None;
    if random.one_in(3) {
        tokio::time::sleep(QUIET).await;
        let middle = date_before(QUIET / 2);
        let later = hash_at(client, 0).await.hash_revision;
        at = (later == hash.hash_revision).then_some(middle);
    }
    Seen { hash, keys, at }
}

/// Writes for some seconds, with leases that run out and compactions that go far.
async fn write(client: &mut Client, random: &mut Random, seconds: u64) -> Vec<Seen> {
    let deadline = Deadline::after(Duration::from_secs(seconds));
    let mut seen = Vec::new();
    let mut lease = 0;
    while !deadline.has_passed() {
        let key = format!("key{}", random.below(30));
        let value = random.number().to_string();
        let number = random.below(100);
        match number {
            0..70 => {
                let lease = if number < 15 { lease } else { 0 };
                let put = PutRequest { lease, ..kv::put(key, value) };
                // The lease may have run out.
                client.kv.put(put).await.ok();
            }
            70..80 => {
                client.kv.delete_range(DeleteRangeRequest { key: key.into(), ..Default::default() }).await.unwrap();
            }
            80..84 => {
                let grant = LeaseGrantRequest { ttl: 2, ..LeaseGrantRequest::default() };
                lease = client.lease.lease_grant(grant).await.unwrap().into_inner().id;
            }
            84..87 => {
                let revision = hash_at(client, 0).await.hash_revision - random.below(20).cast_signed();
                // It may be compacted already.
                client.kv.compact(CompactionRequest { revision, physical: false }).await.ok();
            }
            87..89 => seen.push(see(client, random).await),
            _ => tokio::time::sleep(Duration::from_millis(random.below(8))).await,
        }
    }
    seen
}

/// Restores a point in time, and starts a member with it.
pub(crate) async fn restored(dir: &Path, moment: &[&str]) -> (Member, Client) {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let mut flags = restore_flags(&member, dir);
    flags[2] = format!("--from={}", dir.display());
    done(kuorum(&[&words(&flags)[..], moment].concat()));
    let client = member.start_ready().await;
    (member, client)
}

/// Restores a point in time, and compares the store with what a client saw.
async fn check(dir: &Path, seen: &Seen, moment: &[&str]) {
    let (_member, mut client) = restored(dir, moment).await;
    let HashKvResponse { hash_revision: revision, compact_revision, .. } = seen.hash;
    assert_eq!(keys_at(&mut client, revision).await, seen.keys, "{moment:?}");
    let mut hash = hash_at(&mut client, 0).await;
    if hash.compact_revision > compact_revision {
        // A compaction came before the next revision, and the hash covers less than the one that was seen.
        return assert_eq!(hash.hash_revision, revision, "{moment:?}");
    }
    if hash.compact_revision < compact_revision {
        // The compaction came after the last write.
        client.kv.compact(CompactionRequest { revision: compact_revision, physical: false }).await.unwrap();
        hash = hash_at(&mut client, revision).await;
    }
    assert_eq!(hash, seen.hash, "{moment:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn any_moment_comes_back_while_leases_run_out_and_history_is_compacted() {
    let mut random = Random::new(random::seed("backup any_moment"));
    let home = tempfile::tempdir().unwrap();
    let dir = format!("--backup-dir={}", home.path().display());
    let flags = [dir.as_str(), "--backup-interval=1s", "--backup-full-interval=3s"];
    let member = Member::started(&Subject::kuorum(), &flags).await;
    let mut client = member.client();
    // The first backup must exist, since nothing before it can be restored.
    done(kuorum(&["backup", "now", "--endpoints", &member.endpoint()]));
    let moments = kuorum_tests::random::count(MOMENTS_VARIABLE, MOMENTS);
    let times = moments.div_ceil(5);
    let mut seen = Vec::new();
    let mut deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        seen.extend(write(&mut client, &mut random, 1).await);
        let list = done(kuorum(&["backup", "list", "--endpoints", &member.endpoint()]));
        let by_time = seen.iter().filter(|seen| seen.at.is_some()).count();
        let is_much = seen.len() >= moments && by_time >= times;
        let fulls = list.matches("full").count();
        let increments = list.matches("increment").count();
        if fulls >= 2 && increments >= 3 && is_much {
            break;
        }
        deadline.observe((seen.len().min(moments) + by_time.min(times) + fulls.min(2) + increments.min(3)) as u64);
        assert!(!deadline.has_passed(), "{by_time} moments, {list}");
    }
    let listed = done(kuorum(&["backup", "now", "-o", "json", "--endpoints", &member.endpoint()]));
    assert!(listed.contains("\"revision\":"), "{listed}");
    // Only some backups come with the member's hash, since that takes time.
    let deadline = HangDeadline::after(DONE_WITHIN);
    loop {
        let verified = done(kuorum(&["backup", "verify", home.path().to_str().unwrap()]));
        if verified.contains("a member had the same hash") {
            break;
        }
        assert!(!deadline.has_passed(), "{verified}");
        client.kv.put(kv::put("later", "")).await.unwrap();
        done(kuorum(&["backup", "now", "--endpoints", &member.endpoint()]));
    }
    let by_time: Vec<&Seen> = seen.iter().filter(|seen| seen.at.is_some()).collect();
    for number in 0..times {
        let seen = by_time[number * by_time.len() / times];
        check(home.path(), seen, &["--time", seen.at.as_ref().unwrap()]).await;
    }
    for number in 0..moments {
        let seen = &seen[number * seen.len() / moments];
        check(home.path(), seen, &["--revision", &seen.hash.hash_revision.to_string()]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_notice_that_an_earlier_moment_came_back() {
    let home = tempfile::tempdir().unwrap();
    let dir = format!("--backup-dir={}", home.path().display());
    let member = Member::started(&Subject::kuorum(), &[&dir]).await;
    let mut client = member.client();
    for value in ["revision 2", "revision 3", "revision 4"] {
        client.kv.put(kv::put("a", value)).await.unwrap();
        done(kuorum(&["backup", "now", "--endpoints", &member.endpoint()]));
    }
    let moment = ["--revision", "3", "--bump-revision", "1000", "--mark-compacted"];
    let (_restored, mut client) = restored(home.path(), &moment).await;
    let read = |revision| RangeRequest { key: "a".into(), revision, ..RangeRequest::default() };
    let answer = client.kv.range(read(0)).await.unwrap().into_inner();
    assert_eq!((answer.header.unwrap().revision, &answer.kvs[0].value[..]), (1_003, &b"revision 3"[..]));
    let refused = client.kv.range(read(4)).await.unwrap_err();
    assert!(refused.message().contains("has been compacted"), "{refused:?}");
    let put = client.kv.put(kv::put("a", "")).await.unwrap().into_inner();
    assert_eq!(put.header.unwrap().revision, 1_004);
}

#[tokio::test]
#[ignore = "slow"]
async fn no_moment_is_lost_with_the_member_that_took_the_backups() {
    let mut random = Random::new(random::seed("backup member lost"));
    let home = tempfile::tempdir().unwrap();
    let dir = format!("--backup-dir={}", home.path().display());
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&dir, "--backup-interval=1h"]).await;
    // Members go on from backups that were taken after they first looked into the directory.
    eventually!(
        cluster.members.iter().all(|member| member.data_dir().join("member/backup/notes.json").exists()),
        "{}",
        cluster.members[0].log_tail()
    );
    let now = |member: &Member, flags: &[&str]| {
        done(kuorum(&[&["backup", "now", "-o", "json", "--endpoints", &member.endpoint()], flags].concat()))
    };
    now(&cluster.members[0], &["--full"]);
    write(&mut cluster.client(0), &mut random, 1).await;
    now(&cluster.members[0], &[]);
    let mut seen = write(&mut cluster.client(0), &mut random, 3).await;
    // A slow machine makes few requests in that time.
    while seen.len() < 3 {
        seen.extend(write(&mut cluster.client(0), &mut random, 1).await);
    }
    cluster.members[0].kill();
    cluster.leader().await;
    let taken = now(&cluster.members[1], &[]);
    assert!(taken.contains("-increment"), "{taken}");
    for _ in 0..3 {
        let seen = random.pick(&seen);
        check(home.path(), seen, &["--revision", &seen.hash.hash_revision.to_string()]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_killed_leaves_no_half_backup() {
    let mut random = Random::new(random::seed("backup killed"));
    let home = tempfile::tempdir().unwrap();
    let dir = format!("--backup-dir={}", home.path().display());
    let flags = [dir.as_str(), "--backup-interval=100ms", "--backup-full-interval=400ms"];
    let mut member = Member::new(&Subject::kuorum(), &flags);
    for _ in 0..5 {
        let mut client = member.start_ready().await;
        let deadline = Deadline::after(Duration::from_millis(random.between(1_000, 2_500)));
        while !deadline.has_passed() {
            let value = "v".repeat(20_000);
            let key = format!("key{}", random.below(300));
            client.kv.put(kv::put(key, value)).await.unwrap();
        }
        member.kill();
        // Every complete backup can be restored, whatever was in progress.
        let listed = done(kuorum(&["backup", "list", home.path().to_str().unwrap()]));
        if listed.contains("full") {
            done(kuorum(&["backup", "verify", home.path().to_str().unwrap()]));
        }
    }
    let mut client = member.start_ready().await;
    let newest = hash_at(&mut client, 0).await;
    done(kuorum(&["backup", "now", "--endpoints", &member.endpoint()]));
    let seen = Seen { keys: keys_at(&mut client, newest.hash_revision).await, hash: newest, at: None };
    check(home.path(), &seen, &[]).await;
    // A partial file may also belong to a backup that is in progress.
    let deadline = HangDeadline::after(DONE_WITHIN);
    let is_half = |entry: std::io::Result<DirEntry>| {
        entry.is_ok_and(|entry| entry.file_name().to_string_lossy().ends_with(".part"))
    };
    while std::fs::read_dir(home.path()).unwrap().any(is_half) {
        assert!(!deadline.has_passed(), "the half of a backup stays");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn trouble_is_told_and_corruption_is_found() {
    let mut random = Random::new(random::seed("backup corruption"));
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("backups");
    std::fs::create_dir(&dir).unwrap();
    let flag = format!("--backup-dir={}", dir.display());
    let mut member = Member::started(&Subject::kuorum(), &[&flag]).await;
    let mut client = member.client();
    let endpoint = member.endpoint();
    let now = |flags: &[&str]| kuorum(&[&["backup", "now", "--endpoints", &endpoint], flags].concat());
    for number in 0..50 {
        let key = format!("key{number}").into();
        client.kv.put(PutRequest { key, value: "value".into(), ..Default::default() }).await.unwrap();
        if number == 25 {
            done(now(&["--full"]));
        }
    }
    done(now(&[]));
    std::fs::rename(&dir, home.path().join("away")).unwrap();
    let refused = now(&[]);
    assert!(!refused.success && refused.stderr.contains(dir.to_str().unwrap()), "{refused:?}");
    let list = ["backup", "list", "-o", "json", "--endpoints", &endpoint];
    let trouble = || serde_json::from_str::<serde_json::Value>(&done(kuorum(&list))).unwrap()["trouble"].take();
    assert!(trouble().as_str().is_some_and(|trouble| trouble.contains(dir.to_str().unwrap())), "{}", trouble());
    client.kv.put(kv::put("later", "")).await.unwrap();
    std::fs::rename(home.path().join("away"), &dir).unwrap();
    done(now(&[]));
    assert_eq!(trouble(), serde_json::Value::Null);

    // Otherwise the member might detect the corruption too, and write next to the backups.
    member.kill();
    let verify = || kuorum(&["backup", "verify", dir.to_str().unwrap()]);
    done(verify());
    let files: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path().join("backup")).collect();
    let files: Vec<_> = files.iter().filter(|file| !file.to_string_lossy().contains("-proof")).collect();
    assert!(files.len() >= 2);
    for file in files {
        let whole = std::fs::read(file).unwrap();
        // A truncated file is not a backup, and the remaining ones must not pass for the complete set.
        std::fs::write(file, &whole[..whole.len() - 1]).unwrap();
        let found = verify();
        assert!(!found.success && found.stderr.contains("is corrupt"), "{}: {found:?}", file.display());
        for _ in 0..4 {
            let mut flipped = whole.clone();
            flipped[usize::try_from(random.below(whole.len() as u64)).unwrap()] ^= 1 << random.below(8);
            std::fs::write(file, flipped).unwrap();
            let found = verify();
            assert!(!found.success && !found.stderr.is_empty(), "{}: {found:?}", file.display());
        }
        std::fs::write(file, whole).unwrap();
    }
    done(verify());
    let full = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    let full = full.filter(|path| path.to_str().unwrap().ends_with("-full")).min().unwrap();
    std::fs::rename(&full, home.path().join("gone")).unwrap();
    let found = verify();
    assert!(!found.success && found.stderr.contains("-full is missing"), "{found:?}");
}

/// The complete backups that a member knows of, as JSON.
fn listed(member: &Member) -> Vec<serde_json::Value> {
    let listed = done(kuorum(&["backup", "list", "-o", "json", "--endpoints", &member.endpoint()]));
    let mut listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    serde_json::from_value(listed["backups"].take()).unwrap()
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn old_backups_are_deleted_for_new_ones() {
    let home = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(home.path().join("disk"), 28);
    let dir = format!("--backup-dir={}", disk.path().display());
    // The disk fits two full backups, and there would be ten before the first expires.
    let flags = [dir.as_str(), "--backup-interval=1s", "--backup-full-interval=1s", "--backup-keep=10s"];
    let mut member = Member::started(&Subject::kuorum(), &flags).await;
    let mut client = member.client();
    let mut random = Random::new(random::seed("backup space"));
    for number in 0..10 {
        let value = random.bytes(1_000_000);
        client.kv.put(kv::put(number.to_string(), value)).await.unwrap();
    }
    let named = |suffix: &str| -> BTreeSet<PathBuf> {
        let paths = std::fs::read_dir(disk.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.to_str().unwrap().ends_with(suffix)).collect()
    };
    let write_until = async |member: &Member, holds: &dyn Fn() -> bool| {
        let deadline = HangDeadline::after(DONE_WITHIN);
        while !holds() {
            assert!(!deadline.has_passed(), "{}", member.log_tail());
            member.client().kv.put(kv::put("key", "")).await.unwrap();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    write_until(&member, &|| member.log().contains("there is no new backup")).await;
    // The newest chain is not verified yet, so an older one has to stay until it is.
    member.kill();
    let newest = named("-full").pop_last().unwrap();
    named("-proof").split_off(&newest).iter().for_each(|marker| std::fs::remove_dir_all(marker).unwrap());
    member.start_ready().await;
    write_until(&member, &|| named("-full").last() > Some(&newest)).await;
    drop(member);
    drop(disk);
}

#[tokio::test]
#[ignore = "slow"]
async fn backups_are_encrypted_for_whoever_has_the_secret_key() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("backups");
    let identity = home.path().join("key.txt");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&identity, format!("# public key: {PUBLIC_KEY}\n{SECRET_KEY}\n")).unwrap();
    let dir = dir.to_str().unwrap();
    let identity = identity.to_str().unwrap();
    let recipients = format!("--backup-recipients={PUBLIC_KEY}");
    let mut member = Member::started(&Subject::kuorum(), &[&format!("--backup-dir={dir}"), &recipients]).await;
    let mut client = member.client();
    let now = |flags: &[&str]| done(kuorum(&[&["backup", "now", "--endpoints", &member.endpoint()], flags].concat()));
    let mut seen = Vec::new();
    for number in 0..6 {
        let value = "a value that nobody else may read";
        client.kv.put(kv::put(format!("key{number}"), value)).await.unwrap();
        let hash = hash_at(&mut client, 0).await;
        seen.push(Seen { keys: keys_at(&mut client, hash.hash_revision).await, hash, at: None });
        match number {
            1 => drop(now(&["--full"])),
            3 | 5 => drop(now(&[])),
            _ => {}
        }
    }
    for entry in std::fs::read_dir(dir).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path().join("backup")).unwrap();
        assert!(!bytes.windows(6).any(|text| text == b"nobody"), "a backup can be read by everybody");
    }
    // The member can still verify the backup that it has just taken, though not each of many.
    let deadline = HangDeadline::after(DONE_WITHIN);
    let is_tried = || listed(&member).iter().any(|backup| backup["kind"] == "increment" && backup["verified"] == true);
    while !is_tried() {
        assert!(!deadline.has_passed(), "{}", member.log_tail());
        client.kv.put(kv::put("key0", "")).await.unwrap();
        now(&[]);
        // It verifies only the newest.
        let trial = Deadline::after(Duration::from_secs(3));
        while !trial.has_passed() && !is_tried() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    let refused = kuorum(&["backup", "verify", dir]);
    assert!(!refused.success && refused.stderr.contains("with --identity"), "{refused:?}");
    assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
    let verified = done(kuorum(&["backup", "verify", dir, "--identity", identity]));
    assert!(verified.contains("is intact: 6 keys"), "{verified}");
    check(Path::new(dir), &seen[2], &["--identity", identity, "--revision", "4"]).await;
    check(Path::new(dir), &seen[5], &["--identity", identity, "--revision", "7"]).await;

    let endpoint = member.endpoint();
    let warns =
        || kuorum(&["status", "--verbose", "--endpoints", &endpoint]).stdout.contains("does not encrypt its backups");
    assert!(!warns());
    member.flags.retain(|flag| *flag != recipients);
    member.restart().await;
    let deadline = HangDeadline::after(DONE_WITHIN);
    while !warns() {
        assert!(!deadline.has_passed(), "{}", member.log_tail());
    }
}
