//! Restores in a row: each begins above the earlier ones, and knows its parent.

use std::fs;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::json;

use crate::backup::restore_points::{Target, list, now, put};
use crate::restore::snapshots::{done, kuorum};

const STEP: i64 = 1_000_000_000;
const NOTIFY: &str = "--notify-clients";

/// Starts a member without data, once with `--restore-from` and these flags.
fn start_restore(member: &mut Member, target: &Target, flags: &[&str]) {
    member.kill();
    fs::remove_dir_all(member.data_dir()).ok();
    let usual = member.flags.clone();
    member.flags.push(format!("--restore-from={}", target.dir.display()));
    member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    member.start();
    member.flags = usual;
}

/// Restores, and returns the revision at which the member begins.
async fn restore(member: &mut Member, target: &Target, flags: &[&str]) -> i64 {
    start_restore(member, target, flags);
    let read = member.ready().await.kv.range(kv::get("key")).await.unwrap();
    now(member, &[]);
    read.into_inner().header.unwrap().revision
}

/// Puts the values, backs them up, and returns their revisions.
async fn write<const N: usize>(member: &Member, values: [&str; N]) -> [i64; N] {
    let mut revisions = [0; N];
    for (revision, value) in revisions.iter_mut().zip(values) {
        *revision = put(member, value).await;
    }
    now(member, &[]);
    revisions
}

fn at(revision: i64) -> String {
    format!("--restore-revision={revision}")
}

#[tokio::test]
#[ignore = "slow"]
async fn each_recovery_begins_above_the_earlier_ones() {
    let target = Target::new();
    let mut member = target.member().await;
    let [early, late] = write(&member, ["early", "late"]).await;
    member.kill();
    let first_disk = member.home().join("first");
    fs::rename(member.data_dir(), &first_disk).unwrap();

    assert_eq!(restore(&mut member, &target, &[NOTIFY]).await, late + STEP);
    write(&member, ["second"]).await;
    assert_eq!(restore(&mut member, &target, &[NOTIFY, &at(early)]).await, early + 2 * STEP);
    let explicit = ["--bump-revision=1000000000", "--mark-compacted", "--initial-cluster-token=explicit", &at(early)];
    assert_eq!(restore(&mut member, &target, &explicit).await, early + STEP);

    member.kill();
    member.set_data_dir(first_disk);
    member.flags.extend(["--force-new-cluster", NOTIFY].map(str::to_owned));
    member.start_ready().await;
    assert_eq!(put(&member, "forced").await / STEP, 3);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_founder_that_restores_after_the_first_backup_of_the_others_agrees_with_them() {
    let target = Target::new();
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[&target.flag]).await;
    now(&cluster.members[0], &[]);
    let [early, late] = write(&cluster.members[0], ["early", "late"]).await;
    for (steps, revision) in [(1, late), (2, early)] {
        cluster.kill();
        for member in &mut cluster.members[..2] {
            start_restore(member, &target, &[NOTIFY, &at(revision)]);
        }
        cluster.members[0].ready().await;
        write(&cluster.members[0], ["restored"]).await;
        assert_eq!(restore(&mut cluster.members[2], &target, &[NOTIFY, &at(revision)]).await / STEP, steps);
        cluster.aligned().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_commands_follow_the_line_until_the_parent_is_deleted() {
    let target = Target::new();
    let dir = target.dir.to_str().unwrap();
    let mut member = target.member().await;
    let [kept, given_up] = write(&member, ["kept", "given up"]).await;
    restore(&mut member, &target, &[NOTIFY, &at(kept)]).await;
    let [own] = write(&member, ["own"]).await;

    let listed = target.list();
    let (parent, child) = (&listed["clusters"][0], &listed["clusters"][1]);
    assert_eq!(child["parent"], json!({ "id": parent["id"], "history": parent["history"], "revision": kept }));
    assert_eq!(child["members"], json!([member.name]));
    assert_eq!(list(&member)["clusters"][1]["parent"], child["parent"]);

    for (revision, value) in [(kept, "kept"), (given_up, "given up"), (own, "own")] {
        assert_eq!(target.value(&[&at(revision)]).await, value);
    }
    assert_eq!(target.value(&[&at(kept), "--restore-cluster", child["id"].as_str().unwrap()]).await, "kept");
    assert_eq!(target.value(&["--restore-time", parent["last"].as_str().unwrap()]).await, "given up");
    let log = done(kuorum(&["keys", "log", "--all", "--from", dir]));
    let has = |revision: i64| log.contains(&format!("--through {revision} "));
    assert!(has(kept) && has(own) && !has(given_up), "{log}");

    for object in parent["objects"].as_array().unwrap() {
        fs::remove_dir_all(target.dir.join(object.as_str().unwrap())).unwrap();
    }
    done(kuorum(&["backup", "verify", dir]));
    assert_eq!(target.list()["clusters"].as_array().unwrap().len(), 1);
    assert_eq!(list(&member)["targetLost"], false);
    assert_eq!(target.value(&[]).await, "own");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_takes_the_first_and_the_last_time_of_a_listed_history() {
    let target = Target::new();
    let mut member = target.member().await;
    write(&member, ["newest"]).await;
    member.kill();

    let listed = kuorum(&["backup", "list", target.dir.to_str().unwrap()]).stderr;
    let (_, span) = listed.split_once(&format!("members {}; ", member.name)).unwrap();
    let (first, last) = span.split_once(',').unwrap().0.split_once(" to ").unwrap();
    assert_eq!(target.value(&["--restore-time", last]).await, "newest");
    done(target.restore(&member, &["--restore-time", first]));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_does_not_take_a_rehearsal_for_its_own_cluster() {
    let target = Target::new();
    let mut member = target.member().await;
    write(&member, ["real"]).await;
    member.kill();
    let mut rehearsal = Member::new(&Subject::kuorum(), &[&target.flag]);
    rehearsal.name = "drill".to_owned();
    restore(&mut rehearsal, &target, &[]).await;
    write(&rehearsal, ["rehearsed"]).await;
    rehearsal.kill();

    start_restore(&mut member, &target, &[NOTIFY]);
    eventually!(!member.is_running(), "{}", member.log_tail());
    let log = member.log();
    for words in ["--restore-cluster", "(members drill; 20", &format!("(members {}; 20", member.name)] {
        assert!(log.lines().last().unwrap().contains(words), "{}", member.log_tail());
    }
}
