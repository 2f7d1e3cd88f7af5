//! Corrupt or diverged members are detected, reported, never trusted, and repaired from the other members.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::save;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};

use crate::cluster::get;

/// Flipped bytes in a run; a full run takes 200.
const ROUNDS_VARIABLE: &str = "KUORUM_DAMAGE_ROUNDS";
const ROUNDS: u64 = 5;

const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// The line in the log of a member that has read all its tables.
pub(crate) const READ: &str = "all tables of the store are intact";

/// Rebuilds this member from the other members.
pub(crate) fn rebuild(member: &Member) -> String {
    let mut command = Command::new(&member.subject.binary);
    let output = command.args(["member", "rebuild"]).args(member.arguments()).output().expect("the binary runs");
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{text}\n{}", member.log_tail());
    text
}

/// A snapshot of a store whose third revision has this value, and everything else is the same.
async fn snapshot(home: &Path, value: &str) -> PathBuf {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let client = Client::new(&member.endpoint());
    for (key, value) in [("a", "1"), ("b", value), ("c", "3")] {
        client.put(key, value).await.unwrap();
    }
    save(&member.endpoint(), home, &format!("{value}.db"))
}

/// Three members, the last of which was restored from another backup than the others.
pub(crate) async fn one_differs(flags: &[&str]) -> (Cluster, tempfile::TempDir) {
    let home = tempfile::tempdir().unwrap();
    let right = snapshot(home.path(), "right").await;
    let wrong = snapshot(home.path(), "wrong").await;
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, flags);
    for (member, file) in cluster.members.iter_mut().zip([&right, &right, &wrong]) {
        member.flags.push(format!("--restore-from={}", file.display()));
    }
    cluster.start().await;
    (cluster, home)
}

pub(crate) async fn corrupt_members(client: &mut Client) -> Vec<u64> {
    let request = pb::AlarmRequest { alarm: pb::AlarmType::Corrupt.into(), ..pb::AlarmRequest::default() };
    let alarms = client.maintenance.alarm(request).await.unwrap().into_inner().alarms;
    alarms.into_iter().map(|alarm| alarm.member_id).collect()
}

/// Waits for the alarm, checks that nothing wrong is served, and repairs the member.
async fn is_found_and_mended(mut cluster: Cluster) {
    let ids = cluster.ids().await;
    eventually!(
        corrupt_members(&mut cluster.client(0)).await == [ids[2]],
        "no alarm:\n{}",
        cluster.members[0].log_tail()
    );
    // The request goes through the Raft log, so this member knows of the alarm, too.
    assert_eq!(corrupt_members(&mut cluster.client(2)).await, [ids[2]]);
    for serializable in [true, false] {
        let refused = get(&mut cluster.client(2), "b", serializable).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (tonic::Code::DataLoss, "etcdserver: corrupt cluster"));
        assert_eq!(get(&mut cluster.client(1), "b", serializable).await.unwrap(), "right");
    }
    cluster.client(0).put("d", "4").await.unwrap_err();

    cluster.members[2].kill();
    rebuild(&cluster.members[2]);
    cluster.members[2].start_ready().await;
    cluster.client(0).put("d", "4").await.unwrap();
    cluster.aligned().await;
    assert_eq!(get(&mut cluster.client(2), "b", true).await.unwrap(), "right");
    assert!(corrupt_members(&mut cluster.client(0)).await.is_empty());
    assert_ne!(cluster.ids().await[2], ids[2]);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_member_that_was_given_no_snapshot_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let flag = format!("--restore-from={}", snapshot(home.path(), "right").await.display());
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    for member in &mut cluster.members[..2] {
        member.flags.push(flag.clone());
        member.start();
    }
    for member in &mut cluster.members[..2] {
        member.ready().await;
    }
    let forgotten = &mut cluster.members[2];
    forgotten.start();
    let status = forgotten.exited_within(DONE_WITHIN).expect("it does not start");
    assert!(!status.success() && forgotten.log().contains("began with other data"), "{}", forgotten.log_tail());
    forgotten.flags.push(flag);
    forgotten.start_ready().await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_compaction_shows_who_differs() {
    let (cluster, _home) = one_differs(&["--compact-hash-check-time=1s"]).await;
    let mut client = cluster.client(0);
    let revision = client.put("e", "5").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    is_found_and_mended(cluster).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_regular_look_shows_who_differs() {
    let (cluster, _home) = one_differs(&["--corrupt-check-time=1s"]).await;
    is_found_and_mended(cluster).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_member_that_differs_does_not_start_or_mends_itself() {
    let (mut cluster, _home) = one_differs(&[]).await;
    let id = cluster.ids().await[2];
    cluster.members[2].kill();
    cluster.members[2].flags.push("--feature-gates=InitialCorruptCheck=true".to_owned());
    cluster.members[2].start();
    let status = cluster.members[2].exited_within(DONE_WITHIN).expect("it does not start");
    assert!(!status.success());
    let log = cluster.members[2].log();
    for part in [format!("{id:016x} found data inconsistency with peers"), "kuorum member rebuild".to_owned()] {
        assert!(log.contains(&part), "no {part:?}:\n{}", cluster.members[2].log_tail());
    }

    cluster.members[2].flags.push("--rebuild-if-damaged".to_owned());
    cluster.members[2].start_ready().await;
    cluster.aligned().await;
    assert_eq!(get(&mut cluster.client(2), "b", true).await.unwrap(), "right");
    // The others start as well, with one whom they agree with.
    cluster.members[0].kill();
    cluster.members[0].flags.push("--feature-gates=InitialCorruptCheck=true".to_owned());
    cluster.members[0].start_ready().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_runs_is_not_taken_away() {
    let cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let member = &cluster.members[1];
    let mut elsewhere = Member::new(&member.subject, &[]);
    (elsewhere.name, elsewhere.peer_port) = (member.name.clone(), member.peer_port);
    elsewhere.flags.clone_from(&member.flags);
    let mut command = Command::new(&member.subject.binary);
    let output = command.args(["member", "rebuild"]).args(elsewhere.arguments()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && text.contains("is connected; stop it first"), "{text}");
    assert_eq!(cluster.ids().await.len(), 3);
}

/// Flips one bit of one file, before its trailing zeros. Returns the position.
fn flip(member: &Member, random: &mut Random) -> String {
    let mut all = files::below(&member.data_dir().join("member"));
    all.retain(|path| path.metadata().unwrap().len() > 0);
    let path = random.pick(&all);
    let mut bytes = std::fs::read(path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    let at = usize::try_from(random.below(used as u64)).unwrap();
    bytes[at] ^= 1 << random.below(8);
    std::fs::write(path, bytes).unwrap();
    format!("{} at {at}", path.display())
}

/// Starts a member whose data is corrupt. Returns whether it serves: it may exit at once, or after a while.
async fn serves(cluster: &mut Cluster, number: usize, keys: &[(Bytes, Bytes)], place: &str) -> bool {
    let read_before = cluster.members[number].log().matches(READ).count();
    cluster.members[number].start();
    if cluster.members[number].ready_within(DONE_WITHIN).await.is_err() {
        return false;
    }
    let mut client = cluster.client(number);
    let all = kv::range("\0", "\0");
    // An error is not a wrong answer; the member goes on to find its cause.
    if let Ok(answer) = client.kv.range(all).await {
        let found = answer.into_inner().kvs.into_iter().map(|kv| (kv.key, kv.value));
        assert!(found.eq(keys.iter().cloned()), "{place}: the member answers otherwise than the others");
    }
    // The member reads all its tables at startup, and exits if one is corrupt.
    let member = &mut cluster.members[number];
    let deadline = HangDeadline::after(DONE_WITHIN);
    while member.is_running() && member.log().matches(READ).count() == read_before {
        assert!(!deadline.has_passed(), "{place}: it has not read its tables\n{}", member.log_tail());
        tokio::time::sleep(POLL).await;
    }
    member.is_running()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_flipped_byte_is_found_or_harmless() {
    let rounds = kuorum_tests::random::count(ROUNDS_VARIABLE, ROUNDS);
    let mut random = Random::new(random::seed("corruption"));
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &["--snapshot-count=200"]).await;
    let mut keys: Vec<(Bytes, Bytes)> = Vec::new();
    let mut refused = 0;
    for round in 0..rounds {
        let leader = cluster.leader().await;
        let client = cluster.client(leader);
        for number in 0..60 {
            let key = format!("k{round:03}/{number:02}");
            let value = format!("{round}").repeat(100);
            client.put(&key, &value).await.unwrap();
            keys.push((key.into(), value.into()));
        }
        cluster.aligned().await;
        let corrupt = *random.pick(&[0, 1, 2]);
        match random.one_in(2) {
            true => cluster.members[corrupt].kill(),
            false => {
                cluster.members[corrupt].stop();
            }
        }
        let place = flip(&cluster.members[corrupt], &mut random);
        if !serves(&mut cluster, corrupt, &keys, &place).await {
            refused += 1;
            cluster.members[corrupt].exited_within(DONE_WITHIN).unwrap_or_else(|| panic!("{place}: it hangs"));
            rebuild(&cluster.members[corrupt]);
            cluster.members[corrupt].start_ready().await;
        }
        cluster.aligned().await;
    }
    eprintln!("{refused} of {rounds} were found at start or soon after it");
}
